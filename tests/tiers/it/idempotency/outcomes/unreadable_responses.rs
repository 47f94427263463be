//! A match in `outcome.release_if` releases nothing while a field in `outcome.unknown_if` cannot be
//! read.

use crate::{
    idempotency::unreadable::{BODY_LIMIT, GZIP, UNREADABLE, gzip, respond},
    support::{
        client::Req,
        proxy::Proxy,
        shadow::{PAY, send_and_count},
        upstream::{Exchange, Script, Upstream},
    },
};

const RELEASE_BY_HEADER: &str = "outcome.release_if = ['header:X-Busy=1']
outcome.unknown_if = ['json:/code=Internal']";

fn execute_and(respond: impl Fn(&mut Exchange) + Send + Sync + 'static) -> Script {
    Script::on_request(move |exchange| {
        exchange.execute();
        respond(exchange);
    })
}

#[test]
fn repeated_element_leaves_the_outcome_unknown() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("outcome.release_if = ['xml:/R/Ack=Failure']")
        .defaults("outcome.unknown_if = ['xml:/R/Error/Code=Internal']")
        .start();

    for (codes, status, executions) in [
        (&["Invalid"][..], "released", 2),
        (&["Internal"], "unknown", 1),
        (&["Invalid", "Internal"], "unknown", 1),
    ] {
        let error = |code| format!("<Error><Code>{code}</Code></Error>");
        let errors: String = codes.iter().map(error).collect();
        let body = format!("<R><Ack>Failure</Ack>{errors}</R>");
        upstream.set_script(execute_and(move |exchange| {
            exchange.respond(200, &[], body.as_bytes());
        }));

        let key = codes.join("-");
        proxy.send(&Req::pay(&key)).assert_marked(200, status);
        proxy.send(&Req::pay(&key));
        assert_eq!(upstream.executions(&key), executions, "{key}");
    }
}

#[test]
fn array_of_errors_leaves_the_outcome_unknown() {
    let upstream = Upstream::start(execute_and(|exchange| {
        let body = r#"{"ack": "Failure", "error": [{"code": "Invalid"}, {"code": "Internal"}]}"#;
        exchange.respond(200, &[], body.as_bytes());
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("outcome.release_if = ['json:/ack=Failure']")
        .defaults("outcome.unknown_if = ['json:/error/code=Internal']")
        .start();

    proxy.send(&Req::pay("k")).assert_marked(200, "unknown");

    let retry = proxy.send(&Req::pay("k"));
    retry.assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn header_releases_only_with_a_readable_body() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults(RELEASE_BY_HEADER)
        .defaults(BODY_LIMIT)
        .start();

    for (key, respond) in UNREADABLE {
        upstream.set_script(execute_and(respond));

        let first = proxy.send(&Req::pay(key));
        assert_eq!(first.idempotency_status(), "unknown", "{key}");

        let retry = proxy.send(&Req::pay(key));
        retry.assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(upstream.executions(key), 1, "{key}");
    }

    for (key, header, body) in [
        ("empty", None, Vec::new()),
        ("json", None, br#"{"code": "Busy"}"#.to_vec()),
        ("compressed", Some(GZIP), gzip(br#"{"code": "Busy"}"#)),
        ("xml", None, b"<code>Busy</code>".to_vec()),
    ] {
        upstream.set_script(Script::on_request(move |exchange| {
            respond(exchange, header, &body);
        }));
        proxy.send(&Req::pay(key)).assert_released(200);

        upstream.set_script(Script::pay());
        proxy.send(&Req::pay(key)).assert_executed(201);
        assert_eq!(upstream.executions(key), 1, "{key}");
    }
}

#[test]
fn shadow_mode_ignores_conditions_on_the_body() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        respond(exchange, None, b"{}")
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults(RELEASE_BY_HEADER)
        .route(PAY)
        .start();
    send_and_count(&proxy, &Req::pay("k"));

    upstream.set_script(Script::pay());
    send_and_count(&proxy, &Req::pay("k"));

    proxy.expect_no_problem();
    assert_eq!(upstream.executions("k"), 1);
}
