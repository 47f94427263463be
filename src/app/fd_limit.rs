//! Raises the file descriptor limit and estimates how many descriptors a configuration needs.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{config::Settings, runtime::workers};

/// Descriptors for the store, the log, the main runtime and admin connections.
const RESERVED_FDS: u64 = 128;

/// Descriptors for one worker's runtime and its store connections.
const FDS_PER_WORKER: usize = 8;

/// An allowance for idle upstream connections and for connections used by unprotected requests.
const UPSTREAM_POOL_FDS: usize = 512;

/// Raises the soft limit to the hard limit. Warns if the configured connections could still exhaust
/// it, because that would also make health checks fail.
pub(super) fn raise(settings: &Settings) {
    let limit = getrlimit(Resource::Nofile);
    let needed = needed(settings);

    // macOS has no hard limit, but can refuse an unlimited soft one.
    let sufficient = limit.current.map(|current| current.max(needed));
    let raised = Rlimit {
        current: limit.maximum.or(sufficient),
        maximum: limit.maximum,
    };
    let result = setrlimit(Resource::Nofile, raised);

    // A limit of `None` means that there is no limit.
    let allowed = match result {
        Ok(()) => raised.current,
        Err(_) => limit.current,
    };
    if let Some(allowed) = allowed
        && allowed < needed
    {
        tracing::warn!(
            allowed,
            needed,
            "too few file descriptors for the configured connections: raise the limit (ulimit -n, \
             LimitNOFILE) or lower server.max_connections"
        );
    }
}

/// Estimates the peak number of open descriptors.
pub(super) fn needed(settings: &Settings) -> u64 {
    let worker_fds = workers::default_count().saturating_mul(FDS_PER_WORKER);
    let counts = [
        settings.proxy.max_connections,
        settings.upstream.max_connections,
        UPSTREAM_POOL_FDS,
        worker_fds,
    ];

    counts
        .into_iter()
        .map(|count| u64::try_from(count).unwrap_or(u64::MAX))
        .fold(RESERVED_FDS, u64::saturating_add)
}

/// Returns the hard limit, or `None` if it is unlimited.
pub(super) fn hard_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).maximum
}
