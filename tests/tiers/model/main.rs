//! Exhaustive model check of the claim protocol, using stateright.
//!
//! The model has several proxy instances, several client attempts and one record. It runs the real
//! `Acquire` state machine, `RecordSlot::swap`, `finish` and `Claim` writes through every
//! interleaving of lost and delayed store commands, crashes, lease expiry, late and lost responses,
//! timeouts, takeovers, ended windows, cancellations, failovers, upstream outages, operator actions
//! and record expiry. Process pauses need no step of their own, because any step can be delayed.
//!
//! It assumes that a store which loses an acknowledged write reports every later claim as unsafe,
//! and that the upstream executes each request it receives at most once.
//!
//! Run it with `cargo test --package oncegate-model`. Add `-- --nocapture` to see state counts and
//! counterexamples.

mod driver;
mod mutants;
mod properties;
mod scenarios;
mod state;
mod store;
mod verdicts;

use std::{collections::BTreeSet, time::Duration};

use http::StatusCode;
use oncegate_core::idempotency::{
    CallerTag, Claim, ClaimRequest, ClaimToken, Fingerprint, Intent, Outcome, Policy, RecordId,
    RouteName, UnknownReason, WallMillis,
    policy::{InFlight, OnUnknown},
    protocol::acquire::{self, Acquire, ProbeOutcome, UpstreamAccess},
    samples,
};
use stateright::{Model, Property};

use self::{
    mutants::Mutant,
    state::{
        Attempt, Budget, Command, EXPIRED, Event, LEASE, MAX_CLAIMS, OVER_HALF_LEASE, RETENTION,
        Replica, RequestPhase, SETTLE, StoreOp, Suspension, Token, UpstreamState, World,
    },
};

/// A client attempt's request, and the instance that receives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Client {
    instance: u8,
    kind: RequestKind,
    intent: Intent,
}

/// How a request relates to the others that use the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestKind {
    /// The same request from the same caller.
    Retry,
    /// A request with a different fingerprint.
    OtherRequest,
    /// The same request with a different credential for the same subject.
    OtherCredential,
    /// Another operation that differs only in a header. With this kind, no request has a key.
    OtherHeaders,
}

fn has_kind(clients: &[Client], kind: RequestKind) -> bool {
    clients.iter().any(|client| client.kind == kind)
}

/// One configuration of the model.
#[derive(Clone, Debug)]
struct Protocol {
    unknown: OnUnknown,
    clients: Vec<Client>,
    budget: Budget,
    mutant: Option<Mutant>,
    /// Whether attempts on one instance see each other's executions, as in the proxy. Most
    /// scenarios disable this, so that every attempt competes in the store.
    tracks_local_executions: bool,
    /// Indexed by token. The last one only lends its token to an operator's verdict.
    claims: Vec<Claim>,
    policy: Policy,
}

impl Protocol {
    fn new(unknown: OnUnknown, in_flight: InFlight, clients: &[Client], budget: Budget) -> Self {
        let seconds = |age: u8| Duration::from_secs(age.into());
        let policy = Policy {
            unknown: unknown.clone(),
            in_flight,
            lease: seconds(LEASE),
            retention: seconds(RETENTION),
            ..samples::policy()
        };
        let tokens =
            0..=MAX_CLAIMS * u8::try_from(clients.len()).expect("the client count fits in a u8");
        let is_keyless = has_kind(clients, RequestKind::OtherHeaders);
        let claims = tokens
            .map(|token| {
                let kind = store::kind_of(clients, token);
                let request = ClaimRequest {
                    fingerprint: Fingerprint([u8::from(kind == RequestKind::OtherRequest); 32]),
                    caller: CallerTag([u8::from(kind == RequestKind::OtherCredential); 32]),
                    other_headers: is_keyless.then(|| {
                        samples::other_headers(u8::from(kind == RequestKind::OtherHeaders))
                    }),
                    sender: None,
                    id: RecordId([7; 32]),
                    route: RouteName::from("create-payment"),
                    started_at: WallMillis::default(),
                    details: None,
                    lease: policy.lease,
                    retention: policy.retention,
                    window: is_keyless.then_some(policy.retention),
                    upload_time: Duration::ZERO,
                };
                request.to_claim(ClaimToken([token; 16]), None)
            })
            .collect();
        Self {
            unknown,
            clients: clients.to_vec(),
            budget,
            mutant: None,
            tracks_local_executions: false,
            claims,
            policy,
        }
    }

    fn mutated(self, mutant: Mutant) -> Self {
        Self {
            policy: driver::mutate_policy(self.policy, Some(mutant)),
            mutant: Some(mutant),
            ..self
        }
    }

    fn is_keyless(&self) -> bool {
        has_kind(&self.clients, RequestKind::OtherHeaders)
    }

    fn attempts(&self) -> impl Iterator<Item = u8> + use<> {
        0..u8::try_from(self.clients.len()).expect("the client count fits in a u8")
    }

    /// Symmetry reduction: identical attempts are interchangeable, so they arrive in index order.
    fn may_arrive(&self, world: &World, attempt: u8) -> bool {
        let this_client = self.clients[usize::from(attempt)];
        let mut earlier = self
            .clients
            .iter()
            .zip(&world.attempts)
            .take(usize::from(attempt));
        !earlier.any(|(client, other)| *client == this_client && other.phase == RequestPhase::Idle)
    }
}

/// A state transition. A `u8` argument is an attempt index, or an instance index for `Crash`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Arrive(u8),
    /// The store applies a command, and replies if the sender is still waiting.
    Deliver(Command),
    /// A command times out. The store may still apply it later.
    Delay(Command),
    Read(u8),
    ResendClaim(u8),
    GiveUp(u8),
    Send(u8),
    /// A cancellation that holds the claim sends the write that completes it.
    Cancel(u8),
    /// A cancellation's client disconnects while that write is pending.
    Disconnect(u8),
    Reclaim(u8),
    Renew(u8),
    Respond(u8),
    /// The upstream responds with 500, before or after it has executed the request.
    Fail(u8),
    LoseResponse(u8),
    /// The upstream responds with 502, which leaves the outcome unknown.
    BadGateway(u8),
    ProveUnsent(u8),
    /// The upstream responds with 429 and does not execute the request.
    RateLimit(u8),
    ResponseTimeout(u8),
    Wake(u8),
    /// A probe reports that the request was executed.
    ProbeExecuted(u8),
    /// A probe reports that the request has not been executed.
    ProbeNotExecuted(u8),
    /// A probe is inconclusive.
    ProbeFails(u8),
    WaitTimeout(u8),
    /// A wait for the upstream ends with this access.
    EndUpstreamWait(u8, UpstreamAccess),
    /// It ends without, as when time runs out or the client disconnects.
    RefuseUpstreamWait(u8),
    UpstreamGoesDown,
    UpstreamRecovers,
    Crash(u8),
    Suspend(Suspension),
    /// The store loses the writes for whose replication nobody has waited.
    Failover,
    HalfLeaseElapses,
    LeaseExpires,
    RetentionEnds,
    /// An operator confirms that a request with an unknown outcome was not and will not be
    /// executed. This is impossible while an instance is still waiting for the response.
    OperatorInspects,
    OperatorReleases(Token),
    /// An operator finds out whether a request that has failed was executed.
    OperatorChecks {
        executed: bool,
    },
    /// The admin API reads the record to apply that verdict.
    VerdictReads,
    VerdictWrites,
}

impl Model for Protocol {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            record: None,
            tombstones: 0,
            replica: Replica::default(),
            suspension: None,
            is_upstream_down: false,
            attempts: vec![
                Attempt {
                    claim_index: 0,
                    phase: RequestPhase::Idle,
                    machine: Acquire::default(),
                    granted: UpstreamAccess::Up,
                    repeats: None,
                };
                self.clients.len()
            ],
            network: Vec::new(),
            previous: vec![None; self.claims.len()],
            window_enders: 0,
            upstream: vec![UpstreamState::Unsent; self.claims.len()],
            operator: None,
            failed: 0,
            verdict: None,
            period: 0,
            takeovers: [0; 2],
            responses: [None; 2],
            is_reported_cancelled: false,
            budget: self.budget,
            event: Event::Nothing,
        }]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        for attempt in self.attempts() {
            self.attempt_steps(world, attempt, steps);
        }
        self.store_steps(world, steps);
        self.environment_steps(world, steps);
        self.verdict_steps(world, steps);
    }

    fn next_state(&self, last: &World, step: Step) -> Option<World> {
        let mut world = World {
            event: Event::Nothing,
            ..last.clone()
        };
        match step {
            Step::Arrive(attempt) => self.arrive(&mut world, attempt),
            Step::Read(attempt) => self.report(
                &mut world,
                attempt,
                acquire::Event::Found(self.current(last).map(Box::new)),
            ),
            Step::Deliver(command) => {
                world.take(command);
                let result = self.deliver(&mut world, command);
                Self::handle_renewal(&mut world, command, &result);
                let violated = matches!(world.event, Event::Violated(_));
                if command.awaited && !violated {
                    self.handle_reply(&mut world, command, result);
                }
            }
            Step::Delay(command) => {
                world.budget.store_faults -= 1;
                self.delay(&mut world, command);
            }
            Step::ResendClaim(attempt) => self.resend_claim(&mut world, attempt),
            Step::GiveUp(attempt) => self.give_up(&mut world, attempt),
            Step::Send(attempt) => self.send_request(&mut world, attempt),
            Step::Cancel(attempt) => self.send_cancellation(&mut world, attempt),
            Step::Disconnect(attempt) => Self::disconnect(&mut world, attempt),
            Step::Reclaim(attempt) => self.reclaim(&mut world, attempt),
            Step::Renew(attempt) => {
                world.budget.renewals -= 1;
                world.send(Command {
                    token: world.token(attempt),
                    op: StoreOp::Renew { age: 0 },
                    awaited: false,
                });
            }
            Step::Respond(attempt) => {
                if let Some(period) = world.upstream_state(world.token(attempt)).period() {
                    world.set_upstream_state(
                        world.token(attempt),
                        UpstreamState::Executed { period },
                    );
                }
                self.finish(
                    &mut world,
                    attempt,
                    Self::response_outcome(last.token(attempt), StatusCode::CREATED),
                );
            }
            Step::Fail(attempt) => self.fail(&mut world, attempt),
            Step::LoseResponse(attempt) => self.finish(
                &mut world,
                attempt,
                Outcome::Lost(UnknownReason::ResponseLost),
            ),
            Step::BadGateway(attempt) => {
                self.finish(
                    &mut world,
                    attempt,
                    Self::response_outcome(last.token(attempt), StatusCode::BAD_GATEWAY),
                );
            }
            Step::ProveUnsent(attempt) => {
                world.set_upstream_state(world.token(attempt), UpstreamState::Unsent);
                self.finish(&mut world, attempt, Outcome::NotSent);
            }
            Step::RateLimit(attempt) => {
                world.set_upstream_state(world.token(attempt), UpstreamState::Unsent);
                self.finish(
                    &mut world,
                    attempt,
                    Self::response_outcome(last.token(attempt), StatusCode::TOO_MANY_REQUESTS),
                );
            }
            Step::ResponseTimeout(attempt) => self.response_timeout(&mut world, attempt),
            Step::Wake(attempt) => {
                world.budget.wakes -= 1;
                if self.mutant == Some(Mutant::ForgetsItsWait) {
                    self.arrive(&mut world, attempt);
                } else {
                    self.report(&mut world, attempt, acquire::Event::Done);
                }
            }
            Step::ProbeExecuted(attempt) => self.probe_executed(&mut world, attempt),
            Step::ProbeNotExecuted(attempt) => self.probe_not_executed(&mut world, attempt),
            Step::ProbeFails(attempt) => self.report(
                &mut world,
                attempt,
                acquire::Event::Probed(ProbeOutcome::Inconclusive),
            ),
            Step::WaitTimeout(attempt) => self.report_after(
                &mut world,
                attempt,
                acquire::Event::Done,
                self.policy.in_flight.wait_timeout(),
            ),
            Step::EndUpstreamWait(attempt, access) => {
                world.grant(attempt, access);
                self.report(&mut world, attempt, acquire::Event::Done);
            }
            Step::RefuseUpstreamWait(attempt) => {
                self.report(&mut world, attempt, acquire::Event::WaitRefused);
            }
            Step::UpstreamGoesDown => world.begin_outage(),
            Step::UpstreamRecovers => world.is_upstream_down = false,
            Step::Crash(instance) => self.crash(&mut world, instance),
            Step::Suspend(suspension) => {
                world.budget.suspensions -= 1;
                world.suspension = Some(suspension);
                if suspension == Suspension::ThisRecordLost {
                    // After a takeover, the other execution's response may then be stored in place
                    // of the lost one.
                    (world.record, world.responses[usize::from(world.period)]) = (None, None);
                }
            }
            Step::Failover => world.fail_over(),
            Step::HalfLeaseElapses => {
                world.budget.half_leases -= 1;
                world.advance_time(OVER_HALF_LEASE);
            }
            Step::LeaseExpires => {
                world.budget.lease_expiries -= 1;
                world.advance_time(EXPIRED);
            }
            Step::RetentionEnds => {
                world.budget.retentions -= 1;
                world.period += 1;
                world.is_reported_cancelled = false;
                (world.operator, world.tombstones) = (None, 0);
                world.advance_time(RETENTION);
            }
            Step::OperatorInspects => {
                world.budget.operators -= 1;
                world.operator = world.record.map(|slot| slot.token);
                if let Some(token) = world.operator {
                    world.set_upstream_state(token, UpstreamState::Unsent);
                }
            }
            Step::OperatorReleases(token) => {
                world.operator = None;
                self.operator_releases(&mut world, token);
            }
            Step::OperatorChecks { executed } => Self::operator_checks(&mut world, executed),
            Step::VerdictReads => Self::verdict_reads(&mut world),
            Step::VerdictWrites => self.verdict_writes(&mut world),
        }
        world.drop_noop_releases();
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::for_protocol(self)
    }
}

impl Protocol {
    fn attempt_steps(&self, world: &World, attempt: u8, steps: &mut Vec<Step>) {
        let renewable = world.budget.renewals > 0;
        match world.phase(attempt) {
            RequestPhase::Idle if self.may_arrive(world, attempt) => {
                steps.push(Step::Arrive(attempt))
            }
            RequestPhase::ClaimTimedOut { .. } => {
                steps.extend([Step::ResendClaim(attempt), Step::GiveUp(attempt)])
            }
            RequestPhase::Reading => steps.push(Step::Read(attempt)),
            RequestPhase::Waiting => {
                if world.budget.wakes > 0 {
                    steps.push(Step::Wake(attempt));
                }
                if self.mutant != Some(Mutant::WaitsForever) {
                    steps.push(Step::WaitTimeout(attempt));
                }
            }
            RequestPhase::WaitingForUpstream(need) => {
                steps.push(Step::RefuseUpstreamWait(attempt));

                let access = if world.is_upstream_down {
                    UpstreamAccess::Trial
                } else {
                    UpstreamAccess::Resumed
                };
                if access.meets(need) {
                    steps.push(Step::EndUpstreamWait(attempt, access));
                }
            }
            RequestPhase::Probing {
                holder, is_stale, ..
            } => {
                steps.push(Step::ProbeFails(attempt));
                if world.upstream_state(holder).may_have_executed() {
                    steps.push(Step::ProbeExecuted(attempt));
                }
                // An upstream that is or was down may answer 404 for an executed operation.
                if world.is_upstream_down
                    || is_stale
                    || !matches!(world.upstream_state(holder), UpstreamState::Executed { .. })
                {
                    steps.push(Step::ProbeNotExecuted(attempt));
                }
            }
            // A cancellation neither checks nor renews its lease.
            RequestPhase::Claimed { .. } if self.is_cancellation(world.token(attempt)) => {
                steps.push(Step::Cancel(attempt));
            }
            RequestPhase::Finishing
                if self.is_cancellation(world.token(attempt)) && world.budget.disconnects > 0 =>
            {
                steps.push(Step::Disconnect(attempt));
            }
            RequestPhase::Claimed { age } => {
                let is_down = world.upstream_access(attempt) == UpstreamAccess::Down;
                steps.push(if self.may_send(age) && !is_down {
                    Step::Send(attempt)
                } else {
                    Step::Reclaim(attempt)
                });
                if renewable {
                    steps.push(Step::Renew(attempt));
                }
            }
            RequestPhase::Executing { timed_out } => {
                steps.push(Step::LoseResponse(attempt));
                if world.budget.errors > 0 {
                    steps.push(Step::Fail(attempt));
                }
                // The response must be consistent with earlier probe results.
                match world.upstream_state(world.token(attempt)) {
                    UpstreamState::Unsent => {}
                    UpstreamState::Executed { .. } => {
                        steps.extend([Step::Respond(attempt), Step::BadGateway(attempt)])
                    }
                    UpstreamState::Sent { .. } => {
                        steps.extend([Step::Respond(attempt), Step::BadGateway(attempt)]);
                        steps.extend([Step::ProveUnsent(attempt), Step::RateLimit(attempt)]);
                    }
                }
                if !timed_out && world.budget.response_timeouts > 0 {
                    steps.push(Step::ResponseTimeout(attempt));
                }
                if renewable {
                    steps.push(Step::Renew(attempt));
                }
            }
            RequestPhase::Idle
            | RequestPhase::Claiming { .. }
            | RequestPhase::MarkingUnknown
            | RequestPhase::Resolving
            | RequestPhase::Finishing
            | RequestPhase::Done => {}
        }
    }

    fn store_steps(&self, world: &World, steps: &mut Vec<Step>) {
        let mut before = None;
        for &command in &world.network {
            if before.replace(command) == Some(command) {
                continue;
            }
            steps.push(Step::Deliver(command));
            if command.awaited && world.budget.store_faults > 0 {
                steps.push(Step::Delay(command));
            }
        }
    }

    fn environment_steps(&self, world: &World, steps: &mut Vec<Step>) {
        let time_matters = world.record.is_some() || !world.network.is_empty();
        if time_matters && world.budget.half_leases > 0 {
            steps.push(Step::HalfLeaseElapses);
        }
        if time_matters && world.budget.lease_expiries > 0 {
            steps.push(Step::LeaseExpires);
        }
        if world.record.is_some() && world.budget.retentions > 0 {
            steps.push(Step::RetentionEnds);
        }
        if world.record.is_some() && world.budget.suspensions > 0 {
            steps.extend(
                [Suspension::OtherRecordLost, Suspension::ThisRecordLost].map(Step::Suspend),
            );
        }
        if world.budget.failovers > 0 && world.is_replica_behind() {
            steps.push(Step::Failover);
        }
        if world.is_upstream_down {
            steps.push(Step::UpstreamRecovers);
        } else if world.budget.outages > 0 {
            steps.push(Step::UpstreamGoesDown);
        }
        if world.budget.crashes > 0 {
            let instances: BTreeSet<u8> = self
                .attempts()
                .filter(|attempt| Self::is_active(world, *attempt))
                .map(|attempt| self.instance_of(attempt))
                .collect();
            steps.extend(instances.into_iter().map(Step::Crash));
        }
        if let Some(token) = world.operator {
            steps.push(Step::OperatorReleases(token));
        } else if world.budget.operators > 0
            && let Some(current) = self.current(world)
            && current.is_outcome_unknown()
            && self.may_be_proved_unsent(world, current.record.token.0[0])
        {
            steps.push(Step::OperatorInspects);
        }
    }

    fn instance_of(&self, attempt: u8) -> u8 {
        self.clients[usize::from(attempt)].instance
    }

    /// Returns whether the request of `token` can still turn out not to have executed: no response
    /// has arrived, and no instance is waiting for one.
    fn may_be_proved_unsent(&self, world: &World, token: Token) -> bool {
        let attempt = token / MAX_CLAIMS;
        let is_executing = matches!(world.phase(attempt), RequestPhase::Executing { .. })
            && world.token(attempt) == token;
        let has_response = world
            .network
            .iter()
            .any(|other| other.token == token && other.op == StoreOp::Complete);
        !is_executing && !has_response
    }

    fn is_active(world: &World, attempt: u8) -> bool {
        !matches!(
            world.phase(attempt),
            RequestPhase::Idle | RequestPhase::Done
        )
    }

    /// Ends all attempts on `instance`. Its store commands may still be applied, and its requests
    /// may still execute.
    fn crash(&self, world: &mut World, instance: u8) {
        world.budget.crashes -= 1;
        for attempt in self
            .attempts()
            .filter(|attempt| self.instance_of(*attempt) == instance)
        {
            if Self::is_active(world, attempt) {
                if matches!(world.phase(attempt), RequestPhase::Executing { .. }) {
                    world.event = Event::CrashedInFlight;
                }
                world.set_phase(attempt, RequestPhase::Done);
            }
        }
        for command in &mut world.network {
            if self.instance_of(command.token / MAX_CLAIMS) == instance {
                command.awaited = false;
            }
        }
        world.network.sort_unstable();
    }
}
