//! Tracks the executions running in this process and the duplicate requests waiting for them.
//!
//! A waiter is woken as soon as a local execution of its key finishes. If another instance holds the claim, the waiter
//! polls the store with backoff instead.

pub(super) mod state;

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::sync::watch;

use self::state::InFlightState;
use crate::idempotency::{RecordId, acquire::LocalExecution};

/// This process's running executions and waiting duplicates, by record ID.
#[derive(Debug, Default)]
pub(super) struct InFlightTable {
    records: Mutex<HashMap<RecordId, RecordEntry>>,
    /// Total number of waiters. Modified only while `records` is locked.
    waiting: AtomicUsize,
}

#[derive(Debug, Default)]
struct RecordEntry {
    /// Created when the first waiter is added.
    finished: Option<watch::Sender<()>>,
    /// Has more than one element only if an earlier execution's claim was taken over or released.
    executions: Vec<Arc<InFlightState>>,
    waiting: usize,
}

/// A waiting duplicate request. Counts towards the waiter limits until dropped.
#[derive(Debug)]
pub(super) struct Waiter<'a> {
    table: &'a InFlightTable,
    record_id: RecordId,
    finished: watch::Receiver<()>,
    polls: u32,
}

/// Registers an execution in the [`InFlightTable`]. Dropping it removes the execution and wakes its waiters.
#[derive(Debug)]
pub(super) struct InFlightGuard {
    table: Arc<InFlightTable>,
    record_id: RecordId,
    state: Arc<InFlightState>,
}

impl InFlightGuard {
    pub(super) fn state(&self) -> &InFlightState {
        &self.state
    }

    /// Records that the claim was replaced or deleted in the store, and wakes waiters so that they read the record
    /// again.
    pub(super) fn mark_claim_lost(&self) {
        self.state.mark_claim_lost();
        self.table.update(self.record_id, RecordEntry::wake);
    }
}

/// How a claim was obtained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClaimKind {
    /// The store had no record. Registration fails if a local execution still holds a claim on the key.
    New,
    /// The claim replaced an existing record and supersedes any local execution.
    Takeover,
}

impl InFlightTable {
    /// Adds a waiter, or returns `None` if either limit is reached.
    ///
    /// The waiter observes any execution that finishes after this call, even before it starts waiting.
    pub(super) fn add_waiter(&self, record_id: RecordId, max_per_key: usize, max_total: usize) -> Option<Waiter<'_>> {
        let mut records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        if self.waiting.load(Relaxed) >= max_total {
            return None;
        }
        let entry = records.entry(record_id).or_default();
        if entry.waiting >= max_per_key {
            if entry.is_unused() {
                records.remove(&record_id);
            }
            return None;
        }
        entry.waiting += 1;
        self.waiting.fetch_add(1, Relaxed);
        let finished = entry.finished.get_or_insert_with(|| watch::Sender::new(())).subscribe();
        Some(Waiter { table: self, record_id, finished, polls: 0 })
    }

    /// Returns the number of waiters on all keys.
    pub(super) fn waiters(&self) -> usize {
        self.waiting.load(Relaxed)
    }

    /// Registers an execution. Returns `None` for a new claim if another local execution still holds one.
    pub(super) fn register(self: &Arc<Self>, record_id: RecordId, kind: ClaimKind) -> Option<InFlightGuard> {
        let mut records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        let executions = &mut records.entry(record_id).or_default().executions;
        if kind == ClaimKind::New && executions.iter().any(|execution| execution.holds_claim()) {
            return None;
        }
        for other in executions.iter() {
            other.mark_claim_lost();
        }
        let state = Arc::new(InFlightState::new());
        executions.push(Arc::clone(&state));
        Some(InFlightGuard { table: Arc::clone(self), record_id, state })
    }

    /// Returns the local execution that holds the claim, if any.
    pub(super) fn holder(&self, record_id: &RecordId) -> Option<Arc<InFlightState>> {
        let records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        records.get(record_id)?.executions.iter().find(|execution| execution.holds_claim()).cloned()
    }

    /// Returns the state of this process's execution for the record, preferring one that holds the claim.
    pub(super) fn local_execution(&self, record_id: &RecordId) -> Option<LocalExecution> {
        let records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        let executions = &records.get(record_id)?.executions;
        match executions.iter().find(|execution| execution.holds_claim()) {
            Some(holder) if holder.is_persisting() => Some(LocalExecution::Persisting),
            Some(_) => Some(LocalExecution::Executing),
            None => (!executions.is_empty()).then_some(LocalExecution::ClaimLost),
        }
    }

    fn update(&self, record_id: RecordId, change: impl FnOnce(&mut RecordEntry)) {
        let mut records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        if let Entry::Occupied(mut entry) = records.entry(record_id) {
            change(entry.get_mut());
            if entry.get().is_unused() {
                entry.remove();
            }
        }
    }
}

impl RecordEntry {
    fn wake(&mut self) {
        if let Some(finished) = &self.finished {
            finished.send_replace(());
        }
    }

    fn is_unused(&self) -> bool {
        self.executions.is_empty() && self.waiting == 0
    }
}

impl Waiter<'_> {
    /// Waits up to `timeout` until a local execution finishes or the next store poll is due.
    pub(super) async fn changed(&mut self, timeout: Duration) {
        let poll_interval = Duration::from_millis(50 << self.polls.min(4));
        self.polls += 1;
        let timeout = if self.table.holder(&self.record_id).is_some() { timeout } else { timeout.min(poll_interval) };
        // The channel cannot close, because the table keeps the sender while this waiter exists.
        let _ = tokio::time::timeout(timeout, self.finished.changed()).await;
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.table.update(self.record_id, |entry| {
            entry.waiting -= 1;
            self.table.waiting.fetch_sub(1, Relaxed);
        });
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.state.mark_finished();
        self.table.update(self.record_id, |entry| {
            entry.executions.retain(|execution| !Arc::ptr_eq(execution, &self.state));
            entry.wake();
        });
    }
}

#[cfg(test)]
mod tests;
