//! Follows requests with a key, so that the report can name clients that retry with a new one.
//!
//! For example, a client times out on a payment with the key `a`, and sends it again with the key
//! `b`. To notice that, each route keeps a list of its recent keys, which says how each execution
//! ended and whether its client got the response.
//! [`oncegate_core::idempotency::new_key_retries`] has the rules. No response depends on this.

use std::sync::Arc;

use oncegate_core::{
    idempotency::{
        Caller, ClaimRequest, Disposition, IdempotencyKey,
        new_key_retries::{Conclusion, Ending, KeyedRequest, OutcomeCheck},
        policy::BodyFormat,
    },
    routes::Route,
};
use parking_lot::Mutex;

use super::ConfigSnapshot;
use crate::telemetry::{metrics::RouteMetrics, timestamp};

/// A request that is being followed.
///
/// The client's request and its execution can end in either order, so they share this value. Each
/// fills in its part of `conclusion`, which is written to the route's list when both have ended.
pub(super) struct FollowedRequest {
    metrics: Arc<RouteMetrics>,
    request: KeyedRequest,
    conclusion: Mutex<Conclusion>,
}

impl FollowedRequest {
    /// Records the arrival of a request. Returns `None` if a retry of it with a new key could not
    /// be recognized, if its key is already in the route's list, or if that list is full.
    pub(super) fn begin(
        config: &ConfigSnapshot,
        route: &Route,
        caller: &Caller,
        key: &IdempotencyKey,
        claim: &ClaimRequest,
    ) -> Option<Self> {
        // A retry with a new key shows as the same fingerprint under another key. That cannot
        // happen with a `request-hash` key, which is the same for identical requests. It means
        // nothing if the fingerprint ignores the body, as on a webhook route, because different
        // requests then have the same fingerprint.
        let policy = &route.policy;
        if key.is_request_hash() || policy.fingerprint.body == BodyFormat::None {
            return None;
        }

        let metrics = config.route_metrics(route);
        let caller_tag = claim.caller;
        let request = KeyedRequest::new(claim.id, claim.fingerprint, caller.id(), caller_tag);
        let recent_keys = &metrics.tally.recent_keys;
        let is_followed = recent_keys.lock().begin(request, claim.started_at);
        if !is_followed {
            return None;
        }

        Some(Self {
            metrics: Arc::clone(metrics),
            request,
            conclusion: Mutex::default(),
        })
    }

    /// Records that the store already has the key, which shows that some client retries correctly.
    pub(super) fn record_repeated_key(&self) {
        self.metrics.tally.recent_keys.lock().record_repeated_key();
    }

    /// Records how the request's execution has ended. `check` says whether the response could be
    /// tested against all of the route's `outcome` conditions.
    pub(super) fn record_execution(&self, disposition: &Disposition, check: OutcomeCheck) {
        self.conclusion.lock().ending = Ending::of(disposition, check);
    }

    /// Records that the upstream's response goes to a client that is still connected.
    pub(super) fn record_delivery(&self) {
        self.conclusion.lock().is_delivered = true;
    }
}

impl Drop for FollowedRequest {
    fn drop(&mut self) {
        let conclusion = *self.conclusion.get_mut();
        let now = timestamp::now();

        let mut recent_keys = self.metrics.tally.recent_keys.lock();
        recent_keys.end(&self.request, conclusion, now);
    }
}
