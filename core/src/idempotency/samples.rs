//! Sample policies, claims and records for the tests of this crate and of its dependents.
//!
//! A feature could hide this module, but `cargo test` would then compile the crate a second time.
//! The binary uses nothing from it, so the linker omits it.

use std::time::Duration;

use http::{HeaderName, Method, StatusCode, header, uri::PathAndQuery};

use super::{
    Fingerprint, OtherHeaders,
    identity::caller::{CallerTag, RecordId},
    policy::{
        AuthorizeRequest, BodyFormat, FingerprintRules, ForwardAuth, InFlight, KeyRules, Mode,
        OnStoreDown, OnUnknown, Policy, ReplayRules, ScopeRules, ScopeSource, StatusClasses,
        StatusPattern,
        probe_plan::{ProbePath, ProbePlan},
    },
    protocol::claim::{Claim, ClaimRequest},
    record::{ClaimToken, Record, RouteName, State, WallMillis},
};

/// Returns a policy close to the configuration defaults.
pub fn policy() -> Policy {
    Policy {
        mode: Mode::Enforce,
        methods: vec![Method::POST, Method::PATCH],
        key: KeyRules::default(),
        scope: ScopeRules {
            sources: vec![
                ScopeSource::Header(header::AUTHORIZATION),
                ScopeSource::Header(HeaderName::from_static("x-api-key")),
            ],
            ..ScopeRules::default()
        },
        fingerprint: FingerprintRules {
            body: BodyFormat::Raw,
            ignore: Vec::new(),
            headers: Vec::new(),
            detects_json: true,
            echo: None,
            credentials: Vec::new(),
        },
        in_flight: InFlight::Reject,
        lease: Duration::from_secs(30),
        retention: Duration::from_secs(24 * 3600),
        unknown: OnUnknown::Hold,
        outcome: StatusClasses::default(),
        keep_path: false,
        stamp: None,
        release_if: Vec::new(),
        unknown_if: Vec::new(),
        mismatch_status: StatusCode::UNPROCESSABLE_ENTITY,
        conflict_status: StatusCode::CONFLICT,
        error_json: None,
        max_request_body: 1 << 20,
        max_response_body: 1 << 20,
        replay: ReplayRules::default(),
        reference: Vec::new(),
        response_timeout: Duration::from_secs(60),
        max_executions: 0,
        store_down: OnStoreDown::Reject,
        store_may_evict: false,
    }
}

/// Returns the settings of a lookup at `/me`, which verifies `headers`.
pub fn forward_auth(headers: &[&'static str]) -> Option<ForwardAuth> {
    Some(ForwardAuth {
        request: AuthorizeRequest {
            method: Method::GET,
            target: PathAndQuery::from_static("/me"),
        }
        .into(),
        body: None,
        identity: "json:/id".parse().expect("a field"),
        headers: headers
            .iter()
            .map(|name| HeaderName::from_static(name))
            .collect(),
        cache_ttl: Duration::ZERO,
    })
}

/// Returns a probe for which 200 means "executed" and 404 means "not executed".
pub fn probe_plan(settle: Option<Duration>) -> ProbePlan {
    ProbePlan {
        upstream: None,
        path: ProbePath::parse("/payments/{key}").expect("a path").into(),
        body: None,
        executed: vec![StatusPattern::Exact(200)],
        not_executed: vec![StatusPattern::Exact(404)],
        search: None,
        status: None,
        settle,
        verify: true,
    }
}

/// Returns a request with fixed hashes, and the lease and retention of `policy`.
pub fn claim_request(policy: &Policy) -> ClaimRequest {
    ClaimRequest {
        id: RecordId([7; 32]),
        fingerprint: Fingerprint([8; 32]),
        caller: CallerTag([9; 32]),
        other_headers: None,
        sender: None,
        route: RouteName::from("create-payment"),
        started_at: WallMillis(1_700_000_000_000),
        details: None,
        lease: policy.lease,
        retention: policy.retention,
        window: None,
        upload_time: Duration::ZERO,
    }
}

/// Returns other headers that differ from those of any other `operation`.
pub fn other_headers(operation: u8) -> OtherHeaders {
    let mut hashes = OtherHeaders::default();
    hashes.operation.values.fill(operation);
    hashes
}

/// Returns a claim whose token repeats the byte `owner`.
pub fn claim(owner: u8, policy: &Policy) -> Claim {
    claim_request(policy).to_claim(ClaimToken([owner; 16]), None)
}

/// Returns the record that the golden files in `tests/fixtures/formats/v1/records` encode under the
/// record ID whose bytes are all `0xA5`.
pub fn record(state: State) -> Record {
    Record {
        token: ClaimToken(*b"0123456789abcdef"),
        fingerprint: Fingerprint([0x11; 32]),
        caller: CallerTag([0x22; 32]),
        lease: Duration::from_secs(30),
        retention: Duration::from_secs(86_400),
        started_at: WallMillis(1_796_000_000_123),
        details: None,
        route: RouteName::from("create-payment"),
        state,
    }
}
