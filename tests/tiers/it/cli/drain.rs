//! `oncegate drain` starts a graceful shutdown.

use std::fs;

use crate::support::{
    client::Req,
    http1::DEADLINE,
    proxy::{ADMIN_TOKEN, Proxy, run_cli, run_cli_with_env, wait_listener_closed},
    scripts::blocking_upstream,
    upstream::{Upstream, refused_port},
};

#[test]
fn drain_lets_running_requests_finish() {
    let (upstream, latch) = blocking_upstream();
    let mut proxy = Proxy::builder(&upstream).start();
    let admin = proxy.admin_address();

    let output = run_cli(&["drain", "--admin", &admin, "--token", "wrong"]);
    assert!(
        output.code == 69 && output.stderr.contains("401"),
        "{output:?}"
    );
    let closed_port = format!("127.0.0.1:{}", refused_port());
    assert_eq!(
        run_cli(&["drain", "--admin", &closed_port, "--token", ADMIN_TOKEN]).code,
        69
    );

    let mut running = Req::pay("k1").begin(proxy.address());
    upstream.wait_executions(1);
    assert_eq!(
        run_cli(&["drain", "--admin", &admin, "--token", ADMIN_TOKEN]).code,
        0
    );
    wait_listener_closed(&proxy);
    latch.open();
    running.response().assert_executed(201);
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn drain_works_if_the_file_is_not_toml() {
    let proxy = Proxy::builder(&Upstream::payments())
        .set("server", "shutdown_delay = \"60s\"")
        .start();

    let admin = format!(
        "[admin]\nlisten = '{}'\ntoken = '${{UNSET}}'\n",
        proxy.admin_address()
    );
    for garbage in [&b"not TOML"[..], b"\xff\xff", b"[[route]\nname = 'a"] {
        fs::write(
            proxy.config.file(),
            [garbage, b"\n", admin.as_bytes()].concat(),
        )
        .unwrap();
        let output = run_cli_with_env(
            proxy.config.dir(),
            &["drain"],
            &[("ONCEGATE_ADMIN_TOKEN", ADMIN_TOKEN)],
        );
        assert!(
            output.code == 0 && output.stderr.contains("invalid TOML"),
            "{output:?}"
        );
    }
    assert_eq!(proxy.admin_get("/readyz").status, 503);
}
