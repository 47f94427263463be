//! Enums that define the values of metric labels.
//!
//! Conversions from the core types use exhaustive matches, so a new `Rejection` or `UnknownReason` variant fails to
//! compile until it has a label value.

use std::marker::PhantomData;

use http::StatusCode;

use crate::idempotency::{Rejection, UnknownReason, rejection::Overload};

/// An enum whose variants are the values of a label.
pub(super) trait LabelValue: Copy + 'static {
    /// All variants, in order.
    const ALL: &'static [Self];

    /// Returns the label value.
    fn as_str(self) -> &'static str;

    /// Returns the position in [`LabelValue::ALL`].
    fn index(self) -> usize;
}

/// One metric `M` for each value of label `L`.
#[derive(Debug)]
pub(super) struct PerLabel<L, M>(Vec<M>, PhantomData<L>);

impl<L: LabelValue, M> PerLabel<L, M> {
    pub(super) fn new(make: impl FnMut(&L) -> M) -> Self {
        Self(L::ALL.iter().map(make).collect(), PhantomData)
    }

    pub(super) fn get(&self, label: L) -> &M {
        &self.0[label.index()]
    }
}

macro_rules! label_enum {
    ($(#[$doc:meta])* $name:ident { $($(#[$line:meta])* $variant:ident = $value:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name { $($(#[$line])* $variant,)+ }

        impl LabelValue for $name {
            const ALL: &'static [Self] = &[$(Self::$variant,)+];

            fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $value,)+ }
            }

            fn index(self) -> usize {
                self as usize
            }
        }
    };
}

label_enum! {
    /// How a request was handled (label `outcome`).
    Outcome {
        /// The request claimed its key and was sent to the upstream, regardless of the result.
        Executed = "executed",
        /// Served from the stored response.
        Replayed = "replayed",
        /// Served from the stored response after waiting for the original request.
        Waited = "waited",
        /// The original request is still in progress (409).
        Conflict = "conflict",
        /// The key was reused with a different request (422).
        Mismatch = "mismatch",
        /// The original request's outcome is unknown (409).
        UnknownBlocked = "unknown_blocked",
        /// The original request executed, but its response was not stored (409).
        NotStored = "not_stored",
        /// The key was first used with a different JWT for the same subject (409).
        CallerChanged = "caller_changed",
        /// A required key is missing (400).
        KeyMissing = "key_missing",
        /// The key, the credentials or the HTTP message is invalid (usually 400 or 401).
        Invalid = "invalid",
        /// Forwarded unprotected, because the store was down.
        Bypassed = "bypassed",
        /// A replay that `replay.authorize` did not allow.
        Denied = "denied",
        /// Forwarded without idempotency protection, for example because the request had no key.
        Passthrough = "passthrough",
        /// A concurrency, rate or memory limit was reached (503).
        RejectedOverload = "rejected_overload",
        /// The store is unavailable (503).
        RejectedStore = "rejected_store",
        /// The JWT signing keys are unavailable (503).
        RejectedIdentity = "rejected_identity",
        /// The request body was too large (413) or arrived too slowly (408).
        RejectedLimit = "rejected_limit",
        /// The upstream was unreachable, so the request was not executed (502).
        Unreachable = "unreachable",
        /// The instance is shutting down (503).
        Draining = "draining",
        /// The client disconnected before the response. A protected request that was already sent upstream keeps
        /// running.
        Abandoned = "abandoned",
    }
}

impl Outcome {
    /// Returns the outcome for a rejected request.
    #[must_use]
    pub fn from_rejection(rejection: &Rejection) -> Self {
        match rejection {
            Rejection::KeyMissing => Self::KeyMissing,
            Rejection::KeyInvalid(_)
            | Rejection::CallerUnknown
            | Rejection::CallerUnverified(_)
            | Rejection::RequestInvalid(_) => Self::Invalid,
            Rejection::IdentityUnavailable => Self::RejectedIdentity,
            Rejection::CallerChanged => Self::CallerChanged,
            Rejection::RequestTimeout | Rejection::RequestTooLarge { .. } => Self::RejectedLimit,
            Rejection::KeyReused => Self::Mismatch,
            Rejection::InProgress { .. } => Self::Conflict,
            Rejection::OutcomeUnknown { .. } => Self::UnknownBlocked,
            Rejection::ResponseNotStored { .. } => Self::NotStored,
            Rejection::StoreUnavailable => Self::RejectedStore,
            Rejection::Overloaded(_) => Self::RejectedOverload,
            Rejection::Draining => Self::Draining,
        }
    }

    /// Returns whether the request was a duplicate that would have reached the upstream without oncegate.
    #[must_use]
    pub fn is_prevented_duplicate(self) -> bool {
        match self {
            Self::Replayed
            | Self::Waited
            | Self::Conflict
            | Self::UnknownBlocked
            | Self::NotStored
            | Self::CallerChanged => true,
            Self::Executed
            | Self::Mismatch
            | Self::KeyMissing
            | Self::Invalid
            | Self::Denied
            | Self::Bypassed
            | Self::Passthrough
            | Self::RejectedOverload
            | Self::RejectedStore
            | Self::RejectedIdentity
            | Self::RejectedLimit
            | Self::Unreachable
            | Self::Draining
            | Self::Abandoned => false,
        }
    }
}

label_enum! {
    /// Why an outcome is unknown (label `reason`).
    UnknownReasonLabel {
        /// [`UnknownReason::ResponseLost`]
        ResponseLost = "response_lost",
        /// [`UnknownReason::UpstreamTimeout`]
        UpstreamTimeout = "upstream_timeout",
        /// [`UnknownReason::UpstreamStatus`]
        UpstreamStatus = "upstream_status",
        /// [`UnknownReason::LeaseExpired`]
        LeaseExpired = "lease_expired",
        /// [`UnknownReason::Shutdown`]
        Shutdown = "shutdown",
        /// [`UnknownReason::InternalError`]
        InternalError = "internal_error",
    }
}

impl From<UnknownReason> for UnknownReasonLabel {
    fn from(reason: UnknownReason) -> Self {
        match reason {
            UnknownReason::ResponseLost => Self::ResponseLost,
            UnknownReason::UpstreamTimeout => Self::UpstreamTimeout,
            UnknownReason::UpstreamStatus(_) => Self::UpstreamStatus,
            UnknownReason::LeaseExpired => Self::LeaseExpired,
            UnknownReason::Shutdown => Self::Shutdown,
            UnknownReason::InternalError => Self::InternalError,
        }
    }
}

label_enum! {
    /// How an unknown outcome was resolved (label `by`).
    ResolvedBy {
        /// By a probe request to the upstream.
        Probe = "probe",
        /// By a retry on a route with `unknown = "retry"`.
        Retry = "retry",
        /// By an operator, through the admin API.
        Operator = "operator",
    }
}

label_enum! {
    /// The status class of an upstream response (label `code_class`).
    CodeClass {
        /// 1xx (a protocol upgrade)
        Informational = "1xx",
        /// 2xx
        Successful = "2xx",
        /// 3xx
        Redirection = "3xx",
        /// 4xx
        ClientError = "4xx",
        /// 5xx
        ServerError = "5xx",
        /// A status code above 599.
        Other = "other",
        /// No response was received.
        None = "none",
    }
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

label_enum! {
    /// The point at which an upstream request failed (label `phase`).
    UpstreamPhase {
        /// No connection could be established.
        Connect = "connect",
        /// Connected, but no bytes were written.
        Unsent = "unsent",
        /// The request head was partly written.
        Sent = "sent",
        /// The request was sent, but no response headers arrived.
        Headers = "headers",
        /// The response body was incomplete.
        Body = "body",
    }
}

label_enum! {
    /// A store operation (label `op`).
    StoreOp {
        /// Claims a key that has no record.
        Claim = "claim",
        /// Claims a key whose previous request has an unknown outcome.
        Takeover = "takeover",
        /// Renews a lease.
        Renew = "renew",
        /// Stores a response.
        Complete = "complete",
        /// Marks an outcome as unknown.
        MarkUnknown = "mark_unknown",
        /// Deletes a record.
        Release = "release",
        /// Reads a record.
        Get = "get",
        /// Lists records.
        List = "list",
        /// Checks, once per second, that the settings that affect record IDs match those recorded in the store.
        CheckConfig = "config_check",
        /// Checks the store's health.
        Ping = "ping",
    }
}

label_enum! {
    /// Why a store operation failed (label `kind`).
    StoreErrorKind {
        /// The command was never sent to the store.
        NotSent = "not_sent",
        /// The store rejected the command.
        Refused = "refused",
        /// The store has stopped accepting writes.
        Frozen = "frozen",
        /// The store is temporarily not accepting new idempotency keys.
        Suspended = "suspended",
        /// Too many requests are already waiting to claim a key.
        Busy = "busy",
        /// No reply arrived, so a write may or may not have been applied.
        Indeterminate = "indeterminate",
        /// The record cannot be decoded.
        Corrupt = "corrupt",
        /// The stored response does not fit in the available `limits.body_memory`.
        MemoryLimit = "memory_limit",
    }
}

label_enum! {
    /// The purpose of a certificate that oncegate presents (label `certificate`).
    CertificateRole {
        /// The server certificate presented to clients.
        Listener = "server.tls",
        /// The client certificate presented to the upstream.
        Upstream = "upstream.tls",
        /// The client certificate presented to Redis.
        Store = "store.tls",
    }
}

label_enum! {
    /// The limit that caused a request to be rejected (label `limit`).
    Limit {
        /// `limits.body_memory`
        BodyMemory = "body_memory",
        /// `upstream.max_connections`
        UpstreamConnections = "upstream_connections",
        /// `max_executions`
        Executions = "max_executions",
        /// `limits.new_keys_per_caller`
        NewKeys = "new_keys_per_caller",
        /// On every attempt to claim the key, too much of the lease elapsed before the request could be sent. Not
        /// configurable.
        StaleClaims = "stale_claims",
        /// `limits.waiters`, `limits.waiters_per_key`
        Waiters = "waiters",
    }
}

impl CertificateRole {
    /// Returns the section that configures this certificate, such as `server.tls`.
    #[must_use]
    pub fn config_section(self) -> &'static str {
        self.as_str()
    }
}

impl From<Overload> for Limit {
    fn from(overload: Overload) -> Self {
        match overload {
            Overload::BodyMemory => Self::BodyMemory,
            Overload::UpstreamConnections => Self::UpstreamConnections,
            Overload::Executions => Self::Executions,
            Overload::NewKeys => Self::NewKeys,
            Overload::StaleClaims => Self::StaleClaims,
        }
    }
}

#[cfg(test)]
mod tests;
