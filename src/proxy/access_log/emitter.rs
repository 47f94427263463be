//! Turns a request's [`AccessLog`] into its log line, metrics, recent answer and server span.
//!
//! Idempotency keys, credentials, queries and bodies are never logged. A path can contain secrets
//! too, so unless `log.path` is set, the line has the route's template, such as `/orders/{id}`.

use std::{net::IpAddr, sync::Arc, time::Duration};

use http::{Method, Request, StatusCode};
use tokio::time::Instant;

use super::AccessLog;
use crate::{
    answer::{Answer, IdempotencyStatus},
    fault::Cause,
    proxy::{Proxy, request::client},
    telemetry::{metrics::RouteMetrics, timestamp},
    upstream::LastAddress,
};

const TARGET: &str = "oncegate::access";

/// A longer path is cut to this many characters.
const MAX_PATH_LENGTH: usize = 1024;

/// Adds what the server knows about a request to its [`AccessLog`], and emits both on drop: after
/// the last response byte, or when the client disconnects.
pub(crate) struct Emitter {
    pub(crate) access: AccessLog,
    started: Instant,
    method: Method,
    /// The start of the request's path, if `log.path` is set.
    path: Option<Box<str>>,
    /// The client's address. It is `None` if the access log is off, or if the request came over a
    /// Unix socket and no header gives the address.
    client: Option<IpAddr>,
    unrouted_metrics: Arc<RouteMetrics>,
    /// The response status, once the response head is ready.
    status: Option<StatusCode>,
    /// Whether the client had closed its side before the response began.
    pub(crate) client_closed: bool,
    /// Response body bytes sent so far.
    pub(crate) bytes: u64,
}

impl Emitter {
    pub(crate) fn new<B>(request: &Request<B>, proxy: &Proxy, peer: Option<IpAddr>) -> Self {
        let settings = &proxy.config.load().settings;
        let path = || format!("{:.MAX_PATH_LENGTH$}", request.uri().path()).into();
        let is_trusted_proxy = |address| settings.trusts(address);
        let client = || client::find_address(peer, request.headers(), is_trusted_proxy);

        Self {
            access: AccessLog::default(),
            started: Instant::now(),
            method: request.method().clone(),
            path: settings.log_path.then(path),
            client: Self::is_enabled().then(client).flatten(),
            unrouted_metrics: Arc::clone(&proxy.unrouted_metrics),
            status: None,
            client_closed: false,
            bytes: 0,
        }
    }

    /// Returns whether the log level lets the line be written.
    pub(crate) fn is_enabled() -> bool {
        tracing::enabled!(target: TARGET, tracing::Level::INFO)
    }

    /// Returns whether the idempotency rules produced the response, as opposed to forwarding the
    /// request unchanged.
    pub(crate) fn is_protected(&self) -> bool {
        let status = self.access.idempotency_status;
        status.is_some_and(|status| status != IdempotencyStatus::Unprotected)
    }

    /// Counts the request's outcome and overhead, just before the response head is sent.
    pub(crate) fn record_response(&mut self, status: StatusCode) {
        self.status = Some(status);
        self.record_answer(&self.answer(), self.started.elapsed());
    }

    pub(crate) fn has_response(&self) -> bool {
        self.status.is_some()
    }

    /// The overhead is the part of `elapsed` that oncegate and its store have added.
    fn record_answer(&self, answer: &Answer, elapsed: Duration) {
        let overhead = elapsed.saturating_sub(self.access.timings.external());
        self.metrics().record_answer(answer, overhead);
    }

    fn metrics(&self) -> &RouteMetrics {
        let of_route = self.access.route_metrics.as_ref();
        of_route.unwrap_or(&self.unrouted_metrics)
    }

    fn answer(&self) -> Answer {
        let access = &self.access;
        if self.status.is_none() || access.is_abandoned {
            return Answer {
                client_closed: self.client_closed,
                ..Answer::default()
            };
        }

        let outcome = match access.idempotency_status {
            Some(header) => header,
            None if access.problem.is_some() && !access.is_passed_through => {
                IdempotencyStatus::NotExecuted
            }
            None => IdempotencyStatus::Unprotected,
        };
        Answer {
            status: self.status,
            outcome: Some(outcome),
            problem: access.problem,
            cause: access.cause,
            client_closed: self.client_closed,
            is_protected: self.is_protected(),
            repeat: access.is_refused_repeat || outcome == IdempotencyStatus::Replayed,
            has_no_caller: access.has_no_caller,
        }
    }

    fn write(&self, answer: &Answer, total: Duration) {
        let (access, route) = (&self.access, self.access.route.as_deref());
        tracing::info!(
            target: TARGET,
            client = self.client.map(tracing::field::display),
            method = %self.method,
            route = route.map_or("-", |route| &*route.name.0),
            path = self.path.as_deref().or_else(|| route?.template()),
            status = answer.status.map(|status| status.as_u16()),
            outcome = answer.logged_outcome(),
            problem = answer.logged_problem(),
            cause = answer.cause.map(Cause::text).as_deref(),
            cancellation = access.is_cancellation.then_some(true),
            age_seconds = access.age.map(seconds),
            record_id = access.record_id.map(tracing::field::display),
            upstream = access.upstream.as_ref().and_then(LastAddress::get).as_deref(),
            duration_ms = millis(total),
            upstream_ms = millis_unless_zero(access.timings.upstream),
            store_ms = millis_unless_zero(access.timings.store),
            waited_ms = millis_unless_zero(access.timings.waited),
            request_bytes = access.request_bytes,
            bytes = self.bytes,
            client_closed = self.client_closed.then_some(true),
            trace_id = access.trace_id().map(tracing::field::display),
            request_id = access.client_ids.request_id,
            "request"
        );
    }
}

impl Drop for Emitter {
    fn drop(&mut self) {
        let total = self.started.elapsed();
        let answer = self.answer();

        // If the client has disconnected before `record_response`, the request is not counted yet.
        if !self.has_response() {
            self.record_answer(&answer, total);
        }
        self.metrics().record_duration(&answer, total);

        if let Some(recent_answers) = &self.access.recent_answers {
            recent_answers.add(answer, timestamp::now());
        }

        self.write(&answer, total);
        self.access.span.end(&answer, self.access.record_id);
    }
}

fn seconds(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e3).round() / 1e3
}

fn millis(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

fn millis_unless_zero(duration: Duration) -> Option<f64> {
    (!duration.is_zero()).then(|| millis(duration))
}
