//! The in-memory backend (`memory:`), for tests and evaluation. Records are lost when the process
//! exits.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use oncegate_core::idempotency::{RecordId, State, StoreTime, record::codec};
use parking_lot::{Mutex, MutexGuard};

use super::{
    Backend, Change, HEAD_LEN, NewRow, Part, Row, RowPage, Selection, When, Written,
    listing::{Cursor, Page},
    tombstones::Tombstones,
};
use crate::store::{checks::health::Health, error::StoreError};

/// The number of shards. Each has its own lock, which reduces contention.
const SHARDS: usize = 16;

/// The most expired rows that a write removes. A write adds at most one row, so expired rows cannot
/// accumulate.
const SWEPT_PER_WRITE: usize = 2;

/// A stored row, which may have expired.
#[derive(Debug)]
struct Entry {
    bytes: Bytes,
    written_at: StoreTime,
    expires_at: StoreTime,
}

impl Entry {
    /// Returns up to `max_len` bytes of the row, or `None` if it has expired.
    fn row(&self, max_len: usize, now: StoreTime) -> Option<Row> {
        if now >= self.expires_at {
            return None;
        }

        let length = self.bytes.len();
        Some(Row {
            bytes: self.bytes.slice(..length.min(max_len)),
            length,
            idle: Ok(now.since(self.written_at)),
        })
    }
}

/// The rows in one range of IDs.
#[derive(Debug, Default)]
struct Shard {
    entries: BTreeMap<RecordId, Entry>,
    /// An index by expiry time, with exactly one item per entry.
    expiries: BTreeSet<(StoreTime, RecordId)>,
    /// The IDs of the claimed and unknown records.
    unresolved: BTreeSet<RecordId>,
    tombstones: Tombstones,
}

impl Shard {
    fn write(
        &mut self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
        now: StoreTime,
    ) -> Written {
        self.sweep(now);

        let old_entry = self.entries.get(id);
        let current = old_entry.and_then(|entry| entry.row(HEAD_LEN, now));
        let written = when.evaluate(id, current, &self.tombstones);
        match written {
            Written::Created | Written::Changed => {}
            Written::Conflict(_) => return written,
        }

        if let Some(token) = Tombstones::token_for(when, change) {
            self.tombstones.add(id, token);
        }
        if let Some(old_entry) = old_entry {
            self.expiries.remove(&(old_entry.expires_at, *id));
            self.unresolved.remove(id);
        }

        match &change.row {
            Some(row) => self.insert(id, row, now),
            None => {
                self.entries.remove(id);
            }
        }
        written
    }

    /// Stores `row`, and adds it to the indexes. They must not contain an earlier row of `id`.
    fn insert(&mut self, id: &RecordId, row: &NewRow<'_>, now: StoreTime) {
        // The encoded record has its retention in whole milliseconds, so the expiry uses that too.
        let retention = Duration::from_millis(codec::millis(row.record.retention));
        let expires_at = StoreTime(now.0.saturating_add(retention));
        self.expiries.insert((expires_at, *id));

        match row.record.state {
            State::Claimed | State::Unknown { .. } => {
                self.unresolved.insert(*id);
            }
            State::Completed(_) => {}
        }

        let entry = Entry {
            bytes: Bytes::copy_from_slice(&row.bytes),
            written_at: now,
            expires_at,
        };
        self.entries.insert(*id, entry);
    }

    fn sweep(&mut self, now: StoreTime) {
        for _ in 0..SWEPT_PER_WRITE {
            let Some(&(expires_at, id)) = self.expiries.first() else {
                return;
            };
            if now < expires_at {
                return;
            }

            self.expiries.pop_first();
            self.entries.remove(&id);
            self.unresolved.remove(&id);
        }
    }

    /// Returns the selected entries with IDs greater than `after`, in ID order.
    fn entries_after(
        &self,
        which: Selection,
        after: Option<RecordId>,
    ) -> Box<dyn Iterator<Item = (&RecordId, &Entry)> + '_> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let range = (start, Bound::Unbounded);

        match which {
            Selection::All => Box::new(self.entries.range(range)),
            Selection::Unresolved => {
                let ids = self.unresolved.range(range);
                Box::new(ids.filter_map(|id| self.entries.get_key_value(id)))
            }
        }
    }
}

/// Returns the index of the shard that holds `id`. It depends on the first byte, so that iterating
/// over the shards yields sorted IDs.
fn shard_of(id: &RecordId) -> usize {
    let first_byte = usize::from(id.0[0]);
    first_byte * SHARDS / 256
}

/// A backend that holds rows in process memory.
#[derive(Debug)]
pub struct MemoryBackend {
    start: Instant,
    shards: [Mutex<Shard>; SHARDS],
    /// The encoded ID settings.
    settings: Mutex<Option<Bytes>>,
}

impl Default for MemoryBackend {
    fn default() -> Self {
        Self {
            start: Instant::now(),
            shards: Default::default(),
            settings: Mutex::default(),
        }
    }
}

impl MemoryBackend {
    /// Locks a shard and reads the clock under the lock, so that time is monotonic for each row.
    fn lock_shard(&self, index: usize) -> (MutexGuard<'_, Shard>, StoreTime) {
        let shard = self.shards[index].lock();
        let now = StoreTime(self.start.elapsed());
        (shard, now)
    }

    /// Returns up to `limit` rows with IDs greater than `after`. Expired rows are omitted but count
    /// towards the limit, which bounds the work.
    fn page(&self, which: Selection, after: Option<RecordId>, limit: usize) -> RowPage {
        let mut page = Page {
            records: Vec::new(),
            next: None,
            // The index of this backend never lacks a record.
            is_complete: true,
        };
        let mut last_visited = after;
        let mut remaining = limit;

        let first_shard = after.as_ref().map_or(0, shard_of);
        for index in first_shard..SHARDS {
            let (shard, now) = self.lock_shard(index);
            for (id, entry) in shard.entries_after(which, last_visited) {
                if remaining == 0 {
                    page.next = last_visited.map(Cursor::After);
                    return page;
                }
                remaining -= 1;
                last_visited = Some(*id);

                if let Some(row) = entry.row(HEAD_LEN, now) {
                    page.records.push((*id, row));
                }
            }
        }
        page
    }
}

#[async_trait]
impl Backend for MemoryBackend {
    async fn write(
        &self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let (mut shard, now) = self.lock_shard(shard_of(id));
        Ok(shard.write(id, when, change, now))
    }

    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError> {
        let max_len = match part {
            Part::Head => HEAD_LEN,
            Part::Full(_) => usize::MAX,
        };

        let (shard, now) = self.lock_shard(shard_of(id));
        let entry = shard.entries.get(id);
        Ok(entry.and_then(|entry| entry.row(max_len, now)))
    }

    async fn scan(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<RowPage>, StoreError> {
        let Ok(after) = from.last_id() else {
            // The cursor is from another kind of backend.
            return Ok(None);
        };
        Ok(Some(self.page(which, after, limit)))
    }

    async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        let mut settings = self.settings.lock();
        if let Some(new) = new
            && settings.as_deref() == expected
        {
            *settings = Some(Bytes::copy_from_slice(new));
        }
        Ok(settings.clone())
    }

    async fn health(&self) -> Result<Health, StoreError> {
        Ok(Health::default())
    }

    fn durability_risks(&self) -> Vec<String> {
        vec!["the `memory:` store loses all records when oncegate exits".to_owned()]
    }
}

/// These tests use a shard directly, because the trait does not show the removal of expired rows.
#[cfg(test)]
mod tests {
    use std::assert_matches;

    use oncegate_core::idempotency::{
        CallerTag, ClaimToken, Expect, Fingerprint, Record, RouteName, WallMillis, Write,
        protocol::swap::Transition,
    };

    use super::*;

    const TOKEN: ClaimToken = ClaimToken([1; 16]);
    const HOLDER: Expect = Expect::HeldBy(TOKEN);

    fn at(millis: u64) -> StoreTime {
        StoreTime(Duration::from_millis(millis))
    }

    fn claim_with_retention(millis: u64) -> Record {
        Record {
            token: TOKEN,
            fingerprint: Fingerprint([0; 32]),
            caller: CallerTag([0; 32]),
            lease: Duration::from_millis(10),
            retention: Duration::from_millis(millis),
            started_at: WallMillis(0),
            details: None,
            route: RouteName::from("r"),
            state: State::Claimed,
        }
    }

    fn swap(
        shard: &mut Shard,
        id: RecordId,
        expect: Expect,
        write: &Write,
        now: StoreTime,
    ) -> Written {
        let row = write.record().map(|record| NewRow {
            record,
            bytes: codec::encode(&id, record).into(),
        });
        let Transition { when, kind } = Transition::new(expect, write);
        shard.write(&id, When::Matches(&when), &Change { kind, row }, now)
    }

    #[test]
    fn expired_rows_are_removed_faster_than_added() {
        let mut shard = Shard::default();
        let claim = Write::Claim(claim_with_retention(100));

        // The first 100 rows have expired when the last 50 are written.
        for number in 0..150 {
            let id = RecordId([number; 32]);
            let now = if number < 100 { at(0) } else { at(100) };
            let written = swap(&mut shard, id, Expect::Absent, &claim, now);
            assert_eq!(written, Written::Created);
        }

        assert_eq!(shard.entries.len(), 50);
        assert_eq!(shard.expiries.len(), 50);
        assert_eq!(shard.unresolved.len(), 50);
    }

    #[test]
    fn row_has_one_expiry_entry_after_rewrites() {
        let mut shard = Shard::default();
        let id = RecordId([1; 32]);
        let claim = Write::Claim(claim_with_retention(100));
        let renewal = Write::Renew(claim_with_retention(50));

        let claimed = swap(&mut shard, id, Expect::Absent, &claim, at(0));
        assert_eq!(claimed, Written::Created);
        let renewed = swap(&mut shard, id, HOLDER, &renewal, at(5));
        assert_eq!(renewed, Written::Changed);
        let refused = swap(&mut shard, id, Expect::Absent, &claim, at(6));
        assert_matches!(refused, Written::Conflict(Some(_)));

        // Only the expiry time of the renewal remains.
        assert_eq!(shard.expiries, BTreeSet::from([(at(55), id)]));

        let deleted = swap(&mut shard, id, HOLDER, &Write::Delete, at(7));
        assert_eq!(deleted, Written::Changed);
        let deleted_again = swap(&mut shard, id, HOLDER, &Write::Delete, at(8));
        assert_eq!(deleted_again, Written::Conflict(None));

        assert!(shard.entries.is_empty());
        assert!(shard.expiries.is_empty());
        assert!(shard.unresolved.is_empty());
    }
}
