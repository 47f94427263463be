//! What `oncegate check` accepts together with a credential in the body.

use std::fs;

use crate::support::{
    encryption::write_key_files,
    proxy::{ProxyBuilder, run_cli, run_cli_in},
    repo::read_repo_file,
};

const IN_SCOPE: &str = "scope = ['json:/token']\nkey.uniqueness = 'caller'";
const FOR_HEADER: &str = "caller_headers.from_body.X-Token = 'json:/token'";
const LOOKUP: &str = "scope = ['forward-auth']\n\
                      forward_auth = { request = 'GET /me', identity = 'json:/id' }";

/// Returns the errors of a file with these lines in `[defaults]` and in a route.
fn errors(defaults: &str, route: &str) -> Option<String> {
    let config = ProxyBuilder::new("http://127.0.0.1:9000")
        .set("server", "trusted_proxies = ['127.0.0.1/32']")
        .defaults(defaults)
        .route(&format!("name = 'pay'\npath = '/pay'\n{route}"));
    config.write();

    let output = run_cli(&["check", "--config", config.file().to_str().unwrap()]);
    (output.code != 0).then_some(output.stderr)
}

#[track_caller]
fn assert_refused(defaults: &str, route: &str, expected: &str) {
    let errors = errors(defaults, route).unwrap_or_else(|| panic!("accepted: {route}"));
    assert!(errors.contains(expected), "{route}\n{errors}");
}

#[test]
fn field_that_is_part_of_the_caller_needs_a_choice_of_uniqueness() {
    for route in [
        "scope = ['json:/token']",
        "scope = ['header:Authorization', 'form:token']",
        "scope = ['xml:/a/token']",
        "caller_headers.from_body.X-API-Key = 'json:/token'",
    ] {
        assert_refused("", route, "`key.uniqueness` must be set");
        assert_refused("", route, "only for a secret that never changes");

        assert_eq!(errors("key.uniqueness = 'global'", route), None);
        assert_eq!(
            errors("", &format!("{route}\nkey.uniqueness = 'caller'")),
            None
        );
    }
    assert_eq!(errors("", FOR_HEADER), None);
}

#[test]
fn credential_has_no_other_use() {
    for credential in [IN_SCOPE, FOR_HEADER] {
        let credential = credential.replace("/token", "/t");

        for (route, expected) in [
            ("key.sources = ['json:/t']", "a credential and a key"),
            (
                "key.sources = [['json:/id', 'json:/t']]",
                "a credential and a key",
            ),
            ("stamp = 'json:/t'", "a credential and the `stamp`"),
            ("replay.echo = 'json:/t'", "a credential and `replay.echo`"),
            ("reference = ['json:/t']", "cannot be a reference"),
        ] {
            assert_eq!(errors("", route), None);
            assert_refused(&credential, route, expected);
        }
    }

    let other_route = "reference = ['header:X-Sid']\ncaller_headers.from_body = {}";
    let from_body = "caller_headers.from_body.X-Sid = 'json:/t'";
    assert_refused(from_body, other_route, "cannot be a reference");
}

#[test]
fn field_cannot_stand_for_a_header_that_clients_must_not_choose() {
    for name in [
        "Host",
        "Content-Length",
        "Content_Length",
        "Content-Type",
        "Transfer-Encoding",
        "Connection",
        "Forwarded",
        "X-Forwarded-For",
        "X_Forwarded_Host",
        "X-Real-IP",
        "CF-Connecting-IP",
        "X-User",
        "X_User",
        "X-HTTP-Method-Override",
        "Idempotency-Key",
        "Idempotency-Cancel",
        "Cookie",
    ] {
        let route = format!("scope = []\ncaller_headers.from_body.{name} = 'json:/token'");
        assert_refused("scope = ['trusted-header:X-User']", &route, "cannot");
    }

    let no_name = "caller_headers.from_body.'X Token' = 'json:/token'";
    assert_refused("", no_name, "not a valid header name");
    let twice = "caller_headers.from_body = { X-Token = 'json:/a', x-token = 'json:/b' }";
    assert_refused("", twice, "appears twice");
    let no_body_field = "caller_headers.from_body.X-Token = 'query:token'";
    assert_refused("", no_body_field, "expected `json:/POINTER`");
}

#[test]
fn settings_that_would_miss_the_field_are_refused() {
    let authorize = "replay.authorize = 'GET /me'";
    assert_refused(IN_SCOPE, authorize, "cannot carry the credential");
    assert_eq!(
        errors(IN_SCOPE, &format!("{authorize}\n{FOR_HEADER}")),
        None
    );

    let fingerprint = "fingerprint.headers = ['X-Token']";
    assert_refused(FOR_HEADER, fingerprint, "covers only real headers");
}

#[test]
fn table_of_a_route_replaces_the_inherited_one() {
    let stamp = "stamp = 'json:/token'";

    assert_refused(FOR_HEADER, stamp, "a credential and the `stamp`");
    for table in ["{}", "{ X-Other = 'json:/other' }"] {
        let route = format!("{stamp}\ncaller_headers.from_body = {table}");
        assert_eq!(errors(FOR_HEADER, &route), None);
    }
}

#[test]
fn probe_neither_stores_a_credential_nor_mistakes_its_caller() {
    let probe =
        |path: &str| format!("unknown = 'probe'\nprobe.match = {{ '/key' = '{{key}}' }}\n{path}");
    let by_key = probe("probe.path = '/payments/{key}'");
    let with_token = probe("probe.path = '/payments/{key}?token={json:/token}'");
    let verified = format!("{LOOKUP}\n{FOR_HEADER}");

    assert_refused(IN_SCOPE, &by_key, "the operation of another caller");
    let with_shared_key = IN_SCOPE.replace('[', "['header:X-API-Key', ");
    assert_refused(&with_shared_key, &by_key, "the operation of another caller");
    assert_eq!(errors(IN_SCOPE, &with_token), None);
    assert_eq!(errors(&IN_SCOPE.replace("caller", "global"), &by_key), None);
    assert_eq!(errors(&verified, &with_token), None);

    let in_path = probe("probe.path = '/{json:/token}/payments/{key}'");
    assert_refused(&verified, &in_path, "not covered by the fingerprint");

    let fetch = "probe.fetch = '/{json:/token}/{result:/id}'";
    assert_refused(
        IN_SCOPE,
        &format!("{with_token}\n{fetch}"),
        "is a credential",
    );
}

#[test]
fn check_warns_of_a_credential_unless_the_store_has_both_keys() {
    const HASH_KEY: &str = "hash_key = '${file:oncegate-hash.key}'";
    const ENCRYPTION_KEY: &str = "encryption_key = '${file:oncegate.key}'";

    let dir = tempfile::tempdir().unwrap();
    write_key_files(dir.path());
    let check = |store: &str, route: &str| {
        let file = format!(
            "upstream.url = 'http://127.0.0.1:9000'\n[store]\n{store}\n\
             [[route]]\nname = 'pay'\npath = '/pay'\n{route}"
        );
        fs::write(dir.path().join("oncegate.toml"), file).unwrap();

        let output = run_cli_in(dir.path(), &["check"]);
        assert_eq!(output.code, 0, "{}", output.stderr);
        output.stderr
    };

    for route in [IN_SCOPE, FOR_HEADER] {
        for (store, missing) in [("", "hash_key"), (HASH_KEY, "encryption_key")] {
            let warnings = check(store, route);
            let expected = format!("warning: without `store.{missing}`");
            assert_eq!(warnings.matches(&expected).count(), 1, "{warnings}");
        }

        assert_eq!(check(&format!("{HASH_KEY}\n{ENCRYPTION_KEY}"), route), "");
        assert_eq!(check("", &format!("{route}\nmode = 'off'")), "");
    }
}

#[test]
fn examples_with_secrets_use_the_keys_that_init_generates() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(run_cli_in(dir.path(), &["init", "."]).code, 0);
    let path = dir.path().join("oncegate.toml");
    let store_of = |file: &str| file.parse::<toml::Table>().unwrap().remove("store");
    let generated = store_of(&fs::read_to_string(&path).unwrap()).unwrap();

    for example in [
        "soap",
        "parse",
        "hidden-field",
        "xml-rpc",
        "zabbix",
        "graphql",
        "mcp",
        "json-rpc",
    ] {
        let file = read_repo_file(&format!("docs/examples/{example}.toml"));
        assert_eq!(store_of(&file).as_ref(), Some(&generated), "{example}");

        fs::write(&path, file).unwrap();
        let output = run_cli_in(dir.path(), &["check"]);
        assert_eq!((output.code, &*output.stderr), (0, ""), "{example}");
    }
}
