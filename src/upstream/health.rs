//! Tracks what the results of requests show about an upstream address (passive health checks).
//!
//! An address that fails is *skipped*, except by an occasional request, the *recovery test*.
//! There are two kinds of outage, and each has its own proof of recovery:
//!
//! | [`Health`] | It begins when | It ends with |
//! |---|---|---|
//! | `Unreachable` | An attempt to connect fails. | A successful attempt to connect. |
//! | `Failing` | Requests keep failing after they were sent. | A response from the application. |
//!
//! The module `endpoints` decides when an address is `Failing`, because that depends on the other
//! addresses.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::ConnectError;

/// The bounds of the delay between two recovery tests. The delay equals the time for which the
/// address has been skipped, so it doubles: the tests come 1, 2, 4, 8 seconds and so on after the
/// outage began.
const MIN_TEST_DELAY: Duration = Duration::from_secs(1);
const MAX_TEST_DELAY: Duration = Duration::from_secs(30);

/// Whether an address takes requests, from best to worst. One that is not `Up` is skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    Up,
    /// It accepts connections, but gives no answer or returns gateway errors. A successful attempt
    /// to connect therefore does not show recovery.
    Failing,
    /// The last attempt to connect failed.
    Unreachable,
}

#[derive(Debug)]
struct Outage {
    health: Health,
    started: Instant,
    /// When one request may next try the address.
    next_test: Instant,
}

#[derive(Debug)]
pub(super) struct HealthTracker {
    address: String,
    /// Whether `outage` is set, readable without the lock.
    is_skipped: AtomicBool,
    outage: Mutex<Option<Outage>>,
    /// The number of consecutive requests that failed after they were sent.
    failures: AtomicU32,
}

impl HealthTracker {
    pub(super) fn new(address: String) -> Self {
        Self {
            address,
            is_skipped: AtomicBool::new(false),
            outage: Mutex::default(),
            failures: AtomicU32::new(0),
        }
    }

    pub(super) fn is_skipped(&self) -> bool {
        self.is_skipped.load(Relaxed)
    }

    pub(super) fn current(&self) -> Health {
        match &*self.outage.lock() {
            Some(outage) => outage.health,
            None => Health::Up,
        }
    }

    /// Returns whether the caller should try this address although it is skipped. Only one caller
    /// gets `true` per delay.
    #[must_use]
    pub(super) fn claim_recovery_test(&self, now: Instant) -> bool {
        let mut guard = self.outage.lock();
        let Some(outage) = guard.as_mut() else {
            return false;
        };
        if now < outage.next_test {
            return false;
        }

        let skipped_for = now.duration_since(outage.started);
        outage.next_test = now + skipped_for.clamp(MIN_TEST_DELAY, MAX_TEST_DELAY);
        true
    }

    pub(super) fn record_reachable(&self) {
        self.end_outage(Health::Unreachable);
    }

    pub(super) fn record_unreachable(&self, error: &ConnectError, now: Instant) {
        let was_up = self.begin_outage(Health::Unreachable, now);
        if was_up {
            tracing::warn!(
                address = %self.address,
                %error,
                "skipping an unreachable upstream address"
            );
        }
    }

    /// Records a response that shows that the application is running.
    pub(super) fn record_success(&self) {
        // Usually nothing changes. The check then avoids writes to memory that all workers share.
        if self.failures.load(Relaxed) > 0 || self.is_skipped() {
            self.failures.store(0, Relaxed);
            self.end_outage(Health::Failing);
        }
    }

    /// Records a missing answer or a gateway error, and returns the number of consecutive ones.
    pub(super) fn record_failure(&self) -> u32 {
        self.failures.fetch_add(1, Relaxed).saturating_add(1)
    }

    /// Starts to skip the address, and returns whether it was up until now. An address that is
    /// already skipped keeps the `health` with which its outage began.
    pub(super) fn begin_outage(&self, health: Health, now: Instant) -> bool {
        let mut outage = self.outage.lock();
        if outage.is_some() {
            return false;
        }

        *outage = Some(Outage {
            health,
            started: now,
            next_test: now + MIN_TEST_DELAY,
        });
        self.is_skipped.store(true, Relaxed);
        true
    }

    /// Stops skipping the address if its outage is of the kind `health`.
    fn end_outage(&self, health: Health) {
        let mut outage = self.outage.lock();
        let ended = outage.take_if(|outage| outage.health == health);
        if ended.is_some() {
            self.is_skipped.store(false, Relaxed);
            tracing::info!(address = %self.address, "an upstream address is reachable again");
        }
    }
}
