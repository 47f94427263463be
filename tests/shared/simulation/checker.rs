//! Compares what clients received with what the upstream executed, and reports violations of the
//! guarantee.
//!
//! The checker is a pure function of the history. `tests/tiers/soak/checker_tests.rs` tests each
//! rule.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    time::Duration,
};

use super::history::{
    Attempt, AttemptResult, IdempotencyStatus, Operation, OutcomeClass, ResponseSummary, Timestamp,
    UpstreamRequest,
};

/// The guarantees that apply to a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expectations {
    /// True with `unknown = "hold"`. With `"retry"`, a second execution is allowed, and an
    /// unrecorded response may differ from the stored one.
    pub(crate) at_most_once: bool,
    /// Whether a replay proves that the record is durable. False with failover: a primary can serve
    /// a record that its replicas do not have yet, before any client has received `executed`.
    pub(crate) replays_are_durable: bool,
    /// When all faults had been cleared.
    pub(crate) recovered_at: Timestamp,
    /// How soon after `recovered_at` every key must have a final response.
    pub(crate) settle_within: Duration,
}

/// A kind of violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Rule {
    /// An operation was executed more than once.
    DuplicateExecution,
    /// Two responses to one operation differ, or a response differs from the upstream's.
    DifferentResponse,
    /// A response belongs to another caller, key or request.
    ForeignResponse,
    /// An attempt was executed, but its response states that it was not.
    FalseNotExecuted,
    /// An operation was executed although it was answered `cancelled`, or a cancellation reached
    /// the upstream.
    FalseCancelled,
    /// A response has no matching execution, or the upstream received a request that no client
    /// sent.
    PhantomExecution,
    /// A response contradicts an outcome that was stored earlier.
    LostRecord,
    /// A mismatch was reported although the key was never used for a different request.
    FalseMismatch,
    /// A key still has no final response `settle_within` after recovery.
    Unsettled,
    /// A response has an invalid combination of status, problem type and headers.
    InvalidResponse,
}

/// A violation of one rule by one operation.
#[derive(Clone, Debug)]
pub(crate) struct Violation {
    pub(crate) rule: Rule,
    pub(crate) operation: Operation,
    pub(crate) detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}: {}", self.rule, self.operation, self.detail)
    }
}

/// The meaning of a response to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum ResponseKind {
    /// The upstream's response, with the outcome stored.
    Executed,
    /// A replay of the stored response.
    Replayed,
    /// The upstream's response, with the outcome not yet stored.
    Unrecorded,
    /// An upstream response whose status means that nothing was executed.
    Released,
    /// An upstream response whose status leaves the outcome unknown.
    ForwardedUnknown,
    /// The request was executed, but there is no response to replay.
    NotStored,
    /// The upstream's response was truncated, and no execution has been recorded.
    Truncated,
    /// The outcome is unknown.
    Unknown,
    /// The request is still executing.
    InProgress,
    /// The key was used for a different request.
    Mismatch,
    /// The proxy rejected the request with 503.
    Unavailable,
    /// The upstream was unreachable, so nothing was executed.
    Unreachable,
    /// The operation was cancelled, so nothing was or will be executed.
    Cancelled,
}

/// Classifies a response. Returns `None` if oncegate should never send it.
pub(crate) fn classify(response: &ResponseSummary) -> Option<ResponseKind> {
    if response.replayed != (response.idempotency_status == IdempotencyStatus::Replayed) {
        return None;
    }
    Some(
        match (
            response.problem_type.as_str(),
            response.status,
            response.idempotency_status,
        ) {
            ("", _, IdempotencyStatus::Executed) => ResponseKind::Executed,
            ("", _, IdempotencyStatus::Replayed) => ResponseKind::Replayed,
            ("", _, IdempotencyStatus::Unrecorded) => ResponseKind::Unrecorded,
            ("", _, IdempotencyStatus::Released) => ResponseKind::Released,
            ("", _, IdempotencyStatus::Unknown) => ResponseKind::ForwardedUnknown,
            ("response-not-stored", 409 | 502, IdempotencyStatus::Executed) => {
                ResponseKind::NotStored
            }
            (
                "response-not-stored",
                502,
                IdempotencyStatus::Unrecorded
                | IdempotencyStatus::Unknown
                | IdempotencyStatus::Released,
            ) => ResponseKind::Truncated,
            ("outcome-unknown", 409 | 502 | 504, IdempotencyStatus::Unknown) => {
                ResponseKind::Unknown
            }
            ("outcome-unknown", 504, IdempotencyStatus::InProgress)
            | ("in-progress", 409, IdempotencyStatus::InProgress) => ResponseKind::InProgress,
            ("key-reused", 422, IdempotencyStatus::Mismatch) => ResponseKind::Mismatch,
            (
                "store-unavailable" | "identity-unavailable" | "overloaded" | "draining",
                503,
                IdempotencyStatus::NotExecuted,
            ) => ResponseKind::Unavailable,
            ("upstream-unreachable", 502, IdempotencyStatus::NotExecuted) => {
                ResponseKind::Unreachable
            }
            ("cancelled", 410, IdempotencyStatus::Cancelled) => ResponseKind::Cancelled,
            _ => return None,
        },
    )
}

/// Classifies the response to `attempt`, if it got a valid one.
pub(crate) fn response_kind(attempt: &Attempt) -> Option<ResponseKind> {
    match &attempt.result {
        AttemptResult::Response(response) => classify(response),
        AttemptResult::Failed(_) => None,
    }
}

/// Returns all violations in the clients' `attempts` and the upstream's `requests`.
pub(crate) fn check(
    expectations: &Expectations,
    attempts: &[Attempt],
    requests: &[UpstreamRequest],
) -> Vec<Violation> {
    let upstream = UpstreamIndex::new(requests);
    let mut by_operation: BTreeMap<Operation, Vec<&Attempt>> = BTreeMap::new();
    for attempt in attempts {
        by_operation
            .entry(attempt.operation)
            .or_default()
            .push(attempt);
    }
    let mut violations = Vec::new();
    for (&operation, attempts) in &mut by_operation {
        attempts.sort_by_key(|attempt| attempt.sent);
        let mut sink = ViolationSink {
            operation,
            violations: &mut violations,
        };
        let history = OperationHistory {
            expectations,
            attempts,
            upstream: &upstream,
        };
        history.check_at_most_once(&mut sink);
        history.check_cancellations(&mut sink);
        for attempt in attempts.iter() {
            history.check_attempt(attempt, &mut sink);
        }
        history.check_responses_equal(&mut sink);
        history.check_record_persists(&mut sink);
        history.check_settled(&mut sink);
    }
    for request in requests
        .iter()
        .filter(|request| !by_operation.contains_key(&request.operation))
    {
        let mut sink = ViolationSink {
            operation: request.operation,
            violations: &mut violations,
        };
        sink.add(
            Rule::PhantomExecution,
            format!("no client sent upstream request {}", request.serial),
        );
    }
    violations
}

struct UpstreamIndex<'a> {
    by_serial: HashMap<u64, &'a UpstreamRequest>,
    by_attempt: HashMap<u64, Vec<&'a UpstreamRequest>>,
    by_operation: HashMap<Operation, Vec<&'a UpstreamRequest>>,
}

impl<'a> UpstreamIndex<'a> {
    fn new(requests: &'a [UpstreamRequest]) -> Self {
        let mut upstream = Self {
            by_serial: HashMap::new(),
            by_attempt: HashMap::new(),
            by_operation: HashMap::new(),
        };
        for request in requests {
            upstream.by_serial.insert(request.serial, request);
            upstream
                .by_attempt
                .entry(request.attempt_id)
                .or_default()
                .push(request);
            upstream
                .by_operation
                .entry(request.operation)
                .or_default()
                .push(request);
        }
        upstream
    }

    fn executions_of(&self, operation: Operation) -> impl Iterator<Item = &&'a UpstreamRequest> {
        self.by_operation
            .get(&operation)
            .into_iter()
            .flatten()
            .filter(|request| request.executed)
    }

    fn executed_by(&self, id: u64) -> bool {
        self.by_attempt
            .get(&id)
            .into_iter()
            .flatten()
            .any(|request| request.executed)
    }
}

struct ViolationSink<'a> {
    operation: Operation,
    violations: &'a mut Vec<Violation>,
}

impl ViolationSink<'_> {
    fn add(&mut self, rule: Rule, detail: String) {
        self.violations.push(Violation {
            rule,
            operation: self.operation,
            detail,
        });
    }
}

/// The attempts of one operation, ordered by send time.
struct OperationHistory<'a> {
    expectations: &'a Expectations,
    attempts: &'a [&'a Attempt],
    upstream: &'a UpstreamIndex<'a>,
}

impl OperationHistory<'_> {
    fn check_at_most_once(&self, sink: &mut ViolationSink<'_>) {
        let attempt_ids: Vec<u64> = self
            .upstream
            .executions_of(sink.operation)
            .map(|request| request.attempt_id)
            .collect();
        if self.expectations.at_most_once && attempt_ids.len() > 1 {
            sink.add(
                Rule::DuplicateExecution,
                format!(
                    "executed {} times, by attempts {attempt_ids:?}",
                    attempt_ids.len()
                ),
            );
        }
    }

    /// Checks that no cancellation was forwarded, and that `cancelled` is true at any time in the
    /// run.
    fn check_cancellations(&self, sink: &mut ViolationSink<'_>) {
        let execution = self.upstream.executions_of(sink.operation).next();

        for attempt in self.attempts {
            let id = attempt.id;
            if attempt.is_cancellation && self.upstream.by_attempt.contains_key(&id) {
                sink.add(
                    Rule::FalseCancelled,
                    format!("cancellation {id} was forwarded"),
                );
            }
            if let Some(execution) = execution
                && response_kind(attempt) == Some(ResponseKind::Cancelled)
            {
                let detail = format!("attempt {id} got Cancelled despite {execution:?}");
                sink.add(Rule::FalseCancelled, detail);
            }
        }
    }

    /// Checks one response against the upstream's log.
    fn check_attempt(&self, attempt: &Attempt, sink: &mut ViolationSink<'_>) {
        let AttemptResult::Response(response) = &attempt.result else {
            return;
        };
        let Some(kind) = classify(response) else {
            return sink.add(
                Rule::InvalidResponse,
                format!("attempt {} got {response:?}", attempt.id),
            );
        };
        let denies_execution = match kind {
            ResponseKind::Unavailable
            | ResponseKind::Unreachable
            | ResponseKind::Mismatch
            | ResponseKind::Replayed
            | ResponseKind::Cancelled
            | ResponseKind::Released => true,
            // A 409 describes an earlier attempt. Other statuses describe this one.
            ResponseKind::InProgress | ResponseKind::Unknown | ResponseKind::NotStored => {
                response.status == 409
            }
            ResponseKind::Executed
            | ResponseKind::Unrecorded
            | ResponseKind::ForwardedUnknown
            | ResponseKind::Truncated => false,
        };
        if denies_execution && self.upstream.executed_by(attempt.id) {
            sink.add(
                Rule::FalseNotExecuted,
                format!("attempt {} was executed but got {kind:?}", attempt.id),
            );
        }
        match kind {
            ResponseKind::NotStored
                if self.upstream.executions_of(sink.operation).next().is_none() =>
            {
                sink.add(
                    Rule::PhantomExecution,
                    format!(
                        "attempt {} got {kind:?}, but nothing was executed",
                        attempt.id
                    ),
                );
            }
            ResponseKind::Mismatch => {
                let other = self
                    .attempts
                    .iter()
                    .any(|other| other.variant != attempt.variant && other.sent < attempt.ended);
                if !other {
                    sink.add(
                        Rule::FalseMismatch,
                        format!("attempt {} has no conflicting request", attempt.id),
                    );
                }
            }
            ResponseKind::Executed
            | ResponseKind::Replayed
            | ResponseKind::Unrecorded
            | ResponseKind::Released
            | ResponseKind::ForwardedUnknown => {
                self.check_content(attempt, response, kind, sink);
            }
            ResponseKind::NotStored
            | ResponseKind::Truncated
            | ResponseKind::Unknown
            | ResponseKind::InProgress
            | ResponseKind::Unavailable
            | ResponseKind::Cancelled
            | ResponseKind::Unreachable => {}
        }
    }

    /// Checks that an upstream response belongs to this request and is unmodified.
    fn check_content(
        &self,
        attempt: &Attempt,
        response: &ResponseSummary,
        kind: ResponseKind,
        sink: &mut ViolationSink<'_>,
    ) {
        let id = attempt.id;
        let Some(receipt) = response.receipt else {
            return sink.add(
                Rule::InvalidResponse,
                format!("attempt {id} got {response:?} without a receipt"),
            );
        };
        if receipt.operation != attempt.operation || receipt.variant != attempt.variant {
            return sink.add(
                Rule::ForeignResponse,
                format!("attempt {id} (variant {}) got {receipt:?}", attempt.variant),
            );
        }
        let Some(request) = self.upstream.by_serial.get(&receipt.serial) else {
            return sink.add(
                Rule::PhantomExecution,
                format!("attempt {id} got {receipt:?}, which the upstream never issued"),
            );
        };
        if request.operation != attempt.operation || request.variant != attempt.variant {
            return sink.add(
                Rule::ForeignResponse,
                format!("attempt {id} got the response to {request:?}"),
            );
        }
        let Some(reply) = request.response else {
            return sink.add(
                Rule::PhantomExecution,
                format!("attempt {id} got a response, but none was sent for {request:?}"),
            );
        };
        if reply.digest != response.digest {
            sink.add(
                Rule::DifferentResponse,
                format!("attempt {id} got {response:?}, but the upstream sent {reply:?}"),
            );
        }
        let is_consistent = match kind {
            ResponseKind::Executed => {
                reply.class == OutcomeClass::Store && request.executed && request.attempt_id == id
            }
            ResponseKind::Replayed => reply.class == OutcomeClass::Store && request.executed,
            ResponseKind::Released => {
                reply.class == OutcomeClass::Release && request.attempt_id == id
            }
            ResponseKind::ForwardedUnknown => {
                reply.class == OutcomeClass::Unknown && request.attempt_id == id
            }
            ResponseKind::Unrecorded => {
                reply.class != OutcomeClass::Unknown && request.attempt_id == id
            }
            ResponseKind::NotStored
            | ResponseKind::Truncated
            | ResponseKind::Unknown
            | ResponseKind::InProgress
            | ResponseKind::Mismatch
            | ResponseKind::Unavailable
            | ResponseKind::Cancelled
            | ResponseKind::Unreachable => true,
        };
        if !is_consistent {
            sink.add(
                Rule::PhantomExecution,
                format!("attempt {id} got {kind:?} for {request:?}"),
            );
        }
    }

    /// Checks that all responses that report an execution are identical.
    fn check_responses_equal(&self, sink: &mut ViolationSink<'_>) {
        let mut first: Option<(&Attempt, u64)> = None;
        for attempt in self.attempts {
            let AttemptResult::Response(response) = &attempt.result else {
                continue;
            };
            let (Some(kind), Some(receipt)) = (classify(response), response.receipt) else {
                continue;
            };
            let executed = || {
                self.upstream
                    .by_serial
                    .get(&receipt.serial)
                    .is_some_and(|request| request.executed)
            };
            let counts = match kind {
                ResponseKind::Executed | ResponseKind::Replayed => true,
                ResponseKind::Unrecorded => self.expectations.at_most_once && executed(),
                ResponseKind::Released
                | ResponseKind::ForwardedUnknown
                | ResponseKind::NotStored
                | ResponseKind::Truncated
                | ResponseKind::Unknown
                | ResponseKind::InProgress
                | ResponseKind::Mismatch
                | ResponseKind::Unavailable
                | ResponseKind::Cancelled
                | ResponseKind::Unreachable => false,
            };
            if !counts {
                continue;
            }
            match first {
                None => first = Some((attempt, response.digest)),
                Some((_, digest)) if digest == response.digest => {}
                Some((other, _)) => {
                    sink.add(
                        Rule::DifferentResponse,
                        format!(
                            "attempts {} and {} got different responses",
                            other.id, attempt.id
                        ),
                    );
                }
            }
        }
    }

    /// Checks that once a response shows the outcome to be stored, all later attempts are
    /// consistent with it.
    fn check_record_persists(&self, sink: &mut ViolationSink<'_>) {
        let proofs = self.attempts.iter().filter_map(|attempt| {
            let AttemptResult::Response(response) = &attempt.result else {
                return None;
            };
            // `NotStored` has status 502 for the original request and 409 for a retry.
            let is_original = matches!(classify(response)?, ResponseKind::Executed)
                || (response.status == 502 && classify(response)? == ResponseKind::NotStored);
            let is_replay = self.expectations.replays_are_durable
                && matches!(
                    classify(response)?,
                    ResponseKind::Replayed | ResponseKind::NotStored
                );
            (is_original || is_replay).then_some(*attempt)
        });
        let Some(proof) = proofs.min_by_key(|attempt| attempt.ended) else {
            return;
        };
        let storable = self
            .upstream
            .executions_of(sink.operation)
            .all(|request| request.response.is_some_and(|reply| reply.storable));
        for attempt in self
            .attempts
            .iter()
            .filter(|attempt| attempt.sent > proof.ended)
        {
            let AttemptResult::Response(response) = &attempt.result else {
                continue;
            };
            let Some(kind) = classify(response) else {
                continue;
            };
            let is_consistent = match kind {
                ResponseKind::Unavailable => true,
                ResponseKind::Replayed => storable && attempt.variant == proof.variant,
                ResponseKind::NotStored => !storable && attempt.variant == proof.variant,
                ResponseKind::Mismatch => attempt.variant != proof.variant,
                ResponseKind::Executed
                | ResponseKind::Unrecorded
                | ResponseKind::Released
                | ResponseKind::ForwardedUnknown
                | ResponseKind::Truncated
                | ResponseKind::Unknown
                | ResponseKind::InProgress
                | ResponseKind::Cancelled
                | ResponseKind::Unreachable => false,
            };
            if !is_consistent {
                let detail = format!(
                    "attempt {} saw a stored outcome (storable: {storable}), but attempt {} got \
                     {kind:?}",
                    proof.id, attempt.id
                );
                sink.add(Rule::LostRecord, detail);
            }
        }
    }

    /// Checks that the key gets a final response in time after recovery. A 503 restarts the
    /// deadline, because a stall of the test machine also stalls the store.
    fn check_settled(&self, sink: &mut ViolationSink<'_>) {
        let is_settled = |attempt: &Attempt| {
            let unsettled = matches!(
                response_kind(attempt),
                Some(
                    ResponseKind::InProgress
                        | ResponseKind::Unavailable
                        | ResponseKind::Unreachable
                )
            );
            matches!(attempt.result, AttemptResult::Response(_)) && !unsettled
        };
        let outages = || {
            self.attempts
                .iter()
                .filter(|attempt| response_kind(attempt) == Some(ResponseKind::Unavailable))
                .map(|attempt| attempt.sent)
        };
        let last = self.attempts.iter().map(|attempt| attempt.sent).max();
        for attempt in self.attempts.iter().filter(|attempt| !is_settled(attempt)) {
            // Only an earlier 503 extends the deadline, and never for the last attempt. Otherwise a
            // permanent outage would pass.
            let last_outage = outages()
                .filter(|&at| at <= attempt.sent && Some(attempt.sent) != last)
                .max();
            let since = last_outage
                .unwrap_or_default()
                .max(self.expectations.recovered_at);
            if attempt.sent > since + self.expectations.settle_within {
                sink.add(
                    Rule::Unsettled,
                    format!(
                        "attempt {} at {:?} ended in {:?}",
                        attempt.id, attempt.sent, attempt.result
                    ),
                );
            }
        }
    }
}
