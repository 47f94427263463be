//! Synchronization primitives that let tests wait for events instead of sleeping.

use std::{
    sync::{Arc, Condvar, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use super::http1::DEADLINE;

/// A mutex-protected value that threads can wait on.
#[derive(Debug, Default)]
pub struct Watched<T> {
    value: Mutex<T>,
    changed: Condvar,
}

impl<T> Watched<T> {
    pub fn new(value: T) -> Self {
        Self {
            value: Mutex::new(value),
            changed: Condvar::new(),
        }
    }

    /// Locks the value, ignoring poisoning.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.value
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Changes the value and wakes all waiters.
    pub fn update<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        let result = change(&mut self.lock());
        self.wake_waiters();
        result
    }

    /// Makes all waiters check the value again.
    pub fn wake_waiters(&self) {
        self.changed.notify_all();
    }

    /// Waits until `check` returns `Some`. Returns `None` on timeout.
    pub fn wait_for<R>(
        &self,
        timeout: Duration,
        mut check: impl FnMut(&mut T) -> Option<R>,
    ) -> Option<R> {
        let deadline = Instant::now() + timeout;
        let mut value = self.lock();
        loop {
            if let Some(found) = check(&mut value) {
                return Some(found);
            }
            let remaining = deadline.checked_duration_since(Instant::now())?;
            value = self
                .changed
                .wait_timeout(value, remaining)
                .unwrap_or_else(std::sync::PoisonError::into_inner)
                .0;
        }
    }
}

/// Blocks threads until the test releases them, one at a time or all at once.
#[derive(Clone, Debug, Default)]
pub struct Latch(Arc<Watched<LatchState>>);

#[derive(Debug, Default)]
struct LatchState {
    open: bool,
    permits: usize,
    waiting: usize,
}

impl Latch {
    pub fn new() -> Self {
        Self::default()
    }

    /// Blocks until released. Eventually times out silently, leaving the test's own assertions to
    /// report the failure.
    pub fn wait(&self) {
        self.0.update(|state| state.waiting += 1);
        self.0.wait_for(DEADLINE * 3, |state| {
            if state.open {
                return Some(());
            }
            state.permits = state.permits.checked_sub(1)?;
            Some(())
        });
        self.0.update(|state| state.waiting -= 1);
    }

    /// Waits until `n` threads are blocked on the latch.
    pub fn wait_for_waiters(&self, n: usize) {
        self.0
            .wait_for(DEADLINE, |state| (state.waiting >= n).then_some(()))
            .unwrap_or_else(|| {
                panic!(
                    "only {} of {n} threads reached the latch",
                    self.0.lock().waiting
                )
            });
    }

    /// Releases all current and future waiters.
    pub fn open(&self) {
        self.0.update(|state| state.open = true);
    }

    /// Releases one current or future waiter.
    pub fn release_one(&self) {
        self.0.update(|state| state.permits += 1);
    }
}
