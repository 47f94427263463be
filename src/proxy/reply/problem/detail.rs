//! The `detail` texts of problem documents. Those that depend on the exact cause or on the route's
//! settings are functions.

use http::{HeaderMap, HeaderName, header};
use oncegate_core::idempotency::{
    FieldSource, InvalidRequest, Overload, Policy, TokenRejection, WallMillis,
    identity::{caller::compared_headers, header_names::is_credential_header, key::KeyError},
    policy::{Anonymous, OnUnknown, ScopeSource},
    protocol::rejection::CancelRejection,
};

pub(super) const METHOD_NOT_ALLOWED: &str = "The CONNECT and TRACE methods are not supported.";

pub(super) const UNSUPPORTED_CODING: &str = "The only supported Transfer-Encoding is chunked.";

pub(super) const LOOP_DETECTED: &str = "The request has already passed through this proxy. The \
     proxy's upstream is misconfigured and routes back to it.";

/// Whether the client has sent an idempotency key. Only then may a text speak of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientKey {
    Present,
    /// The request is unprotected, or identified by its hash. Or its key may be in a body that has
    /// not been read, so the advice must be safe with a key too.
    Absent,
}

impl ClientKey {
    pub(crate) fn new(is_present: bool) -> Self {
        if is_present {
            Self::Present
        } else {
            Self::Absent
        }
    }
}

/// The remedy if an unchanged retry would be refused again.
const CHECK_RESULT: &str = "Check the result through the API before sending it again";

/// Builds the text for a request that was not executed. `cause` and `remedy` are sentences without
/// their full stop.
///
/// Any such request may be a retry, and many SDKs show only the last error. An application that
/// took that error for the result of the operation would start it again.
pub(super) fn not_executed(cause: &str, remedy: &str, key: ClientKey) -> String {
    let keep_key = match key {
        ClientKey::Present => ", and keep the same idempotency key",
        ClientKey::Absent => "",
    };
    format!(
        "{cause}. This request was not executed, but an earlier attempt may have been. \
         {remedy}{keep_key}."
    )
}

pub(super) const REQUEST_TIMEOUT: &str = "The request body was not received in time";

pub(super) const STORE_UNAVAILABLE: &str = "The idempotency store is unavailable";

pub(super) const UPSTREAM_UNREACHABLE: &str = "The upstream server could not be reached";

pub(super) const DRAINING: &str = "The proxy is shutting down";

pub(super) fn split_cookie(key: ClientKey) -> String {
    let cause = "The cookie that should identify the caller has been split into chunks, and its \
                 own value is the same for many users";
    not_executed(cause, CHECK_RESULT, key)
}

pub(super) fn logged_out(key: ClientKey) -> String {
    let cause = "The upstream server reports that the caller is not logged in";
    not_executed(cause, "Log in and retry", key)
}

pub(super) const REQUEST_DIFFERS: &str = "A similar request may have been executed, but it differs \
     from this one, so its response cannot be replayed. Check the result through the API before \
     sending this request again.";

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

pub(super) fn request_too_large(limit: u64, key: ClientKey) -> String {
    let cause = format!(
        "The request body exceeds the limit of {limit} bytes for this endpoint (max_request_body)"
    );
    not_executed(&cause, CHECK_RESULT, key)
}

pub(super) fn cancel_unsupported(reason: CancelRejection, key: ClientKey) -> String {
    let cause = format!("The operation cannot be cancelled, and may still be executed: {reason}");
    not_executed(&cause, CHECK_RESULT, key)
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

/// Describes a `key-invalid` that is about the request's content, and not about a client's key.
/// Returns `None` for any other.
pub(super) fn unreadable_request(policy: &Policy, error: KeyError) -> Option<String> {
    let is_too_large = matches!(error, KeyError::BodyTooLarge(_));
    let is_about_hash =
        is_too_large || error == KeyError::NotNormalized || policy.key.has_only_request_hash();

    let remedy = if is_too_large {
        "Send a smaller body."
    } else {
        "Send an uncompressed body in the expected format."
    };
    is_about_hash
        .then(|| format!("The request cannot be compared with earlier ones: {error}. {remedy}"))
}

pub(super) fn key_invalid(policy: &Policy, error: KeyError) -> String {
    let location = key_location(policy);
    let pattern = match &policy.key.pattern {
        Some(pattern) if error == KeyError::Pattern => format!(", which is `{}`", pattern.source()),
        Some(_) | None => String::new(),
    };

    // The route's rules may have changed since the first attempt.
    format!(
        "The {location} is invalid: {error}{pattern}. If this request is a retry, an earlier \
         attempt may have been executed, so check the result before using another key."
    )
}

/// Describes how the route handles a retry after an unknown outcome.
pub(crate) fn retry_behavior(on_unknown: &OnUnknown, key: ClientKey) -> &'static str {
    if key == ClientKey::Absent {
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
    key: ClientKey,
    since: Option<WallMillis>,
) -> &'static str {
    if key == ClientKey::Absent {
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
pub(super) fn response_not_stored(policy: &Policy, key: ClientKey) -> String {
    if key == ClientKey::Absent {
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
pub(super) fn caller_unknown(policy: &Policy, headers: &HeaderMap, key: ClientKey) -> String {
    // This may be the retry of an anonymous request whose response has set a cookie. With a
    // credential, it would have another caller and execute again.
    if policy.scope.anonymous == Anonymous::Share && headers.contains_key(header::COOKIE) {
        let cause = "An anonymous request to this endpoint cannot have cookies, because one could \
                     be a user's session";
        return not_executed(cause, "Resend it without cookies", key);
    }

    let sources = &policy.scope.sources;
    let fields = policy.scope.fields_for_scope_headers();
    let mut expected: Vec<String> = sources.iter().map(ToString::to_string).collect();
    expected.extend(fields.map(ToString::to_string));

    let other_credentials: Vec<&str> = compared_headers(policy, headers)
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
        "Sign in or start a session to get its cookie"
    } else {
        "Send your own credential in one of them, or, if the API identifies you in another way, \
         have that header or cookie listed in oncegate's `scope` setting"
    };

    let cause = format!(
        "Operations are tracked per caller, but this request has none of the credentials that \
         identify one: {}{instead}",
        expected.join(", ")
    );
    not_executed(&cause, remedy, key)
}

/// Names all of the request's `headers`, and the fields of its body, that may have changed. The
/// record holds only a hash, so it does not show which one did.
pub(super) fn caller_changed(policy: &Policy, headers: &HeaderMap, key: ClientKey) -> String {
    let scope = &policy.scope;

    let subject = match key {
        ClientKey::Present => "This idempotency key was first used with",
        ClientKey::Absent if scope.caller_headers.compares_cookies => {
            "An identical request was first sent with different cookies, with"
        }
        ClientKey::Absent => "An identical request was first sent with",
    };

    let fields = scope.sources.iter().filter_map(ScopeSource::as_body_field);
    let fields: Vec<String> = fields.map(ToString::to_string).collect();
    let credential = if fields.is_empty() {
        "credential".to_owned()
    } else {
        format!("credential (such as {} in the body)", fields.join(" or "))
    };

    let describe = |name: &HeaderName| match scope.field_for_header(name) {
        Some(field) => format!("{name} or {field}"),
        None => name.to_string(),
    };
    let compared = compared_headers(policy, headers);
    let names: Vec<String> = compared.into_iter().map(describe).collect();
    let other_headers = if names.is_empty() {
        "a tenant or credential header that this request lacks".to_owned()
    } else {
        format!(
            "different tenant or credential headers (this request has {})",
            names.join(", ")
        )
    };

    let cause = format!(
        "{subject} a different {credential}, user, session, or original host or path, as a dry \
         run, or with {other_headers}"
    );
    let remedy = "Check the result through the API, or retry as the original caller";
    not_executed(&cause, remedy, key)
}

pub(super) fn identity_unavailable(policy: &Policy) -> &'static str {
    if policy.scope.forward_auth.is_some() {
        "The caller's identity could not be obtained from the upstream server (`forward_auth`)"
    } else {
        "The Bearer token cannot be verified because the issuer's JWKS is unavailable"
    }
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

pub(crate) fn invalid_request(reason: InvalidRequest) -> &'static str {
    match reason {
        InvalidRequest::HopByHopAbuse => {
            "Connection must not list an end-to-end header such as Host, Content-Type or \
             credentials, or exceed 256 bytes"
        }
        InvalidRequest::AmbiguousCredential | InvalidRequest::RepeatedCookie => {
            "a credential that identifies the caller appears more than once or is not text"
        }
        InvalidRequest::BodyCredential(error) => error.description(),
        InvalidRequest::MethodOverride => {
            "a method override cannot be used for an operation that requires idempotency"
        }
        InvalidRequest::Grpc => {
            "this operation requires idempotency, which is not supported for gRPC"
        }
        InvalidRequest::BodyBroken => "the body is truncated or its framing is malformed",
        InvalidRequest::Http(description) => description,
    }
}

pub(super) fn overloaded(overload: Overload) -> &'static str {
    match overload {
        Overload::BodyMemory => {
            "The proxy has reached its memory limit for request and response bodies"
        }
        Overload::UpstreamConnections => "All connections to the upstream server are in use",
        Overload::Executions => "Too many requests to this endpoint are in progress",
        Overload::NewKeys => "Too many new operations were started in a short time",
        Overload::StoreSpace => "The idempotency store is too full to accept this kind of request",
        Overload::StaleClaims | Overload::LongMatches => {
            "The proxy is overloaded and could not forward the request in time"
        }
    }
}
