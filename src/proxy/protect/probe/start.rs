//! Starts a probe, either with the credentials of a client's request, or for an operator who runs
//! `oncegate explain --probe`. The two differ in how their requests are sent.

use std::sync::Arc;

use http::request::Parts;
use oncegate_core::{idempotency::probe::control::Control, routes::Route};

use super::{
    lookup::Probe,
    proof::{Failure, Proof},
    requester::Requester,
    subject::Subject,
};
use crate::{
    proxy::{ConfigSnapshot, Proxy, random::random_pseudonym, request::InboundHead},
    runtime::memory_budget::MemoryBudget,
    upstream::{
        self, Upstream, UpstreamPermit,
        headers::{self, ClientHop, RequestKind},
    },
};

/// The result of a probe for a client's request.
pub(super) struct Probed {
    pub(super) outcome: Result<Proof, Failure>,
    /// The verdict of the control, if there was one.
    pub(super) control: Option<Control>,
}

/// Runs the probe of `route` with the credentials of `inbound`, for a retry or a check. `permit`
/// counts its requests towards `upstream.max_connections`. A check has none, and is not counted.
pub(super) async fn run_for_client(
    proxy: &Proxy,
    config: &ConfigSnapshot,
    inbound: &InboundHead,
    route: &Arc<Route>,
    subject: Subject,
    permit: Option<&UpstreamPermit>,
) -> Probed {
    let rewrite = &|head| {
        inbound
            .rewrite_for_upstream(proxy, config, head, RequestKind::Protected)
            .ok()
    };
    let requester = Requester {
        upstream: config.probe_upstream(route),
        permit,
        memory: &proxy.memory,
        route,
        head: &inbound.parts,
        rewrite,
        trace: None,
    };
    let mut probe = Probe::new(requester);

    let outcome = probe.run(subject).await;
    Probed {
        outcome,
        control: probe.control(),
    }
}

/// Runs the probe of `route` as if a local client had sent `head` to the host `authority`, and adds
/// lines for the operator to `trace` that describe each step.
///
/// The requests go to `destination`, which is the route's lookup service or else the upstream.
/// Either way, their headers are rewritten with the upstream's settings, `api`.
pub(crate) async fn run_for_operator(
    api: &upstream::Settings,
    destination: &upstream::Settings,
    route: &Route,
    head: &Parts,
    authority: &str,
    subject: Subject,
    trace: &mut Vec<String>,
) -> Result<Proof, Failure> {
    // `trusted` keeps the forwarding headers in `head`, such as `X-Forwarded-For`.
    let via_name = random_pseudonym();
    let hop = ClientHop {
        peer: None,
        trusted: true,
        scheme: "http",
        authority,
        pseudonym: &via_name,
        version: head.version,
    };
    let rewrite = &|head| headers::rewrite_request(head, &hop, RequestKind::Protected, api).ok();

    let unlimited_memory = MemoryBudget::new(u64::MAX);
    let upstream = Upstream::new(destination.clone());
    let requester = Requester {
        upstream: &upstream,
        permit: None,
        memory: &unlimited_memory,
        route,
        head,
        rewrite,
        trace: Some(trace),
    };
    let mut probe = Probe::new(requester);

    probe.run(subject).await
}
