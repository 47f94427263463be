//! Determines whether a record that disappeared early was released or lost.
//!
//! A deliberate release leaves a tombstone key. Without one, claims on the node are suspended, because more records may
//! be missing.

use std::time::Duration;

use super::{LossMonitor, data_loss::LossCause};
use crate::{
    idempotency::{Record, RecordId, State},
    store::{
        StoreError,
        admission::SuspendReason,
        redis::{RedisStore, conn::node::NodeConnections, ops::tombstone},
    },
};

/// Allowance for comparing a local duration with one measured by Redis.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

impl RedisStore {
    /// See [`Store::check_missing`](crate::store::Store::check_missing).
    pub(crate) async fn check_missing_on_node(
        &self,
        conns: &NodeConnections,
        id: &RecordId,
        seen: &Record,
        ago: Duration,
    ) -> Result<(), StoreError> {
        let guard = SuspectLossOnDrop(Some((&self.monitor, conns)));
        let tombstone = tombstone::read(conns, &self.namespace, id).await?;
        guard.disarm();
        let released_after_takeover = matches!(seen.state, State::Unknown { .. }) && tombstone.is_from_takeover();
        // Any release since the record was read explains its absence, even if it released a different claim.
        if released_after_takeover
            || tombstone.contains(seen.token)
            || tombstone.written_within(ago.saturating_add(CLOCK_TOLERANCE))
        {
            return Ok(());
        }
        tracing::error!(
            record_id = %id, route = %seen.route,
            "record disappeared before it expired and was not released: the store has lost it and may have lost others"
        );
        self.monitor.report_missing_record(conns, &self.redis_key(id), &self.topology).await;
        Err(StoreError::Suspended(SuspendReason::DataLoss))
    }
}

/// Reports data loss if the check for a deliberate release fails or is cancelled. Otherwise the client's next retry
/// would find no record and execute again.
struct SuspectLossOnDrop<'a>(Option<(&'a LossMonitor, &'a NodeConnections)>);

impl SuspectLossOnDrop<'_> {
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for SuspectLossOnDrop<'_> {
    fn drop(&mut self) {
        if let Some((monitor, conns)) = self.0 {
            monitor.suspect_loss(conns, LossCause::RecordMissing);
        }
    }
}
