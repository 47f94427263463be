//! The state that the monitor tasks share with the claim path: [`Shared`] for the whole store, and a [`NodeHealth`]
//! for each primary, which also logs that node's suspensions.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    metadata::Epochs,
    node_state::{LossCounter, NodeState},
    recent_claims::RecentClaims,
    slot_markers::{SlotMarker, SlotQuarantines},
};
use crate::{
    store::{
        RedisEndpoint, Settings,
        health::LowCapacity,
        redis::{
            conn::connect::format_endpoint,
            redis_key_for,
            router::{Router, slots::slot},
        },
        suspension::SuspendReason,
        usage::Space,
    },
    telemetry::LogLimiter,
};

/// State that belongs to no single primary, because slots and their records move between nodes.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) topology: Arc<Router>,
    pub(super) settings: Settings,
    pub(super) opened_at: Instant,
    /// The metadata that this instance last read. A change reveals a flush or rollback.
    pub(super) epochs: Epochs,
    /// This instance's latest claims, which must still exist after a reconnect.
    pub(super) claims: Mutex<RecentClaims>,
    /// The cluster slots in which claims are suspended after data loss.
    pub(super) slots: Mutex<SlotQuarantines>,
    /// Counts the data losses since startup.
    pub(super) losses: Mutex<LossCounter>,
}

impl Shared {
    /// Returns whether each slot has a marker key, whose absence shows data loss. Eviction would also remove markers.
    pub(super) fn uses_markers(&self) -> bool {
        self.topology.is_cluster() && !self.settings.allow_eviction
    }

    pub(super) fn marker_for(&self, redis_key: &str) -> Option<SlotMarker> {
        self.uses_markers().then(|| SlotMarker::new(&self.settings.namespace, slot(redis_key)))
    }

    /// Counts a data loss once, however often it is detected. `until`, the end of its quarantine, identifies the loss.
    pub(super) fn count_loss(&self, until: Instant) {
        self.losses.lock().record(until, self.settings.quarantine);
    }

    /// Suspends new claims in `slots`, whichever node serves them. Also stops tracking their earlier claims, so that
    /// the same loss is not reported again.
    pub(super) fn quarantine_slots(&self, slots: &[u16], until: Instant) {
        self.count_loss(until);
        let mut quarantines = self.slots.lock();
        quarantines.quarantine(slots, until);
        self.claims.lock().remove(|id| quarantines.is_quarantined(slot(&redis_key_for(&self.settings.namespace, id))));
    }
}

/// The work for the next scan of a cluster node's slot markers. A later variant supersedes an earlier one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scan {
    /// Check the slots that have not been checked on this connection.
    #[default]
    NewSlots,
    /// A claim found a marker missing, so check them all.
    AllSlots,
    /// The whole node lost data. Store a quarantine in every slot, so that it follows a slot that moves.
    QuarantineAll,
}

/// The latest results of the data loss and capacity checks on one primary.
#[derive(Debug, Default)]
pub(super) struct NodeHealth {
    pub(super) loss: NodeState,
    /// Whether any poll has completed.
    pub(super) is_polled: bool,
    pub(super) low_capacity: Option<LowCapacity>,
    pub(super) space: Option<Space>,
    pub(super) next_scan: Scan,
    /// When claims may start on a node that was found empty. The delay lets other instances report that it had records.
    grace_until: Option<Instant>,
    suspension_log: LogLimiter<90, SuspendReason>,
    /// For data loss of either the node or some of its slots.
    loss_log: LogLimiter<90>,
}

impl NodeHealth {
    pub(super) fn new(settings: &Settings) -> Self {
        Self { loss: NodeState::new(settings.quarantine, settings.allow_eviction), ..Self::default() }
    }

    pub(super) fn request_scan(&mut self, scan: Scan) {
        self.next_scan = self.next_scan.max(scan);
    }

    pub(super) fn extend_grace(&mut self, period: Duration) {
        if !period.is_zero() {
            self.grace_until = self.grace_until.max(Some(Instant::now() + period));
        }
    }

    pub(super) fn grace_left(&self, now: Instant) -> Duration {
        self.grace_until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
    }

    /// Returns the reason that claims are suspended on this node, if any.
    pub(super) fn suspend_reason(&self, now: Instant) -> Option<SuspendReason> {
        let reasons = [
            (SuspendReason::DataLoss, self.loss.quarantine(now).is_some()),
            (SuspendReason::DataUnverified, !self.is_polled || !self.grace_left(now).is_zero()),
            (SuspendReason::Full, self.low_capacity.is_some()),
        ];
        reasons.into_iter().find_map(|(reason, active)| active.then_some(reason))
    }

    /// Logs a cluster node's suspension when it starts, periodically while it lasts, and when it ends.
    pub(super) fn log_suspension(&mut self, endpoint: &RedisEndpoint) {
        let (redis, now) = (format_endpoint(endpoint), Instant::now());
        // An unverified node is normal at startup, so it is not logged.
        let is_starting = |reason: &SuspendReason| !self.is_polled && *reason == SuspendReason::DataUnverified;
        let Some(current) = self.suspend_reason(now).filter(|reason| !is_starting(reason)) else {
            if let Some(cleared) = self.suspension_log.reset() {
                if cleared == SuspendReason::DataLoss {
                    self.loss_log.reset();
                }
                tracing::info!(redis, reason = cleared.description(), "claim suspension cleared on a cluster node");
            }
            return;
        };
        if !self.suspension_log.allow_for(current) {
            return;
        }
        let reason = current.description();
        if let Some((_, cause)) = self.loss.quarantine(now) {
            // `log_lost_slots` shares this rate limit, so that one loss is not logged by both.
            if self.loss_log.allow() {
                tracing::error!(redis, reason, "new claims suspended on a cluster node: {}", cause.message());
            }
        } else if let (SuspendReason::Full, Some(LowCapacity { message, .. })) = (current, &self.low_capacity) {
            tracing::error!(redis, reason, "new claims suspended on a cluster node: {message}");
        } else {
            // Only `DataUnverified` remains.
            tracing::warn!(
                redis,
                reason,
                "new claims suspended on a cluster node: the node is empty; waiting for other instances to report \
                 whether it had records"
            );
        }
    }

    pub(super) fn log_lost_slots(&mut self, endpoint: &RedisEndpoint, slots: usize) {
        let redis = format_endpoint(endpoint);
        if self.loss_log.allow() {
            tracing::error!(
                redis,
                slots,
                "new claims suspended in cluster slots that lost data: the slots were assigned to this node without \
                 their keys, or the node was emptied while oncegate was not running. Claims resume after the \
                 quarantine. Use replicas for failover, set appendonly yes, and move slots with redis-cli --cluster \
                 reshard"
            );
        } else {
            tracing::debug!(redis, slots, "more cluster slots lost data");
        }
    }
}
