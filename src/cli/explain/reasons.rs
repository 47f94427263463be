//! Says why a request would be rejected or forwarded unprotected, for `oncegate explain`.

use oncegate_core::idempotency::{
    InvalidRequest, PassthroughReason, Policy, TokenRejection, identity::key::KeyError,
    protocol::rejection::Rejection,
};

use super::policy_summary::{key_sources, list};
use crate::{app::rejection_status, config::format_size};

/// Returns the status, problem type and reason of a rejection, such as `400 key-missing (…)`.
pub(super) fn describe_rejection(rejection: &Rejection, policy: &Policy) -> String {
    let status = rejection_status(rejection, policy).as_u16();
    let reason = rejection_reason(rejection);
    format!("{status} {} ({reason})", rejection.label())
}

/// Explains a rejection. Rejections that need a running proxy or a store never occur in `explain`,
/// so only their label is returned.
fn rejection_reason(rejection: &Rejection) -> String {
    let reason = match rejection {
        Rejection::KeyMissing => "the route has key.required = true, but the request has no key",
        Rejection::KeyInvalid(KeyError::Pattern) => "the key does not match key.pattern",
        Rejection::KeyInvalid(error) => &format!("the key is invalid: {error}"),
        Rejection::CallerUnknown => {
            "the request has no credential listed in `scope`; add one with -H or --client-cert"
        }
        Rejection::RequestInvalid(invalid) => match invalid {
            InvalidRequest::HopByHopAbuse => {
                "the Connection header lists a header that must reach the upstream, or is too long"
            }
            InvalidRequest::DuplicateCredential => {
                "a credential listed in `scope` appears more than once"
            }
            InvalidRequest::MethodOverride => {
                "a method-override header selects a method that requires a key"
            }
            InvalidRequest::Grpc => {
                "the route requires a key, but gRPC requests cannot be protected"
            }
            InvalidRequest::BodyBroken => "the body is incomplete or malformed",
            InvalidRequest::Http(message) => message,
        },
        Rejection::CallerUnverified(reason) => match reason {
            TokenRejection::Missing => {
                "the route's `scope` requires a Bearer token, but the request has none"
            }
            TokenRejection::Invalid(reason) => &format!("the token is invalid: {reason}"),
            TokenRejection::MissingClaim => {
                "the JWT claim that identifies the caller is missing, or is not a string or integer"
            }
        },
        Rejection::CancelUnsupported(refusal) => &refusal.to_string(),
        Rejection::IdentityUnavailable => "cannot load the JWT signing keys",
        Rejection::RequestTooLarge { limit } => &format!(
            "the body is larger than max_request_body = {}",
            format_size(*limit)
        ),
        Rejection::CallerChanged
        | Rejection::RequestTimeout
        | Rejection::KeyReused
        | Rejection::InProgress { .. }
        | Rejection::OutcomeUnknown { .. }
        | Rejection::ResponseNotStored { .. }
        | Rejection::Cancelled
        | Rejection::StoreUnavailable
        | Rejection::TooManyConflicts
        | Rejection::RecordDisappeared
        | Rejection::Overloaded(_)
        | Rejection::Draining => rejection.label(),
    };
    reason.to_owned()
}

/// Explains why a request is forwarded without protection.
pub(super) fn describe_passthrough(reason: PassthroughReason, policy: &Policy) -> String {
    match reason {
        PassthroughReason::Off => "mode = \"off\"".to_owned(),
        PassthroughReason::Method => format!("the method is not one of {}", list(&policy.methods)),
        PassthroughReason::Preflight => "CORS preflight requests are always forwarded".to_owned(),
        PassthroughReason::Grpc => "gRPC is never protected".to_owned(),
        PassthroughReason::NotObserved => "shadow mode did not wait for the body".to_owned(),
        // An `Undecided` request has no key either, and none of its possible routes requires one.
        PassthroughReason::NoKey | PassthroughReason::Undecided => {
            let sources = key_sources(policy);
            // The message says "header" only if all of the key's sources are headers.
            let has_only_headers = policy.key.headers().count() == policy.key.sources.len();
            let noun = if has_only_headers { "header" } else { "value" };
            format!("the request has no {sources} {noun}, and the key is optional")
        }
    }
}
