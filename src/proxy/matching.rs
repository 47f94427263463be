//! Keeps long matches of patterns off the worker threads.

use std::sync::LazyLock;

use oncegate_core::idempotency::policy::MatchBudget;
use tokio::{sync::Semaphore, task::JoinError};

use crate::runtime::blocking::{MAX_INLINE_PARSE_BYTES, one_per_worker, run_limited, run_parser};

thread_local! {
    /// Limits a worker's long matches to one. With a shared queue, one HTTP/2 connection could
    /// delay the retries on every worker past their `key.window`, so that they execute again.
    static MATCH_PERMIT: &'static Semaphore = Box::leak(Box::new(Semaphore::new(1)));
}

/// Limits the long matches that classify the response to an execution. Any stranger can fill the
/// queue of [`MATCH_PERMIT`], which must not keep an outcome from being stored.
pub(super) static OUTCOME_MATCH_PERMITS: LazyLock<Semaphore> = LazyLock::new(one_per_worker);

/// What the patterns of one decision may cost on a worker thread. Matches that exceed this are
/// *long*. With usual patterns, it lasts for about a millisecond.
pub(super) const WORKER_BUDGET: MatchBudget = MatchBudget::Limited(500_000);

/// Runs `decide`, which matches patterns and has no side effects. If the matches turn out to be
/// long, it starts over on a blocking thread.
///
/// # Errors
/// Fails if the work panics or the runtime is shutting down.
pub(super) async fn run_matcher<T: Send + 'static>(
    decide: impl Fn() -> T + Send + 'static,
) -> Result<T, JoinError> {
    match WORKER_BUDGET.run(&decide) {
        Some(decision) => Ok(decision),
        None => run_long_match(decide).await,
    }
}

/// Runs `work`, which has exceeded [`WORKER_BUDGET`], on a blocking thread.
///
/// # Errors
/// Fails if the work panics or the runtime is shutting down.
pub(super) async fn run_long_match<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let permit = MATCH_PERMIT.with(|permit| *permit);
    run_limited(permit, work).await
}

/// Like [`run_parser`], for `work` that also matches patterns. It gets a budget for them, and starts
/// over on a blocking thread if it returns `None`.
///
/// Returns `None` if `work` panics or the runtime is shutting down.
pub(super) async fn run_parser_and_matcher<T: Send + 'static>(
    length: usize,
    work: impl Fn(MatchBudget) -> Option<T> + Send + 'static,
) -> Option<T> {
    let result = if length > MAX_INLINE_PARSE_BYTES {
        run_parser(length, move || work(MatchBudget::Unlimited)).await
    } else if let Some(output) = work(WORKER_BUDGET) {
        return Some(output);
    } else {
        run_long_match(move || work(MatchBudget::Unlimited)).await
    };
    result.ok().flatten()
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use futures_util::future::poll_immediate;
    use tokio::runtime::Builder;

    use super::*;
    use crate::runtime::workers;

    #[tokio::test]
    async fn long_matches_of_one_worker_do_not_delay_those_of_another() {
        let (mut blocked, mut blockers) = (Vec::new(), Vec::new());
        for _ in 0..workers::default_count() {
            let (blocker, unblocked) = mpsc::channel::<()>();
            let mut work = Box::pin(run_long_match(move || unblocked.recv()));
            assert!(poll_immediate(&mut work).await.is_none());

            blocked.push(work);
            blockers.push(blocker);
        }

        let other_worker = thread::spawn(|| {
            let runtime = Builder::new_current_thread().build().unwrap();
            runtime.block_on(run_long_match(|| "matched")).unwrap()
        });

        assert_eq!(other_worker.join().unwrap(), "matched");
    }
}
