//! Charges responses read from a store to the `limits.body_memory` budget.
//!
//! The charge lasts until the last reference to the body is dropped. For example, a replay holds a reference until it
//! has been sent.

use super::StoreError;
use crate::{
    idempotency::{Record, State, StoredBody, StoredRecord},
    runtime::memory_budget::{MemoryBudget, Reservation},
};

/// Charges the record's response body to `budget`, or fails with [`StoreError::MemoryLimit`].
pub(super) fn charge_to_budget(budget: &MemoryBudget, mut stored: StoredRecord) -> Result<StoredRecord, StoreError> {
    attach_reservation(&mut stored.record, budget.reserve())?;
    Ok(stored)
}

/// Ties `reservation` to the record's response body, growing it if decompression made the body larger.
///
/// # Errors
/// Returns [`StoreError::MemoryLimit`] if the budget is exhausted.
pub(super) fn attach_reservation(record: &mut Record, mut reservation: Reservation) -> Result<(), StoreError> {
    if let Some(StoredBody::Full { bytes, .. }) = body_mut(record)
        && !bytes.is_empty()
    {
        if !reservation.ensure_for_replay(bytes.len(), bytes.len() as u64) {
            return Err(StoreError::MemoryLimit);
        }
        *bytes = reservation.attach_to(std::mem::take(bytes));
    }
    Ok(())
}

fn body_mut(record: &mut Record) -> Option<&mut StoredBody> {
    match &mut record.state {
        State::Completed(response) => Some(&mut response.body),
        State::Unknown { response, .. } => response.as_mut().map(|response| &mut response.body),
        State::Claimed => None,
    }
}
