//! The events recorded by clients and the upstream. They are the checker's only input.

use std::{
    collections::hash_map::DefaultHasher,
    fmt,
    hash::{Hash, Hasher},
    time::Duration,
};

/// The time since the start of the run, on a clock shared by all threads.
pub(crate) type Timestamp = Duration;

/// A caller and an idempotency key. Each operation must execute at most once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Operation {
    pub(crate) caller: u32,
    pub(crate) key: u64,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "caller {} key {}", self.caller, self.key)
    }
}

/// A client request and its result.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    /// Unique within a run. Sent to the upstream in a header that is not fingerprinted.
    pub(crate) id: u64,
    pub(crate) operation: Operation,
    /// Selects the request body. 0 is the original, and other values reuse the key with a different
    /// body.
    pub(crate) variant: u8,
    pub(crate) proxy: usize,
    /// Whether the request has `Idempotency-Cancel`.
    pub(crate) is_cancellation: bool,
    /// Taken before the first byte is written.
    pub(crate) sent: Timestamp,
    /// Taken after the last byte is read or the attempt fails.
    pub(crate) ended: Timestamp,
    pub(crate) result: AttemptResult,
}

/// The result of an attempt, as observed by the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AttemptResult {
    Response(ResponseSummary),
    Failed(Failure),
}

/// The reason an attempt got no complete response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The connection was refused.
    Refused,
    /// The connection closed before the response was complete.
    ConnectionLost,
    /// The client disconnected on purpose.
    Abandoned,
    /// The client's timeout elapsed.
    TimedOut,
}

/// The parts of a complete response that the checker needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ResponseSummary {
    pub(crate) status: u16,
    pub(crate) idempotency_status: IdempotencyStatus,
    /// The problem type if the proxy generated the response, otherwise empty.
    pub(crate) problem_type: String,
    /// Whether the replay header is set.
    pub(crate) replayed: bool,
    /// Parsed from the body of an upstream response.
    pub(crate) receipt: Option<Receipt>,
    /// See [`digest`].
    pub(crate) digest: u64,
}

/// The value of the `Idempotency-Status` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum IdempotencyStatus {
    Executed,
    Replayed,
    InProgress,
    Mismatch,
    Unknown,
    Unrecorded,
    Unprotected,
    Released,
    NotExecuted,
    Cancelled,
    /// The header is absent or has an unrecognized value.
    Missing,
}

impl IdempotencyStatus {
    pub(crate) fn parse(value: &str) -> Self {
        match value {
            "executed" => Self::Executed,
            "replayed" => Self::Replayed,
            "in-progress" => Self::InProgress,
            "mismatch" => Self::Mismatch,
            "unknown" => Self::Unknown,
            "unrecorded" => Self::Unrecorded,
            "unprotected" => Self::Unprotected,
            "released" => Self::Released,
            "not-executed" => Self::NotExecuted,
            "cancelled" => Self::Cancelled,
            _ => Self::Missing,
        }
    }
}

/// The body of an upstream response, identifying the request that produced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Receipt {
    /// The [`UpstreamRequest::serial`] of that request.
    pub(crate) serial: u64,
    pub(crate) operation: Operation,
    pub(crate) variant: u8,
}

/// A request as recorded by the upstream.
#[derive(Clone, Debug)]
pub(crate) struct UpstreamRequest {
    /// Unique within a run, and included in the response.
    pub(crate) serial: u64,
    pub(crate) attempt_id: u64,
    pub(crate) operation: Operation,
    pub(crate) variant: u8,
    pub(crate) at: Timestamp,
    /// Whether the side effect happened.
    pub(crate) executed: bool,
    /// `None` if the upstream sent no valid response head.
    pub(crate) response: Option<UpstreamResponse>,
}

/// A response as sent by the upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UpstreamResponse {
    pub(crate) status: u16,
    pub(crate) class: OutcomeClass,
    /// Whether the response is complete and small enough to store.
    pub(crate) storable: bool,
    pub(crate) digest: u64,
}

/// How the proxy should treat the status code: store the response, release the key, or record an
/// unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutcomeClass {
    Store,
    Release,
    Unknown,
}

/// Hashes the parts of a response that a replay must reproduce: the status, `REPLAYED_HEADERS` and
/// the body.
pub(crate) fn digest<'a>(
    status: u16,
    headers: impl Iterator<Item = (&'a str, &'a str)>,
    body: &[u8],
) -> u64 {
    let mut hasher = DefaultHasher::new();
    status.hash(&mut hasher);
    for (name, value) in headers {
        let name = name.to_ascii_lowercase();
        if REPLAYED_HEADERS.contains(&name.as_str()) {
            (name, value).hash(&mut hasher);
        }
    }
    body.hash(&mut hasher);
    hasher.finish()
}

/// The upstream's headers that a replay must reproduce, in the order they were sent.
const REPLAYED_HEADERS: [&str; 4] = ["content-type", "x-serial", "x-twice", "location"];
