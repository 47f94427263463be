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
    Backend, Change, HEAD_LEN, Part, Row, RowPage, Selection, Tombstones, When, Written,
    listing::{Cursor, Page},
};
use crate::store::{checks::health::Health, error::StoreError};

/// Number of independently locked shards, to reduce contention.
const SHARDS: usize = 16;

/// Expired rows removed per write. A write adds at most one, so expired rows cannot accumulate.
const SWEPT_PER_WRITE: usize = 2;

/// A backend that holds rows in process memory.
#[derive(Debug)]
pub struct MemoryBackend {
    start: Instant,
    shards: [Mutex<Shard>; SHARDS],
    settings: Mutex<Option<Bytes>>,
}

/// The rows in one range of IDs.
#[derive(Debug, Default)]
struct Shard {
    entries: BTreeMap<RecordId, Entry>,
    /// Index by expiry time, with exactly one item per entry.
    expiries: BTreeSet<(StoreTime, RecordId)>,
    /// The IDs of the claimed and unknown records.
    unresolved: BTreeSet<RecordId>,
    tombstones: Tombstones,
}

#[derive(Debug)]
struct Entry {
    bytes: Bytes,
    written_at: StoreTime,
    expires_at: StoreTime,
}

impl Entry {
    /// Returns up to `max_len` bytes of the row, or `None` if it has expired.
    fn row(&self, max_len: usize, now: StoreTime) -> Option<Row> {
        let length = self.bytes.len();
        let row = || Row {
            bytes: self.bytes.slice(..length.min(max_len)),
            length,
            idle: Ok(now.since(self.written_at)),
        };
        (now < self.expires_at).then(row)
    }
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
        (shard, StoreTime(self.start.elapsed()))
    }

    /// Returns up to `limit` rows with IDs greater than `after`.
    fn page(&self, which: Selection, mut after: Option<RecordId>, limit: usize) -> RowPage {
        let mut records = Vec::new();
        // Expired rows count towards the limit, which bounds the work per page.
        let mut remaining = limit;
        for index in after.as_ref().map_or(0, shard_of)..SHARDS {
            let (shard, now) = self.lock_shard(index);
            let range = (
                after.map_or(Bound::Unbounded, Bound::Excluded),
                Bound::Unbounded,
            );
            let entries: Box<dyn Iterator<Item = (&RecordId, &Entry)>> = match which {
                Selection::All => Box::new(shard.entries.range(range)),
                Selection::Unresolved => Box::new(
                    shard
                        .unresolved
                        .range(range)
                        .filter_map(|id| shard.entries.get_key_value(id)),
                ),
            };
            for (id, entry) in entries {
                if remaining == 0 {
                    return Page {
                        records,
                        next: after.map(Cursor::After),
                        is_complete: true,
                    };
                }
                remaining -= 1;
                after = Some(*id);
                records.extend(entry.row(HEAD_LEN, now).map(|row| (*id, row)));
            }
        }
        Page {
            records,
            next: None,
            is_complete: true,
        }
    }
}

/// Shards by ID prefix, so that iterating over the shards yields sorted IDs.
fn shard_of(id: &RecordId) -> usize {
    usize::from(id.0[0]) * SHARDS / 256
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
        let entry = self.entries.get(id);
        // Check the condition `when` against the current row and the tombstones. This changes
        // nothing yet.
        let written =
            self.tombstones
                .evaluate(id, when, entry.and_then(|entry| entry.row(HEAD_LEN, now)));
        if let Written::Conflict(_) = written {
            return written;
        }
        if let Some(token) = Tombstones::token_for(when, change) {
            self.tombstones.add(id, token);
        }
        if let Some(entry) = entry {
            self.expiries.remove(&(entry.expires_at, *id));
            self.unresolved.remove(id);
        }
        let Some(row) = &change.row else {
            self.entries.remove(id);
            return written;
        };
        let expires_at = StoreTime(
            now.0
                .saturating_add(Duration::from_millis(codec::millis(row.record.retention))),
        );
        self.expiries.insert((expires_at, *id));
        if !matches!(row.record.state, State::Completed(_)) {
            self.unresolved.insert(*id);
        }
        self.entries.insert(
            *id,
            Entry {
                bytes: Bytes::copy_from_slice(&row.bytes),
                written_at: now,
                expires_at,
            },
        );
        written
    }

    fn sweep(&mut self, now: StoreTime) {
        for _ in 0..SWEPT_PER_WRITE {
            let Some(&(_, id)) = self.expiries.first().filter(|(expiry, _)| *expiry <= now) else {
                return;
            };
            self.expiries.pop_first();
            self.entries.remove(&id);
            self.unresolved.remove(&id);
        }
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
        let max_len = if let Part::Head = part {
            HEAD_LEN
        } else {
            usize::MAX
        };
        let (shard, now) = self.lock_shard(shard_of(id));
        Ok(shard
            .entries
            .get(id)
            .and_then(|entry| entry.row(max_len, now)))
    }

    async fn scan(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<RowPage>, StoreError> {
        // `in_id_order` yields the ID to continue after, if any, or fails for a cursor from another
        // kind of backend.
        Ok(from
            .in_id_order()
            .map(|after| self.page(which, after, limit)))
    }

    async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        let mut settings = self.settings.lock();
        if new.is_some() && settings.as_deref() == expected {
            *settings = new.map(Bytes::copy_from_slice);
        }
        Ok(settings.clone())
    }

    async fn health(&self) -> Result<Health, StoreError> {
        Ok(Health::default())
    }
}

/// The removal of expired rows is not observable through the trait.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::backend::NewRow;
    use oncegate_core::idempotency::{
        CallerTag, ClaimToken, Expect, Fingerprint, Record, RouteName, WallMillis, Write,
        protocol::swap::Transition,
    };

    const HOLDER: Expect = Expect::HeldBy(ClaimToken([1; 16]));

    fn at(millis: u64) -> StoreTime {
        StoreTime(Duration::from_millis(millis))
    }

    fn claim(retention: u64) -> Record {
        Record {
            token: ClaimToken([1; 16]),
            fingerprint: Fingerprint([0; 32]),
            caller: CallerTag([0; 32]),
            lease: Duration::from_millis(10),
            retention: Duration::from_millis(retention),
            started_at: WallMillis(0),
            details: None,
            route: RouteName::from("r"),
            state: State::Claimed,
        }
    }

    fn swap(shard: &mut Shard, number: u8, expect: Expect, write: &Write, millis: u64) -> Written {
        let id = RecordId([number; 32]);
        let row = write.record().map(|record| NewRow {
            record,
            bytes: codec::encode(&id, record).into(),
        });
        let Transition { when, kind } = Transition::new(expect, write);
        shard.write(&id, When::Matches(&when), &Change { kind, row }, at(millis))
    }

    #[test]
    fn expired_rows_are_removed_faster_than_added() {
        let mut shard = Shard::default();
        for number in 0..150 {
            let now = if number < 100 { 0 } else { 100 };
            assert_eq!(
                swap(
                    &mut shard,
                    number,
                    Expect::Absent,
                    &Write::Claim(claim(100)),
                    now
                ),
                Written::Created
            );
        }
        assert_eq!(
            (
                shard.entries.len(),
                shard.expiries.len(),
                shard.unresolved.len()
            ),
            (50, 50, 50)
        );
    }

    #[test]
    fn row_has_one_expiry_entry_after_rewrites() {
        let mut shard = Shard::default();
        assert_eq!(
            swap(&mut shard, 1, Expect::Absent, &Write::Claim(claim(100)), 0),
            Written::Created
        );
        assert_eq!(
            swap(&mut shard, 1, HOLDER, &Write::Renew(claim(50)), 5),
            Written::Changed
        );
        let refused = swap(&mut shard, 1, Expect::Absent, &Write::Claim(claim(100)), 6);
        assert!(matches!(refused, Written::Conflict(Some(_))));
        assert_eq!(
            shard.expiries.iter().collect::<Vec<_>>(),
            [&(at(55), RecordId([1; 32]))]
        );
        assert_eq!(
            swap(&mut shard, 1, HOLDER, &Write::Delete, 7),
            Written::Changed
        );
        assert_eq!(
            swap(&mut shard, 1, HOLDER, &Write::Delete, 8),
            Written::Conflict(None)
        );
        assert!(
            shard.expiries.is_empty() && shard.entries.is_empty() && shard.unresolved.is_empty()
        );
    }
}
