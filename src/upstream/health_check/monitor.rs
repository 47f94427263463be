//! Runs the health checks of every address, and passes their answers to [`Availability`].
//!
//! [`Availability`]: super::availability::Availability

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::request::{Check, CheckAnswer, CheckResult, SLOW_AFTER};
use crate::upstream::{Endpoint, HealthUri, Upstream};

/// The time from the end of one check of an address to the start of the next.
const INTERVAL: Duration = Duration::from_secs(1);

/// The same time if a failed request asks for a check. Any client may be able to cause that.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// How long a check may take. Closing its connection does not stop the API's worker, so giving up
/// early and asking again would occupy one worker after another.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Checks the addresses of an upstream until it is dropped.
#[derive(Debug)]
pub(crate) struct Monitor {
    _task: AbortOnDropHandle<()>,
}

/// The task that checks one address.
struct Checker {
    endpoint: Arc<Endpoint>,
    _task: AbortOnDropHandle<()>,
}

impl Upstream {
    /// Starts the health checks. Without `health_uri`, the monitor only lists the addresses for the
    /// requests that were waiting when a reload removed that setting.
    pub(crate) fn monitor(self: &Arc<Self>) -> Monitor {
        // This does not wait for the task, so that no request is sent before the first check.
        self.balancer
            .availability
            .set_addresses(&self.balancer.resolver.all(), &self.settings);

        let task = tokio::spawn(Arc::clone(self).follow_addresses());
        Monitor {
            _task: AbortOnDropHandle::new(task),
        }
    }

    async fn follow_addresses(self: Arc<Self>) {
        let mut checkers: Vec<Checker> = Vec::new();

        loop {
            let next_answer = self.balancer.resolver.next_answer();
            let endpoints = self.balancer.resolver.all();
            self.balancer
                .availability
                .set_addresses(&endpoints, &self.settings);

            checkers.retain(|checker| endpoints.contains(&checker.endpoint));
            for endpoint in endpoints.iter() {
                if checkers.iter().all(|checker| checker.endpoint != *endpoint) {
                    let task = tokio::spawn(Arc::clone(&self).keep_checking(Arc::clone(endpoint)));
                    checkers.push(Checker {
                        endpoint: Arc::clone(endpoint),
                        _task: AbortOnDropHandle::new(task),
                    });
                }
            }

            next_answer.await;
        }
    }

    async fn keep_checking(self: Arc<Self>, endpoint: Arc<Endpoint>) {
        let Some(uri) = &self.settings.health_uri else {
            return;
        };

        loop {
            self.check(&endpoint, uri).await;

            sleep(MIN_INTERVAL).await;
            let _ = timeout(INTERVAL - MIN_INTERVAL, endpoint.check_requested.notified()).await;
        }
    }

    async fn check(&self, endpoint: &Endpoint, uri: &HealthUri) {
        let started = Instant::now();
        let record = |answer| {
            self.balancer
                .availability
                .record_check(endpoint, answer, started.elapsed());
        };

        let check = match Check::connect(endpoint, &self.settings).await {
            Ok(check) => check,
            Err(error) if error.is_local() => {
                tracing::debug!(address = %endpoint, %error, "skipped a health check");
                return;
            }
            Err(error) => return record(error.into()),
        };

        let mut sending = pin!(check.send(uri));
        if let Ok(answer) = timeout_at(started + SLOW_AFTER, &mut sending).await {
            return record(answer);
        }

        record(CheckAnswer::Slow);
        if let Ok(answer) = timeout_at(started + TIMEOUT, sending).await {
            record(answer);
        }
    }

    /// Checks each address once, for `oncegate doctor`. The result is empty without `health_uri`,
    /// or if no name resolves within `connect_timeout`.
    pub(crate) async fn check_once(&self) -> Vec<CheckResult> {
        let Some(uri) = &self.settings.health_uri else {
            return Vec::new();
        };

        let deadline = Instant::now() + self.settings.connect_timeout;
        let _ = timeout_at(deadline, self.balancer.resolver.wait_for_first_answers()).await;

        let deadline = Instant::now() + SLOW_AFTER;
        let check = async |endpoint: Arc<Endpoint>| {
            let answer = match timeout_at(deadline, Check::connect(&endpoint, &self.settings)).await
            {
                Ok(Ok(check)) => timeout_at(deadline, check.send(uri))
                    .await
                    .unwrap_or(CheckAnswer::Slow),
                Ok(Err(error)) => error.into(),
                Err(_elapsed) => {
                    CheckAnswer::Unreachable(format!("no connection in {SLOW_AFTER:?}"))
                }
            };
            CheckResult { endpoint, answer }
        };
        let endpoints = Vec::clone(&self.balancer.resolver.all());
        join_all(endpoints.into_iter().map(check)).await
    }
}
