//! Tracks the executions running in this process and the concurrent retries waiting for them.
//!
//! A *waiter* is such a concurrent retry, and a *local* execution is one in this process. A waiter
//! is woken as soon as a local execution of its record finishes or loses its claim. If another
//! instance holds the claim, the waiter polls the store with backoff instead.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use oncegate_core::idempotency::{RecordId, protocol::decide::LocalExecution};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

const MAX_POLL_INTERVAL: Duration = Duration::from_millis(800);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The upstream call is running and the lease is being renewed.
    Executing,
    /// The outcome is being written. If that write releases the claim, the record may already be
    /// gone from the store.
    Persisting,
    /// Another request or an operator has replaced or deleted the claim.
    ClaimLost,
    /// The execution's [`InFlightGuard`] was dropped.
    Finished,
}

impl Stage {
    fn holds_claim(self) -> bool {
        match self {
            Self::Executing | Self::Persisting => true,
            Self::ClaimLost | Self::Finished => false,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Progress {
    stage: Stage,
    /// The number of renewals that the store has acknowledged.
    renewals: u64,
}

/// The progress of one execution, and a signal to request an immediate lease renewal.
///
/// Both are needed if the store loses the record of a running execution. A concurrent retry then
/// finds no record, but sees here that the key is in use. It calls [`Self::renew_now`], and that
/// renewal recreates the record.
#[derive(Debug)]
pub(crate) struct InFlightState {
    started: Instant,
    progress: Mutex<Progress>,
    /// Signals each change of `progress`. A `watch` channel would take eight locks for that.
    progressed: Notify,
    renewal_requested: Notify,
}

impl InFlightState {
    pub(crate) fn new() -> Self {
        let progress = Progress {
            stage: Stage::Executing,
            renewals: 0,
        };

        Self {
            started: Instant::now(),
            progress: Mutex::new(progress),
            progressed: Notify::new(),
            renewal_requested: Notify::new(),
        }
    }

    /// Returns whether the execution still holds its claim, based on the store's replies so far.
    fn holds_claim(&self) -> bool {
        self.progress.lock().stage.holds_claim()
    }

    fn is_persisting(&self) -> bool {
        self.progress.lock().stage == Stage::Persisting
    }

    pub(super) async fn renewal_requested(&self) {
        self.renewal_requested.notified().await;
    }

    pub(super) fn confirm_renewal(&self) {
        self.update(|progress| progress.renewals += 1);
    }

    /// Records that the upstream call has ended. Call this before writing the outcome, since that
    /// write may delete the record.
    pub(super) fn mark_persisting(&self) {
        self.advance_to(Stage::Persisting);
    }

    fn mark_finished(&self) {
        self.update(|progress| progress.stage = Stage::Finished);
    }

    /// Changes the stage, unless the claim is already lost or the execution has finished.
    fn advance_to(&self, stage: Stage) {
        self.update(|progress| {
            if progress.stage.holds_claim() {
                progress.stage = stage;
            }
        });
    }

    fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress.lock());
        self.progressed.notify_waiters();
    }

    /// Requests a renewal and waits up to `max_wait` for the store's reply or the end of the
    /// execution.
    pub(super) async fn renew_now(&self, max_wait: Duration) {
        let renewals_before = self.progress.lock().renewals;
        self.renewal_requested.notify_one();

        let reply_or_end = async {
            loop {
                // This future is created first, so that it sees any change after the read.
                let progressed = self.progressed.notified();
                let current = *self.progress.lock();
                match current.stage {
                    Stage::Executing if current.renewals > renewals_before => return,
                    // Once the lease is no longer renewed, this waits for the outcome's write.
                    Stage::Executing | Stage::Persisting => progressed.await,
                    Stage::ClaimLost | Stage::Finished => return,
                }
            }
        };

        // A timeout needs no handling, because the record is read again either way.
        let _ = tokio::time::timeout(max_wait, reply_or_end).await;
    }
}

#[derive(Debug, Default)]
struct RecordEntry {
    /// Wakes the waiters when an execution ends or loses its claim. Created when the first waiter
    /// is added.
    wakeup: Option<watch::Sender<()>>,
    /// There is more than one only if an earlier execution's claim was taken over or released.
    executions: Vec<Arc<InFlightState>>,
    waiting: usize,
}

impl RecordEntry {
    fn holder(&self) -> Option<&Arc<InFlightState>> {
        self.executions
            .iter()
            .find(|execution| execution.holds_claim())
    }

    fn wake(&mut self) {
        if let Some(wakeup) = &self.wakeup {
            wakeup.send_replace(());
        }
    }

    fn is_unused(&self) -> bool {
        self.executions.is_empty() && self.waiting == 0
    }
}

#[derive(Debug, Default)]
pub(crate) struct InFlightTable {
    records: Mutex<HashMap<RecordId, RecordEntry>>,
    /// The number of waiters on all records, plus the requests that wait for the upstream.
    waiting: AtomicUsize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClaimKind {
    /// The store had no record. Registration fails if a local execution still holds a claim on the
    /// key.
    New,
    /// The claim replaced an existing record and supersedes any local execution.
    Takeover,
}

impl InFlightTable {
    /// Registers an execution. Earlier executions of the record are marked as having lost their
    /// claim.
    ///
    /// Returns `None` if `kind` is `New` although a local execution still holds a claim. The store
    /// may then have lost that execution's record, so the new claim must not be used: it could
    /// execute the operation twice.
    pub(super) fn register(
        self: &Arc<Self>,
        record_id: RecordId,
        kind: ClaimKind,
    ) -> Option<InFlightGuard> {
        let mut records = self.records.lock();
        let entry = records.entry(record_id).or_default();
        if kind == ClaimKind::New && entry.holder().is_some() {
            return None;
        }

        // The store has just granted this claim, so no earlier execution can still hold one.
        for earlier in &entry.executions {
            earlier.advance_to(Stage::ClaimLost);
        }

        let state = Arc::new(InFlightState::new());
        entry.executions.push(Arc::clone(&state));
        Some(InFlightGuard {
            table: Arc::clone(self),
            record_id,
            state,
        })
    }

    pub(super) fn holder(&self, record_id: &RecordId) -> Option<Arc<InFlightState>> {
        let records = self.records.lock();
        records.get(record_id)?.holder().cloned()
    }

    /// Returns the state of this process's execution for the record, preferring one that holds the
    /// claim.
    pub(super) fn local_execution(&self, record_id: &RecordId) -> Option<LocalExecution> {
        let records = self.records.lock();
        let entry = records.get(record_id)?;

        match entry.holder() {
            Some(holder) if holder.is_persisting() => Some(LocalExecution::Persisting),
            Some(_) => Some(LocalExecution::Executing),
            None if entry.executions.is_empty() => None,
            None => Some(LocalExecution::ClaimLost),
        }
    }

    /// Adds a waiter, or returns `None` if either limit is reached.
    ///
    /// The waiter observes any execution that finishes after this call, even before it starts
    /// waiting.
    pub(super) fn add_waiter(
        &self,
        record_id: RecordId,
        max_per_key: usize,
        max_total: usize,
    ) -> Option<Waiter<'_>> {
        let mut records = self.records.lock();
        let counted = self.count_waiter(max_total)?;

        let entry = records.entry(record_id).or_default();
        if entry.waiting >= max_per_key {
            // With a limit of zero, this call may just have created the entry.
            if entry.is_unused() {
                records.remove(&record_id);
            }
            return None;
        }

        entry.waiting += 1;

        let wakeup = entry
            .wakeup
            .get_or_insert_with(|| watch::Sender::new(()))
            .subscribe();
        Some(Waiter {
            table: self,
            record_id,
            wakeup,
            poll_interval: MIN_POLL_INTERVAL,
            _counted: counted,
        })
    }

    /// Counts a request towards `limits.waiters`, or returns `None` if there are `max_total`.
    pub(super) fn count_waiter(&self, max_total: usize) -> Option<CountedWaiter<'_>> {
        let increment = |count| (count < max_total).then_some(count + 1);
        self.waiting.try_update(Relaxed, Relaxed, increment).ok()?;
        Some(CountedWaiter(&self.waiting))
    }

    pub(crate) fn waiters(&self) -> usize {
        self.waiting.load(Relaxed)
    }

    /// Returns when each execution started whose upstream call has not ended, for the report.
    pub(crate) fn running_since(&self) -> Vec<Instant> {
        let records = self.records.lock();
        let executions = records.values().flat_map(|entry| &entry.executions);

        executions
            .filter(|execution| !execution.is_persisting())
            .map(|execution| execution.started)
            .collect()
    }

    /// Applies `change` to the record's entry, and removes the entry if that leaves it unused.
    fn update(&self, record_id: RecordId, change: impl FnOnce(&mut RecordEntry)) {
        let mut records = self.records.lock();
        let Entry::Occupied(mut entry) = records.entry(record_id) else {
            return;
        };

        change(entry.get_mut());
        if entry.get().is_unused() {
            entry.remove();
        }
    }
}

/// Keeps an execution listed in the [`InFlightTable`]. Dropping it removes the execution and wakes
/// the record's waiters.
#[derive(Debug)]
#[must_use]
pub(super) struct InFlightGuard {
    table: Arc<InFlightTable>,
    record_id: RecordId,
    state: Arc<InFlightState>,
}

impl InFlightGuard {
    pub(super) fn state(&self) -> &InFlightState {
        &self.state
    }

    /// Notes that the claim was replaced or deleted in the store, and wakes the waiters so that
    /// they read the record again.
    pub(super) fn mark_claim_lost(&self) {
        self.state.advance_to(Stage::ClaimLost);
        self.table.update(self.record_id, RecordEntry::wake);
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.state.mark_finished();

        self.table.update(self.record_id, |entry| {
            entry
                .executions
                .retain(|execution| !Arc::ptr_eq(execution, &self.state));
            entry.wake();
        });
    }
}

/// Counts towards `limits.waiters` until dropped.
#[derive(Debug)]
#[must_use]
pub(super) struct CountedWaiter<'a>(&'a AtomicUsize);

impl Drop for CountedWaiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// A waiting concurrent retry. Counts towards the waiter limits until dropped.
#[derive(Debug)]
#[must_use]
pub(super) struct Waiter<'a> {
    table: &'a InFlightTable,
    record_id: RecordId,
    wakeup: watch::Receiver<()>,
    poll_interval: Duration,
    _counted: CountedWaiter<'a>,
}

impl Waiter<'_> {
    /// Waits up to `timeout` until a local execution finishes or loses its claim. If no local
    /// execution holds the claim, also returns when the next store poll is due.
    pub(super) async fn changed(&mut self, timeout: Duration) {
        let is_held_locally = self.table.holder(&self.record_id).is_some();
        let max_wait = if is_held_locally {
            timeout
        } else {
            timeout.min(self.poll_interval)
        };
        self.poll_interval = (self.poll_interval * 2).min(MAX_POLL_INTERVAL);

        // The channel cannot close, because the table keeps the sender while this waiter exists.
        let _ = tokio::time::timeout(max_wait, self.wakeup.changed()).await;
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.table
            .update(self.record_id, |entry| entry.waiting -= 1);
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use super::*;

    const ID: RecordId = RecordId([1; 32]);
    const OTHER_ID: RecordId = RecordId([2; 32]);

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn only_waiter(table: &InFlightTable) -> Waiter<'_> {
        let max_per_key = 1;
        let max_total = 1;
        table.add_waiter(ID, max_per_key, max_total).unwrap()
    }

    async fn time_one_wait(waiter: &mut Waiter<'_>) -> Duration {
        let started = Instant::now();
        waiter.changed(TIMEOUT).await;
        started.elapsed()
    }

    fn spawn_renew_now(state: &Arc<InFlightState>) -> tokio::task::JoinHandle<()> {
        let state = Arc::clone(state);
        tokio::spawn(async move { state.renew_now(TIMEOUT).await })
    }

    #[tokio::test(start_paused = true)]
    async fn finish_before_wait_is_not_missed() {
        let table = Arc::new(InFlightTable::default());
        let execution = table.register(ID, ClaimKind::New);
        let mut waiter = only_waiter(&table);

        drop(execution);

        assert_eq!(time_one_wait(&mut waiter).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn local_execution_is_not_polled() {
        let table = Arc::new(InFlightTable::default());
        let _execution = table.register(ID, ClaimKind::New);
        let mut waiter = only_waiter(&table);

        let waited = time_one_wait(&mut waiter).await;

        assert_eq!(
            waited.as_secs(),
            TIMEOUT.as_secs(),
            "the waiter must sleep until its deadline"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn lost_claim_falls_back_to_polling() {
        let table = Arc::new(InFlightTable::default());
        let execution = table.register(ID, ClaimKind::New).unwrap();
        execution.state().advance_to(Stage::ClaimLost);
        let mut waiter = only_waiter(&table);

        let waited = time_one_wait(&mut waiter).await;

        assert_eq!(
            waited.as_millis(),
            MIN_POLL_INTERVAL.as_millis(),
            "the waiter must poll, since another instance may hold the claim"
        );
    }

    #[test]
    fn local_execution_follows_guard() {
        let table = Arc::new(InFlightTable::default());

        let guard = table.register(ID, ClaimKind::New).unwrap();
        assert_eq!(table.local_execution(&ID), Some(LocalExecution::Executing));
        assert_eq!(table.running_since().len(), 1);

        guard.state().mark_persisting();
        assert_eq!(table.local_execution(&ID), Some(LocalExecution::Persisting));
        assert!(table.running_since().is_empty());

        guard.mark_claim_lost();
        assert_eq!(table.local_execution(&ID), Some(LocalExecution::ClaimLost));

        drop(guard);
        assert_eq!(table.local_execution(&ID), None);
    }

    #[tokio::test(start_paused = true)]
    async fn remote_execution_is_polled_with_backoff() {
        let table = InFlightTable::default();
        let mut waiter = only_waiter(&table);

        for expected_millis in [50, 100, 200, 400, 800, 800] {
            let waited = time_one_wait(&mut waiter).await;
            assert_eq!(waited.as_millis(), expected_millis);
        }
    }

    #[test]
    fn waiter_limits_are_enforced_and_released() {
        let table = InFlightTable::default();
        let max_per_key = 2;
        let max_total = 3;
        let add_waiter = |id| table.add_waiter(id, max_per_key, max_total);

        let first = add_waiter(ID).unwrap();
        let _second = add_waiter(ID).unwrap();
        assert!(add_waiter(ID).is_none(), "the per-key limit is 2");

        let _third = add_waiter(OTHER_ID).unwrap();
        assert!(add_waiter(OTHER_ID).is_none(), "the total limit is 3");

        drop(first);
        assert!(add_waiter(OTHER_ID).is_some());
    }

    #[test]
    fn unused_entries_are_removed() {
        let table = Arc::new(InFlightTable::default());

        drop(table.register(ID, ClaimKind::New));
        drop(only_waiter(&table));
        let max_per_key = 0;
        let max_total = 1;
        assert!(table.add_waiter(ID, max_per_key, max_total).is_none());

        assert!(table.records.lock().is_empty());
    }

    #[test]
    fn new_claim_is_rejected_while_local_execution_holds_key() {
        let table = Arc::new(InFlightTable::default());

        let first = table.register(ID, ClaimKind::New).unwrap();
        assert!(table.holder(&ID).is_some());
        assert!(table.holder(&OTHER_ID).is_none());
        assert!(table.register(ID, ClaimKind::New).is_none());

        first.state().mark_persisting();
        assert!(
            table.register(ID, ClaimKind::New).is_none(),
            "a persisting execution still holds its claim"
        );

        // A takeover is accepted, and is then the only holder.
        let takeover = table.register(ID, ClaimKind::Takeover).unwrap();
        assert!(!first.state().holds_claim());
        assert!(takeover.state().holds_claim());
        drop(takeover);

        // An execution that has lost its claim does not prevent a new one.
        let lost = table.register(OTHER_ID, ClaimKind::New).unwrap();
        lost.state().advance_to(Stage::ClaimLost);
        assert!(table.holder(&OTHER_ID).is_none());
        assert!(table.register(OTHER_ID, ClaimKind::New).is_some());

        drop(first);
        drop(lost);
        assert!(table.records.lock().is_empty());
    }

    /// Otherwise a retry could be bypassed, or take over again, while the takeover is running.
    #[test]
    fn replaced_execution_does_not_hide_its_takeover() {
        let table = Arc::new(InFlightTable::default());
        let replaced = table.register(ID, ClaimKind::New).unwrap();
        let _takeover = table.register(ID, ClaimKind::Takeover).unwrap();
        assert_eq!(table.local_execution(&ID), Some(LocalExecution::Executing));

        drop(replaced);
        assert_eq!(table.local_execution(&ID), Some(LocalExecution::Executing));
    }

    #[tokio::test(start_paused = true)]
    async fn renew_now_waits_for_store_ack() {
        let state = Arc::new(InFlightState::new());

        let renewal = spawn_renew_now(&state);
        state.renewal_requested().await;
        assert!(!renewal.is_finished());
        assert!(state.holds_claim());

        let started = Instant::now();
        state.confirm_renewal();
        renewal.await.unwrap();
        assert_eq!(started.elapsed(), Duration::ZERO);

        // Without an acknowledgement, the call times out.
        state.renew_now(TIMEOUT).await;
        assert_eq!(started.elapsed(), TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn renew_now_waits_while_persisting_but_not_after_claim_loss() {
        let persisting = Arc::new(InFlightState::new());
        persisting.mark_persisting();
        assert!(persisting.holds_claim());

        // An acknowledged renewal does not end the wait.
        let renewal = spawn_renew_now(&persisting);
        persisting.renewal_requested().await;
        persisting.confirm_renewal();
        tokio::task::yield_now().await;
        assert!(!renewal.is_finished());

        // The end of the execution does.
        let started = Instant::now();
        persisting.mark_finished();
        renewal.await.unwrap();
        assert!(!persisting.holds_claim());

        let lost = InFlightState::new();
        lost.advance_to(Stage::ClaimLost);
        lost.renew_now(TIMEOUT).await;
        assert_eq!(started.elapsed(), Duration::ZERO);
        assert!(!lost.holds_claim());

        lost.mark_persisting();
        assert!(!lost.holds_claim(), "a lost claim must stay lost");
    }
}
