//! Holds the buffers of uploads while they wait for their client, so that any thread can *shed* an upload: free its
//! buffer immediately and make it fail.
//!
//! An *upload* is a request body that is being received. Its *overhead* is the memory that it uses besides the buffer,
//! such as its connection's buffers. Shedding frees that only later, when the upload's own task next runs.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::oneshot, time::Instant};

/// A transfer that has made no progress for this long is stalled.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(2);

/// The time of the upload's last progress, and a unique number.
type Key = (Instant, u64);

#[derive(Debug)]
pub(super) struct WaitingUploads<T>(Mutex<Queue<T>>);

#[derive(Debug)]
struct Queue<T> {
    entries: BTreeMap<Key, Entry<T>>,
    /// The sum of the entries' `bytes`.
    bytes: u64,
    /// The overhead of uploads that were shed and whose tasks have not run since.
    closing_bytes: u64,
    last_id: u64,
}

#[derive(Debug)]
struct Entry<T> {
    buffer: T,
    bytes: u64,
    /// The part of `bytes` that only the upload's own task can free.
    overhead: u64,
    /// Never used to send. Dropping it tells `wait` that the upload was shed.
    _shed: oneshot::Sender<()>,
}

impl<T> Queue<T> {
    fn remove(&mut self, key: Key) -> Option<Entry<T>> {
        let entry = self.entries.remove(&key)?;
        self.bytes -= entry.bytes;
        Some(entry)
    }
}

impl<T> WaitingUploads<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Queue { entries: BTreeMap::new(), bytes: 0, closing_bytes: 0, last_id: 0 }))
    }

    /// Holds `buffer` until `input` completes. Returns `None` if it is shed first. The upload uses `bytes` of memory,
    /// of which `overhead` is outside the buffer.
    pub(super) async fn wait<F: Future>(
        &self,
        buffer: T,
        bytes: u64,
        overhead: u64,
        last_progress: Instant,
        input: F,
    ) -> Option<(T, F::Output)> {
        let (sender, shed) = oneshot::channel();
        let mut guard = self.insert(last_progress, Entry { buffer, bytes, overhead, _shed: sender });
        let output = tokio::select! {
            output = input => output,
            _ = shed => return None,
        };
        let buffer = self.queue().remove(guard.key)?.buffer;
        // The upload was not shed, so dropping the guard must not subtract from `closing_bytes`.
        guard.overhead = 0;
        Some((buffer, output))
    }

    fn insert(&self, last_progress: Instant, entry: Entry<T>) -> RemoveOnDrop<'_, T> {
        let mut queue = self.queue();
        queue.last_id += 1;
        queue.bytes += entry.bytes;
        let key = (last_progress, queue.last_id);
        let overhead = entry.overhead;
        queue.entries.insert(key, entry);
        RemoveOnDrop { uploads: self, key, overhead }
    }

    /// Drops the buffer of the eligible upload with the oldest progress, if it is stalled or all uploads together use
    /// more than `allowance` bytes. Returns whether it did.
    pub(super) fn shed_one(&self, allowance: u64, is_eligible: impl Fn(&T) -> bool) -> bool {
        let mut queue = self.queue();
        let Some((&key, _)) = queue.entries.iter().find(|(_, entry)| is_eligible(&entry.buffer)) else { return false };
        if queue.bytes <= allowance && key.0.elapsed() < STALLED_AFTER {
            return false;
        }
        let overhead = queue.remove(key).map_or(0, |entry| entry.overhead);
        queue.closing_bytes += overhead;
        true
    }

    pub(super) fn closing_bytes(&self) -> u64 {
        self.queue().closing_bytes
    }

    fn queue(&self) -> MutexGuard<'_, Queue<T>> {
        self.0.lock()
    }
}

struct RemoveOnDrop<'a, T> {
    uploads: &'a WaitingUploads<T>,
    key: Key,
    /// Zero once the upload has taken its buffer back.
    overhead: u64,
}

impl<T> Drop for RemoveOnDrop<'_, T> {
    fn drop(&mut self) {
        let mut queue = self.uploads.queue();
        // A missing entry was either shed, which added its overhead to `closing_bytes`, or taken back by its upload.
        if queue.remove(self.key).is_none() {
            queue.closing_bytes -= self.overhead;
        }
    }
}
