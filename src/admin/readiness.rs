//! The `/readyz` check: whether this instance should receive new requests. Also `/startupz`:
//! whether a new instance may replace an old one.
//!
//! A store outage fails readiness but never liveness, because restarting oncegate would not fix the
//! store. Instances that share a store would all fail together, so load balancers use
//! `/readyz?exclude=store`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use tokio::{
    sync::Mutex,
    time::{Instant, error::Elapsed, timeout},
};

use super::error::ApiError;
use crate::{
    fault::Fault,
    jwt::{self, Verifier},
    report::FailedCheck,
    runtime::{
        descriptors,
        shutdown::{Phase, Shutdown},
    },
    store::{BusyReason, Store, StoreError, checks::suspension::SuspendReason},
    telemetry::log::with_sources,
};

/// How long a ping result is reused, so that frequent checks do not load the store.
const PING_CACHE_TTL: Duration = Duration::from_millis(250);

/// The timeout for pinging the store. It applies even if `store.timeout` is longer, because
/// callers of `/readyz` typically time out after 1 to 3 seconds.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// The suspensions that do not fail `/startupz`. A store reports them only after it has accepted
/// the login, so the new instance can use it. They are *shared*: the old instances are suspended
/// too, so keeping those would not help.
const SHARED_SUSPENSIONS: [SuspendReason; 3] = [
    SuspendReason::Full,
    SuspendReason::LowDisk,
    SuspendReason::DataLoss,
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NotReady {
    Draining,
    StoreUnreachable,
    NoDescriptorForStore,
    StoreRefused,
    StoreNoResponse,
    Suspended(SuspendReason),
    NoSigningKeys,
}

impl NotReady {
    /// Returns a fixed text, because `/readyz` is unauthenticated and must not leak addresses or
    /// store error messages.
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Draining => "draining",
            Self::StoreUnreachable => "store: unreachable",
            Self::NoDescriptorForStore => "store: oncegate is out of file descriptors",
            Self::StoreRefused => "store: refused",
            Self::StoreNoResponse => "store: no response",
            Self::Suspended(reason) => reason.description(),
            Self::NoSigningKeys => jwt::NO_KEYS,
        }
    }

    fn check(self) -> Option<FailedCheck> {
        Some(match self {
            Self::Draining => return None,
            Self::StoreUnreachable => FailedCheck::Readiness(Fault::StoreUnreachable),
            Self::NoDescriptorForStore => FailedCheck::Readiness(Fault::OutOfDescriptors),
            Self::StoreRefused => FailedCheck::Readiness(Fault::StoreError),
            Self::StoreNoResponse => FailedCheck::Readiness(Fault::StoreSlow),
            Self::Suspended(reason) => FailedCheck::Suspended(reason),
            Self::NoSigningKeys => FailedCheck::Readiness(Fault::NoSigningKeys),
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreCheck {
    Include,
    Exclude,
}

impl StoreCheck {
    /// Parses the query of `/readyz`. Anything but `exclude=store` is an error, so that a typo is
    /// found before an outage.
    pub(super) fn from_query(query: Option<&str>) -> Result<Self, ApiError> {
        let parameters = form_urlencoded::parse(query.unwrap_or_default().as_bytes());

        let mut check = Self::Include;
        for (name, value) in parameters {
            if name != "exclude" || value != "store" {
                let detail = "The only query that /readyz accepts is `exclude=store`.";
                return Err(ApiError::bad_request(detail));
            }
            check = Self::Exclude;
        }
        Ok(check)
    }
}

#[derive(Clone, Copy)]
struct Ping {
    finished_at: Instant,
    result: Result<(), NotReady>,
}

/// Evaluates readiness on demand from the shutdown phase, the store and the JWT keys.
pub(super) struct ReadinessCheck {
    store: Arc<Store>,
    shutdown: Shutdown,
    /// This lock is held during a ping, so that only one runs at a time.
    last_ping: Mutex<Option<Ping>>,
    verifier: ArcSwapOption<Verifier>,
    /// Whether any route enforces idempotency. If none does (for example, all routes are in shadow
    /// mode), a store outage does not affect clients and must not take the instance out of the load
    /// balancer.
    has_protected_routes: AtomicBool,
}

impl ReadinessCheck {
    pub(super) fn new(store: Arc<Store>, shutdown: Shutdown) -> Self {
        Self {
            store,
            shutdown,
            last_ping: Mutex::new(None),
            verifier: ArcSwapOption::empty(),
            has_protected_routes: AtomicBool::new(true),
        }
    }

    pub(super) fn configure(&self, has_protected_routes: bool, verifier: Option<Arc<Verifier>>) {
        self.has_protected_routes
            .store(has_protected_routes, Relaxed);
        self.verifier.store(verifier);
    }

    pub(super) async fn reasons(&self, store_check: StoreCheck) -> Vec<NotReady> {
        let mut reasons = Vec::new();
        // Every later phase is part of the shutdown.
        if self.shutdown.phase() > Phase::Running {
            reasons.push(NotReady::Draining);
        }
        if self.has_protected_routes.load(Relaxed) {
            reasons.extend(self.dependency_reasons(store_check).await);
        }
        reasons
    }

    /// Returns the faults for the report. Unlike readiness, it includes those that no client notices
    /// because no route enforces.
    pub(super) async fn failed_checks(&self) -> Vec<FailedCheck> {
        self.to_checks(self.dependency_reasons(StoreCheck::Include).await)
    }

    /// Like [`Self::failed_checks`], but `/readyz` neither waits for this ping nor reuses it.
    pub(super) async fn failed_checks_uncached(&self) -> Vec<FailedCheck> {
        let reply = timeout(PING_TIMEOUT, self.store.ping()).await;

        let mut reasons = self.dependency_reasons(StoreCheck::Exclude).await;
        reasons.extend(ping_result(&reply).err());
        self.to_checks(reasons)
    }

    fn to_checks(&self, reasons: Vec<NotReady>) -> Vec<FailedCheck> {
        let checks = reasons.into_iter().filter_map(NotReady::check);

        if self.has_protected_routes.load(Relaxed) {
            return checks.collect();
        }
        checks
            .map(|check| FailedCheck::WhileNotEnforcing(Box::new(check)))
            .collect()
    }

    /// Checks the store and the JWT keys.
    async fn dependency_reasons(&self, store_check: StoreCheck) -> Vec<NotReady> {
        let mut reasons = Vec::new();
        if store_check == StoreCheck::Include {
            reasons.extend(self.ping_store().await.err());
        }

        if let Some(verifier) = self.verifier.load().as_ref()
            && verifier.readiness().is_err()
        {
            reasons.push(NotReady::NoSigningKeys);
        }
        reasons
    }

    /// Answers `/startupz`. Returns `None` if this instance can use its store, and otherwise the
    /// reason. Unlike readiness, this checks the store even if no route enforces idempotency.
    pub(super) async fn startup_reason(&self) -> Option<NotReady> {
        let Err(reason) = self.ping_store().await else {
            return None;
        };
        let NotReady::Suspended(reported) = reason else {
            return Some(reason);
        };

        // Several suspensions can be active, but a ping reports only one. That one may merely be
        // the consequence of a shared suspension: for example, a full store may be unable to save
        // the ID settings. Any active shared suspension therefore lets the check pass.
        for shared in SHARED_SUSPENSIONS {
            if shared == reported || self.store.is_suspended_for(shared) {
                return None;
            }
        }
        Some(reason)
    }

    /// Returns the reason if the store is not ready. Logs only when the result changes.
    async fn ping_store(&self) -> Result<(), NotReady> {
        let mut last_ping = self.last_ping.lock().await;
        if let Some(ping) = *last_ping
            && ping.finished_at.elapsed() < PING_CACHE_TTL
        {
            return ping.result;
        }

        let reply = timeout(PING_TIMEOUT, self.store.ping()).await;
        let result = ping_result(&reply);

        let is_changed = last_ping.is_none_or(|previous| previous.result != result);
        if is_changed {
            log_change(reply, *last_ping, self.has_protected_routes.load(Relaxed));
        }

        *last_ping = Some(Ping {
            finished_at: Instant::now(),
            result,
        });
        result
    }
}

fn ping_result(reply: &Result<Result<(), StoreError>, Elapsed>) -> Result<(), NotReady> {
    match reply {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(not_ready_reason(error)),
        Err(Elapsed { .. }) => Err(NotReady::StoreNoResponse),
    }
}

/// Logs the `reply` to a ping that is the first, or whose result differs from the `previous` one.
fn log_change(
    reply: Result<Result<(), StoreError>, Elapsed>,
    previous: Option<Ping>,
    affects_readiness: bool,
) {
    let prefix = if affects_readiness { "not ready: " } else { "" };

    match reply {
        Ok(Ok(())) => {
            if let Some(previous) = previous
                && let Err(reason) = previous.result
            {
                tracing::info!(
                    previous_reason = reason.description(),
                    "store is healthy again"
                );
            }
        }
        Ok(Err(error)) => {
            tracing::warn!(
                error = with_sources(&error),
                "{prefix}store health check failed"
            );
        }
        Err(Elapsed { .. }) => tracing::warn!("{prefix}store health check timed out"),
    }
}

fn not_ready_reason(error: &StoreError) -> NotReady {
    match error {
        StoreError::Unreachable(_) | StoreError::Busy(BusyReason::NoConnection)
            if descriptors::are_exhausted() =>
        {
            NotReady::NoDescriptorForStore
        }
        StoreError::Unreachable(_) => NotReady::StoreUnreachable,
        // `Corrupt` and `NotLoaded` never result from a ping. They only make the match exhaustive.
        StoreError::Refused(_)
        | StoreError::Frozen(_)
        | StoreError::Corrupt(_)
        | StoreError::NotLoaded(_)
        | StoreError::Busy(_) => NotReady::StoreRefused,
        StoreError::Suspended(reason) | StoreError::UnsafeClaim(reason) => {
            NotReady::Suspended(*reason)
        }
        StoreError::Indeterminate(_) => NotReady::StoreNoResponse,
    }
}
