//! Writes one row of a migration's source to its destination, unless another record is there.
//!
//! The row is written like a new claim: only if its ID is free, with the destination's checks for
//! space and data loss. The write resets the record's age to zero, which is safe: the record
//! expires later, and a takeover that requires a minimum age is allowed later.

use std::time::Duration;

use bytes::Bytes;
use oncegate_core::idempotency::{
    CallerTag, ClaimToken, Fingerprint, Record, RecordId, RecordPhase, State, UnknownReason,
    WallMillis, WriteKind,
    protocol::swap::Predicate,
    record::codec::{self, SUMMARY_LEN, UNREADABLE_RETENTION},
};

use crate::store::{
    backend::{Change, NewRow, Row, When, Written},
    migrate::{MigrateError, side::Side},
};

const IF_ABSENT: Predicate = Predicate {
    phases: &[RecordPhase::Absent],
    token: None,
    min_unknown_for: Duration::ZERO,
};

/// What the destination had under the ID of a source's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Found {
    Nothing,
    /// A record with the same claim token, which needs no update.
    Same,
    /// An earlier migration copied the record as an unknown outcome, and the source has completed
    /// it since.
    Outdated,
    /// Another record, which is left as it is.
    Different,
}

impl Found {
    /// Compares the source's row, `original`, with the destination's. The first [`SUMMARY_LEN`]
    /// bytes of each, its *summary*, are enough.
    pub(super) fn new(id: &RecordId, original: &[u8], existing: Option<&Row>) -> Self {
        let Some(existing) = existing else {
            return Self::Nothing;
        };

        let original_header = codec::decode_header(id, original);
        let existing_header = codec::decode_header(id, &existing.bytes);
        let (Ok(original_header), Ok(existing_header)) = (original_header, existing_header) else {
            // An unreadable record has no token, so its summary identifies it.
            let original_summary = original.iter().take(SUMMARY_LEN);
            let is_same = original_summary.eq(existing.bytes.iter().take(SUMMARY_LEN));
            return if is_same { Self::Same } else { Self::Different };
        };

        if original_header.token != existing_header.token {
            Self::Different
        } else if is_completed(original_header.phase) && !is_completed(existing_header.phase) {
            Self::Outdated
        } else {
            Self::Same
        }
    }
}

fn is_completed(phase: RecordPhase) -> bool {
    match phase {
        RecordPhase::Completed => true,
        RecordPhase::Absent
        | RecordPhase::Released
        | RecordPhase::Running
        | RecordPhase::LeaseExpired
        | RecordPhase::Unknown => false,
    }
}

/// Stores a row if the destination has nothing under its ID, or only an outdated copy. Returns
/// what the destination had.
pub(super) async fn write_row(
    destination: &Side,
    id: &RecordId,
    bytes: Bytes,
) -> Result<Found, MigrateError> {
    let record = record_for_columns(id, &bytes);
    let row = NewRow {
        record: &record,
        bytes,
    };
    let changed = || {
        let evidence = format!("the record {id} has changed");
        destination.changed(&evidence)
    };

    let created = write_if(destination, id, &IF_ABSENT, WriteKind::Claim, &row);
    let found = match created.await? {
        Written::Created | Written::Changed => return Ok(Found::Nothing),
        Written::Conflict(Some(existing)) => Found::new(id, &row.bytes, Some(&existing)),
        // The ID was taken, but that row is already gone.
        Written::Conflict(None) => return Err(changed()),
    };
    if found != Found::Outdated {
        return Ok(found);
    }

    // The outdated copy must be replaced. If it stayed unknown, a takeover could execute an
    // operation that has completed.
    let if_still_unknown = Predicate {
        phases: &[RecordPhase::Unknown],
        token: Some(record.token),
        min_unknown_for: Duration::ZERO,
    };
    let completed = write_if(
        destination,
        id,
        &if_still_unknown,
        WriteKind::Completion,
        &row,
    );
    match completed.await? {
        Written::Created | Written::Changed => Ok(found),
        Written::Conflict(_) => Err(changed()),
    }
}

async fn write_if(
    destination: &Side,
    id: &RecordId,
    predicate: &Predicate,
    kind: WriteKind,
    row: &NewRow<'_>,
) -> Result<Written, MigrateError> {
    let change = Change {
        kind,
        row: Some(row.clone()),
    };
    let backend = &destination.backend;
    let written = backend.write(id, When::Matches(predicate), &change).await;
    written.map_err(|error| destination.failed(error))
}

/// Returns the [`NewRow::record`] for a row, from which the destination fills columns such as the
/// state and the expiry.
///
/// An unreadable row gets a placeholder, so that it is indexed as an unknown outcome. The
/// placeholder has the row's token and retention if its header is readable, and zeros elsewhere.
fn record_for_columns(id: &RecordId, bytes: &Bytes) -> Record {
    // The first decoder accepts only a record that has a response, and skips that response, which
    // may be encrypted. The second one is for the records that have none.
    if let Ok(record) = codec::decode_without_response(id, bytes) {
        return record;
    }
    if let Ok(record) = codec::decode(id, bytes) {
        return record;
    }

    let (token, retention) = match codec::decode_header(id, bytes) {
        Ok(header) => (header.token, header.retention),
        Err(_) => (ClaimToken([0; 16]), UNREADABLE_RETENTION),
    };
    Record {
        token,
        fingerprint: Fingerprint([0; 32]),
        caller: CallerTag([0; 32]),
        lease: Duration::ZERO,
        retention,
        started_at: WallMillis(0),
        route: "".into(),
        details: None,
        state: State::Unknown {
            reason: UnknownReason::InternalError,
            response: None,
        },
    }
}
