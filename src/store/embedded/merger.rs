//! The background thread that merges journaled rows into the database and deletes expired records.
//!
//! Each merge is one transaction that also advances the journal checkpoint.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError, SyncSender},
    },
    time::Duration,
};

use redb::Database;

use super::{
    clock::Clock,
    fail_stop_backend::FailureLatch,
    journal::Checkpoint,
    overlay::Rows,
    tables::{AccessError, Snapshot, Tables},
};
use crate::{
    failpoint::{self, Point},
    store::config_check::StoredConfig,
};

/// Expired records deleted per merged row. More than one, so that deletion keeps up under load.
const SWEPT_PER_ROW: usize = 2;
/// Expired records deleted per transaction when there is nothing to merge.
const SWEPT_WHEN_IDLE: usize = 1024;
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Changes to write in one transaction.
pub(super) struct MergeRequest {
    pub(super) rows: Arc<Rows>,
    /// The new hash of the settings that affect record IDs, if it changed.
    pub(super) stored_config: Option<StoredConfig>,
    /// Where journal replay must start after this merge, or `None` on a clean close.
    pub(super) checkpoint: Option<Checkpoint>,
}

/// The state of the database after a commit.
pub(super) struct MergeResult {
    pub(super) snapshot: Arc<Snapshot>,
    /// Bytes used by all records.
    pub(super) used: u64,
    /// `false` if the commit only deleted expired records.
    pub(super) is_merge: bool,
}

pub(super) struct Merger {
    pub(super) database: Database,
    pub(super) clock: Clock,
    pub(super) failure: FailureLatch,
}

impl Merger {
    /// Runs until `requests` closes. On an error or panic, records the failure and returns without sending a result.
    pub(super) fn run(&self, requests: &Receiver<MergeRequest>, results: &SyncSender<MergeResult>) {
        let result = catch_unwind(AssertUnwindSafe(|| self.serve(requests, results)));
        match result {
            Ok(Ok(())) => {}
            Ok(Err(error)) => self.failure.set(format!("cannot commit: {error}")),
            Err(_) => self.failure.set("the database panicked; its file may be corrupt".to_owned()),
        }
    }

    fn serve(&self, requests: &Receiver<MergeRequest>, results: &SyncSender<MergeResult>) -> Result<(), AccessError> {
        let mut is_sweep_due = false;
        loop {
            let request = match requests.recv_timeout(if is_sweep_due { Duration::ZERO } else { SWEEP_INTERVAL }) {
                Ok(request) => Some(request),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            if request.is_none() && !is_sweep_due {
                is_sweep_due = self.is_sweep_due(&Snapshot::new(&self.database)?)?;
                continue;
            }
            let state = self.commit(request)?;
            if self.failure.reason().is_some() {
                return Ok(());
            }
            is_sweep_due = self.is_sweep_due(&state.snapshot)?;
            if results.send(state).is_err() {
                return Ok(());
            }
        }
    }

    fn is_sweep_due(&self, snapshot: &Snapshot) -> Result<bool, AccessError> {
        Ok(snapshot.next_expiry()?.is_some_and(|expiry| expiry <= self.clock.now()))
    }

    fn commit(&self, request: Option<MergeRequest>) -> Result<MergeResult, AccessError> {
        let is_merge = request.is_some();
        if is_merge {
            failpoint::hit(Point::BeforeMerge);
        }
        let mut transaction = self.database.begin_write()?;
        // Quick repair avoids a full scan after a crash. It also enables two-phase commit, which is needed because
        // untrusted response bodies could defeat the checksum that one-phase commit relies on.
        transaction.set_quick_repair(true);
        let mut tables = Tables::open(&transaction)?;
        let mut sweep_limit = SWEPT_WHEN_IDLE;
        if let Some(MergeRequest { rows, stored_config, checkpoint }) = request {
            sweep_limit = rows.iter().len() * SWEPT_PER_ROW;
            for (id, row) in rows.iter() {
                tables.put(id, row.map(|row| &**row))?;
            }
            if let Some(stored_config) = stored_config {
                tables.set_stored_config(stored_config)?;
            }
            tables.set_checkpoint(checkpoint)?;
        }
        let now = self.clock.now();
        tables.sweep(now, sweep_limit)?;
        tables.set_clock(now)?;
        let used = tables.finish()?;
        transaction.commit()?;
        if is_merge {
            failpoint::hit(Point::AfterMerge);
        }
        Ok(MergeResult { snapshot: Arc::new(Snapshot::new(&self.database)?), used, is_merge })
    }
}
