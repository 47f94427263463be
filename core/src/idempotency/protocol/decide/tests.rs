//! Table-driven tests for the idempotency rules.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method};

use super::*;
use crate::idempotency::{
    CallerTag, Claim, Fingerprint, NotStored, Record, SwapResult, WallMillis,
    policy::{KeyRules, KeySource, Preset, ScopeRules, StatusClasses, StatusPattern},
    protocol::acquire::Event,
    samples,
};

fn headers(lines: &[(&'static str, &[u8])]) -> HeaderMap {
    lines
        .iter()
        .map(|(name, value)| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_bytes(value).expect("valid header value"),
            )
        })
        .collect()
}

const KEY: (&str, &[u8]) = ("idempotency-key", b"8e03978e-40d5-43dd-bc93-6894a57f9324");

fn admit(policy: &Policy, method: &Method, headers: &HeaderMap) -> Admission {
    super::admit(
        policy,
        &RequestHead {
            method,
            authority: "api.test",
            target: "/",
            headers,
        },
        None,
    )
}

fn protected(policy: &Policy) -> Admission {
    Admission::Protect(IdempotencyKey::parse(KEY.1, &policy.key).expect("a key"))
}

fn hop_by_hop_abuse() -> Admission {
    Admission::Reject(Rejection::RequestInvalid(InvalidRequest::HopByHopAbuse))
}

fn key_required() -> Policy {
    let policy = samples::policy();
    Policy {
        key: KeyRules {
            required: true,
            ..policy.key.clone()
        },
        ..policy
    }
}

// admit

#[test]
fn keyed_request_is_protected() {
    for policy in [samples::policy(), key_required()] {
        for method in [Method::POST, Method::PATCH] {
            assert_eq!(
                admit(&policy, &method, &headers(&[KEY])),
                protected(&policy),
                "{method}"
            );
        }
    }
}

#[test]
fn key_is_read_from_configured_header() {
    let policy = samples::policy();
    let header = HeaderName::from_static("x-request-key");
    let policy = Policy {
        key: KeyRules {
            sources: vec![KeySource::header(header)],
            required: true,
            ..policy.key.clone()
        },
        ..policy
    };
    assert_eq!(
        admit(
            &policy,
            &Method::POST,
            &headers(&[("x-request-key", KEY.1)])
        ),
        protected(&policy)
    );
    assert_eq!(
        admit(&policy, &Method::POST, &headers(&[KEY])),
        Admission::Reject(Rejection::KeyMissing)
    );
}

#[test]
fn missing_key_passes_through_unless_required() {
    let none = headers(&[("authorization", b"Bearer a")]);
    assert_eq!(
        admit(&samples::policy(), &Method::POST, &none),
        Admission::Passthrough(PassthroughReason::NoKey)
    );
    assert_eq!(
        admit(&key_required(), &Method::POST, &none),
        Admission::Reject(Rejection::KeyMissing)
    );
}

#[test]
fn invalid_key_is_rejected_even_if_optional() {
    for policy in [samples::policy(), key_required()] {
        let twice = headers(&[KEY, KEY]);
        assert_eq!(
            admit(&policy, &Method::POST, &twice),
            Admission::Reject(Rejection::KeyInvalid(KeyError::DuplicateHeader))
        );
        for value in [
            &b""[..],
            b" ",
            b"\"\"",
            b"a, b",
            b"\"a\";p=1",
            b"\"a",
            b"a b",
            b"\xff",
            &[b'k'; 256],
        ] {
            let admission = admit(
                &policy,
                &Method::POST,
                &headers(&[("idempotency-key", value)]),
            );
            assert!(
                matches!(admission, Admission::Reject(Rejection::KeyInvalid(_))),
                "{:?} is {admission:?}",
                value.escape_ascii().to_string()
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
    let cases: [&[(&'static str, &[u8])]; 5] = [
        &[],
        &[KEY],
        &[KEY, KEY],
        &[("connection", b"idempotency-key"), KEY],
        &[("content-type", b"application/grpc")],
    ];
    for lines in cases {
        assert_eq!(
            admit(&policy, &Method::POST, &headers(lines)),
            Admission::Passthrough(PassthroughReason::Off),
            "{lines:?}"
        );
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
        for lines in [&[][..], &[KEY], &[KEY, KEY]] {
            assert_eq!(
                admit(&key_required(), &method, &headers(lines)),
                Admission::Passthrough(PassthroughReason::Method),
                "{method}"
            );
        }
    }
    let policy = Policy {
        methods: vec![Method::PUT],
        ..key_required()
    };
    assert_eq!(
        admit(&policy, &Method::POST, &headers(&[KEY])),
        Admission::Passthrough(PassthroughReason::Method)
    );
    assert_eq!(
        admit(&policy, &Method::PUT, &headers(&[KEY])),
        protected(&policy)
    );
    // Some servers treat methods as case-insensitive.
    let lower = Method::from_bytes(b"put").expect("a method");
    assert_eq!(admit(&policy, &lower, &headers(&[KEY])), protected(&policy));
}

#[test]
fn cors_preflight_passes_through() {
    const ORIGIN: (&str, &[u8]) = ("origin", b"https://shop.example");
    const REQUEST_METHOD: (&str, &[u8]) = ("access-control-request-method", b"POST");
    let policy = Policy {
        methods: vec![Method::OPTIONS, Method::POST],
        ..key_required()
    };
    let missing = Admission::Reject(Rejection::KeyMissing);
    for (method, lines, expected) in [
        (
            Method::OPTIONS,
            &[ORIGIN, REQUEST_METHOD][..],
            Admission::Passthrough(PassthroughReason::Preflight),
        ),
        (
            Method::OPTIONS,
            &[ORIGIN, REQUEST_METHOD, KEY],
            Admission::Passthrough(PassthroughReason::Preflight),
        ),
        (Method::OPTIONS, &[ORIGIN], missing.clone()),
        (Method::OPTIONS, &[REQUEST_METHOD], missing.clone()),
        (Method::OPTIONS, &[], missing.clone()),
        (Method::POST, &[ORIGIN, REQUEST_METHOD], missing),
        (
            Method::POST,
            &[ORIGIN, REQUEST_METHOD, KEY],
            protected(&policy),
        ),
    ] {
        assert_eq!(
            admit(&policy, &method, &headers(lines)),
            expected,
            "{method} {lines:?}"
        );
    }
}

#[test]
fn grpc_passes_through_unless_key_is_required() {
    for (content_type, grpc) in [
        (&b"application/grpc"[..], true),
        (b"application/grpc+proto", true),
        (b"application/grpc-web", true),
        (b"application/grpc; charset=utf-8", true),
        (b"Application/GRPC+json", true),
        (b" \tapplication/grpc", true),
        (b"application/grp", false),
        (b"application/json", false),
        (b"text/application/grpc", false),
        (b"", false),
        (b"\xffapplication/grpc", false),
        // A list is ambiguous.
        (b"application/grpc, application/json", false),
    ] {
        let keyed = headers(&[("content-type", content_type), KEY]);
        let plain = headers(&[("content-type", content_type)]);
        let name = content_type.escape_ascii().to_string();
        assert_eq!(is_grpc(&keyed), grpc, "{name}");
        let optional = samples::policy();
        let required = key_required();
        if grpc {
            let rejected = Admission::Reject(Rejection::RequestInvalid(InvalidRequest::Grpc));
            for lines in [&keyed, &plain] {
                assert_eq!(
                    admit(&optional, &Method::POST, lines),
                    Admission::Passthrough(PassthroughReason::Grpc),
                    "{name}"
                );
                assert_eq!(admit(&required, &Method::POST, lines), rejected, "{name}");
            }
        } else {
            assert_eq!(
                admit(&optional, &Method::POST, &keyed),
                protected(&optional),
                "{name}"
            );
            assert_eq!(
                admit(&required, &Method::POST, &plain),
                Admission::Reject(Rejection::KeyMissing),
                "{name}"
            );
        }
    }
    assert!(!is_grpc(&HeaderMap::new()));
}

#[test]
fn duplicate_content_type_cannot_disable_protection() {
    const JSON: (&str, &[u8]) = ("content-type", b"application/json");
    const GRPC: (&str, &[u8]) = ("content-type", b"application/grpc");
    let rejected = Admission::Reject(Rejection::RequestInvalid(InvalidRequest::Http(
        "more than one Content-Type header",
    )));
    for types in [[JSON, GRPC], [GRPC, JSON], [GRPC, GRPC], [JSON, JSON]] {
        assert!(!is_grpc(&headers(&types)), "{types:?}");
        let [one, two] = types;
        let (keyed, keyless) = (headers(&[one, two, KEY]), headers(&types));
        assert_eq!(
            admit(&samples::policy(), &Method::POST, &keyed),
            rejected,
            "{types:?}"
        );
        assert_eq!(
            admit(&key_required(), &Method::POST, &keyed),
            rejected,
            "{types:?}"
        );
        assert_eq!(
            admit(&key_required(), &Method::POST, &keyless),
            rejected,
            "{types:?}"
        );
        // Unprotected requests are not checked.
        let passthrough = Admission::Passthrough(PassthroughReason::NoKey);
        assert_eq!(
            admit(&samples::policy(), &Method::POST, &keyless),
            passthrough,
            "{types:?}"
        );
    }
}

#[test]
fn grpc_with_hop_by_hop_content_type_is_rejected() {
    let content_type: (&str, &[u8]) = ("content-type", b"application/grpc");
    for nominated in ["Content-Type", "close, content-type", "Content-Encoding"] {
        let lines = headers(&[content_type, ("connection", nominated.as_bytes()), KEY]);
        for policy in [samples::policy(), key_required()] {
            assert_eq!(
                admit(&policy, &Method::POST, &lines),
                hop_by_hop_abuse(),
                "{nominated}"
            );
        }
    }
}

#[test]
fn connection_listing_essential_header_is_rejected() {
    let policy = samples::policy();
    for (lines, rejected) in [
        (&[&b"idempotency-key"[..]][..], true),
        (&[b"Idempotency-Key"], true),
        (&[b"close, IDEMPOTENCY-KEY"], true),
        (&[b"close,\tidempotency-key \t, x"], true),
        (&[b",,idempotency-key,"], true),
        (&[b"keep-alive", b"idempotency-key"], true),
        (&[b"authorization"], true),
        (&[b"X-Api-Key"], true),
        (&[b"Host"], true),
        (&[b"close, Content-Length"], true),
        (&[b"Transfer-Encoding"], true),
        (&[b"Content-Type"], true),
        (&[b"content-encoding"], true),
        (&[b"X-HTTP-Method-Override"], true),
        (&[b"x-http-method"], true),
        (&[b"x-method-override"], true),
        (&[b"X_HTTP_Method-Override"], true),
        (&[b"Idempotency_Key"], true),
        (&[b"x_api_key"], true),
        (&[b"content_type"], true),
        // The joined lines may have 256 bytes.
        (&[&[b'x'; 256]], false),
        (&[&[b'x'; 257]], true),
        (&[&[b'x'; 200], &[b'x'; 55]], false),
        (&[&[b'x'; 200], &[b'x'; 56]], true),
        (&[b"x-http-methods"], false),
        (&[b"content-language"], false),
        // A non-ASCII byte in an earlier name or header does not hide later names.
        (&[b"\xff, idempotency-key"], true),
        (&[b"x-\xe9t\xe9", b"idempotency-key, \xff"], true),
        (&[b"idempotency-key\xff"], false),
        (&[b"idempotency-keys"], false),
        (&[b"x-idempotency-key"], false),
        (&[b"idempotency key"], false),
        (&[b"close"], false),
        (&[b"te, upgrade, keep-alive"], false),
        (&[b""], false),
        // This route's `scope` lists no cookie.
        (&[b"cookie"], false),
    ] {
        let mut all = headers(&[KEY]);
        for line in lines {
            all.append(
                header::CONNECTION,
                HeaderValue::from_bytes(line).expect("valid header value"),
            );
        }
        let expected = if rejected {
            hop_by_hop_abuse()
        } else {
            protected(&policy)
        };
        let shown: Vec<_> = lines
            .iter()
            .map(|line| line.escape_ascii().to_string())
            .collect();
        assert_eq!(admit(&policy, &Method::POST, &all), expected, "{shown:?}");
    }
}

#[test]
fn connection_listing_key_header_is_always_rejected() {
    for policy in [samples::policy(), key_required()] {
        for lines in [
            &[("connection", &b"idempotency-key"[..])][..],
            &[("connection", b"idempotency-key"), KEY, KEY],
        ] {
            assert_eq!(
                admit(&policy, &Method::POST, &headers(lines)),
                hop_by_hop_abuse()
            );
        }
    }
}

#[test]
fn connection_listing_scope_source_is_rejected() {
    let policy = samples::policy();
    let session = ScopeSource::Cookie("session".to_owned());
    let tenant = ScopeSource::Header(HeaderName::from_static("x-tenant"));
    let policy = Policy {
        scope: ScopeRules {
            sources: vec![session, tenant],
            ..policy.scope.clone()
        },
        ..policy
    };
    for (line, rejected) in [
        ("cookie", true),
        ("Cookie", true),
        ("x-tenant", true),
        ("session", false),
    ] {
        let expected = if rejected {
            hop_by_hop_abuse()
        } else {
            protected(&policy)
        };
        assert_eq!(
            admit(
                &policy,
                &Method::POST,
                &headers(&[("connection", line.as_bytes()), KEY])
            ),
            expected,
            "{line}"
        );
    }
    // `Authorization` is not listed in this route's `scope`.
    assert_eq!(
        admit(
            &policy,
            &Method::POST,
            &headers(&[("connection", b"authorization"), KEY])
        ),
        protected(&policy)
    );
}

#[test]
fn connection_listing_authorization_is_rejected_if_scope_has_a_jwt() {
    let mut policy = samples::policy();
    policy.scope.sources = vec![ScopeSource::Jwt("sub".to_owned())];
    assert_eq!(
        admit(
            &policy,
            &Method::POST,
            &headers(&[("connection", b"authorization"), KEY])
        ),
        hop_by_hop_abuse()
    );
    assert_eq!(
        admit(
            &policy,
            &Method::POST,
            &headers(&[("connection", b"close"), KEY])
        ),
        protected(&policy)
    );
}

#[test]
fn connection_listing_tenant_header_is_rejected_only_with_a_key() {
    let policy = samples::policy();
    for (name, expected) in [
        ("x-tenant", hop_by_hop_abuse()),
        ("x-other", protected(&policy)),
    ] {
        let lines = [("connection", name.as_bytes()), (name, b"a"), KEY];
        assert_eq!(
            admit(&policy, &Method::POST, &headers(&lines)),
            expected,
            "{name}"
        );
        let keyless = admit(&policy, &Method::POST, &headers(&lines[..2]));
        assert_eq!(
            keyless,
            Admission::Passthrough(PassthroughReason::NoKey),
            "{name}"
        );
    }
}

#[test]
fn connection_listing_fingerprint_header_is_rejected() {
    let mut policy = samples::policy();
    let lines = headers(&[("connection", b"X-Tenant"), KEY]);
    assert_eq!(admit(&policy, &Method::POST, &lines), protected(&policy));
    policy.fingerprint.headers = vec![HeaderName::from_static("x-tenant")];
    assert_eq!(admit(&policy, &Method::POST, &lines), hop_by_hop_abuse());
}

#[test]
fn connection_header_is_ignored_for_unlisted_method() {
    let lines = headers(&[("connection", b"idempotency-key")]);
    assert_eq!(
        admit(&key_required(), &Method::GET, &lines),
        Admission::Passthrough(PassthroughReason::Method)
    );
}

// on_existing

const MINE: u8 = 1;
const OTHER: u8 = 2;
const STARTED_AT: WallMillis = WallMillis(1_600_000_000_000);

fn response(status: Option<u16>, body: StoredBody) -> StoredResponse {
    let status = status.map(|status| StatusCode::from_u16(status).expect("a status"));
    StoredResponse {
        status,
        headers: Vec::new(),
        body,
    }
}

fn full_body(bytes: &'static [u8]) -> StoredBody {
    StoredBody::Full {
        bytes: Bytes::from_static(bytes),
        trailers: Vec::new(),
    }
}

/// Returns each record state with its name and the time since its last write.
fn states(policy: &Policy) -> Vec<(&'static str, State, Duration)> {
    let tick = Duration::from_nanos(1);
    vec![
        ("claimed", State::Claimed, Duration::ZERO),
        ("claimed, at end of lease", State::Claimed, policy.lease),
        ("lease expired", State::Claimed, policy.lease + tick),
        (
            "unknown",
            State::Unknown {
                reason: UnknownReason::ResponseLost,
                response: None,
            },
            Duration::ZERO,
        ),
        (
            "unknown with response",
            State::Unknown {
                reason: UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY),
                response: Some(response(Some(502), full_body(b"bad gateway"))),
            },
            policy.lease * 2,
        ),
        (
            "completed",
            State::Completed(response(Some(201), full_body(b"paid"))),
            policy.lease * 2,
        ),
        (
            "completed, empty",
            State::Completed(response(Some(204), full_body(b""))),
            Duration::ZERO,
        ),
        (
            "too large",
            State::Completed(response(
                Some(200),
                StoredBody::NotStored(NotStored::TooLarge),
            )),
            Duration::ZERO,
        ),
        (
            "broken",
            State::Completed(response(
                Some(200),
                StoredBody::NotStored(NotStored::Broken),
            )),
            Duration::ZERO,
        ),
        (
            "resolved",
            State::Completed(response(None, StoredBody::NotStored(NotStored::Resolved))),
            Duration::ZERO,
        ),
        (
            "resolved with a body alone",
            State::Completed(response(None, full_body(b"?"))),
            Duration::ZERO,
        ),
    ]
}

fn stored_record(owner: u8, policy: &Policy, state: State, idle: Duration) -> StoredRecord {
    StoredRecord {
        record: Record {
            started_at: STARTED_AT,
            ..samples::claim(owner, policy).record(state)
        },
        idle,
    }
}

fn probe() -> OnUnknown {
    OnUnknown::Probe(samples::probe_plan(Some(samples::policy().lease * 2)))
}

fn policies() -> Vec<(&'static str, Policy)> {
    let wait = InFlight::Wait {
        timeout: Duration::from_secs(10),
    };
    vec![
        ("reject, hold", samples::policy()),
        (
            "reject, retry",
            Policy {
                unknown: OnUnknown::Retry,
                ..samples::policy()
            },
        ),
        (
            "reject, probe",
            Policy {
                unknown: probe(),
                ..samples::policy()
            },
        ),
        (
            "wait, hold",
            Policy {
                in_flight: wait,
                ..samples::policy()
            },
        ),
        (
            "wait, retry",
            Policy {
                in_flight: wait,
                unknown: OnUnknown::Retry,
                ..samples::policy()
            },
        ),
    ]
}

/// Returns the expected decision for a retry, by the names used in `states` and `policies`.
fn expected(state: &str, policy: &str) -> Decision {
    let holder = samples::claim(OTHER, &samples::policy()).token;
    let unknown = Decision::Reject(Rejection::OutcomeUnknown {
        since: Some(STARTED_AT),
    });
    let not_stored = |status: Option<u16>| {
        let original_status = status.map(|status| StatusCode::from_u16(status).expect("a status"));
        Decision::Reject(Rejection::ResponseNotStored { original_status })
    };
    match (state, policy) {
        (
            "claimed" | "claimed, at end of lease",
            "reject, hold" | "reject, retry" | "reject, probe",
        ) => Decision::Reject(Rejection::InProgress {
            started_at: STARTED_AT,
        }),
        ("claimed" | "claimed, at end of lease", "wait, hold" | "wait, retry") => Decision::Wait,
        ("lease expired", "reject, hold" | "wait, hold") => Decision::MarkUnknown,
        ("unknown" | "unknown with response", "reject, hold" | "wait, hold") => unknown,
        (
            "lease expired" | "unknown" | "unknown with response",
            "reject, retry" | "wait, retry",
        ) => Decision::TryClaim(Expect::OutcomeUnknown(holder)),
        ("lease expired" | "unknown", "reject, probe") => Decision::Probe { unknown_for: None },
        ("unknown with response", "reject, probe") => Decision::Probe {
            unknown_for: Some(samples::policy().lease * 2),
        },
        ("completed", _) => Decision::Replay(response(Some(201), full_body(b"paid"))),
        ("completed, empty", _) => Decision::Replay(response(Some(204), full_body(b""))),
        ("too large" | "broken", _) => not_stored(Some(200)),
        ("resolved" | "resolved with a body alone", _) => not_stored(None),
        other => panic!("{other:?} is not in the table"),
    }
}

#[test]
fn retry_decision_for_every_state_and_policy() {
    for (name, policy) in policies() {
        let claim = samples::claim(MINE, &policy);
        for (state_name, state, idle) in states(&policy) {
            let current = stored_record(OTHER, &policy, state, idle);
            assert_eq!(
                on_existing(&policy, claim.caller, claim.fingerprint, &current),
                expected(state_name, name),
                "{state_name} under {name}"
            );
        }
    }
}

#[test]
fn conflict_without_a_record_is_not_a_success() {
    let claim = samples::claim(MINE, &samples::policy());
    assert_eq!(
        Event::from_claim(&claim, SwapResult::Conflict { current: None }),
        Event::Found(None)
    );
}

#[test]
fn own_token_is_recognized_in_every_state() {
    for (name, policy) in policies() {
        let claim = samples::claim(MINE, &policy);
        for (state_name, state, idle) in states(&policy) {
            let current = stored_record(MINE, &policy, state, idle);
            assert_eq!(
                Event::from_claim(
                    &claim,
                    SwapResult::Conflict {
                        current: Some(current)
                    }
                ),
                Event::Done,
                "{state_name} under {name}"
            );
        }
    }
}

#[test]
fn changed_credential_is_rejected_before_other_checks() {
    for (name, policy) in policies() {
        let mut same = samples::claim(MINE, &policy);
        same.request.caller = CallerTag([0xEE; 32]);
        let mut other_request = same.clone();
        other_request.request.fingerprint = Fingerprint([0xEE; 32]);
        for claim in [same, other_request] {
            for (state_name, state, idle) in states(&policy) {
                assert_eq!(
                    on_existing(
                        &policy,
                        claim.caller,
                        claim.fingerprint,
                        &stored_record(OTHER, &policy, state, idle)
                    ),
                    Decision::Reject(Rejection::CallerChanged),
                    "{state_name} under {name}"
                );
            }
        }
    }
}

#[test]
fn different_request_is_rejected_in_every_state() {
    for (name, policy) in policies() {
        let mut claim = samples::claim(MINE, &policy);
        claim.request.fingerprint = Fingerprint([0xEE; 32]);
        for (state_name, state, idle) in states(&policy) {
            assert_eq!(
                on_existing(
                    &policy,
                    claim.caller,
                    claim.fingerprint,
                    &stored_record(OTHER, &policy, state, idle)
                ),
                Decision::Reject(Rejection::KeyReused),
                "{state_name} under {name}"
            );
        }
    }
}

#[test]
fn different_webhook_delivery_is_rejected_only_after_a_response_or_without_retry() {
    for (name, policy) in policies() {
        let policy = Policy {
            outcome: Preset::Webhook.into(),
            ..policy
        };
        let same = samples::claim(MINE, &policy);
        for (state_name, state, idle) in states(&policy) {
            let current = stored_record(OTHER, &policy, state, idle);
            let as_retry = expected(state_name, name);
            assert_eq!(
                on_existing(&policy, same.caller, same.fingerprint, &current),
                as_retry
            );
            let is_like_retry = match state_name {
                "claimed" | "claimed, at end of lease" => true,
                "lease expired" | "unknown" => policy.unknown == OnUnknown::Retry,
                _ => false,
            };
            for (caller, fingerprint, rejection) in [
                (
                    CallerTag([0xEE; 32]),
                    same.fingerprint,
                    Rejection::CallerChanged,
                ),
                (same.caller, Fingerprint([0xEE; 32]), Rejection::KeyReused),
            ] {
                assert_eq!(
                    on_existing(&policy, caller, fingerprint, &current),
                    if is_like_retry {
                        as_retry.clone()
                    } else {
                        Decision::Reject(rejection)
                    },
                    "{state_name} under {name}"
                );
            }
        }
    }
}

#[test]
fn expiry_uses_lease_stored_in_record() {
    let writer = samples::policy();
    let reader = Policy {
        lease: writer.lease / 10,
        ..samples::policy()
    };
    let claim = samples::claim(MINE, &reader);
    let live_claim = stored_record(OTHER, &writer, State::Claimed, writer.lease);
    assert_eq!(
        on_existing(&reader, claim.caller, claim.fingerprint, &live_claim),
        Decision::Reject(Rejection::InProgress {
            started_at: STARTED_AT
        })
    );
}

#[test]
fn probe_miss_is_trusted_only_after_settle_period() {
    let policy = Policy {
        unknown: probe(),
        ..samples::policy()
    };
    let (claim, tick) = (samples::claim(MINE, &policy), Duration::from_nanos(1));
    let settle = policy.lease * 2;
    let unknown = || State::Unknown {
        reason: UnknownReason::ResponseLost,
        response: None,
    };
    for (state, idle, unknown_for) in [
        (State::Claimed, policy.lease + settle - tick, None),
        (State::Claimed, policy.lease + settle, Some(settle)),
        (unknown(), settle - tick, None),
        (unknown(), settle, Some(settle)),
        (unknown(), settle * 2, Some(settle * 2)),
    ] {
        let decision = on_existing(
            &policy,
            claim.caller,
            claim.fingerprint,
            &stored_record(OTHER, &policy, state.clone(), idle),
        );
        assert_eq!(
            decision,
            Decision::Probe { unknown_for },
            "{state:?}, {idle:?}"
        );
    }
}

#[test]
fn takeover_requires_retry_policy() {
    for (name, policy) in policies() {
        let claim = samples::claim(MINE, &policy);
        for (state_name, state, idle) in states(&policy) {
            let current = stored_record(OTHER, &policy, state, idle);
            let executes = matches!(
                on_existing(&policy, claim.caller, claim.fingerprint, &current),
                Decision::TryClaim(_)
            );
            let takeover_allowed =
                policy.unknown == OnUnknown::Retry && current.is_outcome_unknown();
            assert_eq!(executes, takeover_allowed, "{state_name} under {name}");
        }
    }
}

// on_outcome

/// Decides for `POST /orders`.
fn on_outcome(policy: &Policy, outcome: Outcome<'_>) -> Disposition {
    let headers = HeaderMap::new();
    let request = RequestHead {
        method: &Method::POST,
        authority: "api.test",
        target: "/orders",
        headers: &headers,
    };
    super::on_outcome(policy, &request, outcome)
}

fn responded(status: u16, headers: &HeaderMap, body: StoredBody) -> Outcome<'_> {
    let status = StatusCode::from_u16(status).expect("a status");
    let content = Some(&br#"{"error": "throttled"}"#[..]);
    Outcome::Responded {
        status,
        headers,
        content,
        response: response(Some(status.as_u16()), body),
    }
}

fn classified(policy: &Policy, status: u16, retry_after: bool) -> StatusClass {
    classified_with(
        policy,
        status,
        if retry_after {
            ("retry-after", "1")
        } else {
            ("x-other", "1")
        },
    )
}

fn classified_with(policy: &Policy, status: u16, (name, value): (&str, &str)) -> StatusClass {
    let headers = HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
    match on_outcome(policy, responded(status, &headers, full_body(b"x"))) {
        Disposition::Complete(_) => StatusClass::Store,
        Disposition::Release => StatusClass::Release,
        Disposition::Unknown { .. } => StatusClass::Unknown,
    }
}

#[test]
fn unsent_request_releases_key() {
    assert_eq!(
        on_outcome(&samples::policy(), Outcome::NotSent),
        Disposition::Release
    );
}

#[test]
fn lost_response_is_always_unknown() {
    for reason in [
        UnknownReason::ResponseLost,
        UnknownReason::UpstreamTimeout,
        UnknownReason::Shutdown,
        UnknownReason::InternalError,
    ] {
        for policy in policies().into_iter().map(|(_, policy)| policy) {
            assert_eq!(
                on_outcome(&policy, Outcome::Lost(reason)),
                Disposition::Unknown {
                    reason,
                    response: None
                }
            );
        }
    }
}

#[test]
fn default_status_classes() {
    let policy = samples::policy();
    for status in 100..=999_u16 {
        let expected = match status {
            307
            | 308
            | 401
            | 403..=405
            | 407..=409
            | 411..=415
            | 417
            | 421
            | 423
            | 425
            | 426
            | 428
            | 429
            | 431 => StatusClass::Release,
            419 | 521 | 523 | 525 | 526 => StatusClass::Release,
            502 | 503 | 504 | 520 | 522 | 524 | 530 | 600.. => StatusClass::Unknown,
            // Not final responses. Only an unsolicited 101 gets this far.
            100..=199 => StatusClass::Unknown,
            _ => StatusClass::Store,
        };
        assert_eq!(classified(&policy, status, false), expected, "{status}");
        let with_retry_after = if status == 503 {
            StatusClass::Release
        } else {
            expected
        };
        assert_eq!(
            classified(&policy, status, true),
            with_retry_after,
            "{status} with Retry-After"
        );
    }
}

#[test]
fn release_rules_and_slash_redirects_release_only_a_stored_status() {
    for (rule, status, header, expected) in [
        (
            "json:/error=throttled",
            200,
            ("x-error", "none"),
            StatusClass::Release,
        ),
        (
            "json:/error=throttled",
            502,
            ("x-error", "none"),
            StatusClass::Unknown,
        ),
        (
            "json:/error=other",
            200,
            ("x-error", "none"),
            StatusClass::Store,
        ),
        (
            "header:x-error=busy",
            500,
            ("x-error", "busy"),
            StatusClass::Release,
        ),
        (
            "header:x-error=busy",
            504,
            ("x-error", "busy"),
            StatusClass::Unknown,
        ),
        (
            "header:x-error=busy",
            301,
            ("location", "/orders/"),
            StatusClass::Release,
        ),
        (
            "header:x-error=busy",
            301,
            ("location", "/orders/1"),
            StatusClass::Store,
        ),
        (
            "header:x-error=busy",
            302,
            ("location", "/orders/"),
            StatusClass::Store,
        ),
    ] {
        let policy = Policy {
            release_if: vec![rule.parse().unwrap()],
            ..samples::policy()
        };
        assert_eq!(
            classified_with(&policy, status, header),
            expected,
            "{rule} {status} {header:?}"
        );
    }
}

#[test]
fn webhook_whose_needed_body_is_unavailable_has_an_unknown_outcome() {
    let is_unknown = |mode, preset: Preset, condition: &str, content| {
        let policy = Policy {
            mode,
            outcome: preset.into(),
            release_if: vec![condition.parse().unwrap()],
            ..samples::policy()
        };
        let outcome = Outcome::Responded {
            status: StatusCode::OK,
            headers: &HeaderMap::new(),
            content,
            response: response(Some(200), full_body(b"x")),
        };
        matches!(on_outcome(&policy, outcome), Disposition::Unknown { .. })
    };

    assert!(is_unknown(
        Mode::Enforce,
        Preset::Webhook,
        "body=fail",
        None
    ));

    assert!(!is_unknown(
        Mode::Enforce,
        Preset::Webhook,
        "body=fail",
        Some(&b""[..])
    ));
    assert!(!is_unknown(
        Mode::Enforce,
        Preset::Webhook,
        "header:a=b",
        None
    ));
    assert!(!is_unknown(
        Mode::Enforce,
        Preset::Stripe,
        "body=fail",
        None
    ));
    assert!(!is_unknown(
        Mode::Shadow,
        Preset::Webhook,
        "body=fail",
        None
    ));
}

#[test]
fn status_class_does_not_depend_on_body() {
    let policy = samples::policy();
    for body in [
        full_body(b"all of it"),
        StoredBody::NotStored(NotStored::TooLarge),
        StoredBody::NotStored(NotStored::Streamed),
        StoredBody::NotStored(NotStored::Broken),
    ] {
        let stored = response(Some(200), body.clone());
        assert_eq!(
            on_outcome(&policy, responded(200, &HeaderMap::new(), body.clone())),
            Disposition::Complete(stored)
        );
        assert_eq!(
            on_outcome(&policy, responded(409, &HeaderMap::new(), body.clone())),
            Disposition::Release
        );
        let unknown_response = Some(response(Some(502), body.clone()));
        let reason = UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY);
        assert_eq!(
            on_outcome(&policy, responded(502, &HeaderMap::new(), body)),
            Disposition::Unknown {
                reason,
                response: unknown_response
            }
        );
    }
}

#[test]
fn presets_and_route_lists_override_defaults() {
    use StatusClass::{Release, Store, Unknown};
    let policy_with = |outcome: StatusClasses| Policy {
        outcome,
        ..samples::policy()
    };
    let listed = StatusClasses::new(&[
        (StatusPattern::Class(4), Store),
        (StatusPattern::Range(411, 415), Unknown),
        (StatusPattern::Exact(413), Release),
        (StatusPattern::Exact(503), Store),
    ])
    .expect("no conflict");
    for (name, policy, rows) in [
        (
            "stripe",
            policy_with(StatusClasses::from(Preset::Stripe)),
            &[
                (200, Store),
                (401, Release),
                (409, Release),
                (429, Release),
                (408, Store),
                (500, Store),
                (503, Store),
            ][..],
        ),
        (
            "success-only",
            policy_with(StatusClasses::from(Preset::SuccessOnly)),
            &[
                (201, Store),
                (302, Store),
                (404, Release),
                (500, Unknown),
                (503, Unknown),
                (600, Unknown),
            ],
        ),
        (
            "listed",
            policy_with(listed),
            &[
                (400, Store),
                (409, Store),
                (411, Unknown),
                (413, Release),
                (415, Unknown),
                (503, Store),
                (502, Unknown),
            ],
        ),
    ] {
        for &(status, class) in rows {
            for retry_after in [false, true] {
                assert_eq!(
                    classified(&policy, status, retry_after),
                    class,
                    "{status} under {name}"
                );
            }
        }
    }
}

// Rejections

#[test]
fn retry_after_is_age_clamped_to_1_through_30_seconds() {
    use crate::idempotency::protocol::rejection::retry_after;
    for (age_millis, seconds) in [
        (0, 1),
        (999, 1),
        (1_000, 1),
        (1_999, 1),
        (2_000, 2),
        (29_999, 29),
        (30_000, 30),
        (3_600_000, 30),
    ] {
        assert_eq!(
            retry_after(Duration::from_millis(age_millis)),
            seconds,
            "{age_millis} ms"
        );
    }
}

#[test]
fn rejection_labels_match_problem_types() {
    for (rejection, slug) in [
        (Rejection::KeyMissing, "key-missing"),
        (Rejection::KeyInvalid(KeyError::Empty), "key-invalid"),
        (Rejection::CallerUnknown, "caller-unknown"),
        (Rejection::CallerChanged, "caller-changed"),
        (
            Rejection::RequestInvalid(InvalidRequest::Grpc),
            "request-invalid",
        ),
        (Rejection::RequestTimeout, "request-timeout"),
        (Rejection::RequestTooLarge { limit: 1 }, "request-too-large"),
        (Rejection::KeyReused, "key-reused"),
        (
            Rejection::InProgress {
                started_at: STARTED_AT,
            },
            "in-progress",
        ),
        (Rejection::OutcomeUnknown { since: None }, "outcome-unknown"),
        (
            Rejection::ResponseNotStored {
                original_status: None,
            },
            "response-not-stored",
        ),
        (Rejection::StoreUnavailable, "store-unavailable"),
        (Rejection::Draining, "draining"),
    ] {
        assert_eq!(rejection.label(), slug);
    }
}

#[test]
fn local_execution_is_never_taken_over() {
    let policy = samples::policy();
    let current = StoredRecord {
        record: samples::record(State::Claimed),
        idle: Duration::from_secs(31),
    };
    let token = current.record.token;
    let adjust =
        |decision: Decision, local| decision.with_local_execution(&policy, &current, local);
    let in_progress = Decision::Reject(Rejection::InProgress {
        started_at: current.record.started_at,
    });
    assert_eq!(
        adjust(
            Decision::TryClaim(Expect::OutcomeUnknown(token)),
            LocalExecution::Executing
        ),
        in_progress
    );
    for decision in [
        Decision::Reject(Rejection::OutcomeUnknown { since: None }),
        Decision::MarkUnknown,
        Decision::Probe { unknown_for: None },
    ] {
        assert_eq!(
            adjust(decision.clone(), LocalExecution::Executing),
            decision
        );
        assert_eq!(adjust(decision, LocalExecution::Persisting), in_progress);
    }
    for decision in [Decision::Wait, Decision::Reject(Rejection::KeyReused)] {
        assert_eq!(
            adjust(decision.clone(), LocalExecution::Persisting),
            decision
        );
    }
}
