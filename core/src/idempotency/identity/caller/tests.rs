//! Tests for caller identification and record IDs.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use proptest::prelude::*;

use super::{
    Caller, CallerError, CertificateName, ClaimValue, Issuer, RecordId, UpstreamIdentity,
    VerifiedIdentity, VerifiedToken, bearer_token, compared_headers, credential_headers,
    is_caller_header, jwt, with_query_credentials,
};
use crate::idempotency::{
    IdempotencyKey, Policy,
    policy::{
        Anonymous, AuthorizeRequest, ForwardAuth, KeyRules, KeySource, ScopeRules, ScopeSource,
        Uniqueness,
    },
    samples,
};

fn header(name: &str) -> ScopeSource {
    ScopeSource::Header(name.parse().unwrap())
}

fn cookie(name: &str) -> ScopeSource {
    ScopeSource::Cookie(name.to_owned())
}

fn rules(sources: impl IntoIterator<Item = ScopeSource>) -> ScopeRules {
    ScopeRules {
        sources: sources.into_iter().collect(),
        ..ScopeRules::default()
    }
}

fn default_rules() -> ScopeRules {
    rules([header("authorization"), header("x-api-key")])
}

fn share_anonymous(rules: ScopeRules) -> ScopeRules {
    ScopeRules {
        anonymous: Anonymous::Share,
        ..rules
    }
}

/// Returns rules that look up the caller with a request that carries `X-Shop-Id` and `X-Region`.
fn forward_auth() -> ScopeRules {
    let auth = ForwardAuth {
        request: AuthorizeRequest {
            method: Method::GET,
            target: "/me".parse().unwrap(),
        },
        identity: "json:/id".parse().unwrap(),
        headers: ["x-shop-id", "x-region"]
            .map(HeaderName::from_static)
            .to_vec(),
        cache_ttl: std::time::Duration::ZERO,
    };
    ScopeRules {
        forward_auth: Some(auth),
        ..rules([ScopeSource::ForwardAuth])
    }
}

fn headers<V: AsRef<[u8]>>(lines: impl IntoIterator<Item = (&'static str, V)>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in lines {
        headers.append(
            HeaderName::from_static(name),
            HeaderValue::from_bytes(value.as_ref()).unwrap(),
        );
    }
    headers
}

fn caller(rules: &ScopeRules, lines: &[(&'static str, &str)]) -> Caller {
    Caller::identify(
        rules,
        &headers(lines.iter().copied()),
        "",
        &VerifiedIdentity::default(),
    )
    .unwrap()
}

fn caller_error(rules: &ScopeRules, lines: &[(&'static str, &str)]) -> CallerError {
    Caller::identify(
        rules,
        &headers(lines.iter().copied()),
        "",
        &VerifiedIdentity::default(),
    )
    .unwrap_err()
}

/// Returns the record ID for the key `k`.
fn record_id(caller: &Caller) -> RecordId {
    RecordId::derive("oncegate", caller, &key("k"))
}

fn key(text: &str) -> IdempotencyKey {
    let rules = KeyRules {
        max_length: usize::MAX,
        ..KeyRules::default()
    };
    let quoted = format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""));
    IdempotencyKey::parse(quoted.as_bytes(), &rules).unwrap()
}

fn token(header: &str, payload: &str, signature: &str) -> String {
    let encode = |text: &str| URL_SAFE_NO_PAD.encode(text);
    format!(
        "{}.{}.{}",
        encode(header),
        encode(payload),
        encode(signature)
    )
}

fn bearer(payload: &str) -> String {
    format!(
        "Bearer {}",
        token(r#"{"alg":"ES256"}"#, payload, "signature")
    )
}

fn issuer_and_subject(authorization: &[u8]) -> Option<(Issuer, String)> {
    jwt::parse_unverified(authorization).map(|jwt| (jwt.issuer, jwt.subject))
}

fn bearer_caller(payload: &str) -> Caller {
    caller(&default_rules(), &[("authorization", &bearer(payload))])
}

// Header credentials

#[test]
fn same_credential_is_same_caller() {
    let one = caller(&default_rules(), &[("authorization", "Basic abc")]);
    assert_eq!(
        one,
        caller(
            &default_rules(),
            &[("authorization", "Basic abc"), ("accept", "x")]
        )
    );
}

#[test]
fn different_credential_is_different_caller() {
    let one = caller(&default_rules(), &[("authorization", "Basic abc")]);
    let two = caller(&default_rules(), &[("authorization", "Basic abd")]);
    assert_ne!(record_id(&one), record_id(&two));
    assert_ne!(one.tag(), two.tag());
}

#[test]
fn source_name_is_part_of_identity() {
    let one = caller(&default_rules(), &[("authorization", "abc")]);
    let two = caller(&default_rules(), &[("x-api-key", "abc")]);
    assert_ne!(record_id(&one), record_id(&two));
    let sources = rules([header("session"), cookie("session")]);
    let one = caller(&sources, &[("session", "abc")]);
    let two = caller(&sources, &[("cookie", "session=abc")]);
    assert_ne!(record_id(&one), record_id(&two));
}

#[test]
fn present_sources_are_combined() {
    let both = caller(
        &default_rules(),
        &[("authorization", "a"), ("x-api-key", "b")],
    );
    let one = caller(&default_rules(), &[("authorization", "a")]);
    let exchanged = caller(
        &default_rules(),
        &[("authorization", "b"), ("x-api-key", "a")],
    );
    assert_ne!(record_id(&both), record_id(&one));
    assert_ne!(record_id(&both), record_id(&exchanged));
}

#[test]
fn source_order_and_repeats_are_ignored() {
    let lines = [
        ("authorization", "a"),
        ("x-api-key", "b"),
        ("cookie", "s=c"),
    ];
    let one = caller(
        &rules([header("authorization"), header("x-api-key"), cookie("s")]),
        &lines,
    );
    let two = caller(
        &rules([
            cookie("s"),
            header("x-api-key"),
            header("authorization"),
            cookie("s"),
        ]),
        &lines,
    );
    assert_eq!(one, two);
}

#[test]
fn absent_source_is_ignored() {
    let lines = [("authorization", "a")];
    assert_eq!(
        caller(&rules([header("authorization")]), &lines),
        caller(&default_rules(), &lines)
    );
}

#[test]
fn credentials_are_compared_as_bytes() {
    let identify = |value: &[u8]| {
        Caller::identify(
            &default_rules(),
            &headers([("x-api-key", value)]),
            "",
            &VerifiedIdentity::default(),
        )
        .unwrap()
    };
    assert_ne!(
        record_id(&identify(b"a\xFF")),
        record_id(&identify(b"a\xFE"))
    );
    assert_ne!(
        record_id(&identify(b"a\xFF")),
        record_id(&identify("a\u{FFFD}".as_bytes()))
    );
}

#[test]
fn whitespace_around_credential_is_ignored() {
    let one = caller(&default_rules(), &[("authorization", "Basic abc")]);
    assert_eq!(
        one,
        caller(&default_rules(), &[("authorization", " \tBasic abc ")])
    );
}

#[test]
fn duplicate_source_header_is_rejected() {
    assert_eq!(
        caller_error(
            &default_rules(),
            &[("authorization", "a"), ("authorization", "a")]
        ),
        CallerError::DuplicateCredential
    );
    assert_eq!(
        caller_error(
            &default_rules(),
            &[("authorization", ""), ("authorization", "a")]
        ),
        CallerError::DuplicateCredential
    );
    let with_other_source = [
        ("authorization", "a"),
        ("x-api-key", "b"),
        ("x-api-key", "c"),
    ];
    assert_eq!(
        caller_error(&default_rules(), &with_other_source),
        CallerError::DuplicateCredential
    );
    assert_eq!(
        caller_error(&share_anonymous(default_rules()), &with_other_source),
        CallerError::DuplicateCredential
    );
}

#[test]
fn unrelated_header_may_repeat() {
    caller(
        &default_rules(),
        &[("authorization", "a"), ("x-tenant", "b"), ("x-tenant", "c")],
    );
}

#[test]
fn blank_credential_is_treated_as_absent() {
    for empty in ["", " ", "Bearer", "bearer ", "Basic"] {
        assert_eq!(
            caller_error(&default_rules(), &[("authorization", empty)]),
            CallerError::Unknown,
            "{empty:?}"
        );
    }
    let one = caller(&default_rules(), &[("x-api-key", "b")]);
    assert_eq!(
        one,
        caller(
            &default_rules(),
            &[("authorization", ""), ("x-api-key", "b")]
        )
    );
    // Scheme names are special only in `Authorization`.
    caller(&default_rules(), &[("x-api-key", "bearer")]);
}

#[test]
fn debug_output_shows_no_digest() {
    let shown = format!("{:?}", caller(&default_rules(), &[("authorization", "a")]));
    assert_eq!(
        shown,
        "Caller { identity: CallerId(…), tag: CallerTag(…), by_unverified_jwt: false, is_verified: \
         false, has_trusted_header: false, uniqueness: Caller }"
    );
}

#[test]
fn debug_output_shows_no_verified_identity() {
    let identity = VerifiedIdentity {
        certificate: Some(CertificateName(b"name"[..].into())),
        upstream: Some(UpstreamIdentity::new("7")),
        ..verified("idp", &[("sub", text_claim("7"))])
    };
    assert_eq!(
        format!("{identity:?} {:?}", text_claim("7")),
        "VerifiedIdentity { token: Some(VerifiedToken(…)), certificate: Some(CertificateName(…)), \
         upstream: Some(UpstreamIdentity(…)) } text"
    );
}

// Signed requests

#[test]
fn new_signature_has_same_id_and_different_tag() {
    for (source, name, template) in [
        (
            "authorization",
            "authorization",
            "AWS4-HMAC-SHA256 Credential=USER/NONCE/s3, Signature=NONCE",
        ),
        (
            "authorization",
            "authorization",
            "Signature keyId=a/USER, signature=NONCE",
        ),
        ("authorization", "authorization", "AWS USER:NONCE"),
        ("authorization", "authorization", "X-HMAC USER:NONCE"),
        ("authorization", "signature", "keyId=USER, signature=NONCE"),
        ("signature", "signature", "keyId=USER, signature=NONCE"),
    ] {
        let [first, retry, other] = [("a", "1"), ("a", "2"), ("b", "1")].map(|(user, nonce)| {
            caller(
                &rules([header(source)]),
                &[(
                    name,
                    &template.replace("USER", user).replace("NONCE", nonce),
                )],
            )
        });
        assert_eq!(first.id(), retry.id(), "{template}");
        assert_ne!(first.tag(), retry.tag(), "{template}");
        assert_ne!(first.id(), other.id(), "{template}");
        assert!(!first.is_verified(), "{template}");
    }
}

#[test]
fn message_signature_does_not_replace_another_credential() {
    let id = |token| {
        caller(
            &default_rules(),
            &[
                ("authorization", token),
                ("signature", "keyId=a, signature=1"),
            ],
        )
        .id()
    };
    assert_ne!(id("Bearer a"), id("Bearer b"));
}

// Headers outside `scope`

#[test]
fn tenant_headers_and_unverified_credentials_are_compared() {
    let trusted = rules([ScopeSource::TrustedHeader("x-user".parse().unwrap())]);
    for (rules, sent, compared) in [
        (
            &default_rules(),
            "authorization accept x-forwarded-host x-token x-tenant",
            "x-tenant x-token",
        ),
        (&rules([]), "x-token x-tenant", "x-tenant"),
        (&rules([claim("sub")]), "authorization x-token", "x-token"),
        (&trusted, "x-user x-token x-tenant", "x-tenant"),
        (&trusted, "x-token", "x-token"),
        (
            &forward_auth(),
            "accept x-forwarded-host x-shop-id x-tenant",
            "x-forwarded-host x-tenant",
        ),
        (&forward_auth(), "accept x-token", ""),
        (&forward_auth(), "cookie x-token", "x-token"),
        (&forward_auth(), "authorization x-token", "x-token"),
    ] {
        let headers = headers(sent.split(' ').map(|name| (name, "a")));
        let names: Vec<_> = compared_headers(rules, &headers)
            .into_iter()
            .map(HeaderName::as_str)
            .collect();
        assert_eq!(
            names.join(" "),
            compared,
            "{sent} under {:?}",
            rules.sources
        );
    }
}

#[test]
fn caller_headers_are_recognized_or_configured() {
    let mut included = default_rules();
    included
        .caller_headers
        .include
        .push(HeaderName::from_static("x-region"));
    for (rules, expected) in [
        (default_rules(), &["x-tenant"][..]),
        (included, &["x-region", "x-tenant"]),
        (rules([header("x-region")]), &["x-region", "x-tenant"]),
        (forward_auth(), &["cookie", "x-region", "x-tenant"]),
    ] {
        let mut names = vec!["accept", "cookie", "x-region", "x-tenant"];
        names.retain(|name| is_caller_header(&rules, &name.parse().unwrap()));
        assert_eq!(names, expected, "{rules:?}");
    }
}

// Requests on the caller's behalf

#[test]
fn only_caller_headers_and_listed_cookies_are_passed_on() {
    let (token, cookies) = (("x-token", "t"), ("cookie", "a=1; b=2; c=3"));
    // The name of the key's header looks like that of a credential.
    let key = KeyRules {
        sources: vec![KeySource::header(HeaderName::from_static("x-key"))],
        ..KeyRules::default()
    };
    let sent = headers([token, cookies, ("accept", "x"), ("x-key", "k")]);
    for (scope, expected) in [
        (default_rules(), vec![token]),
        (
            rules([cookie("a"), cookie("c")]),
            vec![token, ("cookie", "a=1; c=3")],
        ),
        (rules([cookie("a"), header("cookie")]), vec![token, cookies]),
    ] {
        let policy = Policy {
            scope,
            key: key.clone(),
            ..samples::policy()
        };
        assert_eq!(credential_headers(&policy, &sent), headers(expected));
    }
}

#[test]
fn only_listed_query_parameters_are_passed_on() {
    let rules = rules([ScopeSource::Query("token".to_owned())]);
    assert_eq!(
        with_query_credentials(&rules, "/me", "a=1&t%6Fken=x+y"),
        "/me?t%6Fken=x+y"
    );
    assert_eq!(
        with_query_credentials(&rules, "/me?b", "token=x"),
        "/me?b&token=x"
    );
    assert_eq!(with_query_credentials(&rules, "/me", "a=1"), "/me");
}

// Cookies

#[test]
fn cookie_is_found_in_any_cookie_header() {
    let sources = rules([cookie("session")]);
    let one = caller(&sources, &[("cookie", "session=abc")]);
    for lines in [
        &[("cookie", "a=1; session=abc; b=2")][..],
        &[("cookie", "a=1;session=abc;")],
        &[
            ("cookie", "a=1"),
            ("cookie", "session=abc"),
            ("cookie", "b=2"),
        ],
        &[("cookie", " ; ;session=abc \t; x")],
        &[(
            "cookie",
            "SESSION=other; session=abc; xsession=1; session2=2",
        )],
    ] {
        assert_eq!(one, caller(&sources, lines), "{lines:?}");
    }
}

#[test]
fn cookie_value_is_not_normalized() {
    let sources = rules([cookie("s")]);
    let ids: Vec<_> = ["s=a", "s=A", "s=\"a\"", "s=%61", "s==a", "s=a=", "s= a"]
        .map(|line| record_id(&caller(&sources, &[("cookie", line)])))
        .into();
    for (index, one) in ids.iter().enumerate() {
        assert!(!ids[..index].contains(one), "{index}");
    }
}

#[test]
fn duplicate_source_cookie_is_rejected() {
    let sources = rules([cookie("s"), header("authorization")]);
    for lines in [
        &[("cookie", "s=a; s=b")][..],
        &[("cookie", "s=a; s=a")],
        &[("cookie", "s=a"), ("cookie", "s=b")],
        &[("cookie", "s=a; s")],
        &[("cookie", "s =a; s=b")],
        &[("cookie", "s=; s=b"), ("authorization", "x")],
    ] {
        assert_eq!(
            caller_error(&sources, lines),
            CallerError::DuplicateCredential,
            "{lines:?}"
        );
    }
}

#[test]
fn unrelated_cookie_may_repeat() {
    caller(&rules([cookie("s")]), &[("cookie", "a=1; s=a; a=2")]);
}

#[test]
fn empty_cookie_is_treated_as_absent() {
    for line in ["s=", "s", "s= ", "t=1"] {
        assert_eq!(
            caller_error(&rules([cookie("s")]), &[("cookie", line)]),
            CallerError::Unknown,
            "{line:?}"
        );
    }
}

#[test]
fn split_cookie_headers_are_joined() {
    let sources = rules([header("cookie")]);
    let whole = caller(&sources, &[("cookie", "a=1; b=2; c=3")]);
    assert_eq!(
        whole,
        caller(
            &sources,
            &[("cookie", "a=1"), ("cookie", "b=2"), ("cookie", "c=3")]
        )
    );
    assert_ne!(
        record_id(&whole),
        record_id(&caller(&sources, &[("cookie", "a=1; b=2")]))
    );
}

#[test]
fn cookies_are_compared_only_for_a_request_hash_and_if_configured() {
    let (request_hash, sent_key) = (IdempotencyKey::request_hash(&[0; 32]), key("k"));
    for (compares_cookies, key, differs) in [
        (true, &request_hash, true),
        (true, &sent_key, false),
        (false, &request_hash, false),
    ] {
        let mut rules = rules([]);
        rules.caller_headers.compares_cookies = compares_cookies;
        let tag =
            |cookies| caller(&rules, &[]).tag_for(key, &rules, &headers([("cookie", cookies)]));
        assert_eq!(
            tag("a=1") != tag("a=2"),
            differs,
            "{compares_cookies} {key:?}"
        );
    }
}

// Anonymous requests

#[test]
fn anonymous_request_follows_route_policy() {
    assert_eq!(
        caller_error(&default_rules(), &[("accept", "x")]),
        CallerError::Unknown
    );
    let shared = caller(&share_anonymous(default_rules()), &[("accept", "x")]);
    assert_eq!(shared, caller(&share_anonymous(default_rules()), &[]));
    assert_ne!(
        record_id(&shared),
        record_id(&caller(
            &share_anonymous(default_rules()),
            &[("authorization", "anonymous")]
        ))
    );
}

#[test]
fn request_with_unrecognized_cookie_is_never_shared() {
    for line in ["session=abc", "", "x"] {
        assert_eq!(
            caller_error(&share_anonymous(default_rules()), &[("cookie", line)]),
            CallerError::Unknown,
            "{line:?}"
        );
    }
    assert_eq!(
        caller_error(&share_anonymous(rules([cookie("s")])), &[("cookie", "t=1")]),
        CallerError::Unknown
    );
    caller(
        &share_anonymous(default_rules()),
        &[("cookie", "session=abc"), ("authorization", "a")],
    );
}

#[test]
fn empty_scope_is_shared_by_all() {
    for rules in [rules([]), share_anonymous(rules([]))] {
        let one = caller(&rules, &[]);
        assert_eq!(
            one,
            caller(
                &rules,
                &[
                    ("authorization", "a"),
                    ("authorization", "b"),
                    ("cookie", "s=1; s=2")
                ]
            )
        );
    }
    assert_ne!(
        record_id(&caller(&rules([]), &[])),
        record_id(&caller(&share_anonymous(default_rules()), &[]))
    );
}

// Unverified JWTs

#[test]
fn refreshed_jwt_has_same_id_and_different_tag() {
    let one = bearer_caller(r#"{"iss":"idp","sub":"7","exp":1}"#);
    let two = bearer_caller(r#"{"exp":2,"sub":"7","iss":"idp"}"#);
    assert!(one.uses_unverified_jwt() && two.uses_unverified_jwt());
    assert_eq!(record_id(&one), record_id(&two));
    assert_ne!(one.tag(), two.tag());
    assert_eq!(one, bearer_caller(r#"{"iss":"idp","sub":"7","exp":1}"#));
}

#[test]
fn issuer_and_subject_distinguish_callers() {
    let ids = [
        r#"{"iss":"idp","sub":"7"}"#,
        r#"{"iss":"idp","sub":"8"}"#,
        r#"{"iss":"id","sub":"p7"}"#,
        r#"{"iss":"idp7","sub":"7"}"#,
        r#"{"sub":"idp7"}"#,
        r#"{"sub":"7"}"#,
    ]
    .map(|payload| record_id(&bearer_caller(payload)));
    for (index, one) in ids.iter().enumerate() {
        assert!(!ids[..index].contains(one), "{index}");
    }
}

#[test]
fn missing_issuer_equals_empty_issuer() {
    assert_eq!(
        record_id(&bearer_caller(r#"{"sub":"7"}"#)),
        record_id(&bearer_caller(r#"{"iss":"","sub":"7"}"#))
    );
}

#[test]
fn jwt_is_combined_with_other_sources() {
    let authorization = bearer(r#"{"sub":"7"}"#);
    let with = |api_key| {
        caller(
            &default_rules(),
            &[
                ("authorization", authorization.as_str()),
                ("x-api-key", api_key),
            ],
        )
    };
    assert_ne!(record_id(&with("a")), record_id(&with("b")));
    assert_ne!(with("a").tag(), with("b").tag());
    assert!(with("a").uses_unverified_jwt());
}

#[test]
fn jwt_scheme_case_and_spacing_are_ignored() {
    let token = token("{}", r#"{"sub":"7"}"#, "s");
    let one = caller(
        &default_rules(),
        &[("authorization", &format!("Bearer {token}"))],
    );
    for scheme in ["bearer ", "BEARER ", "bEaReR   "] {
        // The spelling of the scheme must not cause a 409 `caller-changed`.
        assert_eq!(
            one,
            caller(
                &default_rules(),
                &[("authorization", &format!("{scheme}{token}"))]
            ),
            "{scheme}"
        );
    }
    let opaque = |value: &str| caller(&default_rules(), &[("authorization", value)]);
    assert_ne!(
        opaque("Bearer abc").tag(),
        opaque("bearer abc").tag(),
        "opaque credentials are compared as sent"
    );
}

#[test]
fn issuer_may_have_any_json_type() {
    for iss in [
        "3",
        "true",
        "{}",
        "[]",
        r#"["idp"]"#,
        r#"{"name":"idp"}"#,
        "1.5e300",
        r#""idp""#,
        "null",
    ] {
        let identify = |signature: &str| {
            let value = format!(
                "Bearer {}",
                token("{}", &format!(r#"{{"iss":{iss},"sub":"u"}}"#), signature)
            );
            caller(&default_rules(), &[("authorization", &value)])
        };
        let (one, refreshed) = (identify("s1"), identify("s2"));
        assert!(one.uses_unverified_jwt(), "{iss}");
        assert_eq!(
            record_id(&one),
            record_id(&refreshed),
            "a refreshed token from issuer {iss} must map to the same record"
        );
        assert_ne!(one.tag(), refreshed.tag(), "{iss}");
    }
}

#[test]
fn issuers_are_compared_by_type_and_value() {
    let identify = |iss: &str| record_id(&bearer_caller(&format!(r#"{{"iss":{iss},"sub":"u"}}"#)));
    let ids = [
        r#""""#,
        r#""3""#,
        "3",
        r#""true""#,
        "true",
        "{}",
        r#""{}""#,
        r#"{"a":1,"b":2}"#,
        "[1,2]",
        "[2,1]",
    ]
    .map(identify);
    for (index, one) in ids.iter().enumerate() {
        assert!(!ids[..index].contains(one), "{index}");
    }
    assert_eq!(
        identify(r#"{"a":1,"b":{"c":2,"d":3}}"#),
        identify(r#"{ "b": {"d":3, "c":2}, "\u0061":1 }"#)
    );
    // `null` is the same as no issuer.
    assert_eq!(identify("null"), identify(r#""""#));
}

#[test]
fn last_repeated_claim_wins() {
    let plain = record_id(&bearer_caller(r#"{"iss":"i","sub":"7"}"#));
    for payload in [
        r#"{"iss":"i","sub":"7","sub":"7"}"#,
        r#"{"iss":"i","sub":"8","\u0073ub":"7"}"#,
        r#"{"iss":"a","sub":"7","iss":"i"}"#,
        r#"{"iss":3,"sub":[],"iss":"i","sub":"7"}"#,
    ] {
        assert_eq!(record_id(&bearer_caller(payload)), plain, "{payload}");
    }
    assert_ne!(
        record_id(&bearer_caller(r#"{"iss":"i","sub":"7","sub":"8"}"#)),
        plain
    );
}

#[test]
fn jwt_is_parsed_in_any_scheme_and_source() {
    let token = token("{}", r#"{"sub":"7"}"#, "s");
    let sources = rules([
        header("authorization"),
        header("proxy-authorization"),
        header("x-token"),
        cookie("t"),
    ]);
    for (name, value) in [
        ("authorization", token.clone()),
        ("authorization", format!("Bearer\t{token}")),
        ("authorization", format!("Token token=\"{token}\"")),
        ("authorization", format!("DPoP {token}")),
        ("proxy-authorization", format!("Bearer {token}")),
        ("x-token", format!("Bearer {token}")),
        ("x-token", format!("{}==", token.replace('.', "=."))),
        ("cookie", format!("t=Bearer%20{token}")),
        ("cookie", format!("t=Bearer {token}")),
    ] {
        assert!(
            caller(&sources, &[(name, &value)]).uses_unverified_jwt(),
            "{name}: {value}"
        );
    }
}

#[test]
fn jwt_without_a_string_subject_is_recognized() {
    for payload in [
        r#"{"iss":"idp"}"#,
        r#"{"sub":""}"#,
        r#"{"sub":7}"#,
        r#"{"sub":null}"#,
        r#"{"sub":"7","sub":8}"#,
    ] {
        assert!(bearer_caller(payload).uses_unverified_jwt(), "{payload}");
    }
}

#[test]
fn subject_is_taken_from_known_claims_if_sub_is_missing() {
    let after = |count| {
        format!(
            r#"{{{}"uid":7}}"#,
            (0..count)
                .map(|n| format!(r#""c{n}":1,"#))
                .collect::<String>()
        )
    };
    for (payload, subject) in [
        (r#"{"sub":"7","org":"a"}"#, "7"),
        (r#"{"sub":"","uid":"7"}"#, "7"),
        (r#"{"sub":7,"jti":"x"}"#, "7"),
        (
            r#"{"id":1,"user":{"name":"a","id":7},"user_agent":"0"}"#,
            "7",
        ),
        (r#"{"data":{"https://example.com/user_id":7}}"#, "7"),
        (r#"{"uid":7,"org_id":"a"}"#, "7\0a"),
        (r#"{"jti":"x"}"#, ""),
        (&after(127), "7"),
        (&after(128), ""),
    ] {
        assert_eq!(
            issuer_and_subject(bearer(payload).as_bytes()).unwrap().1,
            subject,
            "{payload}"
        );
    }
}

#[test]
fn malformed_jwt_is_treated_as_opaque() {
    let good = r#"{"sub":"7"}"#;
    let encode = |text: &str| URL_SAFE_NO_PAD.encode(text);
    let (h, p) = (encode("{}"), encode(good));
    for (case, value) in [
        ("an opaque token", "abc".to_owned()),
        ("two parts", format!("{h}.{p}")),
        ("four parts", format!("{h}.{p}.c2ln.c2ln")),
        ("five parts, encrypted", format!("{h}.{p}.c2ln.c2ln.c2ln")),
        ("standard base64 alphabet", format!("{h}.{p}.+/+/")),
        ("an impossible length", format!("{h}.{p}.abcde")),
        ("an impossible length of one", format!("{h}.{p}.a")),
        ("trailing text", format!("{h}.{p}.c2ln x")),
        ("a header that is not an object", token("[]", good, "s")),
        ("a header that is not JSON", token("{", good, "s")),
        ("an empty header", format!(".{p}.c2ln")),
        ("a payload that is a string", token("{}", r#""sub""#, "s")),
        (
            "a payload that is an array",
            token("{}", r#"["idp","7"]"#, "s"),
        ),
        (
            "a payload with trailing text",
            token("{}", r#"{"sub":"7"}x"#, "s"),
        ),
        (
            "a payload with a byte order mark",
            token("{}", "\u{feff}{\"sub\":\"7\"}", "s"),
        ),
    ] {
        let value = format!("Bearer {value}");
        assert_eq!(jwt::parse_unverified(value.as_bytes()), None, "{case}");
        assert!(
            !caller(&default_rules(), &[("authorization", &value)]).uses_unverified_jwt(),
            "{case}"
        );
    }
    let invalid = format!(
        "Bearer {h}.{}.c2ln",
        URL_SAFE_NO_PAD.encode(b"{\"sub\":\"7\",\"x\":\"\xFF\"}")
    );
    assert_eq!(jwt::parse_unverified(invalid.as_bytes()), None);
}

#[test]
fn unusual_but_well_formed_jwt_is_parsed() {
    for (case, header, payload, signature) in [
        (
            "repeated unrelated claims",
            "{}",
            r#"{"iss":"i","sub":"7","a":1,"a":2}"#,
            "s",
        ),
        (
            "nested iss and sub",
            "{}",
            r#"{"iss":"i","act":{"sub":"8","iss":[]},"sub":"7"}"#,
            "s",
        ),
        (
            "white space",
            " {} ",
            " {\n\"iss\" : \"i\", \"sub\":\"7\" } ",
            "s",
        ),
        (
            "escapes",
            "{}",
            r#"{"\u0069ss":"\u0069","sub":"\u0037"}"#,
            "s",
        ),
        (
            "no signature",
            r#"{"alg":"none"}"#,
            r#"{"iss":"i","sub":"7"}"#,
            "",
        ),
        (
            "a header with members of any type",
            r#"{"iss":1,"sub":[],"sub":{}}"#,
            r#"{"iss":"i","sub":"7"}"#,
            "s",
        ),
    ] {
        let value = format!("Bearer {}", token(header, payload, signature));
        assert_eq!(
            issuer_and_subject(value.as_bytes()),
            Some((Issuer::Text("i".to_owned()), "7".to_owned())),
            "{case}"
        );
    }
}

#[test]
fn base64_trailing_bits_do_not_change_caller() {
    let payload = URL_SAFE_NO_PAD.encode(r#"{"sub":"7"}"#);
    let (rest, last) = payload.split_at(payload.len() - 1);
    assert_eq!(
        (payload.len() % 4, last),
        (3, "0"),
        "the last character has two bits to spare"
    );
    let read = |payload: &str| issuer_and_subject(format!("Bearer e30.{payload}.s1").as_bytes());
    assert!(read(&payload).is_some());
    assert_eq!(read(&payload), read(&format!("{rest}1")));
}

#[test]
fn deep_payload_does_not_overflow_stack() {
    let payload = format!(
        r#"{{"sub":"7","x":{}{}}}"#,
        "[".repeat(100_000),
        "]".repeat(100_000)
    );
    let _ = issuer_and_subject(format!("Bearer {}", token("{}", &payload, "s")).as_bytes());
    let payload = payload.replace("\"x\"", "\"iss\"");
    let _ = issuer_and_subject(format!("Bearer {}", token("{}", &payload, "s")).as_bytes());
}

#[test]
fn opaque_credential_cannot_collide_with_jwt() {
    let by_jwt = bearer_caller(r#"{"iss":"i","sub":"s"}"#);
    for opaque in ["is", "i s", "jwtis", "\"i\"\"s\"", "Bearer i.s.x"] {
        assert_ne!(
            record_id(&by_jwt),
            record_id(&caller(&default_rules(), &[("authorization", opaque)])),
            "{opaque}"
        );
    }
}

// Record IDs

#[test]
fn record_id_is_stable_across_versions() {
    // If these change, existing records are not found after an upgrade and their retries execute
    // again.
    let caller = caller(
        &default_rules(),
        &[("authorization", "Bearer abc"), ("x-api-key", "k")],
    );
    let id = RecordId::derive(
        "oncegate",
        &caller,
        &key("8e03978e-40d5-43dd-bc93-6894a57f9324"),
    );
    assert_eq!(id.to_string(), GOLDEN_OPAQUE);
    let caller = bearer_caller(r#"{"iss":"https://idp.example","sub":"7"}"#);
    let id = RecordId::derive("oncegate", &caller, &key("k"));
    assert_eq!(id.to_string(), GOLDEN_JWT);
}

const GOLDEN_OPAQUE: &str = "9b25804641903bab30bcb5aa15cf962ac87eab98fee573617a5661a38f119a4a";
const GOLDEN_JWT: &str = "f70c58e35ee8b5ea9f78d4d18e6e13795fc2ac6c616ef3f3251f230d4ba9625b";

#[test]
fn globally_unique_key_has_one_record_for_all_callers() {
    let rules = ScopeRules {
        uniqueness: Uniqueness::Global,
        ..default_rules()
    };
    let [one, two] = ["a", "b"].map(|token| caller(&rules, &[("authorization", token)]));
    assert_eq!(
        [record_id(&one), record_id(&two)],
        [RecordId::global("oncegate", &key("k")); 2]
    );
    assert_ne!(one.tag(), two.tag());
}

#[test]
fn record_id_is_displayed_in_hex() {
    let id = RecordId(std::array::from_fn(|index| u8::try_from(index).unwrap()));
    assert_eq!(
        id.to_string(),
        "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f"
    );
    assert_eq!(format!("{id:?}"), "record:00010203");
}

fn claim(name: &str) -> ScopeSource {
    ScopeSource::Jwt(name.to_owned())
}

fn verified(issuer: &str, claims: &[(&str, ClaimValue)]) -> VerifiedIdentity {
    let claims = claims
        .iter()
        .map(|(name, value)| ((*name).to_owned(), value.clone()))
        .collect();
    VerifiedIdentity {
        token: Some(VerifiedToken {
            issuer: issuer.to_owned(),
            claims,
        }),
        ..VerifiedIdentity::default()
    }
}

fn text_claim(text: &str) -> ClaimValue {
    ClaimValue::Text(text.to_owned())
}

/// The sample stores in `tests/fixtures/formats` cover the credentials that need no verification.
#[test]
fn verified_callers_are_stable_across_versions() {
    let certificate = Some(CertificateName(b"name"[..].into()));
    let trusted = ScopeSource::TrustedHeader("x-user".parse().unwrap());
    let hashes = [
        (claim("sub"), verified("idp", &[("sub", text_claim("7"))])),
        (
            claim("sub"),
            verified("idp", &[("sub", ClaimValue::Integer("7".to_owned()))]),
        ),
        (
            ScopeSource::ClientCert,
            VerifiedIdentity {
                certificate,
                ..VerifiedIdentity::default()
            },
        ),
        (trusted, VerifiedIdentity::default()),
    ]
    .map(|(source, verified)| {
        let caller =
            Caller::identify(&rules([source]), &headers([("x-user", "7")]), "", &verified).unwrap();
        format!("{} {}\n", record_id(&caller), hex::encode(caller.tag().0))
    });
    assert_eq!(
        hashes.concat(),
        include_str!("../../../../../tests/fixtures/formats/v1/verified-callers.txt")
    );
}

#[test]
fn verified_claim_identifies_caller_across_tokens() {
    let rules = rules([claim("sub")]);
    let identify = |token: &str, verified: &VerifiedIdentity| {
        Caller::identify(
            &rules,
            &headers([("authorization", format!("Bearer {token}"))]),
            "",
            verified,
        )
    };
    let alice = identify("a.b.c", &verified("x", &[("sub", text_claim("alice"))])).unwrap();
    assert_eq!(
        alice,
        identify(
            "d.e.f",
            &verified(
                "x",
                &[("iat", text_claim("9")), ("sub", text_claim("alice"))]
            )
        )
        .unwrap()
    );
    assert!(!alice.uses_unverified_jwt());
    for other in [
        verified("y", &[("sub", text_claim("alice"))]),
        verified("", &[("sub", text_claim("alice"))]),
        verified("x", &[("sub", text_claim("bob"))]),
        verified("xa", &[("sub", text_claim("lice"))]),
    ] {
        assert_ne!(
            record_id(&alice),
            record_id(&identify("a.b.c", &other).unwrap())
        );
    }
    let seven = identify("a", &verified("x", &[("sub", text_claim("7"))])).unwrap();
    assert_ne!(
        record_id(&seven),
        record_id(
            &identify(
                "a",
                &verified("x", &[("sub", ClaimValue::Integer("7".to_owned()))])
            )
            .unwrap()
        )
    );
    assert_eq!(
        identify("a", &verified("x", &[("name", text_claim("alice"))])),
        Err(CallerError::Unverified)
    );
    assert_eq!(
        identify("a", &VerifiedIdentity::default()),
        Err(CallerError::Unverified)
    );
}

#[test]
fn forward_auth_verifies_the_caller_and_its_tag_covers_the_endpoint() {
    let identify = |target: &str, user| {
        let mut rules = forward_auth();
        rules.forward_auth.as_mut().unwrap().request.target = target.parse().unwrap();
        let verified = VerifiedIdentity {
            upstream: Some(UpstreamIdentity::new(user)),
            ..VerifiedIdentity::default()
        };
        Caller::identify(&rules, &HeaderMap::new(), "", &verified).unwrap()
    };
    let (one, moved) = (identify("/me", "7"), identify("/whoami", "7"));
    assert!(one.is_verified());
    assert_ne!(one.id(), identify("/me", "8").id());
    assert_eq!(one.id(), moved.id());
    assert_ne!(one.tag(), moved.tag());
}

#[test]
fn jwt_source_is_required_even_with_other_sources() {
    let rules = share_anonymous(rules([claim("sub"), header("x-api-key")]));
    assert_eq!(
        caller_error(&rules, &[("x-api-key", "k")]),
        CallerError::Unverified
    );
    assert_eq!(caller_error(&rules, &[]), CallerError::Unverified);
}

#[test]
fn claims_and_credentials_are_combined() {
    let rules = rules([claim("sub"), claim("tenant"), header("x-api-key")]);
    let identify = |sub: &str, tenant: &str, key: Option<&'static str>| {
        let lines: Vec<_> = key.into_iter().map(|key| ("x-api-key", key)).collect();
        record_id(
            &Caller::identify(
                &rules,
                &headers(lines),
                "",
                &verified(
                    "x",
                    &[("sub", text_claim(sub)), ("tenant", text_claim(tenant))],
                ),
            )
            .unwrap(),
        )
    };
    let one = identify("a", "b", Some("k"));
    assert_eq!(one, identify("a", "b", Some("k")));
    for other in [
        identify("b", "a", Some("k")),
        identify("a", "c", Some("k")),
        identify("a", "b", Some("l")),
        identify("a", "b", None),
        identify("ab", "", None),
    ] {
        assert_ne!(one, other);
    }
}

#[test]
fn bearer_token_is_extracted() {
    let token = |value: &'static str| {
        bearer_token(&headers([("authorization", value)]))
            .unwrap()
            .map(<[u8]>::to_vec)
    };
    assert_eq!(token("Bearer a.b.c"), Some(b"a.b.c".to_vec()));
    assert_eq!(token("bEARER   a "), Some(b"a".to_vec()));
    for none in ["", "Bearer", "Bearer ", "Basic a", "a.b.c", "BearerX a"] {
        assert_eq!(token(none), None, "{none:?}");
    }
    assert_eq!(bearer_token(&headers::<&str>([])), Ok(None));
    assert_eq!(
        bearer_token(&headers([
            ("authorization", "Bearer a"),
            ("authorization", "Bearer a")
        ])),
        Err(CallerError::DuplicateCredential)
    );
}

/// The inputs of a record ID, for property tests.
#[derive(Clone, Debug, PartialEq)]
struct IdInputs {
    namespace: String,
    authorization: String,
    api_key: String,
    cookie: String,
    key: String,
}

impl IdInputs {
    fn record_id(&self) -> RecordId {
        let lines = [
            ("authorization", self.authorization.clone()),
            ("x-api-key", self.api_key.clone()),
        ];
        let mut headers = headers(lines);
        headers.append("cookie", format!("s={}", self.cookie).parse().unwrap());
        let rules = share_anonymous(rules([
            header("authorization"),
            header("x-api-key"),
            cookie("s"),
        ]));
        RecordId::derive(
            &self.namespace,
            &Caller::identify(&rules, &headers, "", &VerifiedIdentity::default()).unwrap(),
            &key(&self.key),
        )
    }

    fn fields(&mut self) -> [&mut String; 5] {
        [
            &mut self.namespace,
            &mut self.authorization,
            &mut self.api_key,
            &mut self.cookie,
            &mut self.key,
        ]
    }
}

fn any_inputs() -> impl Strategy<Value = IdInputs> {
    let text = "[a-z.:\"]{2,6}";
    (text, text, text, text, text).prop_map(|(namespace, authorization, api_key, cookie, key)| {
        IdInputs {
            namespace,
            authorization,
            api_key,
            cookie,
            key,
        }
    })
}

proptest! {
    #[test]
    fn moving_byte_between_inputs_changes_id(inputs in any_inputs(), from in 0..5usize, to in 0..5usize, front: bool) {
        let mut moved = inputs.clone();
        let byte = if front { Some(moved.fields()[from].remove(0)) } else { moved.fields()[from].pop() }.unwrap();
        if front { moved.fields()[to].push(byte) } else { moved.fields()[to].insert(0, byte) }
        prop_assert_eq!(inputs == moved, inputs.record_id() == moved.record_id());
    }

    #[test]
    fn swapping_inputs_changes_id(inputs in any_inputs(), one in 0..5usize, two in 0..5usize) {
        let mut exchanged = inputs.clone();
        let (left, right) = (exchanged.fields()[one].clone(), exchanged.fields()[two].clone());
        *exchanged.fields()[one] = right;
        *exchanged.fields()[two] = left;
        prop_assert_eq!(inputs == exchanged, inputs.record_id() == exchanged.record_id());
    }

    #[test]
    fn moving_byte_from_issuer_to_subject_changes_id(iss in "[a-z]{1,6}", sub in "[a-z]{1,6}") {
        let (rest, last) = iss.split_at(iss.len() - 1);
        let identify = |iss: &str, sub: &str| record_id(&bearer_caller(&format!(r#"{{"iss":"{iss}","sub":"{sub}"}}"#)));
        prop_assert_ne!(identify(&iss, &sub), identify(rest, &format!("{last}{sub}")));
    }

    #[test]
    fn arbitrary_headers_do_not_panic(
        authorization in prop::collection::vec(prop_oneof![b'\t'..=b'\t', b' '..=b'~', 0x80u8..=0xFF], 0..40),
        cookies in prop::collection::vec("[s=; \t\"a]{0,12}", 0..4),
    ) {
        let mut headers = headers([("authorization", authorization)]);
        for line in cookies {
            headers.append("cookie", line.parse().unwrap());
        }
        let _ = Caller::identify(&share_anonymous(rules([header("authorization"), header("cookie"), cookie("s")])), &headers, "", &VerifiedIdentity::default());
    }

    #[test]
    fn arbitrary_tokens_do_not_panic(header: Vec<u8>, payload in r#"\{?("(iss|sub)"|[:,{}"\[\]0-9a-z\\]){0,12}\}?"#, signature: Vec<u8>, dots in "[.]{0,2}") {
        let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let token = format!("Bearer {}{dots}{}.{}", encode(&header), encode(payload.as_bytes()), encode(&signature));
        let _ = issuer_and_subject(token.as_bytes());
        let token = format!("Bearer e30.{}.{}", encode(payload.as_bytes()), encode(&signature));
        let _ = issuer_and_subject(token.as_bytes());
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
        let _ = issuer_and_subject(&bytes);
        let _ = issuer_and_subject(&[b"Bearer ", &bytes[..]].concat());
    }
}

#[test]
fn certificate_is_combined_with_other_sources() {
    let with_certificate = |name: Option<&str>| VerifiedIdentity {
        certificate: name.map(|name| CertificateName(name.as_bytes().into())),
        ..VerifiedIdentity::default()
    };
    let identify = |sources: &[ScopeSource], headers: &HeaderMap, verified: &VerifiedIdentity| {
        let rules = ScopeRules {
            sources: sources.to_vec(),
            ..ScopeRules::default()
        };
        Caller::identify(&rules, headers, "", verified)
    };
    let none = HeaderMap::new();
    let alone = [ScopeSource::ClientCert];
    let a = identify(&alone, &none, &with_certificate(Some("a"))).unwrap();
    assert_eq!(
        identify(&alone, &none, &with_certificate(Some("a"))).unwrap(),
        a
    );
    assert_ne!(
        identify(&alone, &none, &with_certificate(Some("b")))
            .unwrap()
            .id(),
        a.id()
    );
    assert_eq!(
        identify(&alone, &none, &with_certificate(None)),
        Err(CallerError::Unknown)
    );
    // A header with the same value cannot impersonate the certificate.
    let key = ScopeSource::Header(HeaderName::from_static("x-api-key"));
    let with_key = HeaderMap::from_iter([(
        HeaderName::from_static("x-api-key"),
        HeaderValue::from_static("a"),
    )]);
    assert_ne!(
        identify(
            std::slice::from_ref(&key),
            &with_key,
            &with_certificate(None)
        )
        .unwrap()
        .id(),
        a.id()
    );
    let both = [ScopeSource::ClientCert, key];
    let (one, two) = (
        identify(&both, &with_key, &with_certificate(Some("a"))).unwrap(),
        identify(&both, &with_key, &with_certificate(None)).unwrap(),
    );
    assert!(one.id() != a.id() && two.id() != a.id() && one.id() != two.id());
}
