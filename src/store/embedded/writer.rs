//! The writer thread, which evaluates operations and commits their changes in batches.
//!
//! Queued operations are concurrent, so they may take effect in any order. Those that change nothing return immediately
//! from durable state, so a replay does not wait for its batch to sync. When merging falls behind, only new claims are
//! delayed.

use std::{
    collections::VecDeque,
    mem,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use redb::StorageBackend;

use super::{
    Command, ConfigCheckRequest, Job, ReplySender, SwapRequest, WriterReply,
    clock::Clock,
    commit::Committer,
    fail_stop_backend::FailureLatch,
    files::Files,
    open::RecoveredStore,
    overlay::Rows,
    row::{self, DeferredRead, Row, RowLocation},
    space::SpaceUsage,
    tables::AccessError,
};
use crate::{
    idempotency::{
        Expect, RecordId, RecordSlot, StoreTime, StoredRecord, SwapResult, Write,
        codec::{self, DecodeError},
    },
    store::{
        RecordEncoder, StoreError, StoreStatus,
        admission::SuspendReason,
        config_check::{ConfigMatch, StoredConfig},
    },
};

const MAX_BATCH_JOBS: usize = 256;
/// Bounds the response data that one batch holds in memory.
const MAX_BATCH_BYTES: usize = 8 << 20;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Processes jobs until the store handle is dropped, then closes the store. `max_claim_delay` must be below
/// `store.timeout`, so that a delayed claim gets a definite rejection.
pub(super) fn run<B: StorageBackend>(store: RecoveredStore<B>, jobs: &Receiver<Job>, max_claim_delay: Duration) {
    let RecoveredStore { merger, disk, journal, initial, encoder, space, files } = store;
    let (clock, failure) = (merger.clock.clone(), merger.failure.clone());
    let (request_sender, request_receiver) = mpsc::channel();
    // Bounded, because each queued snapshot prevents redb from reusing pages.
    let (result_sender, result_receiver) = mpsc::sync_channel(1);
    thread::scope(|scope| {
        let merger = &merger;
        let merging = move || merger.run(&request_receiver, &result_sender);
        if let Err(error) = thread::Builder::new().name("oncegate-merge".to_owned()).spawn_scoped(scope, merging) {
            failure.set(format!("cannot start the merger thread: {error}"));
        }
        let committer = Committer::new(journal, disk, initial, (request_sender, result_receiver));
        let (failure_logged, delayed) = (false, VecDeque::new());
        let mut writer =
            Writer { committer, encoder, clock, failure, space, files, failure_logged, delayed, max_claim_delay };
        writer.run_loop(jobs);
        writer.close();
    });
}

/// Staged changes and the replies to send once they are durable.
#[derive(Default)]
struct PendingCommit {
    rows: Rows,
    swaps: Vec<(ReplySender<WriterReply<SwapResult>>, WriterReply<SwapResult>)>,
    /// The new hash of the settings that affect record IDs, if it changed.
    stored_config: Option<StoredConfig>,
    config_checks: Vec<(ReplySender<StoreStatus>, StoreStatus)>,
}

impl PendingCommit {
    fn is_empty(&self) -> bool {
        self.swaps.is_empty() && self.config_checks.is_empty()
    }

    fn fail(self, error: impl Fn() -> StoreError) {
        self.swaps.into_iter().for_each(|(reply_to, _)| drop(reply_to.send(Err(error()))));
        self.config_checks.into_iter().for_each(|(reply_to, _)| drop(reply_to.send(Err(error()))));
    }

    fn acknowledge(self) {
        self.swaps.into_iter().for_each(|(reply_to, reply)| drop(reply_to.send(Ok(reply))));
        self.config_checks.into_iter().for_each(|(reply_to, status)| drop(reply_to.send(Ok(status))));
    }
}

struct Writer<B> {
    committer: Committer<B>,
    encoder: RecordEncoder,
    clock: Clock,
    failure: FailureLatch,
    space: SpaceUsage,
    /// `None` for in-memory test backends.
    files: Option<Files>,
    failure_logged: bool,
    /// Claims waiting for merges to catch up, with their start times. They hold no queue permit, so that other
    /// operations can proceed. The number of waiting clients bounds the length.
    delayed: VecDeque<(Instant, Box<SwapRequest>)>,
    max_claim_delay: Duration,
}

impl<B: StorageBackend> Writer<B> {
    fn run_loop(&mut self, jobs: &Receiver<Job>) {
        let mut last_maintenance = Instant::now();
        loop {
            let interval = if self.delayed.is_empty() { MAINTENANCE_INTERVAL } else { BACKLOG_POLL_INTERVAL };
            let first = match jobs.recv_timeout(interval) {
                Ok(job) => Some(job),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            self.committer.poll_merges();
            let batch = self.collect_batch(first, jobs);
            if !batch.is_empty() {
                self.process_batch(batch);
            }
            if last_maintenance.elapsed() >= MAINTENANCE_INTERVAL {
                self.run_maintenance();
                last_maintenance = Instant::now();
            }
        }
    }

    /// Collects queued jobs without waiting for more. If the journal has space again, also includes the claims that
    /// were waiting for it, alternating them with new jobs.
    fn collect_batch(&mut self, first: Option<Job>, jobs: &Receiver<Job>) -> Vec<Job> {
        let is_behind = self.committer.is_behind();
        while is_behind
            && let Some((_, request)) = self.delayed.pop_front_if(|(since, _)| since.elapsed() >= self.max_claim_delay)
        {
            let _ = request.reply_to.send(Err(StoreError::Busy));
        }
        let mut batch = Vec::from_iter(first);
        let (mut bytes, mut counted) = (0, 0);
        loop {
            bytes += batch[counted..].iter().map(job_bytes).sum::<usize>();
            counted = batch.len();
            if counted >= MAX_BATCH_JOBS || bytes >= MAX_BATCH_BYTES {
                return batch;
            }
            batch.extend(jobs.try_recv());
            let delayed = if is_behind { None } else { self.delayed.pop_front() };
            batch.extend(delayed.map(|(_, request)| Job { command: Command::Swap(request), permit: None }));
            if batch.len() == counted {
                return batch;
            }
        }
    }

    fn process_batch(&mut self, batch: Vec<Job>) {
        self.space.set_used(self.committer.used());
        let mut pending = PendingCommit::default();
        // Held until the whole batch is done.
        let mut permits = Vec::with_capacity(batch.len());
        self.run_guarded(|writer| {
            for Job { command, permit } in batch {
                match writer.handle_command(command, &mut pending)? {
                    Some(claim) => writer.delayed.push_back((Instant::now(), Box::new(claim))),
                    None => permits.push(permit),
                }
            }
            Ok(())
        });
        if pending.is_empty() {
            return;
        }
        if let Some(reason) = self.failure.reason() {
            pending.fail(|| read_only_error(reason));
            return;
        }
        self.run_guarded(|writer| {
            writer.commit(pending);
            Ok(())
        });
    }

    /// Replies to a read-only command, or stages its change in `pending`. If the command is a claim that must wait for
    /// journal space, returns it unprocessed.
    fn handle_command(
        &self,
        command: Command,
        pending: &mut PendingCommit,
    ) -> Result<Option<SwapRequest>, AccessError> {
        match command {
            Command::Ping { reply_to } => {
                let _ = reply_to.send(self.failure.reason().map_or(Ok(()), |reason| Err(read_only_error(reason))));
            }
            Command::CheckConfig(ConfigCheckRequest { digests, accept_change, reply_to }) => {
                let stored_config = match pending.stored_config {
                    None => self.committer.overlay.snapshot.stored_config()?,
                    next @ Some(_) => next,
                };
                let (next, config, grace_period) =
                    StoredConfig::compare(stored_config, &digests, accept_change, self.clock.now());
                let status = self.status(config, grace_period);
                if next.is_none() && pending.stored_config.is_none() {
                    let _ = reply_to.send(Ok(status));
                } else {
                    pending.stored_config = next.or(pending.stored_config);
                    pending.config_checks.push((reply_to, status));
                }
            }
            Command::Read { id, reply_to } => {
                let _ = reply_to.send(self.read(&id).map_err(read_error));
            }
            Command::List { after, limit, reply_to } => {
                let _ = reply_to.send(Ok(self.committer.overlay.listing(after, limit, self.clock.now())));
            }
            Command::Swap(request) => return Ok(self.stage_swap(*request, pending)),
        }
        Ok(None)
    }

    fn read(&self, id: &RecordId) -> Result<WriterReply<Option<StoredRecord>>, AccessError> {
        let now = self.clock.now();
        let Some(row) = self.committer.overlay.row(id)? else { return Ok(WriterReply::Ready(None)) };
        match row {
            Row::Large(_, location) => Ok(WriterReply::Deferred(self.deferred_read(*id, location, now))),
            Row::Full(_) => Ok(WriterReply::Ready(row.to_slot(id, &self.encoder)?.get(now))),
        }
    }

    fn stage_swap(
        &self,
        SwapRequest { id, expect, write, reply_to }: SwapRequest,
        pending: &mut PendingCommit,
    ) -> Option<SwapRequest> {
        // Skip a claim whose caller has gone, because it would only expire into an unknown outcome. Other writes are
        // still useful.
        if reply_to.is_closed() && matches!(write, Write::Claim(_)) {
            return None;
        }
        let now = self.clock.now();
        let is_claim = matches!(write, Write::Claim(_));
        // An earlier change in this batch is not durable yet, so any reply that depends on it must wait for the commit.
        let earlier = pending.rows.get(&id).map(|row| row.as_ref().map(Row::from_bytes));
        let durable = self.committer.overlay.row(&id).map_err(read_error);
        let durable = match durable {
            // Checking whether a row is unreadable requires all of it.
            Ok(Some(row)) if expect == Expect::Unreadable => row.load_full(&id).map(Some).map_err(read_error),
            durable => durable,
        };
        let evaluated =
            durable.and_then(|row| self.evaluate_swap(&id, row, expect, &write, now).map_err(StoreError::Corrupt));
        let evaluated = match evaluated {
            Ok((reply, None)) => {
                let _ = reply_to.send(Ok(reply));
                return None;
            }
            Ok(_) if is_claim && let Some(low_capacity) = self.space.low_capacity() => {
                Err(StoreError::Suspended(low_capacity.reason))
            }
            // Reserve the remaining journal space for completing requests in flight.
            Ok(_) if is_claim && self.committer.is_behind() => {
                return Some(SwapRequest { id, expect, write, reply_to });
            }
            Ok(evaluated) => match earlier {
                Some(row) => self.evaluate_swap(&id, row, expect, &write, now).map_err(StoreError::Corrupt),
                None => Ok(evaluated),
            },
            Err(error) => Err(error),
        };
        match evaluated {
            Ok((reply, after)) => {
                if let Some(slot) = after {
                    pending.rows.put(id, row::encode(&id, &slot, &self.encoder));
                }
                pending.swaps.push((reply_to, reply));
            }
            Err(error) => drop(reply_to.send(Err(error))),
        }
        None
    }

    /// Returns the result of a swap on `row`, and the new contents if they change.
    fn evaluate_swap(
        &self,
        id: &RecordId,
        row: Option<Row>,
        expect: Expect,
        write: &Write,
        now: StoreTime,
    ) -> Result<(WriterReply<SwapResult>, Option<RecordSlot>), DecodeError> {
        let before = row.as_ref().map_or_else(|| Ok(RecordSlot::default()), |row| row.to_slot(id, &self.encoder));
        let before = match before {
            Err(_) if expect == Expect::Unreadable && matches!(write, Write::Delete) => {
                return Ok((WriterReply::Ready(SwapResult::Applied), Some(RecordSlot::default())));
            }
            before => before?,
        };
        let needs_response = before.entry().is_some_and(|(found, _)| write.needs_response(found));
        let (swapped, after) = before.plan_swap(expect, write, now);
        let reply = match (&swapped, row) {
            (SwapResult::Conflict { current: Some(_) }, Some(Row::Large(_, location))) if needs_response => {
                WriterReply::Deferred(self.deferred_read(*id, location, now))
            }
            _ => WriterReply::Ready(swapped),
        };
        Ok((reply, after))
    }

    fn deferred_read(&self, id: RecordId, location: RowLocation, now: StoreTime) -> DeferredRead {
        DeferredRead { id, location, encoder: self.encoder.clone(), now }
    }

    fn status(&self, config: ConfigMatch, grace_period: Duration) -> StoreStatus {
        StoreStatus { config, grace_period, data_loss: None, low_capacity: self.space.low_capacity() }
    }

    /// Commits the staged changes, then sends the replies.
    fn commit(&mut self, mut pending: PendingCommit) {
        let rows = mem::take(&mut pending.rows);
        if !self.committer.write(rows, pending.stored_config, self.clock.now()) {
            let reason = self.failure.reason().unwrap_or("the merger thread has stopped");
            pending.fail(|| StoreError::Indeterminate(reason.to_owned().into()));
            return;
        }
        pending.acknowledge();
    }

    /// Refreshes the free space, checks that the files still exist and polls the merger.
    fn run_maintenance(&mut self) {
        if self.failure.reason().is_none()
            && let Some(files) = &self.files
        {
            self.space.refresh(files.path());
            // Another process could open a replacement file without these claims, so stop writing.
            let (database, journal) = (files.has_database(), files.has_journal());
            if !database {
                self.failure.set("the file was removed or replaced while it was open".to_owned());
            } else if !journal {
                // The journaled rows are still in memory, so merge them before stopping.
                self.run_guarded(|writer| {
                    writer.committer.close();
                    writer.failure.set("the journal was removed or replaced while it was open".to_owned());
                    Ok(())
                });
            }
        }
        self.run_guarded(|writer| {
            writer.committer.poll_merges();
            Ok(())
        });
    }

    /// Merges all rows and deletes the journal, unless the store has failed.
    fn close(&mut self) {
        let mut is_complete = false;
        self.run_guarded(|writer| {
            is_complete = writer.failure.reason().is_none() && writer.committer.close();
            Ok(())
        });
        if is_complete && let Some(files) = &self.files {
            files.remove_journal();
        }
    }

    /// Runs `step`. An error or panic stops all writes, because memory and disk may now differ. Callers whose reply
    /// channels are dropped get an indeterminate result.
    fn run_guarded(&mut self, step: impl FnOnce(&mut Self) -> Result<(), AccessError>) {
        match catch_unwind(AssertUnwindSafe(|| step(self))) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => self.failure.set(error.to_string()),
            Err(_) => self.failure.set("the writer thread panicked; the store files may be corrupt".to_owned()),
        }
        if let Some(failure) = self.failure.reason()
            && !self.failure_logged
        {
            self.failure_logged = true;
            let file = self.files.as_ref().map(|files| files.path().display().to_string()).unwrap_or_default();
            tracing::error!(
                file,
                "the store cannot be written: {failure}. New keys are rejected, but stored responses are still \
                 replayed. Free disk space or replace the disk, then restart oncegate"
            );
        }
    }
}

/// Estimates the bytes that a job adds to a batch.
fn job_bytes(job: &Job) -> usize {
    match &job.command {
        Command::Swap(request) => request.write.record().map_or(0, |record| codec::payload_size(&record.state)),
        Command::Read { .. } | Command::List { .. } | Command::CheckConfig(_) | Command::Ping { .. } => 0,
    }
}

fn read_only_error(failure: &str) -> StoreError {
    StoreError::Frozen(format!("the store file cannot be written: {failure}"))
}

/// Converts a failed lookup. The record may exist, so the error must not allow the key to be treated as new.
fn read_error(error: AccessError) -> StoreError {
    match error {
        AccessError::Unreadable(error) => StoreError::Corrupt(error),
        AccessError::Database(error) => {
            tracing::debug!(%error, "cannot read the store file");
            StoreError::Suspended(SuspendReason::ConfigStale)
        }
    }
}
