//! Accounting for memory used by buffered bodies (`limits.body_memory`).
//!
//! One budget covers request bodies, upstream responses, and stored responses loaded for replay.
//! Each body has a [`Reservation`], whose owner decides what to do if it cannot grow. A transfer
//! also reserves its *overhead*, which is the memory that it uses besides its body, such as its
//! task and connection buffers.
//!
//! To make room, the budget *sheds* transfers that are waiting for their clients: it aborts uploads
//! and unread responses, which frees their memory.

mod reservation;
mod responses;
mod shares;
mod uploads;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use tokio::{sync::Notify, time::Instant};

pub(crate) use self::{
    reservation::Reservation,
    responses::UnreadResponse,
    shares::{LARGE_REQUEST_BYTES, MemoryNeed, SMALL_RESPONSE_BYTES},
};
use self::{responses::WaitingResponses, shares::Shares, uploads::WaitingUploads};

/// The memory for the task and store command of a write that continues in the background.
const BACKGROUND_WRITE_OVERHEAD: usize = 16 << 10;

/// The state of a budget, with sizes in bytes. `Debug` omits the uploads, which contain request
/// bodies.
#[derive(Default, derive_more::Debug)]
#[debug("Counters {{ limit: {limit:?}, used: {used:?}, .. }}")]
struct Counters {
    limit: AtomicU64,
    /// The sum of all reservations.
    used: AtomicU64,
    /// The total length of the request bodies over [`LARGE_REQUEST_BYTES`], which have a share of
    /// their own. Their reservations count in `used` too.
    large: AtomicU64,
    uploads: WaitingUploads,
    responses: WaitingResponses,
    /// Notified when a reservation has tried to grow, and the budget is under pressure.
    pressure: Notify,
}

impl Counters {
    fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }

    fn shares(&self) -> Shares {
        Shares {
            limit: self.limit(),
        }
    }

    fn is_under_pressure(&self) -> bool {
        self.used() > self.shares().pressure_threshold()
    }

    /// Sheds waiting responses if they hold more than their share. This starts before the budget is
    /// full, because a shed response frees its memory only when its task next runs.
    fn shed_excess_responses(&self) {
        let used = self.used();
        let share = self.shares().waiting_responses(used);

        // If several replays send the same buffer, `shed_above` counts it for each of them, but
        // `used` counts it once. So while `used` is within the share, the responses are too.
        if used > share {
            self.responses.shed_above(share);
        }
    }
}

/// A limit on the total size of buffered bodies. Clones refer to the same budget.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    counters: Arc<Counters>,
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

    /// Returns how many bytes are reserved. This can exceed the limit.
    pub fn used_bytes(&self) -> u64 {
        self.counters.used()
    }

    /// Returns the size of the budget.
    pub fn limit_bytes(&self) -> u64 {
        self.counters.limit()
    }

    /// Returns an empty reservation.
    pub fn reserve(&self) -> Reservation {
        Reservation::empty(Arc::clone(&self.counters))
    }

    /// Returns how many bytes to reserve for one transfer's `overhead`.
    pub(crate) fn cap_overhead(&self, overhead: usize) -> usize {
        let max_overhead = self.counters.shares().one_overhead();
        overhead.min(usize::try_from(max_overhead).unwrap_or(usize::MAX))
    }

    /// Reserves memory for a store write that continues in the background. `unreserved_bytes` is
    /// the part of the response to be stored that no other reservation covers. The write cannot be
    /// rejected, so this may exceed the limit.
    pub(crate) fn reserve_for_background_write(&self, unreserved_bytes: usize) -> Reservation {
        let mut reservation = self.reserve();
        let overhead = self.cap_overhead(BACKGROUND_WRITE_OVERHEAD);
        reservation.grow_beyond_limit(unreserved_bytes + overhead);
        reservation
    }

    /// Completes once more than half of the limit is in use.
    ///
    /// A concurrent retry stops waiting when this completes, which frees its body. Its task has to
    /// run for that, so pressure starts well below the limit.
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
}

/// An unfinished request body.
pub(crate) struct PartialUpload {
    pub(crate) blocks: Vec<Vec<u8>>,
    /// The reservation for the data and for the request's overhead.
    pub(crate) reservation: Reservation,
}

impl MemoryBudget {
    /// Awaits `input`, the client's next data, for an `upload` that has received `body_length`
    /// bytes. Meanwhile the budget owns the upload, so that any thread can shed it and free its
    /// data at once. The upload with the oldest `last_progress` is shed first.
    ///
    /// Returns the upload and the output of `input`, or `None` if the upload is shed or may not
    /// wait (see `admits_upload`).
    pub(crate) async fn wait_for_upload<F: Future>(
        &self,
        upload: PartialUpload,
        body_length: usize,
        last_progress: Instant,
        input: F,
    ) -> Option<(PartialUpload, F::Output)> {
        if !self.admits_upload(body_length) {
            return None;
        }

        let overhead = upload.reservation.bytes.saturating_sub(body_length as u64);
        self.counters
            .uploads
            .wait(upload, overhead, last_progress, input)
            .await
    }

    /// Returns whether an upload that has received `body_length` bytes may wait for more.
    ///
    /// Shedding an upload frees its data and its reservation at once. But its overhead stays in
    /// memory until its task next runs, and in a burst thousands of other tasks can run first. To
    /// bound that memory, no upload may wait while such *closing* uploads exceed their share.
    fn admits_upload(&self, body_length: usize) -> bool {
        let share = self.counters.shares().closing_uploads(body_length);
        self.counters.uploads.closing_bytes() <= share
    }

    /// Sheds every stalled upload, regardless of memory usage.
    pub(crate) fn shed_stalled_uploads(&self) {
        self.counters.uploads.shed_stalled();
    }
}

/// The memory that a response holds while it waits for its client, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseMemory {
    /// The memory that has a reservation already, such as a buffered body.
    pub(crate) reserved: usize,
    /// The memory that has no reservation yet, such as the connection's buffers.
    pub(crate) overhead: usize,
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
    /// Registers a response that waits for its client, and reserves its overhead. Sheds responses,
    /// possibly including this one, if together they hold more than their share.
    pub(crate) fn add_waiting_response(
        &self,
        response: impl UnreadResponse + 'static,
        memory: ResponseMemory,
    ) -> WaitingResponse {
        let mut overhead = self.reserve();
        overhead.grow_beyond_limit(self.cap_overhead(memory.overhead));

        let total_bytes = memory.reserved as u64 + overhead.bytes;
        let counted_bytes = total_bytes.min(self.counters.shares().one_waiting_response());
        let id = self
            .counters
            .responses
            .insert(Box::new(response), counted_bytes);
        self.counters.shed_excess_responses();

        WaitingResponse { id, overhead }
    }
}

/// Returns `bytes` with a `guard` attached, such as their reservation. The guard is dropped with
/// the last clone or slice of the result.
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
            assert!(body.grow_or_shed(bytes));

            let reader = Arc::<Reader>::default();
            let memory = ResponseMemory {
                reserved: bytes,
                overhead: 0,
            };
            let waiting = budget.add_waiting_response(Arc::clone(&reader), memory);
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
        assert!(running.grow_or_shed(400 * MIB));

        // The budget is full, so this overhead exceeds the limit. The share of waiting responses
        // then falls from 3/4 to 1/4, which is 250 MiB.
        let memory = ResponseMemory {
            reserved: 0,
            overhead: 10,
        };
        let _last = budget.add_waiting_response(Arc::<Reader>::default(), memory);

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

        // A second response sends the same buffer, so it reserves only its overhead.
        let memory = ResponseMemory {
            reserved: body,
            overhead,
        };
        let _sharing = budget.add_waiting_response(Arc::<Reader>::default(), memory);

        assert!(!first.is_shed());
        assert_eq!(budget.counters.used(), (body + overhead) as u64);
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_body_sheds_stalled_responses_for_its_retry() {
        let budget = budget_in_mib(1000);
        let responses = three_responses(&budget, 250 * MIB);

        // The responses are within their share and are not stalled, so none is shed.
        assert!(!budget.reserve().grow_or_shed(400 * MIB));
        assert_eq!(are_shed(&responses), [false; 3]);

        // Once they are stalled, two are shed to free 400 MiB. The body is still rejected, because
        // that memory is freed only later.
        advance(STALLED_AFTER).await;
        assert!(!budget.reserve().grow_or_shed(400 * MIB));
        assert_eq!(are_shed(&responses), [true, true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn very_small_budget_sheds_only_stalled_responses() {
        // The responses exceed their share of 750 bytes. But while they hold at most 12 MiB
        // (`responses::MIN_ALLOWANCE`), only stalled ones are shed.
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
        let replay_of = |length: usize| MemoryNeed::Replay {
            body_length: length as u64,
            total_bytes: length,
        };
        let budget = budget_in_mib(64);
        let mut running = budget.reserve();
        assert!(running.grow_or_shed(64 * MIB));

        let mut larger_replay = budget.reserve();
        assert!(!larger_replay.cover(replay_of(SMALL + 1)));

        let mut replays = Vec::new();
        for _ in 0..1000 {
            let mut replay = budget.reserve();
            if replay.cover(replay_of(SMALL)) {
                replays.push(replay);
            }
        }
        assert_eq!(budget.counters.used(), (64 + 64 / 8) * MIB as u64);

        let response = MemoryNeed::UpstreamResponse { body_length: SMALL };
        assert!(
            budget.reserve().cover(response),
            "an executed request must keep its response"
        );
    }
}
