//! Claims a request's record, or decides how to respond if the record already exists.
//!
//! [`acquire`] performs the store I/O. The decisions come from the pure function `arbitrate`: replay, reject, wait,
//! probe the upstream, or take over.

pub(super) mod missing_record;

use std::{ops::ControlFlow, sync::Arc};

use tokio::time::Instant;

use self::missing_record::ObservedRecord;
use super::{
    ConfigSnapshot, Proxy,
    access_log::AccessLog,
    claim::{self, ClaimGuard},
    context::RequestContext,
    inflight::{ClaimKind, InFlightGuard, state::InFlightState},
    limits::ExecutionPermit,
    probe::{self, ProbeDecision, ProbeTarget},
    protect::key_rotation::LocatedRecord,
};
use crate::{
    failpoint::{self, Defect},
    idempotency::{
        Claim, Decision, Expect, Fallback, IdempotencyKey, Record, Rejection, StoreFailure, StoredRecord,
        StoredResponse, SwapResult, UnknownReason, Write, decide, policy::OnUnknown, rejection::Overload,
        scope::CallerId,
    },
    routes::Route,
    runtime::{boot_time::BootTime, boxed::boxed},
    store::retry::{RetriedSwap, swap_with_retry},
    telemetry::metrics::{Limit, ResolvedBy},
};

/// The result of [`acquire`].
pub(super) enum Acquired {
    /// The request holds the claim and must now be executed.
    Claim(Box<HeldClaim>, ExecutionPermit),
    /// The operation has already completed with this response.
    Replay(StoredResponse),
    Reject(Rejection),
    /// The store is unavailable and the route has `store_down = "bypass"`.
    Bypass,
    /// The client disconnected while waiting for another request. Nothing was claimed.
    ClientDisconnected,
    /// The record ID was derived from a previous encryption key and has no record. The caller must locate the record
    /// again.
    KeyRotated,
}

impl Acquired {
    /// Returns the result recorded on the `claim` span.
    pub(super) fn label(&self) -> &'static str {
        match self {
            Self::Claim(..) => "won",
            Self::Replay(_) => "replay",
            Self::Reject(_) => "rejected",
            Self::Bypass => "bypassed",
            Self::ClientDisconnected => "abandoned",
            Self::KeyRotated => "key_rotated",
        }
    }
}

/// A claim that the store has confirmed.
pub(super) struct HeldClaim {
    pub(super) claim: Claim,
    /// When the claim was sent to the store. The lease cannot have started earlier.
    pub(super) sent_at: BootTime,
    /// Whether an unacknowledged copy of the claim could still be applied after a release.
    pub(super) delayed_write: bool,
    pub(super) in_flight: InFlightGuard,
}

/// Bounds the loop if the store misbehaves. Normally each extra attempt requires a concurrent change to the record.
const MAX_CLAIM_ATTEMPTS: u32 = 32;

/// Probes per request. The second is used if the record changed during the first.
const MAX_PROBES: u32 = 2;

/// How many times one request may make a local execution renew a claim that is missing from the store.
const MAX_FORCED_RENEWALS: u32 = 3;

/// A request that is trying to claim its record, with the state that persists across calls to [`acquire`].
pub(super) struct Claimant<'a> {
    pub(super) context: &'a RequestContext,
    pub(super) route: &'a Route,
    pub(super) key: &'a IdempotencyKey,
    pub(super) caller: CallerId,
    /// Whether the key was already counted towards `limits.new_keys_per_caller`.
    pub(super) new_key_counted: bool,
    pub(super) observed: ObservedRecord,
    pub(super) access: &'a mut AccessLog,
}

/// Tries to claim the record, using a new token for each attempt.
///
/// Limits apply only to new executions. A request over a limit still reads the record, so it can be replayed.
///
/// Rare branches are boxed, here and in the helpers, to keep the per-request future small.
pub(super) async fn acquire(claimant: &mut Claimant<'_>, located: &mut LocatedRecord) -> Acquired {
    let (context, route, key) = (claimant.context, claimant.route, claimant.key);
    let RequestContext { proxy, config, client, .. } = context;
    let policy = &route.policy;
    claimant.observed = std::mem::take(&mut located.observed);
    let wait_deadline = Instant::now() + policy.in_flight.wait_timeout();
    let mut expect = Expect::Absent;
    // The record that the next attempt replaces, if that attempt is a takeover.
    let mut replaced = None;
    let mut waiter_slot = None;
    let mut polls = 0;
    let mut failed_attempts = 0;
    let mut probes = 0;
    let mut forced_renewals = 0;
    let mut probe_guard = None;
    let mut permit = None;
    while failed_attempts < MAX_CLAIM_ATTEMPTS {
        if expect == Expect::Absent {
            replaced = None;
        }
        let claim = located.claim_request.to_claim(claim::random_token(), replaced.clone());
        let sent_at = BootTime::now();
        // Do not claim a key this process is executing, even if the store lost its record.
        let holder = if expect == Expect::Absent { proxy.in_flight.holder(&claim.id) } else { None };
        let may_claim = if holder.is_some() {
            Err(Acquired::Reject(Rejection::InProgress { started_at: claim.started_at }))
        } else if expect == Expect::Absent && located.uses_previous_key(proxy) {
            Err(Acquired::KeyRotated)
        } else {
            claimant
                .exceeded_limit(expect)
                .map_or(Ok(()), |overload| Err(Acquired::Reject(Rejection::Overloaded(overload))))
        };
        let reply = match may_claim {
            Ok(()) => attempt_claim(proxy, config, &claim, expect).await,
            Err(if_absent) => {
                let to_renew = holder.as_deref().filter(|_| forced_renewals < MAX_FORCED_RENEWALS);
                match boxed(|| claimant.read_without_claiming(&claim, to_renew, if_absent)).await {
                    ControlFlow::Continue(found) => found,
                    ControlFlow::Break(Some(acquired)) => return acquired,
                    ControlFlow::Break(None) => {
                        forced_renewals += 1;
                        continue;
                    }
                }
            }
        };
        let replied_at = BootTime::now();
        // Wake requests waiting on our probe only now, when the store reflects its result.
        drop(probe_guard.take());
        let (current, delayed_write) = match reply {
            Ok(RetriedSwap { swapped: SwapResult::Applied | SwapResult::Recreated, delayed_write }) => {
                match claimant.accept_claim(&claim, sent_at, delayed_write, expect, permit.take()).await {
                    Some(acquired) => return acquired,
                    None => {
                        failed_attempts += 1;
                        continue;
                    }
                }
            }
            Ok(RetriedSwap { swapped: SwapResult::Conflict { current }, delayed_write }) => (current, delayed_write),
            Err(failure) => return claimant.on_store_failure(failure),
        };
        claimant.access.age = current.as_ref().map(|current| current.idle);
        let mut decision = decide::arbitrate(policy, &claim, current.as_ref());
        if let Some(execution) = proxy.in_flight.holder(&claim.id) {
            decision = decision.with_local_execution(policy, current.as_ref(), execution.is_persisting());
        }
        match (&decision, &current) {
            (Decision::AlreadyClaimed | Decision::Replay(_) | Decision::Reject(_), _) => {}
            (_, Some(current)) => claimant.observed.set_found(current, sent_at),
            (_, None) => claimant.observed.set_absent(),
        }
        if let (Decision::Probe { holder, unknown_for }, OnUnknown::Probe(plan), Some(current)) =
            (&decision, &policy.unknown, &current)
            && probes < MAX_PROBES
        {
            probes += 1;
            let target = ProbeTarget {
                record_id: claim.id,
                current,
                token: *holder,
                unknown_for: *unknown_for,
                read_started: sent_at,
                read_finished: replied_at,
            };
            let probe_started = Instant::now();
            ProbeDecision { decision, guard: probe_guard } =
                boxed(|| probe::resolve(context, route, plan, key, &target)).await;
            claimant.access.timings.upstream += probe_started.elapsed();
        }
        match decision {
            Decision::AlreadyClaimed => {
                match claimant.accept_claim(&claim, sent_at, delayed_write, expect, permit.take()).await {
                    Some(acquired) => return acquired,
                    None => failed_attempts += 1,
                }
            }
            Decision::Replay(response) => return Acquired::Replay(response),
            Decision::Reject(rejection) => return Acquired::Reject(rejection),
            // The probe reported "not executed", but this process is still running the original request, so it may yet
            // execute.
            Decision::TryClaim(Expect::UnknownFor(..)) if proxy.in_flight.is_executing(&claim.id) => {
                let since = current.map(|current| current.record.started_at);
                return Acquired::Reject(Rejection::OutcomeUnknown { since });
            }
            Decision::TryClaim(next) => {
                failed_attempts += 1;
                expect = next;
                replaced = record_to_restore(expect, current);
                // Get the permit first: an aborted takeover resets the record's age.
                if expect == Expect::Absent {
                    permit = None;
                } else if permit.is_none() {
                    permit = proxy.executions.try_acquire(&route.name, policy.max_executions);
                    if permit.is_none() {
                        return Acquired::Reject(Rejection::Overloaded(Overload::Executions));
                    }
                }
            }
            Decision::MarkUnknown { holder } if failpoint::is_injected(Defect::TakeoverOnHold) => {
                failed_attempts += 1;
                expect = Expect::OutcomeUnknown(holder);
                replaced = record_to_restore(expect, current);
            }
            // `MAX_PROBES` is exhausted because the record changed during each probe.
            Decision::Probe { .. } => {
                let since = current.map(|current| current.record.started_at);
                return Acquired::Reject(Rejection::OutcomeUnknown { since });
            }
            Decision::MarkUnknown { .. } => {
                failed_attempts += 1;
                let Some(current) = current else { continue };
                if let Some(rejection) = boxed(|| mark_lease_expired(context, route, &claim, &current)).await {
                    return Acquired::Reject(rejection);
                }
                expect = Expect::Absent;
            }
            Decision::Wait => {
                expect = Expect::Absent;
                // Return the permit of a failed takeover. A waiting request executes nothing.
                permit = None;
                let started_at = current.map_or(claim.started_at, |current| current.record.started_at);
                let in_progress = Acquired::Reject(Rejection::InProgress { started_at });
                let Some(waiter) = &mut waiter_slot else {
                    let settings = &config.settings;
                    waiter_slot = proxy.in_flight.add_waiter(claim.id, settings.waiters_per_key, settings.waiters);
                    if waiter_slot.is_none() {
                        proxy.metrics.record_limit_reached(Limit::Waiters);
                        return in_progress;
                    }
                    // The execution may have finished before this waiter was registered, so check once more before
                    // waiting.
                    continue;
                };
                let waiting = (Instant::now(), config.route_metrics(route).track_waiter());
                let change = async {
                    tokio::select! {
                        changed = waiter.changed(wait_deadline, polls) => Some(changed),
                        () = client.disconnected() => None,
                    }
                };
                let Some(changed) = Box::pin(change).await else { return Acquired::ClientDisconnected };
                claimant.access.timings.waited += waiting.0.elapsed();
                drop(waiting);
                if !changed {
                    return in_progress;
                }
                polls += 1;
            }
        }
    }
    tracing::error!(
        record_id = %located.claim_request.id,
        "record changed during every claim attempt; rejecting the request with 503"
    );
    Acquired::Reject(Rejection::StoreUnavailable)
}

/// Returns the record to restore if a takeover under `expect` is later released.
///
/// A record that a probe found not executed is not restored, because its outcome is no longer unknown. Any response in
/// the returned record counts against the memory budget until the execution ends.
fn record_to_restore(expect: Expect, current: Option<StoredRecord>) -> Option<Box<Record>> {
    let current = current.filter(|current| expect == Expect::OutcomeUnknown(current.record.token));
    current.map(|current| Box::new(current.record))
}

impl Claimant<'_> {
    /// Applies the route's `store_down` policy. A request that has already seen a record for its key never bypasses the
    /// store.
    pub(super) fn on_store_failure(&self, failure: StoreFailure) -> Acquired {
        let is_known = failure == StoreFailure::NotApplied && self.observed.key_was_used();
        let failure = if is_known { StoreFailure::Indeterminate } else { failure };
        match decide::on_store_failure(&self.route.policy, failure) {
            Fallback::Reject(rejection) => Acquired::Reject(rejection),
            Fallback::Bypass => Acquired::Bypass,
        }
    }

    /// Returns the limit that a new execution would exceed, if any.
    fn exceeded_limit(&self, expect: Expect) -> Option<Overload> {
        let RequestContext { proxy, config, .. } = self.context;
        match expect {
            Expect::Absent if proxy.executions.is_full(&self.route.name, self.route.policy.max_executions) => {
                Some(Overload::Executions)
            }
            Expect::Absent if !self.new_key_counted => {
                let limit = config.settings.new_keys_per_caller;
                (!proxy.new_keys.has_capacity(self.caller, limit, Instant::now())).then_some(Overload::NewKeys)
            }
            Expect::Absent
            | Expect::HeldBy(_)
            | Expect::OutcomeUnknown(_)
            | Expect::UnknownFor(..)
            | Expect::AnyState(_)
            | Expect::Unreadable => None,
        }
    }

    /// Reads the record for a request that must not claim it. Returns:
    ///
    /// - `Continue` with a store failure, or with the existing record in the form of a failed swap.
    /// - `Break(Some(_))` with the final result, normally `if_absent`, if there is no record.
    /// - `Break(None)` if there is no record and `holder` was signalled to recreate it. The caller should retry.
    async fn read_without_claiming(
        &mut self,
        claim: &Claim,
        holder: Option<&InFlightState>,
        if_absent: Acquired,
    ) -> ControlFlow<Option<Acquired>, Result<RetriedSwap, StoreFailure>> {
        let RequestContext { proxy, config, .. } = self.context;
        match (read_record(proxy, claim).await, holder) {
            (Ok(None), Some(holder)) => {
                holder.renew_now(config.settings.store_timeout * 2).await;
                ControlFlow::Break(None)
            }
            (Ok(None), None) => {
                // Check for data loss now. After a key rotation, the next attempt uses another ID and discards this
                // observation.
                let checked = self.observed.check_missing(&*proxy.store, &claim.id).await;
                ControlFlow::Break(Some(checked.map_or_else(Acquired::Reject, |()| if_absent)))
            }
            (Ok(current @ Some(_)), _) => ControlFlow::Continue(Ok(RetriedSwap {
                swapped: SwapResult::Conflict { current },
                delayed_write: false,
            })),
            (Err(failure), _) => ControlFlow::Continue(Err(failure)),
        }
    }

    /// Registers a confirmed claim for execution. Limits are checked again, because many claims can succeed
    /// concurrently, and the claim is released if one is exceeded.
    ///
    /// Releases the claim and returns `None` if this process is already executing the key, which means that the store
    /// lost the record. The caller should retry.
    async fn accept_claim(
        &mut self,
        claim: &Claim,
        sent_at: BootTime,
        delayed_write: bool,
        expect: Expect,
        permit: Option<ExecutionPermit>,
    ) -> Option<Acquired> {
        let RequestContext { proxy, config, .. } = self.context;
        if expect == Expect::Absent
            && self.observed.key_was_used()
            && let Err(rejection) = boxed(|| self.check_missing_record(claim, delayed_write)).await
        {
            return Some(Acquired::Reject(rejection));
        }
        let limit = self.route.policy.max_executions;
        let overload = match permit.or_else(|| proxy.executions.try_acquire(&self.route.name, limit)) {
            None => Overload::Executions,
            Some(permit) => {
                let is_new_key = expect == Expect::Absent && !self.new_key_counted;
                if !is_new_key
                    || proxy.new_keys.try_consume(self.caller, config.settings.new_keys_per_caller, Instant::now())
                {
                    self.new_key_counted = true;
                    let kind = if expect == Expect::Absent { ClaimKind::New } else { ClaimKind::Takeover };
                    let Some(in_flight) = proxy.in_flight.register(claim.id, kind) else {
                        boxed(|| release_claim(proxy, config, claim, delayed_write)).await;
                        return None;
                    };
                    self.count_takeover(expect);
                    let held = HeldClaim { claim: claim.clone(), sent_at, delayed_write, in_flight };
                    return Some(Acquired::Claim(Box::new(held), permit));
                }
                Overload::NewKeys
            }
        };
        boxed(|| release_claim(proxy, config, claim, delayed_write)).await;
        Some(Acquired::Reject(Rejection::Overloaded(overload)))
    }

    /// Checks that a record seen earlier by this request was removed legitimately. Releases the new claim otherwise.
    async fn check_missing_record(&mut self, claim: &Claim, delayed_write: bool) -> Result<(), Rejection> {
        let RequestContext { proxy, config, .. } = self.context;
        // Release the claim if the request is cancelled during the check.
        let guard = ClaimGuard::new(proxy, claim);
        let checked = self.observed.check_missing(&*proxy.store, &claim.id).await;
        guard.disarm();
        if checked.is_err() {
            release_claim(proxy, config, claim, delayed_write).await;
        }
        checked
    }

    /// Counts an unknown outcome that is resolved by executing the operation again.
    fn count_takeover(&self, expect: Expect) {
        let resolver = match expect {
            Expect::OutcomeUnknown(_) => ResolvedBy::Retry,
            // Only takeovers that follow a probe use this condition.
            Expect::UnknownFor(..) => ResolvedBy::Probe,
            Expect::Absent | Expect::HeldBy(_) | Expect::AnyState(_) | Expect::Unreadable => return,
        };
        self.context.config.route_metrics(self.route).record_resolved(resolver);
    }
}

/// Releases an unused claim, restoring the previous record if the claim was a takeover. Continues in the background if
/// the release fails or a delayed write could undo it.
pub(super) async fn release_claim(proxy: &Arc<Proxy>, config: &ConfigSnapshot, claim: &Claim, delayed_write: bool) {
    let guard = ClaimGuard::new(proxy, claim);
    let holder = Expect::HeldBy(claim.token);
    let timeout = config.settings.store_timeout;
    let released = swap_with_retry(&*proxy.store, &claim.id, holder, &claim.release(), timeout).await;
    if released.is_ok() && !delayed_write {
        guard.disarm();
    }
}

async fn read_record(proxy: &Proxy, claim: &Claim) -> Result<Option<StoredRecord>, StoreFailure> {
    proxy.store.read(&claim.id).await.map_err(|error| {
        tracing::warn!(record_id = %claim.id, %error, "failed to read a record");
        match error.failure() {
            StoreFailure::Unreadable => StoreFailure::Unreadable,
            StoreFailure::MemoryLimit => StoreFailure::MemoryLimit,
            // A request that may not claim must not bypass the store either. Indeterminate failures are never bypassed.
            StoreFailure::NotApplied | StoreFailure::ClaimsSuspended | StoreFailure::Indeterminate => {
                StoreFailure::Indeterminate
            }
        }
    })
}

/// Makes one claim attempt, resending the same token after transient errors. The claim is released in the background if
/// the result stays indeterminate or this future is dropped.
async fn attempt_claim(
    proxy: &Arc<Proxy>,
    config: &ConfigSnapshot,
    claim: &Claim,
    expect: Expect,
) -> Result<RetriedSwap, StoreFailure> {
    let guard = ClaimGuard::new(proxy, claim);
    match swap_with_retry(&*proxy.store, &claim.id, expect, &claim.acquire(), config.settings.store_timeout).await {
        Ok(reply) => {
            let is_ours = match &reply.swapped {
                SwapResult::Applied | SwapResult::Recreated => true,
                SwapResult::Conflict { current } => {
                    current.as_ref().is_some_and(|current| current.record.token == claim.token)
                }
            };
            // If the attempt lost but was sent more than once, a delayed copy could still succeed. Leave the guard
            // armed to release it.
            if is_ours || !reply.delayed_write {
                guard.disarm();
            }
            Ok(reply)
        }
        Err(error) => {
            let failure = error.failure();
            match failure {
                StoreFailure::Indeterminate => {
                    tracing::warn!(
                        record_id = %claim.id, %error,
                        "store did not confirm a claim; releasing it in the background"
                    );
                    drop(guard);
                }
                StoreFailure::MemoryLimit => {
                    tracing::debug!(record_id = %claim.id, "stored response exceeds available `limits.body_memory`");
                    guard.disarm();
                }
                StoreFailure::Unreadable => {
                    tracing::warn!(
                        record_id = %claim.id, %error,
                        "cannot claim the key because its existing record is unreadable"
                    );
                    guard.disarm();
                }
                // Debug level only: the store logs the cause once, instead of once per request.
                StoreFailure::NotApplied | StoreFailure::ClaimsSuspended => {
                    tracing::debug!(record_id = %claim.id, %error, "store did not accept a claim");
                    guard.disarm();
                }
            }
            Err(failure)
        }
    }
}

/// Rewrites an expired claim as an unknown outcome. Returns `None` if the record has changed and must be read again.
async fn mark_lease_expired(
    context: &RequestContext,
    route: &Route,
    claim: &Claim,
    expired: &StoredRecord,
) -> Option<Rejection> {
    let RequestContext { proxy, config, .. } = context;
    let record = &expired.record;
    let write = Write::MarkUnknown(record.with_lease_expired());
    let expect = Expect::OutcomeUnknown(record.token);
    let unknown = Rejection::OutcomeUnknown { since: Some(record.started_at) };
    match swap_with_retry(&*proxy.store, &claim.id, expect, &write, config.settings.store_timeout).await {
        Ok(RetriedSwap { swapped: SwapResult::Applied | SwapResult::Recreated, .. }) => {
            config.route_metrics(route).record_unknown(UnknownReason::LeaseExpired);
            tracing::warn!(
                record_id = %claim.id, route = %record.route,
                "outcome unknown: the lease expired before an outcome was stored"
            );
            Some(unknown)
        }
        // A concurrent write, such as a late response, changed the record first.
        Ok(RetriedSwap { swapped: SwapResult::Conflict { .. }, .. }) => None,
        // The lease has expired, so the outcome is unknown whether or not this write succeeded.
        Err(_) => Some(unknown),
    }
}
