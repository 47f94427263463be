//! Batches concurrent Redis commands into one socket write.
//!
//! Tokio runs the most recently woken task next, so a connection's driver would write each command separately, costing
//! one system call here and two in Redis. When several operations are in flight, the driver yields once so that other
//! ready tasks can queue their commands first. A lone operation is not delayed.

use std::{
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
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

    /// Makes `driver` yield once per wake-up while more than one operation is in flight.
    pub(crate) fn wrap<D: Future>(&self, driver: D) -> BatchingDriver<D> {
        BatchingDriver { driver: Box::pin(driver), batcher: self.clone(), has_yielded: false }
    }
}

impl Drop for OperationGuard<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

/// See [`WriteBatcher::wrap`].
pub(crate) struct BatchingDriver<D> {
    driver: Pin<Box<D>>,
    batcher: WriteBatcher,
    has_yielded: bool,
}

impl<D: Future> Future for BatchingDriver<D> {
    type Output = D::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<D::Output> {
        if !self.has_yielded && self.batcher.0.load(Relaxed) > 1 {
            self.has_yielded = true;
            // Reschedule this task at the back of the run queue.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.has_yielded = false;
        self.driver.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests;
