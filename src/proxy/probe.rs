//! Resolves an unknown outcome by querying the upstream (`unknown = "probe"`).
//!
//! A probe is a GET request whose response shows whether the operation was executed. If it was, that response is stored
//! and replayed. If not, the retry claims the key and is executed, provided that `probe.settle` has passed. A probe
//! holds no claim, so a crash during it leaves the record unchanged.

mod lookup;

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::sync::watch;

use self::lookup::Failure;
pub(crate) use self::lookup::Lookup;
use super::operation::Operation;
use crate::{
    idempotency::{
        ProbePlan, RecordId,
        acquire::{Event, ProbeOutcome},
        policy::OnUnknown,
    },
    runtime::{boot_time::BootTime, shutdown::Phase},
    upstream::headers::RequestKind,
};

/// Ensures that this process runs at most one probe per record at a time.
#[derive(Debug, Default)]
pub(super) struct ProbeTable(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    running: HashMap<RecordId, watch::Receiver<bool>>,
    recently_finished: Vec<(RecordId, BootTime)>,
}

/// How long a finished probe stays listed. This far exceeds the time between reading a record and starting its probe.
const FINISHED_RETENTION: Duration = Duration::from_secs(10);

/// The exclusive right to probe one record. Dropping it wakes the requests that are waiting for the result.
#[derive(Debug)]
pub(super) struct ProbeGuard<'a> {
    probes: &'a ProbeTable,
    record_id: RecordId,
    /// Set to `true` if the probe leaves the outcome unknown.
    inconclusive: watch::Sender<bool>,
}

impl ProbeTable {
    /// Reserves the right to probe the record. If another probe is running, or has finished since `read_started`,
    /// returns a receiver for that probe's result instead.
    fn try_begin(&self, record_id: RecordId, read_started: BootTime) -> Result<ProbeGuard<'_>, watch::Receiver<bool>> {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(receiver) = entries.running.get(&record_id) {
            return Err(receiver.clone());
        }
        let (inconclusive, receiver) = watch::channel(false);
        if entries.recently_finished.iter().any(|(other, ended)| *other == record_id && *ended >= read_started) {
            return Err(receiver);
        }
        entries.running.insert(record_id, receiver);
        Ok(ProbeGuard { probes: self, record_id, inconclusive })
    }
}

impl Drop for ProbeGuard<'_> {
    fn drop(&mut self) {
        let mut entries = self.probes.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.running.remove(&self.record_id);
        entries.recently_finished.retain(|(_, ended)| ended.elapsed() < FINISHED_RETENTION);
        entries.recently_finished.push((self.record_id, BootTime::now()));
    }
}

impl ProbeGuard<'_> {
    /// Reports to the waiting requests that the outcome is still unknown, so that they do not probe again.
    pub(super) fn finish_inconclusive(self) {
        self.inconclusive.send_replace(true);
    }
}

/// Probes the upstream, or waits for another request's probe of the same record. `read_started` is when this request
/// began its latest read of the record.
///
/// Hold the returned guard until the store reflects the probe's result.
pub(super) async fn probe<'a>(
    operation: &Operation<'a>,
    record_id: RecordId,
    read_started: BootTime,
) -> (Event, Option<ProbeGuard<'a>>) {
    let Operation { context, route, .. } = *operation;
    let inconclusive = Event::Probed(ProbeOutcome::Inconclusive);
    let OnUnknown::Probe(plan) = &route.policy.unknown else { return (inconclusive, None) };
    match context.proxy.probes.try_begin(record_id, read_started) {
        Ok(guard) => (Event::Probed(send_probe(operation, plan, record_id).await), Some(guard)),
        Err(mut other) => {
            // If the channel closes without `true`, the other probe may have changed the record.
            let is_unchanged = other.wait_for(|inconclusive| *inconclusive).await.is_ok();
            (if is_unchanged { inconclusive } else { Event::Conflict }, None)
        }
    }
}

/// Sends the probe, and logs why it is inconclusive.
async fn send_probe(operation: &Operation<'_>, plan: &ProbePlan, record_id: RecordId) -> ProbeOutcome {
    let Operation { context, route, key, ref body, .. } = *operation;
    let (upstream, memory, head) = (&context.config.upstream, &context.proxy.memory, &context.inbound.parts);
    let lookup = Lookup { upstream, memory, route, plan, head, body, key, record_id };
    let rewrite = |head| context.outbound_head_from(head, RequestKind::Protected).ok();
    let result = tokio::select! {
        result = lookup.run(&rewrite) => result,
        () = context.proxy.shutdown.reached(Phase::GraceExpired) => return ProbeOutcome::Inconclusive,
    };
    result.unwrap_or_else(|error| {
        if let Failure::Overloaded(limit) = error {
            return ProbeOutcome::Overloaded(limit);
        }
        tracing::warn!(%record_id, route = %route.name, %error, "probe was inconclusive; the outcome remains unknown");
        ProbeOutcome::Inconclusive
    })
}
