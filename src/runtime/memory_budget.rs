//! Accounting for memory used by buffered bodies (`limits.body_memory`).
//!
//! One budget covers request bodies, upstream responses, and stored responses loaded for replay. The budget only counts
//! bytes; callers decide how to handle a failed reservation.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;

/// Responses up to this size are buffered even when the budget is exhausted.
pub(crate) const SMALL_RESPONSE_BYTES: u64 = 64 << 10;

/// A limit on the total size of buffered bodies. Clones share the same budget.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    counters: Arc<Counters>,
}

#[derive(Debug)]
struct Counters {
    limit: AtomicU64,
    used: AtomicU64,
}

/// Bytes reserved from a [`MemoryBudget`], released on drop.
#[derive(Debug)]
pub struct Reservation {
    counters: Arc<Counters>,
    bytes: u64,
}

impl MemoryBudget {
    /// Creates a budget of `limit` bytes.
    #[must_use]
    pub fn new(limit: u64) -> Self {
        Self { counters: Arc::new(Counters { limit: AtomicU64::new(limit), used: AtomicU64::new(0) }) }
    }

    /// Changes the limit. Existing reservations are unaffected.
    pub fn resize(&self, limit: u64) {
        self.counters.limit.store(limit, Relaxed);
    }

    /// Returns `(used, limit)` in bytes.
    #[must_use]
    pub fn usage(&self) -> (u64, u64) {
        (self.counters.used.load(Relaxed), self.counters.limit.load(Relaxed))
    }

    /// Returns an empty reservation, to be extended with [`Reservation::grow`].
    #[must_use]
    pub fn reserve(&self) -> Reservation {
        Reservation { counters: Arc::clone(&self.counters), bytes: 0 }
    }
}

impl Reservation {
    /// Reserves `additional` bytes. Returns `false` and reserves nothing if that would exceed the limit.
    #[must_use]
    pub fn grow(&mut self, additional: usize) -> bool {
        let additional = additional as u64;
        let limit = self.counters.limit.load(Relaxed);
        let reserved = self
            .counters
            .used
            .fetch_update(Relaxed, Relaxed, |used| used.checked_add(additional).filter(|&sum| sum <= limit));
        if reserved.is_ok() {
            self.bytes += additional;
        }
        reserved.is_ok()
    }

    /// Like [`grow`](Self::grow), but always succeeds while `total_length`, the response size including the new bytes,
    /// is at most 64 KiB.
    ///
    /// The operation has already executed, so discarding a small response would leave retries with nothing to replay.
    /// Usage can therefore exceed the budget, by an amount that the connection limits bound. New request bodies are
    /// rejected until usage drops again.
    #[must_use]
    pub fn grow_for_response(&mut self, additional: usize, total_length: u64) -> bool {
        if self.grow(additional) {
            return true;
        }
        let is_small = total_length <= SMALL_RESPONSE_BYTES;
        if is_small {
            let additional = additional as u64;
            self.counters.used.fetch_add(additional, Relaxed);
            self.bytes += additional;
        }
        is_small
    }

    /// Grows the reservation to at least `length` bytes, under the rules of
    /// [`grow_for_response`](Self::grow_for_response).
    #[must_use]
    pub fn ensure_for_response(&mut self, length: usize) -> bool {
        let total_length = length as u64;
        let missing = length.saturating_sub(usize::try_from(self.bytes).unwrap_or(usize::MAX));
        missing == 0 || self.grow_for_response(missing, total_length)
    }

    /// Ties the reservation to `bytes`. It is released when the last clone or slice of the result is dropped.
    #[must_use]
    pub fn attach_to(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ReservedBytes { bytes, _reservation: self })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.counters.used.fetch_sub(self.bytes, Relaxed);
    }
}

struct ReservedBytes {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
