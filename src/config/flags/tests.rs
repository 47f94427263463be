//! Tests for configuration from command-line flags.

use super::*;
use crate::{config::Severity, idempotency::policy::Mode, proxy::ListenAddress, store::Location, upstream::Target};

fn load(upstream: &str, require: &[&str]) -> Result<LoadedConfig, Diagnostics> {
    let require: Vec<_> = require.iter().map(|&text| text.to_owned()).collect();
    from_flags(upstream, None, None, None, None, &require, &|_| None)
}

#[test]
fn upstream_flag_alone_protects_post_and_patch() {
    let LoadedConfig { settings, warnings } = load("http://127.0.0.1:9000", &[]).unwrap();
    assert_eq!(settings.upstream.targets, [Target::Tcp { host: "127.0.0.1".to_owned(), port: 9000 }]);
    assert_eq!(settings.store.location, Location::File("oncegate.db".into()));
    assert_eq!(settings.proxy.listen, ListenAddress::Tcp("127.0.0.1:8080".to_owned()));
    let policy = &settings.routes.defaults.policy;
    assert_eq!((policy.mode, policy.scope.anonymous), (Mode::Enforce, Anonymous::Share));
    assert_eq!(policy.methods, [Method::POST, Method::PATCH]);
    assert!(warnings.iter().all(|diagnostic| diagnostic.severity == Severity::Note), "{warnings:?}");
}

#[test]
fn flags_override_defaults() {
    let LoadedConfig { settings, .. } =
        from_flags("unix:/app.sock", Some("0.0.0.0:1"), Some("off"), Some("redis://redis/2"), None, &[], &|_| None)
            .unwrap();
    assert_eq!(settings.upstream.targets, [Target::Unix("/app.sock".into())]);
    assert_eq!(settings.proxy.listen, ListenAddress::Tcp("0.0.0.0:1".to_owned()));
    assert_eq!(settings.admin.listen, None);
    assert!(matches!(settings.store.location, Location::Redis(address) if address.database == 2));
}

#[test]
fn list_flags_are_comma_separated() {
    let load = |networks| from_flags("http://a,http://b", None, None, None, Some(networks), &[], &|_| None);
    let LoadedConfig { settings, .. } = load("10.0.0.0/8, ::1").unwrap();
    assert_eq!(settings.upstream.targets.len(), 2);
    assert_eq!(settings.proxy.trusted_proxies, ["10.0.0.0/8", "::1/128"].map(|text| text.parse().unwrap()));
    let error = load("10.0.0.0/8,balancer").unwrap_err().to_string();
    assert!(error.starts_with("command line:2:19: `balancer` is not a network"), "{error}");
}

#[test]
fn require_flag_adds_route() {
    let LoadedConfig { settings, .. } = load("http://a", &["POST /payments/{id}", "PUT  /b"]).unwrap();
    let [payments, put] = settings.routes.routes.as_slice() else { panic!("two routes") };
    assert_eq!(payments.name.to_string(), "POST /payments/{id}");
    assert_eq!(payments.policy.methods, [Method::POST]);
    assert!(payments.policy.key.required);
    assert_eq!(payments.policy.scope.anonymous, Anonymous::Share);
    assert_eq!((put.matcher.path.as_str(), put.policy.methods.as_slice()), ("/b", [Method::PUT].as_slice()));
    assert!(!settings.routes.defaults.policy.key.required);
    assert!(settings.routes.find(&Method::POST, "x", "/payments/1").policy.key.required);
}

#[test]
fn diagnostics_quote_invalid_flags() {
    let diagnostics = from_flags(
        "ftp://a",
        Some("8080"),
        None,
        Some("redis://:hunter2@"),
        None,
        &["/a".to_owned(), "post /b".to_owned()],
        &|_| None,
    )
    .unwrap_err();
    let expected = "\
error: unsupported URL scheme
 --> command line:1:12
  |
1 | --upstream ftp://a
  |            ^^^^^^^
  |
  = help: use `http://HOST:PORT`, `https://HOST:PORT` or `unix:PATH`

error: `8080` has no host
 --> command line:2:10
  |
2 | --listen 8080
  |          ^^^^
  |
  = help: did you mean `127.0.0.1:8080`?

error: the URL has no valid HOST:PORT
 --> command line:3:9
  |
3 | --store redis://*********
  |         ^^^^^^^^^^^^^^^^^
  |
  = help: use `redis://HOST:PORT/DB`

error: `/a` is not a method and a path
 --> command line:4:11
  |
4 | --require /a
  |           ^^
  |
  = help: for example --require 'POST /payments'

error: method `post` must be uppercase
 --> command line:5:11
  |
5 | --require post /b
  |           ^^^^^^^
  |
  = help: did you mean `POST`?
";
    assert_eq!(diagnostics.render(false), expected);
}

#[test]
fn rejects_duplicate_require_flags() {
    let diagnostics = load("http://a", &["POST /a", "POST /a"]).unwrap_err();
    assert_eq!(
        diagnostics.to_string(),
        "command line:3:11: duplicate route name `POST /a`\n\
         command line:3:11: this route can never match (all its requests are matched first by `POST /a`)"
    );
}

#[test]
fn admin_token_comes_from_environment() {
    let load = |token: Option<&str>| {
        let env = |name: &str| token.filter(|_| name == "ONCEGATE_ADMIN_TOKEN").map(str::to_owned);
        from_flags("http://a", None, None, None, None, &[], &env).map(|loaded| loaded.settings.admin.token)
    };
    assert_eq!(load(Some("secret")).unwrap().as_deref(), Some("secret"));
    assert_eq!((load(Some("")).unwrap(), load(None).unwrap()), (None, None));
    let output = load(Some("two words")).unwrap_err().render(false);
    assert!(output.contains("ONCEGATE_ADMIN_TOKEN") && !output.contains("two words"), "{output}");
}

#[test]
fn invalid_wait_replicas_is_reported_once() {
    for (store, replicas) in
        [("redis+cluster://localhost", "two"), ("redis+sentinel://localhost/a", "101"), ("rediz://a", "1")]
    {
        let env = |name: &str| (name == "ONCEGATE_WAIT_REPLICAS").then(|| replicas.to_owned());
        let Err(errors) = from_flags("http://127.0.0.1:9", None, None, Some(store), None, &[], &env) else {
            panic!("{store}")
        };
        assert_eq!(errors.0.len(), 1, "{errors}");
    }
}
