//! Verifies that a response which released its key really had no effect.
//!
//! If a route releases the key on a 409, but the upstream creates an order first, every retry
//! creates another. After a release, the route's probe therefore looks for the request's stamp, and
//! the operator is warned if it is found. No request depends on the result.
//!
//! This shares no rate limit and no result with [`verification`](super::verification), because
//! anyone can cause a release, for example with invalid credentials that get a 401. The probe then
//! carries those credentials, and fails even if it is configured correctly.

use std::sync::Arc;

use futures_util::{FutureExt, future::BoxFuture};
use oncegate_core::{
    idempotency::{
        Claim, State,
        policy::{probe_plan::Placeholder, response_conditions::ReleaseCause},
    },
    routes::Route,
};
use parking_lot::Mutex;

use super::{
    Failure, Proof, Subject, read_subject,
    verification::{INTERVAL, VerificationContext, has_same_probe},
};
use crate::{
    proxy::protect::operation::Operation, runtime::boot_time::BootTime,
    telemetry::metrics::RouteEvent,
};

/// The rate limits and results of this instance's release verifications.
///
/// The *cause* of a release is the response's status, or the `release_if` condition that it met.
/// Each cause is verified at most once per [`INTERVAL`] on each route, so frequent 401s cannot hide
/// a rare cause. The route's settings limit the number of causes, and so the number of entries.
#[derive(Debug, Default)]
pub(crate) struct ReleaseVerifications(Mutex<Vec<Entry>>);

#[derive(Debug)]
struct Entry {
    route: Arc<Route>,
    cause: ReleaseCause,
    last_started: BootTime,
    /// Whether a verification has found a request executed although `cause` had released its key.
    is_wrong: bool,
}

impl Entry {
    /// Returns whether the entry was made under the `probe` and `outcome` settings of `route`. A
    /// result therefore no longer counts after a reload has changed those settings.
    fn applies_to(&self, route: &Route) -> bool {
        let checked = &self.route.policy;
        let current = &route.policy;

        has_same_probe(&self.route, route)
            && checked.outcome == current.outcome
            && checked.release_if == current.release_if
            && checked.unknown_if == current.unknown_if
    }

    fn is_for(&self, route: &Route, cause: &ReleaseCause) -> bool {
        self.cause == *cause && self.applies_to(route)
    }
}

impl ReleaseVerifications {
    /// Returns each cause for which `route` has released the key of an executed request.
    pub(crate) fn wrong_causes(&self, route: &Route) -> Vec<ReleaseCause> {
        let entries = self.0.lock();

        entries
            .iter()
            .filter(|entry| entry.is_wrong && entry.applies_to(route))
            .map(|entry| entry.cause.clone())
            .collect()
    }

    /// Returns whether a verification for `cause` is due. If so, the next one is due an interval
    /// from `now`.
    fn try_start(&self, route: &Arc<Route>, cause: &ReleaseCause, now: BootTime) -> bool {
        let mut entries = self.0.lock();

        let Some(entry) = entries.iter_mut().find(|entry| entry.is_for(route, cause)) else {
            entries.push(Entry {
                route: Arc::clone(route),
                cause: cause.clone(),
                last_started: now,
                is_wrong: false,
            });
            return true;
        };

        let is_due = now.since(entry.last_started) >= INTERVAL;
        if is_due {
            entry.last_started = now;
        }
        is_due
    }

    fn mark_as_wrong(&self, route: &Route, cause: &ReleaseCause) {
        let mut entries = self.0.lock();

        if let Some(entry) = entries.iter_mut().find(|entry| entry.is_for(route, cause)) {
            entry.is_wrong = true;
        }
    }
}

/// The verification to run if an execution's response releases its key.
pub(in crate::proxy::protect) struct ReleaseVerification {
    context: VerificationContext,
    /// Yields the values that the probe looks for, such as the stamp. Extracting them may parse the
    /// request's body, so this future is polled only if the verification runs.
    subject: BoxFuture<'static, Option<Subject>>,
}

impl ReleaseVerification {
    /// Prepares the verification while the request is still available.
    ///
    /// Returns `None` if `probe.verify` is off, or if the probe could find a different attempt with
    /// the same key. To rule that out, the request must have a stamp, the probe must look for that
    /// stamp, and `claim` must not be a takeover, whose probe looks for the first attempt.
    pub(in crate::proxy::protect) fn prepare(
        operation: &Operation<'_>,
        claim: &Claim,
    ) -> Option<Self> {
        let plan = operation.route.policy.probe()?;
        let uses_stamp = plan
            .placeholders()
            .any(|placeholder| *placeholder == Placeholder::Stamp);
        let is_stamped = operation.stamp_insertion.is_some();
        let is_takeover = claim.previous.is_some();
        let finds_only_this_attempt = is_stamped && uses_stamp && !is_takeover;
        if !plan.verify || !finds_only_this_attempt {
            return None;
        }

        let attempt = claim.record(State::Claimed).first_attempt();
        Some(Self {
            context: VerificationContext::new(operation, claim),
            subject: read_subject(operation, attempt).boxed(),
        })
    }

    pub(in crate::proxy::protect) fn start(self, cause: ReleaseCause) {
        let VerificationContext { proxy, route, .. } = &self.context;

        let is_due = proxy
            .release_verifications
            .try_start(route, &cause, BootTime::now());
        if is_due {
            tokio::spawn(self.run(cause));
        }
    }

    async fn run(self, cause: ReleaseCause) {
        let Self { context, subject } = self;
        let Some(subject) = subject.await else {
            return;
        };

        // An operation in another state counts too, because it may be pending. "Not executed" is
        // the expected result, and a failed probe is ignored because the upstream may simply have
        // rejected the credentials again.
        let outcome = context.probe(subject).await.outcome;
        let (Ok(Proof::Executed(_)) | Err(Failure::OtherState(_))) = outcome else {
            return;
        };

        let route = &context.route;
        context
            .proxy
            .release_verifications
            .mark_as_wrong(route, &cause);

        let metrics = context.config.route_metrics(route);
        metrics.record(RouteEvent::ReleasedButExecuted);
        tracing::warn!(
            record_id = %context.record_id, route = %route.name, %cause,
            "probe found an operation whose response released its key, so a retry executes it \
             again; correct the route's outcome settings"
        );
    }
}

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::*;
    use crate::proxy::samples::{Fixture, head};

    #[tokio::test]
    async fn each_cause_is_checked_once_in_ten_seconds() {
        let fixture = Fixture::new(head()).await;
        let route = Arc::new(Route::clone(fixture.route()));
        let checks = ReleaseVerifications::default();

        for (second, status, expected) in [
            (1, 401, true),
            (2, 409, true),
            (10, 401, false),
            (11, 401, true),
            (11, 409, false),
            (20, 401, false),
        ] {
            let cause = ReleaseCause::Status(StatusCode::from_u16(status).unwrap());
            let now = BootTime::from_millis(second * 1000);

            let is_due = checks.try_start(&route, &cause, now);
            assert_eq!(is_due, expected, "{status} at {second} s");
        }
    }
}
