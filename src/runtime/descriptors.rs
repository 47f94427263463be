//! Remembers when the process last ran out of file descriptors.
//!
//! No connection can then be opened or accepted, whatever the state of the API and the store. Much
//! of what follows no longer has the system's error, such as a request that gives up waiting for
//! the API. The code that opens sockets therefore reports here, and the log and the report ask.
//! The store asks too, so that a shortage cannot cause a bypass.

use std::{
    io,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::{
    io::Errno,
    process::{Resource, getrlimit},
};
use tokio::sync::Notify;

/// The `cause` for the access log.
pub(crate) const EXHAUSTED: &str = "oncegate is out of file descriptors";

/// What an operator should do about [`EXHAUSTED`].
pub(crate) const REMEDY: &str =
    "raise the limit (ulimit -n, or LimitNOFILE for systemd) or lower server.max_connections";

/// How long a failure explains missing connections. By then, health checks, DNS lookups and the
/// store's connections have all tried again.
const SHORTAGE_DURATION: Duration = Duration::from_secs(4);

static LAST_FAILURE: Mutex<Option<Instant>> = Mutex::new(None);

static FAILURES: Notify = Notify::const_new();

/// Returns whether `error` says that the process or the system has no descriptor left.
pub(crate) fn is_exhaustion(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE)
    )
}

/// Takes note of an `error` in opening or accepting a connection, or in looking up its host.
pub(crate) fn observe(error: &io::Error) {
    if is_exhaustion(error) {
        *LAST_FAILURE.lock() = Some(Instant::now());
        FAILURES.notify_waiters();
    }
}

/// Returns a future that completes once the descriptors have run out after this call, so that the
/// caller can give one up.
pub(crate) fn next_exhaustion() -> impl Future<Output = ()> {
    FAILURES.notified()
}

/// Returns how long ago the descriptors last ran out, if they ever have.
pub(crate) fn time_since_exhaustion() -> Option<Duration> {
    LAST_FAILURE.lock().map(|time| time.elapsed())
}

/// Returns whether the descriptors have run out within the last few seconds.
pub(crate) fn are_exhausted() -> bool {
    time_since_exhaustion().is_some_and(|elapsed| elapsed < SHORTAGE_DURATION)
}

/// Returns the current limit of the process, or `None` if it has none.
pub(crate) fn limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}
