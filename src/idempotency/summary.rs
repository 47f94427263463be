//! Record metadata without the response, for listing and filtering records.
//!
//! A summary can be decoded from a short prefix of a record (`codec::decode_summary`), so listing never loads response
//! bodies.

use std::{sync::Arc, time::Duration};

use super::{
    details::RequestDetails,
    record::{ClaimToken, Record, RouteName, State, StoredRecord, UnknownReason, WallMillis},
    scope::CallerTag,
};

/// The metadata shown when listing records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordSummary {
    /// The state as stored. See [`effective_state`](Self::effective_state) to account for lease expiry.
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
    #[must_use]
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

impl RecordSummary {
    /// Summarizes `record`, which was last written `idle` ago.
    #[must_use]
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

    /// Returns the state, treating a claim with an expired lease as unknown even if it has not been marked so yet.
    #[must_use]
    pub fn effective_state(&self) -> StateKind {
        match self.state {
            StateKind::Claimed if self.idle > self.lease => StateKind::Unknown(UnknownReason::LeaseExpired),
            state @ (StateKind::Claimed | StateKind::Completed | StateKind::Unknown(_)) => state,
        }
    }
}

impl From<&StoredRecord> for RecordSummary {
    fn from(stored: &StoredRecord) -> Self {
        Self::new(&stored.record, stored.idle)
    }
}

#[cfg(test)]
mod tests;
