//! The reasons for rejecting a request. `proxy::error` converts them to HTTP responses.

use std::time::Duration;

use http::StatusCode;
use serde::Serialize;

use crate::idempotency::{
    identity::{
        caller::{BodyCredentialError, CallerError},
        key::KeyError,
    },
    policy::KeyRules,
    record::WallMillis,
};

/// The reason a request is neither forwarded nor replayed.
#[derive(Clone, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Rejection {
    /// The route requires a key and there is none.
    KeyMissing,
    /// The key is invalid or ambiguous, or the body that may contain it cannot be parsed.
    KeyInvalid(KeyError),
    /// The request has none of the credentials listed in `scope`, and the route does not accept it
    /// as anonymous.
    CallerUnknown,
    /// A cookie listed in `scope` has been split into several, and its own value identifies nobody.
    #[strum(serialize = "caller-unknown")]
    SplitCookie,
    /// The route requires a verified JWT, and the request has no acceptable one.
    #[strum(serialize = "caller-unknown")]
    CallerUnverified(TokenRejection),
    /// The JWT verification keys are unavailable, or the `forward-auth` lookup failed.
    IdentityUnavailable(IdentityFailure),
    /// The key was first used with a different credential, tenant header or session.
    CallerChanged,
    /// The request is malformed, or ambiguous in a way that could hide the key or the caller.
    RequestInvalid(InvalidRequest),
    /// The body did not arrive in time.
    RequestTimeout,
    /// The body exceeds the route's size limit.
    RequestTooLarge {
        /// The route's `max_request_body`, in bytes.
        limit: u64,
    },
    /// The key was already used for a different request.
    KeyReused,
    /// The first request is still executing.
    InProgress {
        /// When the first request arrived, by the claim holder's clock.
        started_at: WallMillis,
    },
    /// The first request may have been executed, so it is not sent again.
    OutcomeUnknown {
        /// When the first request arrived, or `None` if the record is unreadable.
        since: Option<WallMillis>,
    },
    /// While this retry without a key was waiting, another operation replaced the record of the
    /// first request. What became of that request can no longer be told.
    #[strum(serialize = "outcome-unknown")]
    WindowEnded,
    /// The first request was executed, but its response was not stored.
    ResponseNotStored {
        /// The status of the first response, if known.
        original_status: Option<StatusCode>,
    },
    /// An earlier request has cancelled the operation, which was never executed.
    Cancelled,
    /// The request has an `Idempotency-Cancel` header that cannot be honoured.
    CancelUnsupported(CancelRejection),
    /// The store is unavailable.
    StoreUnavailable,
    /// The record changed during every attempt to claim it.
    #[strum(serialize = "store-unavailable")]
    TooManyConflicts,
    /// A record that must exist was deleted or lost while the request was being handled.
    #[strum(serialize = "store-unavailable")]
    RecordDisappeared,
    /// No address of the upstream is up and accepts connections. The request was not sent.
    UpstreamUnreachable,
    /// A resource limit was reached.
    Overloaded(Overload),
    /// The proxy is shutting down.
    Draining,
}

impl Rejection {
    /// Returns the name used in logs and metrics, which matches the problem type sent to the
    /// client.
    pub fn label(&self) -> &'static str {
        self.into()
    }
}

impl From<CallerError> for Rejection {
    fn from(error: CallerError) -> Self {
        match error {
            CallerError::Unknown => Self::CallerUnknown,
            CallerError::AmbiguousCredential => {
                Self::RequestInvalid(InvalidRequest::AmbiguousCredential)
            }
            CallerError::RepeatedCookie => Self::RequestInvalid(InvalidRequest::RepeatedCookie),
            CallerError::Body(error) => error.into(),
            CallerError::SplitCookie => Self::SplitCookie,
            CallerError::Unverified => Self::CallerUnverified(TokenRejection::MissingClaim),
        }
    }
}

impl From<BodyCredentialError> for Rejection {
    fn from(error: BodyCredentialError) -> Self {
        Self::RequestInvalid(InvalidRequest::BodyCredential(error))
    }
}

impl From<CancelRejection> for Rejection {
    fn from(refusal: CancelRejection) -> Self {
        Self::CancelUnsupported(refusal)
    }
}

/// The reason a request's JWT does not identify a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenRejection {
    /// The request has no Bearer token.
    Missing,
    /// Verification failed. The message never includes data from the token.
    Invalid(&'static str),
    /// The JWT's payload lacks a member that `scope` lists as `jwt:NAME`.
    MissingClaim,
}

/// The reason a caller can be neither identified nor refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdentityFailure {
    /// The JWT verification keys are unavailable.
    NoKeys,
    /// The `forward-auth` lookup could not connect.
    Unreachable,
    /// The lookup waited too long for a free connection, or for its response.
    TimedOut,
    /// The lookup got no complete response for another reason.
    NoResponse,
    /// The lookup came back to oncegate.
    Loop,
    /// The lookup got a response with this status, and no usable ID.
    NoId(StatusCode),
}

/// The way in which a request is malformed or ambiguous.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvalidRequest {
    /// `Connection` lists a header on which the request's protection depends, or is too long to be
    /// searched. A proxy removes the listed headers, so the upstream would see another request.
    /// Examples are the key header, a credential header from `scope`, `Host`, a framing header, a
    /// fingerprinted header and one that `when` reads.
    HopByHopAbuse,
    /// A header or query parameter listed in `scope` appears more than once.
    AmbiguousCredential,
    /// A cookie listed in `scope` appears more than once.
    RepeatedCookie,
    /// The credentials in the body cannot be used.
    BodyCredential(BodyCredentialError),
    /// A method override header selects a method for which a route requires a key.
    MethodOverride,
    /// `application/grpc` on a route that requires a key.
    Grpc,
    /// The body is truncated or its framing is invalid.
    BodyBroken,
    /// The target, authority or framing is not valid HTTP. The message never includes data from the
    /// client.
    Http(&'static str),
}

/// The reason a cancellation cannot be honoured. Clients get the message, and the log the name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum CancelRejection {
    /// The header is repeated, misspelled or has another value.
    #[display("the header must be sent once, exactly as `Idempotency-Cancel: true`")]
    InvalidHeader,
    /// The header is missing, although a key's header ends with `;cancel`.
    #[display("`;cancel` needs `Idempotency-Cancel: true`, which a proxy may have dropped")]
    MissingHeader,
    /// The key itself ends with `;cancel`.
    #[display("`;cancel` belongs at the end of the key's header, after any quotes")]
    MisplacedSuffix,
    /// The route has `mode = "off"`.
    #[display("requests to this endpoint are not protected")]
    Off,
    /// The route has `mode = "shadow"`.
    #[display("this endpoint is in shadow mode, which forwards every request")]
    Shadow,
    /// The route does not protect the method.
    #[display("requests with this method are not protected")]
    Method,
    /// The request is gRPC.
    #[display("gRPC requests are not protected")]
    Grpc,
    /// The request has no key.
    #[display("the request has no idempotency key")]
    NoKey,
    /// The key is a `request-hash`, whose record lasts only for `key.window`.
    #[display("the request is identified by its content instead of an idempotency key")]
    RequestHash,
    /// The route has `store_down = "bypass"`.
    #[display(
        "this endpoint executes requests without a record if the store is down (`store_down`)"
    )]
    Bypass,
    /// The route has `outcome = "webhook"`.
    #[display("this endpoint keeps no record of a failed attempt (the `webhook` preset)")]
    Webhook,
    /// `outcome.release` covers this status, which can follow a commit.
    #[display("this endpoint keeps no record of a {} response (`outcome.release`)", _0.as_u16())]
    ReleasedStatus(StatusCode),
    /// `store.allow_eviction` is set.
    #[display("the store may have evicted the operation's record (`store.allow_eviction`)")]
    Eviction,
    /// Nothing has verified the caller.
    #[display(
        "the caller is not identified by `jwt:`, `forward-auth`, `client-cert` or `trusted-header:`"
    )]
    UnverifiedCaller,
    /// A changed credential would give the cancellation another record ID than the operation.
    #[display("`scope` has a second entry, which can change between attempts")]
    UnstableCaller,
    /// With `anonymous = "share"`, the operation's record may belong to the anonymous caller.
    #[display("the operation may have been sent without credentials (`anonymous`)")]
    AnonymousCaller,
}

/// The limit that caused an `overloaded` rejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Overload {
    /// `limits.body_memory`.
    BodyMemory,
    /// `upstream.max_connections`.
    UpstreamConnections,
    /// The route's `max_executions`.
    Executions,
    /// `limits.new_keys_per_caller`.
    NewKeys,
    /// The store is too full for a cancellation, or for a request that matches no route.
    StoreSpace,
    /// The key was claimed several times, but each time too little of the lease was left to send
    /// the request.
    StaleClaims,
    /// The client closed its connection while its request waited for long matches of patterns.
    LongMatches,
}

/// Returns the `Retry-After` seconds for an operation that has been running for `age`: the age
/// itself, clamped between 1 and 30.
///
/// If clients have no key, it is also at most two thirds of `key.window`. The operation may end
/// right after this answer, and a retry that arrives after the window executes again. Routes that
/// also read a key are not limited, because shorter delays would use up their clients' retries.
pub fn retry_after(age: Duration, key: &KeyRules) -> u64 {
    let mut delay = age;
    if key.has_only_request_hash() {
        delay = delay.min(key.window.saturating_mul(2) / 3);
    }

    delay.as_secs().clamp(1, 30)
}

/// The `error` member of a problem response.
///
/// It repeats the problem in the shape of [Stripe's errors](https://docs.stripe.com/api/errors).
/// stripe-node treats any JSON body without this member as a success, whatever its status.
#[derive(Serialize)]
pub struct SdkError<'a> {
    /// The kind of error.
    #[serde(rename = "type")]
    pub category: SdkCategory,
    /// The problem type without its prefix.
    pub code: &'a str,
    /// The problem's `detail`.
    pub message: &'a str,
}

/// The `type` of an [`SdkError`], which selects the exception that an SDK raises.
#[derive(Serialize)]
pub enum SdkCategory {
    /// The key is missing or invalid, or conflicts with an earlier request.
    #[serde(rename = "idempotency_error")]
    Idempotency,
    /// The request did not cause the error.
    #[serde(rename = "api_error")]
    Api,
    /// The request is wrong in another way.
    #[serde(rename = "invalid_request_error")]
    InvalidRequest,
}

impl From<StatusCode> for SdkCategory {
    fn from(status: StatusCode) -> Self {
        if status.is_server_error() {
            Self::Api
        } else {
            Self::InvalidRequest
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::idempotency::policy::KeySource;

    #[test]
    fn retry_after_is_age_clamped_to_1_through_30_seconds() {
        for (age_millis, seconds) in [
            (0, 1),
            (999, 1),
            (1_000, 1),
            (1_999, 1),
            (2_000, 2),
            (29_999, 29),
            (30_000, 30),
            (3_600_000, 30),
        ] {
            let age = Duration::from_millis(age_millis);
            let key = KeyRules::default();
            assert_eq!(retry_after(age, &key), seconds, "{age_millis} ms");
        }
    }

    #[test]
    fn retry_after_without_a_key_is_at_most_two_thirds_of_the_window() {
        for (age_secs, window_millis, seconds) in [
            (60, 100, 1),
            (60, 2_999, 1),
            (60, 3_000, 2),
            (60, 10_000, 6),
            (5, 10_000, 5),
            (60, 44_999, 29),
            (60, 45_000, 30),
            (60, 600_000, 30),
        ] {
            let key = KeyRules {
                sources: vec![KeySource::RequestHash],
                window: Duration::from_millis(window_millis),
                ..KeyRules::default()
            };
            let age = Duration::from_secs(age_secs);
            assert_eq!(retry_after(age, &key), seconds, "{window_millis} ms");
        }
    }
}
