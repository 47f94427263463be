//! Tombstones for a backend that only one process uses. They need not be durable, because a claim's holder cannot
//! outlive the process. See [`Change::tombstone`].

use std::collections::VecDeque;

use super::backend::{Change, Row, When, Written};
use crate::idempotency::{ClaimToken, RecordId};

/// Far more than the number of executions that are ever released while still running.
const CAPACITY: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Tombstones(VecDeque<(RecordId, ClaimToken)>);

impl Tombstones {
    /// Returns the result of a write to the row `current`, without applying it.
    pub(super) fn evaluate(&self, id: &RecordId, when: When<'_>, current: Option<Row>) -> Written {
        match (when.holds(id, current.as_ref(), |token| self.0.contains(&(*id, token))), current) {
            (true, None) => Written::Created,
            (true, Some(_)) => Written::Changed,
            (false, current) => Written::Conflict(current),
        }
    }

    /// Returns the token that gets a tombstone if the write is applied.
    pub(super) fn token_for(when: When<'_>, change: &Change<'_>) -> Option<ClaimToken> {
        when.token().filter(|_| change.tombstone)
    }

    pub(super) fn add(&mut self, id: &RecordId, token: ClaimToken) {
        if self.0.len() == CAPACITY {
            self.0.pop_front();
        }
        self.0.push_back((*id, token));
    }
}
