//! The tombstones of a backend that only one process uses.
//!
//! They need not be durable, because a claim's holder cannot outlive the process.

use std::collections::VecDeque;

use oncegate_core::idempotency::{ClaimToken, RecordId};

use super::{Change, When};

/// The most tombstones that are kept. One matters only while its former holder is still executing,
/// which is true of far fewer.
const MAX_TOMBSTONES: usize = 4096;

/// The latest tombstones, oldest first.
#[derive(Debug, Default)]
pub(super) struct Tombstones(VecDeque<(RecordId, ClaimToken)>);

impl Tombstones {
    /// Returns the token that gets a tombstone if the write is applied. It is the token of the
    /// claim that is ended, which the precondition `when` names.
    pub(super) fn token_for(when: When<'_>, change: &Change<'_>) -> Option<ClaimToken> {
        if change.kind.leaves_tombstone() {
            when.token()
        } else {
            None
        }
    }

    pub(super) fn contains(&self, id: &RecordId, token: ClaimToken) -> bool {
        self.0.contains(&(*id, token))
    }

    pub(super) fn add(&mut self, id: &RecordId, token: ClaimToken) {
        if self.0.len() == MAX_TOMBSTONES {
            self.0.pop_front();
        }
        self.0.push_back((*id, token));
    }
}
