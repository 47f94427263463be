//! Tests for caller identification and record IDs.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use proptest::prelude::*;

use super::{
    BodyCredentials, Caller, CallerError, CallerTag, ClaimValue, ClientCertificate, Digest, Issuer,
    RecordId, Role, UpstreamIdentity, VerifiedIdentity, VerifiedToken, bearer_token,
    credential_headers,
    jwt::{self, UnverifiedJwt},
    with_query_credentials,
};
use crate::idempotency::{
    HashKey, IdempotencyKey, IdentifiedRequest, PeerKind, Policy, ReceivedRequest,
    policy::{
        Anonymous, AuthorizeRequest, KeyRules, KeySource, ScopeRules, ScopeSource, Uniqueness,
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

fn forward_auth() -> ScopeRules {
    ScopeRules {
        forward_auth: samples::forward_auth(&["x-shop-id", "x-region"]),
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

fn identify(rules: &ScopeRules, lines: &[(&'static str, &str)]) -> Result<Caller, CallerError> {
    identify_verified(rules, lines, &VerifiedIdentity::default())
}

fn identify_verified(
    rules: &ScopeRules,
    lines: &[(&'static str, &str)],
    verified: &VerifiedIdentity,
) -> Result<Caller, CallerError> {
    let headers = headers(lines.iter().copied());
    let mut caller = Caller::identify(rules, &headers, "", BodyCredentials::NONE, verified)?;

    caller.tag = stored_tag(rules, &headers, &key("k"), &caller);
    Ok(caller)
}

fn policy(rules: &ScopeRules) -> Policy {
    Policy {
        scope: rules.clone(),
        ..samples::policy()
    }
}

fn stored_tag(
    rules: &ScopeRules,
    headers: &HeaderMap,
    key: &IdempotencyKey,
    caller: &Caller,
) -> CallerTag {
    let policy = policy(rules);
    let received = ReceivedRequest::of_headers(headers.clone(), PeerKind::Trusted, &[]);
    let body = BodyCredentials::NONE;
    let request =
        IdentifiedRequest::new(&policy, &received, body, key, caller, "", &HashKey::PLAIN);
    request.select().caller_tag()
}

pub(super) fn compared_headers<'a>(
    rules: &ScopeRules,
    headers: &'a HeaderMap,
) -> Vec<&'a HeaderName> {
    super::compared_headers(&policy(rules), headers)
}

fn caller(rules: &ScopeRules, lines: &[(&'static str, &str)]) -> Caller {
    identify(rules, lines).unwrap()
}

fn authorized(credential: &str) -> Caller {
    caller(&default_rules(), &[("authorization", credential)])
}

fn caller_error(rules: &ScopeRules, lines: &[(&'static str, &str)]) -> CallerError {
    identify(rules, lines).unwrap_err()
}

fn record_id(caller: &Caller) -> RecordId {
    RecordId::derive("oncegate", caller, &key("k"))
}

fn key(text: &str) -> IdempotencyKey {
    let rules = KeyRules {
        max_length: usize::MAX,
        ..KeyRules::default()
    };
    let escaped = text.replace('\\', r"\\").replace('"', "\\\"");
    let quoted = format!("\"{escaped}\"");

    IdempotencyKey::parse(quoted.as_bytes(), &rules).unwrap()
}

fn token(header: &str, payload: &str, signature: &str) -> String {
    let parts = [header, payload, signature].map(|part| URL_SAFE_NO_PAD.encode(part));
    parts.join(".")
}

fn bearer(payload: &str) -> String {
    let token = token(r#"{"alg":"ES256"}"#, payload, "signature");
    format!("Bearer {token}")
}

fn bearer_caller(payload: &str) -> Caller {
    authorized(&bearer(payload))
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

fn integer_claim(digits: &str) -> ClaimValue {
    ClaimValue::Integer(digits.to_owned())
}

fn certified(name: &str) -> VerifiedIdentity {
    certified_by("ca", name)
}

fn certified_by(issuer: &str, name: &str) -> VerifiedIdentity {
    VerifiedIdentity {
        certificate: Some(ClientCertificate::Named {
            name: Digest::new(name).finish(),
            all_names: Digest::new(issuer).finish(),
        }),
        ..VerifiedIdentity::default()
    }
}

#[track_caller]
fn assert_all_different(ids: &[RecordId]) {
    for (index, id) in ids.iter().enumerate() {
        assert!(!ids[..index].contains(id), "{index}");
    }
}

// Header credentials

#[test]
fn same_credential_is_same_caller() {
    let with_other_header = [("authorization", "Basic abc"), ("accept", "x")];

    assert_eq!(
        authorized("Basic abc"),
        caller(&default_rules(), &with_other_header)
    );
}

#[test]
fn different_credential_is_different_caller() {
    let one = authorized("Basic abc");
    let other = authorized("Basic abd");

    assert_ne!(record_id(&one), record_id(&other));
    assert_ne!(one.tag, other.tag);
}

#[test]
fn source_name_is_part_of_identity() {
    let by_authorization = authorized("abc");
    let by_api_key = caller(&default_rules(), &[("x-api-key", "abc")]);
    assert_ne!(record_id(&by_authorization), record_id(&by_api_key));

    let rules = rules([header("session"), cookie("session")]);
    let by_header = caller(&rules, &[("session", "abc")]);
    let by_cookie = caller(&rules, &[("cookie", "session=abc")]);
    assert_ne!(record_id(&by_header), record_id(&by_cookie));
}

#[test]
fn present_sources_are_combined() {
    let rules = default_rules();

    let both = caller(&rules, &[("authorization", "a"), ("x-api-key", "b")]);
    let only_one = caller(&rules, &[("authorization", "a")]);
    let exchanged = caller(&rules, &[("authorization", "b"), ("x-api-key", "a")]);

    assert_ne!(record_id(&both), record_id(&only_one));
    assert_ne!(record_id(&both), record_id(&exchanged));
}

#[test]
fn source_order_and_repeats_are_ignored() {
    let lines = [
        ("authorization", "a"),
        ("x-api-key", "b"),
        ("cookie", "s=c"),
    ];
    let original = rules([header("authorization"), header("x-api-key"), cookie("s")]);
    let reordered = rules([
        cookie("s"),
        header("x-api-key"),
        header("authorization"),
        cookie("s"),
    ]);

    assert_eq!(caller(&original, &lines), caller(&reordered, &lines));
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
    let id = |api_key: &[u8]| {
        let headers = headers([("x-api-key", api_key)]);
        let caller = Caller::identify(
            &default_rules(),
            &headers,
            "",
            BodyCredentials::NONE,
            &VerifiedIdentity::default(),
        );
        record_id(&caller.unwrap())
    };

    assert_ne!(id(b"a\xFF"), id(b"a\xFE"));
    assert_ne!(id(b"a\xFF"), id("a\u{FFFD}".as_bytes()));
}

#[test]
fn whitespace_around_credential_is_ignored() {
    assert_eq!(authorized("Basic abc"), authorized(" \tBasic abc "));
}

#[test]
fn repeated_source_header_is_rejected() {
    let identical = [("authorization", "a"), ("authorization", "a")];
    let one_blank = [("authorization", ""), ("authorization", "a")];
    let with_other_source = [
        ("authorization", "a"),
        ("x-api-key", "b"),
        ("x-api-key", "c"),
    ];

    for lines in [&identical[..], &one_blank, &with_other_source] {
        let error = caller_error(&default_rules(), lines);
        assert_eq!(error, CallerError::AmbiguousCredential, "{lines:?}");
    }

    let error = caller_error(&share_anonymous(default_rules()), &with_other_source);
    assert_eq!(error, CallerError::AmbiguousCredential);
}

#[test]
fn unrelated_header_may_repeat() {
    // Only a header that `scope` lists must be unique.
    let lines = [("authorization", "a"), ("x-tenant", "b"), ("x-tenant", "c")];

    assert!(identify(&default_rules(), &lines).is_ok());
}

#[test]
fn blank_credential_is_treated_as_absent() {
    let rules = default_rules();

    for blank in ["", " ", "Bearer", "bearer ", "Basic"] {
        let error = caller_error(&rules, &[("authorization", blank)]);
        assert_eq!(error, CallerError::Unknown, "{blank:?}");
    }

    let without_header = caller(&rules, &[("x-api-key", "b")]);
    let with_blank_header = caller(&rules, &[("authorization", ""), ("x-api-key", "b")]);
    assert_eq!(without_header, with_blank_header);

    // Scheme names are special only in `Authorization`.
    assert!(identify(&rules, &[("x-api-key", "bearer")]).is_ok());
}

#[test]
fn debug_output_shows_no_digest() {
    let shown = format!("{:?}", authorized("a"));

    assert_eq!(
        shown,
        "Caller { identity: CallerId(…), tag: CallerTag(…), by_unverified_jwt: false, is_verified: \
         false, has_trusted_header: false, sharing: Credential, is_guest: false, uniqueness: \
         Caller }"
    );
}

#[test]
fn debug_output_shows_no_verified_identity() {
    let identity = VerifiedIdentity {
        certificate: certified("name").certificate,
        upstream: Some(UpstreamIdentity::new("7")),
        ..verified("idp", &[("sub", text_claim("7"))])
    };

    assert_eq!(
        format!("{identity:?} {:?}", text_claim("7")),
        "VerifiedIdentity { token: Some(VerifiedToken(…)), certificate: Some(Named(…)), \
         upstream: Some(UpstreamIdentity(…)) } text"
    );
}

// Query parameters

#[test]
fn query_parameter_is_a_credential_after_decoding() {
    let rules = rules([ScopeSource::Query("token".to_owned())]);
    let unverified = VerifiedIdentity::default();
    let identify = |query| {
        Caller::identify(
            &rules,
            &HeaderMap::new(),
            query,
            BodyCredentials::NONE,
            &unverified,
        )
    };

    let one = identify("token=a").unwrap();
    assert_eq!(one, identify("x=1&token=%61").unwrap());
    assert_ne!(one.id(), identify("token=b").unwrap().id());

    assert_eq!(identify("token="), Err(CallerError::Unknown));
    assert_eq!(
        identify("token=a&token=a"),
        Err(CallerError::AmbiguousCredential)
    );
}

// Signed requests

/// A signature changes with each request, so the ID is derived from the signer that it names.
#[test]
fn new_signature_has_same_id_and_different_tag() {
    let aws_version_4 = "AWS4-HMAC-SHA256 Credential=USER/NONCE/s3, Signature=NONCE";
    let http_signature = "Signature keyId=a/USER, signature=NONCE";

    // In a template, `USER` stands for the signer, and `NONCE` for the parts that change with each
    // request. If there is no `Authorization` header, a `Signature` header stands in for it.
    for (header_in_scope, sent_header, template) in [
        ("authorization", "authorization", aws_version_4),
        ("authorization", "authorization", http_signature),
        ("authorization", "authorization", "AWS USER:NONCE"),
        ("authorization", "authorization", "X-HMAC USER:NONCE"),
        ("authorization", "signature", "keyId=USER, signature=NONCE"),
        ("signature", "signature", "keyId=USER, signature=NONCE"),
    ] {
        let signed_by = |user: &str, nonce: &str| {
            let signature = template.replace("USER", user).replace("NONCE", nonce);
            caller(
                &rules([header(header_in_scope)]),
                &[(sent_header, &signature)],
            )
        };

        let first = signed_by("a", "1");
        let retry = signed_by("a", "2");
        let other_user = signed_by("b", "1");

        assert_eq!(first.id(), retry.id(), "{template}");
        assert_ne!(first.tag, retry.tag, "{template}");
        assert_ne!(first.id(), other_user.id(), "{template}");
        assert!(!first.is_verified(), "{template}");
    }
}

#[test]
fn message_signature_does_not_replace_another_credential() {
    // The signer is the same in both requests, so only `Authorization` can tell them apart.
    let signature = ("signature", "keyId=a, signature=1");
    let id = |token| caller(&default_rules(), &[("authorization", token), signature]).id();

    assert_ne!(id("Bearer a"), id("Bearer b"));
}

// Headers outside `scope`

#[test]
fn tenant_headers_and_unverified_credentials_are_compared() {
    let trusted = rules([ScopeSource::TrustedHeader("x-user".parse().unwrap())]);

    // Each row has the rules, the headers of a request, and those of them that are compared.
    for (rules, sent, compared) in [
        (
            &default_rules(),
            "authorization accept x-forwarded-host x-token x-tenant",
            "x-forwarded-host x-tenant x-token",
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
        // The endpoint is assumed to have verified `X-Token` only if that is the only credential.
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
fn only_the_hosts_of_forwarded_are_compared() {
    let with = |value| caller(&rules([]), &[("forwarded", value)]);

    assert_eq!(with("for=192.0.2.1"), caller(&rules([]), &[]));
    for (value, is_same) in [
        ("for=192.0.2.1;host=a;proto=https", true),
        ("for=192.0.2.2, Host=\"a\"", true),
        ("by=\", host=a", true),
        ("host=b", false),
        ("host=a, host=b", false),
        ("for=a", false),
    ] {
        assert_eq!(with(value) == with("host=a"), is_same, "{value}");
    }

    let mut included = rules([]);
    included.caller_headers.include = vec![http::header::FORWARDED];
    let with = |value| caller(&included, &[("forwarded", value)]);
    assert_ne!(with("by=a"), with("by=b"));
}

#[test]
fn excluded_header_is_compared_only_if_it_is_also_included() {
    let sent = headers([("x-tenant", "a")]);
    let mut rules = default_rules();

    rules.caller_headers.exclude = sent.keys().cloned().collect();
    assert!(compared_headers(&rules, &sent).is_empty());

    rules.caller_headers.include = sent.keys().cloned().collect();
    assert_eq!(compared_headers(&rules, &sent), ["x-tenant"]);
}

#[test]
fn caller_headers_are_recognized_or_configured() {
    let mut included = default_rules();
    included
        .caller_headers
        .include
        .push(HeaderName::from_static("x-region"));

    // Each row has the rules, and which of the four headers below may determine the caller.
    for (rules, expected) in [
        (default_rules(), &["x-tenant"][..]),
        (included, &["x-region", "x-tenant"]),
        (rules([header("x-region")]), &["x-region", "x-tenant"]),
        (forward_auth(), &["cookie", "x-region", "x-tenant"]),
    ] {
        let mut names = vec!["accept", "cookie", "x-region", "x-tenant"];
        names.retain(|name| Role::of(&rules, &name.parse().unwrap()).is_some());
        assert_eq!(names, expected, "{rules:?}");
    }
}

// The credentials that oncegate copies into requests of its own, such as for `forward-auth`

#[test]
fn only_caller_headers_and_listed_cookies_are_passed_on() {
    let token = ("x-token", "t");
    let all_cookies = ("cookie", "a=1; b=2; c=3");
    let origin = ("origin", "https://shop.example");
    let sent = headers([
        token,
        all_cookies,
        origin,
        ("accept", "x"),
        ("x-key", "k"),
        ("x-forwarded-host", "a"),
    ]);

    // `X-Key` looks like a credential, but carries the idempotency key, and so is not passed on.
    let key = KeyRules {
        sources: vec![KeySource::header(HeaderName::from_static("x-key"))],
        ..KeyRules::default()
    };

    for (scope, expected) in [
        (default_rules(), vec![token]),
        (forward_auth(), vec![token, all_cookies]),
        (rules([header("origin")]), vec![token, origin]),
        (
            rules([cookie("a"), cookie("c")]),
            vec![token, ("cookie", "a=1; c=3")],
        ),
        (
            rules([cookie("a"), header("cookie")]),
            vec![token, all_cookies],
        ),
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

    for (target, query, expected) in [
        ("/me", "a=1&t%6Fken=x+y", "/me?t%6Fken=x+y"),
        ("/me?b", "token=x", "/me?b&token=x"),
        ("/me", "a=1", "/me"),
    ] {
        assert_eq!(with_query_credentials(&rules, target, query), expected);
    }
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
    let rules = rules([cookie("s")]);
    let lines = ["s=a", "s=A", "s=\"a\"", "s=%61", "s==a", "s=a=", "s= a"];

    let ids = lines.map(|line| record_id(&caller(&rules, &[("cookie", line)])));
    assert_all_different(&ids);
}

#[test]
fn repeated_source_cookie_is_rejected() {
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
            CallerError::RepeatedCookie,
            "{lines:?}"
        );
    }
}

#[test]
fn unrelated_cookie_may_repeat() {
    let lines = [("cookie", "a=1; s=a; a=2")];

    assert!(identify(&rules([cookie("s")]), &lines).is_ok());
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
    let rules = rules([header("cookie")]);

    let whole = caller(&rules, &[("cookie", "a=1; b=2; c=3")]);
    let split = caller(
        &rules,
        &[("cookie", "a=1"), ("cookie", "b=2"), ("cookie", "c=3")],
    );
    let fewer = caller(&rules, &[("cookie", "a=1; b=2")]);

    assert_eq!(whole, split);
    assert_ne!(record_id(&whole), record_id(&fewer));
}

#[test]
fn cookies_are_compared_only_for_a_request_hash_and_if_configured() {
    let request_hash = IdempotencyKey::request_hash(&[0; 32]);
    let sent_key = key("k");

    for (compares_cookies, key, must_differ) in [
        (true, &request_hash, true),
        (true, &sent_key, false),
        (false, &request_hash, false),
    ] {
        let mut rules = rules([]);
        rules.caller_headers.compares_cookies = compares_cookies;
        let everyone = caller(&rules, &[]);
        let tag = |cookies| stored_tag(&rules, &headers([("cookie", cookies)]), key, &everyone);

        let differs = tag("a=1") != tag("a=2");
        assert_eq!(differs, must_differ, "{compares_cookies} {key:?}");
    }
}

// Anonymous requests

#[test]
fn anonymous_request_follows_route_policy() {
    let error = caller_error(&default_rules(), &[("accept", "x")]);
    assert_eq!(error, CallerError::Unknown);

    let sharing = share_anonymous(default_rules());
    let anonymous = caller(&sharing, &[("accept", "x")]);
    assert_eq!(anonymous, caller(&sharing, &[]));

    let named_anonymous = caller(&sharing, &[("authorization", "anonymous")]);
    assert_ne!(record_id(&anonymous), record_id(&named_anonymous));
}

#[test]
fn request_with_unrecognized_cookie_is_never_shared() {
    let by_header = share_anonymous(default_rules());
    for line in ["session=abc", "", "x"] {
        let error = caller_error(&by_header, &[("cookie", line)]);
        assert_eq!(error, CallerError::Unknown, "{line:?}");
    }

    let by_cookie = share_anonymous(rules([cookie("s")]));
    let error = caller_error(&by_cookie, &[("cookie", "t=1")]);
    assert_eq!(error, CallerError::Unknown);

    let with_credential = [("cookie", "session=abc"), ("authorization", "a")];
    assert!(identify(&by_header, &with_credential).is_ok());
}

#[test]
fn empty_scope_is_shared_by_all() {
    let ambiguous = [
        ("authorization", "a"),
        ("authorization", "b"),
        ("cookie", "s=1; s=2"),
    ];
    for rules in [rules([]), share_anonymous(rules([]))] {
        assert_eq!(caller(&rules, &[]), caller(&rules, &ambiguous));
    }

    let everyone = caller(&rules([]), &[]);
    let anonymous = caller(&share_anonymous(default_rules()), &[]);
    assert_ne!(record_id(&everyone), record_id(&anonymous));
}

// Unverified JWTs

#[test]
fn refreshed_jwt_has_same_id_and_different_tag() {
    let payload = r#"{"iss":"idp","sub":"7","exp":1}"#;
    let first = bearer_caller(payload);
    let refreshed = bearer_caller(r#"{"exp":2,"sub":"7","iss":"idp"}"#);

    assert!(first.uses_unverified_jwt());
    assert!(refreshed.uses_unverified_jwt());
    assert_eq!(record_id(&first), record_id(&refreshed));
    assert_ne!(first.tag, refreshed.tag);
    assert_eq!(first, bearer_caller(payload));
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

    assert_all_different(&ids);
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
    let jwt = bearer(r#"{"sub":"7"}"#);
    let rules = default_rules();

    let one = caller(&rules, &[("authorization", &jwt), ("x-api-key", "a")]);
    let other = caller(&rules, &[("authorization", &jwt), ("x-api-key", "b")]);

    assert_ne!(record_id(&one), record_id(&other));
    assert_ne!(one.tag, other.tag);
    assert!(one.uses_unverified_jwt());
}

#[test]
fn jwt_scheme_case_and_spacing_are_ignored() {
    let token = token("{}", r#"{"sub":"7"}"#, "s");
    let usual = authorized(&format!("Bearer {token}"));

    // The spelling of the scheme must not cause a 409 `caller-changed`.
    for scheme in ["bearer ", "BEARER ", "bEaReR   "] {
        assert_eq!(usual, authorized(&format!("{scheme}{token}")), "{scheme}");
    }

    assert_ne!(
        authorized("Bearer abc").tag,
        authorized("bearer abc").tag,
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
        let payload = format!(r#"{{"iss":{iss},"sub":"u"}}"#);
        let one = authorized(&format!("Bearer {}", token("{}", &payload, "s1")));
        let refreshed = authorized(&format!("Bearer {}", token("{}", &payload, "s2")));

        assert!(one.uses_unverified_jwt(), "{iss}");
        assert_eq!(
            record_id(&one),
            record_id(&refreshed),
            "a refreshed token from issuer {iss} must map to the same record"
        );
        assert_ne!(one.tag, refreshed.tag, "{iss}");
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

    assert_all_different(&ids);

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
    let padded_token = format!("{}==", token.replace('.', "=."));
    let rules = rules([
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
        ("x-token", padded_token),
        ("cookie", format!("t=Bearer%20{token}")),
        ("cookie", format!("t=Bearer {token}")),
    ] {
        let caller = caller(&rules, &[(name, &value)]);
        assert!(caller.uses_unverified_jwt(), "{name}: {value}");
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
    // Only the first 128 claims (`MAX_CLAIMS`) are examined. `user_after` returns a payload in
    // which `count` unrelated claims precede the user's ID.
    let user_after = |count: usize| {
        let other_claims: String = (0..count)
            .map(|index| format!(r#""c{index}":1,"#))
            .collect();
        format!(r#"{{{other_claims}"uid":7}}"#)
    };

    for (payload, subject) in [
        (r#"{"sub":"7","org":"a"}"#, "7"),
        (r#"{"sub":"","uid":"7"}"#, "7"),
        (r#"{"sub":7,"jti":"x"}"#, "7"),
        // The user's ID is `user.id`, and neither `id` nor `user_agent`.
        (
            r#"{"id":1,"user":{"name":"a","id":7},"user_agent":"0"}"#,
            "7",
        ),
        (r#"{"data":{"https://example.com/user_id":7}}"#, "7"),
        // A tenant is appended to the user, after a NUL character.
        (r#"{"uid":7,"org_id":"a"}"#, "7\0a"),
        (r#"{"jti":"x"}"#, ""),
        (&user_after(127), "7"),
        (&user_after(128), ""),
    ] {
        let parsed = jwt::parse_unverified(bearer(payload).as_bytes()).unwrap();
        assert_eq!(parsed.subject, subject, "{payload}");
    }
}

/// `c2ln` is `sig` in base64url, and serves as a well-formed signature.
#[test]
fn malformed_jwt_is_treated_as_opaque() {
    let good = r#"{"sub":"7"}"#;
    let header = URL_SAFE_NO_PAD.encode("{}");
    let payload = URL_SAFE_NO_PAD.encode(good);

    for (case, value) in [
        ("an opaque token", "abc".to_owned()),
        ("two parts", format!("{header}.{payload}")),
        ("four parts", format!("{header}.{payload}.c2ln.c2ln")),
        (
            "five parts, encrypted",
            format!("{header}.{payload}.c2ln.c2ln.c2ln"),
        ),
        (
            "standard base64 alphabet",
            format!("{header}.{payload}.+/+/"),
        ),
        ("an impossible length", format!("{header}.{payload}.abcde")),
        (
            "an impossible length of one",
            format!("{header}.{payload}.a"),
        ),
        ("trailing text", format!("{header}.{payload}.c2ln x")),
        ("a header that is not an object", token("[]", good, "s")),
        ("a header that is not JSON", token("{", good, "s")),
        ("an empty header", format!(".{payload}.c2ln")),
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
        assert!(!authorized(&value).uses_unverified_jwt(), "{case}");
    }

    let not_utf8 = URL_SAFE_NO_PAD.encode(b"{\"sub\":\"7\",\"x\":\"\xFF\"}");
    let value = format!("Bearer {header}.{not_utf8}.c2ln");
    assert_eq!(jwt::parse_unverified(value.as_bytes()), None);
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
        let expected = UnverifiedJwt {
            issuer: Issuer::Text("i".to_owned()),
            subject: "7".to_owned(),
        };
        assert_eq!(
            jwt::parse_unverified(value.as_bytes()),
            Some(expected),
            "{case}"
        );
    }
}

#[test]
fn only_an_http_issuer_loses_its_path_and_query() {
    for (issuer, stable) in [
        ("https://shop.test/api/login", "https://shop.test"),
        ("HTTP://shop.test:81?next=/é", "HTTP://shop.test:81"),
        ("https://shop.test", "https://shop.test"),
        ("spiffe://shop.test/alice", "spiffe://shop.test/alice"),
        ("consumers/alice", "consumers/alice"),
    ] {
        assert_eq!(jwt::stable_issuer(issuer), stable);
    }
}

#[test]
fn path_of_an_issuer_changes_only_the_tag_unless_the_scope_lists_the_issuer() {
    let issuers = ["https://shop.test/login", "https://shop.test/refresh"];
    let verified_by = |rules: ScopeRules| {
        issuers.map(|issuer| {
            let claims = [("sub", text_claim("7")), ("iss", text_claim(issuer))];
            identify_verified(&rules, &[], &verified(issuer, &claims)).unwrap()
        })
    };
    let unverified =
        issuers.map(|issuer| bearer_caller(&format!(r#"{{"iss":"{issuer}","sub":"7"}}"#)));

    for [first, renewed] in [unverified, verified_by(rules([claim("sub")]))] {
        assert_eq!(record_id(&first), record_id(&renewed));
        assert_ne!(first.tag, renewed.tag);
    }

    let [first, other] = verified_by(rules([claim("sub"), claim("iss")]));
    assert_ne!(record_id(&first), record_id(&other));
}

#[test]
fn base64_trailing_bits_do_not_change_caller() {
    // A last group of three characters has two unused bits, in which `0` and `1` differ.
    let payload = URL_SAFE_NO_PAD.encode(r#"{"sub":"7"}"#);
    assert_eq!(payload.len() % 4, 3);
    let with_other_bits = format!("{}1", payload.strip_suffix('0').unwrap());

    // `e30` is the header `{}`.
    let parse =
        |payload: &str| jwt::parse_unverified(format!("Bearer e30.{payload}.s1").as_bytes());
    assert!(parse(&payload).is_some());
    assert_eq!(parse(&payload), parse(&with_other_bits));
}

#[test]
fn deep_payload_does_not_overflow_stack() {
    let deep_array = "[".repeat(100_000) + &"]".repeat(100_000);

    for claim in ["x", "iss"] {
        let payload = format!(r#"{{"sub":"7","{claim}":{deep_array}}}"#);
        let _ = jwt::parse_unverified(bearer(&payload).as_bytes());
    }
}

#[test]
fn opaque_credential_cannot_collide_with_jwt() {
    let by_jwt = record_id(&bearer_caller(r#"{"iss":"i","sub":"s"}"#));

    for opaque in ["is", "i s", "jwtis", "\"i\"\"s\"", "Bearer i.s.x"] {
        assert_ne!(by_jwt, record_id(&authorized(opaque)), "{opaque}");
    }
}

#[test]
fn cookie_that_only_counts_its_chunks_identifies_nobody() {
    let rules = rules([cookie("s")]);
    let error = |value: &str| identify(&rules, &[("cookie", &format!("s={value}"))]).err();

    for value in [
        "chunks-2",
        "chunks:12",
        "chunks%3A2",
        "chunks%3a2",
        " \"chunks:2\"",
    ] {
        assert_eq!(error(value), Some(CallerError::SplitCookie), "{value}");
    }
    for value in [
        "chunks-",
        "chunks-2f",
        "chunks2",
        "xchunks-2",
        "a; other=chunks-2",
    ] {
        assert_eq!(error(value), None, "{value}");
    }
}

#[test]
fn origin_changes_only_the_tag_and_only_with_forward_auth() {
    let user = VerifiedIdentity {
        upstream: Some(UpstreamIdentity::new("7")),
        ..VerifiedIdentity::default()
    };
    let with = |rules: &ScopeRules, name: &'static str| {
        identify_verified(rules, &[("authorization", "a"), (name, "b")], &user).unwrap()
    };

    let rules = forward_auth();
    let plain = with(&rules, "accept");
    assert_eq!(record_id(&with(&rules, "origin")), record_id(&plain));
    assert_ne!(with(&rules, "origin").tag, plain.tag);
    for name in [
        "user-agent",
        "referer",
        "accept-language",
        "x-requested-with",
    ] {
        assert_eq!(with(&rules, name), plain, "{name}");
    }

    let rules = default_rules();
    assert_eq!(with(&rules, "origin"), with(&rules, "accept"));
}

// Record IDs

#[test]
fn record_id_is_stable_across_versions() {
    // If these change, existing records are not found after an upgrade and their retries execute
    // again.
    const OPAQUE_ID: &str = "9b25804641903bab30bcb5aa15cf962ac87eab98fee573617a5661a38f119a4a";
    const JWT_ID: &str = "f70c58e35ee8b5ea9f78d4d18e6e13795fc2ac6c616ef3f3251f230d4ba9625b";

    let opaque = caller(
        &default_rules(),
        &[("authorization", "Bearer abc"), ("x-api-key", "k")],
    );
    let uuid_key = key("8e03978e-40d5-43dd-bc93-6894a57f9324");
    let id = RecordId::derive("oncegate", &opaque, &uuid_key);
    assert_eq!(id.to_string(), OPAQUE_ID);

    let by_jwt = bearer_caller(r#"{"iss":"https://idp.example","sub":"7"}"#);
    let id = RecordId::derive("oncegate", &by_jwt, &key("k"));
    assert_eq!(id.to_string(), JWT_ID);
}

#[test]
fn globally_unique_key_has_one_record_for_all_callers() {
    let rules = ScopeRules {
        uniqueness: Uniqueness::Global,
        ..default_rules()
    };
    let one = caller(&rules, &[("authorization", "a")]);
    let other = caller(&rules, &[("authorization", "b")]);

    let global_id = RecordId::global("oncegate", &key("k"));
    assert_eq!(record_id(&one), global_id);
    assert_eq!(record_id(&other), global_id);
    assert_ne!(one.tag, other.tag);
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

// Verified identities

/// Records store these hashes, so they must not change. For unverified credentials, the sample
/// stores in `tests/fixtures/formats` check that.
#[test]
fn verified_callers_are_stable_across_versions() {
    let trusted = ScopeSource::TrustedHeader("x-user".parse().unwrap());

    let mut hashes = String::new();
    for (source, identity) in [
        (claim("sub"), verified("idp", &[("sub", text_claim("7"))])),
        (
            claim("sub"),
            verified("idp", &[("sub", integer_claim("7"))]),
        ),
        (ScopeSource::ClientCert, certified("name")),
        (trusted, VerifiedIdentity::default()),
    ] {
        let caller = identify_verified(&rules([source]), &[("x-user", "7")], &identity).unwrap();
        hashes += &format!("{} {}\n", record_id(&caller), hex::encode(caller.tag.0));
    }

    let expected = include_str!("../../../../../tests/fixtures/formats/v1/verified-callers.txt");
    assert_eq!(hashes, expected);
}

#[test]
fn verified_claim_identifies_caller_across_tokens() {
    let rules = rules([claim("sub")]);
    let identify = |authorization: &str, identity: &VerifiedIdentity| {
        identify_verified(&rules, &[("authorization", authorization)], identity).unwrap()
    };
    let first_claims = verified("x", &[("sub", text_claim("alice"))]);
    let later_claims = verified(
        "x",
        &[("iat", text_claim("9")), ("sub", text_claim("alice"))],
    );

    let first = identify("Bearer a.b.c", &first_claims);
    let refreshed = identify("Bearer d.e.f", &later_claims);

    assert_eq!(first, refreshed);
    assert!(!first.uses_unverified_jwt());
}

#[test]
fn verified_issuer_and_claim_distinguish_callers() {
    let id = |issuer: &str, subject: ClaimValue| {
        let identity = verified(issuer, &[("sub", subject)]);
        let lines = [("authorization", "Bearer a.b.c")];
        record_id(&identify_verified(&rules([claim("sub")]), &lines, &identity).unwrap())
    };

    assert_all_different(&[
        id("x", text_claim("alice")),
        id("y", text_claim("alice")),
        id("", text_claim("alice")),
        id("x", text_claim("bob")),
        id("xa", text_claim("lice")),
        id("x", text_claim("7")),
        id("x", integer_claim("7")),
    ]);
}

#[test]
fn request_without_the_verified_claim_is_rejected() {
    let rules = rules([claim("sub")]);
    let other_claim = verified("x", &[("name", text_claim("alice"))]);
    let no_token = VerifiedIdentity::default();

    for identity in [other_claim, no_token] {
        let result = identify_verified(&rules, &[("authorization", "Bearer a")], &identity);
        assert_eq!(result, Err(CallerError::Unverified));
    }
}

#[test]
fn forward_auth_verifies_the_caller_and_its_tag_covers_the_endpoint() {
    let identify = |target: &str, user| {
        let mut rules = forward_auth();
        let request = AuthorizeRequest {
            method: Method::GET,
            target: target.parse().unwrap(),
        };
        rules.forward_auth.as_mut().unwrap().request = request.into();
        let verified = VerifiedIdentity {
            upstream: Some(UpstreamIdentity::new(user)),
            ..VerifiedIdentity::default()
        };
        Caller::identify(
            &rules,
            &HeaderMap::new(),
            "",
            BodyCredentials::NONE,
            &verified,
        )
        .unwrap()
    };

    let one = identify("/me", "7");
    let at_other_endpoint = identify("/whoami", "7");

    assert!(one.is_verified());
    assert_ne!(one.id(), identify("/me", "8").id());
    assert_eq!(one.id(), at_other_endpoint.id());
    assert_ne!(one.tag, at_other_endpoint.tag);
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
    let id = |subject: &str, tenant: &str, lines: &[(&'static str, &str)]| {
        let claims = [("sub", text_claim(subject)), ("tenant", text_claim(tenant))];
        let caller = identify_verified(&rules, lines, &verified("x", &claims));
        record_id(&caller.unwrap())
    };
    let api_key = [("x-api-key", "k")];

    let original = id("a", "b", &api_key);
    assert_eq!(original, id("a", "b", &api_key));

    for other in [
        id("b", "a", &api_key),
        id("a", "c", &api_key),
        id("a", "b", &[("x-api-key", "l")]),
        id("a", "b", &[]),
        id("ab", "", &[]),
    ] {
        assert_ne!(original, other);
    }
}

#[test]
fn certificate_is_combined_with_other_sources() {
    let no_certificate = VerifiedIdentity::default();
    let api_key = [("x-api-key", "a")];

    let by_certificate = rules([ScopeSource::ClientCert]);
    let with_name = |name| identify_verified(&by_certificate, &[], &certified(name)).unwrap();
    let holder = with_name("a");
    assert_eq!(with_name("a"), holder);
    assert_ne!(with_name("b").id(), holder.id());
    assert_eq!(caller_error(&by_certificate, &[]), CallerError::Unknown);

    // A header with the same value cannot impersonate the certificate.
    let impostor = caller(&rules([header("x-api-key")]), &api_key);
    assert_ne!(impostor.id(), holder.id());

    let by_both = rules([ScopeSource::ClientCert, header("x-api-key")]);
    let with_both = identify_verified(&by_both, &api_key, &certified("a")).unwrap();
    let with_key_only = identify_verified(&by_both, &api_key, &no_certificate).unwrap();
    assert_ne!(with_both.id(), holder.id());
    assert_ne!(with_key_only.id(), holder.id());
    assert_ne!(with_both.id(), with_key_only.id());
}

#[test]
fn other_names_of_a_certificate_change_only_the_tag() {
    let rules = rules([ScopeSource::ClientCert]);
    let [one, other] = ["a", "b"]
        .map(|issuer| identify_verified(&rules, &[], &certified_by(issuer, "me")).unwrap());

    assert_eq!(one.id(), other.id());
    assert_ne!(one.tag, other.tag);
}

#[test]
fn bearer_token_is_extracted() {
    let token_in = |authorization: &str| {
        let headers = headers([("authorization", authorization)]);
        bearer_token(&headers).unwrap().map(<[u8]>::to_vec)
    };

    assert_eq!(token_in("Bearer a.b.c"), Some(b"a.b.c".to_vec()));
    assert_eq!(token_in("bEARER   a "), Some(b"a".to_vec()));

    for other in ["", "Bearer", "Bearer ", "Basic a", "a.b.c", "BearerX a"] {
        assert_eq!(token_in(other), None, "{other:?}");
    }
    assert_eq!(bearer_token(&HeaderMap::new()), Ok(None));

    let repeated = headers([("authorization", "Bearer a"), ("authorization", "Bearer a")]);
    assert_eq!(
        bearer_token(&repeated),
        Err(CallerError::AmbiguousCredential)
    );
}

// Properties

#[derive(Clone, Debug, PartialEq)]
struct IdInputs {
    namespace: String,
    authorization: String,
    api_key: String,
    cookie: String,
    key: String,
}

impl IdInputs {
    const FIELD_COUNT: usize = 5;

    fn record_id(&self) -> RecordId {
        let sources = [header("authorization"), header("x-api-key"), cookie("s")];
        let cookie_line = format!("s={}", self.cookie);
        let lines = [
            ("authorization", self.authorization.as_str()),
            ("x-api-key", self.api_key.as_str()),
            ("cookie", cookie_line.as_str()),
        ];

        let caller = caller(&share_anonymous(rules(sources)), &lines);
        RecordId::derive(&self.namespace, &caller, &key(&self.key))
    }

    fn fields(&mut self) -> [&mut String; Self::FIELD_COUNT] {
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

fn any_header_byte() -> impl Strategy<Value = u8> {
    prop_oneof![Just(b'\t'), b' '..=b'~', 0x80u8..=0xFF]
}

proptest! {
    #[test]
    fn moving_byte_between_inputs_changes_id(
        inputs in any_inputs(),
        from in 0..IdInputs::FIELD_COUNT,
        to in 0..IdInputs::FIELD_COUNT,
        moves_first_byte: bool,
    ) {
        let mut moved = inputs.clone();
        if moves_first_byte {
            let byte = moved.fields()[from].remove(0);
            moved.fields()[to].push(byte);
        } else {
            let byte = moved.fields()[from].pop().unwrap();
            moved.fields()[to].insert(0, byte);
        }

        prop_assert_eq!(inputs == moved, inputs.record_id() == moved.record_id());
    }

    #[test]
    fn swapping_inputs_changes_id(
        inputs in any_inputs(),
        one in 0..IdInputs::FIELD_COUNT,
        other in 0..IdInputs::FIELD_COUNT,
    ) {
        let mut exchanged = inputs.clone();
        let text_of_one = exchanged.fields()[one].clone();
        let text_of_other = exchanged.fields()[other].clone();
        *exchanged.fields()[one] = text_of_other;
        *exchanged.fields()[other] = text_of_one;

        prop_assert_eq!(inputs == exchanged, inputs.record_id() == exchanged.record_id());
    }

    #[test]
    fn moving_byte_from_issuer_to_subject_changes_id(iss in "[a-z]{1,6}", sub in "[a-z]{1,6}") {
        let id = |iss: &str, sub: &str| {
            let payload = format!(r#"{{"iss":"{iss}","sub":"{sub}"}}"#);
            record_id(&bearer_caller(&payload))
        };
        let (shorter_iss, last_byte) = iss.split_at(iss.len() - 1);
        let longer_sub = format!("{last_byte}{sub}");

        prop_assert_ne!(id(&iss, &sub), id(shorter_iss, &longer_sub));
    }

    #[test]
    fn arbitrary_headers_do_not_panic(
        authorization in prop::collection::vec(any_header_byte(), 0..40),
        cookies in prop::collection::vec("[s=; \t\"a]{0,12}", 0..4),
    ) {
        let sources = [header("authorization"), header("cookie"), cookie("s")];
        let rules = share_anonymous(rules(sources));
        let mut headers = headers([("authorization", authorization)]);
        for line in cookies {
            headers.append("cookie", line.parse().unwrap());
        }

        let _ = Caller::identify(&rules, &headers, "", BodyCredentials::NONE, &VerifiedIdentity::default());
    }

    #[test]
    fn arbitrary_tokens_do_not_panic(
        header: Vec<u8>,
        payload in r#"\{?("(iss|sub)"|[:,{}"\[\]0-9a-z\\]){0,12}\}?"#,
        signature: Vec<u8>,
        dots in "[.]{0,2}",
    ) {
        let header = URL_SAFE_NO_PAD.encode(header);
        let payload = URL_SAFE_NO_PAD.encode(payload);
        let signature = URL_SAFE_NO_PAD.encode(signature);

        let with_any_header = format!("Bearer {header}{dots}{payload}.{signature}");
        let _ = jwt::parse_unverified(with_any_header.as_bytes());

        // `e30` is the header `{}` in base64url.
        let with_valid_header = format!("Bearer e30.{payload}.{signature}");
        let _ = jwt::parse_unverified(with_valid_header.as_bytes());
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
        let _ = jwt::parse_unverified(&bytes);
        let _ = jwt::parse_unverified(&[b"Bearer ", &bytes[..]].concat());
    }
}
