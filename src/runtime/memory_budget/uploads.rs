//! Holds the buffers of uploads while they wait for their client, so that any thread can *shed* an
//! upload: free its buffer immediately and make it fail.
//!
//! An *upload* is a request body that is being received. Its *buffer* is a [`PartialUpload`]:
//! the blocks received so far and their reservation in the memory budget. Its *overhead* is the
//! memory that it uses besides those blocks, such as its connection's buffers. An upload is
//! *large* if its body exceeds `LARGE_REQUEST_BYTES` (1 MiB).
//!
//! An upload's task puts the buffer into the queue whenever it waits for more data. The wait ends
//! in one of three ways:
//!
//! - Data arrives, and the task takes the buffer back.
//! - The task is cancelled, which drops the buffer.
//! - The upload is shed, which drops the buffer too. Only the task can free the overhead, so the
//!   upload is *closing* until the task next runs.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use super::PartialUpload;

/// A transfer that has made no progress for this long is stalled.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(2);

// An *allowance* is the memory that the waiting uploads may use together. Above it, even an upload
// that is not stalled is shed.

/// The uploads cannot exceed this allowance, so only stalled ones are shed.
const UNLIMITED_ALLOWANCE: u64 = u64::MAX;
/// Any upload exceeds this allowance, so it is shed whether or not it is stalled.
const NO_ALLOWANCE: u64 = 0;

/// An upload's place in the queue. Positions sort by their fields, in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    last_progress: Instant,
    id: u64,
}

/// The uploads that may be shed.
#[derive(Default)]
pub(super) struct WaitingUploads(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    entries: BTreeMap<Position, Entry>,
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
    fn remove(&mut self, position: Position) -> Option<Entry> {
        let entry = self.entries.remove(&position)?;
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
        let buffer = self.0.lock().remove(guard.position)?.buffer;
        // The guard will find the entry missing, as it would after shedding. But nothing was added
        // to `closing_bytes`, so it must subtract nothing.
        guard.overhead_if_shed = 0;
        Some((buffer, output))
    }

    /// Queues `entry` until it is removed or the returned guard is dropped.
    fn insert(&self, last_progress: Instant, entry: Entry) -> RemoveOnDrop<'_> {
        let mut queue = self.0.lock();
        queue.last_id += 1;
        let position = Position {
            last_progress,
            id: queue.last_id,
        };

        let overhead = entry.overhead;
        queue.bytes += entry.bytes;
        queue.entries.insert(position, entry);

        RemoveOnDrop {
            uploads: self,
            position,
            overhead_if_shed: overhead,
        }
    }

    /// Sheds every stalled upload.
    pub(super) fn shed_stalled(&self) {
        while self.shed_oldest(UNLIMITED_ALLOWANCE) {}
    }

    /// Sheds the upload with the oldest progress, if it is stalled or all uploads together use more
    /// than `allowance` bytes. Returns whether it did.
    pub(super) fn shed_oldest(&self, allowance: u64) -> bool {
        self.shed_oldest_eligible(allowance, |_| true)
    }

    /// Sheds the large upload with the oldest progress, even if it is not stalled. Returns whether
    /// there was one.
    pub(super) fn shed_oldest_large(&self) -> bool {
        self.shed_oldest_eligible(NO_ALLOWANCE, |upload| {
            upload.reservation.is_for_large_request()
        })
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
        let Some((&position, entry)) = oldest else {
            return false;
        };

        let is_stalled = position.last_progress.elapsed() >= STALLED_AFTER;
        if !is_stalled && queue.bytes <= allowance {
            return false;
        }

        let overhead = entry.overhead;
        queue.remove(position);
        queue.closing_bytes += overhead;
        true
    }

    /// Returns the overhead of the uploads that were shed and whose tasks have not run since.
    pub(super) fn closing_bytes(&self) -> u64 {
        self.0.lock().closing_bytes
    }
}

/// Removes an upload from the queue, or its overhead from `closing_bytes`, when its wait ends or is
/// cancelled.
#[must_use]
struct RemoveOnDrop<'a> {
    uploads: &'a WaitingUploads,
    position: Position,
    /// What shedding this upload adds to `closing_bytes`. `wait` sets it to zero when it takes the
    /// buffer back, because the upload can then no longer be shed.
    overhead_if_shed: u64,
}

impl Drop for RemoveOnDrop<'_> {
    fn drop(&mut self) {
        let mut queue = self.uploads.0.lock();
        let was_queued = queue.remove(self.position).is_some();

        // An entry that was still queued belongs to a cancelled wait. A missing entry was either
        // shed or taken back. If it was shed, its task is running now, so the upload is no longer
        // closing. If it was taken back, this subtracts zero.
        if !was_queued {
            queue.closing_bytes -= self.overhead_if_shed;
        }
    }
}
