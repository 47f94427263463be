//! Decides whether a request is protected, rejected or only forwarded.
//!
//! A header is *hop-by-hop* if `Connection` lists its name. The proxy removes such a header, so it
//! must not rely on it either: the upstream would act on another request than the one recorded.
//!
//! On an enforcing route, the first of these rules that applies decides:
//!
//! 1. A method that the route does not list, or a CORS preflight, is forwarded.
//! 2. A request is rejected if an [essential header](is_essential_header) is hop-by-hop.
//! 3. A request with several `Content-Type` headers is rejected, unless it has no key and needs
//!    none.
//! 4. A gRPC request is never protected ([`admit_grpc`]).
//! 5. A request with a valid key is protected. It is rejected instead if one of its tenant or
//!    credential headers is hop-by-hop.
//! 6. A request with an invalid key is rejected.
//! 7. A request without a key is rejected if the route has `key.required`, and otherwise forwarded.
//!
//! A shadow route applies the same rules, but only reports their result.

use http::{HeaderMap, HeaderName, header};

use crate::idempotency::{
    Fields, RequestHead,
    identity::{
        caller::Role,
        header_names::selects_operation,
        key::{IdempotencyKey, KeyError},
        key_lookup::{KeyLookup, find_key},
    },
    message::{
        ExtractError,
        request::{connection_may_list, is_grpc, is_preflight, is_same_name, list, single_header},
    },
    policy::{Mode, Policy, ScopeSource},
    protocol::rejection::{InvalidRequest, Rejection},
};

/// How to handle a request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Admission {
    /// Forward the request without idempotency protection.
    Passthrough(PassthroughReason),
    /// Protect the request with this key.
    Protect(IdempotencyKey),
    /// Reject the request.
    Reject(Rejection),
    /// Forward the request unprotected, in shadow mode. Contains the key or rejection that enforce
    /// mode would produce.
    Shadow(Result<IdempotencyKey, Rejection>),
    /// The key depends on the body. Call [`admit`] again with the body.
    NeedsBody,
}

/// The reason a request is forwarded without protection.
///
/// `Undecided` and `NotObserved` arise during routing, not in this module. Both concern `when`, the
/// conditions on a request's fields that select its route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PassthroughReason {
    /// The route has `mode = "off"`.
    Off,
    /// The method is not in the route's `methods`.
    Method,
    /// A CORS preflight (Fetch §3.2.2), which browsers send without credentials or custom headers.
    Preflight,
    /// A gRPC request. gRPC streams its bodies and reports the outcome in trailers, so it is not
    /// supported.
    Grpc,
    /// The request has no key and the route does not require one.
    NoKey,
    /// The request has no key, because `request-hash` needs a caller and the request has none.
    NoCaller,
    /// The request has no key, and a field in `when` cannot be read. Its route is therefore not
    /// known, but none of the possible routes would protect it.
    Undecided,
    /// A shadow route might apply, but the proxy stopped waiting for the body that `when` needs.
    NotObserved,
}

/// Decides whether a request is protected. `body` is `None` if the body has not been read yet.
pub(crate) fn admit(
    policy: &Policy,
    head: &RequestHead<'_>,
    body: Option<&Fields<'_>>,
) -> Admission {
    match policy.mode {
        Mode::Off => Admission::Passthrough(PassthroughReason::Off),
        Mode::Enforce => admit_enforcing(policy, head, body),
        Mode::Shadow => admit_shadowing(policy, head, body),
    }
}

fn admit_shadowing(
    policy: &Policy,
    head: &RequestHead<'_>,
    body: Option<&Fields<'_>>,
) -> Admission {
    let admission = admit_enforcing(policy, head, body);
    match admission {
        Admission::Protect(key) => Admission::Shadow(Ok(key)),
        Admission::Reject(rejection) => Admission::Shadow(Err(rejection)),
        Admission::Passthrough(_) | Admission::Shadow(_) | Admission::NeedsBody => admission,
    }
}

fn admit_enforcing(
    policy: &Policy,
    head: &RequestHead<'_>,
    body: Option<&Fields<'_>>,
) -> Admission {
    let headers = head.headers;

    if !policy.has_method(head.method) {
        return Admission::Passthrough(PassthroughReason::Method);
    }
    if is_preflight(head.method, headers) {
        return Admission::Passthrough(PassthroughReason::Preflight);
    }

    // This precedes the key lookup, which must not read a hop-by-hop header.
    if connection_may_list(headers, |name| is_essential_header(policy, name)) {
        return reject_as_invalid(InvalidRequest::HopByHopAbuse);
    }

    // The result is acted on at the end, because the next two rules take precedence over it.
    let lookup = find_key(policy, head, body);

    // With two `Content-Type` headers the upstream could use either, so the meaning of the body is
    // ambiguous. That matters unless the request is certain to be unprotected.
    if single_header(headers, header::CONTENT_TYPE).is_err() {
        let has_no_key = matches!(lookup, Ok(KeyLookup::Absent | KeyLookup::NoCaller));
        if policy.key.required || !has_no_key {
            return reject_as_invalid(InvalidRequest::Http("more than one Content-Type header"));
        }
    }

    if is_grpc(headers) {
        return admit_grpc(policy);
    }

    match lookup {
        Ok(KeyLookup::Found(..)) if has_hop_by_hop_caller_header(policy, headers) => {
            reject_as_invalid(InvalidRequest::HopByHopAbuse)
        }
        Ok(KeyLookup::Found(key, _)) => Admission::Protect(key),
        Ok(KeyLookup::NeedsBody) => Admission::NeedsBody,
        Ok(KeyLookup::Absent) if policy.key.required => Admission::Reject(Rejection::KeyMissing),
        Ok(KeyLookup::Absent) => Admission::Passthrough(PassthroughReason::NoKey),
        Ok(KeyLookup::NoCaller) => Admission::Passthrough(PassthroughReason::NoCaller),
        Err(error) => Admission::Reject(Rejection::KeyInvalid(error)),
    }
}

/// A gRPC request cannot be protected, so it is either forwarded as it is or rejected.
fn admit_grpc(policy: &Policy) -> Admission {
    if policy.key.required {
        return reject_as_invalid(InvalidRequest::Grpc);
    }

    // The route reads keys from the body. An upstream that ignores `Content-Type` could find one
    // there, so a client could avoid protection by labelling its request as gRPC.
    if policy.key.has_body_field() {
        let error = KeyError::Unreadable(ExtractError::OtherFormat);
        return Admission::Reject(Rejection::KeyInvalid(error));
    }

    Admission::Passthrough(PassthroughReason::Grpc)
}

fn reject_as_invalid(reason: InvalidRequest) -> Admission {
    Admission::Reject(Rejection::RequestInvalid(reason))
}

/// Returns whether the header `name` affects routing or framing, or is read for the route's key,
/// fingerprint or `scope`. An underscore counts as a hyphen, as it does for some upstreams.
fn is_essential_header(policy: &Policy, name: &str) -> bool {
    const ON_EVERY_ROUTE: [&str; 5] = [
        "host",
        "content-length",
        "transfer-encoding",
        "content-type",
        "content-encoding",
    ];
    let is_named = |essential: &str| is_same_name(essential, name);

    let mut configured = policy.key.headers().chain(&policy.fingerprint.headers);
    let is_in_scope = |source: &ScopeSource| match source {
        ScopeSource::Header(header) | ScopeSource::TrustedHeader(header) => {
            is_named(header.as_str())
        }
        ScopeSource::Cookie(_) => is_named("cookie"),
        ScopeSource::Jwt(_) => is_named("authorization"),
        ScopeSource::Query(_)
        | ScopeSource::Body(_)
        | ScopeSource::ClientCert
        | ScopeSource::ForwardAuth => false,
    };

    ON_EVERY_ROUTE.into_iter().any(is_named)
        || selects_operation(name)
        || configured.any(|header| is_named(header.as_str()))
        || policy.scope.sources.iter().any(is_in_scope)
}

/// Returns whether the request has a tenant or credential header that is hop-by-hop. The proxy
/// would attribute the request to a caller that the upstream does not see.
///
/// Unlike [`is_essential_header`], this covers headers outside `scope`, such as an `X-Api-Key` that
/// is recognized by its name. They matter only for a request that has a key.
fn has_hop_by_hop_caller_header(policy: &Policy, headers: &HeaderMap) -> bool {
    list(headers, header::CONNECTION)
        .filter_map(|member| HeaderName::from_bytes(member).ok())
        .any(|name| headers.contains_key(&name) && Role::of(&policy.scope, &name).is_some())
}

#[cfg(test)]
mod tests;
