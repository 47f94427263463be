//! The causes of unprotected requests, and of the problem types that have several.

use http::HeaderMap;
use oncegate_core::{
    idempotency::{
        IdentityFailure, NotStored, Overload, PassthroughReason, Policy, Rejection,
        identity::key::KeyError,
    },
    routes::Route,
};

use super::detail;
use crate::{
    fault::{Cause, Fault, LookupKind},
    proxy::request::{RequestContext, is_unread_key_header},
};

pub(crate) const RESPONSE_TIMEOUT: Cause =
    Fault::ApiSlow.because("no response within `response_timeout`");
pub(crate) const USED_UP_BY_LOOKUP: Cause =
    Cause::no_fault("may have used up a rate limit, a token or a session")
        .about(LookupKind::ForwardAuth);
pub(crate) const UPLOAD_STALLED: Cause =
    Fault::UploadStalled.because("the client's upload stalled");
pub(crate) const NO_CALLER: Cause =
    Cause::no_fault("the credential in `scope` is missing, repeated or split");
pub(crate) const DRILL: Cause = Cause::no_fault("a drill has asked for a simulated error");
pub(crate) const UNPROTECTED_METHOD: Cause = Cause::no_fault("the method is not protected");
pub(crate) const UNDECIDED: Cause =
    Cause::no_fault("the request has no key, and `when` cannot be tested");
const UNREAD_KEY: &str = "the key is in a header that `key.sources` does not list";

/// Returns `None` if `rejection` says no more than its problem type.
pub(super) fn rejection(
    rejection: &Rejection,
    policy: &Policy,
    headers: &HeaderMap,
) -> Option<Cause> {
    Some(match rejection {
        Rejection::KeyMissing => Fault::KeyMissing.because(key_missing(policy, headers)),
        Rejection::KeyInvalid(error) => Fault::InvalidRequest.because(key_invalid(*error)),
        Rejection::CallerUnknown => {
            Fault::CallerUnknown.because("the request has no credential that `scope` lists")
        }
        Rejection::SplitCookie => {
            Fault::CallerUnknown.because("a cookie that `scope` lists is split into chunks")
        }
        Rejection::CallerUnverified(reason) => {
            Fault::CallerUnknown.because(detail::invalid_token(*reason))
        }
        Rejection::IdentityUnavailable(failure) => identity_unavailable(*failure),
        Rejection::RequestInvalid(reason) => {
            Fault::InvalidRequest.because(detail::invalid_request(*reason))
        }
        Rejection::OutcomeUnknown { since: Some(_) } => {
            Cause::no_fault("an earlier attempt may have executed")
        }
        Rejection::OutcomeUnknown { since: None } => {
            Fault::StoreError.because("the record is unreadable")
        }
        Rejection::WindowEnded => {
            Cause::no_fault("a request with other headers has replaced the record")
        }
        Rejection::ResponseNotStored { .. } => {
            Cause::no_fault("the response cannot be replayed to this request")
        }
        Rejection::CancelUnsupported(reason) => Fault::InvalidRequest.because(reason.into()),
        Rejection::StoreUnavailable => Fault::StoreError.because("a store operation failed"),
        Rejection::TooManyConflicts => {
            Fault::StoreError.because("the record changed during every claim attempt")
        }
        Rejection::RecordDisappeared => Fault::StoreError.because("the record disappeared"),
        Rejection::UpstreamUnreachable => Fault::ApiUnreachable
            .because("no address is up and accepts the request")
            .unless_out_of_descriptors(),
        Rejection::Overloaded(limit) => overloaded(*limit),
        Rejection::CallerChanged
        | Rejection::RequestTimeout
        | Rejection::RequestTooLarge { .. }
        | Rejection::KeyReused
        | Rejection::InProgress { .. }
        | Rejection::Cancelled
        | Rejection::Draining => return None,
    })
}

/// `has_key` is whether the request has a header from which any route reads its key.
pub(crate) fn unprotected(
    reason: PassthroughReason,
    context: &RequestContext,
    has_key: bool,
) -> Cause {
    let (request, route) = (&context.inbound.parts, context.route());
    let lists_method = |route: &Route| {
        route.template().is_some() && route.policy.methods.contains(&request.method)
    };

    let phrase = match reason {
        PassthroughReason::Off if route.template().is_some() => "the route is off",
        PassthroughReason::Off if context.config.routes.all().any(lists_method) => {
            "no route matches the request"
        }
        PassthroughReason::Off => "no route lists the method",
        PassthroughReason::Method => return UNPROTECTED_METHOD,
        PassthroughReason::Preflight => "a CORS preflight is never protected",
        PassthroughReason::Grpc => "gRPC is not supported",
        PassthroughReason::NoKey if has_key => UNREAD_KEY,
        PassthroughReason::NoKey
            if route.template().is_none() && !has_unread_key(&route.policy, &request.headers) =>
        {
            "no route matches the request, and it has no key"
        }
        PassthroughReason::NoKey => key_missing(&route.policy, &request.headers),
        PassthroughReason::NoCaller => return NO_CALLER,
        PassthroughReason::Undecided => return UNDECIDED,
        PassthroughReason::NotObserved => return shadowed(route),
    };

    // A route that is off for a path of its own was meant to be.
    let is_unrouted = reason == PassthroughReason::Off && route.is_fallback();
    if is_unrouted && has_key && !request.method.is_safe() {
        Fault::Unrouted.because(phrase)
    } else {
        Cause::no_fault(phrase)
    }
}

pub(crate) fn shadowed(route: &Route) -> Cause {
    Cause::no_fault(match route.template() {
        Some(_) => "the route is in shadow mode",
        None => "no route matches the request, and [defaults] is in shadow mode",
    })
}

fn key_missing(policy: &Policy, headers: &HeaderMap) -> &'static str {
    if has_unread_key(policy, headers) {
        UNREAD_KEY
    } else {
        "the request has no key"
    }
}

fn has_unread_key(policy: &Policy, headers: &HeaderMap) -> bool {
    headers
        .keys()
        .any(|name| is_unread_key_header(&policy.key, name))
}

fn key_invalid(error: KeyError) -> &'static str {
    match error {
        KeyError::RepeatedHeader => "the key's header is repeated",
        KeyError::Malformed => "the key is not a single string",
        KeyError::CancelSuffix => "the key ends with `;cancel`, without `Idempotency-Cancel: true`",
        KeyError::Empty => "the key is empty",
        KeyError::TooLong { .. } => "the key exceeds `key.max_length`",
        KeyError::Charset => "the key is not printable ASCII",
        KeyError::UnquotedSpace => "the key has an unquoted space",
        KeyError::Pattern => "the key does not match `key.pattern`",
        KeyError::ControlCharacter => "the key has a control character",
        KeyError::Unreadable(_) => "a field of `key.sources` or `when` cannot be read",
        KeyError::NotNormalized => "the body cannot be normalized for `request-hash`",
        KeyError::BodyTooLarge(_) => "the body is too large to normalize for `request-hash`",
    }
}

pub(crate) fn identity_unavailable(failure: IdentityFailure) -> Cause {
    let no_response = |fault: Fault| {
        fault
            .because("got no response, or only a part")
            .about(LookupKind::ForwardAuth)
            .unless_out_of_descriptors()
    };

    match failure {
        IdentityFailure::NoKeys => Fault::NoSigningKeys.because("the JWT keys are unavailable"),
        IdentityFailure::Unreachable => no_response(Fault::ApiUnreachable),
        IdentityFailure::TimedOut => no_response(Fault::ApiSlow),
        IdentityFailure::NoResponse => no_response(Fault::LookupUnanswered),
        IdentityFailure::Loop => Fault::Loop
            .because("came back to oncegate")
            .about(LookupKind::ForwardAuth),
        IdentityFailure::NoId(status) => Fault::of_lookup(status)
            .because(match status.as_u16() {
                ..300 => "returned no ID at `forward_auth.identity`",
                300..400 => "got an unexpected redirect",
                400..500 => "got an unexpected 4xx",
                500.. => "got a 5xx",
            })
            .about(LookupKind::ForwardAuth),
    }
}

pub(crate) fn overloaded(limit: Overload) -> Cause {
    match limit {
        Overload::BodyMemory => Fault::OutOfMemory.because("`limits.body_memory` is reached"),
        Overload::UpstreamConnections => {
            Fault::ApiSlow.because("`upstream.max_connections` is reached")
        }
        Overload::Executions => Fault::ApiSlow.because("`max_executions` is reached"),
        Overload::NewKeys => {
            Fault::TooManyNewKeys.because("`limits.new_keys_per_caller` is reached")
        }
        Overload::StoreSpace => Fault::StoreFilling.because("the store is nearly full"),
        Overload::LongMatches => Cause::no_fault("the client left before a long match could start"),
        Overload::StaleClaims => {
            Fault::StoreSlow.because("too little of the lease was left to send the request")
        }
    }
}

pub(crate) fn not_stored(reason: NotStored) -> Cause {
    Cause::no_fault(match reason {
        NotStored::TooLarge => "the response was too large to store",
        NotStored::Streamed => "the response was too slow to store",
        NotStored::Broken => "the response was incomplete",
        NotStored::Resolved => "the record was resolved without a response",
    })
}
