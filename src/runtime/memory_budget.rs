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
//! | Request bodies over 1 MiB | Half of the limit together |
//! | Replay up to 64 KiB | The limit, plus 1/8 of it |
//! | Upstream response up to 64 KiB, or a write that is retried | Any amount |
//! | Responses that wait for their clients | 3/4 of the limit together |
//! | Anything else | The limit |
//!
//! A request body is *small* up to 16 KiB, and *large* over 1 MiB. A response is small up to 64
//! KiB. Large request bodies shed each other's uploads to stay within their half. Small upstream
//! responses and retried writes have no limit, because their requests have been executed.
//!
//! An *upload* is a request body that is still being received. A transfer is *stalled* after two
//! seconds without progress. Its *overhead* is the memory that it uses besides its body, such as
//! its task and connection buffers. A shed upload is *closing* until its task has run and freed
//! that overhead.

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

/// The limit divided by this is the *small share*, which has three uses:
///
/// - Small requests may exceed the limit by this share.
/// - While all uploads together stay within it, only stalled ones are shed, because other bodies
///   are then the cause of the shortage.
/// - While closing uploads hold more than it, other uploads are refused, except for small ones.
const SMALL_SHARE_DIVISOR: u64 = 16;
/// Closing uploads may hold this much memory before uploads are refused, even if the small share is
/// less. One upload can then displace several from a small budget.
const MIN_CLOSING_BYTES: u64 = 4 << 20;
/// Multiplies that threshold for small uploads. For example, if other uploads are refused above 4
/// MiB of closing uploads, small ones are refused above 12 MiB.
const SMALL_CLOSING_FACTOR: u64 = 3;
/// Small replays may exceed the limit by the limit divided by this. Small requests get a smaller
/// share, so that an admitted retry has room for its response.
const REPLAY_SHARE_DIVISOR: u64 = 8;
/// Small replays may always exceed the limit by this much, so that a very small budget still
/// replays its responses.
const MIN_REPLAY_SHARE: u64 = 1 << 20;
/// Waiting responses must leave the limit divided by this to other bodies.
const HEADROOM_DIVISOR: u64 = 4;
/// One request's overhead is capped at the limit divided by this, so that a very small budget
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

/// The state of a budget, with sizes in bytes. `Debug` omits the uploads, which contain request
/// bodies.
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
    fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }

    fn is_under_pressure(&self) -> bool {
        self.used() > self.limit() / 2
    }

    /// Sheds waiting responses if they leave too little of the budget to other bodies.
    fn shed_excess_responses(&self) {
        let used = self.used();
        let limit = self.limit();
        let headroom = limit / HEADROOM_DIVISOR;

        // `allowance` is the most that waiting responses may hold. It shrinks when usage exceeds
        // the limit, because running requests then need more than the headroom, and they cannot be
        // shed.
        let allowance = if used > limit {
            headroom
        } else {
            limit - headroom
        };

        // `shed_above` adds up the sizes of the responses. Replays of one record can share a body,
        // which that sum counts several times. `used` counts it once, so it is checked first.
        if used > allowance {
            self.responses.shed_above(allowance);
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

/// Bytes reserved from a [`MemoryBudget`], released on drop.
#[derive(Debug)]
#[must_use]
pub struct Reservation {
    counters: Arc<Counters>,
    bytes: u64,
    /// This reservation's part of `Counters::large`.
    large: u64,
}

/// Keeps a response eligible for shedding, and its overhead reserved, until dropped.
#[must_use]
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
        let counters = Counters {
            limit: AtomicU64::new(limit),
            ..Counters::default()
        };
        Self {
            counters: Arc::new(counters),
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
        (self.counters.used(), self.counters.limit())
    }

    /// Completes once more than half of the budget is in use, which is called *pressure*.
    ///
    /// A duplicate request that waits for the first one keeps its body in memory. Under pressure it
    /// must stop waiting and free that body. Only its own task can do so, which takes time, so the
    /// signal comes while half of the budget is still free.
    pub(crate) async fn pressure(&self) {
        loop {
            // This is created before the check, so that a notification just after the check is not
            // missed.
            let notified = self.counters.pressure.notified();
            if self.counters.is_under_pressure() {
                return;
            }
            notified.await;
        }
    }

    /// Holds an `upload` that has received `length` bytes until more `input` arrives, and returns
    /// both. Returns `None` if the upload is refused or shed. Uploads are shed in the order of
    /// their `last_progress`.
    pub(crate) async fn wait_for_upload<F: Future>(
        &self,
        upload: PartialUpload,
        length: usize,
        last_progress: Instant,
        input: F,
    ) -> Option<(PartialUpload, F::Output)> {
        if !self.admits_upload(length) {
            return None;
        }

        let (_, reservation) = &upload;
        let bytes = reservation.bytes;
        let overhead = bytes.saturating_sub(length as u64);
        self.counters
            .uploads
            .wait(upload, bytes, overhead, last_progress, input)
            .await
    }

    /// Returns whether an upload that has received `length` bytes may wait for more.
    ///
    /// A shed upload keeps its connection buffers until its task runs. During a burst, thousands of
    /// other tasks can run first, so uploads are refused until that memory is free. Small uploads
    /// are refused last.
    fn admits_upload(&self, length: usize) -> bool {
        let share = (self.counters.limit() / SMALL_SHARE_DIVISOR).max(MIN_CLOSING_BYTES);
        let max_closing = if length <= SMALL_REQUEST_BYTES {
            SMALL_CLOSING_FACTOR * share
        } else {
            share
        };
        self.counters.uploads.closing_bytes() <= max_closing
    }

    /// Sheds every stalled upload, regardless of memory usage.
    pub(crate) fn shed_stalled_uploads(&self) {
        self.counters.uploads.shed_stalled();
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

        // A response counts as at most half of the limit. Otherwise one that exceeds the allowance
        // of waiting responses by itself would always be shed, and could never be delivered.
        let max_bytes = self.counters.limit() / 2;
        let bytes = (reserved as u64 + reservation.bytes).min(max_bytes);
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
        let max_overhead = self.counters.limit() / MAX_OVERHEAD_DIVISOR;
        overhead.min(usize::try_from(max_overhead).unwrap_or(usize::MAX))
    }

    /// Returns an empty reservation, to be extended with [`Reservation::grow`].
    pub fn reserve(&self) -> Reservation {
        Reservation {
            counters: Arc::clone(&self.counters),
            bytes: 0,
            large: 0,
        }
    }
}

impl Reservation {
    /// Returns how many bytes are reserved.
    pub(crate) fn bytes(&self) -> usize {
        usize::try_from(self.bytes).unwrap_or(usize::MAX)
    }

    /// Reserves `additional` bytes. Sheds uploads if necessary. Returns `false` and reserves
    /// nothing if the bytes still do not fit. It then also sheds waiting responses. Their memory is
    /// freed too late for this call, but makes room for the client's retry.
    #[must_use]
    pub fn grow(&mut self, additional: usize) -> bool {
        let limit = self.counters.limit();
        // While all uploads together stay within this allowance, `shed_oldest` sheds only a stalled
        // one.
        let upload_allowance = limit / SMALL_SHARE_DIVISOR;
        loop {
            if self.grow_within(additional, limit) {
                return true;
            }
            let has_shed = self.counters.uploads.shed_oldest(upload_allowance);
            if !has_shed {
                break;
            }
        }

        let needed_by_retry = self.bytes + additional as u64;
        self.counters.shed_excess_responses();
        self.counters.responses.shed_stalled(needed_by_retry);
        false
    }

    /// Grows the reservation to at least `bytes`, for a request body of `length` bytes, and returns
    /// whether it could. `bytes` includes the request's overhead, whereas `length` decides whether
    /// the body is small or large. A small body may exceed the limit slightly, so that large ones
    /// cannot block it.
    pub(crate) fn ensure_for_request(&mut self, bytes: usize, length: usize) -> bool {
        if length <= SMALL_REQUEST_BYTES {
            let excess = self.counters.limit() / SMALL_SHARE_DIVISOR;
            return self.ensure_with_excess(bytes, excess);
        }

        if length as u64 > LARGE_REQUEST_BYTES {
            let fits_large_share = self.ensure_large(length as u64);
            if !fits_large_share {
                return false;
            }
        }
        self.ensure(bytes)
    }

    /// Grows the reservation to at least `bytes`, to replay a body of `length` bytes, and returns
    /// whether it could. `bytes` is the memory that is needed, such as for decompression, whereas
    /// `length` decides whether the body is small. A small body may exceed the limit slightly.
    pub(crate) fn ensure_for_replay(&mut self, bytes: usize, length: u64) -> bool {
        if length > SMALL_RESPONSE_BYTES {
            return self.ensure(bytes);
        }

        let excess = (self.counters.limit() / REPLAY_SHARE_DIVISOR).max(MIN_REPLAY_SHARE);
        self.ensure_with_excess(bytes, excess)
    }

    /// Grows the reservation to at least `length` bytes of an upstream response, and returns
    /// whether it could. Always succeeds up to 64 KiB.
    ///
    /// The operation has already executed, so discarding a small response would leave retries with
    /// nothing to replay. Usage can therefore exceed the budget. New request bodies are then
    /// rejected until usage drops again.
    pub(crate) fn ensure_for_response(&mut self, length: usize) -> bool {
        if length as u64 > SMALL_RESPONSE_BYTES {
            return self.ensure(length);
        }
        let unlimited_excess = u64::MAX;
        self.ensure_with_excess(length, unlimited_excess)
    }

    /// Counts a body of `length` bytes towards the share of large requests, and returns whether it
    /// fits. Sheds other large uploads, stalled or not, if necessary.
    fn ensure_large(&mut self, length: u64) -> bool {
        let missing = length.saturating_sub(self.large);
        let share = self.counters.limit() / 2;
        loop {
            if try_add(&self.counters.large, missing, share) {
                self.large += missing;
                return true;
            }

            // Shedding cannot make room for a body that exceeds the whole share.
            if length > share {
                return false;
            }
            let has_shed = self.counters.uploads.shed_oldest_large();
            if !has_shed {
                return false;
            }
        }
    }

    /// Grows the reservation to at least `bytes` within the limit, and returns whether it could.
    fn ensure(&mut self, bytes: usize) -> bool {
        let missing = bytes.saturating_sub(self.bytes());
        if missing == 0 {
            return true;
        }
        self.grow(missing)
    }

    /// Like [`Self::ensure`], but exceeds the limit by up to `excess` bytes if shedding does not
    /// make room.
    fn ensure_with_excess(&mut self, bytes: usize, excess: u64) -> bool {
        if self.ensure(bytes) {
            return true;
        }

        let missing = bytes.saturating_sub(self.bytes());
        let raised_limit = self.counters.limit().saturating_add(excess);
        self.grow_within(missing, raised_limit)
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
    fn grow_beyond_limit(&mut self, additional: usize) {
        let fits = self.grow(additional);
        if !fits {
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

    const MIB: usize = 1 << 20;

    fn budget_in_mib(limit: u64) -> MemoryBudget {
        MemoryBudget::new(limit << 20)
    }

    /// The client of a response.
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

    /// A response that waits for its client. Unlike a real one, it keeps its memory when it is
    /// shed.
    struct Response {
        reader: Arc<Reader>,
        _body: Reservation,
        _waiting: WaitingResponse,
    }

    impl Response {
        /// Reserves a body of `bytes`, and registers it as waiting without any overhead.
        fn wait(budget: &MemoryBudget, bytes: usize) -> Self {
            let mut body = budget.reserve();
            assert!(body.grow(bytes));

            let reader = Arc::<Reader>::default();
            let overhead = 0;
            let waiting = budget.add_waiting_response(Arc::clone(&reader), bytes, overhead);
            Self {
                reader,
                _body: body,
                _waiting: waiting,
            }
        }

        fn is_shed(&self) -> bool {
            self.reader.is_shed.load(Relaxed)
        }
    }

    /// Returns three waiting responses of `bytes` each, starting with the oldest.
    fn three_responses(budget: &MemoryBudget, bytes: usize) -> [Response; 3] {
        std::array::from_fn(|_| Response::wait(budget, bytes))
    }

    fn are_shed(responses: &[Response; 3]) -> [bool; 3] {
        responses.each_ref().map(Response::is_shed)
    }

    #[tokio::test(start_paused = true)]
    async fn response_with_the_oldest_progress_is_shed() {
        let budget = budget_in_mib(1000);
        // A response that has been delivered no longer counts.
        drop(Response::wait(&budget, 700 * MIB));
        let responses = three_responses(&budget, 250 * MIB);
        advance(Duration::from_millis(10)).await;
        // The first client reads some more, so the second has now waited longest. The responses
        // hold exactly their 3/4 of the limit, so one more byte sheds one of them.
        responses[0].reader.progress.touch();

        let newest = Response::wait(&budget, 1);

        assert!(!newest.is_shed());
        assert_eq!(are_shed(&responses), [false, true, false]);
    }

    #[test]
    fn responses_keep_a_quarter_of_an_exceeded_budget() {
        let budget = budget_in_mib(1000);
        let responses = three_responses(&budget, 200 * MIB);
        let mut running = budget.reserve();
        assert!(running.grow(400 * MIB));

        // The budget is full, so this overhead exceeds it. The responses may then keep only 250
        // MiB.
        let overhead = 10;
        let _last = budget.add_waiting_response(Arc::<Reader>::default(), 0, overhead);

        assert_eq!(are_shed(&responses), [true, true, false]);
    }

    #[test]
    fn lowering_the_limit_sheds_responses() {
        let budget = budget_in_mib(1000);
        let responses = three_responses(&budget, 200 * MIB);

        // The responses hold 600 MiB, and 3/4 of the new limit is 525 MiB.
        budget.resize(700 * MIB as u64);

        assert_eq!(are_shed(&responses), [true, false, false]);
    }

    #[test]
    fn single_response_may_use_the_whole_budget() {
        let budget = budget_in_mib(1000);

        let response = Response::wait(&budget, 1000 * MIB);

        assert!(!response.is_shed());
    }

    #[test]
    fn responses_that_share_a_body_are_not_shed() {
        let budget = budget_in_mib(1000);
        let body = 600 * MIB;
        let overhead = 10 * MIB;
        let first = Response::wait(&budget, body);

        let _sharing = budget.add_waiting_response(Arc::<Reader>::default(), body, overhead);

        assert!(!first.is_shed());
        assert_eq!(budget.counters.used(), (body + overhead) as u64);
    }

    #[tokio::test(start_paused = true)]
    async fn refused_body_sheds_stalled_responses_for_its_retry() {
        let budget = budget_in_mib(1000);
        let responses = three_responses(&budget, 250 * MIB);

        assert!(!budget.reserve().grow(400 * MIB));
        assert_eq!(are_shed(&responses), [false; 3]);

        // Two stalled responses must go to free 400 MiB.
        advance(STALLED_AFTER).await;
        assert!(!budget.reserve().grow(400 * MIB));
        assert_eq!(are_shed(&responses), [true, true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn very_small_budget_sheds_only_stalled_responses() {
        // The responses hold more than 3/4 of this limit. But up to 12 MiB (`MIN_ALLOWANCE`), only
        // stalled responses are shed.
        let budget = MemoryBudget::new(1000);
        let responses = three_responses(&budget, 300);
        assert_eq!(are_shed(&responses), [false; 3]);

        advance(STALLED_AFTER).await;
        let newest = Response::wait(&budget, 1);

        assert!(!newest.is_shed());
        assert_eq!(are_shed(&responses), [true, false, false]);
    }

    #[test]
    fn small_replays_exceed_the_limit_by_at_most_an_eighth() {
        const SMALL: usize = SMALL_RESPONSE_BYTES as usize;
        let budget = budget_in_mib(64);
        let mut running = budget.reserve();
        assert!(running.grow(64 * MIB));

        let mut larger_replay = budget.reserve();
        assert!(!larger_replay.ensure_for_replay(SMALL + 1, SMALL_RESPONSE_BYTES + 1));

        let mut replays = Vec::new();
        for _ in 0..1000 {
            let mut replay = budget.reserve();
            if replay.ensure_for_replay(SMALL, SMALL_RESPONSE_BYTES) {
                replays.push(replay);
            }
        }
        assert_eq!(budget.counters.used(), (64 + 64 / 8) * MIB as u64);

        assert!(
            budget.reserve().ensure_for_response(SMALL),
            "an executed request must keep its response"
        );
    }
}
