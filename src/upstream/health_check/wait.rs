//! The protected requests that wait for an address, and when each of them goes on.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use oncegate_core::idempotency::protocol::acquire::{UpstreamAccess, UpstreamNeed};
use tokio::{sync::Notify, time::Instant};

use super::Trial;
use crate::upstream::{Destination, Upstream};

/// The time between two waiters after an outage, unless they arrived more closely together.
const SPACING: Duration = Duration::from_millis(50);

/// How long a request waits if an address is up, but has not accepted it.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Where a protected request stands in its wait for the upstream. Without `health_uri`, all states
/// mean the same.
#[derive(Debug, Default)]
pub(crate) enum WaitState {
    /// The request has not had to wait.
    #[default]
    Direct,
    /// The request could not use an address, and must wait before it sends anything more.
    Blocked,
    /// The request has waited, and may use an address that is up.
    Resumed,
    /// The request has waited, and may be sent as a trial.
    Trial(Box<Trial>),
}

impl WaitState {
    pub(crate) fn has_waited(&self) -> bool {
        match self {
            Self::Direct => false,
            Self::Blocked | Self::Resumed | Self::Trial(_) => true,
        }
    }

    pub(crate) fn access(&self, upstream: &Upstream) -> UpstreamAccess {
        let Some(availability) = upstream.availability() else {
            return UpstreamAccess::Up;
        };

        match self {
            Self::Direct | Self::Resumed if availability.is_outage() => UpstreamAccess::Down,
            Self::Direct => UpstreamAccess::Up,
            Self::Blocked => UpstreamAccess::Down,
            Self::Resumed => UpstreamAccess::Resumed,
            Self::Trial(_) => UpstreamAccess::Trial,
        }
    }

    pub(crate) fn destination(&self, upstream: &Upstream) -> Destination {
        if upstream.availability().is_none() {
            return Destination::Any;
        }

        match self {
            Self::Direct | Self::Blocked => Destination::Up,
            Self::Resumed => Destination::UpAfterWait,
            Self::Trial(trial) => Destination::Trial {
                endpoint: Arc::clone(&trial.endpoint),
                check_status: trial.answer.status(),
            },
        }
    }

    /// Takes the request's trial, if it has one. The request then needs an address that is up.
    pub(crate) fn take_trial(&mut self) -> Option<Box<Trial>> {
        match mem::replace(self, Self::Resumed) {
            Self::Trial(trial) => Some(trial),
            other @ (Self::Direct | Self::Blocked | Self::Resumed) => {
                *self = other;
                None
            }
        }
    }
}

/// The waiters, in the order of their arrival. One that has to wait again keeps its position.
#[derive(Debug, Default)]
pub(super) struct Queue {
    waiters: BTreeMap<Position, Waiter>,
    next_serial: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    arrived: Instant,
    /// Tells apart requests that arrived at the same instant.
    serial: u64,
}

#[derive(Debug)]
struct Waiter {
    need: UpstreamNeed,
    /// When the request goes on, unless there is an outage then.
    resume_at: Instant,
    wakeup: Arc<Notify>,
}

impl Queue {
    pub(super) fn insert(
        &mut self,
        arrived: Instant,
        need: UpstreamNeed,
        wakeup: &Arc<Notify>,
    ) -> Position {
        let serial = self.next_serial;
        self.next_serial += 1;

        let position = Position { arrived, serial };
        let waiter = Waiter {
            need,
            resume_at: Instant::now() + RETRY_DELAY,
            wakeup: Arc::clone(wakeup),
        };
        self.waiters.insert(position, waiter);
        position
    }

    pub(super) fn remove(&mut self, position: Position) {
        self.waiters.remove(&position);
    }

    pub(super) fn resume_at(&self, position: Position) -> Option<Instant> {
        self.waiters.get(&position).map(|waiter| waiter.resume_at)
    }

    /// Spreads the waiters over the time after an outage that has ended `now`. The API then gets
    /// them in order, and no faster than they came or than [`SPACING`] allows.
    pub(super) fn schedule(&mut self, now: Instant) {
        let Some(&first) = self.waiters.keys().next() else {
            return;
        };

        for (number, (position, waiter)) in (0..).zip(&mut self.waiters) {
            let arrived_after = position.arrived - first.arrived;
            waiter.resume_at = now + arrived_after.min(SPACING * number);
            waiter.wakeup.notify_one();
        }
    }

    /// Returns the oldest waiter that could be a trial.
    pub(super) fn trial_candidate(&self) -> Option<(Position, &Notify)> {
        self.waiters
            .iter()
            .find(|(_, waiter)| UpstreamAccess::Trial.meets(waiter.need))
            .map(|(position, waiter)| (*position, &*waiter.wakeup))
    }
}
