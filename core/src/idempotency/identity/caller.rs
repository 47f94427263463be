//! Identifies the caller of a request and derives the record ID.
//!
//! Keys are scoped to a caller, so that one client cannot receive another's stored response. The
//! caller is a hash of the request's credentials, as listed in the route's `scope` setting. Header
//! and cookie values are treated as secrets and compared without verification. Identities that were
//! verified elsewhere are passed in as a [`VerifiedIdentity`].
//!
//! A [`Caller`] has two hashes. The [`CallerId`] goes into the [`RecordId`], and so selects the
//! record. The [`CallerTag`] is stored in the record and must match for a replay. They are separate
//! so that a retry with a refreshed credential finds its record and is refused, instead of
//! executing again.

mod credential;
mod headers;
mod jwt;
mod record_id;
pub mod signed;
mod verified;

use std::borrow::Cow;

use http::{HeaderMap, header};

use self::{
    credential::{Credential, all_cookies, credential},
    jwt::{Issuer, UnverifiedJwt},
};
pub use self::{
    credential::{bearer_token, credential_headers, with_query_credentials},
    headers::{
        compared_headers, is_caller_header, is_credential_header, is_csrf_header,
        strip_untrusted_headers,
    },
    record_id::{ParseRecordIdError, RecordId},
    verified::{CertificateName, ClaimValue, UpstreamIdentity, VerifiedIdentity, VerifiedToken},
};
use super::{digest::Digest, key::IdempotencyKey, keyring::HashKey};
use crate::idempotency::{
    message::request::trim_ows,
    policy::{Anonymous, ScopeRules, ScopeSource, Uniqueness},
};

// Domain strings, which keep the three kinds of hash distinct. These and all other literals that
// are hashed in this file are frozen: changing one makes existing records unreachable or unusable.
const CALLER_ID_DOMAIN: &str = "oncegate/caller-id/v1";
const TAG_DOMAIN: &str = "oncegate/caller-tag/v1";

/// The client that an idempotency key is scoped to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The hash of the credentials that goes into the record ID. For an unverified JWT or a request
    /// signature, only the user or signer is hashed, so a retry with a new credential finds the
    /// same record.
    identity: CallerId,
    /// The hash of the full credentials and of the [`compared_headers`]. A response is replayed
    /// only if this equals the hash in its record.
    tag: CallerTag,
    by_unverified_jwt: bool,
    is_verified: bool,
    has_trusted_header: bool,
    uniqueness: Uniqueness,
}

/// The reason a caller cannot be identified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerError {
    /// The request has none of the credentials listed in `scope`.
    Unknown,
    /// A credential listed in `scope` appears more than once, or is in the query and is not UTF-8.
    DuplicateCredential,
    /// `scope` lists `jwt:CLAIM`, but the request has no verified JWT that contains that claim.
    Unverified,
}

impl Caller {
    /// Identifies the caller of a request. `query` is as sent, without the `?`.
    ///
    /// The order of the `scope` list and whitespace around values (RFC 9110 §5.5) are ignored. An
    /// empty value, or `Bearer` or `Basic` without credentials, is treated as absent, but still
    /// counts when checking for duplicates. Multiple `Cookie` headers form one list (RFC 9113
    /// §8.2.3).
    ///
    /// # Errors
    /// Fails if the credentials listed in `scope` are missing, repeated or unverified.
    pub fn identify(
        rules: &ScopeRules,
        headers: &HeaderMap,
        query: &str,
        verified: &VerifiedIdentity,
    ) -> Result<Self, CallerError> {
        let mut caller = Self {
            uniqueness: rules.uniqueness,
            ..Self::from_sources(rules, headers, query, verified)?
        };
        // With `forward-auth`, the tag also covers where the upstream reported the user ID, because
        // the same ID from another endpoint or field can belong to another user.
        if let (Some(auth), Some(_)) = (&rules.forward_auth, &verified.upstream) {
            let mut tag = Digest::new(TAG_DOMAIN);
            tag.part(b"from endpoint").part(&caller.tag.0);
            tag.part(auth.request.target.as_str().as_bytes())
                .part(auth.identity.to_string().as_bytes());
            caller.tag = CallerTag(tag.finish());
        }
        // The tag also covers tenant and credential headers outside `scope`, so a retry that
        // changes one is refused.
        let names = compared_headers(rules, headers);
        if !names.is_empty() {
            let mut tag = Digest::new(TAG_DOMAIN);
            tag.part(b"with headers").part(&caller.tag.0);
            for name in names {
                for value in headers.get_all(name) {
                    tag.part(name.as_str().as_bytes())
                        .part(trim_ows(value.as_bytes()));
                }
            }
            caller.tag = CallerTag(tag.finish());
        }
        Ok(caller)
    }

    /// Identifies the caller by the entries of `scope` alone. `identify` sets the actual
    /// `uniqueness`.
    fn from_sources(
        rules: &ScopeRules,
        headers: &HeaderMap,
        query: &str,
        verified: &VerifiedIdentity,
    ) -> Result<Self, CallerError> {
        if rules.sources.is_empty() {
            return Ok(Self::shared("everyone"));
        }
        let mut sources: Vec<&ScopeSource> = rules.sources.iter().collect();
        sources.sort_unstable_by_key(|source| (source.kind(), source.name()));
        sources.dedup();
        let mut present = Vec::with_capacity(sources.len());
        for source in sources {
            if let Some(credential) = credential(source, headers, query, verified)? {
                present.push((source, credential));
            }
        }
        // HTTP message signatures take the place of `Authorization`, but have their own headers.
        if present.is_empty()
            && let Some(source) = rules
                .sources
                .iter()
                .find(|source| source.is_authorization())
            && let Some((signer, text)) = signed::message_signature(headers)
        {
            present.push((source, Credential::Signed(signer, Cow::Owned(text))));
        }
        if present.is_empty() {
            return match rules.anonymous {
                // Any cookie could be a login session, and logged-in users must not be treated as
                // one caller.
                Anonymous::Share if !headers.contains_key(header::COOKIE) => {
                    Ok(Self::shared("anonymous"))
                }
                Anonymous::Share | Anonymous::Reject => Err(CallerError::Unknown),
            };
        }
        Ok(Self::from_credentials(&present))
    }

    /// Returns a caller derived from `name` instead of from credentials. All requests assigned to
    /// it share one set of idempotency keys.
    fn shared(name: &str) -> Self {
        let digest = |domain| {
            let mut digest = Digest::new(domain);
            digest.part(name.as_bytes());
            digest.finish()
        };
        Self {
            identity: CallerId(digest(CALLER_ID_DOMAIN)),
            tag: CallerTag(digest(TAG_DOMAIN)),
            by_unverified_jwt: false,
            is_verified: false,
            has_trusted_header: false,
            uniqueness: Uniqueness::Caller,
        }
    }

    fn from_credentials(present: &[(&ScopeSource, Credential<'_>)]) -> Self {
        let (mut identity, mut tag) = (Digest::new(CALLER_ID_DOMAIN), Digest::new(TAG_DOMAIN));
        let mut by_unverified_jwt = false;
        identity.part(b"sources").number(present.len());
        tag.part(b"sources").number(present.len());
        for (source, credential) in present {
            for digest in [&mut identity, &mut tag] {
                digest
                    .part(source.kind().as_bytes())
                    .part(source.name().as_bytes());
            }
            match credential {
                Credential::Raw(credential) => match jwt::parse_unverified(credential) {
                    Some(UnverifiedJwt { issuer, subject }) => {
                        by_unverified_jwt = true;
                        match &issuer {
                            Issuer::Text(text) => identity.part(b"jwt").part(text.as_bytes()),
                            Issuer::Other(json) => identity
                                .part(b"jwt of an issuer in JSON")
                                .part(json.as_bytes()),
                        };
                        identity.part(subject.as_bytes());
                        // Ignore the case of `Bearer` and the spaces after it.
                        tag.part(b"jwt")
                            .part(jwt::bearer(credential).unwrap_or(&credential[..]));
                    }
                    None => {
                        identity.part(b"as sent").part(credential);
                        tag.part(b"as sent").part(credential);
                    }
                },
                Credential::Signed(signer, text) => {
                    identity
                        .part(b"signer")
                        .list(signer.iter().map(Vec::as_slice));
                    tag.part(b"as sent").part(text);
                }
                Credential::Upstream(user) => {
                    for digest in [&mut identity, &mut tag] {
                        digest.part(b"upstream").part(&user.0);
                    }
                }
                // Hash the name rather than the certificate, so that renewal does not change the
                // caller.
                Credential::Certificate(name) => {
                    for digest in [&mut identity, &mut tag] {
                        digest.part(b"certificate").part(&name.0);
                    }
                }
                // Hash the JWT claim rather than the whole token, so that a token refresh does not
                // change the caller.
                Credential::VerifiedClaim(issuer, claim) => {
                    for digest in [&mut identity, &mut tag] {
                        digest.part(b"verified jwt").part(issuer.as_bytes());
                        digest
                            .part(claim.kind().as_bytes())
                            .part(claim.text().as_bytes());
                    }
                }
            }
        }
        Self {
            identity: CallerId(identity.finish()),
            tag: CallerTag(tag.finish()),
            by_unverified_jwt,
            is_verified: present
                .iter()
                .any(|(_, found)| !matches!(found, Credential::Raw(_) | Credential::Signed(..))),
            has_trusted_header: present
                .iter()
                .any(|(source, _)| matches!(source, ScopeSource::TrustedHeader(_))),
            uniqueness: Uniqueness::Caller,
        }
    }

    /// Returns the caller's ID, which is the same for all JWTs of one user and all signatures of
    /// one signer.
    pub fn id(&self) -> CallerId {
        self.identity
    }

    /// Returns the hash of the caller's full credentials.
    pub fn tag(&self) -> CallerTag {
        self.tag
    }

    /// Returns the tag for the record of `key`. For a `request-hash` key it may also cover the
    /// cookies, because two users whom `scope` does not tell apart can send identical requests.
    pub fn tag_for(
        &self,
        key: &IdempotencyKey,
        rules: &ScopeRules,
        headers: &HeaderMap,
    ) -> CallerTag {
        if !rules.caller_headers.compares_cookies || !key.is_request_hash() {
            return self.tag;
        }
        let mut tag = Digest::new(TAG_DOMAIN);
        tag.part(b"with cookies")
            .part(&self.tag.0)
            .optional(all_cookies(headers).as_deref());
        CallerTag(tag.finish())
    }

    /// Returns whether a verified JWT, a client certificate or `forward-auth` identified the
    /// caller.
    pub fn is_verified(&self) -> bool {
        self.is_verified
    }

    /// Returns whether a trusted proxy identified the caller, in a `trusted-header:` of `scope`.
    pub fn has_trusted_header(&self) -> bool {
        self.has_trusted_header
    }

    /// Returns whether the caller was identified by an unverified JWT. The proxy warns about this
    /// once per process.
    pub fn uses_unverified_jwt(&self) -> bool {
        self.by_unverified_jwt
    }
}

/// A hash of the caller's full credentials. Two unverified JWTs for the same subject produce the
/// same record ID but different tags.
#[derive(Clone, Copy, PartialEq, Eq, Hash, derive_more::Debug)]
#[debug("CallerTag(…)")]
pub struct CallerTag(pub [u8; 32]);

impl CallerTag {
    /// Returns the HMAC of this tag, or the tag unchanged if there is no key.
    #[must_use]
    pub fn keyed(self, hmac_key: &HashKey) -> Self {
        Self(hmac_key.apply("oncegate/caller-tag/keyed/v1", self.0))
    }
}

/// A hash that identifies a caller across keys and credentials.
#[derive(Clone, Copy, PartialEq, Eq, Hash, derive_more::Debug)]
#[debug("CallerId(…)")]
pub struct CallerId(pub [u8; 32]);

#[cfg(test)]
mod tests;
