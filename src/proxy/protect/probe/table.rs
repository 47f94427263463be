//! Lets only one request in this process probe a record at a time. Other requests for the record
//! wait for that probe's result.

use std::{collections::HashMap, time::Duration};

use oncegate_core::idempotency::RecordId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::runtime::boot_time::BootTime;

/// Ensures that this process runs at most one probe per record at a time.
#[derive(Debug, Default)]
pub(crate) struct ProbeTable(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    /// The receiver for each probe's [`ProbeGuard::inconclusive`].
    running: HashMap<RecordId, watch::Receiver<bool>>,
    recently_finished: Vec<(RecordId, BootTime)>,
}

/// How long a finished probe stays listed. This far exceeds the time between reading a record and
/// starting its probe.
const FINISHED_RETENTION: Duration = Duration::from_secs(10);

/// The exclusive right to probe one record. Dropping it wakes the requests that are waiting for the
/// result.
#[derive(Debug)]
pub(in crate::proxy::protect) struct ProbeGuard<'a> {
    probes: &'a ProbeTable,
    record_id: RecordId,
    /// Set to `true` if the probe leaves the outcome unknown.
    inconclusive: watch::Sender<bool>,
}

impl ProbeTable {
    /// Reserves the right to probe the record, unless another probe is running or has finished
    /// since `read_started`.
    ///
    /// `Err` holds a receiver for the other probe's result. It yields `true` if that probe was
    /// inconclusive. If it closes without `true`, the record may have changed, and the caller must
    /// read it again.
    pub(super) fn try_begin(
        &self,
        record_id: RecordId,
        read_started: BootTime,
    ) -> Result<ProbeGuard<'_>, watch::Receiver<bool>> {
        let mut entries = self.0.lock();
        if let Some(receiver) = entries.running.get(&record_id) {
            return Err(receiver.clone());
        }
        let (inconclusive, receiver) = watch::channel(false);
        if entries
            .recently_finished
            .iter()
            .any(|(other, ended)| *other == record_id && *ended >= read_started)
        {
            // The caller's copy of the record may be stale. Returning drops the sender, which
            // closes the receiver.
            return Err(receiver);
        }
        entries.running.insert(record_id, receiver);
        Ok(ProbeGuard {
            probes: self,
            record_id,
            inconclusive,
        })
    }
}

impl Drop for ProbeGuard<'_> {
    fn drop(&mut self) {
        let mut entries = self.probes.0.lock();
        entries.running.remove(&self.record_id);
        entries
            .recently_finished
            .retain(|(_, ended)| ended.elapsed() < FINISHED_RETENTION);
        entries
            .recently_finished
            .push((self.record_id, BootTime::now()));
    }
}

impl ProbeGuard<'_> {
    /// Reports to the waiting requests that the outcome is still unknown, so that they do not probe
    /// again.
    pub(in crate::proxy::protect) fn finish_inconclusive(self) {
        self.inconclusive.send_replace(true);
    }
}
