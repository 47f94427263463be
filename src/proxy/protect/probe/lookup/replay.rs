//! Turns a response that a probe has fetched into the response to store and replay.

use oncegate_core::idempotency::{
    ProbePlan, StoredBody, StoredResponse,
    policy::{Policy, response_conditions::PossibleFailure},
    record::response::{is_replayable, replayable_headers},
};

use crate::proxy::{
    protect::probe::{fetched::Fetched, proof::Failure},
    reply,
};

/// Returns `fetched` if it may be replayed. Messages refer to it as `label`.
///
/// # Errors
/// Fails if its body reports an error, as in a 200 with `{"error": "busy"}`, or cannot be tested
/// for one.
pub(super) fn accept(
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
    trailers.retain(|(name, _)| {
        is_replayable(name, rules) && !reply::is_idempotency_header(name.as_str())
    });

    let mut headers = found.headers;
    reply::strip_idempotency_headers(&mut headers);

    StoredResponse {
        status: Some(plan.status.unwrap_or(found.status)),
        headers: replayable_headers(&headers, rules),
        body: StoredBody::Full { bytes, trailers },
    }
}
