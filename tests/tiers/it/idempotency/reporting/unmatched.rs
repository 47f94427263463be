//! An operator can find out which requests the configuration does not protect.

use serde_json::json;

use crate::support::{
    client::Req,
    metrics::Scrape,
    proxy::{Proxy, log_field},
    report::{fetch, report},
    shadow::PAY,
    upstream::Upstream,
};

const WARNING: &str = "forwarded unprotected, because";

fn send_traffic(proxy: &Proxy) {
    for target in [
        "/pay/?token=secret",
        "/v1/pay?token=secret",
        "/v1/pay",
        "/a",
    ] {
        assert_eq!(
            proxy.send(&Req::post(target).auth("a").key(target)).status,
            201
        );
    }
    proxy.send(&Req::get("/page"));
    proxy.wait_until("all requests are logged", || {
        proxy.log_count("oncegate::access") == 5
    });
}

#[test]
fn log_path_logs_paths_and_reports_the_busiest_unmatched_ones() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route(PAY)
        .set("log", "path = true")
        .start();
    send_traffic(&proxy);
    for path in ["/pay/", "/v1/pay", "/page"] {
        proxy.wait_log(path, |event| {
            log_field(event, "path").is_some_and(|logged| logged == path)
        });
    }
    assert_eq!(proxy.log_count("secret"), 0);

    let text = report(&proxy, &[]);
    let expected = "matched no route\n           2  POST /v1/pay\n           1  POST /a\n";
    assert!(text.ends_with(expected), "{text}");
}

#[test]
fn paths_of_a_catch_all_are_unmatched_only_if_it_is_off() {
    let upstream = Upstream::payments();
    for (mode, expected) in [("off", json!({ "POST /v1/pay": 2 })), ("shadow", json!({}))] {
        let proxy = Proxy::builder(&upstream)
            .route(PAY)
            .route("name = 'a'\npath = '/a/{*rest}'\nmode = 'off'")
            .route(&format!(
                "name = 'rest'\npath = '/{{*rest}}'\nmode = '{mode}'"
            ))
            .set("log", "path = true")
            .start();

        send_traffic(&proxy);

        assert_eq!(fetch(&proxy)["unmatched"], expected);
    }
}

#[test]
fn paths_are_neither_logged_nor_reported_by_default() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(PAY).start();
    send_traffic(&proxy);
    assert_eq!(proxy.log_count("/v1/pay"), 0);
    assert!(!report(&proxy, &[]).contains("/v1/pay"));
}

#[test]
fn ignored_key_is_counted_and_warned_about_once_per_method() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = 'off'\npath = '/off'\nmode = 'off'")
        .start();

    for method in ["PUT", "PUT", "PUT", "DELETE", "INVENTED1", "INVENTED2"] {
        proxy
            .send(&Req::new(method, "/x").auth("a").key("k"))
            .assert_unmarked(201);
    }

    for request in [
        Req::new("PUT", "/x"),
        Req::pay("k"),
        Req::post("/off").key("k"),
    ] {
        assert_eq!(proxy.send(&request).status, 201);
    }

    let scrape = Scrape::fetch(&proxy);
    let count = |method| {
        scrape.get(&format!(
            "oncegate_ignored_keys_total{{method=\"{method}\"}}"
        ))
    };
    assert_eq!(
        ["PUT", "DELETE", "other", "POST"].map(count),
        [3.0, 1.0, 2.0, 0.0]
    );

    proxy.wait_until("all requests are logged", || {
        proxy.log_count("oncegate::access") == 9
    });
    assert_eq!(
        (
            proxy.log_count(WARNING),
            proxy.log_count("add it to `methods`")
        ),
        (3, 3)
    );
}

#[test]
fn key_on_an_unmatched_path_is_reported_if_the_defaults_are_off() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream).defaults("mode = 'off'");
    let proxy = builder
        .route("name = 'pay'\npath = '/v1/pay'\nmode = 'enforce'")
        .start();
    proxy.send(&Req::pay("k")).assert_unmarked(201);
    proxy.wait_log_text("because it matches no route");
}
