//! The overview of instances that share a store. The scenarios are in `console_instances.js`.

use std::{
    fs,
    sync::mpsc::{self, RecvTimeoutError::Timeout},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use crate::{
    console::run_scenario,
    support::{
        client::Req,
        instances::wait_for_each_other,
        proxy::{ADMIN_TOKEN, Proxy},
        redis::RedisServer,
        report,
        shadow::{PAY, send_and_count},
        upstream::{Script, Upstream},
    },
};

fn browse(scenario: &str, proxy: &Proxy, argument: &str) {
    let url = format!("http://{}/ui", proxy.admin_address());
    run_scenario(
        "console_instances.js",
        scenario,
        &url,
        ADMIN_TOKEN,
        argument,
    );
}

#[test]
fn overview_covers_the_other_instance_until_it_stops() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let builder = || {
        Proxy::builder(&upstream)
            .store(&redis.url())
            .defaults("mode = 'shadow'")
            .route("name = 'pay'\npath = '/pay'\nkey.required = true")
    };
    let idle = builder().start();
    let other = builder()
        .route("name = 'refund'\npath = '/refund'\nmode = 'enforce'")
        .start();

    for key in ["k1", "k2", "k3"] {
        other.send(&Req::pay(key));
    }
    for _ in 0..2 {
        other.send(&Req::post("/pay").auth("a"));
    }
    assert_eq!(other.reload_command("invalid", &[]).code, 78);
    idle.wait_until("the other instance's status has it all", || {
        let report = report::fetch(&idle).to_string();
        report.contains("refused 2 of 5") && report.contains("reload-failed")
    });

    let (own, address) = (idle.address().tcp(), other.address().tcp());
    let argument = format!("{own} {address} {}", other.admin_address());
    browse("twoInstances", &idle, &argument);
    assert_eq!(upstream.executions_total(), 5);
}

#[test]
fn card_has_the_median_lookup_and_labels_the_rows_of_another_mode() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let [enforcing, shadowing] = ["enforce", "shadow"].map(|mode| {
        Proxy::builder(&upstream)
            .store(&redis.url())
            .defaults("scope = ['forward-auth']")
            .defaults("forward_auth = { request = 'GET /me', identity = 'json:/paid' }")
            .route(&format!("name = 'pay'\npath = '/pay'\nmode = '{mode}'"))
            .start()
    });

    enforcing.send(&Req::pay("k1")).assert_executed(201);
    shadowing.send(&Req::pay("k2")).assert_unmarked(201);
    enforcing.wait_until("the other instance's status has its request", || {
        report::route(&enforcing, "pay")["all_instances"]["shadow"]["would_execute"] == 1
    });

    browse("mixedModes", &enforcing, "");
}

#[test]
fn forged_statuses_stay_text_and_gaps_are_named() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    let key = |id: &str| format!("oncegate:{{status}}:{id}");
    let write = |id: &str, status: &str| {
        redis.command(&["SET", &key(id), status, "PX", "40000"]);
        redis.command(&["ZADD", "oncegate:{status}:all", "1", id]);
    };

    let own_key = key(report::fetch(&proxy)["instances"][0]["id"]
        .as_str()
        .unwrap());
    let read_own = || Some(redis.command(&["GET", &own_key]).lines().nth(1)?.to_owned());
    proxy.wait_until("the status is written", || read_own().is_some());

    let host = format!("<marquee><img/src/onerror=alert(1)>{}", "w".repeat(90));
    let mut status: Value = serde_json::from_str(&read_own().unwrap()).unwrap();
    status["host"] = json!(host);
    let write_all = || {
        for number in 0..30 {
            let (id, mut status) = (format!("{number:032x}"), status.clone());
            status["id"] = json!(id);
            if number == 0 {
                status["omitted_routes"] = json!(7);
                status["errors"] = json!(["e".repeat(64)]);
            }
            write(&id, &status.to_string());
        }
        write(&"f".repeat(32), "not JSON");
    };

    // On a busy machine, the browser can take longer than a status lasts.
    write_all();
    thread::scope(|scope| {
        let (running, has_ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while has_ended.recv_timeout(Duration::from_secs(10)) == Err(Timeout) {
                write_all();
            }
        });
        browse("forgedStatuses", &proxy, &host);
        drop(running);
    });
}

#[test]
fn verdict_dialog_warns_until_the_other_instance_enforces() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let config = |mode: &str| {
        Proxy::builder(&upstream)
            .store(&redis.url())
            .route(&format!("name = 'pay'\npath = '/pay'\nmode = '{mode}'"))
    };
    let (own, other) = (config("enforce").start(), config("shadow").start());
    wait_for_each_other(&[&own, &other]);

    upstream.set_script(Script::on_request(|exchange| {
        exchange.execute();
        exchange.close();
    }));
    assert_eq!(own.send(&Req::pay("k1")).status, 502);

    // The browser reloads this file.
    fs::write(other.config.file(), config("enforce").toml()).unwrap();
    let argument = format!("{} {}", other.address().tcp(), other.admin_address());
    browse("verdict", &own, &argument);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn read_token_sees_the_duplicates_of_all_instances() {
    const READ_TOKEN: &str = "read-token-of-the-duplicates-test";
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let builder = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("admin", &format!("read_token = '{READ_TOKEN}'"))
        .route(&format!("{PAY}\nreference = ['json:/order']"));
    let instances = [builder.start(), builder.start()];

    for (key, body) in [("k1", r#"{"order": "<b>A-1</b>"}"#), ("k2", "{}")] {
        for proxy in &instances {
            send_and_count(proxy, &Req::pay(key).body(body));
        }
    }

    browse("duplicates", &instances[1], READ_TOKEN);
    assert_eq!(upstream.executions_total(), 4);
}
