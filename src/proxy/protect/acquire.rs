//! Claims a request's record, or finds that the request must be replayed or rejected. The state
//! machine [`Acquire`] chooses each [`Step`], and [`RecordIo`] performs it.

mod record_io;

use oncegate_core::idempotency::{
    NotStored, Overload, Rejection, State, StoreFailure, StoredBody, StoredResponse,
    policy::OnStoreDown,
    protocol::acquire::{Acquire, Event, ProbeOutcome, Situation, Step, UpstreamAccess},
};
use tokio::time::Instant;

use self::record_io::{Handover, KeyQuota, RecordIo};
use super::{claim::ClaimGuard, operation::Operation};
use crate::{
    proxy::{
        access_log::AccessLog, error::ProxyError, limits, reply::problem::cause,
        request::RequestContext,
    },
    runtime::boot_time::BootTime,
    upstream::{Destination, WaitState},
};

#[must_use]
pub(super) enum Acquired {
    /// The request holds the claim and must now be executed or cancelled.
    Claim {
        guard: Box<ClaimGuard>,
        /// The address of the API whose answer to a probe has allowed this claim, if any.
        probed: Option<Destination>,
    },
    /// The operation has already completed with this response.
    Stored(StoredResponse),
    /// The store is unreachable and the route has `store_down = "bypass"`.
    Bypass,
}

/// Drives the state machine for one request.
///
/// [`Self::acquire`] can be called more than once. If the request cannot be sent after all, its
/// claim is released and it acquires another one.
pub(super) struct Acquirer<'a> {
    operation: &'a Operation<'a>,
    machine: Acquire,
    /// When `machine` last chose a step or, before the first one, was created.
    last_transition: BootTime,
    key_quota: KeyQuota,
}

impl<'a> Acquirer<'a> {
    pub(super) fn new(operation: &'a Operation<'a>) -> Self {
        Self {
            operation,
            machine: Acquire::new(&operation.route.policy, operation.intent),
            last_transition: BootTime::now(),
            key_quota: KeyQuota::Due,
        }
    }

    /// Runs the state machine to a result. Dropping this future releases any claim that it has
    /// written.
    pub(super) async fn acquire(
        &mut self,
        wait: &mut WaitState,
        access: &mut AccessLog,
    ) -> Result<Acquired, ProxyError> {
        let started = Instant::now();
        let external_before = access.timings.external();

        let result = self.run(wait, access).await;

        // Waits and probes are not time spent on the store.
        let waits_and_probes = access.timings.external() - external_before;
        access.timings.store += started.elapsed().saturating_sub(waits_and_probes);

        let label = match &result {
            Ok(Acquired::Claim { .. }) => "won",
            Ok(Acquired::Stored(_)) => "replay",
            Ok(Acquired::Bypass) => "bypassed",
            Err(ProxyError::ClientDisconnected { .. }) => "abandoned",
            Err(_) => "rejected",
        };
        access.span.as_parent().record_step("claim", started, label);

        result
    }

    async fn run(
        &mut self,
        wait: &mut WaitState,
        access: &mut AccessLog,
    ) -> Result<Acquired, ProxyError> {
        let mut io = RecordIo::new(self.operation, self.last_transition);
        let mut event = Event::Start;
        // This is how long the outcome had been unknown at the latest read. A rejection uses it to
        // tell the client when to retry.
        let mut unknown_for = None;
        let mut causes = SeenCauses::default();

        loop {
            causes.observe(&event);
            if let Event::Found(current) = &event {
                unknown_for = current.as_ref().and_then(|current| current.unknown_for());
                access.age = current.as_ref().map(|current| current.idle);
            }

            // An address has just failed, so the next probe waits for the health check to notice.
            if event == Event::Probed(ProbeOutcome::Stale) {
                *wait = WaitState::Blocked;
            }

            // Rare steps are boxed to keep the per-request future small.
            event = match self.next_step(event, wait, &io) {
                Step::Claim { expect, previous } => io.claim(expect, previous).await?,
                Step::Read => io.read().await,
                Step::Renew => Box::pin(io.renew_local_claim()).await,
                Step::Wait(timeout) => {
                    // This wait can be long, so a trial goes to another request.
                    drop(wait.take_trial());
                    Box::pin(io.register_or_wait(timeout, access)).await?
                }
                Step::WaitForUpstream { need, max_wait } => {
                    Box::pin(io.wait_for_upstream(wait, need, max_wait, access)).await?
                }
                Step::MarkExpired(record) => Box::pin(io.mark_expired(&record)).await,
                Step::Probe(record) => Box::pin(io.probe(&record, wait, access)).await,
                Step::Resolve(record, response) => Box::pin(io.resolve(&record, response)).await,
                Step::ConfirmCancellation(record) => {
                    Box::pin(io.confirm_cancellation(*record)).await
                }
                // The claim is written. If it cannot be used, for example because a limit has been
                // reached since, the event makes the state machine release it.
                Step::Execute => match io.hand_over(&mut self.key_quota) {
                    Handover::Ready { guard, probed } => {
                        return Ok(Acquired::Claim { guard, probed });
                    }
                    Handover::Refused(event) => event,
                },
                Step::Release => Box::pin(io.release()).await,
                Step::Replay(response) => return Ok(Acquired::Stored(response)),
                Step::Bypass => return Ok(Acquired::Bypass),
                Step::Reject(rejection) => {
                    return Err(causes.add_to(io.reject(rejection, unknown_for)));
                }
            };
        }
    }

    fn next_step(&mut self, event: Event, wait: &WaitState, io: &RecordIo<'_>) -> Step {
        let now = BootTime::now();
        let elapsed = now.since(self.last_transition);
        self.last_transition = now;

        // Waiters are sent in quick succession, which says nothing about their caller's rate.
        let upstream = wait.access(&self.operation.context.config.upstream);
        if upstream == UpstreamAccess::Resumed {
            self.key_quota = KeyQuota::Exempt;
        }

        let request = &self.operation.claim_request;
        let in_flight = &self.operation.context.proxy.in_flight;
        let situation = Situation {
            elapsed,
            policy: &self.operation.route.policy,
            request,
            local: in_flight.local_execution(&request.id),
            exceeded_limit: self.exceeded_limit(),
            upstream,
        };

        let is_store_unreachable = matches!(event, Event::StoreFailed(StoreFailure::Unreachable));
        let step = self.machine.next(event, &situation);
        tracing::debug!(record_id = %request.id, step = <&str>::from(&step), "chose a step");

        io.assert_ready_for(&step);
        debug_assert!(
            step != Step::Bypass
                || (is_store_unreachable && situation.policy.store_down == OnStoreDown::Bypass),
            "a bypass needs the route's consent and an unreachable store"
        );

        if let Step::Reject(Rejection::TooManyConflicts) = step {
            tracing::error!(
                record_id = %request.id,
                "record changed during every claim attempt; rejecting the request with 503"
            );
        } else if let Step::Reject(Rejection::RecordDisappeared) = step {
            tracing::warn!(
                record_id = %request.id,
                "record disappeared while a retry was being handled; rejecting the retry with 503"
            );
        }

        step
    }

    /// Returns the limit that a new execution would exceed, if any.
    fn exceeded_limit(&self) -> Option<Overload> {
        let RequestContext { proxy, config, .. } = self.operation.context;
        let route = self.operation.route;

        let max_executions = route.policy.max_executions;
        if proxy.execution_limiter.is_full(&route.name, max_executions) {
            return Some(Overload::Executions);
        }

        if limits::rejects_new_keys(&proxy.store, &config.routes, route, self.operation.intent) {
            return Some(Overload::StoreSpace);
        }

        let caller = self.operation.claim_request.caller;
        let limit = config.settings.new_keys_per_caller;
        if self.key_quota == KeyQuota::Due
            && !proxy.new_keys.has_capacity(caller, limit, Instant::now())
        {
            return Some(Overload::NewKeys);
        }

        None
    }
}

/// What the store's replies have shown, and a [`Rejection`] does not hold.
#[derive(Default)]
struct SeenCauses {
    not_stored: Option<NotStored>,
}

impl SeenCauses {
    fn observe(&mut self, event: &Event) {
        if let Event::Found(Some(current)) = event
            && let State::Completed(response) = &current.record.state
            && let StoredBody::NotStored(reason) = response.body
        {
            self.not_stored = Some(reason);
        }
    }

    fn add_to(&self, mut error: ProxyError) -> ProxyError {
        if let ProxyError::Rejected { rejection, cause } = &mut error
            && let Rejection::ResponseNotStored { .. } = rejection
        {
            *cause = self.not_stored.map(cause::not_stored);
        }
        error
    }
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, sync::Arc, time::Duration};

    use oncegate_core::{idempotency::policy::InFlight, routes::Route};

    use super::*;
    use crate::proxy::{
        protect::{claim, operation::tests::operation},
        samples::{Fixture, head},
    };

    /// The other request may have completed during the wait, and its record expired since.
    #[tokio::test]
    async fn request_hash_is_not_claimed_after_a_wait_as_long_as_its_window() {
        let window = Duration::from_secs(5);
        let fixture = Fixture::new(head()).await;
        let _other_request = claim::tests::written(&fixture).await;

        let mut route = Route::clone(fixture.route());
        route.policy.in_flight = InFlight::Wait {
            timeout: 100 * window,
        };
        let route = Arc::new(route);
        let mut operation = Operation {
            route: &route,
            ..operation(&fixture)
        };
        operation.claim_request.window = Some(window);

        let mut acquirer = Acquirer::new(&operation);
        let mut io = RecordIo::new(&operation, BootTime::now());
        let wait = WaitState::Direct;

        let Step::Claim { expect, previous } = acquirer.next_step(Event::Start, &wait, &io) else {
            panic!("the request should try to claim its key");
        };
        let found = io.claim(expect, previous).await.unwrap();
        let step = acquirer.next_step(found, &wait, &io);
        assert_matches!(step, Step::Wait(_));

        acquirer.last_transition = claim::tests::time_ago(window);
        let step = acquirer.next_step(Event::Done, &wait, &io);
        assert_matches!(step, Step::Reject(Rejection::InProgress { .. }));
    }
}
