//! Orders the responses that wait for their clients, so that the one with the oldest progress is
//! shed first.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::uploads::STALLED_AFTER;

/// A response that is not stalled is shed only while all waiting responses together hold more than
/// this. Even a fast client makes a large response wait briefly, so a very small budget would
/// otherwise abort ordinary downloads.
const MIN_ALLOWANCE: u64 = 12 << 20;

/// A response that its client has not read yet.
pub(crate) trait UnreadResponse: Send {
    /// Returns when the client last accepted part of the response.
    fn last_progress(&self) -> Instant;

    /// Aborts the response. Its memory is freed once its connection's task has run.
    fn shed(&self);
}

/// The responses that may be shed.
#[derive(Default)]
pub(super) struct WaitingResponses(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    /// The entries by their ID.
    entries: BTreeMap<u64, Entry>,
    /// The position of each entry, starting with the one that has waited longest.
    order: BTreeSet<Position>,
    /// The sum of the entries' `bytes`.
    bytes: u64,
    last_id: u64,
}

struct Entry {
    response: Box<dyn UnreadResponse>,
    bytes: u64,
    /// A copy of `response.last_progress()`, which may be out of date. Only [`Queue::oldest`]
    /// updates it, so that sending data does not take the lock.
    known_progress: Instant,
}

/// An entry's place in the queue. Positions sort by their fields, in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    known_progress: Instant,
    id: u64,
}

impl WaitingResponses {
    /// Adds a response that holds `bytes` of memory, and returns its ID.
    pub(super) fn insert(&self, response: Box<dyn UnreadResponse>, bytes: u64) -> u64 {
        let known_progress = response.last_progress();
        let entry = Entry {
            response,
            bytes,
            known_progress,
        };
        self.0.lock().insert(entry)
    }

    /// Removes a response, unless it has already been shed.
    pub(super) fn remove(&self, id: u64) {
        // The entry is bound to a name, so that it is dropped after the lock is released.
        let _entry = self.0.lock().remove(id);
    }

    /// Sheds responses until the rest hold at most `allowance` bytes. Once they hold no more than
    /// [`MIN_ALLOWANCE`], it sheds only stalled ones.
    pub(super) fn shed_above(&self, allowance: u64) {
        while let Some(entry) = self.take_oldest_above(allowance) {
            entry.response.shed();
        }
    }

    /// Sheds stalled responses until `bytes` are freed.
    pub(super) fn shed_stalled(&self, bytes: u64) {
        let mut missing = bytes;
        while missing > 0 {
            let Some(entry) = self.take_oldest_if_stalled() else {
                return;
            };
            entry.response.shed();
            missing = missing.saturating_sub(entry.bytes);
        }
    }

    /// Removes the next response that [`Self::shed_above`] must shed.
    ///
    /// The caller sheds it after the lock is released. Shedding can drop the response, which calls
    /// [`Self::remove`] and would take the lock again.
    fn take_oldest_above(&self, allowance: u64) -> Option<Entry> {
        let mut queue = self.0.lock();
        let oldest = queue.oldest()?;

        let may_shed = oldest.is_stalled() || queue.bytes > MIN_ALLOWANCE;
        if queue.bytes > allowance && may_shed {
            queue.remove(oldest.id)
        } else {
            None
        }
    }

    fn take_oldest_if_stalled(&self) -> Option<Entry> {
        let mut queue = self.0.lock();
        let oldest = queue.oldest().filter(|oldest| oldest.is_stalled())?;
        queue.remove(oldest.id)
    }
}

impl Position {
    fn is_stalled(self) -> bool {
        self.known_progress.elapsed() >= STALLED_AFTER
    }
}

impl Queue {
    fn insert(&mut self, entry: Entry) -> u64 {
        self.last_id += 1;
        let id = self.last_id;

        self.bytes += entry.bytes;
        self.order.insert(entry.position(id));
        self.entries.insert(id, entry);
        id
    }

    /// Returns the position of the longest-waiting entry. Entries that have progressed since they
    /// were last checked move to their new positions.
    fn oldest(&mut self) -> Option<Position> {
        loop {
            let first = *self.order.first()?;
            let entry = self.entries.get_mut(&first.id)?;
            entry.known_progress = entry.response.last_progress();
            if entry.known_progress == first.known_progress {
                return Some(first);
            }

            self.order.pop_first();
            self.order.insert(entry.position(first.id));
        }
    }

    fn remove(&mut self, id: u64) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        self.order.remove(&entry.position(id));
        self.bytes -= entry.bytes;
        Some(entry)
    }
}

impl Entry {
    fn position(&self, id: u64) -> Position {
        Position {
            known_progress: self.known_progress,
            id,
        }
    }
}
