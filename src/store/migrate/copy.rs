//! Copies the rows of the source store to the destination store, for `oncegate migrate`.
//!
//! A *row* is an encoded record. Rows are copied as bytes, so encrypted and unreadable ones stay as
//! they are. Only a claim is treated differently: the copy waits while its lease is running, and
//! stores an unknown outcome if it is still a claim afterwards.
//!
//! Each row is written like a new claim: only if its ID is free, with the destination's checks for
//! space and data loss. The write resets the record's age to zero, which is safe: the record
//! expires later, and a retry of an unknown outcome waits longer for `probe.settle` to pass.
//!
//! A long row is read in up to three steps, each of which returns more of it:
//!
//! 1. A listing returns its *summary*: the first [`SUMMARY_LEN`] bytes.
//! 2. `read_head` returns its head and its length.
//! 3. If the head is not the whole row, the row is *large*, and one more read returns all of it.
//!
//! Tombstones, which restrict the former holder of a claim, concern only running executions. They
//! are left behind.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use oncegate_core::idempotency::{
    CallerTag, ClaimToken, Fingerprint, Record, RecordId, RecordPhase, State, UnknownReason,
    WallMillis, WriteKind,
    protocol::swap::Predicate,
    record::codec::{self, SUMMARY_LEN, UNREADABLE_RETENTION},
};
use tokio::sync::Semaphore;

use super::{
    MigrateError,
    inventory::{Entry, Inventory},
    mark,
    side::{Side, decode_claim},
};
use crate::store::backend::{Change, NewRow, Part, Row, When, Written};

/// The most bytes of large rows that are copied at once. A row above this limit waits until no
/// other large row is being copied.
const MAX_LARGE_BYTES: usize = 8 << 20;

const MAX_LISTED_CONFLICTS: usize = 100;

/// How often a running claim is read again.
const CLAIM_POLL_INTERVAL: Duration = Duration::from_millis(200);

const IF_ABSENT: Predicate = Predicate {
    phases: &[RecordPhase::Absent],
    token: None,
    min_unknown_for: Duration::ZERO,
};

/// What became of the source's records, or would in a dry run.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// The destination lacked the record, or had an outdated copy.
    pub(crate) copied: usize,
    /// The destination already had the same record.
    pub(crate) present: usize,
    /// The destination has a different record with the same ID.
    pub(crate) conflicts: usize,
    /// The IDs of up to [`MAX_LISTED_CONFLICTS`] of the conflicts.
    pub(crate) first_conflicts: Vec<RecordId>,
}

impl Tally {
    fn add(&mut self, id: &RecordId, found: Found) {
        match found {
            Found::Nothing | Found::Outdated => self.copied += 1,
            Found::Same => self.present += 1,
            Found::Different => {
                self.conflicts += 1;
                if self.first_conflicts.len() < MAX_LISTED_CONFLICTS {
                    self.first_conflicts.push(*id);
                }
            }
        }
    }
}

/// What the destination had under the ID of a source's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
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
    /// Compares the source's row, `original`, with the destination's. Their summaries are enough.
    fn new(id: &RecordId, original: &[u8], existing: Option<&Row>) -> Self {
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
        } else if original_header.phase == RecordPhase::Completed
            && existing_header.phase != RecordPhase::Completed
        {
            Self::Outdated
        } else {
            Self::Same
        }
    }
}

/// One pass over the source. The rows of a page are handled concurrently, so that the
/// destination can commit their writes in batches.
pub(super) struct Copier<'a> {
    source: &'a Side,
    destination: &'a Side,
    /// The expected number of records, for `progress`.
    total: usize,
    progress: &'a dyn Fn(&str),
    /// Enforces [`MAX_LARGE_BYTES`]. The copy of a large row holds one permit per byte.
    large_bytes: Semaphore,
}

impl<'a> Copier<'a> {
    pub(super) fn new(
        source: &'a Side,
        destination: &'a Side,
        total: usize,
        progress: &'a dyn Fn(&str),
    ) -> Self {
        Self {
            source,
            destination,
            total,
            progress,
            large_bytes: Semaphore::new(MAX_LARGE_BYTES),
        }
    }

    /// Counts what [`copy`](Self::copy) would do.
    pub(super) async fn compare(&self) -> Result<Tally, MigrateError> {
        let mut tally = Tally::default();
        let mut listing = self.source.list();
        while let Some(page) = listing.next_page().await? {
            let rows = page.rows;
            let reads = rows.iter().map(|(id, _)| self.destination.read_head(id));
            let existing_rows = try_join_all(reads).await?;

            for ((id, row), existing) in rows.iter().zip(existing_rows) {
                tally.add(id, Found::new(id, &row.bytes, existing.as_ref()));
            }
            self.show_progress(&tally);
        }
        Ok(tally)
    }

    /// Copies all rows. The [`Inventory`] lists the source's rows as this pass saw them, so that a
    /// later listing can show whether the source has changed.
    pub(super) async fn copy(&self) -> Result<(Tally, Inventory), MigrateError> {
        let mut tally = Tally::default();
        let mut entries = Vec::new();

        let mut listing = self.source.list();
        while let Some(page) = listing.next_page().await? {
            let mut rows = Vec::with_capacity(page.rows.len());
            for (id, row) in page.rows {
                if let Some(row) = self.wait_for_claim(&id, row).await? {
                    entries.push(Entry::new(&id, &row, page.requested_at));
                    rows.push((id, row));
                }
            }

            // The copy stops if the source's ID settings, including its mark, have changed or been
            // lost, or if the destination is full or has lost data.
            mark::confirm_or_record_loss(self.source).await?;
            self.destination.check_health().await?;

            let copies = rows.iter().map(|(id, row)| self.copy_row(id, row));
            let results = try_join_all(copies).await?;
            for ((id, _), found) in rows.iter().zip(results) {
                if let Some(found) = found {
                    tally.add(id, found);
                }
            }
            self.show_progress(&tally);
        }

        Ok((tally, Inventory::new(entries)))
    }

    /// Waits while `row` is a claim whose lease is running. Returns the row that it has become, or
    /// `None` if it was released.
    async fn wait_for_claim(
        &self,
        id: &RecordId,
        mut row: Row,
    ) -> Result<Option<Row>, MigrateError> {
        while self.source.is_lease_running(id, &row) {
            // A running lease shows that an instance is using the source. If this migration has set
            // its mark there, that instance only finishes its current requests. Without the mark it
            // would go on to claim other keys, so waiting would not help.
            if !self.source.has_own_mark {
                return Err(self.source.running_lease(id));
            }

            (self.progress)(&format!("waiting for the running request {id}"));
            tokio::time::sleep(CLAIM_POLL_INTERVAL).await;
            mark::confirm_or_record_loss(self.source).await?;

            match self.source.read_head(id).await? {
                Some(current) => row = current,
                None => return Ok(None),
            }
        }
        Ok(Some(row))
    }

    /// Reads the rest of the `listed` row, and copies it.
    ///
    /// Returns `None` if the source no longer has the row. That is not an error here, because the
    /// row may have expired. If it cannot have, `Migration::verify` fails the migration afterwards.
    async fn copy_row(&self, id: &RecordId, listed: &Row) -> Result<Option<Found>, MigrateError> {
        let mut row = Some(listed.clone());
        let may_be_truncated = listed.bytes.len() >= SUMMARY_LEN;
        if may_be_truncated {
            row = self.source.read_head(id).await?;
        }

        // The permit is held until the large row has been written.
        let mut _permit = None;
        if let Some(large) = row.as_ref().filter(|row| !row.is_whole()) {
            let permits = large.length.min(MAX_LARGE_BYTES) as u32;
            _permit = Some(self.large_bytes.acquire_many(permits).await);
            let whole = self.source.backend.read(id, Part::Full(large)).await;
            row = whole.map_err(|error| self.source.failed(error))?;
        }

        let Some(row) = row else {
            return Ok(None);
        };
        let has_changed_between_reads = !row.is_whole() || !row.bytes.starts_with(&listed.bytes);
        if has_changed_between_reads {
            return Err(self.source.changed(&format!("the record {id} has changed")));
        }

        // If this is still a claim, `wait_for_claim` has found that its lease is not running. It is
        // copied as an unknown outcome, because the write would otherwise restart the lease.
        let bytes = match decode_claim(id, &row.bytes) {
            Some(claim) => codec::encode(id, &claim.with_lease_expired()).into(),
            None => row.bytes,
        };
        self.write(id, bytes).await.map(Some)
    }

    /// Stores a row if the destination has nothing under its ID, or only an outdated copy. Returns
    /// what the destination had.
    async fn write(&self, id: &RecordId, bytes: Bytes) -> Result<Found, MigrateError> {
        let record = record_for_columns(id, &bytes);
        let row = NewRow {
            record: &record,
            bytes,
        };
        let changed = || {
            let evidence = format!("the record {id} has changed");
            self.destination.changed(&evidence)
        };

        let created = self.write_if(id, &IF_ABSENT, WriteKind::Claim, &row);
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
        let completed = self.write_if(id, &if_still_unknown, WriteKind::Completion, &row);
        match completed.await? {
            Written::Created | Written::Changed => Ok(found),
            Written::Conflict(_) => Err(changed()),
        }
    }

    async fn write_if(
        &self,
        id: &RecordId,
        predicate: &Predicate,
        kind: WriteKind,
        row: &NewRow<'_>,
    ) -> Result<Written, MigrateError> {
        let change = Change {
            kind,
            row: Some(row.clone()),
        };
        let backend = &self.destination.backend;
        let written = backend.write(id, When::Matches(predicate), &change).await;
        written.map_err(|error| self.destination.failed(error))
    }

    fn show_progress(&self, tally: &Tally) {
        let done = tally.copied + tally.present + tally.conflicts;
        (self.progress)(&format!("{done} of {} records", self.total.max(done)));
    }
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
