//! Per-route counts of shadow mode results, for the report and the metrics.
//!
//! Results are also logged with target [`LOG_TARGET`], so that `oncegate report` can add up the
//! results of several instances and across restarts.

use std::collections::BTreeMap;

use http::StatusCode;
use oncegate_core::idempotency::{
    RecordId, RouteName,
    shadow::{
        LOG_TARGET, LoggedRequest, NOT_OBSERVED, ShadowDecision, ShadowStats, UnmatchedPaths,
    },
};
use parking_lot::{Mutex, MutexGuard};

use super::metrics::Sample;

/// This instance's shadow mode counts since startup.
#[derive(Debug, Default)]
pub(crate) struct ShadowRegistry {
    routes: Mutex<BTreeMap<String, ShadowStats>>,
    unmatched: Mutex<UnmatchedPaths>,
}

impl ShadowRegistry {
    /// Counts and logs how enforce mode would have handled one request. `status` is `None` if the
    /// upstream did not respond. `stored_success` is whether shadow mode, which keeps its own
    /// records, has completed this request's record with a 2xx or 3xx.
    pub(crate) fn record_verdict(
        &self,
        route: &RouteName,
        record_id: Option<&RecordId>,
        verdict: &ShadowDecision,
        status: Option<StatusCode>,
        stored_success: bool,
    ) {
        let status = status.map(|status| status.as_u16());
        let label = verdict.label();
        let reason = verdict.reason();
        // For a duplicate, `first` is the outcome of the first request with its key. Otherwise it
        // is empty.
        let first = verdict.first_outcome();

        self.update(route, |stats| {
            stats.add(LoggedRequest {
                decision: label,
                reason,
                first_outcome: &first,
                status,
            });
        });
        let record_id = record_id.map(tracing::field::display);
        tracing::info!(
            target: LOG_TARGET, %route, verdict = label, reason, first, status, stored_success,
            record_id, "shadow"
        );
    }

    /// Counts a request without a key on a route where the key is optional.
    pub(crate) fn record_without_key(&self, route: &RouteName) {
        self.update(route, |stats| stats.without_key += 1);
    }

    /// Counts and logs a request that shadow mode could not evaluate.
    pub(crate) fn record_not_observed(&self, route: &RouteName, reason: &str) {
        self.update(route, |stats| stats.not_observed += 1);
        tracing::info!(target: LOG_TARGET, %route, verdict = NOT_OBSERVED, reason, "shadow");
    }

    /// Returns the counts of one route.
    pub(crate) fn stats(&self, route: &str) -> ShadowStats {
        self.routes.lock().get(route).cloned().unwrap_or_default()
    }

    /// Returns the counts of one route as metrics.
    pub(crate) fn samples(&self, route: &str) -> [Sample; 5] {
        let stats = self.stats(route);
        let sums = [
            ("would_execute", stats.would_execute),
            ("would_replay", stats.would_replay),
            ("would_block", stats.would_block),
            ("would_reject", stats.would_reject.values().sum()),
            (NOT_OBSERVED, stats.not_observed),
        ];

        let help = "Requests on shadow routes, by the action that enforce mode would have taken";
        sums.map(|(verdict, sum)| {
            Sample::counter("oncegate_shadow_verdicts", help, sum as f64)
                .with_label("route", route)
                .with_label("verdict", verdict)
        })
    }

    /// Locks the counts of requests that matched no route.
    pub(crate) fn unmatched(&self) -> MutexGuard<'_, UnmatchedPaths> {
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
