//! Commits batches to the journal and schedules their merge into the database.

use std::{
    collections::VecDeque,
    mem,
    sync::{
        Arc,
        mpsc::{Receiver, Sender},
    },
    time::{Duration, Instant},
};

use redb::StorageBackend;

use super::{
    fail_stop_backend::FailStopBackend,
    journal::{Batch, Checkpoint, Journal},
    merger::{MergeRequest, MergeResult},
    overlay::{Overlay, Rows},
};
use crate::{
    failpoint::{self, Point},
    idempotency::StoreTime,
    store::config_check::StoredConfig,
};

const MAX_MERGE_DELAY: Duration = Duration::from_secs(5);
/// The journal is merged in this many segments. Larger segments write fewer database pages per row, but make writers
/// wait longer when the journal is full.
const SEGMENTS: u64 = 8;

pub(super) struct Committer<B> {
    pub(super) overlay: Overlay,
    journal: Journal<B>,
    /// The database backend, shared with the merger.
    disk: FailStopBackend<B>,
    merge_requests: Sender<MergeRequest>,
    merge_results: Receiver<MergeResult>,
    /// For each entry of `overlay.pending`, the journal position at which its rows end.
    checkpoints: VecDeque<Checkpoint>,
    is_merging: bool,
    /// Journal position of the first row in `overlay.recent`.
    recent_position: u64,
    recent_since: Instant,
    database_bytes: u64,
}

impl<B: StorageBackend> Committer<B> {
    pub(super) fn new(
        journal: Journal<B>,
        disk: FailStopBackend<B>,
        initial: MergeResult,
        (merge_requests, merge_results): (Sender<MergeRequest>, Receiver<MergeResult>),
    ) -> Self {
        let overlay = Overlay { recent: Rows::default(), pending: VecDeque::new(), snapshot: initial.snapshot };
        let recent_position = journal.checkpoint().from;
        let (checkpoints, is_merging, recent_since) = (VecDeque::new(), false, Instant::now());
        Self {
            overlay,
            journal,
            disk,
            merge_requests,
            merge_results,
            checkpoints,
            is_merging,
            recent_position,
            recent_since,
            database_bytes: initial.used,
        }
    }

    /// Returns an upper estimate of the bytes used by all records.
    pub(super) fn used(&self) -> u64 {
        self.database_bytes
            + self.overlay.recent.size()
            + self.overlay.pending.iter().map(|rows| rows.size()).sum::<u64>()
    }

    /// Returns whether the journal is over three quarters full while a merge is running.
    pub(super) fn is_behind(&self) -> bool {
        self.journal.used() > self.journal.capacity() / 4 * 3 && self.is_merging && !self.journal.has_failed()
    }

    /// Commits a batch and returns whether it is durable. Only durable changes become visible in the overlay.
    pub(super) fn write(&mut self, rows: Rows, stored_config: Option<StoredConfig>, now: StoreTime) -> bool {
        if rows.is_empty() && stored_config.is_none() {
            return true;
        }
        let batch = Batch::encode(rows.iter());
        // Configuration changes and oversized batches are rare, so they go directly to the database.
        if stored_config.is_some() || batch.len() > self.journal.capacity() / 2 {
            return self.merge_all()
                && self.request_merge(rows.into(), stored_config, Some(self.journal.checkpoint()))
                && self.wait_for_merge();
        }
        failpoint::hit(Point::BeforeCommit);
        while !self.journal.fits(batch.len()) {
            self.finish_segment();
            if !self.wait_for_merge() {
                return false;
            }
        }
        if !self.journal.append(batch, now) {
            return false;
        }
        failpoint::hit(Point::AfterCommit);
        self.overlay.recent.extend(rows);
        // Once the journal is half full, merge speed matters more than journal latency.
        self.disk.set_incremental_sync(self.journal.used() < self.journal.capacity() / 2);
        if self.journal.checkpoint().from - self.recent_position > self.journal.capacity() / SEGMENTS {
            self.finish_segment();
        }
        true
    }

    /// Applies finished merges, and schedules rows that have waited for [`MAX_MERGE_DELAY`].
    pub(super) fn poll_merges(&mut self) {
        while let Ok(merged) = self.merge_results.try_recv() {
            self.apply_result(merged);
        }
        if self.overlay.recent.is_empty() {
            self.recent_since = Instant::now();
        } else if self.recent_since.elapsed() >= MAX_MERGE_DELAY {
            self.finish_segment();
        }
    }

    /// Merges everything and marks the database as cleanly closed. Returns whether that succeeded.
    pub(super) fn close(&mut self) -> bool {
        self.merge_all() && self.request_merge(Arc::default(), None, None) && self.wait_for_merge()
    }

    /// Blocks until all rows are merged. Returns `false` on failure.
    fn merge_all(&mut self) -> bool {
        // No journal syncs compete for the disk until this returns.
        self.disk.set_incremental_sync(false);
        self.finish_segment();
        while self.is_merging {
            if !self.wait_for_merge() {
                return false;
            }
        }
        self.overlay.pending.is_empty()
    }

    /// Queues the recent rows for merging.
    fn finish_segment(&mut self) {
        if !self.overlay.recent.is_empty() {
            self.overlay.pending.push_back(Arc::new(mem::take(&mut self.overlay.recent)));
            self.checkpoints.push_back(self.journal.checkpoint());
            (self.recent_position, self.recent_since) = (self.journal.checkpoint().from, Instant::now());
        }
        self.start_next_merge();
    }

    /// Starts merging the oldest segment, unless a merge is running or the store has failed.
    fn start_next_merge(&mut self) {
        if !self.is_merging
            && !self.journal.has_failed()
            && let (Some(rows), Some(checkpoint)) = (self.overlay.pending.front(), self.checkpoints.front())
        {
            let (rows, checkpoint) = (Arc::clone(rows), *checkpoint);
            self.request_merge(rows, None, Some(checkpoint));
        }
    }

    /// Returns `false` if the merger has stopped.
    fn request_merge(
        &mut self,
        rows: Arc<Rows>,
        stored_config: Option<StoredConfig>,
        checkpoint: Option<Checkpoint>,
    ) -> bool {
        self.is_merging = self.merge_requests.send(MergeRequest { rows, stored_config, checkpoint }).is_ok();
        self.is_merging
    }

    /// Blocks until the running merge commits. Returns `false` if there is none or the merger has stopped.
    fn wait_for_merge(&mut self) -> bool {
        while self.is_merging
            && let Ok(merged) = self.merge_results.recv()
        {
            let is_merge = merged.is_merge;
            self.apply_result(merged);
            if is_merge {
                return true;
            }
        }
        false
    }

    fn apply_result(&mut self, merged: MergeResult) {
        self.overlay.snapshot = merged.snapshot;
        self.database_bytes = merged.used;
        if merged.is_merge {
            self.is_merging = false;
            // A batch that bypassed the journal has no entry here. The queue is empty in that case, so nothing is
            // popped.
            self.overlay.pending.pop_front();
            let checkpoint = self.checkpoints.pop_front().unwrap_or_else(|| self.journal.checkpoint());
            self.journal.release(checkpoint);
            self.start_next_merge();
        }
    }
}
