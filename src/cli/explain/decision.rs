//! Decides what happens to the explained request, by the proxy's checks in the proxy's order.

use http::HeaderMap;
use oncegate_core::{
    idempotency::{
        Admission, Caller, ClaimRequest, Fields, Fingerprint, IdempotencyKey, IdentityFailure,
        Intent, PassthroughReason, Rejection, TokenRejection, WallMillis,
        identity::{
            caller::{UpstreamIdentity, VerifiedToken, bearer_token, credential_headers},
            echo::Echo,
            fingerprint::format_of,
            key_lookup::{KeyLookup, find_key},
            stamp::{Insertion, NotStamped},
        },
        policy::{BodyFormat, KeySource, ScopeRules, ScopeSource},
        record::{details::Reference, reference},
    },
    routes::Routed,
};

use super::request::ExplainRequest;
use crate::{
    cli::derive_id::Identity,
    jwt::{self, JwksSource, KeySet, Trust},
    text_file,
};

/// The steps that have led to an [`Outcome`]. One that was not reached is `None`.
pub(super) struct Decision<'a> {
    pub(super) request: &'a ExplainRequest<'a>,
    pub(super) routed: Routed<'a>,
    pub(super) values: Option<Values>,
    pub(super) is_token_verified: Option<bool>,
    pub(super) lookup: Option<Lookup>,
    pub(super) intent: Option<Intent>,
}

/// What the route reads from a request that has a key.
pub(super) struct Values {
    /// The request's headers, together with those that fields of its body stand for.
    pub(super) caller_headers: HeaderMap,
    pub(super) references: Vec<Reference>,
    pub(super) stamp: Option<Result<Insertion, NotStamped>>,
    pub(super) echo: Option<Echo>,
}

/// Why the `forward-auth` lookup, which `explain` does not send, has no ID.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lookup {
    NoCredential,
    /// A header in `forward_auth.body` has no value.
    Incomplete,
    /// `--identity` does not give its answer.
    Unanswered,
}

/// What the proxy would do in enforce mode.
pub(super) enum Outcome<'a> {
    Protected(Box<Protection<'a>>),
    Rejected(Rejection),
    PassedThrough(PassthroughReason),
}

/// How a request is protected. After [`Lookup::Unanswered`], its caller is a placeholder.
pub(super) struct Protection<'a> {
    pub(super) identity: Identity,
    /// `None` if the key is a hash of the request.
    pub(super) key_source: Option<&'a KeySource>,
    /// The sources in `scope` that have a credential.
    pub(super) scope_sources: Vec<&'a ScopeSource>,
    pub(super) body_format: BodyFormat,
    pub(super) claim: ClaimRequest,
}

impl<'a> Decision<'a> {
    pub(super) fn make(request: &'a ExplainRequest<'a>) -> (Self, Outcome<'a>) {
        let mut decision = Self {
            request,
            routed: route(request),
            values: None,
            is_token_verified: None,
            lookup: None,
            intent: None,
        };
        let outcome = decision.run().unwrap_or_else(Outcome::Rejected);
        (decision, outcome)
    }

    fn run(&mut self) -> Result<Outcome<'a>, Rejection> {
        let (request, route) = (self.request, self.routed.route);
        let (given, cancel, policy) = (&request.given, request.cancel, &route.policy);
        let limit = policy.max_request_body;
        let is_too_large = given.body.len() as u64 > limit;

        let key = match self.routed.admission.clone() {
            Admission::Protect(key) | Admission::Shadow(Ok(key)) => key,
            Admission::Reject(cause) | Admission::Shadow(Err(cause)) => return Err(cause),
            Admission::Passthrough(reason) => return Ok(Outcome::PassedThrough(reason)),
            // `route` has already used any body that is small enough.
            Admission::NeedsBody => return Err(Rejection::RequestTooLarge { limit }),
        };
        if is_too_large && policy.scope.reads_body() {
            return Err(Rejection::RequestTooLarge { limit });
        }

        let fields = route.read_fields(&request.head(), &given.body);
        let identity = given.identify(policy, &key, |headers, credentials| {
            self.values = Some(self.read_values(&key, headers, &fields));
            if policy.scope.requires_jwt() {
                credentials.token = Some(self.read_token(headers)?);
            }
            self.assume_lookup(headers, &mut credentials.upstream)
        });
        let identity = match identity {
            Ok(identity) => identity,
            Err(cause) if route.forwards_unidentified(&request.head(), cancel, &key, &cause) => {
                return Ok(Outcome::PassedThrough(PassthroughReason::NoCaller));
            }
            Err(cause) => return Err(cancel.on_unidentified(cause)),
        };

        let intent = cancel.intent(policy, &key, &identity.caller)?;
        if is_too_large {
            return Err(Rejection::RequestTooLarge { limit });
        }

        self.intent = Some(intent);
        Ok(Outcome::Protected(self.protect(identity, &fields).into()))
    }

    fn read_values(
        &self,
        key: &IdempotencyKey,
        headers: &HeaderMap,
        fields: &Fields<'_>,
    ) -> Values {
        let policy = &self.routed.route.policy;
        let (stamp, echo) = (policy.stamp.as_ref(), policy.fingerprint.echo.as_ref());
        Values {
            caller_headers: headers.clone(),
            references: reference::collect(&policy.reference, &self.request.head(), fields, key),
            stamp: stamp.map(|field| Insertion::from_fields(field, fields)),
            echo: echo.and_then(|pointer| Echo::from_fields(pointer, fields)),
        }
    }

    fn protect(&self, identity: Identity, fields: &Fields<'_>) -> Protection<'a> {
        let (route, given, head) = (self.routed.route, &self.request.given, self.request.head());
        let policy = &route.policy;

        let key_source = match find_key(policy, &head, Some(fields)) {
            Ok(KeyLookup::Found(key, source)) if !key.is_request_hash() => Some(source),
            Ok(_) | Err(_) => None,
        };
        let identifies_alone = |source: &&ScopeSource| {
            let rules = ScopeRules {
                sources: vec![(*source).clone()],
                ..ScopeRules::default()
            };
            let (body, credentials) = (&identity.body, &identity.credentials);
            Caller::identify(&rules, head.headers, head.query(), body, credentials).is_ok()
        };

        let identified = given.identified(policy, &identity);
        let fingerprint = Fingerprint::from_fields(&policy.fingerprint, &head, fields);
        Protection {
            key_source,
            scope_sources: Vec::from_iter(policy.scope.sources.iter().filter(identifies_alone)),
            body_format: format_of(&policy.fingerprint, head.headers, &given.body),
            claim: ClaimRequest::new(identified, fingerprint, route.name.clone(), WallMillis(0)),
            identity,
        }
    }

    /// If `jwt.jwks` is a URL, the signing keys are not fetched and the token is only decoded.
    fn read_token(&mut self, headers: &HeaderMap) -> Result<VerifiedToken, Rejection> {
        const NO_KEYS: Rejection = Rejection::IdentityUnavailable(IdentityFailure::NoKeys);

        let token = bearer_token(headers)?;
        let token = token.ok_or(Rejection::CallerUnverified(TokenRejection::Missing))?;
        let settings = self.request.given.settings.jwt.as_ref().ok_or(NO_KEYS)?;

        let (claims, is_verified) = match &settings.trust {
            Trust::Secret(secret) => (secret.verify(token, &settings.rules), true),
            Trust::Jwks(JwksSource::File(path)) => {
                let text = text_file::read_keys(path).map_err(|_| NO_KEYS)?;
                let keys = KeySet::parse(&text).map_err(|_| NO_KEYS)?;
                (jwt::verify(token, &keys, &settings.rules), true)
            }
            Trust::Jwks(JwksSource::Url(_)) => (jwt::unverified_jwks_claims(token), false),
        };
        self.is_token_verified = Some(is_verified);
        Ok(claims.map_err(jwt::VerifyError::Rejected)?)
    }

    /// Sets `id` to what a `forward-auth` lookup that succeeds would return. Without `--identity`,
    /// that is a placeholder, with which the remaining checks can still be made.
    fn assume_lookup(
        &mut self,
        headers: &HeaderMap,
        id: &mut Option<UpstreamIdentity>,
    ) -> Result<(), Rejection> {
        let policy = &self.routed.route.policy;
        let Some(auth) = &policy.scope.forward_auth else {
            return Ok(());
        };
        // This fails on a repeated `Authorization` header.
        bearer_token(headers)?;

        if credential_headers(policy, headers).is_empty() {
            self.lookup = Some(Lookup::NoCredential);
            *id = None;
        } else if auth.body_for(headers).is_none() {
            self.lookup = Some(Lookup::Incomplete);
            return Err(Rejection::CallerUnknown);
        } else if id.is_none() {
            self.lookup = Some(Lookup::Unanswered);
            *id = Some(UpstreamIdentity::new("placeholder"));
        }
        Ok(())
    }
}

/// Routes the request as the proxy does: first without the body, and again with it only if a `when`
/// or the key needs it, and it is small enough.
fn route<'a>(request: &ExplainRequest<'a>) -> Routed<'a> {
    let (routes, body) = (&request.given.settings.routes, &request.given.body);
    let head = request.head();
    let mut routed = routes.admit(&head, None);

    let key_needs_body = routed.admission == Admission::NeedsBody;
    let limit_for_key = key_needs_body.then_some(routed.route.policy.max_request_body);
    let limit = routed.body_limit.or(limit_for_key);
    if limit.is_some_and(|limit| body.len() as u64 <= limit) {
        let fields = routes.scan(None, &head, body).fields;
        if routed.body_limit.is_some() || routed.route.is_enforcing() {
            routed = routes.admit(&head, Some(&fields));
        } else {
            // A shadow route looks for its key while it forwards the body, so it cannot change.
            routed.admission = routed.route.admit(&head, Some(&fields));
        }
    }

    let admission = routes.check_method_override(&head, routed.admission);
    routed.admission = request.cancel.admit(&routed.route.policy, admission);
    routed
}
