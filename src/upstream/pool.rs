//! A bounded pool of idle HTTP/1.1 connections.
//!
//! The most recently used connection is reused first. As an exception, a worker thread prefers a connection that it
//! drives itself if that connection has only just become idle. This avoids waking another thread for each read and
//! write. A background task closes expired connections.

use std::{
    collections::VecDeque,
    mem,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use super::http1::Http1Connection;
use crate::runtime::workers;

/// Connections idle for longer are not reused.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// When the pool is full, adding a connection evicts the one idle the longest.
pub(super) const MAX_IDLE_CONNECTIONS: usize = 256;

/// A worker thread prefers its own connection only if it has been idle for at most this long. The window is short
/// because the upstream may close an older connection just as a request is sent, leaving the outcome unknown.
const WORKER_AFFINITY_WINDOW: Duration = Duration::from_millis(100);

/// Idle connections, oldest first.
#[derive(Debug, Default)]
pub(super) struct Pool {
    idle: Mutex<VecDeque<IdleConnection>>,
    /// Only modified while `idle` is locked.
    sweeper_running: AtomicBool,
}

#[derive(Debug)]
struct IdleConnection {
    connection: Http1Connection,
    since: Instant,
}

impl Pool {
    /// Removes and returns a usable connection that has been idle for at most `max_idle`.
    pub(super) fn take(&self, now: Instant, max_idle: Duration) -> Option<Http1Connection> {
        loop {
            let mut idle = self.lock();
            let candidate = select_connection(&idle, now, max_idle).and_then(|index| idle.remove(index));
            // Unlock first, so that an unusable connection is dropped outside the lock.
            drop(idle);
            let candidate = candidate?;
            if candidate.age(now) <= candidate.connection.keep_alive() && candidate.connection.is_usable() {
                return Some(candidate.connection);
            }
        }
    }

    /// Adds an idle connection, starting the sweeper task if necessary.
    pub(super) fn put(self: &Arc<Self>, connection: Http1Connection, now: Instant) {
        let mut idle = self.lock();
        if !self.sweeper_running.swap(true, Relaxed) {
            tokio::spawn(sweep_periodically(Arc::downgrade(self)));
        }
        let oldest = if idle.len() == MAX_IDLE_CONNECTIONS { idle.pop_front() } else { None };
        idle.push_back(IdleConnection { connection, since: now });
        drop(idle);
        drop(oldest);
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.lock().len()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<IdleConnection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Periodically drops expired and closed connections. Exits when the pool is empty.
async fn sweep_periodically(pool: Weak<Pool>) {
    loop {
        tokio::time::sleep(IDLE_TIMEOUT / 4).await;
        let Some(pool) = pool.upgrade() else { return };
        let mut idle = pool.lock();
        let now = tokio::time::Instant::now().into_std();
        let is_stale = |entry: &IdleConnection| entry.age(now) > IDLE_TIMEOUT || entry.connection.is_closed();
        let (stale, retained): (VecDeque<_>, _) = mem::take(&mut *idle).into_iter().partition(is_stale);
        *idle = retained;
        let is_empty = idle.is_empty();
        pool.sweeper_running.store(!is_empty, Relaxed);
        // Drop the stale connections outside the lock.
        drop(idle);
        drop(stale);
        if is_empty {
            return;
        }
    }
}

/// Returns the index of this worker's newest connection if it is within [`WORKER_AFFINITY_WINDOW`], and otherwise of
/// the newest overall. Either must be within `max_idle`.
fn select_connection(idle: &VecDeque<IdleConnection>, now: Instant, max_idle: Duration) -> Option<usize> {
    let current_worker = workers::current_index();
    let within = |max_idle: Duration| move |index: &usize| idle[*index].age(now) <= max_idle;
    idle.iter()
        .rposition(|entry| entry.connection.worker() == current_worker)
        .filter(within(WORKER_AFFINITY_WINDOW.min(max_idle)))
        .or_else(|| idle.len().checked_sub(1).filter(within(max_idle)))
}

impl IdleConnection {
    fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.since)
    }
}
