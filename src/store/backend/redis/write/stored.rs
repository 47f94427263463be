//! Tells whether a write is stored on the primary, and waits until the replicas have it too.

use std::pin::pin;

use oncegate_core::idempotency::{RecordId, record::codec};

use crate::store::{
    StoreError,
    backend::{
        Change, NewRow, Written,
        redis::{
            conn::{errors, with_deadline},
            record::{RecordKey, WrittenOn},
        },
    },
};

/// Returns whether the write of `row` was applied, or found a record with the same token. The
/// latter means that the write was sent before and succeeded, but that its reply was lost.
pub(super) fn is_row_stored(id: &RecordId, written: &Written, row: &NewRow<'_>) -> bool {
    match written {
        Written::Created | Written::Changed => true,
        Written::Conflict(Some(current)) => {
            let header = codec::decode_header(id, &current.bytes);
            header.is_ok_and(|header| header.token == row.record.token)
        }
        Written::Conflict(None) => false,
    }
}

pub(super) fn is_change_stored(id: &RecordId, written: &Written, change: &Change<'_>) -> bool {
    let row = change.row.as_ref();
    row.is_some_and(|row| is_row_stored(id, written, row))
}

/// Waits for the replicas of the node that made a write, if the write was stored and must survive
/// a failover. Renewals, releases and purges need not survive one.
pub(super) async fn replicate(
    key: &RecordKey<'_>,
    WrittenOn { written, conns }: WrittenOn,
    change: &Change<'_>,
) -> Result<Written, StoreError> {
    let must_wait = conns.waits_for_replicas()
        && change.kind.needs_replication()
        && is_change_stored(&key.id, &written, change);
    if !must_wait {
        return Ok(written);
    }

    let deadline = key.route().deadline;
    let wait = Box::pin(async { with_deadline(deadline, pin!(conns.wait_for_replicas())).await });
    match wait.await {
        Some(Ok(())) => Ok(written),
        // The write is on the primary, so the error must not say that nothing was written.
        Some(Err(error)) => Err(error.for_existing_record()),
        None => Err(errors::timed_out()),
    }
}
