//! Enums that define the values of metric labels.

use http::StatusCode;
use oncegate_core::idempotency::Overload;
use strum::{IntoStaticStr, VariantArray};

/// How an unknown outcome was resolved (label `by`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum ResolvedBy {
    /// By a probe request to the upstream.
    Probe,
    /// By a retry on a route with `unknown = "retry"`.
    Retry,
    /// By an operator, through the admin API.
    Operator,
}

/// The result of a probe's verification on an operation that has just succeeded (label `verdict`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum ProbeVerdict {
    /// The probe found it.
    Executed,
    /// The probe missed it.
    NotExecuted,
    /// The probe failed or proved nothing.
    Inconclusive,
}

/// The status class of an upstream response (label `code_class`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum CodeClass {
    /// 1xx (a protocol upgrade)
    #[strum(serialize = "1xx")]
    Informational,
    /// 2xx
    #[strum(serialize = "2xx")]
    Successful,
    /// 3xx
    #[strum(serialize = "3xx")]
    Redirection,
    /// 4xx
    #[strum(serialize = "4xx")]
    ClientError,
    /// 5xx
    #[strum(serialize = "5xx")]
    ServerError,
    /// A status code above 599.
    Other,
    /// No response was received.
    None,
}

impl From<Option<StatusCode>> for CodeClass {
    fn from(status: Option<StatusCode>) -> Self {
        match status.map(|status| status.as_u16() / 100) {
            Some(1) => Self::Informational,
            Some(2) => Self::Successful,
            Some(3) => Self::Redirection,
            Some(4) => Self::ClientError,
            Some(5) => Self::ServerError,
            Some(_) => Self::Other,
            None => Self::None,
        }
    }
}

/// The point at which an upstream request failed (label `phase`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum UpstreamPhase {
    /// No connection could be established.
    Connect,
    /// Connected, but no bytes were written, or the upstream refused the HTTP/2 stream.
    Unsent,
    /// Only part of the request head was written. A request whose whole head was written fails in a
    /// later phase.
    Sent,
    /// The request was sent, but no response headers arrived.
    Headers,
    /// The response body was incomplete.
    Body,
}

/// A store operation (label `op`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum StoreOp {
    /// Claims a key that has no record.
    Claim,
    /// Claims a key whose previous request has an unknown outcome.
    Takeover,
    /// Renews a lease.
    Renew,
    /// Stores a response.
    Complete,
    /// Marks an outcome as unknown.
    MarkUnknown,
    /// Deletes a record.
    Release,
    /// Reads a record.
    Get,
    /// Lists records.
    List,
    /// Polls for data loss and low capacity, once per second.
    Health,
    /// Checks that the store is reachable.
    Ping,
}

/// Why a store operation failed (label `kind`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum StoreErrorKind {
    /// The command was never sent to the store.
    NotSent,
    /// The store rejected the command.
    Refused,
    /// The store accepts no more writes until the process restarts.
    Frozen,
    /// The store is temporarily not accepting new idempotency keys.
    Suspended,
    /// Too many operations are queued for the store.
    Busy,
    /// No reply arrived, so a write may or may not have been applied.
    Indeterminate,
    /// The record cannot be decoded.
    Corrupt,
    /// The stored response does not fit in the available `limits.body_memory`.
    MemoryLimit,
}

/// The limit that caused a request to be rejected (label `limit`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Limit {
    /// `limits.body_memory`
    BodyMemory,
    /// `upstream.max_connections`
    UpstreamConnections,
    /// `max_executions`
    #[strum(serialize = "max_executions")]
    Executions,
    /// `limits.new_keys_per_caller`
    #[strum(serialize = "new_keys_per_caller")]
    NewKeys,
    /// On every attempt to claim the key, too much of the lease elapsed before the request could be
    /// sent. Not configurable.
    StaleClaims,
    /// A client left while its request waited for long matches of patterns. Not configurable.
    LongMatches,
    /// `limits.waiters`, `limits.waiters_per_key`
    Waiters,
    /// The rest of the store is reserved for configured routes.
    StoreSpace,
    /// A large response was not stored because the store is short of space, so its retries are
    /// rejected.
    StoredResponse,
    /// A response that was waiting for its client was aborted to stay within `limits.body_memory`.
    UnreadResponse,
}

impl From<Overload> for Limit {
    fn from(overload: Overload) -> Self {
        match overload {
            Overload::BodyMemory => Self::BodyMemory,
            Overload::UpstreamConnections => Self::UpstreamConnections,
            Overload::Executions => Self::Executions,
            Overload::StoreSpace => Self::StoreSpace,
            Overload::NewKeys => Self::NewKeys,
            Overload::StaleClaims => Self::StaleClaims,
            Overload::LongMatches => Self::LongMatches,
        }
    }
}

#[cfg(test)]
mod tests {
    use oncegate_core::idempotency::record::UnknownReasonKind;

    use super::*;

    fn assert_unique<L: VariantArray + Copy + Into<&'static str>>() {
        let mut seen = std::collections::BTreeSet::new();
        for value in L::VARIANTS.iter().map(|&variant| variant.into()) {
            assert!(seen.insert(value), "{value} is used twice");
        }
    }

    #[test]
    fn label_values_are_unique() {
        assert_unique::<UnknownReasonKind>();
        assert_unique::<ResolvedBy>();
        assert_unique::<CodeClass>();
        assert_unique::<UpstreamPhase>();
        assert_unique::<StoreOp>();
        assert_unique::<StoreErrorKind>();
        assert_unique::<Limit>();
    }
}
