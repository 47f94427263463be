//! Lets gunicorn's ASGI worker close its connections first.
//!
//! An ASGI application can go on working after its response, as FastAPI's background tasks do. This
//! server cancels that work three seconds after its client has closed the connection, or even only
//! the sending half. After such a server's response, the connection therefore *lingers*: it stays
//! open, without a permit, until the server closes it.
//!
//! The server waits for idle connections when it shuts down. An address that is known to be this
//! server thus gets `Connection: close`, which makes it close as soon as the work is done.
//!
//! Neither measure suits other servers. An open connection occupies one of Apache's workers, and
//! [`local_ports`](crate::upstream::local_ports) explains the harm of `Connection: close`.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, LazyLock, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use http::{HeaderMap, HeaderValue, header, response};
use parking_lot::Mutex;
use tokio::{
    io::{self, AsyncReadExt},
    runtime::Handle,
    time::sleep,
};
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

use super::tracked_io::{SocketReservation, WriteTracker};
use crate::{runtime::descriptors, upstream::Settings};

/// Each lingering connection also takes one of the server's file descriptors. It often has only
/// 1,024, and needs the rest to accept requests.
const MAX_PER_ADDRESS: usize = 512;

/// All addresses together may take one in this many of the proxy's own file descriptors.
const DESCRIPTOR_SHARE: u64 = 4;

/// A lingering connection discards at most this much of a response that nobody has read.
pub(super) const MAX_UNREAD_BYTES: u64 = 1024 * 1024;

/// The time limit of a connection on which no close was requested or announced. Before version 27,
/// gunicorn never closes such a connection, yet waits for it when it shuts down.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(60);

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Counts the lingering connections of all upstreams, which share the process's descriptors.
static ALL_CONNECTIONS: LazyLock<TaskTracker> = LazyLock::new(TaskTracker::new);

/// The servers by address. Connections can outlast their endpoint, which a reload or DNS may remove
/// and add again, or list under another name.
static SERVERS: Mutex<BTreeMap<Arc<str>, Weak<Server>>> = Mutex::new(BTreeMap::new());

/// What is known about the server at one address, while an endpoint or a connection leads to it.
#[derive(Debug, Default)]
struct Server {
    is_gunicorn_asgi: AtomicBool,
    connections: TaskTracker,
    warned_at: Mutex<Option<Instant>>,
}

impl Server {
    fn at(address: &Arc<str>) -> Arc<Self> {
        let mut servers = SERVERS.lock();
        if let Some(known) = servers.get(address).and_then(Weak::upgrade) {
            return known;
        }

        let server = Arc::default();
        servers.retain(|_, other| other.strong_count() > 0);
        servers.insert(Arc::clone(address), Arc::downgrade(&server));
        server
    }

    /// Counts one more lingering connection, or returns `None` if that would exceed this address's
    /// limit, or `max_total` for all addresses.
    fn admit_within(&self, max_total: u64) -> Option<[TaskTrackerToken; 2]> {
        // Counting first keeps two threads from both taking the last place.
        let tokens = [self.connections.token(), ALL_CONNECTIONS.token()];

        let has_room =
            self.connections.len() <= MAX_PER_ADDRESS && ALL_CONNECTIONS.len() as u64 <= max_total;
        has_room.then_some(tokens)
    }

    fn warn_of_limit(&self, address: &str) {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_some_and(|time| time.elapsed() < WARNING_INTERVAL) {
            return;
        }
        *warned_at = Some(Instant::now());

        tracing::warn!(
            address,
            "cannot keep more connections open for gunicorn's background tasks, so it may cancel \
             some; raise its --asgi-disconnect-grace-period above your longest task"
        );
    }
}

/// Decides whether the connections to one address linger, and for how long.
#[derive(Debug)]
pub(in crate::upstream) struct LingerPolicy {
    address: Arc<str>,
    timeout: Duration,
    server: Arc<Server>,
}

impl LingerPolicy {
    /// Returns `None` if reuse is on, because the pool then decides when a connection closes.
    pub(in crate::upstream) fn new(address: &Arc<str>, settings: &Settings) -> Option<Arc<Self>> {
        settings.idle_reuse.is_zero().then(|| {
            Arc::new(Self {
                address: Arc::clone(address),
                timeout: settings.max_execution,
                server: Server::at(address),
            })
        })
    }
}

/// Keeps the socket of one connection open. Every connection starts with one, because only its
/// response shows which server it leads to.
#[derive(Debug)]
pub(super) struct Linger {
    policy: Arc<LingerPolicy>,
    socket: SocketReservation,
    timeout: Duration,
}

impl Linger {
    pub(super) fn new(policy: &Arc<LingerPolicy>, tracker: &Arc<WriteTracker>) -> Self {
        Self {
            policy: Arc::clone(policy),
            socket: tracker.reserve_socket(),
            timeout: policy.timeout,
        }
    }

    /// Returns whether the address is known to be gunicorn's ASGI worker.
    pub(super) fn is_expected(&self) -> bool {
        self.policy.server.is_gunicorn_asgi.load(Relaxed)
    }

    /// Remembers which server has sent `head`. Returns `None` if the connection need not linger.
    pub(super) fn after_response(self, head: &response::Parts) -> Option<Self> {
        // Older versions add their own line to that of the application.
        let names = head.headers.get_all(header::SERVER);
        let is_gunicorn_asgi = names.iter().any(|name| name == "gunicorn/asgi");

        // Another server can take over the address. Reading first keeps the workers from writing
        // to shared memory for every request.
        if is_gunicorn_asgi != self.is_expected() && identifies_server(head) {
            let server = &self.policy.server;
            server.is_gunicorn_asgi.store(is_gunicorn_asgi, Relaxed);
        }

        is_gunicorn_asgi.then_some(self)
    }

    /// Shortens the wait, because the server may keep the connection open after its work.
    pub(super) fn expect_keep_alive(&mut self) {
        self.timeout = self.timeout.min(KEEP_ALIVE_TIMEOUT);
    }

    /// Lingers in a task of its own, for which shutdown does not wait, until the server closes the
    /// connection, the time is up, or requests need its descriptor.
    ///
    /// At a limit, this closes the connection instead. Closing an older one would let a steady
    /// excess cancel every task.
    pub(super) fn start(self) {
        let Self {
            policy,
            socket,
            timeout,
        } = self;

        // A response can be dropped after its runtime has stopped.
        let Ok(runtime) = Handle::try_current() else {
            return;
        };

        // In this order, an exhaustion either prevents the admission or ends the wait.
        let exhaustion = descriptors::next_exhaustion();
        let Some(tokens) = policy.server.admit_within(max_total()) else {
            policy.server.warn_of_limit(&policy.address);
            return;
        };
        let Some(socket) = socket.take() else {
            return;
        };

        runtime.spawn(async move {
            // A body of exactly the maximum size must not end the wait.
            let mut unread = socket.take(MAX_UNREAD_BYTES + 1);
            let mut sink = io::sink();

            tokio::select! {
                _ = io::copy(&mut unread, &mut sink) => {}
                () = exhaustion => policy.server.warn_of_limit(&policy.address),
                () = sleep(timeout) => tracing::info!(
                    address = &*policy.address,
                    seconds = timeout.as_secs(),
                    "gunicorn has not closed a connection after its response; closing it, which \
                     cancels any background task of that request"
                ),
            }

            // A request that waits for the tokens must find the descriptor free.
            drop(unread);
            drop(tokens);
        });
    }
}

/// Opens a socket with `connect`. If no descriptor is left, this closes the lingering connections
/// and tries once more. The first attempt then had no socket, so it has sent nothing.
pub(in crate::upstream) async fn connect_making_room<T, F>(connect: impl Fn() -> F) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    match connect().await {
        Err(error) if descriptors::is_exhaustion(&error) => descriptors::observe(&error),
        result => return result,
    }

    // `TaskTracker::wait` returns only once the tracker is closed. Closing stops no connection.
    ALL_CONNECTIONS.close();
    ALL_CONNECTIONS.wait().await;
    connect().await
}

/// Returns how many connections may linger now, over all addresses.
fn max_total() -> u64 {
    if descriptors::are_exhausted() {
        return 0;
    }
    descriptors::limit().unwrap_or(u64::MAX) / DESCRIPTOR_SHARE
}

/// Returns whether a response shows which server is at its address. A missing `Server` does so too,
/// because Node.js sends none. However, gunicorn omits it from its own errors and from a 101.
fn identifies_server(head: &response::Parts) -> bool {
    head.headers.contains_key(header::SERVER)
        || head.status.is_success()
        || head.status.is_redirection()
}

/// Adds `Connection: close`, and returns whether it did. An `Upgrade` request is left as it is.
pub(super) fn ask_to_close(headers: &mut HeaderMap) -> bool {
    let close = HeaderValue::from_static("close");
    if headers.contains_key(header::UPGRADE) || headers.get(header::CONNECTION) == Some(&close) {
        return false;
    }

    // gunicorn reads only the first line, and does not parse it as a list. An existing
    // `Connection: TE` therefore becomes a second line.
    let Ok(existing) = headers.try_insert(header::CONNECTION, close) else {
        return false;
    };
    if let Some(existing) = existing {
        // The name is present, so the map needs no room for it.
        let _ = headers.try_append(header::CONNECTION, existing);
    }
    true
}

/// Reverses [`ask_to_close`] for an unsent request, which may next go to another server.
pub(super) fn withdraw_close(headers: &mut HeaderMap) {
    let second_line = headers.get_all(header::CONNECTION).iter().nth(1).cloned();
    match second_line {
        Some(original) => headers.insert(header::CONNECTION, original),
        None => headers.remove(header::CONNECTION),
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::tests::header_map;

    #[test]
    fn address_has_a_limit_of_its_own() {
        let (server, other) = (Server::default(), Server::default());
        let _taken: Vec<_> = (1..MAX_PER_ADDRESS)
            .map(|_| server.connections.token())
            .collect();

        let last = server.admit_within(u64::MAX);
        assert!(last.is_some());
        assert!(server.admit_within(u64::MAX).is_none());
        assert!(other.admit_within(u64::MAX).is_some());

        drop(last);
        assert!(server.admit_within(u64::MAX).is_some());
    }

    #[test]
    fn request_to_close_is_a_first_line_that_can_be_withdrawn() {
        for (lines, expected) in [
            (&["host: a"][..], &["close"][..]),
            (&["te: trailers", "connection: TE"], &["close", "TE"]),
        ] {
            let mut headers = header_map(lines);

            assert!(ask_to_close(&mut headers));
            let sent: Vec<_> = headers.get_all(header::CONNECTION).iter().collect();
            assert_eq!(sent, expected);

            withdraw_close(&mut headers);
            assert_eq!(headers, header_map(lines));
        }
    }

    #[test]
    fn upgrade_and_health_check_are_left_as_they_are() {
        for lines in [
            &["upgrade: websocket", "connection: Upgrade"][..],
            &["connection: close"],
        ] {
            let mut headers = header_map(lines);

            assert!(!ask_to_close(&mut headers));
            assert_eq!(headers, header_map(lines));
        }
    }
}
