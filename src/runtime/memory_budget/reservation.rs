//! One body's part of the memory budget, and how it grows.
//!
//! Growing can *shed* other transfers, which aborts them to free their memory. A shed upload frees
//! its buffer at once. A shed response is freed only when its own task next runs.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;

use super::{
    Counters,
    shares::{LARGE_REQUEST_BYTES, Need},
    with_guard,
};

/// Bytes reserved from a [`MemoryBudget`](super::MemoryBudget), released on drop.
#[derive(Debug)]
#[must_use]
pub struct Reservation {
    pub(super) counters: Arc<Counters>,
    /// This reservation's part of `Counters::used`.
    pub(super) bytes: u64,
    /// This reservation's part of `Counters::large`.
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

    /// Returns how many bytes are reserved.
    pub(crate) fn bytes(&self) -> usize {
        usize::try_from(self.bytes).unwrap_or(usize::MAX)
    }

    pub(super) fn is_for_large_request(&self) -> bool {
        self.large_bytes > 0
    }

    /// Grows the reservation until it covers `need`, and returns whether it could.
    ///
    /// 1. A large request must first fit into the share of all large requests.
    /// 2. The missing bytes are reserved within the limit, with shedding if necessary.
    /// 3. If that fails, a small body may exceed the limit by a certain amount.
    pub(crate) fn cover(&mut self, need: Need) -> bool {
        if let Need::Request { body_length, .. } = need
            && body_length as u64 > LARGE_REQUEST_BYTES
        {
            let fits_share = self.join_large_requests(body_length as u64);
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

        match self.counters.shares().raised_limit(need) {
            Some(raised_limit) => self.take_if_free(missing, raised_limit),
            None => false,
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
            let fits = self.take_if_free(additional, shares.limit);
            if fits {
                return true;
            }
            let has_shed = self.counters.uploads.shed_oldest(shares.active_uploads());
            if !has_shed {
                break;
            }
        }

        let needed_by_retry = self.bytes + additional as u64;
        self.counters.shed_excess_responses();
        self.counters.responses.shed_stalled(needed_by_retry);
        false
    }

    /// Reserves `additional` bytes, even if shedding does not make room for them.
    pub(super) fn grow_beyond_limit(&mut self, additional: usize) {
        let fits = self.grow_or_shed(additional);
        if !fits {
            self.counters.used.fetch_add(additional as u64, Relaxed);
            self.bytes += additional as u64;
        }
    }

    /// Counts a body towards the share of large requests, and returns whether it fits. Sheds other
    /// large uploads, stalled or not, if necessary.
    fn join_large_requests(&mut self, body_length: u64) -> bool {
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

    /// Reserves `additional` bytes if the total stays within `limit`, and returns whether it did.
    /// Sheds nothing.
    fn take_if_free(&mut self, additional: usize, limit: u64) -> bool {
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

    /// Ties the reservation to `bytes`. It is released when the last clone or slice of the result
    /// is dropped.
    #[must_use]
    pub fn attach_to(self, bytes: Bytes) -> Bytes {
        with_guard(bytes, self)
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
    let added = counter.fetch_update(Relaxed, Relaxed, |current| {
        match current.checked_add(amount) {
            Some(sum) if sum <= max => Some(sum),
            Some(_) | None => None,
        }
    });
    added.is_ok()
}
