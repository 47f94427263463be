//! Settings that read a forwarding header, in a file without `server.trusted_proxies`.

use crate::support::{
    client::Req,
    proxy::{CliOutput, Proxy, ProxyBuilder, run_cli_in},
    upstream::Upstream,
};

const LIST_PROXY: &str = "trusted_proxies = ['127.0.0.1/32']";
const LOOKUP: &str = "scope = ['forward-auth']\n\
                      forward_auth = { request = 'POST /me', identity = 'json:/id', body.shop = ";

fn with_route(upstream: &Upstream, settings: &str) -> ProxyBuilder {
    Proxy::builder(upstream).route(&format!("name = 'pay'\npath = '/pay'\n{settings}"))
}

fn run(config: &ProxyBuilder, command: &str, arguments: &[&str]) -> CliOutput {
    config.write();
    let file = config.file();
    let command = [command, "--config", file.to_str().unwrap()];
    run_cli_in(config.dir(), &[&command, arguments].concat())
}

#[track_caller]
fn assert_accepted(config: &ProxyBuilder) {
    let output = run(config, "check", &[]);
    let text = output.stdout + &output.stderr;
    assert_eq!(output.code, 0, "{text}");
    assert!(!text.contains("trusted_proxies"), "{text}");
}

#[track_caller]
fn assert_needs_a_listed_proxy(config: &ProxyBuilder, source: &str) {
    let output = run(config, "check", &[]);
    let text = output.stdout + &output.stderr;
    assert_ne!(output.code, 0, "{source}: {text}");

    let message = format!("`{source}` requires `server.trusted_proxies`");
    assert_eq!(text.matches(&message).count(), 1, "{text}");
    assert!(text.contains("can change record IDs"), "{text}");

    assert_accepted(&config.clone().set("server", LIST_PROXY));
    assert_accepted(&config.clone().set("server", "listen = 'unix:proxy.sock'"));
}

#[test]
fn setting_that_would_never_see_the_host_is_refused() {
    const HOST: &str = "header:x-forwarded-host";
    let upstream = Upstream::payments();

    for (settings, source) in [
        ("when = ['header:X-Forwarded-Host=a.test']", HOST),
        (
            "when = ['!header:Forwarded']\nmode = 'off'",
            "header:forwarded",
        ),
        (
            "scope = ['header:Authorization', 'header:X-Forwarded-Host']",
            HOST,
        ),
        ("key.header = 'Forwarded'", "header:forwarded"),
        (
            "key.sources = [['header:X-Forwarded-Host', 'json:/id']]",
            HOST,
        ),
        ("fingerprint.headers = ['X-Forwarded-Host']", HOST),
        (
            &format!("{LOOKUP}'{{{HOST}}}' }}"),
            "{header:x-forwarded-host}",
        ),
    ] {
        assert_needs_a_listed_proxy(&with_route(&upstream, settings), source);
    }

    let inherited =
        with_route(&upstream, "").defaults("fingerprint.headers = ['X-Forwarded-Host']");
    assert_needs_a_listed_proxy(&inherited, HOST);
}

#[test]
fn placeholder_for_a_forwarding_header_is_refused_unless_every_peer_is_local() {
    const PREFIX: &str = "{header:x-forwarded-prefix}";
    let upstream = Upstream::payments();
    let probe = |settings: &str, segment: &str| {
        format!("{settings}\nunknown = 'probe'\nprobe.path = '/orders/{{record_id}}/{segment}'")
    };

    for (settings, source) in [
        (
            probe("fingerprint.headers = ['X-Forwarded-Prefix']", PREFIX),
            PREFIX,
        ),
        (
            probe("key.header = 'X-Forwarded-Request'", "{key}"),
            "{key}",
        ),
        (format!("{LOOKUP}'{PREFIX}' }}"), PREFIX),
    ] {
        let config = with_route(&upstream, &settings);
        for listen in ["127.0.0.1:8080", "[::1]:8080", "localhost:8080"] {
            assert_accepted(
                &config
                    .clone()
                    .set("server", &format!("listen = '{listen}'")),
            );
        }
        assert_needs_a_listed_proxy(&config.set("server", "listen = '0.0.0.0:8080'"), source);
    }
}

#[test]
fn setting_that_works_behind_an_unlisted_proxy_is_accepted() {
    let upstream = Upstream::payments();

    for settings in [
        "when = ['header:X-Forwarded-Prefix=/a']",
        "scope = ['header:X-Forwarded-Access-Token']",
        "fingerprint.headers = ['X-Real-IP']",
        "reference = ['header:X-Forwarded-For']",
        "caller_headers = { include = ['Forwarded'], exclude = ['X-Forwarded-Host'] }",
    ] {
        assert_accepted(&with_route(&upstream, settings).set("server", "listen = '0.0.0.0:8080'"));
    }
}

#[test]
fn reference_to_the_host_only_gets_a_warning() {
    let upstream = Upstream::payments();
    let config = with_route(&upstream, "reference = ['header:X-Forwarded-Host']");

    let output = run(&config, "check", &[]);
    let text = output.stdout + &output.stderr;
    assert_eq!(output.code, 0, "{text}");
    assert!(
        text.contains("`x-forwarded-host` is never stored"),
        "{text}"
    );
}

#[test]
fn route_for_a_host_executes_once_and_keeps_its_proxy_on_a_reload() {
    let upstream = Upstream::payments();
    let settings = "when = ['header:X-Forwarded-Host=a.test']\nmode = 'enforce'";
    let unlisted = with_route(&upstream, settings).defaults("mode = 'off'");
    let proxy = unlisted.clone().set("server", LIST_PROXY).start();
    let payment = Req::pay("k1").header("X-Forwarded-Host", "a.test");

    proxy.send(&payment).assert_executed(201);
    proxy.reload(&unlisted).unwrap_err();
    proxy.send(&payment).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn explain_names_its_peer_and_compares_that_peers_host() {
    let upstream = Upstream::payments();
    let explain = |config: &ProxyBuilder| {
        let headers = [
            "Authorization: a",
            "Idempotency-Key: k1",
            "X-Forwarded-Host: a.test",
        ];
        let headers = headers.map(|header| ["-H", header]).concat();
        run(
            config,
            "explain",
            &[&["POST", "/pay"], &headers[..]].concat(),
        )
        .stdout
    };
    let config = with_route(&upstream, "");

    let text = explain(&config);
    for line in [
        "\npeer         assumed to be 127.0.0.1, and not trusted\n",
        "\nheaders      409 caller-changed if a retry differs in x-forwarded-host (",
    ] {
        assert!(text.contains(line), "{text}");
    }

    let text = explain(&config.set("server", LIST_PROXY));
    let line = "\npeer         assumed to be in server.trusted_proxies (127.0.0.1/32); \
                x-forwarded-host is accepted from no other\n";
    assert!(text.contains(line), "{text}");
}
