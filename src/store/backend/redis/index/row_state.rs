//! Decides from a stored row whether its record belongs in the index of unresolved records.

use oncegate_core::idempotency::{RecordId, RecordPhase, record::codec};

use crate::store::backend::Row;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowState {
    Unresolved,
    Completed,
    /// A rebuild does not add such a record, but a listing keeps one that has a member.
    Unreadable,
}

impl RowState {
    pub(super) fn of(id: &RecordId, row: &Row) -> Self {
        let Ok(header) = codec::decode_header(id, &row.bytes) else {
            return Self::Unreadable;
        };

        match header.phase {
            RecordPhase::Completed => Self::Completed,
            RecordPhase::Running | RecordPhase::LeaseExpired | RecordPhase::Unknown => {
                Self::Unresolved
            }
            // No stored record has these phases.
            RecordPhase::Absent | RecordPhase::Released => Self::Unresolved,
        }
    }
}
