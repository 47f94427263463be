//! Pins the constants and logic from which record IDs, caller tags and fingerprints are derived.

mod constants;
mod requests;

use std::path::Path;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use http::{HeaderMap, header};
use oncegate::internal::config;
use oncegate_core::idempotency::{
    Caller, Policy,
    identity::{
        caller::{BodyCredentials, CallerId, VerifiedIdentity},
        header_names::{Kind, Name},
    },
    samples,
};

const CONSEQUENCE: &str = "this can change record IDs, caller tags or fingerprints, so that \
                           retries execute again or are rejected after an upgrade; see \"Frozen \
                           values\" in docs/upgrading.md";

/// This is the only list that may grow.
#[test]
fn no_tool_header_is_removed() {
    for name in [
        "postman-token",
        "x-vercel-proxy-signature",
        "x-vercel-proxy-signature-ts",
    ] {
        let is_listed = Name::new(name).is(Kind::Tool);
        assert!(is_listed, "{name} is not listed: {CONSEQUENCE}");
    }
}

fn id_of_jwt(payload: &str) -> CallerId {
    let token = format!("Bearer e30.{}.", URL_SAFE_NO_PAD.encode(payload));
    let headers = HeaderMap::from_iter([(header::AUTHORIZATION, token.parse().unwrap())]);

    let scope = samples::policy().scope;
    let caller = Caller::identify(
        &scope,
        &headers,
        "",
        BodyCredentials::NONE,
        &VerifiedIdentity::default(),
    );
    caller.unwrap().id()
}

/// Another version or feature of `serde_json` could print a number differently, sort the members of
/// an object, or have another limit on nesting.
#[test]
fn json_library_finds_the_same_user_in_a_jwt() {
    let other_claims: String = (0..128).map(|index| format!(r#""z{index}":1,"#)).collect();
    let nested = |depth| {
        let arrays = "[".repeat(depth) + &"]".repeat(depth);
        format!(r#"{{"uid":7,"a":{arrays}}}"#)
    };

    for (payload, user) in [
        (r#"{"uid":1.50}"#.to_owned(), "1.5"),
        (r#"{"uid":1e3}"#.to_owned(), "1000.0"),
        (
            r#"{"uid":18446744073709551616}"#.to_owned(),
            "1.8446744073709552e+19",
        ),
        (format!(r#"{{{other_claims}"uid":7}}"#), ""),
        (nested(126), "7"),
        (nested(127), ""),
    ] {
        assert_eq!(
            id_of_jwt(&payload),
            id_of_jwt(&format!(r#"{{"sub":"{user}"}}"#)),
            "{payload}: {CONSEQUENCE}"
        );
    }
}

fn policy_of(route: &str) -> Policy {
    let text = format!(
        "upstream.url = 'http://127.0.0.1:9000'\n\
         server.trusted_proxies = ['10.0.0.7/32']\n\
         [[route]]\nname = 'a'\npath = '/a'\n{route}"
    );
    let loaded = config::parse(&text, "test.toml", Path::new("/"), &|_| None)
        .unwrap_or_else(|errors| panic!("{errors}"));

    loaded.settings.routes.routes[0].policy.clone()
}

/// The sample stores pin the other defaults.
#[test]
fn defaults_that_depend_on_other_settings_are_unchanged() {
    const BY_HASH: &str = "key.sources = ['request-hash']";

    assert!(
        policy_of("outcome = 'webhook'").key.per_path,
        "{CONSEQUENCE}"
    );
    assert!(policy_of("").fingerprint.detects_json, "{CONSEQUENCE}");
    assert!(
        !policy_of(BY_HASH).fingerprint.detects_json,
        "{CONSEQUENCE}"
    );

    for (source, compares_cookies) in [
        ("header:X-Api-Key", true),
        ("query:api_key", true),
        ("cookie:session", false),
        ("trusted-header:X-User", false),
        ("forward-auth", false),
    ] {
        let policy = policy_of(&format!(
            "{BY_HASH}\nscope = ['{source}']\n\
             forward_auth = {{ request = 'GET /me', identity = 'json:/id' }}"
        ));
        assert_eq!(
            policy.scope.caller_headers.compares_cookies, compares_cookies,
            "{source}: {CONSEQUENCE}"
        );
    }
}
