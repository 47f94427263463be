//! Tracks what the results of requests show about an upstream address (passive checks).
//!
//! An address that fails is *skipped*, except by an occasional request, the *recovery test*.
//! There are two reasons to skip, and each has its own proof of recovery:
//!
//! | [`SkipState`] | It begins when | It ends with |
//! |---|---|---|
//! | `Unreachable` | An attempt to connect fails. | A successful attempt to connect. |
//! | `Failing` | Requests keep failing after they were sent. | A response from the application. |
//!
//! The module `balancer` decides when an address is `Failing`, because that depends on the other
//! addresses.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::ConnectError;

/// The bounds of the delay between two recovery tests. The delay equals the time for which the
/// address has been skipped, so it doubles: the tests come 1, 2, 4, 8 seconds and so on after the
/// skip began.
const MIN_TEST_DELAY: Duration = Duration::from_secs(1);
const MAX_TEST_DELAY: Duration = Duration::from_secs(30);

/// Whether an address takes requests, from best to worst. One that is not `InUse` is skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SkipState {
    InUse,
    /// It accepts connections, but gives no answer or returns gateway errors. A successful attempt
    /// to connect therefore does not show recovery.
    Failing,
    /// The last attempt to connect failed.
    Unreachable,
}

/// A period in which an address is skipped.
#[derive(Debug)]
struct Skip {
    state: SkipState,
    started: Instant,
    /// When one request may next try the address.
    next_test: Instant,
}

#[derive(Debug)]
pub(super) struct PassiveHealth {
    address: String,
    /// Whether `skip` is set, readable without the lock.
    is_skipped: AtomicBool,
    skip: Mutex<Option<Skip>>,
    /// The number of consecutive requests that failed after they were sent.
    failures: AtomicU32,
}

impl PassiveHealth {
    pub(super) fn new(address: String) -> Self {
        Self {
            address,
            is_skipped: AtomicBool::new(false),
            skip: Mutex::default(),
            failures: AtomicU32::new(0),
        }
    }

    pub(super) fn is_skipped(&self) -> bool {
        self.is_skipped.load(Relaxed)
    }

    pub(super) fn current(&self) -> SkipState {
        match &*self.skip.lock() {
            Some(skip) => skip.state,
            None => SkipState::InUse,
        }
    }

    /// Returns whether the caller should try this address although it is skipped. Only one caller
    /// gets `true` per delay.
    #[must_use]
    pub(super) fn claim_recovery_test(&self, now: Instant) -> bool {
        let mut guard = self.skip.lock();
        let Some(skip) = guard.as_mut() else {
            return false;
        };
        if now < skip.next_test {
            return false;
        }

        let skipped_for = now.duration_since(skip.started);
        skip.next_test = now + skipped_for.clamp(MIN_TEST_DELAY, MAX_TEST_DELAY);
        true
    }

    pub(super) fn record_reachable(&self) {
        self.end_skip(SkipState::Unreachable);
    }

    pub(super) fn record_unreachable(&self, error: &ConnectError, now: Instant) {
        let was_in_use = self.begin_skip(SkipState::Unreachable, now);
        if was_in_use {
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
            self.end_skip(SkipState::Failing);
        }
    }

    /// Records a missing answer or a gateway error, and returns the number of consecutive ones.
    pub(super) fn record_failure(&self) -> u32 {
        self.failures.fetch_add(1, Relaxed).saturating_add(1)
    }

    /// Starts to skip the address, and returns whether it was in use until now. An address that is
    /// already skipped keeps the `state` with which that began.
    pub(super) fn begin_skip(&self, state: SkipState, now: Instant) -> bool {
        let mut skip = self.skip.lock();
        if skip.is_some() {
            return false;
        }

        *skip = Some(Skip {
            state,
            started: now,
            next_test: now + MIN_TEST_DELAY,
        });
        self.is_skipped.store(true, Relaxed);
        true
    }

    /// Stops skipping the address if it is in this `state`.
    fn end_skip(&self, state: SkipState) {
        let mut skip = self.skip.lock();
        let ended = skip.take_if(|skip| skip.state == state);
        if ended.is_some() {
            self.is_skipped.store(false, Relaxed);
            tracing::info!(address = %self.address, "an upstream address is reachable again");
        }
    }
}
