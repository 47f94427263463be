//! Keeps long matches of patterns off the worker threads, and away from the parsers' permits.

use std::sync::LazyLock;

use oncegate_core::idempotency::{Overload, Rejection, policy::MatchBudget};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::request::client::ClientConnection;
use crate::runtime::blocking::{self, MAX_INLINE_PARSE_BYTES, one_per_worker};

thread_local! {
    /// Limits a worker's long matches to one. With a shared queue, one HTTP/2 connection could
    /// delay the retries on every worker past their `key.window`, so that they execute again.
    static MATCH_PERMIT: &'static Semaphore = Box::leak(Box::new(Semaphore::new(1)));
}

/// Limits the long matches that classify the response to an execution. Any stranger can fill the
/// queue of [`MATCH_PERMIT`], which must not keep an outcome from being stored.
pub(super) static OUTCOME_MATCH_PERMITS: LazyLock<Semaphore> = LazyLock::new(one_per_worker);

/// What the patterns of one decision may cost in its first attempt. Matches that exceed this are
/// *long*. With usual patterns, it lasts for about a millisecond.
const SHORT: MatchBudget = MatchBudget::Limited(500_000);

/// Where the long matches of a decision wait for a thread.
#[derive(Clone, Copy)]
pub(super) enum Queue<'a> {
    /// In their worker's queue, until this client has left. It is for a request without a claim.
    WhileConnected(&'a dyn ClientConnection),
    /// In their worker's queue, for a probe or a shadow observation.
    Worker,
    /// In the queue for the outcomes of executions.
    Outcomes,
}

impl Queue<'_> {
    /// Runs `decide`, which has no side effects, so that it can start over on a blocking thread.
    ///
    /// # Errors
    /// See [`parse_and_match`](Self::parse_and_match).
    pub(super) fn run<T: Send + 'static>(
        self,
        decide: impl Fn() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Rejection>> {
        self.parse_and_match(0, move |budget| budget.run(&decide))
    }

    /// Runs `work`, which parses a body of `length` bytes, and matches patterns within the budget
    /// that it gets. If it returns `None` for that reason, it starts over on a blocking thread.
    ///
    /// # Errors
    /// Fails if the client has left, `work` panics, or the runtime is shutting down.
    #[expect(clippy::manual_async_fn, reason = "it would store its arguments twice")]
    pub(super) fn parse_and_match<T: Send + 'static>(
        self,
        length: usize,
        work: impl Fn(MatchBudget) -> Option<T> + Send + 'static,
    ) -> impl Future<Output = Result<T, Rejection>> {
        async move {
            if length <= MAX_INLINE_PARSE_BYTES
                && let Some(output) = work(SHORT)
            {
                return Ok(output);
            }

            // The future is boxed, so that other requests do not reserve memory for it.
            Box::pin(self.run_off_worker(length, work)).await
        }
    }

    async fn run_off_worker<T: Send + 'static, W>(
        self,
        length: usize,
        mut work: W,
    ) -> Result<T, Rejection>
    where
        W: Fn(MatchBudget) -> Option<T> + Send + 'static,
    {
        if length > MAX_INLINE_PARSE_BYTES {
            let attempt = blocking::run_parser(length, move || work(SHORT).ok_or(work));
            work = match attempt.await.map_err(|_| Rejection::Draining)? {
                Ok(output) => return Ok(output),
                Err(work) => work,
            };
        }

        let permit = self.wait_for_permit().await?;
        let output = blocking::run_with(permit, move || work(MatchBudget::Unlimited)).await;
        output.ok().flatten().ok_or(Rejection::Draining)
    }

    async fn wait_for_permit(self) -> Result<SemaphorePermit<'static>, Rejection> {
        let of_worker = MATCH_PERMIT.with(|permit| *permit);

        let permit = match self {
            Self::WhileConnected(client) => tokio::select! {
                biased;
                () = client.disconnected() => {
                    return Err(Rejection::Overloaded(Overload::LongMatches));
                }
                permit = of_worker.acquire() => permit,
            },
            Self::Worker => of_worker.acquire().await,
            Self::Outcomes => OUTCOME_MATCH_PERMITS.acquire().await,
        };
        permit.map_err(|_| Rejection::Draining)
    }
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, sync::mpsc, thread};

    use futures_util::future::poll_immediate;
    use tokio::runtime::Builder;

    use super::*;
    use crate::runtime::workers;

    /// Returns work whose matches are long, and then have the result of `finish`.
    fn long<T>(finish: impl Fn() -> T) -> impl Fn(MatchBudget) -> Option<T> {
        move |budget| matches!(budget, MatchBudget::Unlimited).then(&finish)
    }

    #[tokio::test]
    async fn long_matches_of_one_worker_do_not_delay_those_of_another() {
        let (mut blocked, mut blockers) = (Vec::new(), Vec::new());
        for _ in 0..workers::default_count() {
            let (blocker, unblocked) = mpsc::channel::<()>();
            let work = long(move || unblocked.recv());
            let mut work = Box::pin(Queue::Worker.parse_and_match(0, work));
            assert!(poll_immediate(&mut work).await.is_none());

            blocked.push(work);
            blockers.push(blocker);
        }

        let other_worker = thread::spawn(|| {
            let runtime = Builder::new_current_thread().build().unwrap();
            let matching = Queue::Worker.parse_and_match(0, long(|| "matched"));
            runtime.block_on(matching).unwrap()
        });

        assert_eq!(other_worker.join().unwrap(), "matched");
    }

    #[tokio::test]
    async fn long_match_does_not_hold_a_parsers_permit() {
        const LENGTH: usize = 60_000;
        let (start, mut started) = tokio::sync::mpsc::unbounded_channel();
        let (_blocker, unblocked) = mpsc::channel::<()>();
        let work = long(move || {
            start.send(()).unwrap();
            unblocked.recv()
        });

        let mut matching = pin!(Queue::Worker.parse_and_match(LENGTH, work));
        tokio::select! {
            _ = &mut matching => panic!("the match is blocked"),
            _ = started.recv() => {}
        }

        assert_eq!(MATCH_PERMIT.with(|permit| permit.available_permits()), 0);
        blocking::run_parser(LENGTH, || ()).await.unwrap();
    }
}
