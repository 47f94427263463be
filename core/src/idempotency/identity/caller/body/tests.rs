use http::Method;

use super::{BodyCredentialError::*, *};
use crate::idempotency::{
    Caller, Message,
    identity::caller::{CallerError, VerifiedIdentity, tests::compared_headers},
    policy::{Anonymous, AuthorizeRequest, ForwardAuth, KeySource, ScopeSource},
};

fn field(text: &str) -> BodyField {
    BodyField::new(text.parse().unwrap()).unwrap()
}

/// Returns rules with these `sources`, in which `x-NAME` stands for `json:/NAME`.
fn rules(sources: &[ScopeSource], names: &[&str]) -> ScopeRules {
    let mut rules = ScopeRules {
        sources: sources.to_vec(),
        anonymous: Anonymous::Share,
        ..ScopeRules::default()
    };
    for name in names {
        rules.caller_headers.from_body.push(BodyHeader {
            name: format!("x-{name}").parse().unwrap(),
            field: field(&format!("json:/{name}")),
        });
    }
    rules
}

fn with_lookup(names: &[&str], verified: &[&'static str]) -> ScopeRules {
    let auth = ForwardAuth {
        body: None,
        request: AuthorizeRequest {
            method: Method::GET,
            target: "/me".parse().unwrap(),
        }
        .into(),
        identity: "json:/id".parse().unwrap(),
        headers: verified
            .iter()
            .copied()
            .map(HeaderName::from_static)
            .collect(),
        cache_ttl: std::time::Duration::ZERO,
    };
    ScopeRules {
        forward_auth: Some(auth),
        ..rules(&[ScopeSource::ForwardAuth], names)
    }
}

fn in_scope(text: &str) -> ScopeSource {
    ScopeSource::Body(field(text))
}

fn header_source(name: &'static str) -> ScopeSource {
    ScopeSource::Header(HeaderName::from_static(name))
}

fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
    let lines = lines.iter();
    lines
        .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()))
        .collect()
}

fn read_with(
    key: &IdempotencyKey,
    rules: &ScopeRules,
    headers: &HeaderMap,
    body: &str,
) -> Result<BodyCredentials, BodyCredentialError> {
    let message = Message {
        headers,
        query: "",
        body: body.as_bytes(),
    };
    let fields = Fields::read(&message, rules.body_fields().map(BodyField::source));
    BodyCredentials::read(rules, key, &fields)
}

fn read(
    rules: &ScopeRules,
    headers: &HeaderMap,
    body: &str,
) -> Result<BodyCredentials, BodyCredentialError> {
    let key = IdempotencyKey::parse(b"k1", &KeyRules::default()).unwrap();
    read_with(&key, rules, headers, body)
}

fn identify(rules: &ScopeRules, body: &str) -> Result<Caller, CallerError> {
    let sent = HeaderMap::new();
    let credentials = read(rules, &sent, body)?;
    Caller::identify(rules, &sent, "", &credentials, &VerifiedIdentity::default())
}

#[test]
fn each_field_of_scope_is_part_of_the_caller() {
    let rules = rules(&[in_scope("json:/a"), in_scope("json:/b")], &[]);
    let bodies = [
        "{}",
        r#"{"a":1}"#,
        r#"{"b":1}"#,
        r#"{"a":1,"b":1}"#,
        r#"{"a":1,"b":2}"#,
    ];

    let ids = bodies.map(|body| identify(&rules, body).unwrap().id());
    for (index, id) in ids.iter().enumerate() {
        assert!(!ids[..index].contains(id), "{}", bodies[index]);
    }
    for empty in ["", r#"{"a":"","b":null}"#] {
        assert_eq!(identify(&rules, empty).unwrap().id(), ids[0]);
    }
}

#[test]
fn body_that_was_not_searched_is_not_anonymous() {
    let json = rules(&[in_scope("json:/a")], &[]);
    for body in ["{", "[{}]", "<a/>"] {
        assert_eq!(identify(&json, body), Err(Unreadable.into()), "{body}");
    }

    let json_or_xml = rules(&[in_scope("json:/a"), in_scope("xml:/a/b")], &[]);
    assert!(identify(&json_or_xml, "<a/>").is_ok());
    assert!(identify(&rules(&[header_source("x-a")], &[]), "{").is_ok());
}

#[test]
fn unusable_field_has_its_cause() {
    let rules = rules(&[], &["token"]);
    let of_length = |length| format!("\"{}\"", "a".repeat(length));
    let error = |value: &str, sent: &[_]| {
        read(&rules, &headers(sent), &format!(r#"{{"token":{value}}}"#)).err()
    };

    assert_eq!(error(&of_length(16 * 1024), &[]), None);
    assert_eq!(error(&of_length(16 * 1024 + 1), &[]), Some(TooLong));
    assert_eq!(
        error(&of_length(2 << 20), &[("x-token", "a")]),
        Some(TooLong)
    );
    assert_eq!(error(r#"1,"token":1"#, &[]), Some(Repeated));
    assert_eq!(error("[]", &[]), Some(NotText));
    assert_eq!(error(r#""José""#, &[]), None);
    assert_eq!(error(r#""a\n""#, &[]), Some(NoHeaderValue));
    assert_eq!(error(r#""a ""#, &[]), Some(NoHeaderValue));
    assert_eq!(error("1", &[("x-token", " 1")]), None);
    assert_eq!(error("1", &[("x-token", "2")]), Some(Contradictory));
    assert_eq!(error("1", &[("x-token", "1"); 2]), Some(Contradictory));

    assert!(Repeated.description().contains("more than once"));
}

#[test]
fn unreadable_body_needs_the_headers_that_identify_the_caller() {
    let (token, app) = (("x-token", "a"), ("x-app", "a"));
    let names = &["app", "token"];
    let too_deep = "[".repeat((1 << 20) + 1);

    for (rules, sent, is_accepted) in [
        (rules(&[], names), &[token, app][..], true),
        (rules(&[], names), &[token], false),
        (rules(&[], names), &[token, ("x-app", " ")], false),
        (rules(&[header_source("x-token")], names), &[token], true),
        (rules(&[header_source("x-token")], names), &[app], false),
        (with_lookup(names, &["x-token"]), &[token], true),
        (rules(&[in_scope("json:/a")], names), &[token, app], false),
    ] {
        for body in ["{", &too_deep] {
            let result = read(&rules, &headers(sent), body).map(drop);
            let expected = if is_accepted { Ok(()) } else { Err(Unreadable) };
            assert_eq!(result, expected, "{rules:?} {sent:?}");
        }

        let hash = IdempotencyKey::request_hash(&[0; 32]);
        let hidden = read_with(&hash, &rules, &headers(sent), "{").unwrap();
        assert_eq!(hidden.confirm_absence(), Err(Unreadable));
    }
}

#[test]
fn header_is_compared_unless_a_verified_identity_replaces_it() {
    let names = &["other", "tenant", "token"];
    let mut excluding = rules(&[], names);
    excluding.caller_headers.exclude = vec![HeaderName::from_static("x-tenant")];

    for (rules, expected) in [
        (excluding, "x-other x-tenant x-token"),
        (
            rules(&[header_source("x-token")], names),
            "x-other x-tenant",
        ),
        (with_lookup(names, &[]), "x-other x-tenant"),
        (with_lookup(names, &["x-absent"]), "x-other x-tenant"),
        (with_lookup(names, &["x-other"]), "x-tenant x-token"),
    ] {
        let sent = HeaderMap::new();
        let credentials = read(&rules, &sent, r#"{"other":1,"tenant":1,"token":1}"#).unwrap();

        let compared = compared_headers(&rules, credentials.headers(&sent));
        let compared: Vec<_> = compared.into_iter().map(HeaderName::as_str).collect();
        assert_eq!(compared.join(" "), expected, "{rules:?}");
    }
}

#[test]
fn full_header_map_is_named_as_the_cause() {
    let mut sent = HeaderMap::new();
    for number in 0.. {
        let name = HeaderName::try_from(format!("x-{number}")).unwrap();
        if sent.try_insert(name, number.into()).is_err() {
            break;
        }
    }

    let result = read(&rules(&[], &["token"]), &sent, r#"{"token":"a"}"#);
    assert_eq!(result.err(), Some(TooManyHeaders));
}

#[test]
fn fingerprint_omits_only_what_a_retry_may_renew() {
    let names = &["other", "tenant", "token"];
    let trusted = ScopeSource::TrustedHeader(HeaderName::from_static("x-user"));
    let mut jwt = rules(&[ScopeSource::Jwt("sub".to_owned())], names);
    jwt.caller_headers.from_body[0].name = http::header::AUTHORIZATION;
    let by_hash = KeyRules {
        sources: vec![KeySource::RequestHash],
        ..KeyRules::default()
    };

    let omitted = |rules: &ScopeRules, key: &KeyRules| -> String {
        let fields = renewable_fields(rules, key);
        fields.iter().map(|field| field.source().name()).collect()
    };

    let with_field = rules(&[in_scope("json:/token"), in_scope("json:/a")], names);
    assert_eq!(omitted(&with_field, &by_hash), "/a/other/tenant/token");

    for (rules, expected) in [
        (with_field, ""),
        (
            rules(&[trusted.clone(), header_source("x-token")], names),
            "",
        ),
        (rules(&[trusted], names), "/token"),
        (jwt, "/other"),
        (with_lookup(names, &["x-other"]), "/other/token"),
    ] {
        assert_eq!(omitted(&rules, &KeyRules::default()), expected, "{rules:?}");
    }
}
