//! Runs CPU-intensive work off the worker threads, with limited concurrency.
//!
//! tokio starts up to 512 blocking threads per runtime. Their stacks, heaps and temporary buffers are outside
//! `limits.body_memory`, and more threads than CPUs do not finish sooner.

use std::sync::LazyLock;

use tokio::{
    sync::Semaphore,
    task::{JoinError, spawn_blocking},
};

use super::workers;

static PERMITS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(workers::default_count()));

/// Runs `work` on a blocking thread. At most as many calls run at once as there are worker threads.
///
/// # Errors
/// Fails if `work` panics or the runtime is shutting down.
pub(crate) async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    run_limited(&PERMITS, work).await
}

/// Runs `work` like [`run`] if its input `is_large`, because it would delay the worker's other requests and lease
/// renewals. Otherwise runs it inline, which is cheaper than switching threads.
///
/// # Errors
/// See [`run`].
pub(crate) async fn run_if<T: Send + 'static>(
    is_large: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if is_large { run(work).await } else { Ok(work()) }
}

/// Like [`run`], with separate `permits`, for work that takes long enough to delay other callers.
pub(crate) async fn run_limited<T: Send + 'static>(
    permits: &'static Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let permit = permits.acquire().await;
    spawn_blocking(move || {
        // The work continues after its caller is cancelled, so it must own the permit.
        let _permit = permit;
        work()
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, sync::mpsc};

    use futures_util::future::poll_immediate;

    use super::*;

    #[tokio::test]
    async fn cancelled_work_keeps_its_permit_until_it_ends() {
        static ONE: Semaphore = Semaphore::const_new(1);
        let (finish, finished) = mpsc::channel::<()>();
        assert!(poll_immediate(run_limited(&ONE, move || finished.recv())).await.is_none());
        assert_eq!(ONE.available_permits(), 0);
        let mut next = pin!(run_limited(&ONE, || 7));
        assert!(poll_immediate(&mut next).await.is_none());
        drop(finish);
        assert_eq!(next.await.unwrap(), 7);
    }
}
