//! Holds the buffers of uploads while they wait for their client, so that any thread can shed an
//! upload and free its buffer immediately.

use std::{collections::BTreeMap, mem, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use super::PartialUpload;

/// A transfer that has made no progress for this long is stalled.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(2);

/// The uploads that may be shed.
#[derive(Default)]
pub(super) struct WaitingUploads(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    /// The uploads, starting with the one whose last progress is the oldest.
    entries: BTreeMap<Position, Entry>,
    /// The memory that the entries use together.
    bytes: u64,
    /// The overhead of uploads that were shed. Only an upload's task can free it, so the upload is
    /// *closing* until that task next runs.
    closing_bytes: u64,
    last_id: u64,
}

/// An upload's place in the queue. Positions sort by their fields, in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    last_progress: Instant,
    id: u64,
}

struct Entry {
    buffer: PartialUpload,
    /// The part of the buffer's reservation that is for the overhead.
    overhead: u64,
    /// Nothing is sent on this channel. Dropping it tells `wait` that the upload was shed.
    _shed: oneshot::Sender<()>,
}

impl WaitingUploads {
    /// Holds `buffer` until `input` completes, and returns both. Returns `None` if the upload is
    /// shed first. `overhead` is in bytes, and is included in the buffer's reservation.
    pub(super) async fn wait<F: Future>(
        &self,
        buffer: PartialUpload,
        overhead: u64,
        last_progress: Instant,
        input: F,
    ) -> Option<(PartialUpload, F::Output)> {
        let (sender, shed) = oneshot::channel();
        let entry = Entry {
            buffer,
            overhead,
            _shed: sender,
        };
        let position = self.0.lock().insert(last_progress, entry);
        let guard = WaitGuard {
            uploads: self,
            position,
            overhead,
        };

        let output = tokio::select! {
            output = input => output,
            _ = shed => return None,
        };

        // Another thread may have shed the upload after `input` completed.
        let buffer = guard.take_back()?;
        Some((buffer, output))
    }

    pub(super) fn shed_stalled(&self) {
        loop {
            let mut queue = self.0.lock();
            match queue.oldest() {
                Some(oldest) if oldest.is_stalled() => queue.shed(oldest),
                Some(_) | None => return,
            }
        }
    }

    /// Sheds the upload with the oldest progress, if it is stalled or all uploads together use more
    /// than `share` bytes. Returns whether it did.
    pub(super) fn shed_oldest(&self, share: u64) -> bool {
        let mut queue = self.0.lock();
        let Some(oldest) = queue.oldest() else {
            return false;
        };

        let may_shed = oldest.is_stalled() || queue.bytes > share;
        if may_shed {
            queue.shed(oldest);
        }
        may_shed
    }

    /// Sheds the upload over `LARGE_REQUEST_BYTES` with the oldest progress, even if it is not
    /// stalled. Returns whether there was one.
    pub(super) fn shed_oldest_large(&self) -> bool {
        let mut queue = self.0.lock();
        let Some(oldest) = queue.oldest_large() else {
            return false;
        };

        queue.shed(oldest);
        true
    }

    pub(super) fn closing_bytes(&self) -> u64 {
        self.0.lock().closing_bytes
    }
}

impl Queue {
    fn insert(&mut self, last_progress: Instant, entry: Entry) -> Position {
        self.last_id += 1;
        let position = Position {
            last_progress,
            id: self.last_id,
        };

        self.bytes += entry.buffer.reservation.bytes;
        self.entries.insert(position, entry);
        position
    }

    fn remove(&mut self, position: Position) -> Option<Entry> {
        let entry = self.entries.remove(&position)?;
        self.bytes -= entry.buffer.reservation.bytes;
        Some(entry)
    }

    /// Drops the upload's buffer, wakes its task, and counts it as closing.
    fn shed(&mut self, position: Position) {
        if let Some(entry) = self.remove(position) {
            self.closing_bytes += entry.overhead;
        }
    }

    fn oldest(&self) -> Option<Position> {
        self.entries.keys().next().copied()
    }

    fn oldest_large(&self) -> Option<Position> {
        let (position, _) = self
            .entries
            .iter()
            .find(|(_, entry)| entry.buffer.reservation.is_for_large_request())?;
        Some(*position)
    }
}

impl Position {
    fn is_stalled(self) -> bool {
        self.last_progress.elapsed() >= STALLED_AFTER
    }
}

/// Cleans up after a wait that ends without the task taking its buffer back.
#[must_use]
struct WaitGuard<'a> {
    uploads: &'a WaitingUploads,
    position: Position,
    overhead: u64,
}

impl WaitGuard<'_> {
    /// Removes the upload from the queue and returns its buffer, or `None` if it has been shed.
    fn take_back(self) -> Option<PartialUpload> {
        let entry = self.uploads.0.lock().remove(self.position)?;

        // Nothing is left to clean up, so `drop` must not run.
        mem::forget(self);
        Some(entry.buffer)
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let mut queue = self.uploads.0.lock();

        // The entry of a cancelled task is still in the queue, unless it has been shed.
        let was_shed = queue.remove(self.position).is_none();
        if was_shed {
            // The upload's task is running now, so the upload is no longer closing.
            queue.closing_bytes -= self.overhead;
        }
    }
}
