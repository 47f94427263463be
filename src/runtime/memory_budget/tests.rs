//! Tests for the choice of responses to shed.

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
        Self { reader, _memory: (body, waiting) }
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
    assert_eq!(responses.each_ref().map(Response::is_shed), [false, true, false]);
}

#[test]
fn responses_keep_a_quarter_of_an_exceeded_budget() {
    let budget = MemoryBudget::new(1000 << 20);
    let responses = [200 << 20; 3].map(|bytes| Response::wait(&budget, bytes));
    let mut running = budget.reserve();
    assert!(running.grow(400 << 20));
    let _last = budget.add_waiting_response(Arc::<Reader>::default(), 0, 10);
    assert_eq!(responses.each_ref().map(Response::is_shed), [true, true, false]);
}

#[test]
fn lowering_the_limit_sheds_responses() {
    let budget = MemoryBudget::new(1000 << 20);
    let responses = [200 << 20; 3].map(|bytes| Response::wait(&budget, bytes));
    budget.resize(700 << 20);
    assert_eq!(responses.each_ref().map(Response::is_shed), [true, false, false]);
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
    assert_eq!(responses.each_ref().map(Response::is_shed), [true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn very_small_budget_sheds_only_stalled_responses() {
    let budget = MemoryBudget::new(1000);
    let responses = [300; 3].map(|bytes| Response::wait(&budget, bytes));
    assert_eq!(responses.each_ref().map(Response::is_shed), [false; 3]);
    advance(STALLED_AFTER).await;
    assert!(!Response::wait(&budget, 1).is_shed());
    assert_eq!(responses.each_ref().map(Response::is_shed), [true, false, false]);
}

#[test]
fn small_replays_exceed_the_limit_by_at_most_an_eighth() {
    const SMALL: usize = SMALL_RESPONSE_BYTES as usize;
    let budget = MemoryBudget::new(64 << 20);
    let mut running = budget.reserve();
    assert!(running.grow(64 << 20));
    assert!(!budget.reserve().ensure_for_replay(SMALL + 1, SMALL_RESPONSE_BYTES + 1));
    let mut replays: Vec<_> = (0..1000).map(|_| budget.reserve()).collect();
    replays.retain_mut(|replay| replay.ensure_for_replay(SMALL, SMALL_RESPONSE_BYTES));
    assert_eq!(budget.usage().0, 72 << 20);
    assert!(budget.reserve().ensure_for_response(SMALL), "an executed request must keep its response");
}
