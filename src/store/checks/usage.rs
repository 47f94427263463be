//! Estimates how full the store is between two health polls.
//!
//! A flood of large responses can fill a store within one poll interval. The estimate therefore
//! adds this instance's writes to the last measurement, and asks for an early poll when they reach
//! 1% of the limit. That poll also reveals what other instances wrote.

use std::mem::DropGuard;

use parking_lot::Mutex;

/// The smallest response whose write is passed to [`UsageEstimate::begin_write`]. Smaller ones
/// cannot fill a store between two polls.
pub(in crate::store) const MIN_ESTIMATED_BYTES: usize = 1 << 10;

/// From this fraction of its limit, a store is *filling*: the proxy begins to save space, and the
/// log and the report warn.
pub(crate) const FILLING_RATIO: f64 = 0.6;

/// From this fraction of the limit, the proxy refuses some new keys, and the report has an error.
pub(crate) const NEARLY_FULL_RATIO: f64 = 0.7;

/// A poll is due when the writes since the last one exceed the limit divided by this.
const EARLY_POLL_DIVISOR: u64 = 100;

/// A measurement of a store that has a size limit. In a cluster, it describes the fullest primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Bytes in use.
    pub used: u64,
    /// The limit in bytes.
    pub limit: u64,
}

impl Space {
    /// Returns the fraction of the limit that is in use, which can exceed 1.
    pub(in crate::store) fn ratio(self) -> f64 {
        self.used as f64 / self.limit.max(1) as f64
    }
}

/// The result of [`Store::usage`](crate::store::Store::usage).
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    /// The estimated fraction of the size limit that is in use, or 0 if there is no limit.
    pub ratio: f64,
    /// Whether all new claims are suspended, for any reason.
    pub is_suspended: bool,
}

/// The last measurement, and the writes that it does not include.
#[derive(Debug, Default)]
pub(crate) struct UsageEstimate(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    /// The result of the last successful poll. It is `None` if there has been none, or if the store
    /// has no known limit.
    measured: Option<Space>,
    /// Bytes of the writes that have not finished.
    writing: u64,
    /// Bytes of the finished writes that `measured` may not include: those since its poll began.
    written: u64,
    /// The value of `written` when a newer poll began, or 0 if none has. That poll measures these
    /// bytes, so they are subtracted from `written` if it succeeds.
    written_before_poll: u64,
}

impl UsageEstimate {
    /// Returns the estimated fraction of the limit that is in use, or 0 if there is no limit.
    pub(in crate::store) fn ratio(&self) -> f64 {
        let counts = self.0.lock();
        let Some(measured) = counts.measured else {
            return 0.0;
        };

        let unmeasured = counts.writing + counts.written;
        let estimated = Space {
            used: measured.used.saturating_add(unmeasured),
            limit: measured.limit,
        };
        estimated.ratio()
    }

    pub(crate) fn measured_ratio(&self) -> Option<f64> {
        self.0.lock().measured.map(Space::ratio)
    }

    /// Counts a write as unfinished until the result is dropped.
    #[must_use]
    pub(in crate::store) fn begin_write(&self, bytes: u64) -> DropGuard<u64, impl FnOnce(u64)> {
        self.0.lock().writing += bytes;
        DropGuard::new(bytes, |bytes| {
            let mut counts = self.0.lock();
            counts.writing -= bytes;
            counts.written += bytes;
        })
    }

    /// Returns whether so much has been written that the next poll should start at once.
    pub(in crate::store) fn is_poll_due(&self) -> bool {
        let counts = self.0.lock();
        let Some(measured) = counts.measured else {
            return false;
        };

        let written_since_poll = counts.written - counts.written_before_poll;
        written_since_poll > measured.limit / EARLY_POLL_DIVISOR
    }

    /// Notes which writes the measurement that starts now will include.
    pub(in crate::store) fn begin_poll(&self) {
        let mut counts = self.0.lock();
        counts.written_before_poll = counts.written;
    }

    /// Stores the measurement of a successful poll. Writes that finished during the poll may be
    /// missing from it, so they still count.
    pub(in crate::store) fn finish_poll(&self, measured: Option<Space>) {
        let mut counts = self.0.lock();
        counts.written -= counts.written_before_poll;
        counts.written_before_poll = 0;
        counts.measured = measured;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_counts_until_a_check_starts_after_it() {
        let estimate = UsageEstimate::default();
        let space = |used| Some(Space { used, limit: 1000 });
        estimate.finish_poll(space(100));

        // The estimate is (100 measured + 400 being written) / 1000.
        let write = estimate.begin_write(400);
        assert_eq!(estimate.ratio(), 0.5);
        assert!(!estimate.is_poll_due());

        // The write finishes during a check, whose measurement does not include it.
        estimate.begin_poll();
        drop(write);
        estimate.finish_poll(space(100));
        assert_eq!(estimate.ratio(), 0.5);
        assert_eq!(estimate.measured_ratio(), Some(0.1));
        assert!(estimate.is_poll_due());

        // This check starts after the write, so its measurement replaces the estimate.
        estimate.begin_poll();
        estimate.finish_poll(space(250));
        assert_eq!(estimate.ratio(), 0.25);
        assert!(!estimate.is_poll_due());
    }

    #[test]
    fn store_without_a_limit_is_never_full() {
        let estimate = UsageEstimate::default();

        drop(estimate.begin_write(1 << 40));

        assert_eq!(estimate.ratio(), 0.0);
        assert_eq!(estimate.measured_ratio(), None);
        assert!(!estimate.is_poll_due());
    }
}
