//! Accounting for memory used by buffered bodies (`limits.body_memory`).
//!
//! One budget covers request bodies, upstream responses, and stored responses loaded for replay.
//! When it is exhausted, unfinished uploads are *shed* to make room: their buffers are freed and
//! their requests fail. Callers decide how to handle a reservation that still does not fit.
//!
//! Responses that wait for their clients are shed too. Only their own tasks can free them, so they
//! are shed before the budget is exhausted.
//!
//! | Reservation | May use |
//! |---|---|
//! | Request body up to 16 KiB | The limit, plus 1/16 of it |
//! | Request bodies over 1 MiB | Half of the limit together. They shed each other's uploads to stay within that. |
//! | Replay up to 64 KiB | The limit, plus 1/8 of it |
//! | Upstream response up to 64 KiB, or a write that is retried | Any amount, because the request has been executed |
//! | Responses that wait for their clients | 3/4 of the limit together |
//! | Anything else | The limit |
//!
//! A transfer is *stalled* after two seconds without progress. Its *overhead* is the memory that it
//! uses besides its body, such as its task and connection buffers.

mod responses;
mod uploads;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use tokio::{sync::Notify, time::Instant};

pub(crate) use self::responses::UnreadResponse;
use self::{responses::WaitingResponses, uploads::WaitingUploads};

/// Small requests may exceed the limit by the limit divided by this. While all uploads together use
/// less than that share, only stalled ones are shed, because other bodies are then the cause of the
/// shortage.
const SMALL_SHARE_DIVISOR: u64 = 16;
/// Uploads that were shed but have not closed yet may always hold this much memory, so that one
/// upload can displace several from a small budget.
const MIN_CLOSING_BYTES: u64 = 4 << 20;
/// Small replays may exceed the limit by this fraction of it. Small requests get a smaller
/// fraction, so that an admitted retry has room for its response.
const REPLAY_SHARE_DIVISOR: u64 = 8;
/// Small replays may always exceed the limit by this much, so that a very small budget still
/// replays its responses.
const MIN_REPLAY_SHARE: u64 = 1 << 20;
/// Waiting responses must leave this fraction of the limit to other bodies.
const HEADROOM_DIVISOR: u64 = 4;
/// One request's overhead is capped at this fraction of the limit, so that a very small budget
/// remains usable.
const MAX_OVERHEAD_DIVISOR: u64 = 32;
/// The memory for the task and store command of a write that is retried in the background.
const RETRY_OVERHEAD: usize = 16 << 10;
/// The largest body of a small request.
const SMALL_REQUEST_BYTES: usize = 16 << 10;
/// Request bodies over this size share at most half of the limit, so that a few of them cannot
/// block all others.
pub(crate) const LARGE_REQUEST_BYTES: u64 = 1 << 20;

/// The received blocks of an unfinished request body, and their reservation.
pub(crate) type PartialUpload = (Vec<Vec<u8>>, Reservation);

/// Responses up to this size are buffered and replayed even when the budget is exhausted.
pub(crate) const SMALL_RESPONSE_BYTES: u64 = 64 << 10;

/// A limit on the total size of buffered bodies. Clones share the same budget.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    counters: Arc<Counters>,
}

/// `Debug` omits the uploads, which contain request bodies.
#[derive(Default, derive_more::Debug)]
#[debug("Counters {{ limit: {limit:?}, used: {used:?}, .. }}")]
struct Counters {
    limit: AtomicU64,
    used: AtomicU64,
    /// The part of `used` that consists of large request bodies.
    large: AtomicU64,
    uploads: WaitingUploads,
    responses: WaitingResponses,
    /// Notified when a reservation grows under [pressure](MemoryBudget::pressure).
    pressure: Notify,
}

impl Counters {
    fn is_under_pressure(&self) -> bool {
        self.used.load(Relaxed) > self.limit.load(Relaxed) / 2
    }

    fn shed_excess_responses(&self) {
        let (used, limit) = (self.used.load(Relaxed), self.limit.load(Relaxed));
        let headroom = limit / HEADROOM_DIVISOR;
        // `allowance` is the most that waiting responses may hold. It shrinks when usage exceeds
        // the limit, because running requests then need more than the headroom, and they cannot be
        // shed.
        let allowance = if used > limit {
            headroom
        } else {
            limit - headroom
        };
        // Replays of one record can share a body, so the sum of their sizes alone does not show a
        // shortage.
        if used > allowance {
            self.responses.shed_above(allowance);
        }
    }
}

/// Bytes reserved from a [`MemoryBudget`], released on drop.
#[derive(Debug)]
pub struct Reservation {
    counters: Arc<Counters>,
    bytes: u64,
    /// This reservation's part of `Counters::large`.
    large: u64,
}

/// Keeps a response eligible for shedding, and its overhead reserved, until dropped.
pub(crate) struct WaitingResponse {
    id: u64,
    overhead: Reservation,
}

impl Drop for WaitingResponse {
    fn drop(&mut self) {
        self.overhead.counters.responses.remove(self.id);
    }
}

impl MemoryBudget {
    /// Creates a budget of `limit` bytes.
    pub fn new(limit: u64) -> Self {
        Self {
            counters: Arc::new(Counters {
                limit: AtomicU64::new(limit),
                ..Counters::default()
            }),
        }
    }

    /// Changes the limit, and sheds the waiting responses that no longer fit. Other reservations
    /// are unaffected.
    pub fn resize(&self, limit: u64) {
        self.counters.limit.store(limit, Relaxed);
        self.counters.shed_excess_responses();
    }

    /// Returns `(used, limit)` in bytes.
    pub fn usage(&self) -> (u64, u64) {
        (
            self.counters.used.load(Relaxed),
            self.counters.limit.load(Relaxed),
        )
    }

    /// Completes once more than half of the budget is in use. A duplicate that is waiting for the
    /// first request must then stop and free its body. The other half leaves time for that, since
    /// only its own task can free the body.
    pub(crate) async fn pressure(&self) {
        loop {
            let notified = self.counters.pressure.notified();
            if self.counters.is_under_pressure() {
                return;
            }
            notified.await;
        }
    }

    /// Waits for more `input` after `length` bytes. Returns `None` if the upload is refused or
    /// shed. Uploads are shed in the order of their `last_progress`.
    pub(crate) async fn wait_for_upload<F: Future>(
        &self,
        upload: PartialUpload,
        length: usize,
        last_progress: Instant,
        input: F,
    ) -> Option<(PartialUpload, F::Output)> {
        // A shed upload keeps its connection buffers until its task runs. During a burst, thousands
        // of other tasks can run first, so stop admitting uploads until that memory is free. Small
        // uploads are refused last.
        let share =
            (self.counters.limit.load(Relaxed) / SMALL_SHARE_DIVISOR).max(MIN_CLOSING_BYTES);
        let max_closing = if length <= SMALL_REQUEST_BYTES {
            3 * share
        } else {
            share
        };
        if self.counters.uploads.closing_bytes() > max_closing {
            return None;
        }
        let bytes = upload.1.bytes;
        let overhead = bytes.saturating_sub(length as u64);
        self.counters
            .uploads
            .wait(upload, bytes, overhead, last_progress, input)
            .await
    }

    /// Sheds every stalled upload, regardless of memory usage.
    pub(crate) fn shed_stalled_uploads(&self) {
        // `shed_one` sheds an active upload only if all uploads together exceed its first argument,
        // in bytes.
        while self.counters.uploads.shed_one(u64::MAX, |_| true) {}
    }

    /// Registers a response that holds `reserved` bytes of the budget, and reserves `overhead` more
    /// for it. Sheds responses, possibly including this one, if together they leave too little
    /// headroom.
    pub(crate) fn add_waiting_response(
        &self,
        response: impl UnreadResponse + 'static,
        reserved: usize,
        overhead: usize,
    ) -> WaitingResponse {
        let mut reservation = self.reserve();
        reservation.grow_beyond_limit(self.cap_overhead(overhead));
        // Without the cap, a response that is larger than the allowance could never be delivered.
        let bytes =
            (reserved as u64 + reservation.bytes).min(self.counters.limit.load(Relaxed) / 2);
        let id = self.counters.responses.insert(Box::new(response), bytes);
        self.counters.shed_excess_responses();
        WaitingResponse {
            id,
            overhead: reservation,
        }
    }

    /// Reserves the overhead of a store write that is retried in the background, plus `bytes` for
    /// any part of its response that has no reservation. The write cannot be refused, so this may
    /// exceed the limit.
    pub(crate) fn reserve_for_retry(&self, bytes: usize) -> Reservation {
        let mut reservation = self.reserve();
        reservation.grow_beyond_limit(bytes + self.cap_overhead(RETRY_OVERHEAD));
        reservation
    }

    /// Returns how many bytes of one request's `overhead` to reserve.
    pub(crate) fn cap_overhead(&self, overhead: usize) -> usize {
        overhead.min(
            usize::try_from(self.counters.limit.load(Relaxed) / MAX_OVERHEAD_DIVISOR)
                .unwrap_or(usize::MAX),
        )
    }

    /// Returns an empty reservation, to be extended with [`Reservation::grow`].
    #[must_use]
    pub fn reserve(&self) -> Reservation {
        Reservation {
            counters: Arc::clone(&self.counters),
            bytes: 0,
            large: 0,
        }
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        usize::try_from(self.bytes).unwrap_or(usize::MAX)
    }

    /// Reserves `additional` bytes. Sheds uploads if necessary. Returns `false` and reserves
    /// nothing if the bytes still do not fit; stalled responses are then shed to make room for a
    /// retry.
    #[must_use]
    pub fn grow(&mut self, additional: usize) -> bool {
        let limit = self.counters.limit.load(Relaxed);
        while !self.grow_within(additional, limit) {
            let upload_allowance = limit / SMALL_SHARE_DIVISOR;
            if !self.counters.uploads.shed_one(upload_allowance, |_| true) {
                self.counters.shed_excess_responses();
                self.counters
                    .responses
                    .shed_stalled(self.bytes + additional as u64);
                return false;
            }
        }
        true
    }

    /// Grows the reservation to at least `bytes`, for a request body of `length` bytes. A small
    /// body may exceed the limit slightly, so that large ones cannot block it.
    pub(crate) fn ensure_for_request(&mut self, bytes: usize, length: usize) -> bool {
        let share = self.counters.limit.load(Relaxed) / SMALL_SHARE_DIVISOR;
        if length as u64 > LARGE_REQUEST_BYTES && !self.ensure_large(length as u64) {
            return false;
        }
        self.ensure(bytes, (length <= SMALL_REQUEST_BYTES).then_some(share))
    }

    /// Counts a body of `length` bytes towards the share of large requests. Sheds other large
    /// uploads, stalled or not, if necessary.
    fn ensure_large(&mut self, length: u64) -> bool {
        let Counters {
            large,
            limit,
            uploads,
            ..
        } = &*self.counters;
        let (missing, share) = (length.saturating_sub(self.large), limit.load(Relaxed) / 2);
        while large
            .fetch_update(Relaxed, Relaxed, |sum| {
                Some(sum + missing).filter(|&sum| sum <= share)
            })
            .is_err()
        {
            if length > share || !uploads.shed_one(0, |(_, reservation)| reservation.large > 0) {
                return false;
            }
        }
        self.large += missing;
        true
    }

    /// Grows the reservation to at least `bytes`, to replay a body of `length` bytes. A small body
    /// may exceed the limit slightly.
    pub(crate) fn ensure_for_replay(&mut self, bytes: usize, length: u64) -> bool {
        let share =
            (self.counters.limit.load(Relaxed) / REPLAY_SHARE_DIVISOR).max(MIN_REPLAY_SHARE);
        self.ensure(bytes, (length <= SMALL_RESPONSE_BYTES).then_some(share))
    }

    /// Grows the reservation to at least `bytes`, and returns whether it could. If shedding does
    /// not make room, exceeds the limit by up to `excess`.
    fn ensure(&mut self, bytes: usize, excess: Option<u64>) -> bool {
        let missing = bytes.saturating_sub(self.bytes());
        let limit = self.counters.limit.load(Relaxed);
        missing == 0
            || self.grow(missing)
            || excess.is_some_and(|excess| self.grow_within(missing, limit.saturating_add(excess)))
    }

    /// Reserves `additional` bytes if the total stays within `limit`, and returns whether it did.
    /// Sheds nothing.
    fn grow_within(&mut self, additional: usize, limit: u64) -> bool {
        let additional = additional as u64;
        let reserved = self.counters.used.fetch_update(Relaxed, Relaxed, |used| {
            used.checked_add(additional).filter(|&sum| sum <= limit)
        });
        if reserved.is_ok() {
            self.bytes += additional;
        }
        if self.counters.is_under_pressure() {
            self.counters.pressure.notify_waiters();
        }
        reserved.is_ok()
    }

    /// Grows the reservation to at least `length` bytes of an upstream response. Always succeeds up
    /// to 64 KiB.
    ///
    /// The operation has already executed, so discarding a small response would leave retries with
    /// nothing to replay. Usage can therefore exceed the budget. New request bodies are then
    /// rejected until usage drops again.
    pub(crate) fn ensure_for_response(&mut self, length: usize) -> bool {
        self.ensure(
            length,
            (length as u64 <= SMALL_RESPONSE_BYTES).then_some(u64::MAX),
        )
    }

    fn grow_beyond_limit(&mut self, additional: usize) {
        if !self.grow(additional) {
            self.counters.used.fetch_add(additional as u64, Relaxed);
            self.bytes += additional as u64;
        }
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
        if self.large > 0 {
            self.counters.large.fetch_sub(self.large, Relaxed);
        }
    }
}

/// Keeps `guard` alive until the last clone or slice of the result is dropped.
pub(crate) fn with_guard(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    Bytes::from_owner(GuardedBytes {
        bytes,
        _guard: guard,
    })
}

struct GuardedBytes<G> {
    bytes: Bytes,
    _guard: G,
}

impl<G> AsRef<[u8]> for GuardedBytes<G> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::atomic::AtomicBool, time::Duration};

    use tokio::time::advance;

    use super::{uploads::STALLED_AFTER, *};
    use crate::runtime::atomic_instant::AtomicInstant;

    #[derive(Default)]
    struct Reader {
        progress: AtomicInstant,
        is_shed: AtomicBool,
    }

    impl UnreadResponse for Arc<Reader> {
        fn last_progress(&self) -> Instant {
            self.progress.last()
        }

        fn shed(&self) {
            self.is_shed.store(true, Relaxed);
        }
    }

    struct Response {
        reader: Arc<Reader>,
        _memory: (Reservation, WaitingResponse),
    }

    impl Response {
        fn wait(budget: &MemoryBudget, bytes: usize) -> Self {
            let (reader, mut body) = (Arc::<Reader>::default(), budget.reserve());
            assert!(body.grow(bytes));
            let waiting = budget.add_waiting_response(Arc::clone(&reader), bytes, 0);
            Self {
                reader,
                _memory: (body, waiting),
            }
        }

        fn is_shed(&self) -> bool {
            self.reader.is_shed.load(Relaxed)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn response_with_the_oldest_progress_is_shed() {
        let budget = MemoryBudget::new(1000 << 20);
        drop(Response::wait(&budget, 700 << 20));
        let responses = [250 << 20; 3].map(|bytes| Response::wait(&budget, bytes));
        advance(Duration::from_millis(10)).await;
        responses[0].reader.progress.touch();
        assert!(!Response::wait(&budget, 1).is_shed());
        assert_eq!(
            responses.each_ref().map(Response::is_shed),
            [false, true, false]
        );
    }

    #[test]
    fn responses_keep_a_quarter_of_an_exceeded_budget() {
        let budget = MemoryBudget::new(1000 << 20);
        let responses = [200 << 20; 3].map(|bytes| Response::wait(&budget, bytes));
        let mut running = budget.reserve();
        assert!(running.grow(400 << 20));
        let _last = budget.add_waiting_response(Arc::<Reader>::default(), 0, 10);
        assert_eq!(
            responses.each_ref().map(Response::is_shed),
            [true, true, false]
        );
    }

    #[test]
    fn lowering_the_limit_sheds_responses() {
        let budget = MemoryBudget::new(1000 << 20);
        let responses = [200 << 20; 3].map(|bytes| Response::wait(&budget, bytes));
        budget.resize(700 << 20);
        assert_eq!(
            responses.each_ref().map(Response::is_shed),
            [true, false, false]
        );
    }

    #[test]
    fn single_response_may_use_the_whole_budget() {
        assert!(!Response::wait(&MemoryBudget::new(1000 << 20), 1000 << 20).is_shed());
    }

    #[test]
    fn responses_that_share_a_body_are_not_shed() {
        let budget = MemoryBudget::new(1000 << 20);
        let first = Response::wait(&budget, 600 << 20);
        let _sharing = budget.add_waiting_response(Arc::<Reader>::default(), 600 << 20, 10 << 20);
        assert_eq!((first.is_shed(), budget.usage().0), (false, 610 << 20));
    }

    #[tokio::test(start_paused = true)]
    async fn refused_body_sheds_stalled_responses_for_its_retry() {
        let budget = MemoryBudget::new(1000 << 20);
        let responses = [250 << 20; 3].map(|bytes| Response::wait(&budget, bytes));
        assert!(!budget.reserve().grow(400 << 20));
        assert_eq!(responses.each_ref().map(Response::is_shed), [false; 3]);
        advance(STALLED_AFTER).await;
        assert!(!budget.reserve().grow(400 << 20));
        assert_eq!(
            responses.each_ref().map(Response::is_shed),
            [true, true, false]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn very_small_budget_sheds_only_stalled_responses() {
        let budget = MemoryBudget::new(1000);
        let responses = [300; 3].map(|bytes| Response::wait(&budget, bytes));
        assert_eq!(responses.each_ref().map(Response::is_shed), [false; 3]);
        advance(STALLED_AFTER).await;
        assert!(!Response::wait(&budget, 1).is_shed());
        assert_eq!(
            responses.each_ref().map(Response::is_shed),
            [true, false, false]
        );
    }

    #[test]
    fn small_replays_exceed_the_limit_by_at_most_an_eighth() {
        const SMALL: usize = SMALL_RESPONSE_BYTES as usize;
        let budget = MemoryBudget::new(64 << 20);
        let mut running = budget.reserve();
        assert!(running.grow(64 << 20));
        assert!(
            !budget
                .reserve()
                .ensure_for_replay(SMALL + 1, SMALL_RESPONSE_BYTES + 1)
        );
        let mut replays: Vec<_> = (0..1000).map(|_| budget.reserve()).collect();
        replays.retain_mut(|replay| replay.ensure_for_replay(SMALL, SMALL_RESPONSE_BYTES));
        assert_eq!(budget.usage().0, 72 << 20);
        assert!(
            budget.reserve().ensure_for_response(SMALL),
            "an executed request must keep its response"
        );
    }
}
