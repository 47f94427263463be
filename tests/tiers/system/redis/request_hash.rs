//! The early expiry of a `request-hash` record is not mistaken for data loss.

use crate::{
    redis::mentions_data_loss,
    support::{
        client::Req,
        proxy::Proxy,
        redis::RedisServer,
        scripts::execute_and_disconnect,
        settings::with_window,
        upstream::{Script, Upstream},
    },
};

#[test]
fn reconnect_after_the_window_does_not_suspend_new_keys() {
    let mut redis = RedisServer::start();
    let upstream = Upstream::payments();
    let proxy = with_window(Proxy::builder(&upstream).store(&redis.url()), "100ms").start();

    proxy
        .send(&Req::post("/pay").auth("a"))
        .assert_executed(201);
    proxy.wait_until("the record expires", || redis.record_keys().is_empty());

    redis.kill();
    redis.restart();
    proxy
        .send_until_settled(&Req::pay("k1"))
        .assert_executed(201);
    assert!(
        !mentions_data_loss(&proxy.log_text()),
        "{}",
        proxy.log_text()
    );
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn reconnect_after_a_takeover_by_another_instance_does_not_suspend_new_keys() {
    let mut redis = RedisServer::start();
    let upstream = Upstream::start(execute_and_disconnect());
    let builder = || {
        Proxy::builder(&upstream)
            .store(&redis.url())
            .defaults("unknown = 'retry'")
    };
    let [first, second] =
        [builder(), builder()].map(|builder| with_window(builder, "100ms").start());
    let request = Req::post("/pay").auth("a");

    first
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");

    upstream.set_script(Script::on_request(|exchange| exchange.pay()));
    second.send_until_settled(&request).assert_executed(201);
    second.wait_until("the record expires", || redis.record_keys().is_empty());

    redis.kill();
    redis.restart();
    first
        .send_until_settled(&Req::pay("k1"))
        .assert_executed(201);
    assert!(
        !mentions_data_loss(&first.log_text()),
        "{}",
        first.log_text()
    );
    assert_eq!(upstream.executions_total(), 3);
}
