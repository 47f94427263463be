//! One body's part of the memory budget, and how it grows.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;

use super::{
    Counters,
    shares::{LARGE_REQUEST_BYTES, MemoryNeed},
    with_guard,
};

/// Bytes reserved from a [`MemoryBudget`](super::MemoryBudget), released on drop.
#[derive(Debug)]
#[must_use]
pub struct Reservation {
    pub(super) counters: Arc<Counters>,
    /// The reserved memory, which is included in `counters.used`.
    pub(super) bytes: u64,
    /// The length of a request body over [`LARGE_REQUEST_BYTES`], and otherwise zero. It is
    /// included in `counters.large`, which only enforces the share of such bodies. Their memory is
    /// reserved in `bytes`, like any other.
    large_bytes: u64,
}

impl Reservation {
    pub(super) fn empty(counters: Arc<Counters>) -> Self {
        Self {
            counters,
            bytes: 0,
            large_bytes: 0,
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        usize::try_from(self.bytes).unwrap_or(usize::MAX)
    }

    pub(super) fn is_for_large_request(&self) -> bool {
        self.large_bytes > 0
    }

    /// Ties the reservation to `data`. It is released when the last clone or slice of the result
    /// is dropped.
    #[must_use]
    pub fn attach_to(self, data: Bytes) -> Bytes {
        with_guard(data, self)
    }

    /// Grows the reservation to `need.total_bytes()`, and returns whether it could.
    ///
    /// A failure undoes nothing: `bytes` and `large_bytes` stay counted until the drop.
    pub(crate) fn cover(&mut self, need: MemoryNeed) -> bool {
        if let MemoryNeed::Request { body_length, .. } = need
            && body_length as u64 > LARGE_REQUEST_BYTES
        {
            let fits_share = self.count_as_large_request(body_length as u64);
            if !fits_share {
                return false;
            }
        }

        let missing = need.total_bytes().saturating_sub(self.bytes());
        if missing == 0 {
            return true;
        }
        let fits_limit = self.grow_or_shed(missing);
        if fits_limit {
            return true;
        }

        // A small body gets a second try with a higher limit, so that larger ones cannot block it.
        match self.counters.shares().raised_limit(need) {
            Some(raised_limit) => self.grow_within(missing, raised_limit),
            None => false,
        }
    }

    /// Raises `large_bytes` to `body_length`, and returns whether that fits into the share. Sheds
    /// other uploads over [`LARGE_REQUEST_BYTES`], stalled or not, if necessary.
    fn count_as_large_request(&mut self, body_length: u64) -> bool {
        let missing = body_length.saturating_sub(self.large_bytes);
        let share = self.counters.shares().large_requests();
        loop {
            let fits = try_add(&self.counters.large, missing, share);
            if fits {
                self.large_bytes += missing;
                return true;
            }

            // Shedding cannot make room for a body that exceeds the whole share.
            if body_length > share {
                return false;
            }
            let has_shed = self.counters.uploads.shed_oldest_large();
            if !has_shed {
                return false;
            }
        }
    }

    /// Reserves `additional` bytes within the limit, and sheds uploads until they fit.
    ///
    /// If they still do not fit, it reserves nothing, sheds waiting responses, and returns `false`.
    /// Their memory is freed too late for this call, but makes room for the client's retry.
    #[must_use]
    pub fn grow_or_shed(&mut self, additional: usize) -> bool {
        let shares = self.counters.shares();
        loop {
            let fits = self.grow_within(additional, shares.limit);
            if fits {
                return true;
            }

            let has_shed = self.counters.uploads.shed_oldest(shares.waiting_uploads());
            if !has_shed {
                break;
            }
        }

        self.shed_responses_for_retry(additional);
        false
    }

    /// Sheds waiting responses after this reservation has failed to grow by `additional` bytes.
    fn shed_responses_for_retry(&self, additional: usize) {
        self.counters.shed_excess_responses();

        // The retry starts with an empty reservation, and so needs the full size.
        let needed_by_retry = self.bytes + additional as u64;
        self.counters.responses.shed_stalled(needed_by_retry);
    }

    /// Reserves `additional` bytes if the total stays within `limit`, and returns whether it did.
    /// Sheds nothing.
    fn grow_within(&mut self, additional: usize, limit: u64) -> bool {
        let additional = additional as u64;
        let fits = try_add(&self.counters.used, additional, limit);
        if fits {
            self.bytes += additional;
        }

        if self.counters.is_under_pressure() {
            self.counters.pressure.notify_waiters();
        }
        fits
    }

    /// Reserves `additional` bytes, even if shedding does not make room for them.
    pub(super) fn grow_beyond_limit(&mut self, additional: usize) {
        let fits = self.grow_or_shed(additional);
        if !fits {
            self.counters.used.fetch_add(additional as u64, Relaxed);
            self.bytes += additional as u64;
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.counters.used.fetch_sub(self.bytes, Relaxed);
        if self.large_bytes > 0 {
            self.counters.large.fetch_sub(self.large_bytes, Relaxed);
        }
    }
}

/// Adds `amount` to `counter` unless the sum would exceed `max`. Returns whether it did.
fn try_add(counter: &AtomicU64, amount: u64, max: u64) -> bool {
    counter
        .try_update(Relaxed, Relaxed, |current| {
            current.checked_add(amount).filter(|sum| *sum <= max)
        })
        .is_ok()
}
