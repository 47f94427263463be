//! Claims a request's record, or finds that the request must be replayed or rejected.
//!
//! The pure state machine [`Acquire`] chooses each [`Step`]. `protect` runs it through an
//! [`Acquirer`], which performs the step with [`RecordIo`] and reports the result to the state
//! machine as an [`Event`].

use std::time::Duration;

use oncegate_core::idempotency::{
    Expect, Intent, Overload, Record, RecordId, Rejection, StoreFailure, StoredResponse,
    SwapResult, UnknownReason, Write,
    protocol::acquire::{Acquire, Event, ProbeOutcome, Situation, Step},
    record::{FirstAttempt, Resolver},
};
use tokio::time::Instant;

use super::{
    claim::{self, ClaimGuard},
    inflight::{ClaimKind, Waiter},
    operation::Operation,
    probe::{self, ProbeGuard},
};
use crate::{
    proxy::{
        access_log::AccessLog,
        error::ProxyError,
        limits::{self, ExecutionPermit, UNLIMITED},
        request::RequestContext,
    },
    runtime::boot_time::BootTime,
    store::retry::swap_with_retry,
    telemetry::metrics::{GaugeGuard, Limit, ResolvedBy},
};

/// The result of [`Acquirer::acquire`].
pub(super) enum Acquired {
    /// The request holds the claim and must now be executed or cancelled.
    Claim(Box<ClaimGuard>),
    /// The operation has already completed with this response.
    Stored(StoredResponse),
    /// The store is unreachable and the route has `store_down = "bypass"`.
    Bypass,
}

/// Drives the state machine for one request. The request restarts, by calling [`Self::acquire`]
/// again, if its claim became too old to use before the request was sent.
pub(super) struct Acquirer<'a> {
    operation: &'a Operation<'a>,
    machine: Acquire,
    /// When `machine` last chose a step.
    last_transition: BootTime,
    key_quota: KeyQuota,
}

/// How a request stands with `limits.new_keys_per_caller`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyQuota {
    Due,
    /// The key was counted before a restart, or was not new.
    Exempt,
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
    pub(super) async fn acquire(&mut self, access: &mut AccessLog) -> Result<Acquired, ProxyError> {
        let (started, external_before) = (Instant::now(), access.timings.external());
        let result = self.run(access).await;
        // Waits and probes record their own time. The remainder was spent on the store.
        let waits_and_probes = access.timings.external() - external_before;
        access.timings.store += started.elapsed().saturating_sub(waits_and_probes);
        let label = match &result {
            Ok(Acquired::Claim(_)) => "won",
            Ok(Acquired::Stored(_)) => "replay",
            Ok(Acquired::Bypass) => "bypassed",
            Err(ProxyError::ClientDisconnected { .. }) => "abandoned",
            Err(_) => "rejected",
        };
        access.span.as_parent().record_step("claim", started, label);
        result
    }

    // Rare steps are boxed to keep the per-request future small.
    async fn run(&mut self, access: &mut AccessLog) -> Result<Acquired, ProxyError> {
        let (operation, mut event) = (self.operation, Event::Start);
        let read_started = self.last_transition;
        let mut io = RecordIo {
            operation,
            read_started,
            held: None,
            waiter: None,
            probe_guard: None,
        };
        let mut unknown_for = None;
        loop {
            if let Event::Found(current) = &event {
                unknown_for = current.as_ref().and_then(|current| current.unknown_for());
                access.age = current.as_ref().map(|current| current.idle);
            }
            if let (Event::Found(Some(_)), Some(followed)) = (&event, &operation.followed) {
                followed.record_repeated_key();
            }

            event = match self.next(event) {
                Step::Claim { expect, previous } => io.claim(expect, previous).await?,
                Step::Read => io.read().await,
                Step::Renew => Box::pin(io.renew_local_claim()).await,
                Step::Wait(timeout) => Box::pin(io.wait(timeout, access)).await?,
                Step::MarkExpired(record) => Box::pin(io.mark_expired(&record)).await,
                Step::Probe(attempt) => Box::pin(io.probe(attempt, access)).await,
                Step::Resolve(record, response) => Box::pin(io.resolve(&record, response)).await,
                Step::Execute => match io.take_claim(&mut self.key_quota) {
                    Ok(guard) => return Ok(Acquired::Claim(guard)),
                    Err(refusal) => refusal,
                },
                Step::Release => Box::pin(io.release()).await,
                Step::Replay(response) => return Ok(Acquired::Stored(response)),
                Step::Bypass => return Ok(Acquired::Bypass),
                Step::Reject(rejection) => return Err(io.reject(rejection, unknown_for)),
            };
        }
    }

    fn next(&mut self, event: Event) -> Step {
        let (proxy, request) = (&self.operation.context.proxy, &self.operation.claim_request);
        let situation = Situation {
            elapsed: self.take_elapsed(),
            policy: &self.operation.route.policy,
            request,
            local: proxy.in_flight.local_execution(&request.id),
            exceeded_limit: self.exceeded_limit(),
        };
        let is_absent = event == Event::Found(None);
        let step = self.machine.next(event, &situation);
        if self.machine.is_exhausted() {
            tracing::error!(
                record_id = %request.id,
                "record changed during every claim attempt; rejecting the request with 503"
            );
        } else if is_absent && step == Step::Reject(Rejection::StoreUnavailable) {
            tracing::warn!(
                record_id = %request.id,
                "record disappeared while a retry was being handled; rejecting the retry with 503"
            );
        }
        step
    }

    fn take_elapsed(&mut self) -> Duration {
        let now = BootTime::now();
        now.since(std::mem::replace(&mut self.last_transition, now))
    }

    /// Returns the limit that a new execution would exceed, if any.
    fn exceeded_limit(&self) -> Option<Overload> {
        let Operation {
            context: RequestContext { proxy, config, .. },
            route,
            ..
        } = *self.operation;
        let caller = self.operation.claim_request.caller;
        if proxy
            .executions
            .is_full(&route.name, route.policy.max_executions)
        {
            return Some(Overload::Executions);
        }
        if limits::refuses_new_keys(&proxy.store, &config.routes, route) {
            return Some(Overload::StoreSpace);
        }
        let limit = config.settings.new_keys_per_caller;
        let has_capacity = self.key_quota == KeyQuota::Exempt
            || proxy.new_keys.has_capacity(caller, limit, Instant::now());
        (!has_capacity).then_some(Overload::NewKeys)
    }
}

/// Performs the steps, and owns the resources that last from one step to the next.
struct RecordIo<'a> {
    operation: &'a Operation<'a>,
    /// When the latest claim or read was sent to the store. A claim also reads any existing record.
    read_started: BootTime,
    /// A claim that is in the store, and the precondition that it was written under.
    held: Option<(Box<ClaimGuard>, Expect)>,
    /// Set by the first wait. The permit counts this request among the waiters of its route.
    waiter: Option<(Waiter<'a>, ExecutionPermit)>,
    /// Held until the next claim or read, so that requests waiting for the probe find its result in
    /// the store.
    probe_guard: Option<ProbeGuard<'a>>,
}

impl RecordIo<'_> {
    fn id(&self) -> &RecordId {
        &self.operation.claim_request.id
    }

    async fn claim(
        &mut self,
        expect: Expect,
        previous: Option<Box<Record>>,
    ) -> Result<Event, Overload> {
        let Operation { context, route, .. } = *self.operation;
        let claim = self
            .operation
            .claim_request
            .to_claim(claim::random_token(), previous);
        let mut guard = Box::new(ClaimGuard::new(context, route, claim));
        // Get the `max_executions` permit before replacing an existing record. Undoing the
        // replacement for lack of a permit would reset the record's age.
        if expect != Expect::Absent {
            guard.ensure_permit(route)?;
        }
        // `UnknownFor` is the precondition for replacing an unknown outcome that a probe found to
        // be not executed.
        if let Expect::UnknownFor(..) = expect {
            let action = match self.operation.intent {
                Intent::Execute => "execute",
                Intent::Cancel => "cancel",
            };
            tracing::info!(
                record_id = %self.id(), route = %route.name,
                "probe found that the operation was not executed; the retry will {action} it"
            );
        }
        self.read_started = BootTime::now();
        let event = guard.write(expect).await;
        // `UnsafeClaim` means that the claim was written but must not be used, because the store
        // may have lost an earlier record of the key. Keep such a claim too, for the `Release` step
        // that follows.
        let is_written = matches!(
            event,
            Event::Done | Event::StoreFailed(StoreFailure::UnsafeClaim)
        );
        self.held = is_written.then_some((guard, expect));
        self.probe_guard = None;
        Ok(event)
    }

    async fn read(&mut self) -> Event {
        self.read_started = BootTime::now();
        let result = self.operation.context.proxy.store.read(self.id()).await;
        self.probe_guard = None;
        match result {
            Ok(current) => Event::Found(current.map(Box::new)),
            Err(error) => {
                tracing::warn!(record_id = %self.id(), %error, "failed to read a record");
                Event::StoreFailed(error.failure())
            }
        }
    }

    /// Asks the request in this process that holds the claim to renew it, which recreates a record
    /// that was lost.
    async fn renew_local_claim(&self) -> Event {
        let RequestContext { proxy, config, .. } = self.operation.context;
        if let Some(holder) = proxy.in_flight.holder(self.id()) {
            holder.renew_now(config.settings.store_timeout * 2).await;
        }
        Event::Done
    }

    /// Waits for the record to change. The first call only registers the waiter: the execution may
    /// have finished before that, so the state machine must check the record once more before
    /// waiting.
    async fn wait(
        &mut self,
        timeout: Duration,
        access: &mut AccessLog,
    ) -> Result<Event, ProxyError> {
        let RequestContext {
            proxy,
            config,
            client,
            ..
        } = self.operation.context;
        let route = self.operation.route;
        let Some((waiter, _)) = &mut self.waiter else {
            return Ok(self.register_waiter());
        };
        let _gauge = GaugeGuard::increment(&config.route_metrics(route).waiting);
        let wait_started = Instant::now();
        tokio::select! {
            () = waiter.changed(timeout) => {}
            // Stop waiting when memory is low, to free the buffered request body.
            () = proxy.memory.pressure() => {
                proxy.metrics.limits_reached.inc(Limit::Waiters);
                return Ok(Event::WaitRefused);
            }
            () = client.disconnected() => {
                return Err(ProxyError::ClientDisconnected { started_at: self.operation.claim_request.started_at });
            }
        }
        access.timings.waited += wait_started.elapsed();
        Ok(Event::Done)
    }

    fn register_waiter(&mut self) -> Event {
        let RequestContext { proxy, config, .. } = self.operation.context;
        let (route, settings) = (self.operation.route, &config.settings);
        // Once half of `limits.waiters` is in use, the rest is for routes with fewer waiters than
        // `max_executions`.
        let route_limit = if proxy.in_flight.waiters() < settings.waiters / 2 {
            UNLIMITED
        } else {
            route.policy.max_executions
        };
        if let Some(permit) = proxy.waiting.try_acquire(&route.name, route_limit)
            && let Some(waiter) =
                proxy
                    .in_flight
                    .add_waiter(*self.id(), settings.waiters_per_key, settings.waiters)
        {
            self.waiter = Some((waiter, permit));
            return Event::Done;
        }
        proxy.metrics.limits_reached.inc(Limit::Waiters);
        Event::WaitRefused
    }

    async fn mark_expired(&self, record: &Record) -> Event {
        let Operation { context, route, .. } = *self.operation;
        let event = self
            .replace_unknown(record, Write::MarkUnknown(record.with_lease_expired()))
            .await;
        if event == Event::Done {
            context
                .config
                .route_metrics(route)
                .unknown
                .inc(UnknownReason::LeaseExpired);
            tracing::warn!(
                record_id = %self.id(), route = %record.route,
                "outcome unknown: the lease expired before an outcome was stored"
            );
        }
        event
    }

    async fn probe(&mut self, attempt: FirstAttempt, access: &mut AccessLog) -> Event {
        let _permit = match self.operation.context.route_permit(self.operation.route) {
            Ok(permit) => permit,
            Err(limit) => return Event::Probed(ProbeOutcome::Overloaded(limit)),
        };
        let started = Instant::now();
        let (event, guard) = probe::probe(self.operation, attempt, self.read_started).await;
        self.probe_guard = guard;
        access.timings.upstream += started.elapsed();
        event
    }

    async fn resolve(&self, record: &Record, response: StoredResponse) -> Event {
        let Operation { context, route, .. } = *self.operation;
        // As after any execution, a `request-hash` key must be free for an intentional repeat once
        // its window is over.
        let retention = self
            .operation
            .claim_request
            .window
            .unwrap_or(record.retention);
        let resolved = Record {
            retention,
            ..record.resolved(claim::resolution_token(Resolver::Probe), response)
        };
        let event = self
            .replace_unknown(record, Write::Complete(resolved))
            .await;
        if event == Event::Done {
            context
                .config
                .route_metrics(route)
                .resolved
                .inc(ResolvedBy::Probe);
            tracing::info!(
                record_id = %self.id(), route = %route.name,
                "probe found that the operation was executed; stored the probe's response"
            );
        }
        event
    }

    /// Overwrites another request's record, provided that its outcome is still unknown.
    async fn replace_unknown(&self, record: &Record, write: Write) -> Event {
        let RequestContext { proxy, config, .. } = self.operation.context;
        let expect = Expect::OutcomeUnknown(record.token);
        match swap_with_retry(
            &proxy.store,
            self.id(),
            expect,
            &write,
            config.settings.store_timeout,
        )
        .await
        {
            Ok(reply) if matches!(reply.swapped, SwapResult::Conflict { .. }) => Event::Conflict,
            Ok(_) => Event::Done,
            Err(error) => {
                tracing::warn!(record_id = %self.id(), %error, "failed to update a record with an unknown outcome");
                Event::StoreFailed(error.failure())
            }
        }
    }

    /// Returns the held claim, ready to execute. If it must not be executed, keeps it for the
    /// `Release` step and returns the event that says why.
    fn take_claim(&mut self, key_quota: &mut KeyQuota) -> Result<Box<ClaimGuard>, Event> {
        let (mut guard, expect) = self.held.take().ok_or(Event::Conflict)?;
        if let Err(refusal) = self.register_claim(&mut guard, expect, key_quota) {
            self.held = Some((guard, expect));
            return Err(refusal);
        }
        Ok(guard)
    }

    async fn release(&mut self) -> Event {
        if let Some((guard, _)) = self.held.take() {
            guard.release().await;
        }
        Event::Done
    }

    /// Adds the claim to the in-flight table. Checks the execution and new-key limits again first,
    /// because other requests may have reached them while the claim was being written. The error
    /// says why it must not be executed.
    fn register_claim(
        &self,
        guard: &mut ClaimGuard,
        expect: Expect,
        key_quota: &mut KeyQuota,
    ) -> Result<(), Event> {
        let Operation {
            context: RequestContext { proxy, config, .. },
            route,
            ..
        } = *self.operation;
        let caller = self.operation.claim_request.caller;
        guard.ensure_permit(route).map_err(Event::LimitReached)?;
        // Set this for a takeover too: a restart may find the record deleted, but the key is still
        // not new.
        let is_due = std::mem::replace(key_quota, KeyQuota::Exempt) == KeyQuota::Due;
        let kind = if expect == Expect::Absent {
            let limit = config.settings.new_keys_per_caller;
            if is_due && !proxy.new_keys.try_consume(caller, limit, Instant::now()) {
                return Err(Event::LimitReached(Overload::NewKeys));
            }
            ClaimKind::New
        } else {
            let is_after_probe = matches!(expect, Expect::UnknownFor(..));
            let resolver = if is_after_probe {
                ResolvedBy::Probe
            } else {
                ResolvedBy::Retry
            };
            config.route_metrics(route).resolved.inc(resolver);
            ClaimKind::Takeover
        };
        // This fails if this process is already executing the key, which means that the store has
        // lost its record.
        if guard.register(kind) {
            Ok(())
        } else {
            Err(Event::Conflict)
        }
    }

    /// Converts the final rejection. `unknown_for` is how long the outcome had been unknown at the
    /// latest read.
    fn reject(&mut self, rejection: Rejection, unknown_for: Option<Duration>) -> ProxyError {
        // Tell the requests that wait for this request's probe that the outcome is still unknown.
        if let (Rejection::OutcomeUnknown { .. }, Some(probe_guard)) =
            (&rejection, self.probe_guard.take())
        {
            probe_guard.finish_inconclusive();
        }
        // The upstream may still be processing the first request until `probe.settle` has passed,
        // so a probe that finds nothing cannot allow an execution before then. Tell the client how
        // long to wait.
        match (
            &rejection,
            self.operation
                .route
                .policy
                .probe()
                .and_then(|plan| plan.settle),
            unknown_for,
        ) {
            (Rejection::OutcomeUnknown { .. }, Some(settle), Some(time)) if time < settle => {
                ProxyError::Settling(
                    rejection,
                    settle.saturating_sub(time + self.read_started.elapsed()),
                )
            }
            _ => rejection.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use oncegate_core::idempotency::{IdempotencyKey, State, samples};

    use super::*;
    use crate::proxy::samples::{Fixture, head};

    #[tokio::test]
    async fn request_that_lost_the_claim_neither_executes_nor_changes_it() {
        let fixture = Fixture::new(head()).await;
        let (context, route) = (&fixture.context, fixture.route());
        let operation = &Operation {
            context,
            route,
            key: &IdempotencyKey::parse(b"k1", &route.policy.key).unwrap(),
            intent: Intent::Execute,
            claim_request: samples::claim_request(&route.policy),
            body: bytes::Bytes::new(),
            body_hash: None,
            echo: None,
            insertion: None,
            request_hash: None,
            followed: None,
        };
        let winner = claim::tests::written(&fixture).await;
        let mut io = RecordIo {
            operation,
            read_started: BootTime::now(),
            held: None,
            waiter: None,
            probe_guard: None,
        };
        assert!(matches!(
            io.claim(Expect::Absent, None).await,
            Ok(Event::Found(Some(_)))
        ));
        assert_eq!(
            io.take_claim(&mut KeyQuota::Due).err(),
            Some(Event::Conflict)
        );
        assert_eq!(io.release().await, Event::Done);
        assert_eq!(io.renew_local_claim().await, Event::Done);
        let running = winner.claim().record(State::Claimed);
        assert_eq!(io.mark_expired(&running).await, Event::Conflict);
        assert!(matches!(io.read().await, Event::Found(Some(found)) if found.record == running));
    }
}
