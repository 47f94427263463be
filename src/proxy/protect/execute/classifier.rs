//! Classifies the result of an upstream call, on another thread if its patterns need long matches.

use std::{future::ready, sync::Arc};

use futures_util::future::Either;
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
        matching::Queue,
        request::{InboundHead, request_head},
    },
    runtime::shutdown::Phase,
};

pub(super) struct Classified {
    pub(super) disposition: Disposition,
    pub(super) effect: Effect,
    /// Why a response has released the claim, if that was asked for.
    pub(super) release_cause: Option<ReleaseCause>,
}

impl Classified {
    fn failed() -> Self {
        Self::unknown(UnknownReason::InternalError)
    }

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
    /// Only the end of `shutdown_grace` limits the wait for a thread, and leaves the outcome unknown
    /// like that of any unfinished execution.
    pub(super) fn classify(
        &self,
        result: &UpstreamResult,
        needs_cause: bool,
    ) -> impl Future<Output = Classified> + use<> {
        let classifier = Classifier {
            route: Arc::clone(&self.route),
            inbound: Arc::clone(&self.inbound),
            needs_cause,
        };

        // Only a body is matched against patterns, so other outcomes need no copy for a thread.
        let content = self.content_for_conditions(result);
        let outcome = self.outcome(result, None);
        let (
            Some(content),
            Outcome::Responded {
                status,
                headers,
                response,
                ..
            },
        ) = (content, &outcome)
        else {
            let classified = classifier.classify(outcome, MatchBudget::Unlimited);
            return Either::Left(ready(classified.unwrap_or_else(Classified::failed)));
        };

        let (status, headers, response) = (*status, (*headers).clone(), response.clone());
        let classify = move |budget| {
            let outcome = Outcome::Responded {
                status,
                headers: &headers,
                content: Some(&content),
                response: response.clone(),
            };
            classifier.classify(outcome, budget)
        };

        let shutdown = self.proxy.shutdown.clone();
        Either::Right(Box::pin(async move {
            tokio::select! {
                biased;
                classified = Queue::Outcomes.parse_and_match(0, classify) => {
                    classified.unwrap_or_else(|_| Classified::failed())
                }
                () = shutdown.reached(Phase::GraceExpired) => {
                    Classified::unknown(UnknownReason::Shutdown)
                }
            }
        }))
    }
}

struct Classifier {
    route: Arc<Route>,
    inbound: Arc<InboundHead>,
    /// Whether to find [`Classified::release_cause`], which tests the conditions again.
    needs_cause: bool,
}

impl Classifier {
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
            let request = request_head(&self.inbound);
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
