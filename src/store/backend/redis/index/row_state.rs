//! Decides from a stored row whether its record belongs in the index of unresolved records.

use oncegate_core::idempotency::{RecordId, RecordPhase, record::codec};

use crate::store::backend::Row;

/// The state of a record, as far as the index depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowState {
    /// The record is claimed, or its outcome is unknown.
    Unresolved,
    Completed,
    /// A rebuild does not add such a record, but a listing keeps one that has a member.
    Unreadable,
}

impl RowState {
    pub(super) fn of(id: &RecordId, row: &Row) -> Self {
        match codec::decode_header(id, &row.bytes) {
            Ok(header) if header.phase == RecordPhase::Completed => Self::Completed,
            Ok(_) => Self::Unresolved,
            Err(_) => Self::Unreadable,
        }
    }
}
