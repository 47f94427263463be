//! Table-driven tests for the idempotency rules, in three parts: `admit`, `on_existing` and
//! `on_outcome`.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method};

use super::*;
use crate::idempotency::{
    NotStored, Record, SwapResult,
    policy::{KeySource, Preset, StatusClasses, StatusPattern},
    protocol::acquire::Event,
    samples,
};

// admit

/// The name and value of a header.
type Line<'a> = (&'static str, &'a [u8]);

const KEY_VALUE: &[u8] = b"8e03978e-40d5-43dd-bc93-6894a57f9324";
const KEY: Line = ("idempotency-key", KEY_VALUE);
const JSON: Line = ("content-type", b"application/json");
const GRPC: Line = ("content-type", b"application/grpc");

const KEY_MISSING: Admission = Admission::Reject(Rejection::KeyMissing);
const NO_KEY: Admission = Admission::Passthrough(PassthroughReason::NoKey);
const OTHER_METHOD: Admission = Admission::Passthrough(PassthroughReason::Method);
/// A proxy removes the headers that `Connection` lists. This is the rejection of a request that
/// lists one on which its protection depends.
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

/// Returns the admission of a request that is protected with [`KEY_VALUE`].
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
    let duplicate = Admission::Reject(Rejection::KeyInvalid(KeyError::DuplicateHeader));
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
            assert!(
                matches!(admission, Admission::Reject(Rejection::KeyInvalid(_))),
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
fn duplicate_content_type_cannot_disable_protection() {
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

// on_existing

// The owners of claims. See `samples::claim`.
const MINE: u8 = 1;
const OTHER: u8 = 2;

/// The smallest step of time, for testing boundaries.
const TICK: Duration = Duration::from_nanos(1);
/// The `probe.settle` of the tests: how long an outcome must have been unknown before a probe's
/// "not executed", also called a *miss*, is trusted.
const SETTLE: Duration = Duration::from_secs(60);
const STARTED_AT: WallMillis = WallMillis(1_600_000_000_000);
const OTHER_CALLER: CallerTag = CallerTag([0xEE; 32]);
const OTHER_FINGERPRINT: Fingerprint = Fingerprint([0xEE; 32]);

const RESPONSE_LOST: State = State::Unknown {
    reason: UnknownReason::ResponseLost,
    response: None,
};
const IN_PROGRESS: Decision = Decision::Reject(Rejection::InProgress {
    started_at: STARTED_AT,
});

fn status(code: u16) -> StatusCode {
    StatusCode::from_u16(code).unwrap()
}

fn response(code: Option<u16>, body: StoredBody) -> StoredResponse {
    StoredResponse {
        status: code.map(status),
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

/// Returns a record of another request with the same key, which was last written `idle` ago.
fn stored(state: State, idle: Duration) -> StoredRecord {
    let claim = samples::claim(OTHER, &samples::policy());
    let record = Record {
        started_at: STARTED_AT,
        ..claim.record(state)
    };
    StoredRecord { record, idle }
}

/// Returns the decision for a request with the same caller and fingerprint as `current`.
fn on_retry(policy: &Policy, current: &StoredRecord) -> Decision {
    let record = &current.record;
    on_existing(policy, record.caller, record.fingerprint, current)
}

/// Returns a named record in each state.
fn records() -> Vec<(&'static str, StoredRecord)> {
    let lease = samples::policy().lease;
    let fresh = |state| stored(state, Duration::ZERO);
    let completed = |code, body| State::Completed(response(code, body));
    let not_stored = |code, reason| completed(code, StoredBody::NotStored(reason));

    let bad_gateway = State::Unknown {
        reason: UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY),
        response: Some(response(Some(502), full_body(b"bad gateway"))),
    };
    let paid = completed(Some(201), full_body(b"paid"));
    let empty = completed(Some(204), full_body(b""));
    let too_large = not_stored(Some(200), NotStored::TooLarge);
    let body_alone = completed(None, full_body(b"?"));

    vec![
        ("claimed", fresh(State::Claimed)),
        ("claimed, at end of lease", stored(State::Claimed, lease)),
        ("lease expired", stored(State::Claimed, lease + TICK)),
        ("unknown", fresh(RESPONSE_LOST)),
        ("unknown with response", stored(bad_gateway, SETTLE)),
        ("completed", stored(paid, lease * 2)),
        ("completed, empty", fresh(empty)),
        ("too large", fresh(too_large)),
        ("broken", fresh(not_stored(Some(200), NotStored::Broken))),
        ("resolved", fresh(not_stored(None, NotStored::Resolved))),
        ("resolved with a body alone", fresh(body_alone)),
    ]
}

fn probe() -> OnUnknown {
    OnUnknown::Probe(samples::probe_plan(Some(SETTLE)))
}

/// Returns policies that are named after their `in_flight` and `unknown` settings.
fn policies() -> Vec<(&'static str, Policy)> {
    let policy = |in_flight, unknown| Policy {
        in_flight,
        unknown,
        ..samples::policy()
    };
    let wait = InFlight::Wait {
        timeout: Duration::from_secs(10),
    };

    vec![
        ("reject, hold", policy(InFlight::Reject, OnUnknown::Hold)),
        ("reject, retry", policy(InFlight::Reject, OnUnknown::Retry)),
        ("reject, probe", policy(InFlight::Reject, probe())),
        ("wait, hold", policy(wait, OnUnknown::Hold)),
        ("wait, retry", policy(wait, OnUnknown::Retry)),
    ]
}

/// One of the [`records`], found under one of the [`policies`].
struct Case {
    policy_name: &'static str,
    policy: Policy,
    record_name: &'static str,
    current: StoredRecord,
}

impl Case {
    fn all() -> Vec<Self> {
        let mut cases = Vec::new();
        for (policy_name, policy) in policies() {
            for (record_name, current) in records() {
                cases.push(Self {
                    policy_name,
                    policy: policy.clone(),
                    record_name,
                    current,
                });
            }
        }
        cases
    }

    fn name(&self) -> String {
        format!("{} under {}", self.record_name, self.policy_name)
    }

    fn decide(&self, caller: CallerTag, fingerprint: Fingerprint) -> Decision {
        on_existing(&self.policy, caller, fingerprint, &self.current)
    }

    /// Returns the decision that a retry must get.
    fn expected(&self) -> Decision {
        let takeover = Decision::TryClaim(Expect::OutcomeUnknown(self.current.record.token));
        let still_unknown = Decision::Reject(Rejection::OutcomeUnknown {
            since: Some(STARTED_AT),
        });
        let not_stored =
            |original_status| Decision::Reject(Rejection::ResponseNotStored { original_status });

        let (in_flight, unknown) = self.policy_name.split_once(", ").unwrap();
        match (self.record_name, in_flight, unknown) {
            ("claimed" | "claimed, at end of lease", "reject", _) => IN_PROGRESS,
            ("claimed" | "claimed, at end of lease", "wait", _) => Decision::Wait,

            ("lease expired", _, "hold") => Decision::MarkUnknown,
            ("unknown" | "unknown with response", _, "hold") => still_unknown,
            ("lease expired" | "unknown" | "unknown with response", _, "retry") => takeover,
            ("lease expired" | "unknown", _, "probe") => Decision::Probe { unknown_for: None },
            ("unknown with response", _, "probe") => Decision::Probe {
                unknown_for: Some(SETTLE),
            },

            ("completed", ..) => Decision::Replay(response(Some(201), full_body(b"paid"))),
            ("completed, empty", ..) => Decision::Replay(response(Some(204), full_body(b""))),
            ("too large" | "broken", ..) => not_stored(Some(StatusCode::OK)),
            ("resolved" | "resolved with a body alone", ..) => not_stored(None),

            other => panic!("{other:?} is not in the table"),
        }
    }
}

#[test]
fn retry_decision_for_every_state_and_policy() {
    for case in Case::all() {
        let decision = on_retry(&case.policy, &case.current);
        assert_eq!(decision, case.expected(), "{}", case.name());
    }
}

#[test]
fn conflict_without_a_record_is_not_a_success() {
    let claim = samples::claim(MINE, &samples::policy());

    let event = Event::from_claim(&claim, SwapResult::Conflict { current: None });
    assert_eq!(event, Event::Found(None));
}

#[test]
fn own_token_is_recognized_in_every_state() {
    for case in Case::all() {
        let holder = samples::claim(OTHER, &case.policy);
        let conflict = SwapResult::Conflict {
            current: Some(case.current.clone()),
        };

        let event = Event::from_claim(&holder, conflict);
        assert_eq!(event, Event::Done, "{}", case.name());
    }
}

#[test]
fn changed_credential_is_rejected_before_other_checks() {
    let rejected = Decision::Reject(Rejection::CallerChanged);

    for case in Case::all() {
        for fingerprint in [case.current.record.fingerprint, OTHER_FINGERPRINT] {
            let decision = case.decide(OTHER_CALLER, fingerprint);
            assert_eq!(decision, rejected, "{}", case.name());
        }
    }
}

#[test]
fn different_request_is_rejected_in_every_state() {
    let rejected = Decision::Reject(Rejection::KeyReused);

    for case in Case::all() {
        let decision = case.decide(case.current.record.caller, OTHER_FINGERPRINT);
        assert_eq!(decision, rejected, "{}", case.name());
    }
}

#[test]
fn different_webhook_delivery_is_rejected_only_after_a_response_or_without_retry() {
    for mut case in Case::all() {
        case.policy.outcome = Preset::Webhook.into();
        assert_eq!(on_retry(&case.policy, &case.current), case.expected());

        let is_like_retry = match case.record_name {
            "claimed" | "claimed, at end of lease" => true,
            "lease expired" | "unknown" => case.policy.unknown == OnUnknown::Retry,
            _ => false,
        };
        let first = &case.current.record;

        for (caller, fingerprint, rejection) in [
            (OTHER_CALLER, first.fingerprint, Rejection::CallerChanged),
            (first.caller, OTHER_FINGERPRINT, Rejection::KeyReused),
        ] {
            let expected = if is_like_retry {
                case.expected()
            } else {
                Decision::Reject(rejection)
            };

            let decision = case.decide(caller, fingerprint);
            assert_eq!(decision, expected, "{}", case.name());
        }
    }
}

#[test]
fn expiry_uses_lease_stored_in_record() {
    let stored_lease = samples::policy().lease;
    let live_claim = stored(State::Claimed, stored_lease);
    let shorter_lease = Policy {
        lease: stored_lease / 10,
        ..samples::policy()
    };

    assert_eq!(on_retry(&shorter_lease, &live_claim), IN_PROGRESS);
}

#[test]
fn probe_miss_is_trusted_only_after_settle_period() {
    let policy = Policy {
        unknown: probe(),
        ..samples::policy()
    };

    for (state, idle, unknown_for) in [
        (State::Claimed, policy.lease + SETTLE - TICK, None),
        (State::Claimed, policy.lease + SETTLE, Some(SETTLE)),
        (RESPONSE_LOST, SETTLE - TICK, None),
        (RESPONSE_LOST, SETTLE, Some(SETTLE)),
        (RESPONSE_LOST, SETTLE * 2, Some(SETTLE * 2)),
    ] {
        let current = stored(state, idle);

        let decision = on_retry(&policy, &current);
        assert_eq!(decision, Decision::Probe { unknown_for }, "{current:?}");
    }
}

#[test]
fn takeover_requires_retry_policy() {
    for case in Case::all() {
        let decision = on_retry(&case.policy, &case.current);

        let takes_over = matches!(decision, Decision::TryClaim(_));
        let may_take_over =
            case.policy.unknown == OnUnknown::Retry && case.current.is_outcome_unknown();
        assert_eq!(takes_over, may_take_over, "{}", case.name());
    }
}

#[test]
fn local_execution_is_never_taken_over() {
    use LocalExecution::{Executing, Persisting};

    let policy = samples::policy();
    let expired = stored(State::Claimed, policy.lease + Duration::from_secs(1));
    let adjust = |decision: &Decision, local| {
        decision
            .clone()
            .with_local_execution(&policy, &expired, local)
    };

    let takeover = Decision::TryClaim(Expect::OutcomeUnknown(expired.record.token));
    assert_eq!(adjust(&takeover, Executing), IN_PROGRESS);

    for unknown in [
        Decision::Reject(Rejection::OutcomeUnknown { since: None }),
        Decision::MarkUnknown,
        Decision::Probe { unknown_for: None },
    ] {
        assert_eq!(adjust(&unknown, Executing), unknown);
        assert_eq!(adjust(&unknown, Persisting), IN_PROGRESS);
    }

    for unaffected in [Decision::Wait, Decision::Reject(Rejection::KeyReused)] {
        assert_eq!(adjust(&unaffected, Persisting), unaffected);
    }
}

// on_outcome

const RETRY_AFTER: Line = ("retry-after", b"1");
const OTHER_HEADER: Line = ("x-other", b"1");

/// Returns the disposition of `POST /orders`.
fn disposition(policy: &Policy, outcome: Outcome<'_>) -> Disposition {
    let request = RequestHead {
        method: &Method::POST,
        authority: "api.test",
        target: "/orders",
        headers: &HeaderMap::new(),
    };
    on_outcome(policy, &request, outcome)
}

/// Returns a response whose content, as conditions see it, is `{"error": "throttled"}`.
fn responded(code: u16, headers: &HeaderMap, body: StoredBody) -> Outcome<'_> {
    Outcome::Responded {
        status: status(code),
        headers,
        content: Some(br#"{"error": "throttled"}"#),
        response: response(Some(code), body),
    }
}

/// Returns the class of a response with this status and header.
fn class_of(policy: &Policy, code: u16, line: Line<'_>) -> StatusClass {
    let headers = headers(&[line]);

    match disposition(policy, responded(code, &headers, full_body(b"x"))) {
        Disposition::Complete(_) => StatusClass::Store,
        Disposition::Release => StatusClass::Release,
        Disposition::Unknown { .. } => StatusClass::Unknown,
    }
}

fn releasing_if(condition: &str) -> Policy {
    Policy {
        release_if: vec![condition.parse().unwrap()],
        ..samples::policy()
    }
}

fn webhook_releasing_if(condition: &str) -> Policy {
    Policy {
        outcome: Preset::Webhook.into(),
        ..releasing_if(condition)
    }
}

/// Returns whether a 200 leaves the outcome unknown. `content` is `None` if it is unavailable.
fn is_unknown_after_ok(policy: &Policy, content: Option<&str>) -> bool {
    let outcome = Outcome::Responded {
        status: StatusCode::OK,
        headers: &HeaderMap::new(),
        content: content.map(str::as_bytes),
        response: response(Some(200), full_body(b"x")),
    };
    matches!(disposition(policy, outcome), Disposition::Unknown { .. })
}

#[test]
fn unsent_request_releases_key() {
    let unsent = disposition(&samples::policy(), Outcome::NotSent);
    assert_eq!(unsent, Disposition::Release);
}

#[test]
fn lost_response_is_always_unknown() {
    for reason in [
        UnknownReason::ResponseLost,
        UnknownReason::UpstreamTimeout,
        UnknownReason::Shutdown,
        UnknownReason::InternalError,
    ] {
        let unknown = Disposition::Unknown {
            reason,
            response: None,
        };

        for (_, policy) in policies() {
            assert_eq!(disposition(&policy, Outcome::Lost(reason)), unknown);
        }
    }
}

#[test]
fn default_status_classes() {
    let policy = samples::policy();

    for code in 100..=999 {
        let expected = match code {
            307 | 308 => StatusClass::Release,
            401 | 403..=405 | 407..=409 | 411..=415 | 417 | 419 => StatusClass::Release,
            421 | 423 | 425 | 426 | 428 | 429 | 431 => StatusClass::Release,
            521 | 523 | 525 | 526 => StatusClass::Release,
            502 | 503 | 504 | 520 | 522 | 524 | 530 | 600.. => StatusClass::Unknown,
            // These are not final responses. Only an unsolicited 101 gets this far.
            100..=199 => StatusClass::Unknown,
            _ => StatusClass::Store,
        };
        assert_eq!(class_of(&policy, code, OTHER_HEADER), expected, "{code}");

        // With `Retry-After`, only a 503 changes its class.
        let expected = if code == 503 {
            StatusClass::Release
        } else {
            expected
        };
        let class = class_of(&policy, code, RETRY_AFTER);
        assert_eq!(class, expected, "{code} with Retry-After");
    }
}

#[test]
fn release_rules_and_slash_redirects_release_only_a_stored_status() {
    use StatusClass::{Release, Store, Unknown};

    // The body of every response is `{"error": "throttled"}`.
    for (condition, code, (name, value), expected) in [
        ("json:/error=throttled", 200, ("x-error", "none"), Release),
        ("json:/error=throttled", 502, ("x-error", "none"), Unknown),
        ("json:/error=other", 200, ("x-error", "none"), Store),
        ("header:x-error=busy", 500, ("x-error", "busy"), Release),
        ("header:x-error=busy", 504, ("x-error", "busy"), Unknown),
    ] {
        let class = class_of(&releasing_if(condition), code, (name, value.as_bytes()));
        assert_eq!(class, expected, "{condition} {code} {name}: {value}");
    }

    // A condition that does not match leaves the decision to the rule for redirects.
    let policy = releasing_if("header:x-error=busy");
    for (code, location, expected) in [
        (301, "/orders/", Release),
        (301, "/orders/1", Store),
        (302, "/orders/", Store),
    ] {
        let class = class_of(&policy, code, ("location", location.as_bytes()));
        assert_eq!(class, expected, "{code} {location}");
    }
}

#[test]
fn webhook_whose_needed_body_is_unavailable_has_an_unknown_outcome() {
    let needs_body = webhook_releasing_if("body=fail");
    assert!(is_unknown_after_ok(&needs_body, None));
    assert!(!is_unknown_after_ok(&needs_body, Some("")));

    let needs_only_headers = webhook_releasing_if("header:a=b");
    assert!(!is_unknown_after_ok(&needs_only_headers, None));

    let not_a_webhook = Policy {
        outcome: Preset::Stripe.into(),
        ..needs_body.clone()
    };
    assert!(!is_unknown_after_ok(&not_a_webhook, None));

    let shadow = Policy {
        mode: Mode::Shadow,
        ..needs_body
    };
    assert!(!is_unknown_after_ok(&shadow, None));
}

#[test]
fn plain_text_cannot_hide_a_webhook_failure() {
    let policy = webhook_releasing_if("json:/status=failed");

    assert!(!is_unknown_after_ok(&policy, Some("OK")));
    assert!(is_unknown_after_ok(&policy, Some("{malformed")));
    assert!(is_unknown_after_ok(&policy, Some("<malformed")));
}

#[test]
fn status_class_does_not_depend_on_body() {
    let policy = samples::policy();
    let no_headers = HeaderMap::new();

    for body in [
        full_body(b"all of it"),
        StoredBody::NotStored(NotStored::TooLarge),
        StoredBody::NotStored(NotStored::Streamed),
        StoredBody::NotStored(NotStored::Broken),
    ] {
        let complete = Disposition::Complete(response(Some(200), body.clone()));
        let unknown = Disposition::Unknown {
            reason: UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY),
            response: Some(response(Some(502), body.clone())),
        };

        for (code, expected) in [(200, complete), (409, Disposition::Release), (502, unknown)] {
            let outcome = responded(code, &no_headers, body.clone());
            assert_eq!(disposition(&policy, outcome), expected);
        }
    }
}

#[test]
fn presets_and_route_lists_override_defaults() {
    use StatusClass::{Release, Store, Unknown};

    let check = |name: &str, outcome: StatusClasses, rows: &[(u16, StatusClass)]| {
        let policy = Policy {
            outcome,
            ..samples::policy()
        };
        for &(code, expected) in rows {
            for line in [OTHER_HEADER, RETRY_AFTER] {
                let class = class_of(&policy, code, line);
                assert_eq!(class, expected, "{code} under {name}");
            }
        }
    };

    let expected = [
        (200, Store),
        (401, Release),
        (409, Release),
        (429, Release),
        (408, Store),
        (500, Store),
        (503, Store),
    ];
    check("stripe", Preset::Stripe.into(), &expected);

    let expected = [
        (201, Store),
        (302, Store),
        (404, Release),
        (500, Unknown),
        (503, Unknown),
        (600, Unknown),
    ];
    check("success-only", Preset::SuccessOnly.into(), &expected);

    let listed = [
        (StatusPattern::Class(4), Store),
        (StatusPattern::Range(411, 415), Unknown),
        (StatusPattern::Exact(413), Release),
        (StatusPattern::Exact(503), Store),
    ];
    let expected = [
        (400, Store),
        (409, Store),
        (411, Unknown),
        (413, Release),
        (415, Unknown),
        (503, Store),
        (502, Unknown),
    ];
    check("listed", StatusClasses::new(&listed).unwrap(), &expected);
}
