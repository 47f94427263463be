//! The idle HTTP/1.1 connections to one address, and the evidence that they are safe to reuse.
//!
//! Reuse is off by default, and the pool then stays empty. The rest of this comment applies only if
//! `upstream.idle_reuse` turns reuse on.
//!
//! The upstream may close an idle connection just as a request is sent on it. The proxy then cannot
//! tell whether the request was read, so its outcome is unknown.
//!
//! A connection's *lifetime* is how long the upstream is expected to keep it open while it is idle:
//! `upstream.idle_reuse`, or the upstream's `Keep-Alive` timeout if that is shorter. Some servers
//! close sooner, without having sent `Connection: close`. That is an *early close*, and the pool
//! guards against it with three rules:
//!
//! 1. Nothing is reused without *evidence*: one *watched* connection, which is left idle, must
//!    first stay open for its whole lifetime. Meanwhile the others are closed after their response,
//!    because an idle connection can occupy a thread or process of the upstream.
//! 2. An idle connection is then reused only in the first half of its lifetime. After that it is
//!    *expired*, and the pool closes it.
//! 3. An early close discards the evidence. A *pause* follows, in which no connection is reused or
//!    watched.
//!
//! The pool thus moves through the [`Phase`]s in this order:
//!
//! ```text
//! Unwatched --a response ends--> Watching --it stays open--> Reusing
//!     ^                             |                           |
//!     +-------- Paused <------------+------an early close-------+
//! ```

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

/// The bounds of a pause's length. A pause is twice as long as the previous one if that ended less
/// than `MAX_PAUSE` ago, and otherwise lasts `MIN_PAUSE`.
const MIN_PAUSE: Duration = Duration::from_secs(60);
const MAX_PAUSE: Duration = Duration::from_secs(16 * 60);

/// A pause for a remote address ends early once this many connections have been closed in it.
///
/// During a pause, every request opens and closes its own connection. Each close can block a local
/// port for a minute (`TIME_WAIT`), and Linux has only about 28,000, so a long pause could use them
/// all. On loopback, Linux reuses such ports by default, and Unix sockets have none.
const MAX_CLOSED_PER_PAUSE: usize = 10_000;

/// The shortest time between two *sweeps*, which look for closed and expired idle connections.
const MIN_SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// A worker thread prefers a connection whose I/O runs on that thread to a newer one, but only if
/// it has been idle for at most this long. An older one is likelier to be closed by the upstream.
const WORKER_AFFINITY_WINDOW: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct IdleConnection {
    connection: Http1Connection,
    since: Instant,
    /// How long the upstream is expected to keep it open. At most [`State::proven_lifetime`].
    lifetime: Duration,
}

impl IdleConnection {
    fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.since)
    }

    /// Returns half of the expected lifetime. The other half is the safety margin (rule 2).
    fn max_reuse_age(&self) -> Duration {
        self.lifetime / 2
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.age(now) > self.max_reuse_age()
    }

    fn has_closed_early(&self, now: Instant) -> bool {
        self.connection.is_closed() && self.age(now) < self.lifetime
    }
}

/// What the pool does with a connection whose response has ended.
enum Phase {
    /// There is no evidence, so the connection becomes the watched one.
    Unwatched,
    /// Another connection is being watched, so this one is closed.
    Watching,
    /// There is evidence, so the connection is kept for reuse.
    Reusing { proven_lifetime: Duration },
    /// The connection is closed.
    Paused,
}

#[derive(Debug, Default)]
struct State {
    /// The task that runs [`watch_then_sweep`]. It is `Some` from the start of a watch until the
    /// next pause.
    task: Option<AbortOnDropHandle<()>>,
    /// The lifetime for which the watched connection stayed open. `None` without evidence.
    proven_lifetime: Option<Duration>,
    /// Oldest first. Empty without evidence.
    idle: VecDeque<IdleConnection>,
    /// When the latest pause ends or ended.
    resume_at: Option<Instant>,
    pause_length: Duration,
    closed_in_pause: usize,
}

impl State {
    /// Derives the phase. It is not stored, because a pause ends by the passing of time alone.
    fn phase(&self, now: Instant) -> Phase {
        if let Some(proven_lifetime) = self.proven_lifetime {
            Phase::Reusing { proven_lifetime }
        } else if self.is_paused(now) {
            Phase::Paused
        } else if self.task.is_some() {
            Phase::Watching
        } else {
            Phase::Unwatched
        }
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.resume_at.is_some_and(|resume_at| now < resume_at)
    }
}

/// A bounded pool of idle connections.
///
/// The most recently used connection is reused first. As an exception, a worker thread prefers its
/// *own* connection, one whose I/O task runs on that thread. This avoids waking another thread for
/// each read and write. A background task closes expired connections.
#[derive(Debug)]
pub(in crate::upstream) struct Pool {
    pub(in crate::upstream) address: Arc<str>,
    is_remote: bool,
    idle_reuse: Duration,
    state: Mutex<State>,
}

impl Pool {
    pub(in crate::upstream) fn new(
        target: &Target,
        address: Option<SocketAddr>,
        idle_reuse: Duration,
    ) -> Self {
        let is_remote = address.is_some_and(|address| !address.ip().is_loopback());
        let label = match address {
            Some(address) => address.to_string(),
            None => target.to_string(),
        };

        Self {
            address: label.into(),
            is_remote,
            idle_reuse,
            state: Mutex::default(),
        }
    }

    /// Discards the evidence, closes the idle connections and starts a pause. Does nothing during a
    /// pause, so that connections which close together count as one close.
    fn start_pause(&self, state: &mut State, now: Instant) {
        if state.is_paused(now) {
            return;
        }

        let follows_recent_pause = state
            .resume_at
            .is_some_and(|resume_at| now < resume_at + MAX_PAUSE);
        let pause_length = if follows_recent_pause {
            MAX_PAUSE.min(state.pause_length * 2)
        } else {
            MIN_PAUSE
        };

        // Dropping the old state aborts its task and closes its connections.
        *state = State {
            resume_at: Some(now + pause_length),
            pause_length,
            ..State::default()
        };
        tracing::info!(
            address = &*self.address,
            seconds = pause_length.as_secs(),
            "the upstream closed a connection without notice; pausing connection reuse"
        );
    }

    /// Keeps or closes a connection whose response has ended and had no `Connection: close`.
    ///
    /// The connection may still hold its request's `upstream.max_connections` permit. This function
    /// releases the permit of a connection that it keeps. Closing releases that of any other.
    pub(super) fn put(self: &Arc<Self>, connection: Http1Connection, now: Instant) {
        let lifetime = connection.keep_alive.min(self.idle_reuse);
        if lifetime.is_zero() {
            // Reuse is disabled, or the upstream has announced that it closes at once.
            return;
        }

        let mut state = self.state.lock();
        // The response had no `Connection: close`, so this is an early close (rule 3).
        if connection.is_closed() {
            self.start_pause(&mut state, now);
            return;
        }

        match state.phase(now) {
            Phase::Unwatched => {
                connection.tracker.release_permit();
                let pool = Arc::downgrade(self);
                let task = tokio::spawn(watch_then_sweep(pool, connection, lifetime));
                state.task = Some(AbortOnDropHandle::new(task));
            }
            // Dropping `connection` closes it, here and during a pause.
            Phase::Watching => {}
            Phase::Reusing { proven_lifetime } => {
                if state.idle.len() == MAX_IDLE_CONNECTIONS {
                    state.idle.pop_front();
                }
                // Releasing the permit may wake a waiting request. That request cannot look into
                // the pool until the lock is released, so it will find this connection instead of
                // opening another.
                connection.tracker.release_permit();
                state.idle.push_back(IdleConnection {
                    connection,
                    since: now,
                    lifetime: lifetime.min(proven_lifetime),
                });
            }
            Phase::Paused => {
                state.closed_in_pause += 1;
                if self.is_remote && state.closed_in_pause >= MAX_CLOSED_PER_PAUSE {
                    // The pause ends now, before the local ports run out.
                    state.resume_at = Some(now);
                }
            }
        }
    }

    /// Removes and returns a connection that is safe to reuse. Starts a pause instead if the chosen
    /// one has closed.
    pub(in crate::upstream) fn take(&self, now: Instant) -> Option<Http1Connection> {
        let mut state = self.state.lock();
        let index = select_connection(&state.idle, now)?;
        let connection = state.idle.remove(index)?.connection;

        // The connection is not expired, so this is an early close (rule 3).
        if connection.is_closed() {
            self.start_pause(&mut state, now);
            return None;
        }
        Some(connection)
    }

    /// Records that the upstream closed a connection after [`Self::take`] had returned it.
    pub(super) fn record_early_close(&self) {
        self.start_pause(&mut self.state.lock(), Instant::now());
    }

    /// Ends a watch in which the connection stayed open for `lifetime`, and so enables reuse.
    fn record_stayed_open(&self, lifetime: Duration) {
        let mut state = self.state.lock();

        // Another thread may have just started a pause, which cancels the watch. That aborts the
        // watching task only at its next `await`, so the task can still get here.
        let is_watch_cancelled = state.task.is_none();
        if !is_watch_cancelled {
            state.proven_lifetime = Some(lifetime);
        }
    }

    /// Ends a watch in which the upstream closed the connection or sent unexpected data.
    fn record_failed_watch(&self) {
        let mut state = self.state.lock();
        self.start_pause(&mut state, tokio_now());
    }

    /// Starts a pause if an idle connection has closed early. Otherwise closes the expired ones.
    fn sweep(&self) {
        let mut state = self.state.lock();
        let now = tokio_now();

        let has_early_close = state.idle.iter().any(|entry| entry.has_closed_early(now));
        if has_early_close {
            self.start_pause(&mut state, now);
        } else {
            state.idle.retain(|entry| !entry.is_expired(now));
        }
    }
}

/// Returns the index of the connection to reuse: this worker's newest if it is within
/// [`WORKER_AFFINITY_WINDOW`] and not expired, and otherwise the newest of all, unless that one is
/// expired.
fn select_connection(idle: &VecDeque<IdleConnection>, now: Instant) -> Option<usize> {
    let current_worker = workers::current_index();
    let newest_own = idle
        .iter()
        .rposition(|entry| entry.connection.worker == current_worker);
    if let Some(index) = newest_own {
        let entry = &idle[index];
        if entry.age(now) <= WORKER_AFFINITY_WINDOW.min(entry.max_reuse_age()) {
            return Some(index);
        }
    }

    let newest = idle.back()?;
    if newest.is_expired(now) {
        None
    } else {
        Some(idle.len() - 1)
    }
}

/// Watches whether `connection` stays open for its `lifetime`. If it does, this then sweeps the
/// pool until a pause aborts the task. The task holds the pool only while it is not sleeping, so
/// that it does not keep the pool alive.
async fn watch_then_sweep(pool: Weak<Pool>, connection: Http1Connection, lifetime: Duration) {
    sleep(lifetime).await;
    let has_stayed_open = connection.is_open_and_idle();
    // The watched connection has expired by now, so it is never reused.
    drop(connection);

    match pool.upgrade() {
        Some(pool) if has_stayed_open => pool.record_stayed_open(lifetime),
        Some(pool) => {
            pool.record_failed_watch();
            return;
        }
        None => return,
    }

    let sweep_interval = MIN_SWEEP_INTERVAL.max(lifetime / 2);
    loop {
        sleep(sweep_interval).await;
        let Some(pool) = pool.upgrade() else {
            return;
        };
        pool.sweep();
    }
}

/// Returns the time by tokio's clock, which tests can advance together with the task's sleeps.
fn tokio_now() -> Instant {
    tokio::time::Instant::now().into_std()
}

#[cfg(test)]
mod tests {
    use test_support::disconnect;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::UnixStream,
    };

    use super::*;

    impl Pool {
        pub(in crate::upstream) fn len(&self) -> usize {
            self.state.lock().idle.len()
        }

        /// Enables reuse at once, as if a watched connection had stayed open for `idle_reuse`.
        pub(in crate::upstream) fn assume_evidence(&self) {
            self.state.lock().proven_lifetime = Some(self.idle_reuse);
        }

        pub(in crate::upstream) fn is_paused(&self) -> bool {
            self.state.lock().is_paused(Instant::now())
        }
    }

    const IDLE_REUSE: Duration = Duration::from_secs(10);

    const LOOPBACK: &str = "127.0.0.1:80";

    /// Returns a pool for `address`, or for a Unix socket if that is no socket address.
    fn pool(address: &str) -> Arc<Pool> {
        let target = Target::Unix("unused".into());
        Arc::new(Pool::new(&target, address.parse().ok(), IDLE_REUSE))
    }

    /// Puts a new connection into the pool, and returns the upstream's end.
    async fn put(pool: &Arc<Pool>, now: Instant) -> UnixStream {
        let (client, server) = UnixStream::pair().unwrap();
        let connection = Http1Connection::handshake(Box::new(client), &Arc::default())
            .await
            .unwrap();
        pool.put(connection, now);
        server
    }

    #[tokio::test(start_paused = true)]
    async fn reuse_needs_evidence_and_ends_at_half_of_its_time() {
        let pool = pool(LOOPBACK);
        // `sleep` advances the watch. The ages of idle connections depend only on the times that
        // are passed to `put` and `take`.
        let now = Instant::now();
        let _watched = put(&pool, now).await;

        sleep(IDLE_REUSE - Duration::from_millis(10)).await;
        let _before_evidence = put(&pool, now).await;
        assert!(pool.take(now).is_none());

        // Now there is evidence, but the pool is empty: the watched connection is closed when its
        // watch ends, and the second one was closed at once.
        sleep(Duration::from_millis(20)).await;
        assert!(
            pool.take(now).is_none(),
            "the watched connection is too old"
        );

        let _kept = put(&pool, now).await;
        let last_chance = now + IDLE_REUSE / 2;
        assert!(pool.take(last_chance + Duration::from_millis(1)).is_none());
        assert!(pool.take(last_chance).is_some());
    }

    #[tokio::test]
    async fn evidence_covers_no_longer_lifetime_than_was_watched() {
        let pool = pool(LOOPBACK);
        let now = Instant::now();
        let proven_lifetime = IDLE_REUSE / 10;
        pool.state.lock().proven_lifetime = Some(proven_lifetime);

        let _server = put(&pool, now).await;

        assert!(pool.take(now + proven_lifetime).is_none());
        assert!(pool.take(now).is_some());
    }

    #[tokio::test]
    async fn watch_that_ends_just_after_an_early_close_gives_no_evidence() {
        let pool = pool(LOOPBACK);
        let now = Instant::now();
        let _watched = put(&pool, now).await;

        pool.record_early_close();
        pool.record_stayed_open(IDLE_REUSE);

        let _server = put(&pool, now).await;
        assert!(pool.take(now).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn close_of_the_watched_connection_postpones_the_next_attempt() {
        let pool = pool(LOOPBACK);
        let watched = put(&pool, Instant::now()).await;

        disconnect::close(watched);
        sleep(IDLE_REUSE * 2).await;
        let resume_at = pool.state.lock().resume_at.unwrap();

        // A connection that arrives during the pause is not watched, so it gives no evidence.
        for (now, has_evidence) in [
            (resume_at - Duration::from_millis(1), false),
            (resume_at, true),
        ] {
            let _server = put(&pool, now).await;
            sleep(IDLE_REUSE * 2).await;
            assert_eq!(pool.state.lock().proven_lifetime.is_some(), has_evidence);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sweep_closes_expired_connections_and_notices_an_early_close() {
        for is_closed_early in [false, true] {
            let pool = pool(LOOPBACK);
            let _watched = put(&pool, Instant::now()).await;
            sleep(IDLE_REUSE + Duration::from_secs(1)).await;
            let mut server = put(&pool, tokio::time::Instant::now().into_std()).await;
            assert_eq!(pool.len(), 1);

            if is_closed_early {
                server.shutdown().await.unwrap();
            }
            // Wait until the proxy's end closes: in answer to the shutdown, or else because the
            // sweep finds that the connection has expired.
            assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
            sleep(IDLE_REUSE).await;

            assert_eq!(pool.len(), 0);
            assert_eq!(pool.is_paused(), is_closed_early);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn full_pool_drops_its_oldest_connection() {
        let pool = pool(LOOPBACK);
        pool.assume_evidence();
        let start = Instant::now();
        let times: Vec<_> = (0..=MAX_IDLE_CONNECTIONS)
            .map(|index| start + Duration::from_micros(index as u64))
            .collect();

        for &now in &times {
            // To stay within the open file limit, close the upstream's end and let the connection
            // task notice. The closed connection stays in the pool, because no sweep runs.
            disconnect::close(put(&pool, now).await);
            sleep(Duration::from_millis(1)).await;
        }

        let state = pool.state.lock();
        let kept: Vec<_> = state.idle.iter().map(|entry| entry.since).collect();
        assert_eq!(kept, times[1..]);
    }

    #[test]
    fn pause_doubles_while_closes_recur() {
        let pool = pool(LOOPBACK);
        let mut state = pool.state.lock();
        let mut now = Instant::now();

        // Each row has the time since the previous pause ended, and the length of the next one.
        for (quiet_minutes, pause_minutes) in
            [(0, 1), (1, 2), (1, 4), (1, 8), (15, 16), (1, 16), (16, 1)]
        {
            now += Duration::from_secs(quiet_minutes * 60);
            for _simultaneous_close in 0..3 {
                pool.start_pause(&mut state, now);
            }

            assert_eq!(state.pause_length, Duration::from_secs(pause_minutes * 60));
            now += state.pause_length;
        }
    }

    #[tokio::test]
    async fn pause_ends_before_the_local_ports_run_out() {
        for (address, stays_paused) in [
            ("192.0.2.1:80", false),
            (LOOPBACK, true),
            ("a Unix socket", true),
        ] {
            let pool = pool(address);
            pool.record_early_close();
            pool.state.lock().closed_in_pause = MAX_CLOSED_PER_PAUSE - 2;

            put(&pool, Instant::now()).await;
            assert!(pool.is_paused());

            put(&pool, Instant::now()).await;
            assert_eq!(pool.is_paused(), stays_paused, "{address}");
        }
    }
}
