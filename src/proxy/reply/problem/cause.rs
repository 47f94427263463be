//! The `cause` field of the access log, for unprotected requests and for the problem types that
//! have several causes.
//!
//! Operators read these phrases. They are `&'static str`, so they cannot quote a request.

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
    proxy::request::{RequestContext, is_unread_key_header},
    runtime::descriptors,
};

pub(crate) const RESPONSE_TIMEOUT: &str = "no response within `response_timeout`";
pub(crate) const USED_UP_BY_LOOKUP: &str =
    "the forward-auth lookup may have used up a rate limit, a token or a session";
pub(crate) const UPLOAD_STALLED: &str = "the client's upload stalled";
pub(crate) const NO_CALLER: &str = "the credential in `scope` is missing, repeated or split";
const UNREAD_KEY: &str = "the key is in a header that `key.sources` does not list";

/// Returns `None` if `rejection` says no more than its problem type.
pub(super) fn rejection(
    rejection: &Rejection,
    policy: &Policy,
    headers: &HeaderMap,
) -> Option<&'static str> {
    Some(match rejection {
        Rejection::KeyMissing => key_missing(policy, headers),
        Rejection::KeyInvalid(error) => key_invalid(*error),
        Rejection::CallerUnknown => "the request has no credential that `scope` lists",
        Rejection::SplitCookie => "a cookie that `scope` lists is split into chunks",
        Rejection::CallerUnverified(reason) => detail::invalid_token(*reason),
        Rejection::IdentityUnavailable(failure) => identity_unavailable(*failure),
        Rejection::RequestInvalid(reason) => detail::invalid_request(*reason),
        Rejection::OutcomeUnknown { since: Some(_) } => "an earlier attempt may have executed",
        Rejection::OutcomeUnknown { since: None } => "the record is unreadable",
        Rejection::ResponseNotStored { .. } => "the response cannot be replayed to this request",
        Rejection::CancelUnsupported(reason) => reason.into(),
        Rejection::StoreUnavailable => "a store operation failed",
        Rejection::TooManyConflicts => "the record changed during every claim attempt",
        Rejection::RecordDisappeared => "the record disappeared",
        Rejection::UpstreamUnreachable => {
            descriptors::exhausted_or("no address is up and accepts the request")
        }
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
    route: &Route,
    context: &RequestContext,
    has_key: bool,
) -> &'static str {
    let request = &context.inbound.parts;
    let lists_method = |route: &Route| {
        route.template().is_some() && route.policy.methods.contains(&request.method)
    };

    match reason {
        PassthroughReason::Off if route.template().is_some() => "the route is off",
        PassthroughReason::Off if context.config.routes.all().any(lists_method) => {
            "no route matches the request"
        }
        PassthroughReason::Off => "no route lists the method",
        PassthroughReason::Method => "the method is not protected",
        PassthroughReason::Preflight => "a CORS preflight is never protected",
        PassthroughReason::Grpc => "gRPC is not supported",
        PassthroughReason::NoKey if has_key => UNREAD_KEY,
        PassthroughReason::NoKey
            if route.template().is_none() && !has_unread_key(&route.policy, &request.headers) =>
        {
            "no route matches the request, and it has no key"
        }
        PassthroughReason::NoKey => key_missing(&route.policy, &request.headers),
        PassthroughReason::NoCaller => NO_CALLER,
        PassthroughReason::Undecided => "the request has no key, and `when` cannot be tested",
        PassthroughReason::NotObserved => shadowed(route),
    }
}

pub(crate) fn shadowed(route: &Route) -> &'static str {
    match route.template() {
        Some(_) => "the route is in shadow mode",
        None => "no route matches the request, and [defaults] is in shadow mode",
    }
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
        KeyError::Empty => "the key is empty",
        KeyError::TooLong { .. } => "the key exceeds `key.max_length`",
        KeyError::Charset => "the key is not printable ASCII",
        KeyError::UnquotedSpace => "the key has an unquoted space",
        KeyError::Pattern => "the key does not match `key.pattern`",
        KeyError::ControlCharacter => "the key has a control character",
        KeyError::Unreadable(_) => "a field of `key.sources` or `when` cannot be read",
        KeyError::NotNormalized => "the body cannot be normalized for `request-hash`",
    }
}

pub(crate) fn identity_unavailable(failure: IdentityFailure) -> &'static str {
    match failure {
        IdentityFailure::NoKeys => "the JWT keys are unavailable",
        IdentityFailure::NoResponse => {
            descriptors::exhausted_or("the forward-auth request got no response, or only a part")
        }
        IdentityFailure::NoId(status) => match status.as_u16() {
            ..300 => "the forward-auth response has no ID at `forward_auth.identity`",
            300..400 => "the forward-auth request got an unexpected redirect",
            400..500 => "the forward-auth request got an unexpected 4xx",
            500.. => "the forward-auth request got a 5xx",
        },
    }
}

pub(crate) fn overloaded(limit: Overload) -> &'static str {
    match limit {
        Overload::BodyMemory => "`limits.body_memory` is reached",
        Overload::UpstreamConnections => "`upstream.max_connections` is reached",
        Overload::Executions => "`max_executions` is reached",
        Overload::NewKeys => "`limits.new_keys_per_caller` is reached",
        Overload::StoreSpace => "the store is nearly full",
        Overload::StaleClaims => "too little of the lease was left to send the request",
    }
}

pub(crate) fn not_stored(reason: NotStored) -> &'static str {
    match reason {
        NotStored::TooLarge => "the response was too large to store",
        NotStored::Streamed => "the response was too slow to store",
        NotStored::Broken => "the response was incomplete",
        NotStored::Resolved => "the record was resolved without a response",
    }
}
