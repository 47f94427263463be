//! Records what enforcement would have done with a request on a shadow route. An [`Observer`] works
//! that out for one request, and adds the result to two sets of counts:
//!
//! - The *prediction counts* say how often enforcement would have executed, replayed, blocked or
//!   rejected a request, and how many requests had no key or were not observed.
//! - The route's *evidence* lets `oncegate report` tell whether the route would protect anything,
//!   or why not.

use http::StatusCode;
use oncegate_core::idempotency::{
    RecordId, Rejection, record::response::is_success, shadow::ShadowDecision,
};
use tokio::sync::oneshot;

use super::{Observer, build_claim::NoClaim};
use crate::{
    proxy::{report::find_key_like_header, shadow::Forwarded},
    telemetry::shadow_stats::ShadowRegistry,
};

/// What one request adds to the evidence of whether its route would protect anything.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RouteEvidence {
    /// A 2xx or 3xx was stored, or would have been replayed.
    Success,
    /// Enforcement would have rejected the request with this problem type.
    Rejection(&'static str),
    /// Anything else. The report shows the text, such as `released`, after the upstream's status.
    Failure(&'static str),
}

impl RouteEvidence {
    /// Returns the evidence from a request whose key shadow mode has seen before.
    pub(super) fn of_repeat(prediction: &ShadowDecision) -> Self {
        match prediction {
            ShadowDecision::Replay { first_status } if first_status.is_some_and(is_success) => {
                Self::Success
            }
            ShadowDecision::Reject(problem_type) => Self::Rejection(problem_type),
            ShadowDecision::Execute | ShadowDecision::Replay { .. } | ShadowDecision::Block => {
                Self::Failure("repeated")
            }
        }
    }
}

impl Observer {
    fn prediction_counts(&self) -> &ShadowRegistry {
        &self.proxy.shadow.report
    }

    /// Adds a request to its route's evidence, and counts and logs its `prediction`. `status` is
    /// `None` if the upstream did not respond.
    pub(super) fn report_prediction(
        &self,
        record_id: Option<&RecordId>,
        prediction: &ShadowDecision,
        status: Option<StatusCode>,
        new_evidence: RouteEvidence,
    ) {
        let evidence = self.config.evidence(&self.route);
        match new_evidence {
            RouteEvidence::Success => evidence.record_success(),
            RouteEvidence::Rejection(problem_type) => evidence.record_rejection(problem_type),
            RouteEvidence::Failure(label) => evidence.record_failure(status, label),
        }

        let stored_success = new_evidence == RouteEvidence::Success;
        self.prediction_counts().record_verdict(
            &self.route.name,
            record_id,
            prediction,
            status,
            stored_success,
        );
    }

    pub(super) fn report_not_observed(&self, reason: &str) {
        self.prediction_counts()
            .record_not_observed(&self.route.name, reason);
    }

    /// Reports a request for which no claim was attempted. `forwarded` yields the result of sending
    /// the request to the upstream, which shadow mode does in any case.
    pub(super) async fn report_unclaimed(
        &self,
        cause: NoClaim,
        forwarded: oneshot::Receiver<Forwarded>,
    ) {
        match cause {
            // These failures are temporary, and say nothing about the request itself.
            NoClaim::Rejected(Rejection::IdentityUnavailable | Rejection::Overloaded(_)) => {
                self.report_not_observed("the caller's identity could not be looked up");
            }
            NoClaim::Rejected(rejection) => self.report_rejected(&rejection, forwarded).await,
            NoClaim::NoKey => self.report_without_key(forwarded).await,
            NoClaim::NotObserved(reason) => self.report_not_observed(reason),
        }
    }

    /// Reports a request that would have been rejected before its claim.
    async fn report_rejected(
        &self,
        rejection: &Rejection,
        forwarded: oneshot::Receiver<Forwarded>,
    ) {
        let status = forwarded.await.unwrap_or(Forwarded::DROPPED).status;

        if *rejection == Rejection::KeyMissing {
            self.record_missing_key(status);
        }

        let record_id = None;
        let prediction = ShadowDecision::Reject(rejection.label());
        let evidence = RouteEvidence::Rejection(rejection.label());
        self.report_prediction(record_id, &prediction, status, evidence);
    }

    /// Reports a request whose body turned out to have no key, on a route that requires none.
    async fn report_without_key(&self, forwarded: oneshot::Receiver<Forwarded>) {
        // The number of running observers is limited, so this one waits for the response only if
        // `record_missing_key` will use its status.
        let has_key_like_header = find_key_like_header(&self.inbound.parts.headers).is_some();
        let status = if has_key_like_header {
            forwarded.await.unwrap_or(Forwarded::DROPPED).status
        } else {
            None
        };

        self.record_missing_key(status);
        self.prediction_counts()
            .record_without_key(&self.route.name);
    }

    /// Adds a request without a key to the route's evidence. A header with a name like
    /// `X-Idempotency-Key` is recorded too, because the client may have sent its key there although
    /// the route does not read it.
    fn record_missing_key(&self, status: Option<StatusCode>) {
        let evidence = self.config.evidence(&self.route);
        let key_like_header = find_key_like_header(&self.inbound.parts.headers);

        evidence.record_without_key(key_like_header);
        if let Some(header) = key_like_header
            && let Some(status) = status
        {
            evidence.record_unread_key(&self.route, header, status);
        }
    }
}
