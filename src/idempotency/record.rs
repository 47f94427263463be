//! The idempotency record, its three states, and the claim that creates it.
//!
//! See [`swap`](super::swap) for the allowed transitions and [`codec`](super::codec) for the storage format.

use std::{fmt, sync::Arc, time::Duration};

use http::StatusCode;

use super::{decide::Settlement, fingerprint::Fingerprint, response::StoredResponse, scope::RecordId, swap::Write};

/// A time on the store's clock, from a store-specific epoch. Leases and retention expire by this clock only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct StoreTime(pub Duration);

impl StoreTime {
    /// Returns the time elapsed since `earlier`, or zero if the clock went backwards.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

/// Wall-clock time in milliseconds since the Unix epoch. Used for display and `Retry-After`, never for safety.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct WallMillis(pub u64);

impl WallMillis {
    /// Returns the time elapsed since `earlier`, or zero if the clock went backwards.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

/// A random fencing token that identifies one claim. Every change to an existing record must present its token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClaimToken(pub [u8; 16]);

impl fmt::Debug for ClaimToken {
    /// Shows the first four bytes, which is enough to distinguish claims in a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, ..] = self.0;
        write!(f, "token:{a:02x}{b:02x}{c:02x}{d:02x}")
    }
}

/// A hash of the caller's full credentials. Two unverified JWTs for the same subject produce the same record ID but
/// different tags.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct CallerTag(pub [u8; 32]);

impl fmt::Debug for CallerTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CallerTag(…)")
    }
}

/// The configured name of a route. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RouteName(pub Arc<str>);

impl RouteName {
    /// The route name for requests that match no `[[route]]` and use `[defaults]`.
    pub const DEFAULTS: &'static str = "_defaults";
}

impl From<&str> for RouteName {
    fn from(name: &str) -> Self {
        Self(name.into())
    }
}

impl fmt::Display for RouteName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The stored state of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The claim's token. It is retained in every state, so that the holder can still store a late outcome.
    pub token: ClaimToken,
    /// The fingerprint of the request.
    pub fingerprint: Fingerprint,
    /// The hash of the credentials that the request carried.
    pub caller: CallerTag,
    /// How long the claim stays valid without renewal. Readers use this value, regardless of their own configuration.
    pub lease: Duration,
    /// How long the record is stored after its last write, also regardless of the reader's configuration.
    pub retention: Duration,
    /// When the request arrived, by the claim holder's wall clock.
    pub started_at: WallMillis,
    /// The route that the request matched.
    pub route: RouteName,
    /// The state of the operation.
    pub state: State,
}

/// The state of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// An instance is executing the request and renewing its lease.
    Claimed,
    /// The request was executed and produced this response.
    Completed(StoredResponse),
    /// The upstream may have executed the request. The claim holder, a probe or an operator can resolve this state.
    Unknown {
        /// Why the outcome is unknown.
        reason: UnknownReason,
        /// An inconclusive upstream response, such as a 502, stored for the operator to inspect.
        response: Option<StoredResponse>,
    },
}

/// Why the outcome of an operation is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum UnknownReason {
    /// The request was at least partly sent, and no complete response arrived.
    ResponseLost,
    /// `max_execution` elapsed before the upstream responded.
    UpstreamTimeout,
    /// The response status does not show whether the request was executed.
    UpstreamStatus(StatusCode),
    /// The claim holder stopped renewing its lease because it crashed, hung or could not reach the store.
    LeaseExpired,
    /// The proxy shut down before the upstream responded.
    Shutdown,
    /// The execution task failed because of a bug in oncegate.
    InternalError,
}

impl UnknownReason {
    /// Returns the name used in logs, metrics and the admin API.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::ResponseLost => "response_lost",
            Self::UpstreamTimeout => "upstream_timeout",
            Self::UpstreamStatus(_) => "upstream_status",
            Self::LeaseExpired => "lease_expired",
            Self::Shutdown => "shutdown",
            Self::InternalError => "internal_error",
        }
    }
}

/// A record and the time since it was last written or renewed, by the store's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRecord {
    /// The record.
    pub record: Record,
    /// Time since the last write or renewal.
    pub idle: Duration,
}

impl StoredRecord {
    /// Returns whether the record is marked `Unknown`, or is a claim with an expired lease.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        self.record.is_outcome_unknown_after(self.idle)
    }

    /// Returns whether the record's retention may have ended, given the time `elapsed` since it was read.
    #[must_use]
    pub fn may_have_expired(&self, elapsed: Duration) -> bool {
        /// Allows for drift between the local clock and the store's clock.
        const TOLERANCE: Duration = Duration::from_secs(1);
        self.idle.saturating_add(elapsed).saturating_add(TOLERANCE) >= self.record.retention
    }

    /// Returns how long the outcome has been unknown. See [`Record::unknown_for`].
    #[must_use]
    pub fn unknown_for(&self) -> Option<Duration> {
        self.record.unknown_for(self.idle)
    }
}

impl Record {
    /// Returns whether the outcome is unknown, given the time `idle` since the last write. A lease expires when `idle`
    /// is strictly greater than its duration.
    #[must_use]
    pub fn is_outcome_unknown_after(&self, idle: Duration) -> bool {
        match self.state {
            State::Claimed => idle > self.lease,
            State::Completed(_) => false,
            State::Unknown { .. } => true,
        }
    }

    /// Returns the time since the record was marked unknown or its lease expired, or `None` if neither has happened.
    #[must_use]
    pub fn unknown_for(&self, idle: Duration) -> Option<Duration> {
        let since = match self.state {
            State::Claimed => self.lease,
            State::Completed(_) | State::Unknown { .. } => Duration::ZERO,
        };
        self.is_outcome_unknown_after(idle).then(|| idle.saturating_sub(since))
    }
}

/// The data needed to claim a key for a request. Each claim attempt adds its own token to form a [`Claim`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimRequest {
    /// See [`Claim::id`].
    pub id: RecordId,
    /// See [`Claim::fingerprint`].
    pub fingerprint: Fingerprint,
    /// See [`Claim::caller`].
    pub caller: CallerTag,
    /// See [`Claim::route`].
    pub route: RouteName,
    /// See [`Claim::started_at`].
    pub started_at: WallMillis,
    /// See [`Record::lease`].
    pub lease: Duration,
    /// See [`Record::retention`].
    pub retention: Duration,
}

impl ClaimRequest {
    /// Creates a claim attempt. `token` must never have been used before. See also [`Claim::previous`].
    #[must_use]
    pub fn to_claim(&self, token: ClaimToken, previous: Option<Box<Record>>) -> Claim {
        let Self { id, fingerprint, caller, ref route, started_at, lease, retention } = *self;
        Claim { id, token, fingerprint, caller, route: route.clone(), started_at, lease, retention, previous }
    }
}

/// One attempt to claim a key. It builds every write for that claim, from acquisition to the final outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The ID of the record to claim.
    pub id: RecordId,
    /// The fencing token of this attempt.
    pub token: ClaimToken,
    /// The fingerprint of the request.
    pub fingerprint: Fingerprint,
    /// The hash of the credentials that the request carried.
    pub caller: CallerTag,
    /// The route that the request matched.
    pub route: RouteName,
    /// When the request arrived.
    pub started_at: WallMillis,
    /// See [`Record::lease`].
    pub lease: Duration,
    /// See [`Record::retention`].
    pub retention: Duration,
    /// The record that this claim takes over, which is restored if the claim is released. `None` if there was no
    /// record, or if the earlier request is known not to have executed.
    pub previous: Option<Box<Record>>,
}

impl Claim {
    /// Returns this claim's record in `state`.
    #[must_use]
    pub fn record(&self, state: State) -> Record {
        Record {
            token: self.token,
            fingerprint: self.fingerprint,
            caller: self.caller,
            lease: self.lease,
            retention: self.retention,
            started_at: self.started_at,
            route: self.route.clone(),
            state,
        }
    }

    /// Returns the write that acquires the claim.
    #[must_use]
    pub fn acquire(&self) -> Write {
        Write::Claim(self.record(State::Claimed))
    }

    /// Returns the write that renews the lease.
    #[must_use]
    pub fn renew(&self) -> Write {
        Write::Renew(self.record(State::Claimed))
    }

    /// Returns the write that applies `settlement`.
    #[must_use]
    pub fn settle(&self, settlement: Settlement) -> Write {
        match settlement {
            Settlement::Complete(response) => Write::Complete(self.record(State::Completed(response))),
            Settlement::Release => self.release(),
            Settlement::Unknown { reason, response } => {
                Write::MarkUnknown(self.record(State::Unknown { reason, response }))
            }
        }
    }

    /// Returns the write that releases a claim whose request was not executed. After a takeover it restores the
    /// previous record, whose outcome is still unknown.
    #[must_use]
    pub fn release(&self) -> Write {
        match &self.previous {
            None => Write::Delete,
            Some(previous) => Write::Restore(previous.to_unknown()),
        }
    }
}

impl Record {
    /// Returns whether an outcome was stored, so that the record remains until it expires or an operator releases it.
    ///
    /// This is false for a claim, even after its lease expires: the holder may still find that the request was not
    /// sent, and delete the record.
    #[must_use]
    pub fn has_recorded_outcome(&self) -> bool {
        match self.state {
            State::Claimed | State::Unknown { reason: UnknownReason::LeaseExpired, .. } => false,
            State::Completed(_)
            | State::Unknown {
                reason:
                    UnknownReason::ResponseLost
                    | UnknownReason::UpstreamTimeout
                    | UnknownReason::UpstreamStatus(_)
                    | UnknownReason::Shutdown
                    | UnknownReason::InternalError,
                ..
            } => true,
        }
    }

    /// Returns a copy marked unknown with [`UnknownReason::LeaseExpired`].
    #[must_use]
    pub fn with_lease_expired(&self) -> Self {
        Self { state: State::Unknown { reason: UnknownReason::LeaseExpired, response: None }, ..self.clone() }
    }

    /// Returns a copy in which the `Claimed` state is replaced by `Unknown`.
    fn to_unknown(&self) -> Self {
        match self.state {
            State::Claimed => self.with_lease_expired(),
            State::Completed(_) | State::Unknown { .. } => self.clone(),
        }
    }

    /// Returns a copy completed with a `response` from an operator or probe.
    ///
    /// `token` comes from [`ClaimToken::for_resolver`]. Changing the token makes a late outcome from the original
    /// holder conflict, so that it can be compared with the resolution.
    #[must_use]
    pub fn resolved(&self, token: ClaimToken, response: StoredResponse) -> Self {
        Self { token, state: State::Completed(response), ..self.clone() }
    }
}
