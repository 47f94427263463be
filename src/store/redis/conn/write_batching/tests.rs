//! Tests for the scheduling order under write batching.

use std::sync::Mutex;

use super::*;

type Events = Arc<Mutex<Vec<&'static str>>>;

fn driver(events: &Events) -> impl Future<Output = ()> + use<> {
    let events = Arc::clone(events);
    async move { events.lock().unwrap().push("written") }
}

async fn order(in_flight: usize) -> Vec<&'static str> {
    let (batcher, events) = (WriteBatcher::default(), Events::default());
    let _guards: Vec<_> = (0..in_flight).map(|_| batcher.enter()).collect();
    let driver_task = tokio::spawn(batcher.wrap(driver(&events)));
    let task_events = Arc::clone(&events);
    tokio::spawn(async move { task_events.lock().unwrap().push("queued") }).await.unwrap();
    driver_task.await.unwrap();
    let events = events.lock().unwrap();
    events.clone()
}

#[tokio::test]
async fn concurrent_commands_are_queued_before_write() {
    assert_eq!(order(2).await, ["queued", "written"]);
}

#[tokio::test]
async fn single_operation_is_not_delayed() {
    assert_eq!(order(1).await, ["written", "queued"]);
}

#[tokio::test]
async fn dropped_guards_are_not_counted() {
    let batcher = WriteBatcher::default();
    drop((batcher.enter(), batcher.enter()));
    assert_eq!(batcher.0.load(Relaxed), 0);
}
