//! The in-memory store (`memory:`), for tests and evaluation. Records are lost when the process exits.
//!
//! It is a thin wrapper around [`RecordSlot::swap`] and serves as the reference for the other backends.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use bytes::Bytes;

use super::{
    Health, Store, StoreFuture,
    listing::{Cursor, IndexPage, ListedRecord, MAX_PAGE_SIZE, Page, Selection},
};
use crate::idempotency::{
    Expect, RecordId, RecordSlot, RecordSummary, State, StoreTime, StoredRecord, SwapResult, Write,
};

/// Number of independently locked shards, to reduce contention.
const SHARDS: usize = 16;

/// Expired records removed per swap. A swap adds at most one, so expired records cannot accumulate.
const SWEPT_PER_SWAP: usize = 2;

/// A store that holds records in process memory.
#[derive(Debug)]
pub struct MemoryStore {
    start: Instant,
    shards: [Mutex<Shard>; SHARDS],
    settings: Mutex<Option<Bytes>>,
}

/// The records in one range of IDs.
#[derive(Debug, Default)]
struct Shard {
    slots: BTreeMap<RecordId, RecordSlot>,
    /// Index by expiry time, with exactly one entry per record.
    expiries: BTreeSet<(StoreTime, RecordId)>,
    /// The IDs of the claimed and unknown records.
    unresolved: BTreeSet<RecordId>,
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryStore {
    /// Creates an empty store.
    #[must_use]
    pub fn new() -> Self {
        Self { start: Instant::now(), shards: Default::default(), settings: Mutex::default() }
    }

    /// Returns the number of records, including expired ones that have not been removed yet.
    #[must_use]
    pub fn len(&self) -> usize {
        self.shards.iter().map(|shard| lock(shard).slots.len()).sum()
    }

    /// Returns whether the store holds no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Locks the record's shard and reads the clock under the lock, so that time is monotonic for each record.
    fn lock_shard(&self, id: &RecordId) -> (MutexGuard<'_, Shard>, StoreTime) {
        let shard = lock(&self.shards[shard_of(id)]);
        (shard, StoreTime(self.start.elapsed()))
    }

    /// Returns up to `limit` records with IDs greater than `after`.
    fn page(&self, selection: Selection, after: Option<RecordId>, limit: usize) -> Page {
        let mut records = Vec::new();
        let mut lower_bound = after.map_or(Bound::Unbounded, Bound::Excluded);
        // Expired records count towards the limit, which bounds the work per page.
        let mut remaining = limit.clamp(1, MAX_PAGE_SIZE);
        for shard in &self.shards[after.as_ref().map_or(0, shard_of)..] {
            let shard = lock(shard);
            let now = StoreTime(self.start.elapsed());
            let range = (lower_bound, Bound::Unbounded);
            let slots: Box<dyn Iterator<Item = (&RecordId, &RecordSlot)>> = match selection {
                Selection::All => Box::new(shard.slots.range(range)),
                Selection::Unresolved => {
                    Box::new(shard.unresolved.range(range).filter_map(|id| shard.slots.get_key_value(id)))
                }
            };
            for (id, slot) in slots {
                if remaining == 0 {
                    return Page { next: bound_id(lower_bound).map(Cursor::After), records };
                }
                remaining -= 1;
                lower_bound = Bound::Excluded(*id);
                if let Some((record, written_at)) = slot.entry().filter(|_| !slot.is_vacant(now)) {
                    records
                        .push(ListedRecord { id: *id, summary: Ok(RecordSummary::new(record, now.since(written_at))) });
                }
            }
        }
        Page { records, next: None }
    }
}

/// Shards by ID prefix, so that iterating over the shards yields sorted IDs.
fn shard_of(id: &RecordId) -> usize {
    usize::from(id.0[0]) * SHARDS / 256
}

fn bound_id(bound: Bound<RecordId>) -> Option<RecordId> {
    match bound {
        Bound::Included(id) | Bound::Excluded(id) => Some(id),
        Bound::Unbounded => None,
    }
}

/// Locks `mutex`, ignoring poisoning: no update can panic halfway through.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shard {
    fn swap(&mut self, id: &RecordId, expect: Expect, write: &Write, now: StoreTime) -> SwapResult {
        self.sweep(now);
        let slot = self.slots.get(id);
        let (swapped, after) = slot.unwrap_or(&RecordSlot::default()).plan_swap(expect, write, now);
        // A refused swap leaves the shard untouched.
        if let Some(after) = after {
            if let Some(expiry) = slot.and_then(expiry_of) {
                self.expiries.remove(&(expiry, *id));
            }
            if after.entry().is_some_and(|(record, _)| !matches!(record.state, State::Completed(_))) {
                self.unresolved.insert(*id);
            } else {
                self.unresolved.remove(id);
            }
            match expiry_of(&after) {
                Some(expiry) => {
                    self.expiries.insert((expiry, *id));
                    self.slots.insert(*id, after.detached());
                }
                None => drop(self.slots.remove(id)),
            }
        }
        swapped
    }

    fn sweep(&mut self, now: StoreTime) {
        for _ in 0..SWEPT_PER_SWAP {
            match self.expiries.first() {
                Some(&(expiry, id)) if expiry <= now => {
                    self.expiries.pop_first();
                    self.slots.remove(&id);
                    self.unresolved.remove(&id);
                }
                Some(_) | None => return,
            }
        }
    }
}

/// Returns the end of the record's retention, or `None` for an empty slot.
fn expiry_of(slot: &RecordSlot) -> Option<StoreTime> {
    slot.entry().map(|(record, written_at)| StoreTime(written_at.0.saturating_add(record.retention)))
}

impl Store for MemoryStore {
    fn swap<'a>(&'a self, id: &'a RecordId, expect: Expect, write: &'a Write) -> StoreFuture<'a, SwapResult> {
        Box::pin(async move {
            let (mut shard, now) = self.lock_shard(id);
            Ok(shard.swap(id, expect, write, now))
        })
    }

    fn read<'a>(&'a self, id: &'a RecordId) -> StoreFuture<'a, Option<StoredRecord>> {
        Box::pin(async move {
            let (shard, now) = self.lock_shard(id);
            Ok(shard.slots.get(id).and_then(|slot| slot.get(now)))
        })
    }

    fn is_sharded(&self) -> bool {
        false
    }

    fn swap_settings<'a>(
        &'a self,
        expected: Option<&'a [u8]>,
        new: Option<&'a [u8]>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        let mut settings = lock(&self.settings);
        if let Some(new) = new
            && settings.as_deref() == expected
        {
            *settings = Some(Bytes::copy_from_slice(new));
        }
        Box::pin(std::future::ready(Ok(settings.clone())))
    }

    fn health(&self) -> StoreFuture<'_, Health> {
        Box::pin(async { Ok(Health::default()) })
    }

    fn list<'a>(&'a self, from: &'a Cursor, limit: usize) -> StoreFuture<'a, Option<Page>> {
        Box::pin(async move {
            Ok(match from {
                Cursor::Start => Some(self.page(Selection::All, None, limit)),
                Cursor::After(id) => Some(self.page(Selection::All, Some(*id), limit)),
                Cursor::Scan { .. } => None,
            })
        })
    }

    fn list_unresolved(&self, after: Option<RecordId>, limit: usize) -> StoreFuture<'_, IndexPage> {
        Box::pin(async move { Ok(IndexPage::complete(self.page(Selection::Unresolved, after, limit))) })
    }

    fn ping(&self) -> StoreFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }
}

#[cfg(test)]
mod tests;
