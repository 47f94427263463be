//! Tests for configuration warnings and notes.

use std::path::Path;

use crate::config::{Severity, parse};

const UPSTREAM: &str =
    "[upstream]\nurl = \"http://127.0.0.1:9000\"\nresponse_timeout = \"1s\"\nmax_execution = \"1s\"\n";

/// Returns the warnings (not the notes) for a valid configuration as `line:column: message`.
fn warnings_with_env(rest: &str, env: &dyn Fn(&str) -> Option<String>) -> Vec<String> {
    let text = format!("{UPSTREAM}{rest}");
    let loaded = parse(&text, "a", Path::new(""), env).unwrap_or_else(|diagnostics| panic!("{diagnostics}"));
    let warnings = loaded.warnings.iter().filter(|diagnostic| diagnostic.severity == Severity::Warning);
    warnings.map(|diagnostic| format!("{}:{}: {}", diagnostic.line, diagnostic.column, diagnostic.message)).collect()
}

fn warnings_for(rest: &str) -> Vec<String> {
    warnings_with_env(rest, &|_| None)
}

const NO_WARNINGS: Vec<String> = Vec::new();

#[test]
fn ordinary_configs_have_no_warnings() {
    assert_eq!(warnings_for(""), NO_WARNINGS);
    assert_eq!(warnings_for("[defaults]\nscope = []"), NO_WARNINGS);
    assert_eq!(warnings_for("[defaults]\nanonymous = \"share\""), NO_WARNINGS);
    assert_eq!(warnings_for("[defaults]\nmethods = [\"PUT\"]\nunknown = \"retry\""), NO_WARNINGS);
    assert_eq!(warnings_for("[store]\nurl = \"redis://127.0.0.1\""), NO_WARNINGS);
    assert_eq!(warnings_for("[store]\nurl = \"redis://[::1]:6379\""), NO_WARNINGS);
    assert_eq!(warnings_for("[store]\nurl = \"redis+unix:/run/redis.sock\""), NO_WARNINGS);
}

#[test]
fn warns_about_unencrypted_remote_redis() {
    let expected = ["6:7: responses are stored unencrypted in a remote store"];
    assert_eq!(warnings_for("[store]\nurl = \"redis://redis\""), expected);
    assert_eq!(warnings_for("[store]\nurl = \"redis://10.0.0.1\"\nencryption_key = [\"\"]"), expected);
    for remote in
        ["rediss://redis", "redis+sentinel://10.0.0.1:26379/mymaster", "redis+cluster://127.0.0.1:7000,redis:7001"]
    {
        let messages = warnings_for(&format!("[store]\nurl = \"{remote}\"\nwait_replicas = 1"));
        assert!(messages.contains(&expected[0].to_owned()), "{remote}: {messages:?}");
    }
    let local = warnings_for("[store]\nurl = \"redis+cluster://127.0.0.1:7000,localhost:7001\"\nwait_replicas = 1");
    assert!(!local.contains(&expected[0].to_owned()), "{local:?}");
    let key = "A".repeat(43);
    assert_eq!(
        warnings_for(&format!("[store]\nurl = \"redis://redis\"\nencryption_key = \"{key}\"\nhash_key = \"{key}\"")),
        NO_WARNINGS
    );
}

#[test]
fn warns_about_lease_longer_than_retention() {
    let expected = "`lease` (30s) is longer than `retention` (20s)";
    assert_eq!(warnings_for("[defaults]\nretention = \"20s\""), [format!("6:13: {expected}")]);
    let route = "[[route]]\nname = \"a\"\npath = \"/a\"\n";
    assert_eq!(warnings_for(&format!("{route}retention = \"20s\"")), [format!("8:13: {expected}")]);
    // A route that inherits the value does not repeat the warning.
    assert_eq!(warnings_for(&format!("[defaults]\nretention = \"20s\"\n{route}")).len(), 1);
}

#[test]
fn warns_about_anonymous_with_empty_scope() {
    let expected = "`anonymous` has no effect with `scope = []`: all callers share one scope";
    assert_eq!(warnings_for("[defaults]\nscope = []\nanonymous = \"share\""), [format!("7:13: {expected}")]);
    let route = "[[route]]\nname = \"a\"\npath = \"/a\"\n";
    assert_eq!(warnings_for(&format!("{route}scope = []\nanonymous = \"reject\"")), [format!("9:13: {expected}")]);
    assert_eq!(warnings_for(&format!("[defaults]\nanonymous = \"share\"\n{route}scope = []")), NO_WARNINGS);
}

#[test]
fn warns_about_retrying_post_with_unknown_outcome() {
    let expected = "`unknown = \"retry\"` can execute a POST twice when its outcome is unknown";
    assert_eq!(warnings_for("[defaults]\nunknown = \"retry\""), [format!("6:11: {expected}")]);
    let route = "[[route]]\nname = \"a\"\npath = \"/a\"\n";
    assert_eq!(
        warnings_for(&format!(
            "[defaults]\nmethods = [\"PUT\"]\nunknown = \"retry\"\n{route}methods = [\"PUT\", \"POST\"]"
        )),
        [format!("11:19: {expected}")]
    );
    assert_eq!(warnings_for(&format!("{route}methods = [\"PUT\"]\nunknown = \"retry\"")), NO_WARNINGS);
}

#[test]
fn warns_about_non_durable_store() {
    assert_eq!(
        warnings_for("[store]\nurl = \"memory:\""),
        ["6:7: the `memory:` store is for development and tests only"]
    );
    let kubernetes = |name: &str| (name == "KUBERNETES_SERVICE_HOST").then(|| "10.0.0.1".to_owned());
    assert_eq!(
        warnings_with_env("", &kubernetes),
        ["1:1: the embedded store cannot be shared between Kubernetes pods"]
    );
    assert_eq!(
        warnings_with_env("[store]\nurl = \"file:/a\"", &kubernetes),
        ["6:7: the embedded store cannot be shared between Kubernetes pods"]
    );
    assert_eq!(warnings_with_env("[store]\nurl = \"redis://localhost\"", &kubernetes), NO_WARNINGS);
}

#[test]
fn warns_about_body_limit_above_memory_limit() {
    let limit = "[limits]\nbody_memory = \"2MiB\"\n";
    assert_eq!(
        warnings_for(&format!("{limit}[defaults]\nmax_request_body = \"2MiB\"")),
        ["8:20: `max_request_body` is 2MiB, but `limits.body_memory` (2MiB) has room for only 1MiB"]
    );
    assert_eq!(warnings_for(&format!("{limit}[defaults]\nmax_request_body = \"1MiB\"")), NO_WARNINGS);
}

#[test]
fn warns_about_unreachable_route() {
    let routes = "[[route]]\nname = \"a\"\npath = \"/a/{x}\"\n[[route]]\nname = \"b\"\npath = \"/a/{y}\"\n";
    assert_eq!(warnings_for(routes), ["10:8: this route can never match"]);
}

#[test]
fn authorization_scope_gets_one_note() {
    let notes = |rest: &str| {
        let text = format!("{UPSTREAM}{rest}");
        let loaded = parse(&text, "a", Path::new(""), &|_| None).unwrap();
        let notes = loaded.warnings.into_iter().filter(|diagnostic| diagnostic.severity == Severity::Note);
        notes.map(|note| (note.line, note.column)).collect::<Vec<_>>()
    };
    let route = |name: &str, rest: &str| format!("[[route]]\nname = \"{name}\"\npath = \"/{name}\"\n{rest}\n");
    assert_eq!(notes(""), [(1, 1)]);
    assert_eq!(notes(&(route("a", "") + &route("b", ""))), [(1, 1)]);
    let keys = "[defaults]\nscope = [\"header:X-API-Key\"]\n";
    assert_eq!(notes(keys), []);
    assert_eq!(notes(&format!("{keys}{}", route("a", "scope = [\"header:authorization\"]"))), [(10, 10)]);
    assert_eq!(notes("[defaults]\nmode = \"off\""), []);
}

#[test]
fn default_scope_note_suggests_jwt_sub() {
    let load = |text: &str| parse(text, "a", Path::new(""), &|_| None).unwrap().warnings;
    let remedy = "scope = [\"jwt:sub\"]";
    let diagnostics = load(UPSTREAM);
    let [note] = diagnostics.as_slice() else { panic!("expected one note: {diagnostics:?}") };
    assert_eq!(note.severity, Severity::Note);
    assert!(note.render(false).contains(remedy), "{note}");

    // Following the suggestion removes the note.
    let jwt = "[jwt]\njwks = \"http://127.0.0.1:9001/jwks.json\"\naudience = [\"api\"]";
    let diagnostics = load(&format!("{UPSTREAM}[defaults]\n{remedy}\n{jwt}"));
    assert!(diagnostics.is_empty(), "{diagnostics:?}");
}

#[test]
fn warns_about_unsupported_wildcard_syntax() {
    let route = |path: &str| warnings_for(&format!("[[route]]\nname = \"a\"\npath = \"{path}\""));
    for (path, segment) in
        [("/payments/*", "*"), ("/payments/**", "**"), ("/*/pay", "*"), ("/orders/:id/pay", ":id"), ("/:id", ":id")]
    {
        assert_eq!(route(path), [format!("7:8: `{segment}` is not a wildcard and only matches literally")]);
    }
    for path in ["/payments/{id}", "/payments/{*rest}", "/documents:import", "/a*", "/payments/%2A"] {
        assert_eq!(route(path), NO_WARNINGS, "{path}");
    }
}

#[test]
fn route_response_timeout_is_checked_against_related_limits() {
    let diagnostics = |route: &str| {
        let text = format!("upstream.url = 'http://a'\n[[route]]\nname = 'r'\npath = '/r'\n{route}");
        let loaded = parse(&text, "a.toml", Path::new(""), &|_| None);
        let all = loaded.map_or_else(|errors| errors.0, |loaded| loaded.warnings).into_iter();
        all.filter(|one| one.severity != Severity::Note).map(|one| one.message).collect::<Vec<_>>()
    };
    let grace = "`response_timeout` (2m) is longer than `server.shutdown_grace` (1m)";
    assert_eq!(diagnostics("response_timeout = '1m'"), [""; 0]);
    assert_eq!(diagnostics("response_timeout = '1h'\nmode = 'off'"), [""; 0]);
    assert_eq!(diagnostics("response_timeout = '2m'"), [grace]);
    assert_eq!(
        diagnostics("response_timeout = '2m'\nunknown = 'probe'\nprobe.path = '/r/{key}'"),
        [grace, "`settle` (1m) is shorter than `response_timeout` (2m)"]
    );
    assert_eq!(
        diagnostics("response_timeout = '1h'\nmode = 'shadow'"),
        ["`response_timeout` (1h) is longer than `upstream.max_execution` (15m)"]
    );
}
