//! The task that predicts how enforcement would have handled one request on a shadow route.
//!
//! If the key has no shadow record yet, the prediction is to execute, and the task stores the
//! request's outcome. The same applies if it replaces the record of another operation without a
//! key. Otherwise the existing record determines the prediction.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use oncegate_core::{
    idempotency::{
        Admission, Caller, CancelHeader, Claim, ClaimRequest, Decision, Disposition, Expect,
        Fields, Fingerprint, IdempotencyKey, IdentifiedRequest, Record, Rejection, RequestDetails,
        RequestHead, StoredRecord, SwapResult,
        identity::caller::BodyCredentials,
        policy::MatchBudget,
        protocol::{decide, turns::Turns},
        record::{details::References, reference},
        shadow::{
            self, FirstOutcome, ShadowDecision,
            duplicate::{Doubts, Duplicate},
        },
    },
    routes::{Route, Scan},
};
use tokio::{sync::oneshot, time::Instant};

use super::{
    Forwarded, PendingRequest,
    duplicates::Repeat,
    upload::{KeptBody, ObservedBody},
};
use crate::{
    fault::{Cause, Fault},
    proxy::{
        ConfigSnapshot, Proxy,
        matching::Queue,
        observe::shadow::Unlisted,
        random::random_token,
        reply::problem::cause,
        request::{self, InboundHead},
    },
    runtime::blocking,
    store::StoreError,
    telemetry::timestamp,
};

/// How many times to try each of the two writes: the claim and the outcome.
const MAX_WRITE_TRIES: u32 = 3;

/// All tries to write one claim may take this multiple of `store_timeout` together.
const CLAIM_TIMEOUT_FACTOR: u32 = 4;

/// How often a request that would wait for another operation reads that operation's record.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

enum ClaimResult {
    /// The claim was written, so this task must store the outcome.
    Won,
    /// The key already has this record, which leads to the prediction. The task leaves the record
    /// unchanged, even if enforcement would take it over and the prediction is `Execute`.
    Repeated(ShadowDecision, Box<Record>),
    /// The record belongs to another operation without a key, and leads to this decision.
    OtherOperation(Decision, Box<Record>),
}

pub(super) struct Observer {
    pub(super) proxy: Arc<Proxy>,
    pub(super) route: Arc<Route>,
    pub(super) config: Arc<ConfigSnapshot>,
    pub(super) inbound: Arc<InboundHead>,
    pub(super) request_id: Option<String>,
}

impl Observer {
    /// Observes one request. `request` is an error if its head alone would have been rejected.
    /// `forwarded` completes when the upstream has responded, or forwarding has failed.
    pub(super) async fn run(
        self,
        request: Result<PendingRequest, Rejection>,
        forwarded: oneshot::Receiver<Forwarded>,
    ) {
        let identified = match request {
            Ok(pending) => self.identify(pending).await,
            Err(rejection) => Err(NoClaim::Rejected(rejection)),
        };
        let (parsed, caller, upload_time) = match identified {
            Ok(identified) => identified,
            Err(no_claim) => return self.record_unclaimed(no_claim, forwarded).await,
        };

        let (key, body) = (&parsed.key, &parsed.credentials);
        let (policy, received) = (&self.route.policy, &self.inbound);
        let namespace = &shadow::namespace(&self.config.settings.namespace);
        let hash_key = &self.proxy.hash_key;
        let request =
            IdentifiedRequest::new(policy, received, body, key, &caller, namespace, hash_key);
        let mut claim = self.new_claim(request, parsed.fingerprint, upload_time);

        let observations = self.config.observations(&self.route);
        let observed =
            self.proxy
                .observations
                .prepare(&self.route, key, &claim, caller.is_verified());

        let refusal = match self.claim_in_turn(&mut claim).await {
            Ok(refusal) => refusal,
            Err(fault) => {
                let cause = fault.because("the store is unavailable or is not accepting new keys");
                return observations.record_not_observed(&self.route, cause);
            }
        };

        let repeat = match &refusal {
            Some((prediction, first)) => {
                Box::pin(self.repeat_of(first, prediction, &claim, key, &parsed.body)).await
            }
            None => None,
        };

        // The response can take long, and the body would use the memory budget until then.
        drop(parsed.body);

        let call = self.proxy.observations.calls.start();
        let forwarded = forwarded.await.unwrap_or(Forwarded::DROPPED);
        drop(call);

        if let Some(repeat) = repeat {
            Box::pin(self.record_repeat(repeat, &forwarded)).await;
        }

        let prediction = match refusal {
            None => {
                observations.record_claim(&claim, request);
                self.store_outcome(&claim, forwarded.disposition).await;
                ShadowDecision::Execute
            }
            Some((prediction, _)) => {
                if key.is_request_hash() {
                    observations.record_repeated_hash();
                }
                prediction
            }
        };

        if prediction == ShadowDecision::Execute {
            self.proxy.observations.record_execution(
                &self.config,
                &self.route,
                &observed,
                forwarded.effect,
            );
        }
        observations.record_prediction(&self.route, Some(&claim.id), &prediction, forwarded.status);
    }

    /// Returns `None` unless the request of `claim` repeats the operation of the `first` record.
    async fn repeat_of(
        &self,
        first: &Record,
        prediction: &ShadowDecision,
        claim: &Claim,
        key: &IdempotencyKey,
        body: &KeptBody,
    ) -> Option<Box<Repeat>> {
        let original = match prediction {
            // With `unknown = "retry"`, enforcement would not stop this repeat either.
            ShadowDecision::Execute => FirstOutcome::Unknown,
            ShadowDecision::Replay { .. } | ShadowDecision::Block | ShadowDecision::Reject(_) => {
                prediction.first_outcome()?
            }
        };
        let duplicate = Duplicate {
            route: self.route.name.clone(),
            original_at: first.started_at,
            original,
            at: claim.started_at,
            status: None,
            doubts: Doubts {
                is_keyless: key.is_request_hash(),
                outcome_reads_body: self.route.policy.outcome_reads_body(),
            },
        };

        // Few requests are repeats, so only they have their references read.
        let (route, inbound) = (Arc::clone(&self.route), Arc::clone(&self.inbound));
        let (key, bytes) = (key.clone(), body.bytes.clone());
        let references = blocking::run_parser(bytes.len(), move || {
            let head = request::request_head(&inbound);
            let fields = route.read_fields(&head, &bytes);
            reference::collect(&route.policy.reference, &head, &fields, &key)
        });

        Some(Box::new(Repeat {
            operation: (claim.id, first.token),
            duplicate,
            details: RequestDetails {
                request_id: self.request_id.clone(),
                references: References::Plain(references.await.unwrap_or_default().into()),
                ..RequestDetails::default()
            },
        }))
    }

    async fn record_repeat(&self, mut repeat: Box<Repeat>, forwarded: &Forwarded) {
        repeat.duplicate.status = forwarded.status;
        let stored = if forwarded.was_sent() {
            repeat.store(&self.proxy.store).await
        } else {
            Err(Unlisted::NotSent)
        };

        let observations = self.config.observations(&self.route);
        observations.record_duplicate(&repeat.duplicate, stored.err());
    }

    async fn record_unclaimed(&self, cause: NoClaim, forwarded: oneshot::Receiver<Forwarded>) {
        let observations = self.config.observations(&self.route);
        let headers = &self.inbound.parts.headers;

        match cause {
            // These failures are temporary, and say nothing about the request itself.
            NoClaim::Rejected(Rejection::IdentityUnavailable(failure)) => {
                observations.record_not_observed(&self.route, cause::identity_unavailable(failure));
            }
            NoClaim::Rejected(Rejection::Overloaded(limit)) => {
                observations.record_not_observed(&self.route, cause::overloaded(limit));
            }
            NoClaim::Rejected(rejection) => {
                if rejection == Rejection::KeyMissing {
                    observations.record_key_like_header(headers);
                }

                let status = forwarded.await.unwrap_or(Forwarded::DROPPED).status;
                let prediction = ShadowDecision::Reject(rejection);
                observations.record_prediction(&self.route, None, &prediction, status);
            }
            NoClaim::NoKey => observations.record_without_key(headers),
            NoClaim::NotObserved(reason) => observations.record_not_observed(&self.route, reason),
        }
    }

    /// Claims the shadow record. Where enforcement would wait for another operation without a key,
    /// or replace its record, this does the same. Returns `None` if the claim is written, and
    /// otherwise the prediction and the record that leads to it.
    async fn claim_in_turn(
        &self,
        claim: &mut Claim,
    ) -> Result<Option<(ShadowDecision, Box<Record>)>, Fault> {
        let time_limit = self.config.settings.store_timeout * CLAIM_TIMEOUT_FACTOR;
        let wait_deadline = Instant::now() + self.route.policy.in_flight.wait_timeout();

        let mut turns = Turns::default();
        let mut expect = Expect::Absent;
        loop {
            let result = tokio::time::timeout(time_limit, self.claim_record(claim, expect)).await;
            let (decision, other) = match result.unwrap_or(Err(Fault::StoreSlow))? {
                ClaimResult::Won => return Ok(None),
                ClaimResult::Repeated(prediction, first) => return Ok(Some((prediction, first))),
                ClaimResult::OtherOperation(decision, other) => (decision, other),
            };

            let decision = turns.observe(claim, &other, decision);
            (expect, claim.previous) = match decision {
                Decision::EndWindow(completed) => {
                    (Expect::Completed(completed.token), Some(completed))
                }
                Decision::TakeOver(expect) => (expect, Some(other)),
                Decision::Wait if Instant::now() < wait_deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    (Expect::Absent, None)
                }
                Decision::Wait
                | Decision::Replay(_)
                | Decision::Reject(_)
                | Decision::MarkUnknown
                | Decision::Probe(_) => {
                    return Ok(Some((ShadowDecision::from_decision(&decision), other)));
                }
            };
        }
    }

    /// Writes the claim if `expect` holds. If every try fails, returns the latest fault.
    async fn claim_record(
        &self,
        claim: &mut Claim,
        mut expect: Expect,
    ) -> Result<ClaimResult, Fault> {
        let store = &self.proxy.store;
        let mut fault = None;

        for _ in 0..MAX_WRITE_TRIES {
            let result = store.swap(&claim.id, expect, &claim.acquire()).await;

            match result {
                Ok(SwapResult::Applied | SwapResult::Recreated) => return Ok(ClaimResult::Won),
                Ok(SwapResult::Conflict {
                    current: Some(current),
                }) => return Ok(self.predict_from(claim, current)),
                // The conflicting record has disappeared, so the next try may succeed.
                Ok(SwapResult::Conflict { current: None }) => {
                    (expect, claim.previous) = (Expect::Absent, None);
                }
                // The claim was written, but the store may have lost an earlier record. The request
                // is forwarded in any case, so the claim is kept and gets its outcome.
                Err(StoreError::UnsafeClaim(_)) => return Ok(ClaimResult::Won),
                Err(error) => {
                    tracing::debug!(
                        record_id = %claim.id, %error,
                        "failed to claim a shadow record"
                    );
                    fault = error.logged_cause().fault;
                }
            }
        }

        Err(fault.unwrap_or(Fault::StoreError))
    }

    fn predict_from(&self, claim: &Claim, current: StoredRecord) -> ClaimResult {
        // An earlier try has written this very claim, but the store's reply was lost.
        if current.record.token == claim.token {
            return ClaimResult::Won;
        }

        let decision = decide::on_existing(&self.route.policy, claim, &current);
        if claim.is_other_operation(&current.record) {
            ClaimResult::OtherOperation(decision, Box::new(current.record))
        } else {
            ClaimResult::Repeated(
                ShadowDecision::from_decision(&decision),
                Box::new(current.record),
            )
        }
    }

    /// Stores the outcome in the shadow record. If the store fails, the record stays claimed, and a
    /// retry finds the request still in progress.
    async fn store_outcome(&self, claim: &Claim, disposition: Disposition) {
        let store = &self.proxy.store;
        let write = claim.finish(disposition);

        for _ in 0..MAX_WRITE_TRIES {
            let expect = Expect::HeldBy(claim.token);
            match store.swap(&claim.id, expect, &write).await {
                Ok(_) => return,
                Err(error) => {
                    tracing::debug!(
                        record_id = %claim.id, %error,
                        "failed to store a shadow outcome"
                    );
                }
            }
        }
    }

    /// Also returns how long the body took to arrive.
    async fn identify(
        &self,
        request: PendingRequest,
    ) -> Result<(Parsed, Caller, Duration), NoClaim> {
        let upload_started = Instant::now();

        // If the upload failed or the upstream stopped reading it, there is no fingerprint.
        let Ok(body) = request.body.await else {
            let reason = Cause::no_fault("the request body was not read to its end");
            return Err(NoClaim::NotObserved(reason));
        };
        let upload_time = upload_started.elapsed();

        let parsed = self.parse(request.identity.key, body).await?;

        // An unidentified caller matters only now that the request is known to have a key.
        let unidentified = |cause| {
            let head = request::request_head(&self.inbound);
            if self
                .route
                .forwards_unidentified(&head, CancelHeader::Absent, &parsed.key, &cause)
            {
                NoClaim::NoKey
            } else {
                NoClaim::Rejected(cause)
            }
        };
        let pending_caller = request.identity.caller.map_err(unidentified)?;
        let resolving = pending_caller.resolve(&parsed.credentials);
        let caller = resolving.await.map_err(unidentified)?;

        Ok((parsed, caller, upload_time))
    }

    /// Computes the request's fingerprint. Without a `known_key`, also looks for the key in `body`.
    async fn parse(
        &self,
        known_key: Option<IdempotencyKey>,
        body: ObservedBody,
    ) -> Result<Parsed, NoClaim> {
        let policy = &self.route.policy;

        match body {
            ObservedBody::Hashed(hasher, copy) => {
                let head = request::request_head(&self.inbound);
                Ok(Parsed {
                    // A route that has its key in the body always buffers it.
                    key: known_key.ok_or(NoClaim::NoKey)?,
                    credentials: BodyCredentials::NONE.clone(),
                    fingerprint: hasher.fingerprint(&policy.fingerprint, &head),
                    body: copy.map_or_default(KeptBody::from),
                })
            }
            ObservedBody::Buffered(copy) => {
                let body = KeptBody::from(copy);
                let parsed = self.parse_body(known_key, body.bytes.clone()).await?;
                Ok(Parsed { body, ..parsed })
            }
            ObservedBody::TooLarge => {
                let limit = policy.max_request_body;
                Err(NoClaim::Rejected(Rejection::RequestTooLarge { limit }))
            }
            ObservedBody::MemoryLimit => {
                let reason = "the request body exceeds the memory available to shadow mode \
                     (limits.body_memory)";
                Err(NoClaim::NotObserved(Fault::OutOfMemory.because(reason)))
            }
        }
    }

    async fn parse_body(
        &self,
        known_key: Option<IdempotencyKey>,
        body: Bytes,
    ) -> Result<Parsed, NoClaim> {
        let route = Arc::clone(&self.route);
        let inbound = Arc::clone(&self.inbound);
        let length = body.len();

        let parse = move |budget: MatchBudget| {
            let head = request::request_head(&inbound);
            let scan = route.scan(&head, &body);
            let key = match &known_key {
                Some(key) => Ok(key.clone()),
                None => budget.run(|| key_in_body(&route, &head, &scan.fields))?,
            };

            Some(key.and_then(|key| Parsed::new(&route, &head, key, &scan)))
        };

        let parsed = Queue::Worker.parse_and_match(length, parse).await;
        parsed.unwrap_or(Err(NoClaim::NotObserved(Cause::no_fault(
            "oncegate is shutting down",
        ))))
    }

    fn new_claim(
        &self,
        request: IdentifiedRequest<'_>,
        fingerprint: Fingerprint,
        upload_time: Duration,
    ) -> Claim {
        let route = &self.route;
        let enforced = ClaimRequest {
            upload_time,
            ..ClaimRequest::new(request, fingerprint, route.name.clone(), timestamp::now())
        };
        self.proxy
            .log_parts(&self.config, route, &self.inbound, request, &enforced);

        // A shadow claim is never renewed, so `claim_request` extends its lease to `max_execution`.
        let max_execution = self.config.upstream.settings().max_execution;
        shadow::claim_request(enforced, &route.policy, max_execution).to_claim(random_token(), None)
    }
}

/// Why no shadow claim is attempted.
enum NoClaim {
    /// The body has no key, and the route requires none.
    NoKey,
    /// Enforcement would have rejected the request before its claim.
    Rejected(Rejection),
    NotObserved(Cause),
}

struct Parsed {
    key: IdempotencyKey,
    credentials: BodyCredentials,
    fingerprint: Fingerprint,
    body: KeptBody,
}

impl Parsed {
    fn new(
        route: &Route,
        head: &RequestHead<'_>,
        key: IdempotencyKey,
        scan: &Scan<'_>,
    ) -> Result<Self, NoClaim> {
        let credentials = BodyCredentials::read(&route.policy.scope, &key, &scan.fields);

        Ok(Self {
            credentials: credentials.map_err(|error| NoClaim::Rejected(error.into()))?,
            fingerprint: scan.fingerprint(route, head, &key),
            key,
            body: KeptBody::default(),
        })
    }
}

fn key_in_body(
    route: &Route,
    head: &RequestHead<'_>,
    body: &Fields<'_>,
) -> Result<IdempotencyKey, NoClaim> {
    if let Admission::Shadow(key) = route.admit(head, Some(body)) {
        key.map_err(NoClaim::Rejected)
    } else {
        Err(NoClaim::NoKey)
    }
}
