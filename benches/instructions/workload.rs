//! The measured workloads: one kind of request, repeated against one store.

use std::{fmt::Write as _, thread, time::Duration};

use crate::{
    Result, client::Client, format::Format, idle::IdleWaiter, payment, profiler::Profiler,
    upstream::Upstream,
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Store {
    Memory,
    Redis,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// No idempotency key.
    Unprotected,
    /// A new key for each request.
    FirstExecution,
    /// A key with a stored response.
    Replay,
    /// A key whose first request is still in progress.
    Conflict,
    /// The usual payment, with a new key for each request.
    FirstPayment,
    /// The usual payment, with a key that has a stored response.
    ReplayedPayment,
    /// No key, and a large body that this many routes read with `when`.
    Routed { format: Format, routes: usize },
    /// A large body, from which its route reads a new key and this many references.
    Referenced { format: Format, references: usize },
    /// No key, and a small body with a field that each of [`COMPARING_ROUTES`] routes compares.
    Compared(Comparison),
}

/// What the `when` of each route compares a field with.
#[derive(Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Comparison {
    Values,
    Patterns,
}

const COMPARING_ROUTES: usize = 1000;

impl Comparison {
    /// Returns the TOML of the routes. None matches [`BODY`], so every `when` is evaluated, and
    /// each fails only near the end of the value.
    fn routes(self) -> String {
        let route = |number| {
            let test = match self {
                Self::Values => format!("=order-00000001{number:04}"),
                Self::Patterns => format!("~=(?i)(order|refund)-00000001{number:04}"),
            };
            format!(
                "[[route]]\nname = 'op{number}'\npath = '/payments'\n\
                 when = ['json:/reference{test}']\n"
            )
        };
        (0..COMPARING_ROUTES)
            .map(route)
            .collect::<Vec<_>>()
            .concat()
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) store: Store,
    kind: RequestKind,
    /// Whether the proxy reuses its upstream connections, which it does not by default.
    has_reuse: bool,
}

pub(crate) const BATCHES: u32 = 31;

/// The 100-byte body of the small requests.
const BODY: &str = concat!(
    r#"{"amount":1999,"currency":"EUR","reference":"order-000000000001","#,
    r#""note":"one hundred bytes of json"}"#
);
/// The upstream blocks on this path until [`Upstream::release`] is called.
const HELD_PATH: &str = "/held";

/// The proxy reuses upstream connections once one has stayed idle for `upstream.idle_reuse`.
const WARM_UP: Duration = Duration::from_secs(2);

impl Workload {
    fn new(store: Store, kind: RequestKind) -> Self {
        Self {
            store,
            kind,
            has_reuse: false,
        }
    }

    /// Returns the workloads that have a baseline.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let first_payment = Self::new(Store::Redis, RequestKind::FirstPayment);
        let payments = [
            first_payment,
            Self {
                has_reuse: true,
                ..first_payment
            },
            Self::new(Store::Redis, RequestKind::ReplayedPayment),
        ];

        let unprotected = Self::new(Store::Memory, RequestKind::Unprotected);
        let protected = [Store::Memory, Store::Redis].into_iter().flat_map(|store| {
            [
                RequestKind::FirstExecution,
                RequestKind::Replay,
                RequestKind::Conflict,
            ]
            .map(|kind| Self::new(store, kind))
        });
        payments.into_iter().chain([unprotected]).chain(protected)
    }

    pub(crate) fn routed(format: Format, routes: usize) -> Self {
        Self::new(Store::Memory, RequestKind::Routed { format, routes })
    }

    pub(crate) fn referenced(format: Format, references: usize) -> Self {
        Self::new(
            Store::Memory,
            RequestKind::Referenced { format, references },
        )
    }

    pub(crate) fn compared(comparison: Comparison) -> Self {
        Self::new(Store::Memory, RequestKind::Compared(comparison))
    }

    pub(crate) fn is_payment(self) -> bool {
        matches!(
            self.kind,
            RequestKind::FirstPayment | RequestKind::ReplayedPayment
        )
    }

    /// Returns what the upstream answers.
    pub(crate) fn response(self) -> String {
        if self.is_payment() {
            return payment::response();
        }

        format!(
            "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\
             Date: Tue, 01 Dec 2026 00:00:00 GMT\r\nServer: api\r\nContent-Length: 200\r\n\r\n\
             {{\"id\":\"{}\"}}",
            "x".repeat(191)
        )
    }

    fn is_slow(self) -> bool {
        matches!(
            self.kind,
            RequestKind::Routed { .. } | RequestKind::Referenced { .. } | RequestKind::Compared(_)
        )
    }

    /// A batch is much shorter than a second, so most batches contain no periodic work.
    pub(crate) fn batch_requests(self) -> u32 {
        if self.is_slow() { 1 } else { 10 }
    }

    /// Returns `configuration` with the workload's own settings.
    pub(crate) fn configure(self, mut configuration: String) -> String {
        if self.has_reuse {
            configuration = configuration.replace("[upstream]", "[upstream]\nidle_reuse = \"1s\"");
        }
        configuration + &self.routes()
    }

    /// Returns the `[[route]]` sections that the workload needs.
    fn routes(self) -> String {
        match self.kind {
            RequestKind::Routed { format, routes } => format.conditional_routes(routes),
            RequestKind::Referenced { format, references } => {
                format.route_with_references(references)
            }
            RequestKind::Compared(comparison) => comparison.routes(),
            RequestKind::Unprotected
            | RequestKind::FirstExecution
            | RequestKind::Replay
            | RequestKind::Conflict
            | RequestKind::FirstPayment
            | RequestKind::ReplayedPayment => String::new(),
        }
    }

    pub(crate) fn name(self) -> String {
        let kind = match self.kind {
            RequestKind::Unprotected => return "unprotected".to_owned(),
            RequestKind::Routed { format, routes } => {
                return format!("when, {format}, {routes}");
            }
            RequestKind::Referenced { format, references } => {
                return format!("references, {format}, {references}");
            }
            RequestKind::Compared(comparison) => {
                return format!("{comparison}, {COMPARING_ROUTES}");
            }
            RequestKind::FirstPayment if self.has_reuse => return "payment, reuse".to_owned(),
            RequestKind::FirstPayment => return "payment, first execution".to_owned(),
            RequestKind::ReplayedPayment => return "payment, replay".to_owned(),
            RequestKind::FirstExecution => "first execution",
            RequestKind::Replay => "replay",
            RequestKind::Conflict => "conflict",
        };
        let store = match self.store {
            Store::Memory => "memory",
            Store::Redis => "redis",
        };
        format!("{kind}, {store}")
    }

    /// Sends the batches, one request at a time, and checks how many reach the upstream, and on how
    /// many connections.
    pub(crate) fn run(
        self,
        address: &str,
        idle_waiter: IdleWaiter,
        upstream: &Upstream,
        profiler: &mut Profiler,
    ) -> Result<()> {
        let mut client = Client::connect(address, Some(idle_waiter))?;
        let mut other = Client::connect(address, Some(idle_waiter))?;
        let before = upstream.request_count();
        // This number is part of the caller or the key, so that records are new to the shared Redis.
        let run = upstream.address.port();
        let request = |path, key| request(run, path, key);
        match self.kind {
            RequestKind::Unprotected
            | RequestKind::FirstExecution
            | RequestKind::Routed { .. }
            | RequestKind::Referenced { .. }
            | RequestKind::Compared(_) => {
                client.expect(&request("/payments", None), 200, None)?;
            }
            RequestKind::FirstPayment | RequestKind::ReplayedPayment => {
                client.expect(&payment::request(run, 0), 201, None)?;
            }
            RequestKind::Replay => client.expect(&request("/payments", Some(0)), 200, None)?,
            RequestKind::Conflict => {
                other.send(&request(HELD_PATH, Some(0)))?;
                upstream.wait_for(before + 1);
            }
        }

        if self.has_reuse {
            idle_waiter.wait();
            thread::sleep(WARM_UP);
        }

        let after_setup = upstream.request_count();
        let requests = BATCHES * self.batch_requests();
        profiler.start_new_profile()?;
        for number in 1..=requests {
            match self.kind {
                RequestKind::Unprotected | RequestKind::Compared(_) => {
                    client.expect(&request("/payments", None), 200, None)?
                }
                RequestKind::FirstExecution => {
                    client.expect(&request("/payments", Some(number)), 200, Some("executed"))?
                }
                RequestKind::Replay => {
                    client.expect(&request("/payments", Some(0)), 200, Some("replayed"))?
                }
                RequestKind::Conflict => {
                    client.expect(&request(HELD_PATH, Some(0)), 409, Some("in-progress"))?
                }
                RequestKind::FirstPayment => {
                    client.expect(&payment::request(run, number), 201, Some("executed"))?
                }
                RequestKind::ReplayedPayment => {
                    client.expect(&payment::request(run, 0), 201, Some("replayed"))?
                }
                RequestKind::Routed { format, .. } => {
                    client.expect(&format.request(number), 200, None)?
                }
                RequestKind::Referenced { format, .. } => {
                    client.expect(&format.request(number), 200, Some("executed"))?
                }
            }

            if number.is_multiple_of(self.batch_requests()) {
                profiler.start_new_profile()?;
            }
        }

        let expected = match self.kind {
            RequestKind::Unprotected
            | RequestKind::FirstExecution
            | RequestKind::Routed { .. }
            | RequestKind::Referenced { .. }
            | RequestKind::Compared(_)
            | RequestKind::FirstPayment => requests,
            RequestKind::Replay | RequestKind::Conflict | RequestKind::ReplayedPayment => 0,
        };
        let received = upstream.request_count() - after_setup;
        if received != expected {
            return Err(format!(
                "{}: the upstream received {received} requests, expected {expected}",
                self.name()
            )
            .into());
        }

        self.check_connections(upstream, requests)?;
        if self.kind == RequestKind::Conflict {
            upstream.release();
            other.expect_response(200, Some("executed"))?;
        }
        Ok(())
    }

    fn check_connections(self, upstream: &Upstream, requests: u32) -> Result<()> {
        let connections = upstream.connection_count();
        let is_expected = if self.has_reuse {
            // A new connection would distort the count.
            connections * 100 <= requests * 5
        } else {
            connections == upstream.request_count()
        };

        if !is_expected {
            let name = self.name();
            return Err(
                format!("{name}: {connections} connections for {requests} requests").into(),
            );
        }
        Ok(())
    }
}

fn request(caller: u16, path: &str, key: Option<u32>) -> String {
    let mut text = format!(
        "POST {path} HTTP/1.1\r\nHost: api.example.com\r\n\
         Authorization: Bearer 0123456789{caller:06}\r\nContent-Type: application/json\r\n\
         User-Agent: client/1.0\r\nAccept: */*\r\nContent-Length: {}\r\n",
        BODY.len()
    );
    if let Some(key) = key {
        // Writing to a `String` cannot fail.
        let _ = write!(
            text,
            "Idempotency-Key: 8e03978e-40d5-43e8-bc93-{key:012}\r\n"
        );
    }
    text + "\r\n" + BODY
}
