//! The conditions in `outcome` also apply to the responses that a probe gets.

use crate::{
    idempotency::unreadable::{BODY_LIMIT, GZIP, UNREADABLE, gzip, respond},
    support::{
        cancel::{cancel, payment, with_verified_callers},
        client::Req,
        probe::{
            by_method, lose_request, lose_response, not_found, pay, wait_for_checks, with_probe,
        },
        proxy::{Proxy, ProxyBuilder, run_cli},
        report::{failing_kinds, route},
        upstream::{Exchange, Script, Upstream},
    },
};

const ERRORS: &[u8] = br#"{"errors": [{"message": "the database is down"}]}"#;
const MATCH_IN_LOG: &str = "the response matches `json:/errors`";

const BY_STATUS: &str = "unknown = 'probe'\nprobe.path = '/payments/{key}'";
const BY_SEARCH: &str = "probe.results = 'json:/rows'\nprobe.match = { '/key' = '{key}' }";

fn builder(upstream: &Upstream) -> ProxyBuilder {
    Proxy::builder(upstream)
        .defaults("outcome.unknown_if = ['json:/errors', 'header:X-Error']")
        .defaults("outcome.release_if = ['json:/code=Busy']")
        .defaults(BODY_LIMIT)
}

/// Responds to a GET of each target with 200 and its body, and to any other GET with 404.
fn serve(pages: &[(&'static str, &'static [u8])]) -> Script {
    let pages = pages.to_vec();

    by_method(pay, move |exchange| {
        let page = pages
            .iter()
            .find(|(target, _)| *target == exchange.request.target);
        match page {
            Some((_, body)) => exchange.respond(200, &[], body),
            None => not_found(exchange),
        }
    })
}

/// Leaves the outcome of the key `k` unknown.
fn lose(upstream: &Upstream, proxy: &Proxy, loss: fn(&mut Exchange)) {
    upstream.set_script(Script::on_request(loss));
    proxy
        .send(&Req::pay("k"))
        .assert_problem(502, "outcome-unknown", "unknown");
}

#[track_caller]
fn expect_held(proxy: &Proxy) {
    proxy
        .send(&Req::pay("k"))
        .assert_problem(409, "outcome-unknown", "unknown");
}

#[test]
fn failure_inside_a_200_is_not_a_success() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream).defaults(BY_STATUS).start();
    lose(&upstream, &proxy, lose_request);

    // The control gets 404, as it does if the failure is brief.
    for body in [ERRORS, br#"{"code": "Busy"}"#] {
        upstream.set_script(serve(&[("/payments/k", body)]));
        expect_held(&proxy);
    }

    proxy.wait_log_text(MATCH_IN_LOG);
    assert_eq!(proxy.log_count("database is down"), 0);
    assert_eq!(upstream.executions("k"), 0);
}

#[test]
fn unreadable_body_is_inconclusive_but_a_404_with_errors_shows_absence() {
    let upstream = Upstream::payments();
    let proxy = with_probe(builder(&upstream), "0s").start();
    lose(&upstream, &proxy, lose_request);

    for (name, respond) in UNREADABLE {
        upstream.set_script(by_method(pay, respond));

        let retry = proxy.send(&Req::pay("k"));
        assert_eq!(retry.problem_type(), "outcome-unknown", "{name}");
    }

    let compressed_errors = |exchange: &mut Exchange| respond(exchange, Some(GZIP), &gzip(ERRORS));
    upstream.set_script(by_method(pay, compressed_errors));
    expect_held(&proxy);
    proxy.wait_log_text(MATCH_IN_LOG);
    assert_eq!(upstream.executions("k"), 0);

    upstream.set_script(by_method(pay, |exchange| {
        exchange.respond(404, &[], ERRORS)
    }));
    proxy.send(&Req::pay("k")).assert_executed(201);
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn empty_200_or_html_page_is_not_a_success() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("outcome.unknown_if = ['xml:/Envelope/Body/Fault']")
        .defaults(BY_STATUS)
        .start();
    lose(&upstream, &proxy, lose_request);

    // The condition is false in both bodies, and the control gets 404.
    for body in ["", "<html><p>Back soon</p></html>"] {
        upstream.set_script(serve(&[("/payments/k", body.as_bytes())]));
        expect_held(&proxy);
    }

    upstream.set_script(by_method(pay, |exchange| {
        if exchange.request.target == "/payments/k" {
            exchange.respond(200, &[("Content-Type", "text/html")], b"<h1>Back soon</h1>");
        } else {
            not_found(exchange);
        }
    }));
    expect_held(&proxy);

    proxy.wait_log_text("probe.path: the body is empty or an HTML page");
    assert_eq!(upstream.executions("k"), 0);
}

#[test]
fn empty_204_shows_an_execution() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream)
        .defaults(BY_STATUS)
        .defaults("probe.executed = [204]\nprobe.verify = false")
        .start();
    lose(&upstream, &proxy, lose_response);

    upstream.set_script(by_method(pay, |exchange| exchange.respond(204, &[], b"")));
    proxy.send(&Req::pay("k")).assert_replayed(204);
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn empty_200_is_not_a_success_without_conditions_either() {
    let upstream = Upstream::payments();
    let proxy = with_probe(Proxy::builder(&upstream), "0s").start();
    lose(&upstream, &proxy, lose_request);

    for (coding, body) in [
        (None, Vec::new()),
        (None, b"\r\n".to_vec()),
        (Some(GZIP), Vec::new()),
        (Some(GZIP), gzip(b"")),
        (Some(GZIP), gzip(b"null")),
    ] {
        upstream.set_script(by_method(pay, move |exchange| {
            respond(exchange, coding, &body)
        }));
        expect_held(&proxy);
    }
    assert_eq!(upstream.executions("k"), 0);
}

#[test]
fn failure_in_a_header_does_not_show_absence() {
    for (search, status) in [(BY_SEARCH, 200), ("", 404)] {
        let upstream = Upstream::start(by_method(lose_response, move |exchange| {
            exchange.respond(status, &[("X-Error", "1")], br#"{"rows": []}"#);
        }));
        let proxy = with_verified_callers(builder(&upstream))
            .defaults(BY_STATUS)
            .defaults(search)
            .defaults("probe.settle = '0s'\nprobe.verify = false")
            .start();
        proxy
            .send(&payment("k"))
            .assert_problem(502, "outcome-unknown", "unknown");

        for request in [payment("k"), cancel(payment("k"))] {
            proxy
                .send(&request)
                .assert_problem(409, "outcome-unknown", "unknown");
        }
        proxy.wait_log_text("the response matches `header:x-error`");
        assert_eq!(upstream.executions("k"), 1);
    }
}

#[test]
fn failure_in_a_header_of_any_response_is_not_a_success() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream)
        .defaults(BY_STATUS)
        .defaults(BY_SEARCH)
        .defaults("probe.fetch = '/rows/{result:/id}'")
        .start();
    lose(&upstream, &proxy, lose_response);

    for (failing, status) in [
        ("path", 409),
        ("control", 409),
        ("fetch", 409),
        ("none", 200),
    ] {
        upstream.set_script(by_method(pay, move |exchange| {
            let (request, body) = match exchange.request.target.as_str() {
                "/payments/k" => ("path", r#"{"rows": [{"key": "k", "id": 7}]}"#),
                "/rows/7" => ("fetch", "{}"),
                _ => ("control", r#"{"rows": []}"#),
            };
            let header = (request == failing).then_some(("X-Error", "1"));
            exchange.respond(200, header.as_slice(), body.as_bytes());
        }));
        assert_eq!(proxy.send(&Req::pay("k")).status, status, "{failing}");
    }
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn search_that_reports_a_failure_proves_nothing() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream)
        .defaults(BY_STATUS)
        .defaults(BY_SEARCH)
        .defaults("probe.settle = '0s'\nprobe.verify = false")
        .start();
    lose(&upstream, &proxy, lose_response);

    for body in [
        r#"{"errors": [1], "rows": []}"#,
        r#"{"errors": [1], "rows": [{"key": "k"}]}"#,
        r#"{"rows": [{"key": "k", "code": "Busy"}]}"#,
    ] {
        upstream.set_script(serve(&[("/payments/k", body.as_bytes())]));
        expect_held(&proxy);
    }

    upstream.set_script(serve(&[("/payments/k", br#"{"rows": [{"key": "k"}]}"#)]));
    proxy.send(&Req::pay("k")).assert_replayed(200);
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn fetch_that_reports_a_failure_is_not_replayed() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream)
        .defaults(BY_STATUS)
        .defaults(BY_SEARCH)
        .defaults("probe.fetch = '/rows/{result:/id}'")
        .start();
    lose(&upstream, &proxy, lose_response);
    let search = ("/payments/k", &br#"{"rows": [{"key": "k", "id": 7}]}"#[..]);

    for body in [ERRORS, b"{", b""] {
        upstream.set_script(serve(&[search, ("/rows/7", body)]));
        expect_held(&proxy);
    }

    upstream.set_script(serve(&[search, ("/rows/7", b"{}")]));
    proxy.send(&Req::pay("k")).assert_replayed(200);
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn control_that_reports_a_failure_passes_only_for_a_search() {
    let upstream = Upstream::payments();
    let found_or_errors = by_method(pay, |exchange| {
        if exchange.request.target == "/payments/k" {
            exchange.respond(200, &[], br#"{"rows": [{"key": "k"}]}"#);
        } else {
            exchange.respond(200, &[], ERRORS);
        }
    });
    let proxy = builder(&upstream).defaults(BY_STATUS).start();
    lose(&upstream, &proxy, lose_response);

    upstream.set_script(found_or_errors);
    expect_held(&proxy);
    proxy.wait_log_text(&format!("control: {MATCH_IN_LOG}"));
    // The control did not say "executed".
    assert!(failing_kinds(&route(&proxy, "_defaults")).is_empty());

    let search = builder(&upstream).defaults(BY_STATUS).defaults(BY_SEARCH);
    proxy.reload(&search).unwrap();
    proxy.send(&Req::pay("k")).assert_replayed(200);
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn check_and_explain_are_inconclusive_too() {
    let upstream = Upstream::start(serve(&[("/payments/k", ERRORS)]));
    let builder = builder(&upstream).defaults(BY_STATUS);
    let proxy = builder.start();

    proxy.send(&Req::pay("k")).assert_executed(201);
    wait_for_checks(&proxy, "inconclusive", 1);

    let file = builder.file();
    let command = ["explain", "--probe", "-c", file.to_str().unwrap()];
    let request = [
        "POST",
        "/pay",
        "-H",
        "X-API-Key: a",
        "-H",
        "Idempotency-Key: k",
    ];
    let output = run_cli(&[&command[..], &request].concat());

    let text = output.stdout + &output.stderr;
    assert!(
        text.contains("inconclusive") && text.contains(MATCH_IN_LOG),
        "{text}"
    );
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn refusal_in_a_header_does_not_fail_the_control() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(200, &[("X-Error", "denied")], b"{}");
    }));
    let lines = "outcome.unknown_if = ['header:X-Error']\nunknown = 'probe'\n\
                 probe.path = '/pay/{key}'";
    let proxy = Proxy::builder(&upstream).defaults(lines).start();

    let stranger = Req::post("/pay").auth("invented").key("k");
    assert_eq!(proxy.send(&stranger).status, 200);
    proxy
        .send(&stranger)
        .assert_problem(409, "outcome-unknown", "unknown");

    proxy.wait_log_text("probe.path: the response matches");
    proxy.expect_no_problem();
}
