//! Counts the body of a response that was read from the store against `limits.body_memory`.

use oncegate_core::idempotency::{Record, State, StoredBody};

use crate::{
    runtime::memory_budget::{Need, Reservation},
    store::{LoadError, StoreError},
};

/// Ties `reservation` to the record's response body, growing it if the body is larger. The memory
/// stays reserved until the last reference to the body is dropped, as when a replay has been sent.
pub(super) fn attach_reservation(
    record: &mut Record,
    mut reservation: Reservation,
) -> Result<(), StoreError> {
    let response = match &mut record.state {
        State::Completed(response) => Some(response),
        State::Unknown { response, .. } => response.as_mut(),
        State::Claimed => None,
    };

    if let Some(response) = response
        && let StoredBody::Full { bytes, .. } = &mut response.body
        && !bytes.is_empty()
    {
        reserve_for_body(&mut reservation, bytes.len())?;
        let body = std::mem::take(bytes);
        *bytes = reservation.attach_to(body);
    }
    Ok(())
}

/// Grows `reservation` to hold a body of `length` bytes. Fails if the budget has no room, except
/// that a small body may exceed the budget slightly.
pub(super) fn reserve_for_body(
    reservation: &mut Reservation,
    length: usize,
) -> Result<(), StoreError> {
    // `total_bytes` is what is reserved. `body_length` decides whether the body counts as small.
    let is_reserved = reservation.cover(Need::Replay {
        body_length: length as u64,
        total_bytes: length,
    });
    if !is_reserved {
        return Err(LoadError::MemoryLimit.into());
    }
    Ok(())
}
