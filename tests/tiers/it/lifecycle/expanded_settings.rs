//! Nothing prints what `${…}` has put in an ID setting.

use std::{fs, time::Duration};

use crate::support::{
    backend::Backend,
    client::Req,
    proxy::{ADMIN_TOKEN, ProxyBuilder, run_cli_in, stop},
    upstream::{Script, Upstream},
};

const ROUTE: &str = r#"
path = "/pay/${file:secret}"
host = "${file:secret}.test"
when = ["query:token=${file:secret}"]
scope = ["forward-auth", "cookie:${file:secret}"]
key.header = "X-${file:secret}"
forward_auth.request = "GET /me/${file:secret}?app=${file:secret}"
forward_auth.identity = "header:Id-${file:secret}"
"#;

fn set_secret(config: &ProxyBuilder, value: &str) {
    fs::write(config.dir().join("secret"), value).unwrap();
}

#[track_caller]
fn expect_concealed(output: &str, expected: &str) {
    assert!(output.contains(expected), "{output}");
    assert!(!output.to_lowercase().contains("canary"), "{output}");
}

fn run(config: &ProxyBuilder, args: &[&str]) -> String {
    let output = run_cli_in(config.dir(), args);
    output.stdout + &output.stderr
}

#[test]
fn no_log_or_command_prints_an_expanded_value() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(302, &[("Location", "/login")], b"");
    }));
    let config = Backend::Embedded
        .proxy(&upstream)
        .set("log", "level = 'trace'")
        .route(&format!("name = 'pay'{ROUTE}"))
        .route(&format!("name = 'unreachable'{ROUTE}"));
    set_secret(&config, "Canary-1");
    let mut proxy = config.start();

    let target = "/pay/Canary-1?token=Canary-1";
    let request = Req::post(target).host("canary-1.test").auth("a");
    let response = proxy.send(&request.header("X-Canary-1", "k"));
    response.assert_problem(401, "caller-unknown", "not-executed");
    assert_eq!(upstream.requests()[0].target, "/me/Canary-1?app=Canary-1");

    let url = format!("http://canary-1.test{target}");
    let lookup = "GET /me/${file:secret}";
    expect_concealed(&run(&config, &["check"]), "can never match");
    expect_concealed(&run(&config, &["doctor"]), lookup);
    expect_concealed(&run(&config, &["explain", "POST", &url]), lookup);
    expect_concealed(&proxy.report(&[]).stdout, "pay");
    let show = ["keys", "show", "--key", "a b", "--route", "pay"];
    expect_concealed(&run(&config, &show), "${file:secret}");
    let status = Req::get("/overview").auth(ADMIN_TOKEN).send(proxy.admin());
    expect_concealed(&status.text(), "/pay/${file:secret}");

    set_secret(&config, "Canary-2");
    let change = "`forward_auth.request` changes";
    expect_concealed(&proxy.reload(&config).unwrap_err(), change);
    let accepted = proxy.reload_command(&config.toml(), &["--accept-config-change"]);
    expect_concealed(&(accepted.stdout + &accepted.stderr), change);

    proxy.sigterm();
    proxy.wait_exit(Duration::from_secs(10));
    expect_concealed(&proxy.log_text(), lookup);

    set_secret(&config, "Canary-3");
    expect_concealed(&config.start_expecting_exit().1, change);
    expect_concealed(&run(&config, &["doctor"]), change);
    expect_concealed(
        &run(&config, &["migrate", "--from", "file:none.db"]),
        "none.db",
    );
}

#[test]
fn stored_value_stays_concealed_when_its_reference_is_removed() {
    let upstream = Upstream::payments();
    let base = Backend::Embedded.proxy(&upstream);
    let with_route = |path: &str, header: &str| {
        let route = format!("name = 'pay'\npath = '{path}'\nscope = ['header:{header}']");
        base.clone().route(&route)
    };
    stop(with_route("/${HOOK}", "a").env("HOOK", "canary").start());

    let (code, log) = with_route("/pay", "b").start_expecting_exit();

    assert_eq!(code, 78, "{log}");
    expect_concealed(&log, "`path` changes");
    assert!(log.contains("header:a"), "a literal value is shown: {log}");
}
