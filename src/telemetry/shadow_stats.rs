//! Per-route counts of shadow mode results, updated by the proxy and served by the admin API.
//!
//! Results are also logged with target [`LOG_TARGET`], so that `oncegate report` can add up the results of several
//! instances and across restarts.

use std::collections::BTreeMap;

use http::StatusCode;
use parking_lot::{Mutex, MutexGuard};

use super::timestamp;
use crate::idempotency::{
    RecordId, RouteName, WallMillis,
    shadow::{LOG_TARGET, NOT_OBSERVED, ShadowDecision, ShadowStats, UnmatchedPaths},
};

/// This instance's shadow mode counts since startup.
#[derive(Debug)]
pub struct ShadowRegistry {
    since: WallMillis,
    routes: Mutex<BTreeMap<String, ShadowStats>>,
    unmatched: Mutex<UnmatchedPaths>,
}

impl Default for ShadowRegistry {
    fn default() -> Self {
        Self { since: timestamp::now(), routes: Mutex::default(), unmatched: Mutex::default() }
    }
}

impl ShadowRegistry {
    /// Counts and logs how enforce mode would have handled one request. `status` is `None` if the upstream did not
    /// respond.
    pub fn record_verdict(
        &self,
        route: &RouteName,
        record_id: Option<&RecordId>,
        verdict: &ShadowDecision,
        status: Option<StatusCode>,
    ) {
        let status = status.map(|status| status.as_u16());
        // For a duplicate, `first` is the outcome of the first request with its key. Otherwise it is empty.
        let (label, reason, first) = (verdict.label(), verdict.reason(), verdict.first_outcome());
        self.update(route, |stats| {
            stats.add(label, reason, &first, status);
        });
        let record_id = record_id.map(tracing::field::display);
        tracing::info!(target: LOG_TARGET, %route, verdict = label, reason, first, status, record_id, "shadow");
    }

    /// Counts a request without a key on a route where the key is optional.
    pub fn record_without_key(&self, route: &RouteName) {
        self.update(route, |stats| stats.without_key += 1);
    }

    /// Counts and logs a request that shadow mode could not evaluate.
    pub fn record_not_observed(&self, route: &RouteName, reason: &str) {
        self.update(route, |stats| stats.not_observed += 1);
        tracing::info!(target: LOG_TARGET, %route, verdict = NOT_OBSERVED, reason, "shadow");
    }

    /// Returns the time at which counting started and the counts per route.
    pub fn snapshot(&self) -> (WallMillis, BTreeMap<String, ShadowStats>) {
        (self.since, self.routes.lock().clone())
    }

    /// Locks the counts of requests that matched no route.
    pub fn unmatched(&self) -> MutexGuard<'_, UnmatchedPaths> {
        self.unmatched.lock()
    }

    fn update(&self, route: &RouteName, change: impl FnOnce(&mut ShadowStats)) {
        let mut routes = self.routes.lock();
        // `entry` alone would allocate the name for every request.
        match routes.get_mut(&*route.0) {
            Some(stats) => change(stats),
            None => change(routes.entry(route.to_string()).or_default()),
        }
    }
}
