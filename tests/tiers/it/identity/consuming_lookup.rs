//! The log and the report say when a `forward-auth` lookup may have used up what a payment needs.

use super::forward_auth_proxy;
use crate::support::{
    client::Req,
    proxy::Proxy,
    upstream::{Script, Upstream},
};

const CAUSE: &str = "the forward-auth request may have used up a rate limit, a token or a session";
const MODES: [&str; 2] = ["enforce", "shadow"];

/// Starts an API that answers `/STATUS` with that status. Its lookup refuses the token `expired`,
/// and otherwise renews the session.
fn start(mode: &str, cache_ttl: &str) -> (Upstream, Proxy) {
    let api = Upstream::start(Script::on_request(|exchange| {
        if let Ok(status) = exchange.request.target[1..].parse() {
            exchange.execute();
            exchange.respond(status, &[], b"");
        } else if exchange.request.header("authorization") == Some("Bearer expired") {
            exchange.respond(401, &[], b"");
        } else {
            exchange.respond(200, &[("Set-Cookie", "session=new")], br#"{"id":1}"#);
        }
    }));

    let proxy = forward_auth_proxy(
        &api,
        &format!("identity = 'json:/id', cache_ttl = '{cache_ttl}'"),
    )
    .defaults(&format!("mode = '{mode}'"))
    .start();
    (api, proxy)
}

/// Sends a payment that gets `status`, and returns whether its access line blames the lookup.
fn blames_lookup(proxy: &Proxy, token: &str, status: u16) -> bool {
    let logged = || proxy.log_count("oncegate::access");
    let (logged_before, blamed_before) = (logged(), proxy.log_count(CAUSE));

    let payment = Req::post(&format!("/{status}"))
        .auth(token)
        .key(&format!("k{status}"));
    assert_eq!(proxy.send(&payment).status, status);

    proxy.wait_until("the request is logged", || logged() > logged_before);
    proxy.log_count(CAUSE) > blamed_before
}

#[test]
fn refusal_after_an_accepted_lookup_is_listed_and_is_no_problem() {
    for mode in MODES {
        let (api, proxy) = start(mode, "0s");

        for status in [401, 403, 419, 429, 429] {
            assert!(blames_lookup(&proxy, "alice", status), "{mode} {status}");
        }
        for status in [201, 402, 422] {
            assert!(!blames_lookup(&proxy, "alice", status), "{mode} {status}");
        }

        let report = proxy.report(&["--check"]);
        let blamed = "(1 with 401, 1 with 403, 1 with 419, 2 with 429); `GET /me` may have used up";
        for row in [blamed, "(1 with 402, 1 with 422)"] {
            assert!(report.stdout.contains(row), "{report:?}");
        }
        assert_eq!(report.code, 0, "{report:?}");

        let requests = api.requests();
        assert_eq!((requests.len(), api.executions_total()), (16, 8));
        assert!(requests.iter().all(|sent| sent.header("cookie").is_none()));
    }
}

#[test]
fn cached_identity_is_not_blamed() {
    for mode in MODES {
        let (api, proxy) = start(mode, "60s");

        assert!(blames_lookup(&proxy, "alice", 429), "{mode}");
        assert!(!blames_lookup(&proxy, "alice", 429), "{mode}");

        assert_eq!((api.requests().len(), api.executions_total()), (3, 2));
    }
}

#[test]
fn refused_lookup_is_not_blamed() {
    for (mode, executions) in [("enforce", 0), ("shadow", 1)] {
        let (api, proxy) = start(mode, "0s");

        assert!(!blames_lookup(&proxy, "expired", 401), "{mode}");

        assert_eq!(api.executions_total(), executions);
    }
}

#[test]
fn lookup_is_not_blamed_for_a_replay() {
    let (api, proxy) = start("enforce", "0s");
    let storing = proxy.config.clone().defaults("outcome = { store = [419] }");
    proxy.reload(&storing).unwrap();

    assert!(blames_lookup(&proxy, "alice", 419));
    assert!(!blames_lookup(&proxy, "alice", 419));

    assert_eq!((api.requests().len(), api.executions_total()), (3, 1));
}
