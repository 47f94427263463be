//! Copies the rows of the source store to the destination store, for `oncegate migrate`.
//!
//! Rows are copied as bytes, so encrypted and unreadable ones stay as they are. Only a claim is
//! treated differently: the copy waits while its lease is running, and stores an unknown outcome if
//! it is still a claim afterwards.
//!
//! Tombstones concern only running executions, so they are left behind.

mod write;

use std::time::Duration;

use futures_util::future::try_join_all;
use oncegate_core::idempotency::{RecordId, record::codec};
use tokio::sync::Semaphore;

use self::write::{Found, write_row};
use super::{
    MigrateError,
    inventory::{Entry, Inventory},
    mark,
    side::{Side, decode_claim},
};
use crate::store::backend::{Part, Row};

/// The most bytes that are copied at once of rows that are longer than their head. A row above this
/// limit is copied without any other such row.
const MAX_LARGE_BYTES: usize = 8 << 20;

const MAX_LISTED_CONFLICTS: usize = 100;

const CLAIM_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What became of the source's records, or would in a dry run.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// The destination lacked the record, or had an outdated copy.
    pub(crate) copied: usize,
    /// The destination already had the same record.
    pub(crate) present: usize,
    /// The destination has a different record with the same ID.
    pub(crate) conflicts: usize,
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
            mark::confirm_settings_or_mark_loss(self.source).await?;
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
            mark::confirm_settings_or_mark_loss(self.source).await?;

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
    /// row may have expired. The `verify` module later reports any row that vanished too early.
    async fn copy_row(&self, id: &RecordId, listed: &Row) -> Result<Option<Found>, MigrateError> {
        let head = if listed.is_whole_in_scan() {
            Some(listed.clone())
        } else {
            self.source.read_head(id).await?
        };
        let Some(head) = head else {
            return Ok(None);
        };
        if head.is_whole() {
            return self.check_and_write(id, listed, head).await.map(Some);
        }

        // The permits are held until the row has been written.
        let length = head.length.min(MAX_LARGE_BYTES) as u32;
        let _permits = self.large_bytes.acquire_many(length).await;
        let read = self.source.backend.read(id, Part::Full(&head)).await;
        drop(head);
        let Some(whole) = read.map_err(|error| self.source.failed(error))? else {
            return Ok(None);
        };
        self.check_and_write(id, listed, whole).await.map(Some)
    }

    /// Writes `row` to the destination, provided that it is the whole of the `listed` row. Returns
    /// what the destination had under its ID.
    async fn check_and_write(
        &self,
        id: &RecordId,
        listed: &Row,
        row: Row,
    ) -> Result<Found, MigrateError> {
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
        write_row(self.destination, id, bytes).await
    }

    fn show_progress(&self, tally: &Tally) {
        let done = tally.copied + tally.present + tally.conflicts;
        (self.progress)(&format!("{done} of {} records", self.total.max(done)));
    }
}
