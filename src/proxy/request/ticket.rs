//! Where a protected request may be sent if `upstream.health_uri` is set.

use std::sync::Arc;

use oncegate_core::idempotency::protocol::acquire::UpstreamAccess;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    proxy::limits::RoutePermit,
    upstream::{Availability, Destination, Slot, SlotResult, Upstream},
};

/// One protected request's access to an upstream with health checks. Its lookups, probes and
/// execution all use it, and `protect::upstream_wait` gives it a [`Slot`].
#[derive(Debug)]
pub(in crate::proxy) struct Ticket {
    availability: Arc<Availability>,
    pub(in crate::proxy) arrived: Instant,
    stage: Mutex<Stage>,
}

#[derive(Debug)]
enum Stage {
    /// The request has not had to wait, and may use any address that is up.
    Direct,
    /// The request can go on only with a slot.
    Queued,
    Resumed {
        slot: Slot,
        /// Keeps a place under `max_executions` until the execution has its own. Without it, a full
        /// route would reject every waiter in quick succession.
        permit: Option<RoutePermit>,
    },
}

impl Ticket {
    /// Returns `None` if `upstream` has no health check.
    pub(in crate::proxy) fn new(upstream: &Upstream, arrived: Instant) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            availability: Arc::clone(upstream.availability()?),
            arrived,
            stage: Mutex::new(Stage::Direct),
        }))
    }

    pub(in crate::proxy) fn availability(&self) -> &Arc<Availability> {
        &self.availability
    }

    pub(in crate::proxy) fn access(&self) -> UpstreamAccess {
        match &*self.stage.lock() {
            Stage::Direct if !self.availability.is_outage() => UpstreamAccess::Up,
            Stage::Direct | Stage::Queued => UpstreamAccess::Down,
            Stage::Resumed { slot, .. } => slot.access(),
        }
    }

    pub(in crate::proxy) fn destination(&self) -> Destination {
        match &*self.stage.lock() {
            Stage::Direct | Stage::Queued => Destination::Up,
            Stage::Resumed { slot, .. } => slot.destination(),
        }
    }

    pub(in crate::proxy) fn has_queued(&self) -> bool {
        match *self.stage.lock() {
            Stage::Direct => false,
            Stage::Queued | Stage::Resumed { .. } => true,
        }
    }

    pub(in crate::proxy) fn has_permit(&self) -> bool {
        match &*self.stage.lock() {
            Stage::Direct | Stage::Queued => false,
            Stage::Resumed { permit, .. } => permit.is_some(),
        }
    }

    /// Makes the request wait before it sends anything more. It gives up its slot, if it has one.
    pub(in crate::proxy) fn queue(&self) {
        *self.stage.lock() = Stage::Queued;
    }

    pub(in crate::proxy) fn resume(&self, slot: Slot, permit: RoutePermit) {
        let permit = Some(permit);
        *self.stage.lock() = Stage::Resumed { slot, permit };
    }

    pub(in crate::proxy) fn release_permit(&self) {
        if let Stage::Resumed { permit, .. } = &mut *self.stage.lock() {
            *permit = None;
        }
    }

    /// Notes what the upstream did with the latest request that was sent with this ticket.
    pub(in crate::proxy) fn record(&self, result: SlotResult) {
        if let Stage::Resumed { slot, .. } = &mut *self.stage.lock() {
            slot.result = result;
        }
    }

    /// Lets the next waiter have this request's slot, if it has one.
    pub(in crate::proxy) fn release_slot(&self) {
        if self.has_queued() {
            self.queue();
        }
    }
}
