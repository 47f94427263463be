//! Decides what happens to the explained request, by the proxy's checks in the proxy's order.

use http::HeaderMap;
use oncegate_core::{
    idempotency::{
        Admission, IdentityFailure, Intent, PassthroughReason, Rejection, TokenRejection,
        identity::caller::{UpstreamIdentity, VerifiedToken, bearer_token, credential_headers},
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
    /// The request's headers, together with those that fields of its body stand for.
    pub(super) caller_headers: Option<HeaderMap>,
    pub(super) is_token_verified: Option<bool>,
    pub(super) lookup: Option<Lookup>,
    pub(super) intent: Option<Intent>,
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
pub(super) enum Outcome {
    Protected(Box<Identity>),
    /// It is protected, but its caller is a placeholder for the answer to the lookup.
    NeedsIdentity(Box<Identity>),
    Rejected(Rejection),
    PassedThrough(PassthroughReason),
}

impl<'a> Decision<'a> {
    pub(super) fn make(request: &'a ExplainRequest<'a>) -> (Self, Outcome) {
        let mut decision = Self {
            request,
            routed: route(request),
            caller_headers: None,
            is_token_verified: None,
            lookup: None,
            intent: None,
        };
        let outcome = decision.run().unwrap_or_else(Outcome::Rejected);
        (decision, outcome)
    }

    fn run(&mut self) -> Result<Outcome, Rejection> {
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

        let identity = given.identify(policy, &key, |headers, credentials| {
            self.caller_headers = Some(headers.clone());
            if policy.scope.requires_jwt() {
                credentials.token = Some(self.read_token(headers)?);
            }
            self.assume_lookup(headers, &mut credentials.upstream)
        });
        let identity = match identity {
            Ok(identity) => Box::new(identity),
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
        if self.lookup == Some(Lookup::Unanswered) {
            Ok(Outcome::NeedsIdentity(identity))
        } else {
            Ok(Outcome::Protected(identity))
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
        let fields = routes.read_fields(&head, body);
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
