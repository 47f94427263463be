//! Tests for the inheritance and validation of key sources.

use std::path::Path;

use crate::config::{Diagnostics, LoadedConfig, parse};

fn load(defaults: &str, route: &str) -> Result<LoadedConfig, Diagnostics> {
    let text =
        format!("upstream.url = 'http://api:1'\n[defaults]\n{defaults}\n[[route]]\nname = 'r'\npath = '/'\n{route}");
    parse(&text, "test.toml", Path::new(""), &|_| None)
}

#[test]
fn either_setting_on_a_route_replaces_both_defaults() {
    for (defaults, route, expected) in [
        ("key.header = 'A'", "key.sources = ['json:/id']", "json:/id"),
        ("key.sources = ['json:/id']", "key.header = 'Idempotency-Key'", "header:idempotency-key"),
        ("key.sources = ['json:/id']", "key.required = true", "json:/id"),
        ("key.header = 'A'", "", "header:a"),
    ] {
        let settings = load(defaults, route).unwrap().settings;
        assert_eq!(settings.routes.routes[0].policy.key.sources, [expected.parse::<super::KeySource>().unwrap()]);
    }
}

#[test]
fn conflicts_are_reported_once() {
    for (route, message) in [
        ("key = { header = 'A', sources = ['json:/id'] }", "are both set"),
        ("key.sources = []", "is empty"),
        ("key.sources = ['json:id']", "is not a key source"),
        ("key.sources = [[]]", "is not a key source"),
        ("key.sources = [['form:a']]", "two or more fields"),
        ("key.sources = [['form:a', 'request-hash']]", "two or more fields"),
        ("key.sources = [['form:a', 'header:X-API-Key']]", "an entry in `scope`"),
        ("key.sources = [['form:a', 'form:b']]\nunknown = 'probe'\nprobe.path = '/{key}'", "combined key"),
        ("key.sources = ['header:Host']", "cannot be used here"),
        ("key.sources = ['query:k', 'header:Cookie']", "cannot be the key header"),
        ("key.sources = ['query:k', 'header:X-API-Key']", "an entry in `scope`"),
        ("key.sources = ['request-hash', 'query:k']", "must be the last"),
        ("key.sources = ['request-hash']\nfingerprint.body = 'none'", "`fingerprint.body"),
        ("key.sources = ['request-hash']\nkey.uniqueness = 'global'", "`key.uniqueness"),
        ("key.sources = ['request-hash']\nkey.window = '2d'", "longer than `retention`"),
        ("key.sources = ['request-hash']\nunknown = 'probe'\nprobe.path = '/{key}'", "a key that the client sends"),
    ] {
        let Err(errors) = load("methods = ['POST']", route) else { panic!("accepted: {route}") };
        assert!(errors.0.len() == 1 && errors.0[0].message.contains(message), "{errors}");
    }
}

#[test]
fn unused_window_is_a_warning() {
    let warns = |route: &str| {
        load("key.window = '1m'", route).unwrap().warnings.iter().any(|warning| warning.message.contains("key.window"))
    };
    assert!(warns(""));
    assert!(!warns("key.sources = ['request-hash']"));
}

#[test]
fn probe_may_use_the_fields_of_a_combined_key_although_the_body_is_ignored() {
    let route = "fingerprint.body = 'none'\nunknown = 'probe'\nprobe.path = '/{form:a}/{form:b}'\nkey.sources";
    assert!(load("", &format!("{route} = [['form:a', 'form:b']]")).is_ok());
    assert!(load("", &format!("{route} = [['form:a', 'form:b'], 'form:c']")).is_err());
}
