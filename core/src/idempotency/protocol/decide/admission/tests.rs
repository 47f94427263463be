//! Table-driven tests of `admit`.

use std::assert_matches;

use http::{HeaderValue, Method};

use super::*;
use crate::idempotency::{policy::KeySource, samples};

type Line<'a> = (&'static str, &'a [u8]);

const KEY_VALUE: &[u8] = b"8e03978e-40d5-43dd-bc93-6894a57f9324";
const KEY: Line = ("idempotency-key", KEY_VALUE);
const JSON: Line = ("content-type", b"application/json");
const GRPC: Line = ("content-type", b"application/grpc");

const KEY_MISSING: Admission = Admission::Reject(Rejection::KeyMissing);
const NO_KEY: Admission = Admission::Passthrough(PassthroughReason::NoKey);
const OTHER_METHOD: Admission = Admission::Passthrough(PassthroughReason::Method);
const HOP_BY_HOP_ABUSE: Admission =
    Admission::Reject(Rejection::RequestInvalid(InvalidRequest::HopByHopAbuse));

fn headers(lines: &[Line<'_>]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in lines {
        headers.append(*name, HeaderValue::from_bytes(value).unwrap());
    }
    headers
}

fn connection(names: &str) -> Line<'_> {
    ("connection", names.as_bytes())
}

fn admit_method(policy: &Policy, method: &Method, lines: &[Line<'_>]) -> Admission {
    let head = RequestHead {
        method,
        authority: "api.test",
        target: "/",
        headers: &headers(lines),
    };
    admit(policy, &head, None)
}

fn admit_post(policy: &Policy, lines: &[Line<'_>]) -> Admission {
    admit_method(policy, &Method::POST, lines)
}

fn protected() -> Admission {
    let key = IdempotencyKey::parse(KEY_VALUE, &key_optional().key).unwrap();
    Admission::Protect(key)
}

/// Returns the sample policy. It protects POST and PATCH, and its `scope` lists `Authorization` and
/// `X-Api-Key`.
fn key_optional() -> Policy {
    samples::policy()
}

fn key_required() -> Policy {
    let mut policy = samples::policy();
    policy.key.required = true;
    policy
}

#[test]
fn keyed_request_is_protected() {
    for policy in [key_optional(), key_required()] {
        for method in [Method::POST, Method::PATCH] {
            let admission = admit_method(&policy, &method, &[KEY]);
            assert_eq!(admission, protected(), "{method}");
        }
    }
}

#[test]
fn key_is_read_from_configured_header() {
    let mut policy = key_required();
    policy.key.sources = vec![KeySource::header(HeaderName::from_static("x-request-key"))];

    let configured = ("x-request-key", KEY_VALUE);
    assert_eq!(admit_post(&policy, &[configured]), protected());
    assert_eq!(admit_post(&policy, &[KEY]), KEY_MISSING);
}

#[test]
fn missing_key_passes_through_unless_required() {
    let keyless: [Line; 1] = [("authorization", b"Bearer a")];

    assert_eq!(admit_post(&key_optional(), &keyless), NO_KEY);
    assert_eq!(admit_post(&key_required(), &keyless), KEY_MISSING);
}

#[test]
fn invalid_key_is_rejected_even_if_optional() {
    let duplicate = Admission::Reject(Rejection::KeyInvalid(KeyError::RepeatedHeader));
    let invalid_values: &[&[u8]] = &[
        b"",
        b" ",
        b"\"\"",
        b"a, b",
        b"\"a\";p=1",
        b"\"a",
        b"a b",
        b"\xff",
        // This key is too long.
        &[b'k'; 256],
    ];

    for policy in [key_optional(), key_required()] {
        assert_eq!(admit_post(&policy, &[KEY, KEY]), duplicate);

        for value in invalid_values {
            let admission = admit_post(&policy, &[("idempotency-key", value)]);
            assert_matches!(
                admission,
                Admission::Reject(Rejection::KeyInvalid(_)),
                "`{}` is {admission:?}",
                value.escape_ascii()
            );
        }
    }
}

#[test]
fn mode_off_passes_everything_through() {
    let policy = Policy {
        mode: Mode::Off,
        ..key_required()
    };
    let off = Admission::Passthrough(PassthroughReason::Off);

    for lines in [
        vec![],
        vec![KEY],
        vec![KEY, KEY],
        vec![connection("idempotency-key"), KEY],
        vec![GRPC],
    ] {
        assert_eq!(admit_post(&policy, &lines), off, "{lines:?}");
    }
}

#[test]
fn unlisted_method_passes_through() {
    for method in [
        Method::GET,
        Method::HEAD,
        Method::OPTIONS,
        Method::PUT,
        Method::DELETE,
    ] {
        for lines in [vec![], vec![KEY], vec![KEY, KEY]] {
            let admission = admit_method(&key_required(), &method, &lines);
            assert_eq!(admission, OTHER_METHOD, "{method}");
        }
    }

    let only_put = Policy {
        methods: vec![Method::PUT],
        ..key_required()
    };
    assert_eq!(admit_post(&only_put, &[KEY]), OTHER_METHOD);
    assert_eq!(admit_method(&only_put, &Method::PUT, &[KEY]), protected());

    // Some servers treat methods as case-insensitive.
    let lowercase = Method::from_bytes(b"put").unwrap();
    assert_eq!(admit_method(&only_put, &lowercase, &[KEY]), protected());
}

#[test]
fn cors_preflight_passes_through() {
    const ORIGIN: Line = ("origin", b"https://shop.example");
    const ASKS_METHOD: Line = ("access-control-request-method", b"POST");
    const PREFLIGHT: Admission = Admission::Passthrough(PassthroughReason::Preflight);
    let policy = Policy {
        methods: vec![Method::OPTIONS, Method::POST],
        ..key_required()
    };

    for (method, lines, expected) in [
        (Method::OPTIONS, vec![ORIGIN, ASKS_METHOD], PREFLIGHT),
        (Method::OPTIONS, vec![ORIGIN, ASKS_METHOD, KEY], PREFLIGHT),
        (Method::OPTIONS, vec![ORIGIN], KEY_MISSING),
        (Method::OPTIONS, vec![ASKS_METHOD], KEY_MISSING),
        (Method::OPTIONS, vec![], KEY_MISSING),
        (Method::POST, vec![ORIGIN, ASKS_METHOD], KEY_MISSING),
        (Method::POST, vec![ORIGIN, ASKS_METHOD, KEY], protected()),
    ] {
        let admission = admit_method(&policy, &method, &lines);
        assert_eq!(admission, expected, "{method} {lines:?}");
    }
}

#[test]
fn grpc_passes_through_unless_key_is_required() {
    let passthrough = Admission::Passthrough(PassthroughReason::Grpc);
    let rejected = reject_as_invalid(InvalidRequest::Grpc);

    for value in [
        "application/grpc",
        "application/grpc+proto",
        "application/grpc-web",
        "application/grpc; charset=utf-8",
        "Application/GRPC+json",
        " \tapplication/grpc",
    ] {
        let content_type = ("content-type", value.as_bytes());

        for lines in [vec![content_type, KEY], vec![content_type]] {
            assert!(is_grpc(&headers(&lines)), "{value}");
            assert_eq!(admit_post(&key_optional(), &lines), passthrough, "{value}");
            assert_eq!(admit_post(&key_required(), &lines), rejected, "{value}");
        }
    }
}

#[test]
fn other_content_types_are_not_grpc() {
    let values: &[&[u8]] = &[
        b"application/grp",
        b"application/json",
        b"text/application/grpc",
        b"",
        b"\xffapplication/grpc",
        // A list is ambiguous.
        b"application/grpc, application/json",
    ];

    for value in values {
        let keyless = [("content-type", *value)];
        let keyed = [("content-type", *value), KEY];
        let name = value.escape_ascii();

        assert!(!is_grpc(&headers(&keyed)), "{name}");
        assert_eq!(admit_post(&key_optional(), &keyed), protected(), "{name}");
        assert_eq!(admit_post(&key_required(), &keyless), KEY_MISSING, "{name}");
    }

    assert!(!is_grpc(&HeaderMap::new()));
}

#[test]
fn repeated_content_type_cannot_disable_protection() {
    let rejected = reject_as_invalid(InvalidRequest::Http("more than one Content-Type header"));
    let optional = key_optional();
    let required = key_required();

    for (first, second) in [(JSON, GRPC), (GRPC, JSON), (GRPC, GRPC), (JSON, JSON)] {
        let keyless = [first, second];
        let keyed = [first, second, KEY];

        assert!(!is_grpc(&headers(&keyless)), "{keyless:?}");
        assert_eq!(admit_post(&optional, &keyed), rejected, "{keyed:?}");
        assert_eq!(admit_post(&required, &keyed), rejected, "{keyed:?}");
        assert_eq!(admit_post(&required, &keyless), rejected, "{keyless:?}");

        // Unprotected requests are not checked.
        assert_eq!(admit_post(&optional, &keyless), NO_KEY, "{keyless:?}");
    }
}

#[test]
fn grpc_with_hop_by_hop_content_type_is_rejected() {
    for names in ["Content-Type", "close, content-type", "Content-Encoding"] {
        for policy in [key_optional(), key_required()] {
            let admission = admit_post(&policy, &[GRPC, connection(names), KEY]);
            assert_eq!(admission, HOP_BY_HOP_ABUSE, "{names}");
        }
    }
}

#[test]
fn connection_listing_essential_header_is_rejected() {
    // Each row holds the `Connection` headers of one request.
    let rejected: &[&[&[u8]]] = &[
        &[b"idempotency-key"],
        &[b"Idempotency-Key"],
        &[b"close, IDEMPOTENCY-KEY"],
        &[b"close,\tidempotency-key \t, x"],
        &[b",,idempotency-key,"],
        &[b"keep-alive", b"idempotency-key"],
        &[b"authorization"],
        &[b"X-Api-Key"],
        &[b"Host"],
        &[b"close, Content-Length"],
        &[b"Transfer-Encoding"],
        &[b"Content-Type"],
        &[b"content-encoding"],
        &[b"X-HTTP-Method-Override"],
        &[b"x-http-method"],
        &[b"x-method-override"],
        &[b"X_HTTP_Method-Override"],
        &[b"Idempotency_Key"],
        &[b"x_api_key"],
        &[b"content_type"],
        // Joined with a comma, the lines have more than 256 bytes.
        &[&[b'x'; 257]],
        &[&[b'x'; 200], &[b'x'; 56]],
        // A non-ASCII byte in an earlier name or header does not hide later names.
        &[b"\xff, idempotency-key"],
        &[b"x-\xe9t\xe9", b"idempotency-key, \xff"],
    ];
    let accepted: &[&[&[u8]]] = &[
        &[&[b'x'; 256]],
        &[&[b'x'; 200], &[b'x'; 55]],
        &[b"x-http-methods"],
        &[b"content-language"],
        &[b"idempotency-key\xff"],
        &[b"idempotency-keys"],
        &[b"x-idempotency-key"],
        &[b"idempotency key"],
        &[b"close"],
        &[b"te, upgrade, keep-alive"],
        &[b""],
        // This route's `scope` lists no cookie.
        &[b"cookie"],
    ];

    for (rows, expected) in [(rejected, HOP_BY_HOP_ABUSE), (accepted, protected())] {
        for values in rows {
            let mut lines = vec![KEY];
            for value in *values {
                lines.push(("connection", value));
            }

            let admission = admit_post(&key_optional(), &lines);
            assert_eq!(admission, expected, "{:?}", headers(&lines));
        }
    }
}

#[test]
fn connection_listing_key_header_is_always_rejected() {
    let lists_key = connection("idempotency-key");

    for policy in [key_optional(), key_required()] {
        for lines in [vec![lists_key], vec![lists_key, KEY, KEY]] {
            assert_eq!(admit_post(&policy, &lines), HOP_BY_HOP_ABUSE);
        }
    }
}

#[test]
fn connection_listing_scope_source_is_rejected() {
    let mut policy = samples::policy();
    policy.scope.sources = vec![
        ScopeSource::Cookie("session".to_owned()),
        ScopeSource::Header(HeaderName::from_static("x-tenant")),
    ];

    for (name, expected) in [
        ("cookie", HOP_BY_HOP_ABUSE),
        ("Cookie", HOP_BY_HOP_ABUSE),
        ("x-tenant", HOP_BY_HOP_ABUSE),
        ("session", protected()),
        // `Authorization` is not listed in this route's `scope`, and the request has none.
        ("authorization", protected()),
    ] {
        let admission = admit_post(&policy, &[connection(name), KEY]);
        assert_eq!(admission, expected, "{name}");
    }
}

#[test]
fn connection_listing_authorization_is_rejected_if_scope_has_a_jwt() {
    let mut policy = samples::policy();
    policy.scope.sources = vec![ScopeSource::Jwt("sub".to_owned())];

    for (name, expected) in [("authorization", HOP_BY_HOP_ABUSE), ("close", protected())] {
        let admission = admit_post(&policy, &[connection(name), KEY]);
        assert_eq!(admission, expected, "{name}");
    }
}

#[test]
fn connection_listing_tenant_header_is_rejected_only_with_a_key() {
    let policy = key_optional();

    // `X-Tenant` is not in `scope`, but is recognized by its name as a tenant header.
    for (name, expected) in [("x-tenant", HOP_BY_HOP_ABUSE), ("x-other", protected())] {
        let listed: Line = (name, b"a");

        let keyed = admit_post(&policy, &[connection(name), listed, KEY]);
        assert_eq!(keyed, expected, "{name}");

        let keyless = admit_post(&policy, &[connection(name), listed]);
        assert_eq!(keyless, NO_KEY, "{name}");
    }
}

#[test]
fn connection_listing_fingerprint_header_is_rejected() {
    let mut policy = samples::policy();
    // The request has no `X-Tenant` header, so listing it matters only once it is fingerprinted.
    let lines = [connection("X-Tenant"), KEY];
    assert_eq!(admit_post(&policy, &lines), protected());

    policy.fingerprint.headers = vec![HeaderName::from_static("x-tenant")];
    assert_eq!(admit_post(&policy, &lines), HOP_BY_HOP_ABUSE);
}

#[test]
fn connection_header_is_ignored_for_unlisted_method() {
    let lines = [connection("idempotency-key")];

    let admission = admit_method(&key_required(), &Method::GET, &lines);
    assert_eq!(admission, OTHER_METHOD);
}

#[test]
fn request_hash_is_absent_if_the_head_shows_no_caller() {
    const NO_CALLER: Admission = Admission::Passthrough(PassthroughReason::NoCaller);
    let cookie = |value: &'static str| -> Line<'_> { ("cookie", value.as_bytes()) };
    let api_key: Line<'_> = ("x-api-key", b"a");

    let mut policy = key_optional();
    policy.key.sources.push(KeySource::RequestHash);
    policy.scope.sources.push(ScopeSource::Cookie("s".into()));

    for (lines, expected) in [
        (vec![], NO_CALLER),
        (vec![JSON, JSON], NO_CALLER),
        (vec![cookie("s=a; s=b")], NO_CALLER),
        (vec![cookie("s=chunks-2")], NO_CALLER),
        (vec![cookie("s=a")], Admission::NeedsBody),
        (vec![api_key, api_key], Admission::NeedsBody),
        (vec![KEY], protected()),
    ] {
        assert_eq!(admit_post(&policy, &lines), expected, "{lines:?}");
    }

    let mut required = policy.clone();
    required.key.required = true;
    assert_eq!(admit_post(&required, &[]), Admission::NeedsBody);

    policy.scope.sources.push(ScopeSource::ClientCert);
    assert_eq!(admit_post(&policy, &[]), Admission::NeedsBody);
}
