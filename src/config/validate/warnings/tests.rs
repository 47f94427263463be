//! Tests that load a whole file and compare its warnings.

use std::path::Path;

use crate::config::{Diagnostics, Env, LoadedConfig, parse};

/// The first four lines of each file. An expected warning starts with `LINE:COLUMN`, and its line
/// number includes these four. The short timeouts let a test use a short `retention`.
const UPSTREAM: &str = "[upstream]\n\
                        url = 'http://127.0.0.1:9000'\n\
                        response_timeout = '1s'\n\
                        max_execution = '1s'\n";

/// The first three lines of a route.
const ROUTE: &str = "[[route]]\nname = 'a'\npath = '/a'\n";

/// Loads a file that consists of [`UPSTREAM`] and `rest`.
fn load(rest: &str, env: Env<'_>) -> Result<LoadedConfig, Diagnostics> {
    parse(&format!("{UPSTREAM}{rest}"), "a", Path::new(""), env)
}

/// Returns the warnings for a valid configuration as `line:column: message`.
fn warnings_with_env(rest: &str, env: Env<'_>) -> Vec<String> {
    let loaded = load(rest, env).unwrap_or_else(|diagnostics| panic!("{diagnostics}"));

    let warnings = loaded.warnings.iter();
    warnings
        .map(|warning| format!("{}:{}: {}", warning.line, warning.column, warning.message))
        .collect()
}

fn warnings_for(rest: &str) -> Vec<String> {
    warnings_with_env(rest, &|_| None)
}

#[track_caller]
fn assert_no_warnings(rest: &str) {
    let warnings = warnings_for(rest);
    assert!(warnings.is_empty(), "{rest}: {warnings:?}");
}

/// Asserts that the configuration has exactly one warning, and returns it.
#[track_caller]
fn only_warning(rest: &str) -> String {
    let mut warnings = warnings_for(rest);
    assert_eq!(warnings.len(), 1, "{rest}: {warnings:?}");
    warnings.remove(0)
}

#[test]
fn ordinary_configs_have_no_warnings() {
    assert_no_warnings("");
    assert_no_warnings("[defaults]\nanonymous = 'share'");
    assert_no_warnings("[defaults]\nmethods = ['PUT']\nunknown = 'retry'");
    assert_no_warnings("[store]\nurl = 'redis://127.0.0.1'");
    assert_no_warnings("[store]\nurl = 'redis://[::1]:6379'");
    assert_no_warnings("[store]\nurl = 'redis+unix:/run/redis.sock'");
}

#[test]
fn warns_about_unencrypted_remote_redis() {
    let expected = "6:7: responses are stored unencrypted in a remote store".to_owned();
    let store = |url: &str, lines: &str| format!("[store]\nurl = '{url}'\n{lines}");

    let without_key = store("redis://redis", "");
    assert_eq!(only_warning(&without_key), expected);
    let with_empty_key = store("redis://10.0.0.1", "encryption_key = ['']");
    assert_eq!(only_warning(&with_empty_key), expected);

    for remote_url in [
        "rediss://redis",
        "redis+sentinel://10.0.0.1:26379/mymaster",
        "redis+cluster://127.0.0.1:7000,redis:7001",
    ] {
        let warnings = warnings_for(&store(remote_url, "wait_replicas = 1"));
        assert!(warnings.contains(&expected), "{remote_url}: {warnings:?}");
    }

    let local_url = "redis+cluster://127.0.0.1:7000,localhost:7001";
    let warnings = warnings_for(&store(local_url, "wait_replicas = 1"));
    assert!(!warnings.contains(&expected), "{warnings:?}");

    // A key has 32 bytes, which are 43 characters in base64.
    let key = "A".repeat(43);
    let keys = format!("encryption_key = '{key}'\nhash_key = '{key}'");
    assert_no_warnings(&store("redis://redis", &keys));
}

#[test]
fn warns_about_lease_longer_than_retention() {
    let expected = "`lease` (30s) is longer than `retention` (20s)";

    let in_defaults = "[defaults]\nretention = '20s'";
    assert_eq!(only_warning(in_defaults), format!("6:13: {expected}"));

    let in_route = format!("{ROUTE}retention = '20s'");
    assert_eq!(only_warning(&in_route), format!("8:13: {expected}"));

    // A route that inherits the value does not repeat the warning.
    let inherited = format!("{in_defaults}\n{ROUTE}");
    assert_eq!(warnings_for(&inherited).len(), 1);
}

#[test]
fn warns_about_anonymous_with_empty_scope() {
    let expected = "`anonymous` has no effect with `scope = []`: all callers share one scope";
    // Except for a webhook, the empty scope would get a warning of its own.
    let webhook = "outcome = 'webhook'";

    let in_defaults = format!("[defaults]\nscope = []\nanonymous = 'share'\n{webhook}");
    assert_eq!(only_warning(&in_defaults), format!("7:13: {expected}"));

    let in_route = format!("{ROUTE}scope = []\nanonymous = 'reject'\n{webhook}");
    assert_eq!(only_warning(&in_route), format!("9:13: {expected}"));

    let inherited = format!("[defaults]\nanonymous = 'share'\n{ROUTE}scope = []\n{webhook}");
    assert_no_warnings(&inherited);
}

#[test]
fn warns_about_retrying_post_with_unknown_outcome() {
    let expected = "`unknown = \"retry\"` can execute a POST twice when its outcome is unknown";

    let in_defaults = "[defaults]\nunknown = 'retry'";
    assert_eq!(only_warning(in_defaults), format!("6:11: {expected}"));

    let retried_put = "methods = ['PUT']\nunknown = 'retry'";
    let route_adds_post = format!("[defaults]\n{retried_put}\n{ROUTE}methods = ['PUT', 'POST']");
    assert_eq!(only_warning(&route_adds_post), format!("7:11: {expected}"));

    assert_no_warnings(&format!("{ROUTE}{retried_put}"));
}

#[test]
fn warns_about_non_durable_store() {
    assert_eq!(
        only_warning("[store]\nurl = 'memory:'"),
        "6:7: the `memory:` store is for development and tests only"
    );

    let kubernetes = |name: &str| match name {
        "KUBERNETES_SERVICE_HOST" => Some("10.0.0.1".to_owned()),
        _ => None,
    };
    let expected = "the embedded store cannot be shared between Kubernetes pods";

    let default_store = warnings_with_env("", &kubernetes);
    assert_eq!(default_store, [format!("1:1: {expected}")]);

    let file_store = warnings_with_env("[store]\nurl = 'file:/a'", &kubernetes);
    assert_eq!(file_store, [format!("6:7: {expected}")]);

    let redis_store = warnings_with_env("[store]\nurl = 'redis://localhost'", &kubernetes);
    assert!(redis_store.is_empty(), "{redis_store:?}");
}

#[test]
fn warns_about_body_limit_above_memory_limit() {
    let with_limit = |size: &str| {
        format!("[limits]\nbody_memory = '2MiB'\n[defaults]\nmax_request_body = '{size}'")
    };

    assert_eq!(
        only_warning(&with_limit("2MiB")),
        "8:20: `max_request_body` is 2MiB, but `limits.body_memory` (2MiB) has room for only 1MiB"
    );
    assert_no_warnings(&with_limit("1MiB"));
}

#[test]
fn warns_about_unreachable_route() {
    let routes = "[[route]]\nname = 'a'\npath = '/a/{x}'\n\
                  [[route]]\nname = 'b'\npath = '/a/{y}'\n";

    assert_eq!(only_warning(routes), "10:8: this route can never match");
}

#[test]
fn warns_once_at_each_setting_that_gives_up_a_part_of_the_guarantee() {
    for (setting, message) in [
        ("scope = []", "with `scope = []`"),
        ("outcome.release = ['5xx']", "`outcome.release` covers 500"),
        ("fingerprint.body = 'none'", "with `fingerprint.body"),
        ("store_down = 'bypass'", "with `store_down"),
        (
            "probe.verify = false\nprobe.path = '/p/{key}'\nunknown = 'probe'",
            "with `probe.verify",
        ),
    ] {
        let inherited = format!("[defaults]\n{setting}\n{ROUTE}");
        let own = format!("{ROUTE}{setting}");

        // The warning starts with the number of the line that has the setting.
        for (file, line) in [(inherited, "6:"), (own, "8:")] {
            let warning = only_warning(&file);
            assert!(warning.starts_with(line), "{file}: {warning}");
            assert!(warning.contains(message), "{file}: {warning}");
        }
    }
}

#[test]
fn warns_if_every_route_is_off() {
    let all_off = format!("[defaults]\nmode = 'off'\n{ROUTE}");
    assert_eq!(
        only_warning(&all_off),
        "6:8: no route enforces or shadows, so nothing is protected"
    );

    let one_shadows = format!("{all_off}mode = 'shadow'");
    assert_no_warnings(&one_shadows);
}

#[test]
fn warns_if_no_request_is_left_for_the_defaults() {
    for (file, place) in [
        ("[defaults]\nmethods = []", "6:11"),
        (
            "[[route]]\nname = 'rest'\npath = '/{*rest}'\nmode = 'off'",
            "8:8",
        ),
    ] {
        assert_eq!(
            only_warning(file),
            format!("{place}: no route enforces or shadows, so nothing is protected")
        );
        assert_no_warnings(&format!("{file}\n{ROUTE}methods = ['POST']"));
    }
}

#[test]
fn wildcards_of_other_routers_are_rejected_with_the_right_spelling() {
    let route = |path: &str| format!("[[route]]\nname = 'a'\npath = '{path}'");

    for (path, spelling) in [
        ("/api/*", "/api/{*rest}"),
        ("/api/**", "/api/{*rest}"),
        ("/api/*path", "/api/{*path}"),
        ("/*/pay/*.json", "/{part1}/pay/{part3}.json"),
        ("/orders/:id", "/orders/{id}"),
        (
            "/<shop>/orders/<int:id>/<path:file>",
            "/{shop}/orders/{id}/{*file}",
        ),
        ("/orders/[id]/[...rest]", "/orders/{id}/{*rest}"),
        (
            "/:shop/orders/:order_id.json",
            "/{shop}/orders/{order_id}.json",
        ),
    ] {
        let errors = load(&route(path), &|_| None).unwrap_err();

        let hints: Vec<_> = errors.0.into_iter().map(|error| error.hint).collect();
        assert_eq!(hints, [Some(format!("did you mean `{spelling}`?"))]);
        assert_no_warnings(&route(spelling));
    }

    // A colon inside a segment and an encoded `*` are ordinary characters.
    for path in ["/", "/v1/{name}:cancel", "/things:batch", "/payments/%2A"] {
        assert_no_warnings(&route(path));
    }

    assert_eq!(
        only_warning(&route("/api*")),
        "7:8: `*` is not a wildcard and only matches literally"
    );
}

#[test]
fn warns_about_a_probe_that_no_route_uses() {
    let probe = "probe.path = '/p/{key}'\n";
    let expected = "`probe` has no effect: `unknown` is not \"probe\"";

    let in_defaults = format!("[defaults]\n{probe}{ROUTE}");
    assert_eq!(only_warning(&in_defaults), format!("6:14: {expected}"));

    let in_route = format!("{ROUTE}{probe}");
    assert_eq!(only_warning(&in_route), format!("8:14: {expected}"));

    let used_by_route = format!("[defaults]\n{probe}{ROUTE}unknown = 'probe'");
    assert_no_warnings(&used_by_route);

    let used_by_defaults = format!("[defaults]\n{probe}unknown = 'probe'\n{ROUTE}unknown = 'hold'");
    assert_no_warnings(&used_by_defaults);
}

#[test]
fn warns_about_trusting_every_address() {
    let trusting = |networks: &str| format!("[server]\ntrusted_proxies = {networks}");

    for networks in [
        "['0.0.0.0/0']",
        "'10.0.0.1,::/0'",
        "['0.0.0.0/1', '128.0.0.0/1']",
        "['::/1', '8000::/1']",
    ] {
        let warning = only_warning(&trusting(networks));
        assert!(warning.contains("covers every address"), "{networks}");
    }

    assert_no_warnings(&trusting("['0.0.0.0/1', '192.0.0.0/2', 'fc00::/7']"));
}

#[test]
fn warns_once_about_a_star_in_any_name() {
    for line in [
        "key.header = 'X-*'",
        "key.sources = [['form:a', 'json:/*/id']]",
        "scope = ['query:token*']",
        "fingerprint = { body = 'form', ignore = ['utm_*'] }",
        "fingerprint = { body = 'json', ignore = ['/*/utm_*'] }",
        "fingerprint.headers = ['X-*']",
        "reference = ['json:/items/*/sku']",
        "stamp = 'json:/*/id'",
        "probe.match = { '/*/id' = '{key}' }",
        "replay.drop_headers = ['X-Secret-*']",
        "replay.keep_headers = ['X-RateLimit-*']",
        "outcome.release_if = ['json:/errors/*/code=BUSY', 'header:X-Limit=*']",
    ] {
        let warning = only_warning(&format!("[defaults]\n{line}\n{ROUTE}"));
        assert!(
            warning.contains("`*` is not a wildcard"),
            "{line}: {warning}"
        );
    }
}

#[test]
fn warns_about_a_star_for_whole_elements_but_not_for_their_members() {
    let ignoring =
        |pointer: &str| format!("{ROUTE}fingerprint = {{ body = 'json', ignore = ['{pointer}'] }}");

    assert_no_warnings(&ignoring("/*/events/*/delivery"));
    for pointer in ["/*", "/*/events/*"] {
        let warning = only_warning(&ignoring(pointer));
        assert!(warning.contains("a final `*`"), "{warning}");
    }
}

/// Returns the messages of all errors and warnings for one route, with default upstream timeouts.
fn messages_for_route(lines: &str) -> Vec<String> {
    let text = format!("upstream.url = 'http://a'\n{ROUTE}{lines}");

    let diagnostics = match parse(&text, "a.toml", Path::new(""), &|_| None) {
        Ok(loaded) => loaded.warnings,
        Err(errors) => errors.0,
    };
    diagnostics
        .into_iter()
        .map(|diagnostic| diagnostic.message)
        .collect()
}

#[test]
fn route_response_timeout_is_checked_against_related_limits() {
    let grace = "`response_timeout` (2m) is longer than `server.shutdown_grace` (1m)";
    let settle = "`settle` (1m) is shorter than `response_timeout` (2m)";
    let execution = "`response_timeout` (1h) is longer than `upstream.max_execution` (15m)";
    let with_probe = "response_timeout = '2m'\n\
                      unknown = 'probe'\n\
                      probe = { path = '/r/{key}', settle = '1m' }";

    for (lines, expected) in [
        ("response_timeout = '1m'", vec![]),
        ("response_timeout = '1h'\nmode = 'off'", vec![]),
        ("response_timeout = '2m'", vec![grace]),
        (with_probe, vec![grace, settle]),
        ("response_timeout = '1h'\nmode = 'shadow'", vec![execution]),
    ] {
        assert_eq!(messages_for_route(lines), expected, "{lines}");
    }
}
