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

#[derive(Clone, Debug, Default)]
pub(crate) struct WriteBatcher {
    in_flight: Arc<AtomicUsize>,
}

impl WriteBatcher {
    /// Counts an operation as in flight until the guard is dropped.
    pub(crate) fn enter(&self) -> OperationGuard<'_> {
        self.in_flight.fetch_add(1, Relaxed);
        OperationGuard { batcher: self }
    }

    /// Runs `driver`, yielding once per wake-up while more than one operation is in flight.
    pub(crate) async fn run(self, driver: impl Future<Output = ()>) {
        let mut driver = pin!(driver);
        let mut has_yielded = false;

        poll_fn(|cx| {
            if !has_yielded && self.in_flight.load(Relaxed) > 1 {
                has_yielded = true;
                // A task that wakes itself goes to the back of the run queue.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }

            has_yielded = false;
            driver.as_mut().poll(cx)
        })
        .await;
    }
}

#[derive(Debug)]
#[must_use]
pub(crate) struct OperationGuard<'a> {
    batcher: &'a WriteBatcher,
}

impl Drop for OperationGuard<'_> {
    fn drop(&mut self) {
        self.batcher.in_flight.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    type Events = Arc<Mutex<Vec<&'static str>>>;

    async fn record(events: Events, event: &'static str) {
        events.lock().push(event);
    }

    /// Spawns a driver and then a task that queues a command, and returns the order in which they
    /// ran.
    async fn order(in_flight: usize) -> Vec<&'static str> {
        let batcher = WriteBatcher::default();
        let _guards: Vec<_> = (0..in_flight).map(|_| batcher.enter()).collect();
        let events = Events::default();

        let driver = record(Arc::clone(&events), "written");
        let driver_task = tokio::spawn(batcher.clone().run(driver));
        let other_task = tokio::spawn(record(Arc::clone(&events), "queued"));
        other_task.await.unwrap();
        driver_task.await.unwrap();

        events.lock().clone()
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
        let guards = [batcher.enter(), batcher.enter()];

        drop(guards);

        assert_eq!(batcher.in_flight.load(Relaxed), 0);
    }
}
