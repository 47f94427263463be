//! Lets only one request in this process probe a record at a time. Other requests for the record
//! wait for that probe's result.
//!
//! A request reads the record first, and asks to probe afterwards. Another request's probe may end
//! between the two, and change the record. Finished probes therefore stay listed for a while, so
//! that such a request reads the record again instead of probing.

use std::{collections::HashMap, time::Duration};

use oncegate_core::idempotency::RecordId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::runtime::boot_time::BootTime;

/// How long a finished probe stays listed. This far exceeds the time between reading a record and
/// starting its probe.
const KEEP_FINISHED_FOR: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct ProbeTable {
    entries: Mutex<Entries>,
}

#[derive(Debug, Default)]
struct Entries {
    running: HashMap<RecordId, OtherProbe>,
    recently_finished: Vec<FinishedProbe>,
}

#[derive(Debug)]
struct FinishedProbe {
    record_id: RecordId,
    ended_at: BootTime,
}

#[must_use]
pub(super) enum Turn<'a> {
    Granted(ProbeGuard<'a>),
    Taken(OtherProbe),
    /// Another probe has ended since the request began to read the record, and may have changed it.
    StaleRead,
}

impl ProbeTable {
    /// Reserves the right to probe the record, if that is possible. `read_started` is when the
    /// request began to read the record.
    pub(super) fn try_begin(&self, record_id: RecordId, read_started: BootTime) -> Turn<'_> {
        let mut entries = self.entries.lock();
        if let Some(running) = entries.running.get(&record_id) {
            return Turn::Taken(running.clone());
        }

        let has_finished_since_read = entries
            .recently_finished
            .iter()
            .any(|finished| finished.record_id == record_id && finished.ended_at >= read_started);
        if has_finished_since_read {
            return Turn::StaleRead;
        }

        let (sender, receiver) = watch::channel(false);
        let probe = OtherProbe {
            is_inconclusive: receiver,
        };
        entries.running.insert(record_id, probe);
        Turn::Granted(ProbeGuard {
            table: self,
            record_id,
            is_inconclusive: sender,
        })
    }
}

/// The exclusive right to probe one record. Dropping it wakes the requests that are waiting for the
/// result.
#[derive(Debug)]
#[must_use]
pub(in crate::proxy::protect) struct ProbeGuard<'a> {
    table: &'a ProbeTable,
    record_id: RecordId,
    is_inconclusive: watch::Sender<bool>,
}

impl ProbeGuard<'_> {
    /// Reports to the waiting requests that the outcome is still unknown, so that they do not probe
    /// again.
    pub(in crate::proxy::protect) fn finish_inconclusive(self) {
        self.is_inconclusive.send_replace(true);
    }
}

impl Drop for ProbeGuard<'_> {
    fn drop(&mut self) {
        let mut entries = self.table.entries.lock();
        entries.running.remove(&self.record_id);

        let finished = &mut entries.recently_finished;
        finished.retain(|probe| probe.ended_at.elapsed() < KEEP_FINISHED_FOR);
        finished.push(FinishedProbe {
            record_id: self.record_id,
            ended_at: BootTime::now(),
        });
    }
}

/// A probe, as the other requests for its record see it.
#[derive(Clone, Debug)]
pub(super) struct OtherProbe {
    is_inconclusive: watch::Receiver<bool>,
}

impl OtherProbe {
    /// Waits for the probe to end, and returns whether it left the outcome unknown. Otherwise the
    /// record may have changed, and the request must read it again.
    pub(super) async fn ends_inconclusive(mut self) -> bool {
        // The wait fails if the guard is dropped without `finish_inconclusive`.
        let waited = self.is_inconclusive.wait_for(|value| *value).await;
        waited.is_ok()
    }
}
