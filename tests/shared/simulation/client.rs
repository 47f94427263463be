//! Simulated clients. They retry each operation across instances, send concurrent duplicates,
//! disconnect early, give up, and reuse keys with other bodies or callers. Every attempt is
//! recorded.

use std::{
    io::Write,
    ops::Range,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use super::{
    deployment::Deployment,
    history::{
        Attempt, AttemptResult, Failure, IdempotencyStatus, Operation, Receipt, ResponseSummary,
        digest,
    },
    pacer::{Pacer, Step},
    plan::{Plan, Scope},
    random::Random,
    upstream::{ATTEMPT_HEADER, request_body},
};
use crate::support::{
    client::{Client, HOST, Response, parallel},
    fault_relay::FaultRelay,
    http1::{Address, Socket},
};

/// The number of regular callers. An equal number of others reuse their keys.
const CALLERS: u64 = 16;
/// With `forward-auth`, all tokens change after this many attempts of the whole run. Some lookups
/// are then answered from the cache, and most retries have a new token.
const ATTEMPTS_PER_TOKEN: u64 = 100;
/// The client timeout while faults are being injected.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// The client timeout after all faults are cleared.
const FINAL_RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The path of the operations whose clients give up. With [`Scope::Token`], its route verifies
/// callers by [`CALLER_HEADER`].
pub(crate) const CANCELLABLE_PATH: &str = "/cancellable-orders";
pub(crate) const CALLER_HEADER: &str = "X-Caller";
/// The lowest key of such an operation.
const FIRST_CANCELLABLE_KEY: u64 = 1 << 50;

/// Runs all operations of `plan` and returns the attempts made.
pub(crate) fn run_workload(plan: &Plan, deployment: &Deployment, pacer: &Pacer) -> Vec<Attempt> {
    let ids = AtomicU64::new(0);
    let per_worker = parallel(plan.workers, |number| {
        let mut worker = Worker::new(
            plan,
            deployment,
            &ids,
            Random::new(plan.seed, &[1, number as u64]),
        );
        loop {
            match pacer.next() {
                Step::Operation(number) => worker.run_operation(number),
                Step::Retry(started_count) => worker.generate_extra_load(started_count),
                Step::Done => break,
            }
        }
        worker.attempts
    });
    per_worker.into_iter().flatten().collect()
}

/// Retries every operation in `attempts` until it has a final response. Call this after clearing
/// all faults.
pub(crate) fn retry_all(
    plan: &Plan,
    deployment: &Deployment,
    attempts: &[Attempt],
    recovered_at: Duration,
) -> Vec<Attempt> {
    let mut operations: Vec<Operation> = attempts.iter().map(|attempt| attempt.operation).collect();
    operations.sort_unstable();
    operations.dedup();
    let ids = AtomicU64::new(
        attempts
            .iter()
            .map(|attempt| attempt.id + 1)
            .max()
            .unwrap_or(0),
    );
    let next = AtomicUsize::new(0);
    let deadline = recovered_at + plan.settle_within() + Duration::from_secs(1);
    let per_worker = parallel(plan.workers, |number| {
        let mut worker = Worker::new(
            plan,
            deployment,
            &ids,
            Random::new(plan.seed, &[2, number as u64]),
        );
        while let Some(&operation) = operations.get(next.fetch_add(1, Ordering::SeqCst)) {
            worker.retry_until_settled(operation, deadline);
        }
        worker.attempts
    });
    per_worker.into_iter().flatten().collect()
}

/// A client that records its attempts.
pub(crate) struct Worker<'a> {
    plan: &'a Plan,
    deployment: &'a Deployment,
    ids: &'a AtomicU64,
    random: Random,
    /// One keep-alive connection per instance.
    connections: Vec<Option<Client>>,
    pub(crate) attempts: Vec<Attempt>,
}

/// An attempt whose response has not been read yet.
pub(crate) struct PendingAttempt {
    id: u64,
    operation: Operation,
    variant: u8,
    proxy: usize,
    is_cancellation: bool,
    sent: Duration,
    client: Result<Client, Failure>,
}

impl<'a> Worker<'a> {
    pub(crate) fn new(
        plan: &'a Plan,
        deployment: &'a Deployment,
        ids: &'a AtomicU64,
        random: Random,
    ) -> Self {
        let connections = (0..plan.proxies).map(|_| None).collect();
        Self {
            plan,
            deployment,
            ids,
            random,
            connections,
            attempts: Vec::new(),
        }
    }

    /// Makes at least three attempts at an operation, each in a randomly chosen way.
    fn run_operation(&mut self, number: u64) {
        self.maybe_give_up(number);

        // Seed by operation, so that the choices do not depend on which worker runs it.
        let mut random = Random::new(self.plan.seed, &[3, number]);
        let operation = nth_operation(number);
        let mut proxy = random.below(self.plan.proxies);
        let attempts = 3 + random.below(3);
        let mut made = 0;
        while made < attempts {
            match random.below(100) {
                0..70 => self.send_and_wait(operation, 0, proxy),
                70..85 => {
                    let other = random.below(self.plan.proxies);
                    self.send_duplicates(operation, [proxy, other]);
                    made += 1;
                }
                85..93 => self.send_and_disconnect(operation, proxy, random.per_mille(300)),
                93..96 if made > 0 => self.send_and_wait(operation, 1, proxy),
                96..99 => {
                    let other_caller = Operation {
                        caller: operation.caller + u32::try_from(CALLERS).unwrap(),
                        ..operation
                    };
                    self.send_and_wait(other_caller, 0, proxy);
                    // This belongs to a different operation, so it is not counted.
                    continue;
                }
                _ => {
                    // Retry an old operation.
                    self.send_and_wait(
                        nth_operation(number.saturating_sub(1 + random.next() % 500)),
                        0,
                        proxy,
                    );
                    continue;
                }
            }
            made += 1;
            thread::sleep(random.duration(&self.pause(random.clone().below(10))));
            if random.per_mille(500) {
                proxy = random.below(self.plan.proxies);
            }
        }
    }

    /// For a share of the numbers, sends a new operation through a relay that delays it, and
    /// cancels the operation directly. The relay lets the request through before, during or after
    /// the cancellation.
    fn maybe_give_up(&mut self, number: u64) {
        let mut random = Random::new(self.plan.seed, &[4, number]);
        if !random.per_mille(self.plan.give_ups_per_mille) {
            return;
        }

        let operation = nth_operation(FIRST_CANCELLABLE_KEY + number);
        let first_proxy = random.below(self.plan.proxies);
        let relay = FaultRelay::start(self.deployment.address(first_proxy));
        relay.stall_requests();
        let first = self.send_through(&relay, operation, first_proxy);

        let proxy = random.below(self.plan.proxies);
        match random.below(3) {
            0 => {
                relay.restore();
                self.finish(first);
                self.cancel_and_wait(operation, proxy);
            }
            1 => {
                relay.restore();
                self.cancel_and_wait(operation, proxy);
                self.finish(first);
            }
            _ => {
                self.cancel_and_wait(operation, proxy);
                relay.restore();
                self.finish(first);
            }
        }

        // The connection through the relay must not be reused.
        self.connections[first_proxy] = None;
        self.cancel_and_wait(operation, random.below(self.plan.proxies));
    }

    fn cancel_and_wait(&mut self, operation: Operation, proxy: usize) {
        let pending = self.send_request(operation, 0, proxy, true, RESPONSE_TIMEOUT);
        self.finish(pending);
    }

    /// Sends the original request of `operation` on a new connection to `relay`.
    fn send_through(
        &mut self,
        relay: &FaultRelay,
        operation: Operation,
        proxy: usize,
    ) -> PendingAttempt {
        self.connections[proxy] = Some(Client::connect(&Address::Tcp(relay.address())));
        self.send(operation, 0, proxy, RESPONSE_TIMEOUT)
    }

    /// Maintains load while the fault injector catches up. Usually retries a recent operation, and
    /// sometimes starts an extra one so that the upstream stays busy.
    fn generate_extra_load(&mut self, started_count: u64) {
        const UNPLANNED: u64 = 1 << 40;
        if self.random.per_mille(100) {
            return self.run_operation(UNPLANNED + self.ids.fetch_add(1, Ordering::SeqCst));
        }
        let back = 1 + self.random.next() % started_count.clamp(1, 200);
        let proxy = self.random.below(self.plan.proxies);
        self.send_and_wait(nth_operation(started_count.saturating_sub(back)), 0, proxy);
        thread::sleep(self.random.duration(&self.pause(1)));
    }

    /// Returns the range of the delay before a retry: long if `roll` is 0, otherwise short.
    fn pause(&self, roll: usize) -> Range<Duration> {
        if roll == 0 {
            Duration::ZERO..self.plan.longest_pause
        } else {
            Duration::ZERO..self.plan.longest_pause / 20
        }
    }

    fn send_and_wait(&mut self, operation: Operation, variant: u8, proxy: usize) {
        let pending = self.send(operation, variant, proxy, RESPONSE_TIMEOUT);
        self.finish(pending);
    }

    /// Sends two identical requests concurrently.
    fn send_duplicates(&mut self, operation: Operation, proxies: [usize; 2]) {
        let [first, second] = proxies.map(|proxy| self.send(operation, 0, proxy, RESPONSE_TIMEOUT));
        self.finish(second);
        self.finish(first);
    }

    /// Sends a request, then closes or resets the connection without reading the response.
    fn send_and_disconnect(&mut self, operation: Operation, proxy: usize, reset: bool) {
        let mut pending = self.send(operation, 0, proxy, RESPONSE_TIMEOUT);
        if let Ok(client) = std::mem::replace(&mut pending.client, Err(Failure::Abandoned)) {
            thread::sleep(Duration::from_micros(self.random.next() % 3000));
            if reset {
                client.reset();
            }
        }
        self.finish(pending);
    }

    fn retry_until_settled(&mut self, operation: Operation, deadline: Duration) {
        let deadline = deadline.max(self.deployment.now() + self.plan.settle_within());
        loop {
            let proxy = self.random.below(self.plan.proxies);
            let pending = self.send(operation, 0, proxy, FINAL_RESPONSE_TIMEOUT);
            self.finish(pending);
            let unsettled = match &self.attempts[self.attempts.len() - 1].result {
                AttemptResult::Failed(_) => true,
                AttemptResult::Response(summary) => {
                    matches!(
                        summary.idempotency_status,
                        IdempotencyStatus::InProgress
                            | IdempotencyStatus::NotExecuted
                            | IdempotencyStatus::Released
                            | IdempotencyStatus::Unrecorded
                    )
                }
            };
            if !unsettled || self.deployment.now() > deadline {
                return;
            }
            thread::sleep(Duration::from_millis(30));
        }
    }

    pub(crate) fn send(
        &mut self,
        operation: Operation,
        variant: u8,
        proxy: usize,
        timeout: Duration,
    ) -> PendingAttempt {
        self.send_request(operation, variant, proxy, false, timeout)
    }

    fn send_request(
        &mut self,
        operation: Operation,
        variant: u8,
        proxy: usize,
        is_cancellation: bool,
        timeout: Duration,
    ) -> PendingAttempt {
        let id = self.ids.fetch_add(1, Ordering::SeqCst);
        let renewals = match self.plan.scope {
            Scope::Token => 0,
            Scope::ForwardAuth => id / ATTEMPTS_PER_TOKEN,
        };
        let request = request(id, operation, variant, proxy, is_cancellation, renewals);
        let sent = self.deployment.now();
        let reused = self.connections[proxy].take();
        let client = match reused {
            Some(client) => Ok(client),
            None => self
                .deployment
                .address(proxy)
                .connect()
                .map(Client::from_socket)
                .map_err(|_| Failure::Refused),
        };
        let client = client.and_then(|mut client| {
            let socket: &mut Socket = client.raw_socket().1;
            socket.set_read_timeout(Some(timeout));
            // A reused connection may have been closed at any time, so the request may or may not
            // have been delivered.
            socket
                .write_all(&request)
                .map(|()| client)
                .map_err(|_| Failure::ConnectionLost)
        });
        PendingAttempt {
            id,
            operation,
            variant,
            proxy,
            is_cancellation,
            sent,
            client,
        }
    }

    pub(crate) fn finish(&mut self, pending: PendingAttempt) {
        let PendingAttempt {
            id,
            operation,
            variant,
            proxy,
            is_cancellation,
            sent,
            client,
        } = pending;
        let started = Instant::now();
        let result = match client {
            Err(failure) => AttemptResult::Failed(failure),
            Ok(mut client) => match client.try_response_to("POST") {
                Some(response) if response.complete => {
                    if response.header("connection") != Some("close") {
                        self.connections[proxy] = Some(client);
                    }
                    let summary = summarize(&response);
                    if summary.idempotency_status == IdempotencyStatus::Executed
                        && summary.problem_type.is_empty()
                    {
                        self.deployment.record_served(sent);
                    }
                    AttemptResult::Response(summary)
                }
                _ if started.elapsed() + Duration::from_millis(100) > RESPONSE_TIMEOUT => {
                    AttemptResult::Failed(Failure::TimedOut)
                }
                _ => AttemptResult::Failed(Failure::ConnectionLost),
            },
        };
        self.attempts.push(Attempt {
            id,
            operation,
            variant,
            proxy,
            is_cancellation,
            sent,
            ended: self.deployment.now(),
            result,
        });
    }
}

fn nth_operation(number: u64) -> Operation {
    Operation {
        caller: u32::try_from(number % CALLERS).unwrap(),
        key: number,
    }
}

fn request(
    id: u64,
    operation: Operation,
    variant: u8,
    proxy: usize,
    is_cancellation: bool,
    renewals: u64,
) -> Vec<u8> {
    let Operation { caller, key } = operation;
    let body = request_body(operation, variant);

    let mut head = if key >= FIRST_CANCELLABLE_KEY {
        format!("POST {CANCELLABLE_PATH} HTTP/1.1\r\n{CALLER_HEADER}: {caller}\r\n")
    } else {
        "POST /orders HTTP/1.1\r\n".to_owned()
    };
    if is_cancellation {
        head.push_str("Idempotency-Cancel: true\r\n");
    }

    format!(
        "{head}Host: {HOST}\r\nAuthorization: Bearer caller-{caller}-{renewals}\r\n\
         Idempotency-Key: \"soak-{key}\"\r\n{ATTEMPT_HEADER}: {id} {proxy} {variant}\r\n\
         Content-Type: text/plain\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .into_bytes()
}

fn summarize(response: &Response) -> ResponseSummary {
    let headers = response
        .head
        .headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()));
    ResponseSummary {
        status: response.status,
        idempotency_status: IdempotencyStatus::parse(response.idempotency_status()),
        problem_type: response.problem_type(),
        replayed: response.is_replay(),
        receipt: parse_receipt(&response.body),
        digest: digest(response.status, headers, &response.body),
    }
}

fn parse_receipt(body: &[u8]) -> Option<Receipt> {
    let text = std::str::from_utf8(body).ok()?;
    let mut words = text.strip_prefix("receipt ")?.split(' ');
    let mut number = || words.next()?.parse::<u64>().ok();
    Some(Receipt {
        serial: number()?,
        operation: Operation {
            caller: u32::try_from(number()?).ok()?,
            key: number()?,
        },
        variant: u8::try_from(number()?).ok()?,
    })
}
