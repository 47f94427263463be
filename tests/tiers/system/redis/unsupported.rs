//! Servers that speak the protocol, but are not Redis or Valkey.

use crate::support::{
    client::Req,
    doctor::doctor,
    fault_relay::FaultRelay,
    http1::Address,
    proxy::Proxy,
    redis::{RedisServer, Twemproxy},
    upstream::Upstream,
};

const ERROR: &str = "the server is not Redis or Valkey, and is not supported";

/// Checks an instance that starts while `relay` is down, one that starts later, and `doctor`.
fn expect_unsupported(url: &str, relay: &FaultRelay) {
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream)
        .store(url)
        .defaults("store_down = 'bypass'")
        .skip_ready_wait();

    relay.cut();
    let proxy = config.start();
    relay.restore();
    proxy.wait_log_text(ERROR);
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions_total(), 0);

    let (code, log) = config.start_expecting_exit();
    assert!(code == 69 && log.contains(ERROR), "{url}: {code}: {log}");
    let (code, rows) = doctor(&config.file());
    assert!(
        code == 69 && format!("{rows:?}").contains(ERROR),
        "{rows:?}"
    );
}

#[test]
fn twemproxy_is_named_and_not_bypassed() {
    let redis = RedisServer::start();
    let twemproxy = Twemproxy::start(&redis);
    let relay = FaultRelay::start(twemproxy.address());

    for scheme in ["redis://", "redis://user:password@", "redis+cluster://"] {
        let url = format!("{scheme}{}", relay.address());
        expect_unsupported(&url, &relay);
    }
}

#[test]
fn server_without_script_flags_is_named_and_not_bypassed() {
    let redis = RedisServer::start();
    // Redis then passes the line with the flags to the Lua compiler, as such a server does.
    let without_flags = FaultRelay::start(redis.address());
    without_flags.rewrite_requests(b"#!lua", b"#?lua");

    let relay = FaultRelay::start(Address::Tcp(without_flags.address()));
    expect_unsupported(&format!("redis://{}", relay.address()), &relay);
}
