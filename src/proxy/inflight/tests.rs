//! Tests for execution registration, waiter limits and wake-ups.

use std::time::Duration;

use tokio::time::Instant;

use super::*;

const ID: RecordId = RecordId([1; 32]);
const OTHER_ID: RecordId = RecordId([2; 32]);

const TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::test(start_paused = true)]
async fn finish_before_wait_is_not_missed() {
    let table = Arc::new(InFlightTable::default());
    let execution = table.register(ID, ClaimKind::New);
    let mut waiter = table.add_waiter(ID, 1, 1).unwrap();
    drop(execution);
    let before = Instant::now();
    waiter.changed(TIMEOUT).await;
    assert_eq!(before.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn local_execution_is_not_polled() {
    let table = Arc::new(InFlightTable::default());
    let _execution = table.register(ID, ClaimKind::New);
    let mut waiter = table.add_waiter(ID, 1, 1).unwrap();
    let before = Instant::now();
    waiter.changed(TIMEOUT).await;
    assert_eq!(before.elapsed().as_secs(), 5, "the waiter must sleep until its deadline");
}

#[tokio::test(start_paused = true)]
async fn lost_claim_falls_back_to_polling() {
    let table = Arc::new(InFlightTable::default());
    let execution = table.register(ID, ClaimKind::New).unwrap();
    execution.state().mark_claim_lost();
    let mut waiter = table.add_waiter(ID, 1, 1).unwrap();
    let before = Instant::now();
    waiter.changed(TIMEOUT).await;
    assert_eq!(before.elapsed().as_millis(), 50, "the waiter must poll, since another instance may hold the claim");
}

#[test]
fn local_execution_follows_guard() {
    let table = Arc::new(InFlightTable::default());
    let guard = table.register(ID, ClaimKind::New).unwrap();
    assert_eq!(table.local_execution(&ID), Some(LocalExecution::Executing));
    guard.state().mark_persisting();
    assert_eq!(table.local_execution(&ID), Some(LocalExecution::Persisting));
    guard.mark_claim_lost();
    assert_eq!(table.local_execution(&ID), Some(LocalExecution::ClaimLost));
    drop(guard);
    assert_eq!(table.local_execution(&ID), None);
}

#[tokio::test(start_paused = true)]
async fn remote_execution_is_polled_with_backoff() {
    let table = Arc::new(InFlightTable::default());
    let mut waiter = table.add_waiter(ID, 1, 1).unwrap();
    let mut intervals = Vec::new();
    for _ in 0..6 {
        let before = Instant::now();
        waiter.changed(TIMEOUT).await;
        intervals.push(before.elapsed().as_millis());
    }
    assert_eq!(intervals, [50, 100, 200, 400, 800, 800]);
}

#[test]
fn waiter_limits_are_enforced_and_released() {
    let table = Arc::new(InFlightTable::default());
    let first = table.add_waiter(ID, 2, 3).unwrap();
    let _second = table.add_waiter(ID, 2, 3).unwrap();
    assert!(table.add_waiter(ID, 2, 3).is_none(), "the per-key limit is 2");
    let _third = table.add_waiter(OTHER_ID, 2, 3).unwrap();
    assert!(table.add_waiter(OTHER_ID, 2, 3).is_none(), "the total limit is 3");
    drop(first);
    assert!(table.add_waiter(OTHER_ID, 2, 3).is_some());
}

#[test]
fn unused_entries_are_removed() {
    let table = Arc::new(InFlightTable::default());
    drop(table.register(ID, ClaimKind::New));
    drop(table.add_waiter(ID, 1, 1));
    assert!(table.add_waiter(ID, 0, 1).is_none());
    assert!(table.records.lock().unwrap().is_empty());
}

#[test]
fn new_claim_is_rejected_while_local_execution_holds_key() {
    let table = Arc::new(InFlightTable::default());
    let first = table.register(ID, ClaimKind::New).unwrap();
    assert!(table.holder(&ID).is_some() && table.holder(&OTHER_ID).is_none());
    assert!(table.register(ID, ClaimKind::New).is_none());
    first.state().mark_persisting();
    assert!(table.register(ID, ClaimKind::New).is_none(), "a persisting execution still holds its claim");
    let takeover = table.register(ID, ClaimKind::Takeover).unwrap();
    assert!(!first.state().holds_claim() && takeover.state().holds_claim(), "only the takeover holds the claim");
    drop(takeover);
    let lost = table.register(OTHER_ID, ClaimKind::New).unwrap();
    lost.state().mark_claim_lost();
    assert!(table.holder(&OTHER_ID).is_none());
    drop(table.register(OTHER_ID, ClaimKind::New).unwrap());
    drop((first, lost));
    assert!(table.records.lock().unwrap().is_empty());
}
