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

/// The time of the upload's last progress, and a unique number.
type Key = (Instant, u64);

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
    bytes: u64,
    /// The part of `bytes` that only the upload's own task can free.
    overhead: u64,
    /// Never used to send. Dropping it tells `wait` that the upload was shed.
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
        let mut guard = self.insert(
            last_progress,
            Entry {
                buffer,
                bytes,
                overhead,
                _shed: sender,
            },
        );
        let output = tokio::select! {
            output = input => output,
            _ = shed => return None,
        };
        let buffer = self.0.lock().remove(guard.key)?.buffer;
        // The upload was not shed, so dropping the guard must not subtract from `closing_bytes`.
        guard.overhead = 0;
        Some((buffer, output))
    }

    fn insert(&self, last_progress: Instant, entry: Entry) -> RemoveOnDrop<'_> {
        let mut queue = self.0.lock();
        queue.last_id += 1;
        queue.bytes += entry.bytes;
        let key = (last_progress, queue.last_id);
        let overhead = entry.overhead;
        queue.entries.insert(key, entry);
        RemoveOnDrop {
            uploads: self,
            key,
            overhead,
        }
    }

    /// Drops the buffer of the eligible upload with the oldest progress, if it is stalled or all
    /// uploads together use more than `allowance` bytes. Returns whether it did.
    pub(super) fn shed_one(
        &self,
        allowance: u64,
        is_eligible: impl Fn(&PartialUpload) -> bool,
    ) -> bool {
        let mut queue = self.0.lock();
        let Some((&key, _)) = queue
            .entries
            .iter()
            .find(|(_, entry)| is_eligible(&entry.buffer))
        else {
            return false;
        };
        if queue.bytes <= allowance && key.0.elapsed() < STALLED_AFTER {
            return false;
        }
        let overhead = queue.remove(key).map_or(0, |entry| entry.overhead);
        queue.closing_bytes += overhead;
        true
    }

    pub(super) fn closing_bytes(&self) -> u64 {
        self.0.lock().closing_bytes
    }
}

struct RemoveOnDrop<'a> {
    uploads: &'a WaitingUploads,
    key: Key,
    /// Zero once the upload has taken its buffer back.
    overhead: u64,
}

impl Drop for RemoveOnDrop<'_> {
    fn drop(&mut self) {
        let mut queue = self.uploads.0.lock();
        // A missing entry was either shed, which added its overhead to `closing_bytes`, or taken
        // back by its upload.
        if queue.remove(self.key).is_none() {
            queue.closing_bytes -= self.overhead;
        }
    }
}
