//! Verdicts in the web console that are refused, stopped or overtaken by a change of their record.

use crate::{
    console::{
        VIEWS, browse, builder, make_unknown, payment, proxy_with_forty_records,
        proxy_with_shared_reference,
    },
    support::{
        admin::list_all,
        client::Req,
        proxy::Proxy,
        redis::RedisServer,
        upstream::{Script, Upstream},
    },
};

#[test]
fn route_without_keys_is_offered_no_response() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let route = "name = 'checkout'\npath = '/checkout'\nreference = ['json:/order_id']\n\
        key = { sources = ['request-hash'], window = '5m' }";
    let proxy = builder(&upstream, &redis).route(route).start();
    let form = |name: &str| {
        let body = format!(r#"{{"order_id": "{name}"}}"#);
        Req::post("/checkout").auth("a").body(body)
    };
    make_unknown(&proxy, &upstream, &form("basket"));
    make_unknown(&proxy, &upstream, &payment("k", "order-1"));
    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(402, &[], b"");
    }));
    proxy.send(&form("declined")).assert_executed(402);

    browse("keyless", &proxy, "");

    proxy
        .send(&form("basket"))
        .assert_problem(409, "response-not-stored", "executed");
    proxy.send(&form("declined")).assert_replayed(402);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn route_with_an_optional_key_promises_the_response_only_to_a_key() {
    let upstream = Upstream::payments();
    let route = "name = 'checkout'\npath = '/checkout'\nreference = ['json:/order_id', 'key']\n\
        key = { sources = ['header:Idempotency-Key', 'request-hash'] }";
    let proxy = Proxy::builder(&upstream).route(route).start();
    let checkout = || Req::post("/checkout").auth("a");
    let keyless = checkout().body(r#"{"order_id": "basket"}"#);
    let keyed = checkout().key("k").body(r#"{"order_id": "order-1"}"#);
    make_unknown(&proxy, &upstream, &keyless);
    make_unknown(&proxy, &upstream, &keyed);

    browse("optionalKey", &proxy, "");

    proxy
        .send(&keyless)
        .assert_problem(409, "response-not-stored", "executed");
    assert_eq!(proxy.send(&keyed).assert_replayed(201).json()["id"], 7);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn details_show_the_present_state_or_say_that_they_cannot() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 502);

    browse("freshDetails", &proxy, "");

    proxy.send(&payment("order-1", "order-1")).assert_problem(
        409,
        "response-not-stored",
        "executed",
    );
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn tab_space_and_enter_after_a_refusal_attach_no_response() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_shared_reference(&upstream, &redis);

    browse("keysAfterRefusal", &proxy, "");

    proxy
        .send(&payment("k", "order-1"))
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn verdict_on_a_released_record_says_that_a_retry_will_execute() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 502);

    browse("goneRecord", &proxy, "");

    proxy
        .send(&payment("order-1", "order-1"))
        .assert_executed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn escape_or_the_button_stops_a_batch() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 502);

    browse("stoppedBatch", &proxy, "");

    for number in 1..=40 {
        let order = format!("order-{number}");
        proxy.send(&payment(&order, &order));
    }
    assert_eq!(upstream.executions_total(), 6);
}

#[test]
fn form_stays_if_its_response_is_refused() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = builder(&upstream, &redis).start();
    let request = payment("k", "order-1");
    make_unknown(&proxy, &upstream, &request);

    browse("refusedResponse", &proxy, "");

    assert_eq!(proxy.send(&request).assert_replayed(201).json()["id"], 7);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn record_that_was_attempted_again_stays_listed_in_every_view() {
    for (view, status) in VIEWS {
        let (upstream, redis) = (Upstream::payments(), RedisServer::start());
        let proxy = proxy_with_forty_records(&upstream, &redis, status);
        upstream.set_script(Script::on_request(move |exchange| {
            exchange.execute();
            exchange.respond(status, &[], b"");
        }));

        browse("laterAttempt", &proxy, &format!("{view}/{}", proxy.port()));

        // The scenario has attempted three orders again, and has released another for good.
        assert_eq!(list_all(&proxy, "limit=100").len(), 39, "{view}");
        assert_eq!(upstream.executions_total(), 3, "{view}");
    }
}

#[test]
fn pasted_short_id_other_case_or_error_page_reference_finds_the_record() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("reference = ['json:/order_id']")
        .start();
    for order in ["CON-2", "CON-20", "aB1", "Ab1"] {
        make_unknown(&proxy, &upstream, &payment(order, order));
    }
    for (key, order) in [("name", "Smith, Jo"), ("list", "CON-2, CON-20")] {
        make_unknown(&proxy, &upstream, &payment(key, order));
    }
    let browser = payment("CON-2", "CON-2").header("Accept", "text/html,application/xhtml+xml");

    browse("inexactPaste", &proxy, &proxy.send(&browser).text());

    assert_eq!(upstream.executions_total(), 6);
}

#[test]
fn entered_response_outlasts_a_failure_and_a_sign_in_for_its_own_record_only() {
    let upstream = Upstream::payments();
    // Without a reference, no check precedes the verdict, so it is the verdict itself that fails.
    let proxy = Proxy::builder(&upstream).start();
    let (first, second) = (Req::pay("first"), Req::pay("second"));
    make_unknown(&proxy, &upstream, &first);
    make_unknown(&proxy, &upstream, &second);

    browse("keptDraft", &proxy, "");

    assert_eq!(proxy.send(&first).assert_replayed(201).json()["id"], 7);
    proxy
        .send(&second)
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn row_follows_its_record_after_an_unconfirmed_verdict_in_every_view() {
    for (view, status) in VIEWS {
        let (upstream, redis) = (Upstream::payments(), RedisServer::start());
        let proxy = proxy_with_forty_records(&upstream, &redis, status);
        let pid = proxy.status_field("Pid");

        browse("unconfirmedVerdict", &proxy, &format!("{view}/{pid}"));

        for order in ["order-2", "order-3", "order-5"] {
            proxy.send(&payment(order, order));
        }
        assert_eq!(upstream.executions("order-2"), 1, "{view}");
        assert_eq!(upstream.executions_total(), 1, "{view}");
    }
}

#[test]
fn message_about_a_record_names_it_and_goes_with_the_next_action() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 502);

    browse("messageAboutRecord", &proxy, "");
}

#[test]
fn conflict_names_no_member_of_the_request_even_if_the_record_cannot_be_read() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(502, &[], b"");
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("reference = ['key']")
        .start();
    let host = proxy.address().tcp().to_string();
    proxy
        .send(&Req::new("POST", "/pay").host(&host).auth("a").key("k"))
        .assert_marked(502, "unknown");

    browse("conflictWithoutRead", &proxy, &format!("http://{host}/pay"));

    assert_eq!(list_all(&proxy, "state=unknown").len(), 1);
}

#[test]
fn dialog_says_for_how_long_a_verdict_holds() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(500, &[], b"");
    }));
    let redis = RedisServer::start();
    let route = "name = 'checkout'\npath = '/checkout'\nreference = ['json:/order_id']\n\
        key = { sources = ['request-hash'], window = '10m' }";
    let proxy = builder(&upstream, &redis).route(route).start();
    let form = Req::post("/checkout").auth("a");
    proxy
        .send(&form.body(r#"{"order_id": "basket"}"#))
        .assert_executed(500);
    proxy.send(&payment("k", "order-1")).assert_executed(500);

    browse("shortRetention", &proxy, "");
}
