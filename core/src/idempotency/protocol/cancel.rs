//! Decides which requests with `Idempotency-Cancel` are honoured.
//!
//! A *cancellation* is a retry that never executes. Where a retry would send the request, it
//! completes its claim with [`StoredResponse::cancellation`], so that no request with the key can
//! execute later.
//!
//! A cancellation that finds no record tells its client that the operation never ran. That is true
//! only if every execution leaves a record under the ID that the cancellation looks up. Wherever a
//! route or a request cannot ensure that, the cancellation is rejected. It is also rejected unless
//! its caller is verified, because strangers could otherwise fill the store and block keys.
//!
//! The proxy uses the methods of [`CancelHeader`] in this order:
//!
//! 1. `take` reads the header and the key's [`CANCEL_SUFFIX`], before the request is routed.
//! 2. `admit` rejects a cancellation that would be forwarded without protection.
//! 3. `on_unidentified` chooses the error if the caller cannot be identified.
//! 4. `intent` checks the route's settings, the key and the caller.
//!
//! [`StoredResponse::cancellation`]: crate::idempotency::StoredResponse::cancellation

use http::{HeaderMap, HeaderName, HeaderValue};

use super::{
    decide::{Admission, PassthroughReason},
    rejection::{CancelRejection, Rejection},
};
use crate::idempotency::{
    identity::{
        caller::Caller,
        key::{CANCEL_SUFFIX, IdempotencyKey},
    },
    message::request::{is_same_name, remove_headers, trim_ows},
    policy::{
        Anonymous, Mode, OnStoreDown, Policy, ScopeSource, Uniqueness, risk::first_unsafe_release,
    },
};

/// The name of the request header that asks for a cancellation. Frozen: see `docs/upgrading.md`.
pub const CANCEL_HEADER: &str = "idempotency-cancel";

/// What a protected request does once it has claimed its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[must_use]
pub enum Intent {
    /// It is sent to the upstream.
    #[default]
    Execute,
    /// It records that the operation must never be executed.
    Cancel,
}

/// The `Idempotency-Cancel` header of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum CancelHeader {
    /// The request does not ask for a cancellation.
    Absent,
    /// The header appears once, with the value `true`.
    Valid,
    /// The header is repeated, has another value, or is spelled with an underscore. Ignoring it
    /// would execute an operation that the client wants to give up.
    Invalid,
    /// The header is missing, although a key's header ends with [`CANCEL_SUFFIX`]. A proxy has
    /// probably dropped it, so the request is rejected even where an invalid key would be ignored.
    Missing,
    /// `oncegate drill` asks what an error looks like. It uses this header because no release
    /// forwards a request that has it.
    Drill(SimulatedError),
}

/// An error that `oncegate drill` shows to a client. Its name is the value of the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
pub enum SimulatedError {
    /// The upstream has not answered the request in time.
    #[strum(serialize = "drill-timeout")]
    Timeout,
    /// The request is a retry of an operation whose outcome is unknown.
    #[strum(serialize = "drill-retry")]
    Retry,
}

impl CancelHeader {
    /// Reads the header and removes it from `headers`. If it is valid, this also removes
    /// [`CANCEL_SUFFIX`] from the `key_headers`, which are those of all routes.
    ///
    /// The rest of the request is then the original one, so no setting can give a cancellation
    /// another route, record ID or fingerprint, and no request to the upstream can carry the
    /// header.
    pub fn take(headers: &mut HeaderMap, key_headers: &[HeaderName]) -> Self {
        let is_cancel_header = |name: &HeaderName| is_same_name(name.as_str(), CANCEL_HEADER);
        if !headers.keys().any(is_cancel_header) {
            let mut keys = key_headers.iter().flat_map(|name| headers.get_all(name));
            let has_suffix = keys.any(|key| without_suffix(key).is_some());
            return if has_suffix {
                Self::Missing
            } else {
                Self::Absent
            };
        }

        let lines: Vec<_> = headers
            .iter()
            .filter(|(name, _)| is_cancel_header(name))
            .map(|(name, value)| (name.as_str(), trim_ows(value.as_bytes())))
            .collect();
        let header = match lines[..] {
            [(CANCEL_HEADER, b"true")] => Self::Valid,
            [(CANCEL_HEADER, value)] => String::from_utf8_lossy(value)
                .parse()
                .map_or(Self::Invalid, Self::Drill),
            _ => Self::Invalid,
        };

        remove_headers(headers, is_cancel_header);
        if header != Self::Valid {
            return header;
        }

        for (name, value) in headers.iter_mut() {
            if let Some(original) = without_suffix(value)
                && key_headers.contains(name)
            {
                *value = original;
            }
        }
        Self::Valid
    }

    /// Adjusts `admission`, the route's decision to protect, reject or only forward the request.
    ///
    /// Forwarding a cancellation would execute the operation, so it is rejected instead. A
    /// protected request is left for [`Self::intent`] to check.
    pub fn admit(self, policy: &Policy, admission: Admission) -> Admission {
        if self == Self::Absent {
            return admission;
        }

        let refusal = match admission {
            // A shadow route forwards the request, whatever key it finds in the body.
            Admission::NeedsBody if policy.mode == Mode::Shadow => CancelRejection::Shadow,
            Admission::Shadow(_) => CancelRejection::Shadow,
            // A cancellation without a key gets one error, whether or not the route requires a key.
            Admission::Reject(Rejection::KeyMissing) => CancelRejection::NoKey,
            Admission::Passthrough(reason) => match reason {
                PassthroughReason::Off => CancelRejection::Off,
                // A shadow route might apply, but the proxy stopped waiting for the body.
                PassthroughReason::NotObserved => CancelRejection::Shadow,
                PassthroughReason::Method | PassthroughReason::Preflight => CancelRejection::Method,
                PassthroughReason::Grpc => CancelRejection::Grpc,
                // `Undecided` is a request without a key whose route could not be determined.
                PassthroughReason::NoKey | PassthroughReason::Undecided => CancelRejection::NoKey,
                PassthroughReason::NoCaller => CancelRejection::UnverifiedCaller,
            },
            Admission::Protect(_) | Admission::Reject(_) | Admission::NeedsBody => {
                return admission;
            }
        };
        Admission::Reject(refusal.into())
    }

    /// Adjusts the `rejection` of a request whose caller could not be identified.
    ///
    /// A cancellation is told instead that only a verified caller can cancel. For example, a client
    /// whose JWT is missing or expired must learn that, so that it can get a new one.
    #[must_use]
    pub fn on_unidentified(self, rejection: Rejection) -> Rejection {
        if self != Self::Absent && rejection == Rejection::CallerUnknown {
            CancelRejection::UnverifiedCaller.into()
        } else {
            rejection
        }
    }

    /// Returns whether a protected request of `caller` executes or cancels its operation.
    ///
    /// # Errors
    /// Fails if the request asks for a cancellation that cannot be honoured.
    pub fn intent(
        self,
        policy: &Policy,
        key: &IdempotencyKey,
        caller: &Caller,
    ) -> Result<Intent, CancelRejection> {
        match self {
            Self::Absent => return Ok(Intent::Execute),
            Self::Invalid | Self::Drill(_) => return Err(CancelRejection::InvalidHeader),
            Self::Missing => return Err(CancelRejection::MissingHeader),
            Self::Valid => {}
        }

        // Inside quotes, a query or a body, the suffix makes another valid key. Cancelling that
        // would answer `cancelled` although the operation may have run.
        if key.parts().any(|part| part.ends_with(CANCEL_SUFFIX)) {
            return Err(CancelRejection::MisplacedSuffix);
        }

        check_route(policy)?;

        // A route can list several key sources and credentials. `check_route` has found a suitable
        // one of each, but this request may have used another.
        if key.is_request_hash() {
            return Err(CancelRejection::RequestHash);
        }
        // `is_verified` covers all sources in `verifies_caller` except a trusted header.
        if !caller.is_verified() && !caller.has_trusted_header() {
            return Err(CancelRejection::UnverifiedCaller);
        }

        Ok(Intent::Cancel)
    }
}

/// Returns `value` without [`CANCEL_SUFFIX`], or `None` if it does not end with that.
fn without_suffix(value: &HeaderValue) -> Option<HeaderValue> {
    let original = trim_ows(value.as_bytes()).strip_suffix(CANCEL_SUFFIX.as_bytes())?;
    HeaderValue::from_bytes(trim_ows(original)).ok()
}

/// Checks that a route with this `policy` honours at least some cancellations.
///
/// # Errors
/// Returns the reason for which it rejects all of them.
pub fn check_route(policy: &Policy) -> Result<(), CancelRejection> {
    match policy.mode {
        Mode::Enforce => {}
        Mode::Shadow => return Err(CancelRejection::Shadow),
        Mode::Off => return Err(CancelRejection::Off),
    }

    // Without a field to read a key from, the route's only key source is `request-hash`. Such a
    // record lasts only for `key.window`, so its absence does not show that nothing was executed.
    if policy.key.fields().next().is_none() {
        return Err(CancelRejection::RequestHash);
    }

    // In each of these cases, an operation can have an effect and leave no record.
    if policy.store_down == OnStoreDown::Bypass {
        return Err(CancelRejection::Bypass);
    }
    if policy.outcome.is_webhook() {
        return Err(CancelRejection::Webhook);
    }
    if let Some(status) = first_unsafe_release(policy) {
        return Err(CancelRejection::ReleasedStatus(status));
    }
    if policy.store_may_evict {
        return Err(CancelRejection::Eviction);
    }

    let sources = &policy.scope.sources;
    if !sources.iter().any(verifies_caller) {
        return Err(CancelRejection::UnverifiedCaller);
    }

    // A credential that changed or was missing would give the cancellation another record ID. That
    // does not apply to the claims of one JWT, which are all required.
    let is_jwt = |source: &ScopeSource| matches!(source, ScopeSource::Jwt(_));
    if policy.scope.uniqueness == Uniqueness::Global || sources.iter().all(is_jwt) {
        return Ok(());
    }
    if sources.len() > 1 {
        return Err(CancelRejection::UnstableCaller);
    }
    match policy.scope.anonymous {
        Anonymous::Reject => Ok(()),
        Anonymous::Share => Err(CancelRejection::AnonymousCaller),
    }
}

fn verifies_caller(source: &ScopeSource) -> bool {
    match source {
        ScopeSource::Jwt(_)
        | ScopeSource::ForwardAuth
        | ScopeSource::ClientCert
        | ScopeSource::TrustedHeader(_) => true,
        ScopeSource::Header(_)
        | ScopeSource::Cookie(_)
        | ScopeSource::Query(_)
        | ScopeSource::Body(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;
    use crate::idempotency::{
        TokenRejection,
        identity::caller::{BodyCredentials, UpstreamIdentity, VerifiedIdentity},
        policy::{KeySource, Preset},
        samples,
    };

    const USER: HeaderName = HeaderName::from_static("x-user");
    const API_KEY: HeaderName = HeaderName::from_static("x-api-key");

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(*name, HeaderValue::from_static(value));
        }
        headers
    }

    fn with_scope(sources: &[ScopeSource]) -> Policy {
        let mut policy = samples::policy();
        policy.scope.sources = sources.to_vec();
        policy
    }

    fn key() -> IdempotencyKey {
        IdempotencyKey::parse(b"k1", &samples::policy().key).unwrap()
    }

    fn caller(policy: &Policy, lines: &[(&'static str, &'static str)]) -> Caller {
        let unverified = VerifiedIdentity::default();
        Caller::identify(
            &policy.scope,
            &headers(lines),
            "",
            BodyCredentials::NONE,
            &unverified,
        )
        .unwrap()
    }

    #[test]
    fn only_a_single_true_is_valid() {
        let valid = (CANCEL_HEADER, "true");
        let underscore = ("idempotency_cancel", "true");
        let other = ("idempotency-key", "k1");

        for (lines, expected) in [
            (vec![other], CancelHeader::Absent),
            (vec![valid, other], CancelHeader::Valid),
            (vec![other, (CANCEL_HEADER, " true\t")], CancelHeader::Valid),
            (vec![other, (CANCEL_HEADER, "false")], CancelHeader::Invalid),
            (vec![other, (CANCEL_HEADER, "True")], CancelHeader::Invalid),
            (vec![other, (CANCEL_HEADER, "")], CancelHeader::Invalid),
            (
                vec![other, (CANCEL_HEADER, "drill-retry")],
                CancelHeader::Drill(SimulatedError::Retry),
            ),
            (vec![other, valid, valid], CancelHeader::Invalid),
            (vec![other, underscore], CancelHeader::Invalid),
            (vec![other, valid, underscore], CancelHeader::Invalid),
        ] {
            let mut request = headers(&lines);
            assert_eq!(CancelHeader::take(&mut request, &[]), expected, "{lines:?}");
            assert_eq!(request, headers(&[other]), "{lines:?}");
        }
    }

    #[test]
    fn suffix_is_removed_once_from_a_key_beside_a_valid_header() {
        use CancelHeader::{Absent, Invalid, Missing, Valid};

        for (header, name, sent, expected, left) in [
            (Some("true"), "x-key", "k1;cancel", Valid, "k1"),
            (Some("true"), "x-key", "\"k1\" ;cancel ", Valid, "\"k1\""),
            (
                Some("true"),
                "x-key",
                "k1;cancel;cancel",
                Valid,
                "k1;cancel",
            ),
            (
                Some("true"),
                "x-key",
                "\"k1;cancel\"",
                Valid,
                "\"k1;cancel\"",
            ),
            (Some("true"), "x-other", "k1;cancel", Valid, "k1;cancel"),
            (Some("false"), "x-key", "k1;cancel", Invalid, "k1;cancel"),
            (None, "x-key", "k1;cancel", Missing, "k1;cancel"),
            (None, "x-other", "k1;cancel", Absent, "k1;cancel"),
        ] {
            let mut lines = vec![(name, sent)];
            lines.extend(header.map(|value| (CANCEL_HEADER, value)));
            let mut request = headers(&lines);

            let taken = CancelHeader::take(&mut request, &[HeaderName::from_static("x-key")]);
            assert_eq!(taken, expected, "{lines:?}");
            assert_eq!(request, headers(&[(name, left)]), "{lines:?}");
        }
    }

    #[test]
    fn request_that_would_be_forwarded_is_refused() {
        let mut policy = samples::policy();
        policy.mode = Mode::Shadow;

        let mut cases = vec![
            (Admission::Shadow(Ok(key())), CancelRejection::Shadow),
            (Admission::NeedsBody, CancelRejection::Shadow),
            (
                Admission::Reject(Rejection::KeyMissing),
                CancelRejection::NoKey,
            ),
        ];
        for (reason, refusal) in [
            (PassthroughReason::Off, CancelRejection::Off),
            (PassthroughReason::NotObserved, CancelRejection::Shadow),
            (PassthroughReason::Method, CancelRejection::Method),
            (PassthroughReason::Preflight, CancelRejection::Method),
            (PassthroughReason::Grpc, CancelRejection::Grpc),
            (PassthroughReason::NoKey, CancelRejection::NoKey),
            (PassthroughReason::Undecided, CancelRejection::NoKey),
            (
                PassthroughReason::NoCaller,
                CancelRejection::UnverifiedCaller,
            ),
        ] {
            cases.push((Admission::Passthrough(reason), refusal));
        }

        for (admission, refusal) in cases {
            let unchanged = CancelHeader::Absent.admit(&policy, admission.clone());
            assert_eq!(unchanged, admission);

            for header in [
                CancelHeader::Valid,
                CancelHeader::Invalid,
                CancelHeader::Missing,
            ] {
                let adjusted = header.admit(&policy, admission.clone());
                assert_eq!(adjusted, Admission::Reject(refusal.into()));
            }
        }
    }

    #[test]
    fn other_admissions_of_an_enforcing_route_are_unchanged() {
        for admission in [
            Admission::Protect(key()),
            Admission::NeedsBody,
            Admission::Reject(Rejection::RequestTimeout),
        ] {
            let adjusted = CancelHeader::Valid.admit(&samples::policy(), admission.clone());
            assert_eq!(adjusted, admission);
        }
    }

    #[test]
    fn missing_credentials_are_a_refusal_but_a_missing_token_is_not() {
        // This is the rejection on a route that requires a JWT.
        let no_token = Rejection::CallerUnverified(TokenRejection::Missing);

        for header in [
            CancelHeader::Valid,
            CancelHeader::Invalid,
            CancelHeader::Missing,
        ] {
            let without_credentials = header.on_unidentified(Rejection::CallerUnknown);
            assert_eq!(
                without_credentials,
                CancelRejection::UnverifiedCaller.into()
            );
            assert_eq!(header.on_unidentified(no_token.clone()), no_token);
        }

        assert_eq!(
            CancelHeader::Absent.on_unidentified(Rejection::CallerUnknown),
            Rejection::CallerUnknown
        );
    }

    #[test]
    fn scope_must_be_verified_and_stable() {
        use CancelRejection::{UnstableCaller, UnverifiedCaller};
        use ScopeSource::{ClientCert, Cookie, ForwardAuth, Header, Jwt, Query, TrustedHeader};

        for (sources, expected) in [
            (vec![Jwt("sub".into())], Ok(())),
            (vec![ForwardAuth], Ok(())),
            (vec![TrustedHeader(USER)], Ok(())),
            (vec![Jwt("sub".into()), Jwt("org".into())], Ok(())),
            (vec![], Err(UnverifiedCaller)),
            (vec![Cookie("sid".into())], Err(UnverifiedCaller)),
            (
                vec![Header(API_KEY), Query("t".into())],
                Err(UnverifiedCaller),
            ),
            (vec![ClientCert, Header(API_KEY)], Err(UnstableCaller)),
            (vec![ClientCert, TrustedHeader(USER)], Err(UnstableCaller)),
            (
                vec![Jwt("sub".into()), Query("t".into())],
                Err(UnstableCaller),
            ),
        ] {
            let mut policy = with_scope(&sources);
            assert_eq!(check_route(&policy), expected, "{sources:?}");

            policy.scope.uniqueness = Uniqueness::Global;
            let is_verified = expected != Err(UnverifiedCaller);
            assert_eq!(check_route(&policy).is_ok(), is_verified, "{sources:?}");
        }
    }

    #[test]
    fn route_must_record_every_execution() {
        let refusal = |change: fn(&mut Policy)| {
            let mut policy = with_scope(&[ScopeSource::ClientCert]);
            change(&mut policy);
            check_route(&policy).unwrap_err()
        };

        assert_eq!(
            refusal(|policy| policy.mode = Mode::Shadow),
            CancelRejection::Shadow
        );
        assert_eq!(
            refusal(|policy| policy.mode = Mode::Off),
            CancelRejection::Off
        );
        assert_eq!(
            refusal(|policy| policy.key.sources = vec![KeySource::RequestHash]),
            CancelRejection::RequestHash
        );
        assert_eq!(
            refusal(|policy| policy.store_down = OnStoreDown::Bypass),
            CancelRejection::Bypass
        );
        assert_eq!(
            refusal(|policy| policy.outcome = Preset::Webhook.into()),
            CancelRejection::Webhook
        );
        assert_eq!(
            refusal(|policy| policy.store_may_evict = true),
            CancelRejection::Eviction
        );
        assert_eq!(
            refusal(|policy| policy.scope.anonymous = Anonymous::Share),
            CancelRejection::AnonymousCaller
        );
    }

    #[test]
    fn caller_of_this_request_must_be_verified() {
        let mut policy = with_scope(&[
            ScopeSource::TrustedHeader(USER),
            ScopeSource::ForwardAuth,
            ScopeSource::Header(API_KEY),
        ]);
        policy.scope.uniqueness = Uniqueness::Global;
        policy.scope.anonymous = Anonymous::Share;
        let intent = |caller: &Caller| CancelHeader::Valid.intent(&policy, &key(), caller);

        let by_proxy = caller(&policy, &[("x-user", "alice")]);
        assert_eq!(intent(&by_proxy), Ok(Intent::Cancel));

        let verified = VerifiedIdentity {
            upstream: Some(UpstreamIdentity::new("alice")),
            ..VerifiedIdentity::default()
        };
        let by_upstream = Caller::identify(
            &policy.scope,
            &headers(&[]),
            "",
            BodyCredentials::NONE,
            &verified,
        )
        .unwrap();
        assert_eq!(intent(&by_upstream), Ok(Intent::Cancel));

        for lines in [vec![], vec![("x-user", " ")], vec![("x-api-key", "a")]] {
            let stranger = caller(&policy, &lines);
            assert_eq!(intent(&stranger), Err(CancelRejection::UnverifiedCaller));
        }
    }

    #[test]
    fn intent_depends_on_the_header_the_key_and_the_route() {
        let mut policy = with_scope(&[ScopeSource::TrustedHeader(USER)]);
        let alice = caller(&policy, &[("x-user", "alice")]);
        let hash = IdempotencyKey::request_hash(&[0; 32]);

        assert_eq!(
            CancelHeader::Invalid.intent(&policy, &key(), &alice),
            Err(CancelRejection::InvalidHeader)
        );
        assert_eq!(
            CancelHeader::Valid.intent(&policy, &hash, &alice),
            Err(CancelRejection::RequestHash)
        );

        policy.store_down = OnStoreDown::Bypass;
        assert_eq!(
            CancelHeader::Valid.intent(&policy, &key(), &alice),
            Err(CancelRejection::Bypass)
        );
        assert_eq!(
            CancelHeader::Absent.intent(&policy, &key(), &alice),
            Ok(Intent::Execute)
        );
    }
}
