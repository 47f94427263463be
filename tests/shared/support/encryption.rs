//! Keys, settings and assertions for encrypted records.

use std::{fs, path::Path};

use crate::{
    backend::Backend,
    client::Req,
    proxy::{Proxy, ProxyBuilder},
    upstream::{Script, Upstream},
};

pub const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

pub const OTHER: &str = "ICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj8=";

pub const HASH_KEY: &str = "QEFCQ0RFRkdISUpLTE1OT1BRUlNUVVZXWFlaW1xdXl8=";

/// Writes the two key files that `oncegate init` generates.
pub fn write_key_files(dir: &Path) {
    fs::write(dir.join("oncegate.key"), KEY).unwrap();
    fs::write(dir.join("oncegate-hash.key"), HASH_KEY).unwrap();
}

/// Starts an upstream whose responses have a per-caller body and a header that is easy to locate in
/// a record.
pub fn secret_upstream() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let owner = exchange
            .request
            .header("authorization")
            .unwrap_or_default()
            .to_owned();
        let body = format!("secret of {owner}");
        exchange.respond(
            201,
            &[("X-Filler", "AAAAAAAAAAAAAAAAAAAAAAAA"), ("X-Second", "b")],
            body.as_bytes(),
        );
    }))
}

/// Sets `store.encryption_key`, and a fixed `store.hash_key`.
pub fn with_keys(builder: ProxyBuilder, keys: &str) -> ProxyBuilder {
    builder
        .set("store", &format!("encryption_key = {keys}"))
        .set("store", &format!("hash_key = {HASH_KEY:?}"))
}

/// Stores `order-1` to `order-32`, of which the first two are unknown, and restarts with both keys
/// replaced. `order-7` then executes again, and its new record, which is unknown, is the only one
/// whose reference can be read. `backend` must be durable.
pub fn proxy_with_replaced_keys(backend: &Backend, upstream: &Upstream) -> Proxy {
    let pay = |proxy: &Proxy, number: u32, status: u16| {
        upstream.set_script(Script::on_request(move |exchange| {
            exchange.execute();
            exchange.respond(status, &[], b"");
        }));
        let request = Req::pay(&format!("order-{number}"));
        assert_eq!(proxy.send(&request).status, status);
    };
    let builder = backend.proxy(upstream).defaults("reference = ['key']");

    let before = with_keys(builder.clone(), &format!("{KEY:?}")).start();
    for number in 1..=32 {
        pay(&before, number, if number <= 2 { 502 } else { 201 });
    }
    drop(before);

    let proxy = builder
        .set("store", &format!("encryption_key = {OTHER:?}"))
        .set("store", &format!("hash_key = {CANARY_KEY:?}"))
        .flag("--accept-config-change")
        .start();
    pay(&proxy, 7, 502);
    assert_eq!(upstream.executions("order-7"), 2);
    proxy
}

/// Asserts that a retry gets `outcome-unknown` and no part of the stored response.
#[track_caller]
pub fn assert_unreadable(proxy: &Proxy, request: &Req) {
    let response = proxy.send(request);
    response.assert_problem(409, "outcome-unknown", "unknown");
    assert!(
        !response.text().contains("secret of") && !response.has_header("x-filler"),
        "{response:?}"
    );
}

pub const CANARY_KEY: &str = "c2VhbC1rZXktb2YtdGhlLWNhbmFyeS10ZXN0cy0hISE=";
