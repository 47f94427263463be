//! Holds the buffers of uploads while they wait for their client, so that any thread can *shed* an
//! upload: free its buffer immediately and make it fail.
//!
//! An *upload* is a request body that is being received. Its *overhead* is the memory that it uses
//! besides the buffer, such as its connection's buffers. Shedding frees that only later, when the
//! upload's own task next runs.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use super::PartialUpload;

/// A transfer that has made no progress for this long is stalled.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(2);

/// An upload's place in the queue. Keys sort by their fields, in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    last_progress: Instant,
    id: u64,
}

/// The uploads that may be shed.
#[derive(Default)]
pub(super) struct WaitingUploads(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    entries: BTreeMap<Key, Entry>,
    /// The sum of the entries' `bytes`.
    bytes: u64,
    /// The overhead of uploads that were shed and whose tasks have not run since.
    closing_bytes: u64,
    last_id: u64,
}

struct Entry {
    buffer: PartialUpload,
    /// All the memory that the upload uses.
    bytes: u64,
    /// The part of `bytes` that only the upload's own task can free.
    overhead: u64,
    /// Nothing is sent on this channel. Dropping it tells `wait` that the upload was shed.
    _shed: oneshot::Sender<()>,
}

impl Queue {
    fn remove(&mut self, key: Key) -> Option<Entry> {
        let entry = self.entries.remove(&key)?;
        self.bytes -= entry.bytes;
        Some(entry)
    }
}

impl WaitingUploads {
    /// Holds `buffer` until `input` completes. Returns `None` if it is shed first. The upload uses
    /// `bytes` of memory, of which `overhead` is outside the buffer.
    pub(super) async fn wait<F: Future>(
        &self,
        buffer: PartialUpload,
        bytes: u64,
        overhead: u64,
        last_progress: Instant,
        input: F,
    ) -> Option<(PartialUpload, F::Output)> {
        let (sender, shed) = oneshot::channel();
        let entry = Entry {
            buffer,
            bytes,
            overhead,
            _shed: sender,
        };
        let mut guard = self.insert(last_progress, entry);

        let output = tokio::select! {
            output = input => output,
            _ = shed => return None,
        };

        // Another thread may have shed the upload after `input` completed.
        let buffer = self.0.lock().remove(guard.key)?.buffer;
        // The upload was not shed, so dropping the guard must not subtract from `closing_bytes`.
        guard.overhead = 0;
        Some((buffer, output))
    }

    fn insert(&self, last_progress: Instant, entry: Entry) -> RemoveOnDrop<'_> {
        let mut queue = self.0.lock();
        queue.last_id += 1;
        let key = Key {
            last_progress,
            id: queue.last_id,
        };

        let overhead = entry.overhead;
        queue.bytes += entry.bytes;
        queue.entries.insert(key, entry);

        RemoveOnDrop {
            uploads: self,
            key,
            overhead,
        }
    }

    /// Sheds every stalled upload.
    pub(super) fn shed_stalled(&self) {
        // Uploads never exceed this allowance, so those that make progress are kept.
        while self.shed_oldest(u64::MAX) {}
    }

    /// Sheds the upload with the oldest progress, if it is stalled or all uploads together use more
    /// than `allowance` bytes. Returns whether it did.
    pub(super) fn shed_oldest(&self, allowance: u64) -> bool {
        self.shed_oldest_eligible(allowance, |_| true)
    }

    /// Sheds the large upload with the oldest progress, even if it is not stalled. Returns whether
    /// there was one.
    pub(super) fn shed_oldest_large(&self) -> bool {
        self.shed_oldest_eligible(0, |(_, reservation)| reservation.large > 0)
    }

    /// Like [`Self::shed_oldest`], but skips the uploads that are not eligible.
    fn shed_oldest_eligible(
        &self,
        allowance: u64,
        is_eligible: impl Fn(&PartialUpload) -> bool,
    ) -> bool {
        let mut queue = self.0.lock();
        let oldest = queue
            .entries
            .iter()
            .find(|(_, entry)| is_eligible(&entry.buffer));
        let Some((&key, entry)) = oldest else {
            return false;
        };

        let is_stalled = key.last_progress.elapsed() >= STALLED_AFTER;
        if !is_stalled && queue.bytes <= allowance {
            return false;
        }

        let overhead = entry.overhead;
        queue.remove(key);
        queue.closing_bytes += overhead;
        true
    }

    /// Returns the overhead of the uploads that were shed and whose tasks have not run since.
    pub(super) fn closing_bytes(&self) -> u64 {
        self.0.lock().closing_bytes
    }
}

/// Removes an upload from the queue's accounts when its wait ends or is cancelled.
#[must_use]
struct RemoveOnDrop<'a> {
    uploads: &'a WaitingUploads,
    key: Key,
    /// The upload's overhead, or zero once it has taken its buffer back.
    overhead: u64,
}

impl Drop for RemoveOnDrop<'_> {
    fn drop(&mut self) {
        let mut queue = self.uploads.0.lock();
        let was_queued = queue.remove(self.key).is_some();

        // A missing entry was either shed, which added its overhead to `closing_bytes`, or taken
        // back by its upload.
        if !was_queued {
            queue.closing_bytes -= self.overhead;
        }
    }
}
