//! Runs CPU-intensive work off the worker threads, with limited concurrency.
//!
//! tokio starts up to 512 blocking threads per runtime. Their stacks, heaps and temporary buffers
//! are outside `limits.body_memory`, and more threads than CPUs do not finish sooner. Each piece of
//! work therefore first takes a *permit* from a semaphore, and holds it until it ends.

use std::sync::LazyLock;

use tokio::{
    sync::Semaphore,
    task::{JoinError, spawn_blocking},
};

use super::{memory_budget::LARGE_REQUEST_BYTES, workers};

/// Limits the work of [`run`].
static PERMITS: LazyLock<Semaphore> = LazyLock::new(one_per_worker);
/// Limits the parsing of bodies over [`MAX_INLINE_PARSE_BYTES`] and up to [`MAX_INLINE_BYTES`].
static SMALL_BODY_PERMITS: LazyLock<Semaphore> = LazyLock::new(body_permits);
/// Limits the work on bodies over [`MAX_INLINE_BYTES`] and up to [`LARGE_REQUEST_BYTES`].
static MEDIUM_BODY_PERMITS: LazyLock<Semaphore> = LazyLock::new(body_permits);
/// Limits the work on bodies over [`LARGE_REQUEST_BYTES`].
static LARGE_BODY_PERMITS: LazyLock<Semaphore> = LazyLock::new(body_permits);

/// The largest body that is copied on a worker thread.
const MAX_INLINE_BYTES: usize = 64 << 10;

/// The largest body that is parsed on a worker thread. That takes about a millisecond if it has
/// nothing but the shortest elements or members.
pub(crate) const MAX_INLINE_PARSE_BYTES: usize = 16 << 10;

/// The most permits for each size of body. It keeps the parsers' memory independent of the CPU
/// count.
const MAX_BODY_PERMITS: usize = 4;

pub(crate) fn one_per_worker() -> Semaphore {
    Semaphore::new(workers::default_count())
}

/// Returns the semaphore for one size of body. No size alone can occupy more than half of the CPUs,
/// unless there is only one.
fn body_permits() -> Semaphore {
    let half_of_cpus = workers::default_count() / 2;
    Semaphore::new(half_of_cpus.clamp(1, MAX_BODY_PERMITS))
}

/// Runs `work` on a blocking thread. At most [`workers::default_count`] calls run at once, which is
/// normally one per CPU.
///
/// # Errors
/// Fails if `work` panics or the runtime is shutting down.
pub(crate) async fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    run_limited(&PERMITS, work).await
}

/// Runs `work`, which copies a body of `length` bytes, without delaying much smaller requests.
///
/// A small body is handled inline, which is cheaper than switching threads. Medium and large bodies
/// each have their own queue, and neither takes the permits of [`run`], with which replays decode
/// stored responses.
///
/// # Errors
/// See [`run`].
pub(crate) async fn run_for_body<T: Send + 'static>(
    length: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if length <= MAX_INLINE_BYTES {
        return Ok(work());
    }

    let permits = if length as u64 > LARGE_REQUEST_BYTES {
        &LARGE_BODY_PERMITS
    } else {
        &MEDIUM_BODY_PERMITS
    };
    run_limited(permits, work).await
}

/// Like [`run_for_body`], for `work` that parses the body, which takes much longer for each byte.
pub(crate) async fn run_parser<T: Send + 'static>(
    length: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if length > MAX_INLINE_PARSE_BYTES && length <= MAX_INLINE_BYTES {
        run_limited(&SMALL_BODY_PERMITS, work).await
    } else {
        run_for_body(length, work).await
    }
}

/// Like [`run`], with separate `permits`, for work that takes long enough to delay other callers.
pub(crate) async fn run_limited<T: Send + 'static>(
    permits: &'static Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    run_with(permits.acquire().await, work).await
}

/// Runs `work` on a blocking thread, and then drops `permit`.
pub(crate) async fn run_with<T: Send + 'static>(
    permit: impl Send + 'static,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    spawn_blocking(move || {
        // The work continues after its caller is cancelled, so it must own the permit.
        let _permit = permit;
        work()
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, sync::mpsc, thread};

    use futures_util::future::poll_immediate;

    use super::*;

    #[tokio::test]
    async fn cancelled_work_keeps_its_permit_until_it_ends() {
        static ONE: Semaphore = Semaphore::const_new(1);
        let (finish, finished) = mpsc::channel::<()>();

        // The caller polls the future once and drops it, while the work is still running.
        let cancelled = poll_immediate(run_limited(&ONE, move || finished.recv())).await;
        assert!(cancelled.is_none());
        assert_eq!(ONE.available_permits(), 0);

        let mut next = pin!(run_limited(&ONE, || 7));
        assert!(poll_immediate(&mut next).await.is_none());

        drop(finish);
        assert_eq!(next.await.unwrap(), 7);
    }

    #[tokio::test]
    async fn only_a_short_parse_stays_on_the_worker() {
        for (length, stays) in [
            (16_384, true),
            (16_385, false),
            (65_536, false),
            (65_537, false),
        ] {
            let parser = run_parser(length, || thread::current().id()).await.unwrap();
            assert_eq!(parser == thread::current().id(), stays, "{length}");
        }
    }

    #[tokio::test]
    async fn large_bodies_do_not_delay_smaller_ones_or_replays() {
        let all = u32::try_from(body_permits().available_permits()).unwrap();
        let _busy = LARGE_BODY_PERMITS.acquire_many(all).await.unwrap();
        let mut large = pin!(run_for_body(2 * LARGE_REQUEST_BYTES as usize, || ()));
        assert!(poll_immediate(&mut large).await.is_none());

        let small = run_for_body(MAX_INLINE_BYTES, || ());
        assert!(poll_immediate(small).await.is_some());
        let medium = run_for_body(LARGE_REQUEST_BYTES as usize, || ());
        medium.await.unwrap();
        let replay = run(|| ());
        replay.await.unwrap();

        assert!(poll_immediate(&mut large).await.is_none());
    }
}
