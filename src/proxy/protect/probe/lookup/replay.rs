//! Turns a response that a probe has fetched into the response to store and replay.

use oncegate_core::idempotency::{
    ProbePlan, StoredBody, StoredResponse,
    policy::{Policy, response_conditions::PossibleFailure},
    record::response::{is_replayable, replayable_headers},
};

use crate::proxy::protect::probe::{fetched::Fetched, proof::Failure};

/// Returns `fetched` if it may be replayed. `label` names it in the error, such as `probe.path`.
///
/// # Errors
/// Fails if its body has an *API error*, as in a 200 with `{"error": "busy"}`. Also fails if the
/// body cannot be tested for one. That failure carries the response, so that a check can compare it
/// with the operation's real response.
pub(super) fn without_api_error(
    policy: &Policy,
    plan: &ProbePlan,
    label: &str,
    fetched: Fetched,
) -> Result<Fetched, Failure> {
    let Err(api_error) = fetched.rule_out_api_error(policy) else {
        return Ok(fetched);
    };

    let reason = format!("{label}: {api_error}");
    match api_error {
        PossibleFailure::Matches(_) => Err(Failure::Inconclusive(reason)),
        PossibleFailure::Unreadable(_) | PossibleFailure::NoDocument => {
            let replay = Box::new(to_stored(policy, plan, fetched));
            Err(Failure::UnreadableReplay { reason, replay })
        }
    }
}

/// Returns the response to store and replay for `found`. `probe.status`, if it is set, replaces
/// the status, for example to replay the 200 of a GET as a 201.
pub(super) fn to_stored(policy: &Policy, plan: &ProbePlan, found: Fetched) -> StoredResponse {
    let StoredBody::Full {
        bytes,
        mut trailers,
    } = found.body
    else {
        // The operation was executed, but the body is too large to store. Retries get the error
        // `response-not-stored`, which reports the stored status as that of the original
        // response. The status of the GET is therefore not stored.
        return StoredResponse {
            status: plan.status,
            headers: Vec::new(),
            body: found.body,
        };
    };

    let rules = &policy.replay;
    trailers.retain(|(name, _)| is_replayable(name, rules));

    StoredResponse {
        status: Some(plan.status.unwrap_or(found.status)),
        headers: replayable_headers(&found.headers, rules),
        body: StoredBody::Full { bytes, trailers },
    }
}
