//! The `detail` texts of problem documents. Those that depend on the exact cause or on the route's
//! settings are functions.

use http::{HeaderMap, HeaderName, header};
use oncegate_core::idempotency::{
    FieldSource, InvalidRequest, Overload, Policy, TokenRejection, WallMillis,
    identity::{
        caller::{compared_headers, is_credential_header},
        key::KeyError,
    },
    policy::{Anonymous, KeyRules, OnUnknown, ScopeSource},
    protocol::rejection::CancelRejection,
};

pub(super) const METHOD_NOT_ALLOWED: &str = "The CONNECT and TRACE methods are not supported.";

pub(super) const UNSUPPORTED_CODING: &str = "The only supported Transfer-Encoding is chunked.";

pub(super) const LOOP_DETECTED: &str = "The request has already passed through this proxy. The \
     proxy's upstream is misconfigured and routes back to it.";

pub(super) const REQUEST_TIMEOUT: &str = "The request body was not received in time. This request \
     was not executed; retry it unchanged.";

const ANONYMOUS_WITH_COOKIE: &str = "An anonymous request with an idempotency key cannot have \
     cookies, because one could be a user's session. This request was not executed; resend it \
     without cookies, and with the same key.";

pub(super) const SPLIT_COOKIE: &str = "The cookie that should identify the caller has been split \
     into chunks, and its own value is the same for many users. This request was not executed.";

pub(super) const LOGGED_OUT: &str = "The upstream server reports that the caller is not logged \
     in. This request was not executed, but an earlier one may have been. Log in and retry with \
     the same idempotency key.";

pub(super) const KEY_REUSED: &str = "This idempotency key was already used for a request that may \
     have been executed, and that differs in its method, host, path, query or body, or in a header \
     such as Content-Type or X-Dry-Run. Resend that request unchanged to get its result. Use a new \
     key only for a separate, additional operation, or if that result is a dry run's, or is the \
     API's own 4xx, marked executed or replayed, that the API defines as having had no effect.";

pub(super) const IN_PROGRESS: &str = "An earlier attempt of this request is still in progress. \
     Retry it later, unchanged, to get its response.";

pub(super) const WINDOW_ENDED: &str = "An earlier, identical request may have been executed, but a \
     request with other headers has since replaced its record. This request was not executed. \
     Check the result through the API before sending it again.";

pub(super) const CANCELLED: &str = "The operation with this idempotency key was cancelled. It was \
     not executed, and a retry will not execute it. Use a new key to start the operation again.";

pub(super) const STORE_UNAVAILABLE: &str = "The idempotency store is unavailable. This request was \
     not executed; retry it unchanged.";

pub(super) const UPSTREAM_UNREACHABLE: &str = "The upstream server could not be reached. This \
    request was not executed; retry it unchanged.";

pub(super) const DRAINING: &str = "The proxy is shutting down. This request was not executed; \
     retry it unchanged.";

pub(super) fn request_too_large(limit: u64) -> String {
    format!(
        "The request body exceeds the limit of {limit} bytes for this endpoint \
         (max_request_body). This request was not executed."
    )
}

pub(super) fn cancel_unsupported(reason: CancelRejection) -> String {
    format!(
        "The operation cannot be cancelled: {reason}. This request was not executed, but an \
         earlier one may have been, or may still be."
    )
}

pub(super) fn key_missing(policy: &Policy) -> String {
    format!(
        "This operation requires the {}. Send a new random key, such as a UUID, for each \
         operation, and reuse that key when retrying.",
        key_location(policy)
    )
}

/// Lists where a client can send the key, such as `idempotency-key header or JSON member /id`.
fn key_location(policy: &Policy) -> String {
    let describe = |field: &FieldSource| match field {
        FieldSource::Header(name) => format!("{name} header"),
        FieldSource::Json(pointer) => format!("JSON member {}", pointer.as_str()),
        FieldSource::Xml(path) => format!("XML field {}", path.as_str()),
        FieldSource::Form(name) => format!("form field {name}"),
        FieldSource::Query(name) => format!("query parameter {name}"),
        FieldSource::Body => "body".to_owned(),
    };
    policy.key.describe(describe)
}

pub(super) fn key_invalid(policy: &Policy, error: KeyError) -> String {
    if error == KeyError::NotNormalized {
        return format!(
            "No idempotency key can be derived: {error}. Send an uncompressed body in the expected \
             format."
        );
    }

    let location = key_location(policy);
    if error == KeyError::Pattern
        && let Some(pattern) = &policy.key.pattern
    {
        return format!(
            "The {location} is invalid: {error}, which is `{}`.",
            pattern.source()
        );
    }

    format!("The {location} is invalid: {error}.")
}

/// Describes how the route handles a retry after an unknown outcome.
pub(crate) fn retry_behavior(on_unknown: &OnUnknown, key: &KeyRules) -> &'static str {
    if key.has_only_request_hash() {
        return match on_unknown {
            OnUnknown::Hold => {
                "An identical request is refused only for a time, so check the result through the \
                 API before sending it again"
            }
            OnUnknown::Retry => "An identical request will execute it again",
            OnUnknown::Probe(_) => "An identical request will first check whether it was executed",
        };
    }

    match on_unknown {
        OnUnknown::Hold => {
            "A retry with the same idempotency key will not execute it again; check the result \
             through the API before using a new key"
        }
        OnUnknown::Retry => "A retry with the same idempotency key will execute it again",
        OnUnknown::Probe(_) => {
            "A retry with the same idempotency key will first check whether it was executed"
        }
    }
}

/// `since` is the time that the problem reports for the unknown outcome. It is `None` if the record
/// is unreadable, in which case no probe can resolve it.
pub(super) fn outcome_unknown(
    on_unknown: &OnUnknown,
    key: &KeyRules,
    since: Option<WallMillis>,
) -> &'static str {
    if key.has_only_request_hash() {
        return match (on_unknown, since) {
            (OnUnknown::Probe(_), Some(_)) => {
                "An earlier, identical request may or may not have been executed, and the upstream \
                 server could not confirm the result yet. Retry later with the same request."
            }
            (OnUnknown::Hold | OnUnknown::Retry, _) | (OnUnknown::Probe(_), None) => {
                "An earlier, identical request may or may not have been executed. This request was \
                 not executed, but it is refused only for a time. Check the result through the API \
                 before sending it again."
            }
        };
    }

    match (on_unknown, since) {
        (OnUnknown::Probe(_), Some(_)) => {
            "An earlier request with this idempotency key may or may not have been executed, and \
             the upstream server could not confirm the result yet. It will be executed again only \
             if the server confirms that it did not run. Retry later with the same key."
        }
        // With `unknown = "retry"`, an ordinary retry executes again. Only a cancellation gets this
        // problem.
        (OnUnknown::Retry, Some(_)) => {
            "An earlier request with this idempotency key may or may not have been executed, so it \
             cannot be cancelled. A retry without Idempotency-Cancel will execute it again."
        }
        (OnUnknown::Hold, _) | (OnUnknown::Retry | OnUnknown::Probe(_), None) => {
            "An earlier request with this idempotency key may or may not have been executed. It \
             will not be executed again. Check the result through the API before using a new key."
        }
    }
}

/// With `replay.echo`, a replay must repeat a value of the retry, such as a JSON-RPC `id`. The text
/// then names that field, because failing to insert the value causes this problem too.
pub(super) fn response_not_stored(policy: &Policy) -> String {
    if policy.key.has_only_request_hash() {
        return "An earlier, identical request was executed, but its response was not stored. This \
                request was not executed, but it is refused only for a time. Check the result \
                through the API before sending it again."
            .to_owned();
    }

    let cause = match &policy.fingerprint.echo {
        Some(field) => format!(
            "was not stored, or cannot be given this request's value of {}",
            field.as_str()
        ),
        None => "was not stored and cannot be replayed".to_owned(),
    };

    format!(
        "An earlier request with this idempotency key was executed, but its response {cause}. \
         Look up the result through the API; using a new key would repeat the operation."
    )
}

/// Names the credentials that `scope` expects, and those in `headers` that it does not.
pub(super) fn caller_unknown(policy: &Policy, headers: &HeaderMap) -> String {
    // This may be the retry of an anonymous request whose response has set a cookie. With a
    // credential, it would have another caller and execute again.
    if policy.scope.anonymous == Anonymous::Share && headers.contains_key(header::COOKIE) {
        return ANONYMOUS_WITH_COOKIE.to_owned();
    }

    let sources = &policy.scope.sources;
    let fields = policy.scope.fields_for_scope_headers();
    let mut expected: Vec<String> = sources.iter().map(ToString::to_string).collect();
    expected.extend(fields.map(ToString::to_string));

    let other_credentials: Vec<&str> = compared_headers(&policy.scope, headers)
        .into_iter()
        .filter(|name| is_credential_header(name))
        .map(|name| name.as_str())
        .collect();
    let instead = if other_credentials.is_empty() {
        String::new()
    } else {
        format!(" (it has {})", other_credentials.join(", "))
    };

    let is_cookie = |source: &ScopeSource| matches!(source, ScopeSource::Cookie(_));
    let remedy = if sources.iter().any(is_cookie) {
        "Sign in or start a session, and send its cookie."
    } else {
        "Send your own credential in one of them, or, if the API identifies you in another way, \
         have that header or cookie listed in oncegate's `scope` setting."
    };

    format!(
        "Idempotency keys are tracked per caller, but this request has none of the credentials \
         that identify one: {}{instead}. {remedy} This request was not executed.",
        expected.join(", ")
    )
}

/// Names all of the request's `headers` that may have changed. The record holds only a hash, so it
/// does not show which one did.
pub(super) fn caller_changed(policy: &Policy, headers: &HeaderMap) -> String {
    let describe = |name: &HeaderName| match policy.scope.field_for_header(name) {
        Some(field) => format!("{name} or {field}"),
        None => name.to_string(),
    };
    let compared = compared_headers(&policy.scope, headers);
    let names: Vec<String> = compared.into_iter().map(describe).collect();
    let cause = if names.is_empty() {
        "a tenant or credential header that this request lacks".to_owned()
    } else {
        format!(
            "different tenant or credential headers (this request has {})",
            names.join(", ")
        )
    };

    let cookies = if policy.scope.caller_headers.compares_cookies {
        "different cookies (if it has no key), "
    } else {
        ""
    };

    format!(
        "This idempotency key was first used with {cookies}a different credential, user or \
         session, or with {cause}. This request was not executed, but the first one may have been. \
         Retry with the original headers, or check the result through the API before using a new \
         key."
    )
}

pub(super) fn identity_unavailable(policy: &Policy) -> String {
    let cause = if policy.scope.forward_auth.is_some() {
        "The caller's identity could not be obtained from the upstream server (`forward_auth`)"
    } else {
        "The Bearer token cannot be verified because the issuer's signing keys are unavailable"
    };

    format!("{cause}. This request was not executed; retry it unchanged.")
}

pub(super) fn invalid_token(reason: TokenRejection) -> &'static str {
    match reason {
        TokenRejection::Missing => "no token was sent",
        TokenRejection::Invalid(description) => description,
        TokenRejection::MissingClaim => {
            "the claim that identifies the caller is missing, or is not a string or integer"
        }
    }
}

/// Like [`invalid_token`], but names the claims that `scope` requires.
pub(super) fn invalid_token_with_claims(reason: TokenRejection, policy: &Policy) -> String {
    match reason {
        TokenRejection::Missing | TokenRejection::Invalid(_) => invalid_token(reason).to_owned(),
        TokenRejection::MissingClaim => format!(
            "its {} claim is missing, empty, or not a string or integer",
            policy.scope.claim_names().join(" or ")
        ),
    }
}

pub(super) fn invalid_request(reason: InvalidRequest) -> &'static str {
    match reason {
        InvalidRequest::HopByHopAbuse => {
            "Connection must not list an end-to-end header such as Host, Content-Type, credentials \
             or the key, or exceed 256 bytes"
        }
        InvalidRequest::AmbiguousCredential | InvalidRequest::RepeatedCookie => {
            "a credential that identifies the caller appears more than once or is not text"
        }
        InvalidRequest::BodyCredential(error) => error.description(),
        InvalidRequest::MethodOverride => {
            "a method override cannot be used for an operation that requires an idempotency key"
        }
        InvalidRequest::Grpc => {
            "this operation requires an idempotency key, which is not supported for gRPC"
        }
        InvalidRequest::BodyBroken => "the body is truncated or its framing is malformed",
        InvalidRequest::Http(description) => description,
    }
}

pub(super) fn overloaded(overload: Overload) -> &'static str {
    match overload {
        Overload::BodyMemory => {
            "The proxy has reached its memory limit for request and response bodies. This request \
             was not executed; retry it unchanged."
        }
        Overload::UpstreamConnections => {
            "All connections to the upstream server are in use. This request was not executed; \
             retry it unchanged."
        }
        Overload::Executions => {
            "Too many requests to this endpoint are in progress. This request was not executed; \
             retry it unchanged."
        }
        Overload::NewKeys => {
            "Too many new idempotency keys were sent in a short time. This request was not \
             executed; retry with the same key."
        }
        Overload::StoreSpace => {
            "The idempotency store is too full to accept this kind of request. This request \
             was not executed; retry it unchanged."
        }
        Overload::StaleClaims => {
            "The proxy is overloaded and could not forward the request in time. This request was \
             not executed; retry it unchanged."
        }
    }
}
