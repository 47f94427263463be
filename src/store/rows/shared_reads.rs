//! Lets concurrent readers of one large, completed record share a single read from the backend.
//!
//! The readers of a record get the same cell, which the first successful one fills. The cell exists
//! only while one of them holds it, so this is not a cache.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use oncegate_core::idempotency::{ClaimToken, Record, RecordId};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

#[derive(Debug, Default)]
pub(super) struct SharedReads(Mutex<HashMap<ReadKey, Weak<OnceCell<Record>>>>);

/// Uniquely identifies a completed record. The token tells it apart from a later record that reuses
/// the ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ReadKey {
    pub(super) id: RecordId,
    pub(super) token: ClaimToken,
}

/// One reader's handle to a shared read. Dropping the last handle removes the map entry.
#[must_use]
pub(super) struct SharedRead<'a> {
    reads: &'a SharedReads,
    key: ReadKey,
    /// The shared cell. It is an `Option` so that `drop` can give it up while the map is locked.
    record: Option<Arc<OnceCell<Record>>>,
}

impl SharedReads {
    pub(super) fn join(&self, key: ReadKey) -> SharedRead<'_> {
        let mut reads = self.0.lock();
        let record = match reads.get(&key).and_then(Weak::upgrade) {
            Some(existing) => existing,
            None => {
                let new = Arc::default();
                reads.insert(key, Arc::downgrade(&new));
                new
            }
        };

        SharedRead {
            reads: self,
            key,
            record: Some(record),
        }
    }
}

impl SharedRead<'_> {
    pub(super) fn record(&self) -> &Arc<OnceCell<Record>> {
        self.record
            .as_ref()
            .expect("invariant: only `drop` takes the cell")
    }
}

impl Drop for SharedRead<'_> {
    fn drop(&mut self) {
        let mut reads = self.reads.0.lock();
        self.record = None;

        let was_last_reader = reads
            .get(&self.key)
            .is_some_and(|record| record.strong_count() == 0);
        if was_last_reader {
            reads.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(token: u8) -> ReadKey {
        ReadKey {
            id: RecordId([1; 32]),
            token: ClaimToken([token; 16]),
        }
    }

    #[test]
    fn read_is_shared_and_removed_with_last_reader() {
        let reads = SharedReads::default();

        let first = reads.join(key(1));
        let second = reads.join(key(1));
        let other = reads.join(key(2));
        assert!(Arc::ptr_eq(first.record(), second.record()));
        assert!(
            !Arc::ptr_eq(first.record(), other.record()),
            "different tokens must not share a read"
        );

        drop(first);
        let third = reads.join(key(1));
        assert!(Arc::ptr_eq(second.record(), third.record()));

        drop((second, third, other));
        assert_eq!(reads.0.lock().len(), 0);
    }
}
