//! The redb tables of the embedded store.
//!
//! ```text
//! "cells"    record ID -> row, or the flagged prefix of a large row
//! "long"     record ID -> the whole of a large row
//! "ends"     (expiry second, record ID), the index for sweeping
//! "claimed"  record IDs of open claims, the index for crash recovery
//! "meta"     format version, clock and bytes used
//! "naming"   hash of the settings that affect record IDs, and when it last changed
//! "journal"  the checkpoint from which to replay the journal
//! ```

use std::{ops::Bound, sync::Arc, time::Duration};

use bytes::Bytes;
use redb::{
    ReadOnlyTable, ReadableDatabase, ReadableTable, StorageError, Table, TableDefinition, TableError, TransactionError,
    WriteTransaction,
};

use super::{
    clock::ClockSample,
    journal::Checkpoint,
    row::{LARGE_ROW_BYTES, PREFIX_LEN, Row, RowLocation, expire_claim, nanos, summarize},
    space,
};
use crate::{
    idempotency::{
        NamingDigest, RecordId, StateKind, StoreTime,
        codec::{self, DecodeError},
    },
    store::config_check::StoredConfig,
};

type IdBytes = &'static [u8; 32];

const RECORDS: TableDefinition<'static, IdBytes, &'static [u8]> = TableDefinition::new("cells");
const LARGE_ROWS: TableDefinition<'static, IdBytes, &'static [u8]> = TableDefinition::new("long");
const EXPIRY: TableDefinition<'static, (u64, IdBytes), ()> = TableDefinition::new("ends");
const CLAIMED: TableDefinition<'static, IdBytes, ()> = TableDefinition::new("claimed");
const META: TableDefinition<'static, &'static str, u64> = TableDefinition::new("meta");
const NAMING: TableDefinition<'static, &'static str, &'static [u8]> = TableDefinition::new("naming");
const JOURNAL: TableDefinition<'static, (), (u128, u64, u64, u64)> = TableDefinition::new("journal");

/// The current file format. Format 1, which has no large-row table or journal, is still readable.
const FORMAT: u64 = 2;
const LEGACY_FORMAT: u64 = 1;

/// Set on an entry that holds only the start of a row. The full row is in [`LARGE_ROWS`]. This is the top bit of the
/// timestamp, unused until 2262.
const LARGE_ROW_FLAG: u8 = 0x80;

const RECOVERY_BATCH: usize = 1024;

/// An error from reading or writing the tables.
#[derive(Debug, thiserror::Error)]
pub(super) enum AccessError {
    /// One record cannot be decoded. The transaction is still usable.
    #[error(transparent)]
    Unreadable(#[from] DecodeError),
    /// The database failed. The transaction must be dropped.
    #[error(transparent)]
    Database(Box<redb::Error>),
}

macro_rules! database_errors {
    ($($error:ty),*) => {$(
        impl From<$error> for AccessError {
            fn from(error: $error) -> Self {
                Self::Database(Box::new(error.into()))
            }
        }
    )*};
}
database_errors!(StorageError, TableError, TransactionError, redb::CommitError);

/// Whether the database is complete without its journal.
#[derive(Debug)]
pub(super) enum JournalState {
    /// The database is new or was closed cleanly. `previous` is the ID of its last journal.
    Clean { previous: Option<u128> },
    /// The journal must be replayed from this checkpoint.
    NeedsReplay(Checkpoint),
}

/// A read-only view of the committed tables.
pub(super) struct Snapshot {
    records: ReadOnlyTable<IdBytes, &'static [u8]>,
    large_rows: ReadOnlyTable<IdBytes, &'static [u8]>,
    expiry: ReadOnlyTable<(u64, IdBytes), ()>,
    naming: ReadOnlyTable<&'static str, &'static [u8]>,
}

impl Snapshot {
    pub(super) fn new(database: &impl ReadableDatabase) -> Result<Self, AccessError> {
        let transaction = database.begin_read()?;
        Ok(Self {
            records: transaction.open_table(RECORDS)?,
            large_rows: transaction.open_table(LARGE_ROWS)?,
            expiry: transaction.open_table(EXPIRY)?,
            naming: transaction.open_table(NAMING)?,
        })
    }

    /// Returns the row for `id`, even if it has expired.
    pub(super) fn row(self: &Arc<Self>, id: &RecordId) -> Result<Option<Row>, AccessError> {
        let Some(value) = self.records.get(&id.0)? else { return Ok(None) };
        let value = value.value();
        if value.len() <= LARGE_ROW_BYTES && !has_large_flag(value) {
            return Ok(Some(Row::from_bytes(&Bytes::copy_from_slice(value))));
        }
        Ok(Some(Row::Large(row_prefix(value), RowLocation::File(Arc::clone(self)))))
    }

    /// Reads a large row in full.
    pub(super) fn large_row(&self, id: &RecordId) -> Result<Option<Bytes>, AccessError> {
        let value = match self.large_rows.get(&id.0)? {
            // Format 1 stores large rows in the main table.
            None => self.records.get(&id.0)?,
            found @ Some(_) => found,
        };
        Ok(value.map(|value| Bytes::copy_from_slice(value.value())))
    }

    /// Iterates over row prefixes in ID order, starting after `after`.
    pub(super) fn rows(
        &self,
        after: Option<&RecordId>,
    ) -> Result<impl Iterator<Item = Result<(RecordId, Bytes), AccessError>>, AccessError> {
        let from = after.map_or(Bound::Unbounded, |id| Bound::Excluded(&id.0));
        let rows = self.records.range::<&[u8; 32]>((from, Bound::Unbounded))?;
        Ok(rows.map(|row| {
            let (id_bytes, value) = row?;
            Ok((RecordId(*id_bytes.value()), row_prefix(value.value())))
        }))
    }

    /// Returns the stored hash of the settings that affect record IDs. A malformed hash becomes zeros, which no
    /// configuration matches.
    pub(super) fn stored_config(&self) -> Result<Option<StoredConfig>, AccessError> {
        let Some(digest) = self.naming.get("digest")? else { return Ok(None) };
        let digest = NamingDigest(digest.value().try_into().unwrap_or_default());
        let changed_at =
            self.naming.get("adopted")?.and_then(|bytes| Some(u64::from_be_bytes(bytes.value().try_into().ok()?)));
        Ok(Some(StoredConfig { digest, changed_at: changed_at.map(|nanos| StoreTime(Duration::from_nanos(nanos))) }))
    }

    pub(super) fn next_expiry(&self) -> Result<Option<StoreTime>, AccessError> {
        next_expiry(&self.expiry)
    }
}

/// The tables within a write transaction.
pub(super) struct Tables<'t> {
    records: Table<'t, IdBytes, &'static [u8]>,
    large_rows: Table<'t, IdBytes, &'static [u8]>,
    expiry: Table<'t, (u64, IdBytes), ()>,
    claimed: Table<'t, IdBytes, ()>,
    meta: Table<'t, &'static str, u64>,
    naming: Table<'t, &'static str, &'static [u8]>,
    journal: Table<'t, (), (u128, u64, u64, u64)>,
    used: u64,
}

impl<'t> Tables<'t> {
    pub(super) fn open(transaction: &'t WriteTransaction) -> Result<Self, AccessError> {
        let (records, meta) = (transaction.open_table(RECORDS)?, transaction.open_table(META)?);
        let written = meta.get("used")?.map(|used| used.value());
        let used = match written {
            Some(used) => used,
            // Older files have no stored total, so compute it once.
            None => records.iter()?.try_fold(0, |sum: u64, entry| {
                Ok::<_, AccessError>(sum.saturating_add(space::stored_size(Some(entry?.1.value().len()))))
            })?,
        };
        Ok(Self {
            records,
            large_rows: transaction.open_table(LARGE_ROWS)?,
            expiry: transaction.open_table(EXPIRY)?,
            claimed: transaction.open_table(CLAIMED)?,
            meta,
            naming: transaction.open_table(NAMING)?,
            journal: transaction.open_table(JOURNAL)?,
            used,
        })
    }

    /// Stores and returns the total size of all records. Call this last in the transaction.
    pub(super) fn finish(mut self) -> Result<u64, AccessError> {
        self.meta.insert("used", self.used)?;
        Ok(self.used)
    }

    /// Marks a new or legacy file with the current format. Returns the file's format number if it is unsupported.
    pub(super) fn check_format(&mut self) -> Result<Option<u64>, AccessError> {
        let found = self.meta.get("format")?.map(|format| format.value());
        match found {
            Some(FORMAT) => Ok(None),
            Some(LEGACY_FORMAT) | None => {
                self.meta.insert("format", FORMAT)?;
                Ok(None)
            }
            Some(other) => Ok(Some(other)),
        }
    }

    /// Returns the store's clock as of the last commit.
    pub(super) fn clock(&self) -> Result<StoreTime, AccessError> {
        let nanos = self.meta.get("clock")?.map_or(0, |nanos| nanos.value());
        Ok(StoreTime(Duration::from_nanos(nanos)))
    }

    /// Stores the current time, together with the boot clock if available.
    pub(super) fn set_clock(&mut self, now: StoreTime) -> Result<(), AccessError> {
        self.meta.insert("clock", nanos(now))?;
        if let Some(ClockSample { boot_id, since_boot, time }) = ClockSample::now(now) {
            self.meta.insert("boot", boot_id)?;
            self.meta.insert("since boot", nanos(StoreTime(since_boot)))?;
            self.meta.insert("clock then", nanos(time))?;
        }
        Ok(())
    }

    /// Returns the boot clock sample stored by [`Self::set_clock`].
    pub(super) fn clock_sample(&self) -> Result<Option<ClockSample>, AccessError> {
        let value = |key| Ok::<_, AccessError>(self.meta.get(key)?.map(|value| value.value()));
        let (Some(boot_id), Some(since_boot), Some(time)) =
            (value("boot")?, value("since boot")?, value("clock then")?)
        else {
            return Ok(None);
        };
        let since_boot = Duration::from_nanos(since_boot);
        Ok(Some(ClockSample { boot_id, since_boot, time: StoreTime(Duration::from_nanos(time)) }))
    }

    pub(super) fn journal_state(&self) -> Result<JournalState, AccessError> {
        Ok(match self.journal.get(())?.map(|checkpoint| checkpoint.value()) {
            None => JournalState::Clean { previous: None },
            Some((id, 0, ..)) => JournalState::Clean { previous: Some(id) },
            Some((id, capacity, last, from)) => JournalState::NeedsReplay(Checkpoint { id, capacity, last, from }),
        })
    }

    /// Stores the checkpoint. `None` marks the database as complete without its journal.
    pub(super) fn set_checkpoint(&mut self, checkpoint: Option<Checkpoint>) -> Result<(), AccessError> {
        let previous = self.journal.get(())?.map(|checkpoint| checkpoint.value().0);
        let checkpoint = checkpoint.map(|Checkpoint { id, capacity, last, from }| (id, capacity, last, from));
        if let Some(checkpoint) = checkpoint.or(previous.map(|id| (id, 0, 0, 0))) {
            self.journal.insert((), checkpoint)?;
        }
        Ok(())
    }

    pub(super) fn set_stored_config(&mut self, stored_config: StoredConfig) -> Result<(), AccessError> {
        self.naming.insert("digest", stored_config.digest.0.as_slice())?;
        match stored_config.changed_at {
            Some(changed_at) => drop(self.naming.insert("adopted", nanos(changed_at).to_be_bytes().as_slice())?),
            None => drop(self.naming.remove("adopted")?),
        }
        Ok(())
    }

    /// Writes or deletes a row and updates the indexes.
    pub(super) fn put(&mut self, id: &RecordId, row: Option<&[u8]>) -> Result<(), AccessError> {
        let id_bytes = &id.0;
        let previous = match row {
            None => self.records.remove(id_bytes)?,
            Some(row) if row.len() <= LARGE_ROW_BYTES => self.records.insert(id_bytes, row)?,
            Some(row) => {
                let mut bytes = [0; PREFIX_LEN];
                bytes.copy_from_slice(&row[..PREFIX_LEN]);
                bytes[0] |= LARGE_ROW_FLAG;
                self.records.insert(id_bytes, bytes.as_slice())?
            }
        };
        let was_large = previous.as_ref().is_some_and(|previous| has_large_flag(previous.value()));
        let mut freed =
            space::stored_size(previous.as_ref().filter(|_| !was_large).map(|previous| previous.value().len()));
        // `None` if there was no row, `Some(None)` if it was unreadable.
        let before = previous.map(|previous| IndexEntry::from_row(id, previous.value()));
        let previous_large = match row.filter(|row| row.len() > LARGE_ROW_BYTES) {
            Some(row) => self.large_rows.insert(id_bytes, row)?,
            None if was_large => self.large_rows.remove(id_bytes)?,
            None => None,
        };
        freed += space::stored_size(previous_large.map(|previous_large| previous_large.value().len()));
        self.used = self.used.saturating_sub(freed).saturating_add(space::stored_size(row.map(<[u8]>::len)));

        let after = row.and_then(|row| IndexEntry::from_row(id, row));
        let (old_expiry, new_expiry) =
            (before.flatten().map(|entry| entry.expires_at), after.map(|entry| entry.expires_at));
        if old_expiry != new_expiry {
            if let Some(expires_at) = old_expiry {
                self.expiry.remove((expires_at, id_bytes))?;
            }
            if let Some(expires_at) = new_expiry {
                self.expiry.insert((expires_at, id_bytes), ())?;
            }
        }
        if after.is_some_and(|entry| entry.is_claimed) {
            self.claimed.insert(id_bytes, ())?;
        } else if before.is_some_and(|entry| entry.is_none_or(|entry| entry.is_claimed)) {
            self.claimed.remove(id_bytes)?;
        }
        Ok(())
    }

    /// Deletes up to `limit` expired records. Returns the number of index entries examined.
    pub(super) fn sweep(&mut self, now: StoreTime, limit: usize) -> Result<usize, AccessError> {
        for examined in 0..limit {
            if next_expiry(&self.expiry)?.is_none_or(|expires_at| expires_at > now) {
                return Ok(examined);
            }
            let Some((expires_at, id_bytes)) =
                self.expiry.pop_first()?.map(|(entry, _)| (entry.value().0, *entry.value().1))
            else {
                return Ok(examined);
            };
            let id = RecordId(id_bytes);
            let entry = self.records.get(&id_bytes)?.map(|value| IndexEntry::from_row(&id, value.value()));
            match entry {
                // Repair a stale index entry instead of deleting a live record.
                Some(Some(entry)) if entry.expires_at > expires_at => {
                    drop(self.expiry.insert((entry.expires_at, &id_bytes), ())?)
                }
                // Unreadable records also expire at their indexed time.
                Some(_) => self.put(&id, None)?,
                None => {}
            }
        }
        Ok(limit)
    }

    /// Changes every claim left by the previous process to an unknown outcome. Returns the count.
    pub(super) fn recover(&mut self, now: StoreTime) -> Result<u64, AccessError> {
        let mut recovered = 0;
        loop {
            let mut ids = Vec::with_capacity(RECOVERY_BATCH);
            for entry in self.claimed.iter()?.take(RECOVERY_BATCH) {
                ids.push(*entry?.0.value());
            }
            if ids.is_empty() {
                return Ok(recovered);
            }
            for id_bytes in ids {
                let id = RecordId(id_bytes);
                let row = self.records.get(&id_bytes)?.map(|value| Bytes::copy_from_slice(value.value()));
                // An unreadable row stays and blocks its key until it expires.
                if let Some(row) = row.and_then(|row| expire_claim(&id, &row, now)) {
                    self.put(&id, Some(&row))?;
                    recovered += 1;
                }
                self.claimed.remove(&id_bytes)?;
            }
        }
    }
}

/// The indexed attributes of a row.
#[derive(Clone, Copy)]
struct IndexEntry {
    /// Rounded up to whole seconds, so that completing a claim rarely changes the index.
    expires_at: u64,
    is_claimed: bool,
}

impl IndexEntry {
    /// Returns `None` if the row cannot be decoded.
    fn from_row(id: &RecordId, row: &[u8]) -> Option<Self> {
        let (summary, updated_at) = summarize(id, &row_prefix(row), StoreTime::default()).ok()?;
        let retention = Duration::from_millis(codec::millis(summary.retention));
        let expires_at = Duration::from_nanos(nanos(updated_at)).saturating_add(retention);
        let expires_at = expires_at.as_secs().saturating_add(u64::from(expires_at.subsec_nanos() > 0));
        Some(Self { expires_at, is_claimed: matches!(summary.state, StateKind::Claimed) })
    }
}

fn has_large_flag(value: &[u8]) -> bool {
    value.first().is_some_and(|byte| byte & LARGE_ROW_FLAG != 0)
}

/// Returns the prefix of a stored row with [`LARGE_ROW_FLAG`] cleared.
fn row_prefix(value: &[u8]) -> Bytes {
    let mut bytes = value.get(..PREFIX_LEN).unwrap_or(value).to_vec();
    if let Some(byte) = bytes.first_mut() {
        *byte &= !LARGE_ROW_FLAG;
    }
    bytes.into()
}

fn next_expiry(expiry: &impl ReadableTable<(u64, IdBytes), ()>) -> Result<Option<StoreTime>, AccessError> {
    Ok(expiry.first()?.map(|(entry, _)| StoreTime(Duration::from_secs(entry.value().0))))
}
