//! Classifies the result of an upstream call, on another thread if its patterns need long matches.

use std::sync::Arc;

use http::StatusCode;
use oncegate_core::{
    idempotency::{
        Disposition, Outcome, UnknownReason,
        effect::Effect,
        policy::{
            MatchBudget, StatusClass,
            response_conditions::{ReleaseCause, ResponseFields},
        },
        protocol::decide,
    },
    routes::Route,
};

use super::{Execution, upstream_result::UpstreamResult};
use crate::{
    proxy::{
        matching::{OUTCOME_MATCH_PERMITS, WORKER_BUDGET},
        request::{InboundHead, request_head},
    },
    runtime::{blocking, shutdown::Phase},
};

pub(super) struct Classified {
    pub(super) disposition: Disposition,
    pub(super) effect: Effect,
    /// Why a response has released the claim, if that was asked for.
    pub(super) release_cause: Option<ReleaseCause>,
}

impl Classified {
    fn unknown(reason: UnknownReason) -> Self {
        Self {
            disposition: Disposition::Unknown {
                reason,
                response: None,
            },
            effect: Effect::Unknown,
            release_cause: None,
        }
    }
}

impl Execution {
    /// Returns `None` if the matches are too long for a worker thread.
    pub(super) fn classify(
        &self,
        result: &UpstreamResult,
        needs_cause: bool,
    ) -> Option<Classified> {
        let content = self.content_for_conditions(result);
        let classifier = Classifier {
            route: &self.route,
            inbound: &self.inbound,
            needs_cause,
        };

        classifier.classify(self.outcome(result, content.as_deref()), WORKER_BUDGET)
    }

    /// Does what [`classify`](Self::classify) could not. Only the end of `shutdown_grace` limits
    /// the wait for a thread, and leaves the outcome unknown like that of any unfinished execution.
    pub(super) fn classify_off_worker(
        &self,
        result: &UpstreamResult,
        needs_cause: bool,
    ) -> impl Future<Output = Classified> + use<> {
        let (route, inbound) = (Arc::clone(&self.route), Arc::clone(&self.inbound));
        let content = self.content_for_conditions(result);
        let response = match self.outcome(result, None) {
            Outcome::Responded {
                status,
                headers,
                response,
                ..
            } => Some((status, headers.clone(), response)),
            // These have nothing to match, so `classify` never fails for them.
            Outcome::NotSent | Outcome::Lost(_) => None,
        };

        let classify = move || {
            let (status, headers, response) = response?;
            let outcome = Outcome::Responded {
                status,
                headers: &headers,
                content: content.as_deref(),
                response,
            };
            let classifier = Classifier {
                route: &route,
                inbound: &inbound,
                needs_cause,
            };
            classifier.classify(outcome, MatchBudget::Unlimited)
        };

        let shutdown = self.proxy.shutdown.clone();
        async move {
            tokio::select! {
                biased;
                classified = blocking::run_limited(&OUTCOME_MATCH_PERMITS, classify) => {
                    let classified = classified.ok().flatten();
                    classified.unwrap_or(Classified::unknown(UnknownReason::InternalError))
                }
                () = shutdown.reached(Phase::GraceExpired) => {
                    Classified::unknown(UnknownReason::Shutdown)
                }
            }
        }
    }
}

struct Classifier<'a> {
    route: &'a Route,
    inbound: &'a InboundHead,
    /// Whether to find [`Classified::release_cause`], which tests the conditions again.
    needs_cause: bool,
}

impl Classifier<'_> {
    /// Returns `None` if the matches exceed `budget`.
    fn classify(&self, outcome: Outcome<'_>, budget: MatchBudget) -> Option<Classified> {
        let policy = &self.route.policy;
        let is_unsent = matches!(outcome, Outcome::NotSent);
        let response = match outcome {
            Outcome::Responded {
                status,
                headers,
                content,
                ..
            } => Some((status, ResponseFields { headers, content })),
            Outcome::NotSent | Outcome::Lost(_) => None,
        };

        let classified = budget.run(|| {
            let request = request_head(self.inbound);
            let disposition = decide::on_outcome(policy, &request, self.inbound.transport, outcome);

            let to_explain =
                response.filter(|_| self.needs_cause && disposition == Disposition::Release);
            Classified {
                effect: Effect::of(policy, &disposition, response.map(|(_, fields)| fields)),
                release_cause: to_explain
                    .map(|(status, fields)| policy.release_cause(status, fields)),
                disposition,
            }
        })?;

        debug_assert!(
            classified.disposition != Disposition::Release
                || is_unsent
                || response
                    .is_some_and(|(status, fields)| self.has_reason_to_release(status, fields)),
            "a claim may be released only if its request was not executed"
        );
        Some(classified)
    }

    /// Returns whether a response can justify a release. This does not use `decide::on_outcome`,
    /// because it serves to check that function.
    fn has_reason_to_release(&self, status: StatusCode, response: ResponseFields<'_>) -> bool {
        let policy = &self.route.policy;

        match policy.outcome.class(status, response.headers) {
            StatusClass::Release => true,
            StatusClass::Unknown => false,
            StatusClass::Store => match policy.class_by_conditions(response) {
                Some(class) => class == StatusClass::Release,
                // Only this status can correct a trailing slash, or move a request to HTTPS.
                None => status == StatusCode::MOVED_PERMANENTLY,
            },
        }
    }
}
