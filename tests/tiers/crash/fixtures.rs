//! Scripted upstreams, proxy configuration and expected responses shared by the crash and panic
//! tests.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::support::{
    backend::Backend,
    client::{Client, Req, Response},
    http1::DEADLINE,
    proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder},
    upstream::{Exchange, Script, Upstream},
};

/// The status code, problem type and `Idempotency-Status` of a response.
pub(crate) type ExpectedResponse = (u16, &'static str, &'static str);

pub(crate) const EXECUTED: ExpectedResponse = (201, "", "executed");
pub(crate) const REPLAYED: ExpectedResponse = (201, "", "replayed");
pub(crate) const UNKNOWN: ExpectedResponse = (409, "outcome-unknown", "unknown");
/// The response to the original request when its execution fails.
pub(crate) const LOST: ExpectedResponse = (502, "outcome-unknown", "unknown");

/// How the upstream handles the first request. Later requests succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UpstreamBehavior {
    /// Executes the request and responds.
    Succeeds,
    /// Executes the request and never responds, so the proxy has to renew its lease.
    Hangs,
    /// Responds with 429 without executing the request.
    Rejects,
    /// Executes the request and closes the connection.
    Disconnects,
}

pub(crate) fn upstream(behavior: UpstreamBehavior) -> Upstream {
    upstream_with_sequence(&[behavior])
}

/// Starts an upstream that applies `behaviors` to its first requests, in order.
pub(crate) fn upstream_with_sequence(behaviors: &[UpstreamBehavior]) -> Upstream {
    let (requests, behaviors) = (AtomicUsize::new(0), behaviors.to_vec());
    Upstream::start(Script::on_request(move |exchange: &mut Exchange<'_>| {
        let Some(behavior) = behaviors.get(requests.fetch_add(1, Ordering::SeqCst)) else {
            return exchange.pay();
        };
        match behavior {
            UpstreamBehavior::Succeeds => exchange.pay(),
            UpstreamBehavior::Hangs => {
                exchange.execute();
                // Block until the proxy closes the connection or is killed.
                exchange.read_to_end();
            }
            UpstreamBehavior::Rejects => exchange.respond(429, &[], b"later"),
            UpstreamBehavior::Disconnects => {
                exchange.execute();
                exchange.close();
            }
        }
    }))
}

/// Starts an upstream that closes the connection on the first POST, after executing it if
/// `executed` is set. Later POSTs succeed, and a GET reports whether the payment exists.
pub(crate) fn upstream_with_probe_endpoint(executed: bool) -> Upstream {
    let posts = AtomicUsize::new(0);
    Upstream::start(Script::on_request(move |exchange: &mut Exchange<'_>| {
        let is_probe = exchange.request.method == "GET";
        match (is_probe, executed || posts.load(Ordering::SeqCst) > 1) {
            (true, true) => exchange.respond(200, &[], b"found"),
            (true, false) => exchange.respond(404, &[], b"no such payment"),
            (false, _) if posts.fetch_add(1, Ordering::SeqCst) > 0 => exchange.pay(),
            (false, _) => {
                if executed {
                    exchange.execute();
                }
                exchange.close();
            }
        }
    }))
}

/// Configures a lease that expires soon after a crash but survives a busy machine. The embedded
/// store can use a longer one, because a restart ends all leases immediately.
pub(crate) fn builder(backend: &Backend, upstream: &Upstream) -> ProxyBuilder {
    let (lease, timeout) = match backend {
        Backend::Memory | Backend::Postgres(_) | Backend::Redis(_) => ("2s", "500ms"),
        Backend::Embedded => ("4s", "1s"),
    };
    let proxy = backend
        .proxy(upstream)
        .defaults(&format!("lease = {lease:?}"));
    proxy.set("store", &format!("timeout = {timeout:?}"))
}

/// Returns the ID of the only claimed record on the route `name`.
pub(crate) fn claimed_record_id(proxy: &Proxy, name: &str) -> String {
    let listed = Req::get(&format!("/records?state=claimed&route={name}"))
        .auth(ADMIN_TOKEN)
        .send(proxy.admin())
        .json();
    let records = listed["records"].as_array().unwrap();
    assert_eq!(records.len(), 1, "{listed}");
    records[0]["id"].as_str().unwrap().to_owned()
}

/// Builds the admin request that releases a record in any state.
pub(crate) fn force_release_request(record_id: &str) -> Req {
    let body = "{\"force\": true, \"reason\": \"it hangs\"}";
    Req::post(&format!("/records/{record_id}/release"))
        .auth(ADMIN_TOKEN)
        .body(body)
}

/// Waits until the process is killed at the failpoint `point`.
#[track_caller]
pub(crate) fn expect_crash(proxy: &mut Proxy, point: &str) {
    let code = proxy.wait_exit(DEADLINE);
    assert_eq!(code, 128 + 9, "at {point}:\n{}", proxy.log_text());
    // In a comma-separated sequence, only the last failpoint crashes.
    let last = point.rsplit(',').next().unwrap();
    let last = last.split(':').next().unwrap();
    assert_eq!(
        proxy.log_count(&format!("failpoint: crashing at {last}")),
        1,
        "{}",
        proxy.log_text()
    );
}

#[track_caller]
pub(crate) fn expect(response: &Response, expected: ExpectedResponse, context: &str) {
    let (status, problem_type, idempotency_status) = response.summary();
    assert_eq!(
        (status, problem_type.as_str(), idempotency_status.as_str()),
        expected,
        "{context}: {response:#?}"
    );
}

/// Retries `request` until it is no longer in progress, that is, until a crashed instance's lease
/// has expired.
pub(crate) fn retry(proxy: &Proxy, request: &Req) -> Response {
    proxy.send_until_not(request, "in-progress")
}

/// Retries `request` until the failpoint `point` leaves it without a response. Every earlier retry
/// must get `expected`.
pub(crate) fn retry_until_unanswered(
    proxy: &Proxy,
    request: &Req,
    expected: ExpectedResponse,
    point: &str,
) {
    proxy.wait_until(&format!("the proxy reaches {point}"), || {
        // The proxy may have crashed since its last response.
        let Ok(socket) = proxy.address().connect() else {
            return true;
        };
        let mut client = Client::from_socket(socket);
        client.send(&request.bytes());

        let Some(response) = client.try_response_to("POST") else {
            return true;
        };
        expect(&response, expected, point);
        false
    });
}

/// Returns the response expected for the retry that follows one that got `expected`.
pub(crate) fn next_expected(expected: ExpectedResponse) -> ExpectedResponse {
    if expected == EXECUTED {
        REPLAYED
    } else {
        expected
    }
}

const FOUND: ExpectedResponse = (200, "", "replayed");
const NOT_STORED: ExpectedResponse = (409, "response-not-stored", "executed");

/// The failpoint, whether the first attempt executed, and the expected response to the retry.
pub(crate) const PROBE_CASES: [(&str, bool, ExpectedResponse); 9] = [
    ("probe-request", true, FOUND),
    ("probe-response", true, FOUND),
    ("probe-response", false, EXECUTED),
    ("before-resolution", true, FOUND),
    ("resolution-sent", true, FOUND),
    ("after-resolution", true, FOUND),
    ("before-takeover", false, EXECUTED),
    ("takeover-sent", false, EXECUTED),
    ("after-takeover", false, EXECUTED),
];

/// The failpoint, whether the operator resolves the record as executed, the expected response to
/// the retry, and the total number of executions. The first attempt always executes, so resolving
/// it as not executed allows a second execution.
pub(crate) const RESOLUTION_CASES: [(&str, bool, ExpectedResponse, usize); 6] = [
    ("before-resolution", false, UNKNOWN, 1),
    ("resolution-sent", false, EXECUTED, 2),
    ("after-resolution", false, EXECUTED, 2),
    ("before-resolution", true, UNKNOWN, 1),
    ("resolution-sent", true, NOT_STORED, 1),
    ("after-resolution", true, NOT_STORED, 1),
];
