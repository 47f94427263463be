//! Orders the responses that are waiting for their clients, so that the longest-waiting one is
//! *shed* (aborted to free its memory) first. A response is *stalled* if its client has read
//! nothing for [`STALLED_AFTER`].

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::uploads::STALLED_AFTER;

/// Responses that are not stalled may always hold this much. Even a fast client makes a large
/// response wait briefly, so a very small budget would otherwise abort ordinary downloads.
const MIN_ALLOWANCE: u64 = 12 << 20;

/// A response that its client has not read yet.
pub(crate) trait UnreadResponse: Send {
    /// Returns when the client last accepted part of the response.
    fn last_progress(&self) -> Instant;

    /// Aborts the response. Its memory is freed once its connection's task has run.
    fn shed(&self);
}

#[derive(Default)]
pub(super) struct WaitingResponses(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    entries: BTreeMap<u64, Entry>,
    /// The `known_progress` and ID of each entry.
    order: BTreeSet<(Instant, u64)>,
    bytes: u64,
    last_id: u64,
}

struct Entry {
    response: Box<dyn UnreadResponse>,
    bytes: u64,
    /// Updated only when the entry is about to be shed, so that sending data does not take the
    /// lock.
    known_progress: Instant,
}

impl WaitingResponses {
    /// Adds a response that holds `bytes` of memory, and returns its ID.
    pub(super) fn insert(&self, response: Box<dyn UnreadResponse>, bytes: u64) -> u64 {
        let known_progress = response.last_progress();
        let mut queue = self.0.lock();
        queue.last_id += 1;
        let id = queue.last_id;
        queue.bytes += bytes;
        queue.order.insert((known_progress, id));
        queue.entries.insert(
            id,
            Entry {
                response,
                bytes,
                known_progress,
            },
        );
        id
    }

    pub(super) fn remove(&self, id: u64) {
        // Bound to a name, so that the response is dropped after the lock is released.
        let _entry = self.0.lock().remove(id);
    }

    /// Sheds responses until the rest hold at most `allowance` bytes. Below [`MIN_ALLOWANCE`],
    /// sheds only stalled ones.
    pub(super) fn shed_above(&self, allowance: u64) {
        let is_excess =
            |total, is_stalled| total > allowance && (is_stalled || total > MIN_ALLOWANCE);
        while self.shed_oldest_if(is_excess).is_some() {}
    }

    /// Sheds stalled responses until `bytes` are freed.
    pub(super) fn shed_stalled(&self, mut bytes: u64) {
        while let Some(freed) = self.shed_oldest_if(|_, is_stalled| bytes > 0 && is_stalled) {
            bytes = bytes.saturating_sub(freed);
        }
    }

    /// Sheds the longest-waiting response if `condition(total_bytes, is_stalled)` holds, and
    /// returns its bytes.
    fn shed_oldest_if(&self, condition: impl Fn(u64, bool) -> bool) -> Option<u64> {
        let mut queue = self.0.lock();
        let (last_progress, id) = queue.oldest()?;
        if !condition(queue.bytes, last_progress.elapsed() >= STALLED_AFTER) {
            return None;
        }
        let entry = queue.remove(id)?;
        // Shedding can drop the response, which calls `remove`.
        drop(queue);
        entry.response.shed();
        Some(entry.bytes)
    }
}

impl Queue {
    /// Returns the last progress and ID of the longest-waiting entry. Reorders entries that have
    /// progressed meanwhile.
    fn oldest(&mut self) -> Option<(Instant, u64)> {
        loop {
            let &(known_progress, id) = self.order.first()?;
            let entry = self.entries.get_mut(&id)?;
            entry.known_progress = entry.response.last_progress();
            if entry.known_progress == known_progress {
                return Some((known_progress, id));
            }
            self.order.pop_first();
            self.order.insert((entry.known_progress, id));
        }
    }

    fn remove(&mut self, id: u64) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        self.order.remove(&(entry.known_progress, id));
        self.bytes -= entry.bytes;
        Some(entry)
    }
}
