//! Batches concurrent Redis commands into one socket write.
//!
//! Tokio runs the most recently woken task next, so a connection's *driver* (its I/O task) would
//! write each command separately, costing one system call here and two in Redis. When several
//! operations are in flight, the driver yields once so that other ready tasks can queue their
//! commands first. A lone operation is not delayed.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::Poll,
};

/// Counts the operations in flight on one connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteBatcher(Arc<AtomicUsize>);

/// Counts as one in-flight operation until dropped.
#[derive(Debug)]
pub(crate) struct OperationGuard<'a>(&'a WriteBatcher);

impl WriteBatcher {
    pub(crate) fn enter(&self) -> OperationGuard<'_> {
        self.0.fetch_add(1, Relaxed);
        OperationGuard(self)
    }

    /// Runs `driver`, yielding once per wake-up while more than one operation is in flight.
    pub(crate) async fn run(self, driver: impl Future<Output = ()>) {
        let (mut driver, mut has_yielded) = (pin!(driver), false);
        poll_fn(|cx| {
            if !has_yielded && self.0.load(Relaxed) > 1 {
                has_yielded = true;
                // Reschedule this task at the back of the run queue.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            has_yielded = false;
            driver.as_mut().poll(cx)
        })
        .await;
    }
}

impl Drop for OperationGuard<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    type Events = Arc<Mutex<Vec<&'static str>>>;

    fn driver(events: &Events) -> impl Future<Output = ()> + use<> {
        let events = Arc::clone(events);
        async move { events.lock().push("written") }
    }

    async fn order(in_flight: usize) -> Vec<&'static str> {
        let (batcher, events) = (WriteBatcher::default(), Events::default());
        let _guards: Vec<_> = (0..in_flight).map(|_| batcher.enter()).collect();
        let driver_task = tokio::spawn(batcher.clone().run(driver(&events)));
        let task_events = Arc::clone(&events);
        tokio::spawn(async move { task_events.lock().push("queued") })
            .await
            .unwrap();
        driver_task.await.unwrap();
        let events = events.lock();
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
}
