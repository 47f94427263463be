//! Performs the steps of the state machine in `protocol::acquire`, and turns the result of each
//! into the [`Event`] that the machine gets next. The machine alone chooses the order of the steps.

use std::{mem, time::Duration};

use oncegate_core::idempotency::{
    Expect, Intent, Overload, Record, RecordId, Rejection, StoreFailure, StoredResponse,
    SwapResult, UnknownReason, Write,
    policy::OnUnknown,
    protocol::acquire::{Event, ProbeOutcome, Step, UpstreamNeed},
    record::Resolver,
};
use tokio::time::Instant;

use crate::{
    fault::Cause,
    proxy::{
        access_log::AccessLog,
        error::ProxyError,
        limits::{RoutePermit, UNLIMITED},
        protect::{
            claim::ClaimGuard,
            inflight::{ClaimKind, Waiter},
            operation::Operation,
            probe::{self, ProbeGuard, ProbeResult},
        },
        random::{random_token, resolution_token},
        request::RequestContext,
    },
    runtime::boot_time::BootTime,
    store::{StoreError, retry::swap_with_retry},
    telemetry::metrics::{GaugeGuard, Limit, ResolvedBy},
    upstream::{Destination, WaitState},
};

/// What a claim replaces in the store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Replaces {
    Nothing,
    /// The claim is a takeover of an unknown outcome, without a probe.
    Unknown,
    /// The claim is a takeover of an unknown outcome that a probe has found to be not executed.
    ProbedUnknown,
    /// The claim ends the window of another operation without a key.
    Completed,
}

impl Replaces {
    fn of(expect: Expect) -> Self {
        if expect == Expect::Absent {
            Self::Nothing
        } else if let Expect::UnknownFor(..) = expect {
            // Only a takeover after a probe requires the outcome to have been unknown for a minimum
            // time, which is `probe.settle`.
            Self::ProbedUnknown
        } else if let Expect::Completed(_) = expect {
            Self::Completed
        } else {
            Self::Unknown
        }
    }
}

/// A claim that is in the store, and has not yet been handed over or released.
struct HeldClaim {
    guard: Box<ClaimGuard>,
    replaces: Replaces,
}

/// Whether a request must still be counted towards `limits.new_keys_per_caller`.
///
/// If half of the lease passes before a request can be sent, the request claims its key again with
/// a new [`RecordIo`]. The key must not be counted twice, so the `Acquirer` keeps this value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyQuota {
    /// The key is counted if it turns out to be new.
    Due,
    /// An earlier claim of this request has been counted or was a takeover, or the request has
    /// waited for the upstream.
    Exempt,
}

#[must_use]
pub(super) enum Handover {
    Ready {
        guard: Box<ClaimGuard>,
        probed: Option<Destination>,
    },
    /// No claim may be executed. The event tells the state machine why.
    Refused(Event),
}

/// Performs the steps for one request, and owns what lasts from one step to the next. Dropping it
/// releases a claim that has not been handed over.
pub(super) struct RecordIo<'a> {
    operation: &'a Operation<'a>,
    /// When this request last began to read the record. Writing a claim counts as a read, because
    /// the store returns any existing record.
    read_started: BootTime,
    held: Option<HeldClaim>,
    waiting: Option<Waiting<'a>>,
    /// Set once this request has sent a probe. Other requests in this process that want to probe
    /// the record wait until it is dropped. That happens only after the next `claim` or `read`, so
    /// that they find the probe's result in the store, or in `reject`.
    probe_guard: Option<ProbeGuard<'a>>,
    /// The address of the API that has answered this request's latest probe.
    probed: Option<Destination>,
    /// The access log's `cause` for the latest error of the store.
    store_cause: Option<Cause>,
}

impl<'a> RecordIo<'a> {
    /// `started` stands in for the time of the last read until there has been one.
    pub(super) fn new(operation: &'a Operation<'a>, started: BootTime) -> Self {
        Self {
            operation,
            read_started: started,
            held: None,
            waiting: None,
            probe_guard: None,
            probed: None,
            store_cause: None,
        }
    }

    fn id(&self) -> &RecordId {
        &self.operation.claim_request.id
    }

    fn store_failed(&mut self, error: &StoreError) -> Event {
        self.store_cause = Some(error.logged_cause());
        Event::StoreFailed(error.failure())
    }

    /// Checks that the request holds a claim if `step` needs one, and otherwise holds none.
    pub(super) fn assert_ready_for(&self, step: &Step) {
        let holds_claim = self.held.is_some();

        match step {
            Step::Execute | Step::Release => {
                debug_assert!(holds_claim, "only a written claim may be used or released");
            }
            Step::Wait(_) | Step::WaitForUpstream { .. } => {
                debug_assert!(!holds_claim, "a waiting request must hold no claim");
            }
            Step::Claim { .. }
            | Step::Read
            | Step::Renew
            | Step::MarkExpired(_)
            | Step::Probe(_)
            | Step::Resolve(..)
            | Step::ConfirmCancellation(_)
            | Step::Replay(_)
            | Step::Reject(_)
            | Step::Bypass => debug_assert!(!holds_claim, "an unused claim must be released"),
        }
    }

    /// Writes a claim with a new token. `expect` is `Absent` for a new key. Any other precondition
    /// makes the claim a takeover, and `previous` is then the record that it replaces.
    ///
    /// # Errors
    /// Fails without writing if the claim is a takeover and the route is at `max_executions`.
    pub(super) async fn claim(
        &mut self,
        expect: Expect,
        previous: Option<Box<Record>>,
    ) -> Result<Event, Overload> {
        let Operation { context, route, .. } = *self.operation;
        let token = random_token();
        let claim = self.operation.claim_request.to_claim(token, previous);
        let mut guard = Box::new(ClaimGuard::new(context, route, claim));
        let replaces = Replaces::of(expect);

        debug_assert!(
            guard.claim().previous.is_some() == (replaces != Replaces::Nothing),
            "a release must restore exactly the record that its claim replaced"
        );
        debug_assert!(
            replaces != Replaces::Unknown
                || (self.operation.intent == Intent::Execute
                    && route.policy.unknown == OnUnknown::Retry),
            "only a retry with `unknown = \"retry\"` may take over without a probe"
        );

        // A takeover gets its `max_executions` permit before it replaces the record. Otherwise, a
        // takeover that got no permit would have to restore the record. That write would reset the
        // record's age, from which `probe.settle` and the retention are measured.
        if replaces != Replaces::Nothing {
            guard.ensure_permit(context)?;
        }

        if replaces == Replaces::ProbedUnknown {
            self.log_takeover_after_probe();
        }

        self.read_started = BootTime::now();
        let written = guard.write(expect).await;
        let event = written.unwrap_or_else(|error| self.store_failed(&error));

        // `UnsafeClaim` means that a suspension began while the claim was being written. The claim
        // is in the store but must not be used, so it is held for the `Release` step that follows.
        let is_written = matches!(
            event,
            Event::Done | Event::StoreFailed(StoreFailure::UnsafeClaim)
        );
        if is_written {
            self.held = Some(HeldClaim { guard, replaces });
        } else {
            // If the write timed out and may yet be applied, this releases it in the background.
            drop(guard);
            self.held = None;
        }

        self.probe_guard = None;
        Ok(event)
    }

    fn log_takeover_after_probe(&self) {
        let action = match self.operation.intent {
            Intent::Execute => "execute",
            Intent::Cancel => "cancel",
        };

        tracing::info!(
            record_id = %self.id(), route = %self.operation.route.name,
            "probe found that the operation was not executed; the retry will {action} it"
        );
    }

    /// Hands over this request's claim for execution. If that is refused, the claim stays here, and
    /// the state machine's `Release` step ends it.
    pub(super) fn hand_over(&mut self, key_quota: &mut KeyQuota) -> Handover {
        let Some(mut held) = self.held.take() else {
            // Without a claim in the store, nothing may be executed.
            return Handover::Refused(Event::Conflict);
        };

        let refusal = match self.apply_limits(&mut held, key_quota) {
            Ok(kind) => {
                if held.guard.register(kind) {
                    let Operation { context, route, .. } = *self.operation;
                    let observations = context.config.observations(route);
                    observations.record_claim(held.guard.claim(), self.operation.request);

                    let follows_probe = held.replaces == Replaces::ProbedUnknown;
                    return Handover::Ready {
                        guard: held.guard,
                        probed: self.probed.take().filter(|_| follows_probe),
                    };
                }
                // The store had no record of the key, yet another request in this process is still
                // executing it. The store must have lost that request's record.
                Event::Conflict
            }
            Err(limit) => Event::LimitReached(limit),
        };

        self.held = Some(held);
        Handover::Refused(refusal)
    }

    /// Counts the claim towards `max_executions` and, if its key is new, towards
    /// `limits.new_keys_per_caller`. Returns whether it is new or a takeover.
    ///
    /// # Errors
    /// Fails if that exceeds a limit. The limits were tested before the claim was written, but
    /// other requests may have reached them since.
    fn apply_limits(
        &self,
        held: &mut HeldClaim,
        key_quota: &mut KeyQuota,
    ) -> Result<ClaimKind, Overload> {
        held.guard.ensure_permit(self.operation.context)?;

        let quota_before = mem::replace(key_quota, KeyQuota::Exempt);
        let is_new_operation = matches!(held.replaces, Replaces::Nothing | Replaces::Completed);
        if is_new_operation && quota_before == KeyQuota::Due {
            self.count_new_key()?;
        }

        let resolved_by = match held.replaces {
            Replaces::Nothing => return Ok(ClaimKind::New),
            Replaces::Completed => return Ok(ClaimKind::Takeover),
            Replaces::Unknown => ResolvedBy::Retry,
            Replaces::ProbedUnknown => ResolvedBy::Probe,
        };

        // The metric `resolved` counts a takeover too, because that also ends an unknown outcome.
        self.operation.metrics().resolved.inc(resolved_by);
        Ok(ClaimKind::Takeover)
    }

    fn count_new_key(&self) -> Result<(), Overload> {
        let RequestContext { proxy, config, .. } = self.operation.context;
        let caller = self.operation.claim_request.caller;
        let limit = config.settings.new_keys_per_caller;

        if !proxy.new_keys.try_consume(caller, limit, Instant::now()) {
            return Err(Overload::NewKeys);
        }
        Ok(())
    }

    pub(super) async fn release(&mut self) -> Event {
        if let Some(HeldClaim { guard, .. }) = self.held.take() {
            guard.release().await;
        }
        Event::Done
    }

    pub(super) async fn read(&mut self) -> Event {
        self.read_started = BootTime::now();
        let result = self.operation.context.proxy.store.read(self.id()).await;
        self.probe_guard = None;

        match result {
            Ok(current) => Event::Found(current.map(Box::new)),
            Err(error) => {
                tracing::warn!(record_id = %self.id(), %error, "failed to read a record");
                self.store_failed(&error)
            }
        }
    }

    /// If another request in this process holds a claim on the key, asks it to renew that claim
    /// now. The renewal recreates the record if the store has lost it.
    pub(super) async fn renew_local_claim(&self) -> Event {
        let RequestContext { proxy, config, .. } = self.operation.context;

        if let Some(holder) = proxy.in_flight.holder(self.id()) {
            // The holder may have to finish another renewal first, so the wait covers two store
            // commands.
            let max_wait = config.settings.store_timeout * 2;
            holder.renew_now(max_wait).await;
        }

        Event::Done
    }

    /// Registers the request as a waiter or, if it is one already, waits for the record to change.
    ///
    /// The first call returns without waiting. The other request may have finished just before the
    /// registration, so the state machine checks the record again before it asks for a second call.
    pub(super) async fn register_or_wait(
        &mut self,
        timeout: Duration,
        access: &mut AccessLog,
    ) -> Result<Event, ProxyError> {
        let Some(Waiting { waiter, .. }) = &mut self.waiting else {
            return Ok(self.register_waiter());
        };

        let RequestContext { proxy, client, .. } = self.operation.context;
        let _gauge = GaugeGuard::increment(&self.operation.metrics().waiting);
        let wait_started = Instant::now();

        tokio::select! {
            () = waiter.changed(timeout) => {}
            // When memory is low, the request gives up so that its buffered body is freed.
            () = proxy.memory.pressure() => {
                proxy.metrics.limits_reached.inc(Limit::Waiters);
                return Ok(Event::WaitRefused);
            }
            () = client.disconnected() => {
                let started_at = self.operation.claim_request.started_at;
                return Err(ProxyError::ClientDisconnected { started_at });
            }
        }

        access.timings.waited += wait_started.elapsed();
        Ok(Event::Done)
    }

    fn register_waiter(&mut self) -> Event {
        let Some(waiting) = Waiting::try_start(self.operation) else {
            let metrics = &self.operation.context.proxy.metrics;
            metrics.limits_reached.inc(Limit::Waiters);
            return Event::WaitRefused;
        };

        self.waiting = Some(waiting);
        Event::Done
    }

    pub(super) async fn wait_for_upstream(
        &mut self,
        wait: &mut WaitState,
        need: UpstreamNeed,
        max_wait: Duration,
        access: &mut AccessLog,
    ) -> Result<Event, Rejection> {
        // The request must neither count as two waiters, nor hold up the probes of others.
        self.waiting = None;
        self.probe_guard = None;

        let context = self.operation.context;
        let before = mem::replace(wait, WaitState::Blocked);

        match context
            .wait_for_upstream(before, need, max_wait, access)
            .await
        {
            Ok(after) => {
                *wait = after;
                Ok(Event::Done)
            }
            Err(Rejection::UpstreamUnreachable) => Ok(Event::WaitRefused),
            Err(rejection) => Err(rejection),
        }
    }

    pub(super) async fn mark_expired(&mut self, record: &Record) -> Event {
        let write = Write::MarkUnknown(record.with_lease_expired());
        let event = self
            .update(Expect::OutcomeUnknown(record.token), write)
            .await;

        if event == Event::Done {
            let metrics = self.operation.metrics();
            metrics.unknown.inc(UnknownReason::LeaseExpired);
            tracing::warn!(
                record_id = %self.id(), route = %record.route,
                "outcome unknown: the lease expired before an outcome was stored"
            );
        }

        event
    }

    /// Asks the upstream whether the operation of `record` was executed, or waits for another
    /// request that is asking already. Either counts towards the route's `max_executions`.
    pub(super) async fn probe(
        &mut self,
        record: &Record,
        wait: &WaitState,
        access: &mut AccessLog,
    ) -> Event {
        let _permit = match self.operation.context.route_permit() {
            Ok(permit) => permit,
            Err(limit) => return Event::Probed(ProbeOutcome::Overloaded(limit)),
        };

        // If another request's probe has ended since `read_started`, it may have changed the
        // record. No probe is sent then, and the event is `Conflict`.
        let started = Instant::now();
        let ProbeResult {
            event,
            guard,
            address,
        } = probe::probe(self.operation, record, wait, self.read_started).await;
        self.probed = address;
        self.probe_guard = guard;
        access.timings.upstream += started.elapsed();

        event
    }

    pub(super) async fn resolve(&mut self, record: &Record, response: StoredResponse) -> Event {
        let token = resolution_token(Resolver::Probe);
        let mut resolved = record.resolved(token, response);

        let window = self.operation.claim_request.extended_window();
        resolved.retention = window.unwrap_or(record.retention);

        let write = Write::Complete(resolved);
        let event = self
            .update(Expect::OutcomeUnknown(record.token), write)
            .await;

        if event == Event::Done {
            self.operation.metrics().resolved.inc(ResolvedBy::Probe);
            tracing::info!(
                record_id = %self.id(), route = %self.operation.route.name,
                "probe found that the operation was executed; stored the probe's response"
            );
        }

        event
    }

    pub(super) async fn confirm_cancellation(&mut self, record: Record) -> Event {
        self.update(Expect::HeldBy(record.token), Write::Complete(record))
            .await
    }

    /// Writes to another request's record.
    async fn update(&mut self, expect: Expect, write: Write) -> Event {
        let RequestContext { proxy, config, .. } = self.operation.context;
        let timeout = config.settings.store_timeout;

        match swap_with_retry(&proxy.store, self.id(), expect, &write, timeout).await {
            Ok(reply) => match reply.swapped {
                SwapResult::Applied | SwapResult::Recreated => Event::Done,
                SwapResult::Conflict { .. } => Event::Conflict,
            },
            Err(error) => {
                tracing::warn!(record_id = %self.id(), %error, "failed to update a record");
                self.store_failed(&error)
            }
        }
    }

    /// Turns the state machine's `rejection` into the request's error, and gives up the right to
    /// probe. `unknown_for` is how long the outcome had been unknown at the latest read.
    pub(super) fn reject(
        &mut self,
        rejection: Rejection,
        unknown_for: Option<Duration>,
    ) -> ProxyError {
        let probe_guard = self.probe_guard.take();

        // An unknown outcome without a time is that of an unreadable record.
        if let Rejection::StoreUnavailable | Rejection::OutcomeUnknown { since: None } = rejection
            && let cause @ Some(_) = self.store_cause
        {
            return ProxyError::Rejected { rejection, cause };
        }
        let Rejection::OutcomeUnknown { .. } = rejection else {
            return rejection.into();
        };

        // If this request has probed, the outcome is unknown in spite of that. The requests that
        // wait for the probe are told so, and do not repeat it.
        if let Some(probe_guard) = probe_guard {
            probe_guard.finish_inconclusive();
        }

        match self.time_until_settled(unknown_for) {
            Some(remaining) => ProxyError::Settling {
                rejection,
                remaining,
            },
            None => rejection.into(),
        }
    }

    /// Returns how much of `probe.settle` remains, if it had not passed at the latest read.
    fn time_until_settled(&self, unknown_for: Option<Duration>) -> Option<Duration> {
        let settle = self.operation.route.policy.probe()?.settle?;
        let unknown_at_read = unknown_for?;
        if unknown_at_read >= settle {
            return None;
        }

        let unknown_now = unknown_at_read + self.read_started.elapsed();
        Some(settle.saturating_sub(unknown_now))
    }
}

/// The registration of a waiter. Dropping it frees the request's place under all three limits.
struct Waiting<'a> {
    /// Counts this request among the waiters of its key and of the process, and wakes it.
    waiter: Waiter<'a>,
    /// Counts this request among the waiters of its route.
    _permit: RoutePermit,
}

impl<'a> Waiting<'a> {
    /// Returns `None` if the route, the key or the whole process has too many waiters.
    fn try_start(operation: &'a Operation<'a>) -> Option<Self> {
        let RequestContext { proxy, config, .. } = operation.context;
        let route = operation.route;
        let max_total = config.settings.waiters;
        let max_per_key = config.settings.waiters_per_key;

        // Any route may use the first half of `limits.waiters`. After that, a route gets another
        // waiter only if it has fewer waiters than its `max_executions`. This leaves the second
        // half to the routes that have few.
        let max_per_route = if proxy.in_flight.waiters() < max_total / 2 {
            UNLIMITED
        } else {
            route.policy.max_executions
        };

        let permit = proxy
            .waiter_limiter
            .try_acquire(&route.name, max_per_route)?;
        let waiter =
            proxy
                .in_flight
                .add_waiter(operation.claim_request.id, max_per_key, max_total)?;
        Some(Self {
            waiter,
            _permit: permit,
        })
    }
}

#[cfg(test)]
mod tests {
    use oncegate_core::idempotency::State;

    use super::*;
    use crate::proxy::{
        protect::{claim, operation::tests::operation},
        samples::{Fixture, head},
    };

    #[tokio::test]
    async fn request_that_lost_the_claim_neither_executes_nor_changes_it() {
        let fixture = Fixture::new(head()).await;
        let winner = claim::tests::written(&fixture).await;
        let winning_record = winner.claim().record(State::Claimed);

        let operation = operation(&fixture);
        let mut loser = RecordIo::new(&operation, BootTime::now());

        let claimed = loser.claim(Expect::Absent, None).await;
        assert!(matches!(claimed, Ok(Event::Found(Some(_)))));

        let handover = loser.hand_over(&mut KeyQuota::Due);
        assert!(matches!(handover, Handover::Refused(Event::Conflict)));

        assert_eq!(loser.release().await, Event::Done);
        assert_eq!(loser.renew_local_claim().await, Event::Done);
        assert_eq!(loser.mark_expired(&winning_record).await, Event::Conflict);

        let read = loser.read().await;
        assert!(matches!(read, Event::Found(Some(found)) if found.record == winning_record));
    }

    /// A cancellation is never dispatched, so nothing else would keep it from reporting that the
    /// running operation was not executed.
    #[tokio::test]
    async fn claim_is_not_handed_over_while_this_process_executes_its_lost_record() {
        let fixture = Fixture::new(head()).await;
        let _running = claim::tests::registered(&fixture).await;
        claim::tests::lose_record(&fixture).await;

        let operation = Operation {
            intent: Intent::Cancel,
            ..operation(&fixture)
        };
        let mut cancellation = RecordIo::new(&operation, BootTime::now());
        let claimed = cancellation.claim(Expect::Absent, None).await;
        assert_eq!(claimed, Ok(Event::Done));

        let handover = cancellation.hand_over(&mut KeyQuota::Due);
        assert!(matches!(handover, Handover::Refused(Event::Conflict)));
    }
}
