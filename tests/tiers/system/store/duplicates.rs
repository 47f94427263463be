//! Duplicates on a store that several instances share, that fills up, or that is suspended.

use std::sync::Arc;

use serde_json::json;

use crate::support::{
    backend::{Backend, on_stores},
    client::{Req, parallel},
    instances::wait_for_each_other,
    keys::duplicates,
    proxy::Proxy,
    redis::RedisServer,
    report::{fetch, kinds, report},
    shadow::{PAY, send_and_count, shadow_stats},
    upstream::{Script, Upstream},
};

on_stores!([postgres, redis], instances_share_one_list => shared);
on_stores!([postgres, redis], repeats_between_two_modes_are_said_to_be_uncounted => two_modes);
on_stores!([embedded, postgres], flood_of_repeats_stops_at_half_of_the_store => flood);

const ENFORCED: &str = "name = 'enforced'\npath = '/enforced'";

fn shared(backend: &Backend) {
    let upstream = Upstream::payments();
    let builder = backend.proxy(&upstream).route(PAY);
    let instances = [builder.start(), builder.start()];
    send_and_count(&instances[0], &Req::pay("k"));

    parallel(12, |number| instances[number % 2].send(&Req::pay("k")));
    for proxy in &instances {
        proxy.wait_until("all are counted", || {
            shadow_stats(proxy)["would_replay"] == 6
        });
    }

    for proxy in &instances {
        assert_eq!(duplicates(proxy, &[]).len(), 10);
    }
    assert_eq!(upstream.executions("k"), 13);
}

fn two_modes(backend: &Backend) {
    const FACT: &str = "so repeats between them are in no count";
    let upstream = Upstream::payments();
    let builder = backend.proxy(&upstream).route(PAY);
    let [shadow, other] = [builder.start(), builder.start()];
    wait_for_each_other(&[&shadow, &other]);
    assert!(!report(&shadow, &[]).contains(FACT));

    let enforcing = other.config.toml().replace("mode = \"shadow\"", "");
    assert_eq!(other.reload_command(&enforcing, &[]).code, 0);
    other.send(&Req::pay("k")).assert_executed(201);
    let (_, stats) = send_and_count(&shadow, &Req::pay("k"));

    assert_eq!(
        (upstream.executions("k"), &stats["duplicates"]),
        (2, &json!({}))
    );
    for proxy in [&shadow, &other] {
        proxy.wait_until("the report says so", || report(proxy, &[]).contains(FACT));
    }
}

fn flood(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = backend
        .proxy(&upstream)
        .set("store", "max_size = '1MiB'")
        .defaults("reference = ['header:A', 'header:B', 'header:C', 'header:D']")
        .route(PAY)
        .route(ENFORCED)
        .start();
    let headers = |request: Req, name| request.header(name, &"x".repeat(255));

    let mut operations = 0..300;
    while shadow_stats(&proxy)["unlisted"]["store-half-full"].as_u64() < Some(200) {
        let key = operations.next().unwrap().to_string();
        let request = ["A", "B", "C", "D"]
            .into_iter()
            .fold(Req::pay(&key), headers);
        parallel(11, |_| proxy.send(&request));
    }

    assert!(duplicates(&proxy, &[]).len() > 50);
    let payment = Req::post("/enforced").auth("a").key("k");
    proxy.send(&payment).assert_executed(201);
    let text = report(&proxy, &[]);
    assert!(text.contains("because the store was half full"), "{text}");
    assert!(!kinds(&fetch(&proxy)).contains(&"store-filling"), "{text}");
}

#[test]
fn suspended_store_gets_no_duplicate() {
    let redis = Arc::new(RedisServer::start());
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream).store(&redis.url());
    let proxy = builder.route(PAY).route(ENFORCED).start();
    send_and_count(&proxy, &Req::pay("k"));
    let shadow_records = redis.record_keys();

    // The loss of a running payment's claim suspends new keys, but not the search for a record.
    let server = Arc::downgrade(&redis);
    upstream.set_script(Script::on_request(move |exchange| {
        let redis = server.upgrade().unwrap();
        for key in redis.record_keys() {
            if !shadow_records.contains(&key) {
                redis.command(&["DEL", &key]);
            }
        }
        exchange.pay();
    }));
    proxy.send(&Req::post("/enforced").auth("a").key("lost"));
    proxy.wait_not_ready();

    upstream.set_script(Script::pay());
    let (status, stats) = send_and_count(&proxy, &Req::pay("k"));
    assert_eq!(status, 201);
    assert_eq!(stats["unlisted"], json!({"store-suspended": 1}));
    assert_eq!(duplicates(&proxy, &[]).len(), 0);
}
