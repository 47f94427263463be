//! Reads and describes the credentials of the request that `oncegate explain` was given.

use oncegate_core::idempotency::{
    Caller, Policy, TokenRejection,
    identity::caller::{VerifiedIdentity, bearer_token},
    policy::{ScopeRules, ScopeSource},
    protocol::rejection::Rejection,
};

use super::request::ExplainRequest;
use crate::{
    config::Settings,
    jwt::{self, JwksSource, KeySet},
};

/// The credentials of a request, including the claims of its JWT.
pub(super) struct Authenticated {
    /// Despite the name of its type, this may hold an unverified JWT. `token_note` says so.
    pub(super) credentials: VerifiedIdentity,
    /// Says whether the JWT was verified. `None` if `scope` requires no JWT.
    pub(super) token_note: Option<&'static str>,
}

/// Reads the request's JWT, if `scope` requires one. If `jwt.jwks` is a URL, the signing keys are
/// not fetched and the token is only decoded.
pub(super) fn authenticate(
    settings: &Settings,
    policy: &Policy,
    request: &ExplainRequest,
) -> Result<Authenticated, Rejection> {
    let mut credentials = request.credentials.clone();
    if !policy.scope.requires_jwt() {
        return Ok(Authenticated {
            credentials,
            token_note: None,
        });
    }

    let Some(token) = bearer_token(&request.headers)? else {
        return Err(Rejection::CallerUnverified(TokenRejection::Missing));
    };
    let Some(jwt_settings) = &settings.jwt else {
        return Err(Rejection::IdentityUnavailable);
    };

    let (claims, note) = match &jwt_settings.jwks {
        JwksSource::File(path) => {
            let text = std::fs::read(path).map_err(|_| Rejection::IdentityUnavailable)?;
            let keys = KeySet::parse(&text).map_err(|_| Rejection::IdentityUnavailable)?;
            let claims = jwt::verify(token, &keys, &jwt_settings.rules);
            (claims, "the token is verified")
        }
        JwksSource::Url(_) => (
            jwt::unverified_claims(token),
            "the token was NOT verified: `explain` does not fetch keys from a jwt.jwks URL",
        ),
    };
    credentials.token = Some(claims.map_err(jwt::VerifyError::Rejected)?);

    Ok(Authenticated {
        credentials,
        token_note: Some(note),
    })
}

/// Describes which of the credentials listed in `scope` identify the caller, without revealing
/// their values.
pub(super) fn describe_caller(
    rules: &ScopeRules,
    caller: &Caller,
    request: &ExplainRequest,
    credentials: &VerifiedIdentity,
) -> String {
    if rules.sources.is_empty() {
        return "all requests count as one caller (scope = [])".to_owned();
    }

    let present: Vec<&ScopeSource> = rules
        .sources
        .iter()
        .filter(|source| has_credential(source, request, credentials))
        .collect();
    if present.is_empty() {
        return "anonymous: requests without credentials count as one caller \
                (anonymous = \"share\")"
            .to_owned();
    }

    let names: Vec<String> = present.iter().map(ToString::to_string).collect();
    let mut text = format!("identified by {}", names.join(" and "));
    if caller.uses_unverified_jwt() {
        text += ", using the issuer and user of an unverified JWT";
    }
    if present.contains(&&ScopeSource::ClientCert) {
        text += ", certificate not verified";
    }
    text
}

/// Returns whether the request has a credential in `source`, by trying to identify the caller with
/// that source alone.
fn has_credential(
    source: &ScopeSource,
    request: &ExplainRequest,
    credentials: &VerifiedIdentity,
) -> bool {
    let rules = ScopeRules {
        sources: vec![source.clone()],
        ..ScopeRules::default()
    };
    let head = request.head();
    Caller::identify(&rules, head.headers, head.query(), credentials).is_ok()
}
