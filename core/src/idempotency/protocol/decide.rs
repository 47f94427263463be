//! The idempotency rules, as pure functions whose results the proxy carries out.
//!
//! - [`admit`] decides whether a request is protected.
//! - [`on_existing`] handles a request whose key already has a record.
//! - [`on_outcome`] maps the result of the upstream call to a change of the record.
//! - [`StoreFailure`] classifies a claim attempt that failed in the store.

use std::time::Duration;

use http::{HeaderMap, HeaderName, StatusCode, header};

use super::{
    claim::Disposition,
    rejection::{InvalidRequest, Overload, Rejection},
    swap::Expect,
};
use crate::idempotency::{
    RequestHead,
    identity::{
        caller::{CallerTag, is_caller_header},
        fingerprint::{Fingerprint, selects_operation},
        key::{IdempotencyKey, KeyError},
        key_lookup::{KeyLookup, find_key},
    },
    message::{
        ExtractError,
        request::{connection_lists, connection_may_list, is_grpc, is_preflight, is_same_name},
    },
    policy::{
        InFlight, Mode, OnUnknown, Policy, ScopeSource, StatusClass, probe_plan::ProbePlan,
        response_conditions::ResponseFields, slash_redirect::is_slash_redirect,
    },
    record::{
        State, StoredRecord, UnknownReason, WallMillis,
        response::{StoredBody, StoredResponse},
    },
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
    /// Like `NoKey`, but the route is not known, because a field in `when` cannot be read.
    Undecided,
    /// A shadow route might apply, but the proxy stopped waiting for the body that `when` needs.
    NotObserved,
}

/// Decides whether a request is protected. `body` is `None` if the body has not been read yet.
pub(crate) fn admit(policy: &Policy, head: &RequestHead<'_>, body: Option<&[u8]>) -> Admission {
    match policy.mode {
        Mode::Off => Admission::Passthrough(PassthroughReason::Off),
        Mode::Enforce => admit_enforcing(policy, head, body),
        Mode::Shadow => admit_shadowing(policy, head, body),
    }
}

/// Reports what enforce mode would do, without protecting or rejecting the request.
fn admit_shadowing(policy: &Policy, head: &RequestHead<'_>, body: Option<&[u8]>) -> Admission {
    let admission = admit_enforcing(policy, head, body);
    match admission {
        Admission::Protect(key) => Admission::Shadow(Ok(key)),
        Admission::Reject(rejection) => Admission::Shadow(Err(rejection)),
        Admission::Passthrough(_) | Admission::Shadow(_) | Admission::NeedsBody => admission,
    }
}

fn admit_enforcing(policy: &Policy, head: &RequestHead<'_>, body: Option<&[u8]>) -> Admission {
    let headers = head.headers;

    if !policy.has_method(head.method) {
        return Admission::Passthrough(PassthroughReason::Method);
    }
    if is_preflight(head.method, headers) {
        return Admission::Passthrough(PassthroughReason::Preflight);
    }

    // Headers listed in `Connection` are not forwarded. This is checked first, so that the code
    // below never relies on a header that the upstream will not receive. A `Connection` header that
    // is too long to be searched is rejected too.
    if connection_may_list(headers, |name| is_essential_header(policy, name)) {
        return reject_as_invalid(InvalidRequest::HopByHopAbuse);
    }

    let lookup = find_key(&policy.key, &policy.fingerprint, head, body);

    // With two `Content-Type` headers the upstream could use either, so the meaning of the body is
    // ambiguous. That matters unless the request is certain to be unprotected.
    let content_types = headers.get_all(header::CONTENT_TYPE).iter().count();
    if content_types > 1 {
        let may_be_protected = policy.key.required || lookup != Ok(KeyLookup::Absent);
        if may_be_protected {
            return reject_as_invalid(InvalidRequest::Http("more than one Content-Type header"));
        }
    }

    if is_grpc(headers) {
        return admit_grpc(policy);
    }

    match lookup {
        // The check of `Connection` above omits tenant and credential headers that are not listed
        // in `scope`. Those matter only if the request has a key, so they are checked here.
        Ok(KeyLookup::Found(..)) if hides_caller_header(policy, headers) => {
            reject_as_invalid(InvalidRequest::HopByHopAbuse)
        }
        Ok(KeyLookup::Found(key, _)) => Admission::Protect(key),
        Ok(KeyLookup::NeedsBody) => Admission::NeedsBody,
        Ok(KeyLookup::Absent) if policy.key.required => Admission::Reject(Rejection::KeyMissing),
        Ok(KeyLookup::Absent) => Admission::Passthrough(PassthroughReason::NoKey),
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

/// Returns whether the header `name`, in any spelling with underscores, affects the key, caller,
/// fingerprint, routing or framing. A client must not be able to strip such a header by declaring
/// it hop-by-hop.
fn is_essential_header(policy: &Policy, name: &str) -> bool {
    const ALWAYS: [&str; 5] = [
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
        ScopeSource::Query(_) | ScopeSource::ClientCert | ScopeSource::ForwardAuth => false,
    };

    // `selects_operation` covers method overrides, and headers such as `SOAPAction`.
    ALWAYS.into_iter().any(is_named)
        || selects_operation(name)
        || configured.any(|header| is_named(header.as_str()))
        || policy.scope.sources.iter().any(is_in_scope)
}

/// Returns whether a tenant or credential header is declared hop-by-hop. It would count towards the
/// caller without reaching the upstream.
fn hides_caller_header(policy: &Policy, headers: &HeaderMap) -> bool {
    let identifies_caller = |name: &str| match name.parse::<HeaderName>() {
        Ok(name) => is_caller_header(&policy.scope, &name),
        Err(_) => false,
    };

    connection_lists(headers, |name| {
        headers.contains_key(name) && identifies_caller(name)
    })
}

/// The next step after a claim attempt conflicts with the current record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Decision {
    /// Take over the record with this precondition. Its outcome is unknown, and the route allows
    /// executing again.
    TryClaim(Expect),
    /// Wait for the execution in progress (`in_flight = "wait"`).
    Wait,
    /// Replay the stored response.
    Replay(StoredResponse),
    /// Reject the request.
    Reject(Rejection),
    /// The lease expired and the route does not allow executing again. Mark the record unknown,
    /// then reject the request.
    MarkUnknown,
    /// The outcome is unknown. Query the upstream with the route's probe.
    Probe {
        /// How long the outcome has been unknown, or `None` unless `probe.settle` has passed. Until
        /// then the upstream may still be processing the request, so a "not executed" result cannot
        /// be trusted.
        unknown_for: Option<Duration>,
    },
}

/// Decides the next step for a request that found another request's record.
///
/// The caller tag, a hash of the credentials, is compared first, then the fingerprint. The record's
/// state matters only if both match, except with `outcome = "webhook"`.
pub fn on_existing(
    policy: &Policy,
    caller: CallerTag,
    fingerprint: Fingerprint,
    current: &StoredRecord,
) -> Decision {
    let record = &current.record;

    if record.caller != caller {
        return on_mismatch(policy, current, Rejection::CallerChanged);
    }
    if record.fingerprint != fingerprint {
        return on_mismatch(policy, current, Rejection::KeyReused);
    }

    match &record.state {
        State::Completed(response) => on_completed(response),
        State::Claimed if !current.is_outcome_unknown() => on_in_flight(policy, record.started_at),
        State::Claimed | State::Unknown { .. } => on_unknown_outcome(policy, current),
    }
}

/// Handles a request whose caller or fingerprint differs from that of the record. It is never
/// replayed, and usually gets `rejection`.
///
/// The exception is a webhook route, while the record has no response from the upstream. The
/// earlier delivery may have been forged with the real event's key, and must not block the real
/// delivery. The request is therefore treated like a retry: as a duplicate while the claim is live,
/// and as a takeover if the outcome is unknown and the route has `unknown = "retry"`.
fn on_mismatch(policy: &Policy, current: &StoredRecord, rejection: Rejection) -> Decision {
    if !policy.outcome.is_webhook() {
        return Decision::Reject(rejection);
    }

    let record = &current.record;
    match &record.state {
        State::Completed(_)
        | State::Unknown {
            response: Some(_), ..
        } => Decision::Reject(rejection),
        State::Claimed if !current.is_outcome_unknown() => on_in_flight(policy, record.started_at),
        State::Claimed | State::Unknown { response: None, .. } => match policy.unknown {
            OnUnknown::Retry => Decision::TryClaim(Expect::OutcomeUnknown(record.token)),
            OnUnknown::Hold | OnUnknown::Probe(_) => Decision::Reject(rejection),
        },
    }
}

/// Handles a retry of an operation that was completed with `response`.
fn on_completed(response: &StoredResponse) -> Decision {
    if response.is_cancellation() {
        return Decision::Reject(Rejection::Cancelled);
    }

    let has_body = match response.body {
        StoredBody::Full { .. } => true,
        StoredBody::NotStored(_) | StoredBody::NotLoaded => false,
    };
    // The status is `None` if an operator resolved the record without a response.
    if has_body && response.status.is_some() {
        return Decision::Replay(response.clone());
    }

    Decision::Reject(Rejection::ResponseNotStored {
        original_status: response.status,
    })
}

/// Handles a retry whose record is marked unknown, or is a claim with an expired lease.
fn on_unknown_outcome(policy: &Policy, current: &StoredRecord) -> Decision {
    let record = &current.record;
    match &policy.unknown {
        OnUnknown::Hold if record.state == State::Claimed => Decision::MarkUnknown,
        OnUnknown::Hold => Decision::Reject(Rejection::OutcomeUnknown {
            since: Some(record.started_at),
        }),
        OnUnknown::Retry => Decision::TryClaim(Expect::OutcomeUnknown(record.token)),
        // An expired lease is not marked unknown here, because that write would restart the
        // `probe.settle` period.
        OnUnknown::Probe(plan) => Decision::Probe {
            unknown_for: unknown_for_if_settled(plan, current),
        },
    }
}

/// Returns how long the outcome has been unknown, provided that `probe.settle` has passed.
///
/// `probe.settle` is the time after which the upstream is assumed to have finished a request whose
/// outcome is unknown. Without that setting, a probe's "not executed" is never trusted.
fn unknown_for_if_settled(plan: &ProbePlan, current: &StoredRecord) -> Option<Duration> {
    let settle = plan.settle?;
    let unknown_for = current.unknown_for()?;

    if unknown_for >= settle {
        Some(unknown_for)
    } else {
        None
    }
}

/// Handles a duplicate of a request that is executing, or whose outcome has not been stored yet.
fn on_in_flight(policy: &Policy, started_at: WallMillis) -> Decision {
    match policy.in_flight {
        InFlight::Wait { .. } => Decision::Wait,
        InFlight::Reject => Decision::Reject(Rejection::InProgress { started_at }),
    }
}

/// The state of another execution of the same key in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalExecution {
    /// It holds the claim and is waiting for the upstream.
    Executing,
    /// It holds the claim and is writing its outcome.
    Persisting,
    /// It is still running, but its claim was replaced or deleted.
    ClaimLost,
}

impl Decision {
    /// Adjusts how a duplicate is handled while this instance is still executing the original
    /// request, whose lease may have expired during a store outage.
    ///
    /// The duplicate never takes over the original's claim. If the original only has to store its
    /// result, it is reported as in progress rather than unknown.
    pub(crate) fn with_local_execution(
        self,
        policy: &Policy,
        current: &StoredRecord,
        local: LocalExecution,
    ) -> Self {
        let is_in_progress = match &self {
            Self::TryClaim(_) => true,
            Self::MarkUnknown
            | Self::Probe { .. }
            | Self::Reject(Rejection::OutcomeUnknown { .. }) => local == LocalExecution::Persisting,
            Self::Wait | Self::Replay(_) | Self::Reject(_) => false,
        };

        if is_in_progress {
            on_in_flight(policy, current.record.started_at)
        } else {
            self
        }
    }
}

/// The result of forwarding a request to the upstream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// The upstream sent a final status and headers. The body may be incomplete.
    Responded {
        /// The response status.
        status: StatusCode,
        /// All response headers, including those that are not stored.
        headers: &'a HeaderMap,
        /// The complete body without content coding, for `outcome.release_if` and
        /// `outcome.unknown_if`. `None` if they do not read it, or if it is unreadable.
        content: Option<&'a [u8]>,
        /// The storable part of the response, with the same status.
        response: StoredResponse,
    },
    /// The request provably never reached the upstream.
    NotSent,
    /// No final response arrived, and the upstream may have executed the request.
    Lost(UnknownReason),
}

/// Decides how to record the outcome of executing `request`.
pub fn on_outcome(policy: &Policy, request: &RequestHead<'_>, outcome: Outcome<'_>) -> Disposition {
    match outcome {
        Outcome::NotSent => Disposition::Release,
        Outcome::Lost(reason) => Disposition::Unknown {
            reason,
            response: None,
        },
        Outcome::Responded {
            status,
            headers,
            content,
            response,
        } => {
            let fields = ResponseFields { headers, content };
            match classify_response(policy, request, status, fields) {
                StatusClass::Store => Disposition::Complete(response),
                StatusClass::Release => Disposition::Release,
                StatusClass::Unknown => Disposition::Unknown {
                    reason: UnknownReason::UpstreamStatus(status),
                    response: Some(response),
                },
            }
        }
    }
}

/// Classifies a response by its status, even if its body is too large, streamed or incomplete.
///
/// Three rules can override a status that is stored, and the first that applies wins.
fn classify_response(
    policy: &Policy,
    request: &RequestHead<'_>,
    status: StatusCode,
    response: ResponseFields<'_>,
) -> StatusClass {
    let class_by_status = policy.outcome.class(status, response.headers);
    match class_by_status {
        StatusClass::Release | StatusClass::Unknown => return class_by_status,
        StatusClass::Store => {}
    }

    // The conditions are those in `outcome.release_if` and `outcome.unknown_if`.
    if let Some(class) = policy.class_by_conditions(response) {
        return class;
    }

    if may_hide_webhook_failure(policy, response) {
        return StatusClass::Unknown;
    }

    // A redirect that only corrects a trailing slash comes from a router, before the handler runs.
    if is_slash_redirect(policy, request, status, response.headers) {
        return StatusClass::Release;
    }

    StatusClass::Store
}

/// Returns whether a webhook handler reports failures in its body, and this body cannot be read.
///
/// The response may then be a failure. If it were stored, no redelivery of the event would reach
/// the handler, and the event would be lost without a trace once the sender gives up. An unknown
/// outcome is shown to an operator instead.
fn may_hide_webhook_failure(policy: &Policy, response: ResponseFields<'_>) -> bool {
    // Shadow mode never reads the body, and ignores the conditions on it.
    if !policy.outcome.is_webhook() || policy.mode != Mode::Enforce {
        return false;
    }

    // Many handlers acknowledge with a word such as `OK`, which cannot hide a JSON or XML field.
    let is_plain_text = response
        .content
        .is_some_and(|content| !content.contains(&b'{') && !content.contains(&b'<'));

    // `rule_out_failure` succeeds only if every `outcome` condition on the body is certainly false.
    // `classify_response` has already handled a condition that matches.
    !is_plain_text && policy.rule_out_failure(response).is_err()
}

/// A store failure, classified by its effect on a claim attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreFailure {
    /// Nothing was sent, because the store cannot be reached. It showed no record, and no
    /// quarantine is running.
    Unreachable,
    /// No claim was created, for any other reason. For example, the store is full, read-only or
    /// overloaded.
    Refused,
    /// The claim was written, but the store may have lost an earlier record of the key. It must be
    /// released unused.
    UnsafeClaim,
    /// The claim may or may not have been written.
    Indeterminate,
    /// A record exists but cannot be decoded.
    Unreadable,
    /// A record exists, but its response does not fit in the available memory budget.
    MemoryLimit,
}

impl StoreFailure {
    /// Returns the rejection for a request whose claim attempt failed in this way.
    #[must_use]
    pub(crate) fn rejection(self) -> Rejection {
        match self {
            Self::MemoryLimit => Rejection::Overloaded(Overload::BodyMemory),
            // The record may be that of an execution, so it is never treated as absent.
            Self::Unreadable => Rejection::OutcomeUnknown { since: None },
            Self::Unreachable | Self::Refused | Self::UnsafeClaim | Self::Indeterminate => {
                Rejection::StoreUnavailable
            }
        }
    }
}

#[cfg(test)]
mod tests;
