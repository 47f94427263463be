//! The idempotency record, its three states, the types of its fields, and the summary that listings
//! show.
//!
//! A record's `idle` time is its age: the time since its last write, by the store's clock. Renewing
//! the lease is a write too. A claim whose `idle` exceeds its lease has an unknown outcome, even
//! while its stored state is still `Claimed`. Whoever finds such a claim may then *mark* it, by
//! storing the state `Unknown` with the reason `LeaseExpired`.
//!
//! See [`swap`](super::protocol::swap) for the allowed transitions and [`codec`] for the storage
//! format.

pub mod codec;
pub mod details;
pub mod reference;
pub mod response;

use std::{sync::Arc, time::Duration};

use http::StatusCode;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use self::{
    details::{AttemptHeaders, AttemptSender, Predecessors, RequestDetails},
    response::StoredResponse,
};
use super::identity::{
    caller::CallerTag,
    fingerprint::Fingerprint,
    other_headers::{HeaderHash, OtherHeaders},
    stamp::Stamp,
};

/// A time on the store's clock, measured from a store-specific starting point. Leases and retention
/// expire by this clock only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct StoreTime(pub Duration);

impl StoreTime {
    /// Returns the time elapsed since `earlier`, or zero if the clock went backwards.
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

/// Wall-clock time in milliseconds since the Unix epoch. Leases and expiry never depend on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct WallMillis(pub u64);

impl WallMillis {
    /// Parses a time with any offset (RFC 3339 §5.6), or returns `None` if `text` is not one. A
    /// time before 1970 is clamped.
    pub fn from_rfc3339(text: &str) -> Option<Self> {
        let time = OffsetDateTime::parse(text, &Rfc3339).ok()?;
        let millis = time.unix_timestamp_nanos() / 1_000_000;
        Some(Self(u64::try_from(millis).unwrap_or(0)))
    }

    /// Returns the time that is `duration` earlier, but not before 1970.
    #[must_use]
    pub fn before(self, duration: Duration) -> Self {
        let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Self(self.0.saturating_sub(millis))
    }

    /// Returns the time elapsed since `earlier`, or zero if the clock went backwards.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

/// Who resolved a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::Display)]
pub enum Resolver {
    /// An operator, through the admin API.
    #[strum(serialize = "an operator")]
    Operator,
    /// A probe of the upstream.
    #[strum(serialize = "a probe")]
    Probe,
}

impl Resolver {
    /// Returns the prefix that marks this resolver's tokens. A random token matches it with
    /// probability 2^-32, so a match never lets a request execute. At worst, it lets an operator
    /// replace the API's response.
    fn token_prefix(self) -> [u8; 4] {
        match self {
            Self::Operator => *b"oper",
            Self::Probe => *b"prob",
        }
    }
}

/// A random fencing token that identifies one claim. Every change to an existing record must
/// present its token. `Debug` shows the first four bytes, which is enough to distinguish claims in
/// a log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
#[debug("token:{}", hex::encode(&_0[..4]))]
pub struct ClaimToken(pub [u8; 16]);

impl ClaimToken {
    /// Returns the token that replaces the claim's when `resolver` completes a record. Its first
    /// four bytes name the resolver, and `random` makes it unique.
    pub fn for_resolver(resolver: Resolver, random: [u8; 12]) -> Self {
        let prefix = resolver.token_prefix();

        let mut token = [0; 16];
        token[..prefix.len()].copy_from_slice(&prefix);
        token[prefix.len()..].copy_from_slice(&random);
        Self(token)
    }

    /// Returns the resolver, if the token was created by [`for_resolver`](Self::for_resolver).
    pub fn resolver(self) -> Option<Resolver> {
        [Resolver::Operator, Resolver::Probe]
            .into_iter()
            .find(|resolver| self.0.starts_with(&resolver.token_prefix()))
    }
}

/// The configured name of a route. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, Hash, derive_more::Display, derive_more::From)]
#[from(&str)]
pub struct RouteName(pub Arc<str>);

impl RouteName {
    /// The route name for requests that match no `[[route]]` and use `[defaults]`.
    pub const DEFAULTS: &'static str = "_defaults";

    /// The route name stored in shadow records, to distinguish them from enforced records.
    pub const SHADOW: &'static str = "_shadow";

    /// Returns whether this is the route name of a shadow record.
    pub fn is_shadow(&self) -> bool {
        &*self.0 == Self::SHADOW
    }
}

/// Why the outcome of an operation is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::EnumDiscriminants)]
#[strum_discriminants(
    name(UnknownReasonKind),
    doc = "An [`UnknownReason`] without its data."
)]
#[strum_discriminants(derive(strum::IntoStaticStr, strum::VariantArray, strum::VariantNames))]
#[strum_discriminants(strum(serialize_all = "snake_case"))]
pub enum UnknownReason {
    /// The request was at least partly sent, and no complete response arrived.
    ResponseLost,
    /// `max_execution` elapsed before the upstream responded.
    UpstreamTimeout,
    /// The response, which had this status, does not show whether the request was executed.
    UpstreamStatus(StatusCode),
    /// The claim holder stopped renewing its lease because it crashed, hung or could not reach the
    /// store.
    LeaseExpired,
    /// The proxy shut down before the upstream responded.
    Shutdown,
    /// The execution task failed because of a bug in oncegate.
    InternalError,
}

impl UnknownReason {
    /// Returns the name used in logs, metrics and the admin API.
    pub fn label(self) -> &'static str {
        UnknownReasonKind::from(self).into()
    }
}

/// The state of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum State {
    /// An instance is executing the request and renewing its lease.
    Claimed,
    /// The request was executed and produced this response, or was cancelled and has
    /// [`StoredResponse::cancellation`].
    Completed(StoredResponse),
    /// The upstream may have executed the request. The claim holder, a probe or an operator can
    /// still complete the record.
    Unknown {
        /// Why the outcome is unknown.
        reason: UnknownReason,
        /// An inconclusive upstream response, such as a 502, stored for the operator to inspect.
        response: Option<StoredResponse>,
    },
}

impl State {
    pub(crate) fn is_completed(&self) -> bool {
        match self {
            Self::Completed(_) => true,
            Self::Claimed | Self::Unknown { .. } => false,
        }
    }

    /// Returns whether the record was completed by a cancellation.
    pub fn is_cancelled(&self) -> bool {
        match self {
            Self::Completed(response) => response.is_cancellation(),
            Self::Claimed | Self::Unknown { .. } => false,
        }
    }

    /// Returns the stored response, if there is one.
    pub fn response(&self) -> Option<&StoredResponse> {
        match self {
            Self::Claimed => None,
            Self::Completed(response) => Some(response),
            Self::Unknown { response, .. } => response.as_ref(),
        }
    }
}

/// A [`State`] without its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum StateKind {
    /// See [`State::Claimed`].
    Claimed,
    /// See [`State::Completed`].
    Completed,
    /// See [`State::Unknown`].
    Unknown(UnknownReason),
}

impl StateKind {
    /// Returns the name used in logs, the admin API and the CLI.
    pub fn label(self) -> &'static str {
        self.into()
    }
}

impl From<&State> for StateKind {
    fn from(state: &State) -> Self {
        match state {
            State::Claimed => Self::Claimed,
            State::Completed(_) => Self::Completed,
            State::Unknown { reason, .. } => Self::Unknown(*reason),
        }
    }
}

/// The request that created a record, which is the one that a probe looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstAttempt {
    /// When it arrived, by the wall clock of the instance that received it.
    pub started_at: WallMillis,
    /// Its stamp, unless it had none or a retry that took over did not carry the same one.
    pub stamp: Option<Stamp>,
    /// Whether the record has a sender hash, with which the retry has been compared.
    pub has_sender: bool,
}

/// The stored state of one operation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Record {
    /// The claim's token, unless a [`Resolver`] has replaced it. Marking the record unknown keeps
    /// the token, so that the claim holder can still store a response after its lease has expired.
    pub token: ClaimToken,
    /// The fingerprint of the request.
    pub fingerprint: Fingerprint,
    /// The caller tag of the request.
    pub caller: CallerTag,
    /// How long the claim stays valid without renewal. Other instances use this value, not their
    /// own setting.
    pub lease: Duration,
    /// How long the record is stored after its last write. Other instances use this value, not
    /// their own setting.
    pub retention: Duration,
    /// When the request arrived, by the claim holder's wall clock.
    pub started_at: WallMillis,
    /// The route that the request matched.
    pub route: RouteName,
    /// Describes the request. `None` for most shadow records and completed records.
    pub details: Option<Arc<RequestDetails>>,
    /// The state of the operation.
    pub state: State,
}

impl Record {
    /// Copies the response, if any, out of shared network buffers, so that it does not keep them
    /// allocated.
    pub fn detach_response(&mut self) {
        let response = match &mut self.state {
            State::Claimed => None,
            State::Completed(response) => Some(response),
            State::Unknown { response, .. } => response.as_mut(),
        };
        if let Some(response) = response {
            response.detach();
        }
    }

    /// Returns whether the outcome is unknown, given the time `idle` since the last write. A lease
    /// expires when `idle` is strictly greater than its duration.
    pub(crate) fn is_outcome_unknown_after(&self, idle: Duration) -> bool {
        self.unknown_for(idle).is_some()
    }

    /// Returns the time since the record was marked unknown or its lease expired, or `None` if
    /// neither has happened.
    pub(crate) fn unknown_for(&self, idle: Duration) -> Option<Duration> {
        match self.state {
            State::Claimed if idle > self.lease => Some(idle - self.lease),
            State::Unknown { .. } => Some(idle),
            State::Claimed | State::Completed(_) => None,
        }
    }

    /// Returns whether an outcome was stored, be it a response or an unknown one. The record then
    /// remains until its retention ends or an operator releases it.
    ///
    /// `LeaseExpired` does not count, because it says only that the claim holder has stopped
    /// renewing. As with a live claim, the holder may still find that the request was not sent, and
    /// delete the record.
    pub fn has_recorded_outcome(&self) -> bool {
        match self.state {
            State::Claimed => false,
            State::Unknown { reason, .. } => reason != UnknownReason::LeaseExpired,
            State::Completed(_) => true,
        }
    }

    /// Returns the status with which the API has completed the record. A cancelled or resolved
    /// record has none, because its stored status is not the API's answer to the request.
    pub fn api_status(&self) -> Option<StatusCode> {
        match &self.state {
            State::Completed(response) if response.is_cancellation() => None,
            State::Completed(_) if self.token.resolver().is_some() => None,
            State::Completed(response) => response.status,
            State::Claimed | State::Unknown { .. } => None,
        }
    }

    /// Returns the arrival time and stamp of the request that created the record. After a takeover,
    /// `started_at` belongs to the retry, and the original time is in `details`.
    pub fn first_attempt(&self) -> FirstAttempt {
        let Some(details) = &self.details else {
            return FirstAttempt {
                started_at: self.started_at,
                stamp: None,
                has_sender: false,
            };
        };

        FirstAttempt {
            started_at: details.first_started_at.map_or(self.started_at, WallMillis),
            stamp: details.stamp,
            has_sender: self.sender().is_some(),
        }
    }

    /// Returns the hashes of the request's other headers. A record without them, or with those of
    /// another attempt, matches every retry.
    pub fn other_headers(&self) -> Option<&OtherHeaders> {
        Some(&self.attempt_headers()?.hashes)
    }

    pub(super) fn attempt_headers(&self) -> Option<&AttemptHeaders> {
        let stored = self.details.as_ref()?.other_headers.as_ref()?;
        (stored.token == self.token).then_some(stored)
    }

    /// Stores `hashes` as the other headers of this record's attempt.
    pub(super) fn set_other_headers(&mut self, hashes: OtherHeaders, predecessors: Predecessors) {
        let details = Arc::make_mut(self.details.get_or_insert_default());
        details.other_headers = Some(AttemptHeaders {
            token: self.token,
            hashes,
            predecessors,
        });
    }

    /// Returns the request's sender hash. A record without it, or with that of another attempt,
    /// matches every retry.
    pub fn sender(&self) -> Option<&HeaderHash> {
        let stored = self.details.as_ref()?.sender.as_ref()?;
        (stored.token == self.token).then_some(&stored.hash)
    }

    pub(super) fn set_sender(&mut self, hash: HeaderHash) {
        let token = self.token;
        Arc::make_mut(self.details.get_or_insert_default()).sender =
            Some(AttemptSender { token, hash });
    }

    /// Returns a copy marked unknown with [`UnknownReason::LeaseExpired`], whatever its state was.
    #[must_use]
    pub fn with_lease_expired(&self) -> Self {
        Self {
            state: State::Unknown {
                reason: UnknownReason::LeaseExpired,
                response: None,
            },
            ..self.clone()
        }
    }

    /// Returns a copy in which a claim is marked unknown with [`UnknownReason::LeaseExpired`]. Any
    /// other record is copied unchanged. A takeover restores the record that it replaced in this
    /// form, because an expired claim that is written back would look like a running one.
    #[must_use]
    pub(super) fn to_unknown(&self) -> Self {
        match self.state {
            State::Claimed => self.with_lease_expired(),
            State::Completed(_) | State::Unknown { .. } => self.clone(),
        }
    }

    /// Returns a copy completed with a `response` from an operator or probe.
    ///
    /// `token` comes from [`ClaimToken::for_resolver`]. If the original request finishes later, its
    /// write fails because the token has changed, so it cannot overwrite `response`.
    #[must_use]
    pub fn resolved(&self, token: ClaimToken, response: StoredResponse) -> Self {
        let details = self
            .details
            .as_deref()
            .and_then(RequestDetails::after_completion);

        let mut resolved = Self {
            token,
            details,
            state: State::Completed(response),
            ..self.clone()
        };

        // The response answers the same attempt, so it must not reach anyone else either.
        if let Some(stored) = self.attempt_headers() {
            resolved.set_other_headers(stored.hashes, stored.predecessors);
        }
        if let Some(&hash) = self.sender() {
            resolved.set_sender(hash);
        }
        resolved
    }
}

/// A record and the time since it was last written or renewed, by the store's clock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct StoredRecord {
    /// The record.
    pub record: Record,
    /// Time since the last write or renewal.
    pub idle: Duration,
}

impl StoredRecord {
    /// Returns whether the record is marked `Unknown`, or is a claim with an expired lease.
    pub fn is_outcome_unknown(&self) -> bool {
        self.record.is_outcome_unknown_after(self.idle)
    }

    /// Returns how long the record's retention is certain to last, counted from when it was read.
    pub fn min_time_to_live(&self) -> Duration {
        /// Allows for drift between the local clock and the store's clock.
        const TOLERANCE: Duration = Duration::from_secs(1);

        let remaining = self.record.retention.saturating_sub(self.idle);
        remaining.saturating_sub(TOLERANCE)
    }

    /// Returns how long the outcome has been unknown. See [`Record::unknown_for`].
    pub fn unknown_for(&self) -> Option<Duration> {
        self.record.unknown_for(self.idle)
    }
}

/// The metadata shown when listing records.
///
/// A summary can be decoded from a short prefix of a record (`codec::decode_summary`), so listing
/// never loads response bodies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordSummary {
    /// The state as stored. See [`effective_state`](Self::effective_state) to account for lease
    /// expiry.
    pub state: StateKind,
    /// See [`Record::lease`].
    pub lease: Duration,
    /// See [`Record::retention`].
    pub retention: Duration,
    /// See [`Record::started_at`].
    pub started_at: WallMillis,
    /// See [`Record::route`].
    pub route: RouteName,
    /// See [`Record::token`].
    pub token: ClaimToken,
    /// See [`Record::caller`].
    pub caller: CallerTag,
    /// See [`Record::details`].
    pub details: Option<Arc<RequestDetails>>,
    /// Time since the last write or renewal, by the store's clock.
    pub idle: Duration,
}

impl RecordSummary {
    /// Summarizes `record`, which was last written `idle` ago.
    pub fn new(record: &Record, idle: Duration) -> Self {
        Self {
            state: StateKind::from(&record.state),
            lease: record.lease,
            retention: record.retention,
            started_at: record.started_at,
            route: record.route.clone(),
            token: record.token,
            caller: record.caller,
            details: record.details.clone(),
            idle,
        }
    }

    /// Returns the state, treating a claim with an expired lease as unknown even if it has not been
    /// marked so yet.
    pub fn effective_state(&self) -> StateKind {
        match self.state {
            StateKind::Claimed if self.idle > self.lease => {
                StateKind::Unknown(UnknownReason::LeaseExpired)
            }
            StateKind::Claimed | StateKind::Completed | StateKind::Unknown(_) => self.state,
        }
    }
}

impl From<&StoredRecord> for RecordSummary {
    fn from(stored: &StoredRecord) -> Self {
        Self::new(&stored.record, stored.idle)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::idempotency::{
        StoredBody, StoredResponse,
        record::response::NotStored,
        samples::{claim, policy, record},
    };

    fn records() -> Vec<Record> {
        let claim = claim(1, &policy());
        let response = StoredResponse {
            status: None,
            headers: Vec::new(),
            body: StoredBody::NotStored(NotStored::Resolved),
        };
        let unknown = State::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None,
        };

        [State::Claimed, State::Completed(response), unknown]
            .map(|state| claim.record(state))
            .to_vec()
    }

    #[test]
    fn effective_state_agrees_with_record() {
        for record in records() {
            let just_expired = record.lease + Duration::from_nanos(1);

            for idle in [Duration::ZERO, record.lease, just_expired, record.retention] {
                let state = RecordSummary::new(&record, idle).effective_state();
                assert_eq!(
                    matches!(state, StateKind::Unknown(_)),
                    record.is_outcome_unknown_after(idle),
                    "{record:?} {idle:?}"
                );
            }
        }
    }

    #[test]
    fn stored_state_ignores_lease_expiry() {
        for record in records() {
            let summary = RecordSummary::new(&record, record.retention);
            assert_eq!(summary.state, StateKind::from(&record.state));
        }
    }

    #[test]
    fn wall_time_is_parsed_with_its_offset() {
        for (text, millis) in [
            ("1970-01-01T01:00:02.250+01:00", Some(2250)),
            ("1969-12-31T23:59:59Z", Some(0)),
            ("1970-01-01T00:00:02", None),
        ] {
            assert_eq!(WallMillis::from_rfc3339(text), millis.map(WallMillis));
        }
    }

    #[test]
    fn wall_time_arithmetic_stops_at_zero() {
        let (earlier, later) = (WallMillis(2000), WallMillis(5000));

        assert_eq!(later.before(Duration::from_secs(3)), earlier);
        assert_eq!(later.before(Duration::MAX), WallMillis(0));
        assert_eq!(later.since(earlier), Duration::from_secs(3));
        assert_eq!(earlier.since(later), Duration::ZERO);
    }

    #[test]
    fn only_the_shadow_name_marks_a_shadow_record() {
        assert!(RouteName::from(RouteName::SHADOW).is_shadow());
        assert!(!RouteName::from(RouteName::DEFAULTS).is_shadow());
    }

    #[test]
    fn labels_omit_the_data_of_a_variant() {
        let reason = UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY);

        assert_eq!(reason.label(), "upstream_status");
        assert_eq!(StateKind::Unknown(reason).label(), "unknown");
    }

    #[test]
    fn detached_record_does_not_share_the_buffer() {
        let buffer = Bytes::from(b"hello".to_vec());
        let mut record = record(State::Completed(StoredResponse {
            status: None,
            headers: Vec::new(),
            body: StoredBody::Full {
                bytes: buffer.clone(),
                trailers: Vec::new(),
            },
        }));

        record.detach_response();

        assert!(buffer.is_unique());
    }

    #[test]
    fn resolved_record_drops_the_details_that_only_an_operator_needed() {
        let mut unknown = record(State::Claimed).with_lease_expired();
        unknown.details = Some(Arc::new(RequestDetails {
            request_id: Some("request-1".to_owned()),
            ..RequestDetails::default()
        }));
        let token = ClaimToken::for_resolver(Resolver::Operator, [0; 12]);

        let resolved = unknown.resolved(token, StoredResponse::cancellation());

        assert_eq!(resolved.details, None);
    }
}
