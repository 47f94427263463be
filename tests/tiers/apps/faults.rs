//! A relay in front of an application that injects one fault for certain operations. Other requests
//! that are running at that time suffer from it too.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant, SystemTime},
};

use crate::support::{
    client::{Client, Req, Response},
    http1::Address,
    proxy::Proxy,
    upstream::{Exchange, Request, Script, Upstream},
};

pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(120);

/// An application that reports an error if its database stays locked for 200 ms.
pub(crate) trait App: Send + Sync + 'static {
    fn address(&self) -> Address;

    /// Kills the application with SIGKILL, calls `while_down`, and starts it again. Returns when it
    /// responds.
    fn restart(&self, while_down: impl FnOnce());

    /// Locks the database until the result is dropped.
    fn lock(&self, lock: Lock) -> impl Sized;

    /// Returns the number of the operation that `request` is an attempt of, unless it is other
    /// traffic.
    fn operation(request: &Request) -> Option<usize> {
        request.operation().parse().ok()
    }

    fn is_success(response: &Response) -> bool {
        response.status == 201
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lock {
    Writes,
    ReadsAndWrites,
}

/// Waits until the application responds. `explain` returns the message for a timeout.
pub(crate) fn wait_until_up(address: &Address, explain: impl Fn() -> String) {
    let started = Instant::now();
    while try_send(address, &Req::get("/issues.json").bytes()).is_none() {
        assert!(started.elapsed() < START_TIMEOUT, "{}", explain());
        thread::sleep(Duration::from_millis(100));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    AppKilledBeforeCommit,
    AppKilledAfterCommit,
    DatabaseLocked,
    ResponseDropped,
    /// Without oncegate, this and the next fault only close the connection.
    ProxyKilledBeforeCommit,
    ProxyKilledAfterCommit,
}

pub(crate) fn planned_fault(operation: usize) -> Option<Fault> {
    match operation % 50 {
        0 => Some(Fault::ProxyKilledBeforeCommit),
        10 => Some(Fault::AppKilledBeforeCommit),
        20 => Some(Fault::ProxyKilledAfterCommit),
        30 => Some(Fault::DatabaseLocked),
        40 => Some(Fault::AppKilledAfterCommit),
        5 | 15 | 25 | 35 | 45 => Some(Fault::ResponseDropped),
        _ => None,
    }
}

/// Sends a request on a new connection. Returns `None` unless a complete response arrives.
pub(crate) fn try_send(address: &Address, request: &[u8]) -> Option<Response> {
    let mut client = Client::from_socket(address.connect().ok()?);
    client.send(request);
    client
        .try_response_to("POST")
        .filter(|response| response.complete)
}

pub(crate) struct Faults<A> {
    pub(crate) app: A,
    pub(crate) proxy: Mutex<Option<Proxy>>,
    /// The fault that each operation has had.
    injected: Mutex<BTreeMap<usize, Fault>>,
    /// Held during a fault, so that one does not prevent the effect of another.
    exclusive: Mutex<()>,
}

impl<A: App> Faults<A> {
    pub(crate) fn new(app: A) -> Self {
        Self {
            app,
            proxy: Mutex::default(),
            injected: Mutex::default(),
            exclusive: Mutex::default(),
        }
    }

    pub(crate) fn start_relay(self: &Arc<Self>) -> Upstream {
        // The relay's threads can outlive the test, and must not keep the application running.
        let faults = Arc::downgrade(self);
        Upstream::start(Script::on_request(move |exchange| {
            faults.upgrade().unwrap().relay(exchange)
        }))
    }

    /// Checks that each of the `finished` operations has had its planned fault. An operation that
    /// is held may never have reached the application. Returns the number of faults of each kind.
    pub(crate) fn assert_all_injected(
        &self,
        finished: impl Iterator<Item = usize>,
    ) -> BTreeMap<Fault, usize> {
        let (_finished, injected) = (
            self.exclusive.lock().unwrap(),
            self.injected.lock().unwrap(),
        );
        for operation in finished {
            assert_eq!(
                injected.get(&operation).copied(),
                planned_fault(operation),
                "operation {operation}"
            );
        }
        let mut counts = BTreeMap::new();
        injected
            .values()
            .for_each(|fault| *counts.entry(*fault).or_default() += 1);
        counts
    }

    fn relay(&self, exchange: &mut Exchange) {
        let request = [&exchange.request.head.raw[..], &exchange.request.body.bytes].concat();
        let forward = || try_send(&self.app.address(), &request);
        let operation = A::operation(&exchange.request);
        let pending =
            operation.filter(|operation| !self.injected.lock().unwrap().contains_key(operation));
        let Some((operation, fault)) =
            pending.and_then(|operation| Some((operation, planned_fault(operation)?)))
        else {
            return respond(exchange, forward());
        };
        // Refuse rather than delay the request, so that nothing can take effect after
        // `probe.settle`.
        let Ok(_exclusive) = self.exclusive.try_lock() else {
            return respond(exchange, None);
        };
        if matches!(
            fault,
            Fault::AppKilledAfterCommit | Fault::ResponseDropped | Fault::ProxyKilledAfterCommit
        ) {
            let response = forward();
            if !response.as_ref().is_some_and(A::is_success) {
                return respond(exchange, response);
            }
        }
        self.injected.lock().unwrap().insert(operation, fault);
        match fault {
            Fault::AppKilledBeforeCommit => {
                // The write lock keeps the application from committing, however far it gets.
                let (lock, mut client) = (
                    self.app.lock(Lock::Writes),
                    Client::connect(&self.app.address()),
                );
                client.send(&request);
                thread::sleep(Duration::from_millis(30));
                self.app.restart(|| {
                    drop(lock);
                    exchange.close();
                });
            }
            Fault::AppKilledAfterCommit => self.app.restart(|| exchange.close()),
            Fault::DatabaseLocked => {
                let _lock = self.app.lock(Lock::ReadsAndWrites);
                respond(exchange, forward());
                thread::sleep(Duration::from_secs(2));
            }
            Fault::ResponseDropped => exchange.close(),
            Fault::ProxyKilledBeforeCommit | Fault::ProxyKilledAfterCommit => {
                if let Some(proxy) = &mut *self.proxy.lock().unwrap() {
                    proxy.kill_9();
                    proxy.restart();
                }
                exchange.close();
            }
        }
    }
}

/// Like a load balancer, passes on the application's response with a `Date`, which Puma omits, or
/// responds with 502.
fn respond(exchange: &mut Exchange, response: Option<Response>) {
    let Some(response) = response else {
        return exchange.respond(502, &[], b"");
    };
    let content_type = response.header("Content-Type").unwrap_or("text/plain");
    let date = httpdate::fmt_http_date(SystemTime::now());
    exchange.respond(
        response.status,
        &[("Content-Type", content_type), ("Date", &date)],
        &response.body,
    );
}
