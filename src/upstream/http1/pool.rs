//! The idle HTTP/1.1 connections to one address, and the evidence that they are safe to reuse.
//!
//! A request that crosses the upstream's close on the network has an unknown outcome, and some
//! servers close without notice after every response, or after a short idle time. Therefore:
//!
//! 1. Nothing is reused until one connection has stayed open and idle for `idle_reuse`. The others
//!    are closed meanwhile, because an idle connection can occupy one of the upstream's workers.
//! 2. A connection is then reused only within half of that time.
//! 3. An earlier close that was not announced discards the evidence, and starts a pause before the
//!    next attempt.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::{Http1Connection, MAX_IDLE_CONNECTIONS};
use crate::{runtime::workers, upstream::Target};

/// The bounds of a pause. It doubles if the previous one ended less than `MAX_PAUSE` ago.
const MIN_PAUSE: Duration = Duration::from_secs(60);
const MAX_PAUSE: Duration = Duration::from_secs(16 * 60);

/// A pause for a remote address ends after this many connections. Without TCP timestamps,
/// `local_ports` cannot reuse the port of a closed connection for a minute, and Linux has only
/// about 28,000.
const MAX_CLOSED_PER_PAUSE: usize = 10_000;

const MIN_SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// A worker thread prefers its own connection only if it has been idle for at most this long. The
/// window is short because the upstream may close an older connection just as a request is sent,
/// leaving the outcome unknown.
const WORKER_AFFINITY_WINDOW: Duration = Duration::from_millis(100);

/// A bounded pool of idle connections.
///
/// The most recently used connection is reused first. As an exception, a worker thread prefers a
/// connection that it drives itself if that connection has only just become idle. This avoids
/// waking another thread for each read and write. A background task closes expired connections.
#[derive(Debug)]
pub(in crate::upstream) struct Pool {
    /// The address, for log messages.
    pub(in crate::upstream) address: String,
    is_remote: bool,
    idle_reuse: Duration,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Watches one connection, and then closes expired ones. See [`maintain`].
    task: Option<AbortOnDropHandle<()>>,
    /// The evidence: how long the watched connection stayed open.
    stays_open: Option<Duration>,
    /// Oldest first. Empty without evidence.
    idle: VecDeque<IdleConnection>,
    /// The end of the latest pause, its length, and the number of connections closed during it.
    resume_at: Option<Instant>,
    pause: Duration,
    closed: usize,
}

#[derive(Debug)]
struct IdleConnection {
    connection: Http1Connection,
    since: Instant,
    /// How long the upstream is expected to keep it open.
    lifetime: Duration,
}

impl Pool {
    pub(in crate::upstream) fn new(
        target: &Target,
        address: Option<SocketAddr>,
        idle_reuse: Duration,
    ) -> Self {
        let is_remote = address.is_some_and(|address| !address.ip().is_loopback());
        let address = address.map_or_else(|| target.to_string(), |address| address.to_string());
        Self {
            address,
            is_remote,
            idle_reuse,
            state: Mutex::default(),
        }
    }

    /// Removes and returns a connection that is safe to reuse.
    pub(in crate::upstream) fn take(&self, now: Instant) -> Option<Http1Connection> {
        let mut state = self.state.lock();
        let index = select_connection(&state.idle, now)?;
        let connection = state.idle.remove(index)?.connection;
        if connection.is_closed() {
            self.pause(&mut state, now);
            return None;
        }
        Some(connection)
    }

    /// Keeps or closes a connection whose response has ended without announcing a close.
    pub(super) fn put(self: &Arc<Self>, connection: Http1Connection, now: Instant) {
        let (lifetime, mut state) = (
            connection.keep_alive.min(self.idle_reuse),
            self.state.lock(),
        );
        if lifetime.is_zero() {
            // Reuse is disabled, or the upstream has announced that it closes at once.
        } else if connection.is_closed() {
            self.pause(&mut state, now);
        } else if let Some(stays_open) = state.stays_open {
            if state.idle.len() == MAX_IDLE_CONNECTIONS {
                state.idle.pop_front();
            }
            // The pool is locked, so the request that waits for this permit will find the
            // connection.
            connection.tracker.take_permit();
            state.idle.push_back(IdleConnection {
                connection,
                since: now,
                lifetime: lifetime.min(stays_open),
            });
        } else if state.is_paused(now) {
            state.closed += 1;
            if self.is_remote && state.closed >= MAX_CLOSED_PER_PAUSE {
                state.resume_at = Some(now);
            }
        } else if state.task.is_none() {
            connection.tracker.take_permit();
            state.task = Some(AbortOnDropHandle::new(tokio::spawn(maintain(
                Arc::downgrade(self),
                connection,
                lifetime,
            ))));
        }
    }

    /// Records that the upstream closed a connection after [`Self::take`] had returned it.
    pub(super) fn record_early_close(&self) {
        self.pause(&mut self.state.lock(), Instant::now());
    }

    /// Records the evidence and closes expired connections. Pauses if there is none, or a
    /// connection has closed early.
    fn sweep(&self, stays_open: Option<Duration>) {
        let (mut state, now) = (self.state.lock(), tokio::time::Instant::now().into_std());
        let closed_early = |entry: &IdleConnection| {
            entry.connection.is_closed() && entry.age(now) < entry.lifetime
        };
        if stays_open.is_none() || state.idle.iter().any(closed_early) {
            self.pause(&mut state, now);
        } else if state.task.is_some() {
            state.stays_open = stays_open;
            state.idle.retain(|entry| entry.is_fresh(now));
        }
    }

    /// Discards the evidence and closes the idle connections. Closes that coincide count as one.
    fn pause(&self, state: &mut State, now: Instant) {
        if state.is_paused(now) {
            return;
        }
        let recurs = state
            .resume_at
            .is_some_and(|resume_at| now < resume_at + MAX_PAUSE);
        let pause = if recurs {
            MAX_PAUSE.min(state.pause * 2)
        } else {
            MIN_PAUSE
        };
        *state = State {
            resume_at: Some(now + pause),
            pause,
            ..State::default()
        };
        tracing::info!(
            address = self.address,
            seconds = pause.as_secs(),
            "the upstream closed a connection without notice; pausing connection reuse"
        );
    }
}

impl State {
    fn is_paused(&self, now: Instant) -> bool {
        self.resume_at.is_some_and(|resume_at| now < resume_at)
    }
}

/// Watches whether `connection` stays open for `duration`. If so, enables reuse, and closes expired
/// connections until a pause aborts this task.
async fn maintain(pool: Weak<Pool>, connection: Http1Connection, duration: Duration) {
    sleep(duration).await;
    let is_open = connection.is_open_and_idle();
    drop(connection);
    while let Some(pool) = pool.upgrade() {
        pool.sweep(is_open.then_some(duration));
        drop(pool);
        sleep(MIN_SWEEP_INTERVAL.max(duration / 2)).await;
    }
}

/// Returns the index of this worker's newest connection if it is within [`WORKER_AFFINITY_WINDOW`],
/// and otherwise of the newest overall. Either must be fresh.
fn select_connection(idle: &VecDeque<IdleConnection>, now: Instant) -> Option<usize> {
    let current_worker = workers::current_index();
    if let Some(own) = idle
        .iter()
        .rposition(|entry| entry.connection.worker == current_worker)
        && idle[own].age(now) <= WORKER_AFFINITY_WINDOW.min(idle[own].lifetime / 2)
    {
        return Some(own);
    }
    idle.back()?.is_fresh(now).then(|| idle.len() - 1)
}

impl IdleConnection {
    fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.since)
    }

    fn is_fresh(&self, now: Instant) -> bool {
        self.age(now) <= self.lifetime / 2
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::UnixStream,
    };

    use super::*;

    impl Pool {
        pub(in crate::upstream) fn len(&self) -> usize {
            self.state.lock().idle.len()
        }

        /// Skips the wait for evidence.
        pub(in crate::upstream) fn assume_evidence(&self) {
            self.state.lock().stays_open = Some(self.idle_reuse);
        }

        pub(in crate::upstream) fn is_paused(&self) -> bool {
            self.state.lock().is_paused(Instant::now())
        }
    }

    const IDLE_REUSE: Duration = Duration::from_secs(10);

    fn pool(address: &str) -> Arc<Pool> {
        Arc::new(Pool::new(
            &Target::Unix("unused".into()),
            address.parse().ok(),
            IDLE_REUSE,
        ))
    }

    /// Puts a new connection into the pool, and returns the upstream's end.
    async fn put(pool: &Arc<Pool>, now: Instant) -> UnixStream {
        let (client, server) = UnixStream::pair().unwrap();
        pool.put(
            Http1Connection::handshake(Box::new(client), &Arc::default())
                .await
                .unwrap(),
            now,
        );
        server
    }

    #[tokio::test(start_paused = true)]
    async fn reuse_needs_evidence_and_ends_at_half_of_its_time() {
        let (pool, now) = (pool("127.0.0.1:80"), Instant::now());
        let _watched = put(&pool, now).await;
        sleep(IDLE_REUSE - Duration::from_millis(10)).await;
        let _early = put(&pool, now).await;
        assert!(pool.take(now).is_none());
        sleep(Duration::from_millis(20)).await;
        assert!(
            pool.take(now).is_none(),
            "the watched connection is too old"
        );
        let _kept = put(&pool, now).await;
        assert!(
            pool.take(now + IDLE_REUSE / 2 + Duration::from_millis(1))
                .is_none()
        );
        assert!(pool.take(now + IDLE_REUSE / 2).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn close_of_the_watched_connection_postpones_the_next_attempt() {
        let pool = pool("127.0.0.1:80");
        drop(put(&pool, Instant::now()).await);
        sleep(IDLE_REUSE * 2).await;
        let resume_at = pool.state.lock().resume_at.unwrap();
        for (now, has_evidence) in [
            (resume_at - Duration::from_millis(1), false),
            (resume_at, true),
        ] {
            let _server = put(&pool, now).await;
            sleep(IDLE_REUSE * 2).await;
            assert_eq!(pool.state.lock().stays_open.is_some(), has_evidence);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sweep_closes_expired_connections_and_notices_an_early_close() {
        for is_closed_early in [false, true] {
            let pool = pool("127.0.0.1:80");
            let _watched = put(&pool, Instant::now()).await;
            sleep(IDLE_REUSE + Duration::from_secs(1)).await;
            let mut server = put(&pool, tokio::time::Instant::now().into_std()).await;
            assert_eq!(pool.len(), 1);
            if is_closed_early {
                server.shutdown().await.unwrap();
            }
            assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
            sleep(IDLE_REUSE).await;
            assert_eq!((pool.len(), pool.is_paused()), (0, is_closed_early));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn full_pool_drops_its_oldest_connection() {
        let (pool, start) = (pool("127.0.0.1:80"), Instant::now());
        pool.assume_evidence();
        let times: Vec<_> = (0..=MAX_IDLE_CONNECTIONS)
            .map(|n| start + Duration::from_micros(n as u64))
            .collect();
        for &now in &times {
            // To stay within the open file limit, close the upstream's end and let the connection
            // task notice. The closed connection stays in the pool, because no sweep runs.
            drop(put(&pool, now).await);
            sleep(Duration::from_millis(1)).await;
        }
        let kept: Vec<_> = pool
            .state
            .lock()
            .idle
            .iter()
            .map(|entry| entry.since)
            .collect();
        assert_eq!(kept, times[1..]);
    }

    #[test]
    fn pause_doubles_while_closes_recur() {
        let (pool, mut now) = (pool("127.0.0.1:80"), Instant::now());
        let minutes = [0, 1, 1, 1, 15, 1, 16].map(|quiet_minutes| {
            now += Duration::from_secs(quiet_minutes * 60);
            let mut state = pool.state.lock();
            (0..3).for_each(|_| pool.pause(&mut state, now));
            now += state.pause;
            state.pause.as_secs() / 60
        });
        assert_eq!(minutes, [1, 2, 4, 8, 16, 16, 1]);
    }

    #[tokio::test]
    async fn pause_ends_before_the_local_ports_run_out() {
        for (address, stays_paused) in [
            ("192.0.2.1:80", false),
            ("127.0.0.1:80", true),
            ("a Unix socket", true),
        ] {
            let pool = pool(address);
            pool.record_early_close();
            pool.state.lock().closed = MAX_CLOSED_PER_PAUSE - 2;
            put(&pool, Instant::now()).await;
            assert!(pool.is_paused());
            put(&pool, Instant::now()).await;
            assert_eq!(pool.is_paused(), stays_paused, "{address}");
        }
    }
}
