//! A lock-free "last activity" timestamp that tasks and threads can share.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use tokio::time::Instant;

/// An atomically updatable [`Instant`] with millisecond precision.
#[derive(Debug)]
pub(crate) struct AtomicInstant {
    created: Instant,
    /// Milliseconds from `created` to the last update.
    millis: AtomicU64,
}

impl Default for AtomicInstant {
    /// Returns the current time.
    fn default() -> Self {
        Self {
            created: Instant::now(),
            millis: AtomicU64::new(0),
        }
    }
}

impl AtomicInstant {
    /// Sets the timestamp to the current time.
    pub(crate) fn touch(&self) {
        let millis = u64::try_from(self.created.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.millis.store(millis, Relaxed);
    }

    pub(crate) fn created(&self) -> Instant {
        self.created
    }

    /// Returns the time of the last update, rounded down by up to a millisecond.
    pub(crate) fn last(&self) -> Instant {
        self.created + Duration::from_millis(self.millis.load(Relaxed))
    }
}
