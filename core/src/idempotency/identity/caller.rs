//! Identifies the caller of a request and derives the record ID.
//!
//! Keys are scoped to a caller, so that one client cannot receive another's stored response. The
//! caller is a hash of the request's credentials, as listed in the route's `scope` setting. Header
//! and cookie values are treated as secrets and compared without verification.
//!
//! A [`Caller`] has two hashes. The [`CallerId`] goes into the [`RecordId`], and so selects the
//! record. The [`CallerTag`] is stored in the record and must match for a replay. They are separate
//! so that a retry with a refreshed credential finds its record and is rejected, instead of
//! executing again.
//!
//! For example, a client retries with a new JWT for the same user, and the route does not verify
//! JWTs. The ID covers only the issuer and the user, so the retry finds the record. The tag covers
//! the whole token, so it differs, and the retry gets 409 `caller-changed`. A replay would be
//! unsafe, because anyone can forge an unverified token for that user.

mod body;
mod credential;
mod jwt;
mod jwt_subject;
mod outgoing;
mod proof;
mod role;
mod sharing;
pub mod signed;
mod verified;

use std::{fmt, str::FromStr};

use hex::FromHex;
use http::{HeaderMap, HeaderName, header};

pub(crate) use self::role::Role;
pub use self::{
    body::{BodyCredentialError, BodyCredentials, renewable_fields},
    credential::{all_cookies, bearer_token},
    outgoing::{credential_headers, with_query_credentials},
    proof::Proof,
    role::compared_headers,
    verified::{ClaimValue, ClientCertificate, UpstreamIdentity, VerifiedIdentity, VerifiedToken},
};
pub(super) use self::{
    credential::is_jwt_or_signature, proof::Sharing, role::is_replaced_by_verified_id,
};
use self::{
    credential::{Credential, ScopeValue, scope_values},
    jwt::{Issuer, stable_issuer},
};
use super::{
    digest::Digest, header_values::compared_values, key::IdempotencyKey, keyring::HashKey,
};
use crate::idempotency::policy::{Anonymous, ForwardAuth, ScopeRules, ScopeSource, Uniqueness};

/// Frozen: see `docs/upgrading.md`.
const CALLER_ID_DOMAIN: &str = "oncegate/caller-id/v1";
/// Frozen: see `docs/upgrading.md`.
const RECORD_ID_DOMAIN: &str = "oncegate/record-id/v1";
/// Frozen: see `docs/upgrading.md`.
const TAG_DOMAIN: &str = "oncegate/caller-tag/v1";

/// A hash that identifies a caller. Unlike the tag, it survives a new JWT or request signature.
#[derive(Clone, Copy, PartialEq, Eq, Hash, derive_more::Debug)]
#[debug("CallerId(…)")]
pub struct CallerId(pub(crate) [u8; 32]);

/// A hash of the caller's full credentials. Two unverified JWTs for the same subject produce the
/// same record ID but different tags.
#[derive(Clone, Copy, PartialEq, Eq, Hash, derive_more::Debug)]
#[debug("CallerTag(…)")]
pub struct CallerTag(pub [u8; 32]);

impl CallerTag {
    /// Returns the HMAC of this tag, or the tag unchanged if `store.hash_key` is not set.
    #[must_use]
    pub fn keyed(self, hmac_key: &HashKey) -> Self {
        Self(hmac_key.apply("oncegate/caller-tag/keyed/v1", self.0))
    }

    /// Returns a tag that also covers the `forward-auth` endpoint, and the field of its response
    /// that holds the user ID (`auth.identity`).
    #[must_use]
    fn with_endpoint(self, auth: &ForwardAuth) -> Self {
        let mut digest = Digest::new(TAG_DOMAIN);
        digest.part(b"from endpoint").part(&self.0);
        digest.part(auth.request.expanded().target.as_str().as_bytes());
        digest.part(auth.identity.to_string().as_bytes());

        // Lookups by POST share a URL, and differ only in their bodies.
        if let Some(body) = &auth.body {
            digest.part(body.to_string().as_bytes());
        }
        Self(digest.finish())
    }

    #[must_use]
    pub(super) fn with_headers(
        self,
        rules: &ScopeRules,
        names: &[&HeaderName],
        headers: &HeaderMap,
    ) -> Self {
        let mut digest = Digest::new(TAG_DOMAIN);
        digest.part(b"with headers").part(&self.0);

        for &name in names {
            for value in compared_values(rules, headers, name) {
                digest.part(name.as_str().as_bytes());
                digest.part(value);
            }
        }
        Self(digest.finish())
    }

    #[must_use]
    pub(super) fn with_cookies(self, headers: &HeaderMap) -> Self {
        let cookies = all_cookies(headers);

        let mut digest = Digest::new(TAG_DOMAIN);
        digest.part(b"with cookies").part(&self.0);
        digest.optional(cookies.as_deref());
        Self(digest.finish())
    }
}

struct CallerDigests {
    id: Digest,
    tag: Digest,
}

impl CallerDigests {
    fn new() -> Self {
        Self {
            id: Digest::new(CALLER_ID_DOMAIN),
            tag: Digest::new(TAG_DOMAIN),
        }
    }

    fn add_to_both(&mut self, part: &[u8]) {
        self.id.part(part);
        self.tag.part(part);
    }

    fn add_values(&mut self, values: &[ScopeValue<'_>]) {
        self.add_to_both(b"sources");
        self.id.number(values.len());
        self.tag.number(values.len());

        for value in values {
            self.add_to_both(value.source.kind().as_bytes());
            self.add_to_both(value.source.name().as_bytes());
            self.add_credential(&value.credential);
        }
    }

    /// Adds one credential. The ID gets only what stays the same when the credential is renewed.
    ///
    /// The tag gets the whole of an unverified credential. Anyone can write a user's name into a
    /// token, so only the identical credential shows that a retry has the same sender.
    fn add_credential(&mut self, credential: &Credential<'_>) {
        // Each arm starts with a label, which keeps different kinds of credential distinct.
        match credential {
            Credential::Opaque(text) => {
                self.add_to_both(b"as sent");
                self.add_to_both(text);
            }
            Credential::UnverifiedJwt { claims, text } => {
                match &claims.issuer {
                    Issuer::Text(issuer) => {
                        self.id.part(b"jwt");
                        self.id.part(stable_issuer(issuer).as_bytes());
                    }
                    Issuer::Other(json) => {
                        self.id.part(b"jwt of an issuer in JSON");
                        self.id.part(json.as_bytes());
                    }
                }
                self.id.part(claims.subject.as_bytes());

                // The case of `Bearer` and the spaces after it must not change the tag.
                let token = jwt::strip_bearer(text).unwrap_or(text);
                self.tag.part(b"jwt").part(token);
            }
            // A request signature changes with each request, and is not verified.
            Credential::Signed { signer, text } => {
                let signer_values = signer.iter().map(Vec::as_slice);
                self.id.part(b"signer").list(signer_values);
                self.tag.part(b"as sent").part(text);
            }
            Credential::Upstream(user) => {
                self.add_to_both(b"upstream");
                self.add_to_both(&user.hash);
            }
            Credential::Certificate { name, all_names } => {
                self.add_to_both(b"certificate");
                self.add_to_both(name);
                self.tag.part(all_names);
            }
            Credential::VerifiedClaim { token, value } => {
                self.add_to_both(b"verified jwt");

                // The path of an issuer may name a tenant, so a replay needs all of it.
                self.id.part(stable_issuer(&token.issuer).as_bytes());
                self.tag.part(token.issuer.as_bytes());

                self.add_to_both(value.kind().as_bytes());
                self.add_to_both(value.text().as_bytes());
            }
        }
    }
}

/// The client that an idempotency key is scoped to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The caller's ID, which goes into the record ID. For an unverified JWT or a request
    /// signature, only the user or signer is hashed, so a retry with a new credential finds the
    /// same record.
    identity: CallerId,
    /// The hash of the full credentials in `scope`. A record's tag also covers the
    /// [`compared_headers`].
    pub(super) tag: CallerTag,
    by_unverified_jwt: bool,
    is_verified: bool,
    has_trusted_header: bool,
    pub(super) sharing: Sharing,
    pub(super) is_guest: bool,
    uniqueness: Uniqueness,
}

/// The reason a caller cannot be identified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerError {
    /// The request has none of the credentials listed in `scope`, or an unnamed certificate.
    Unknown,
    /// A header or query parameter listed in `scope` is repeated, or the parameter is too long or
    /// not UTF-8.
    AmbiguousCredential,
    /// A cookie listed in `scope` is repeated, as when a parent domain has set it too.
    RepeatedCookie,
    /// A cookie listed in `scope` only counts the cookies into which its value was split.
    SplitCookie,
    /// `scope` lists `jwt:CLAIM`, but the request has no verified JWT that contains that claim.
    Unverified,
    /// The credentials in the body cannot be used.
    Body(BodyCredentialError),
}

impl From<BodyCredentialError> for CallerError {
    fn from(error: BodyCredentialError) -> Self {
        Self::Body(error)
    }
}

impl Caller {
    /// Identifies the caller of a request. `headers` and `query` are as sent, without the `?`.
    ///
    /// The order of the `scope` list and whitespace around values (RFC 9110 §5.5) are ignored. An
    /// empty value, or `Bearer` or `Basic` without credentials, is treated as absent, but still
    /// counts when checking for repetition. Multiple `Cookie` headers form one list (RFC 9113
    /// §8.2.3).
    ///
    /// # Errors
    /// Fails if the credentials listed in `scope` are missing, repeated, split or unverified.
    pub fn identify(
        rules: &ScopeRules,
        headers: &HeaderMap,
        query: &str,
        body: &BodyCredentials,
        verified: &VerifiedIdentity,
    ) -> Result<Self, CallerError> {
        let headers = body.headers(headers);
        let values = scope_values(rules, headers, query, body, verified)?;

        let mut digests = CallerDigests::new();
        if rules.sources.is_empty() {
            digests.add_to_both(b"everyone");
        } else if !values.is_empty() {
            digests.add_values(&values);
        } else {
            body.confirm_absence()?;

            // Any cookie could be a login session, and logged-in users must not be treated as one
            // caller.
            match rules.anonymous {
                Anonymous::Share if !headers.contains_key(header::COOKIE) => {
                    digests.add_to_both(b"anonymous");
                }
                Anonymous::Share | Anonymous::Reject => return Err(CallerError::Unknown),
            }
        }

        // If `forward-auth` identified the user, the tag covers the endpoint that was asked. At
        // another endpoint, the same user ID can belong to another user.
        let mut tag = CallerTag(digests.tag.finish());
        if let Some(auth) = &rules.forward_auth
            && verified.upstream.is_some()
        {
            tag = tag.with_endpoint(auth);
        }

        let has = |is_wanted: fn(&ScopeValue<'_>) -> bool| values.iter().any(is_wanted);
        Ok(Self {
            identity: CallerId(digests.id.finish()),
            tag,
            by_unverified_jwt: has(|value| {
                matches!(value.credential, Credential::UnverifiedJwt { .. })
            }),
            is_verified: has(|value| value.source.proof().is_verified),
            has_trusted_header: has(|value| matches!(value.source, ScopeSource::TrustedHeader(_))),
            sharing: Sharing::of(&values),
            is_guest: has(|value| value.names_guest()),
            uniqueness: rules.uniqueness,
        })
    }

    /// Returns the caller's ID, which is the same for all JWTs of one user and all signatures of
    /// one signer.
    pub fn id(&self) -> CallerId {
        self.identity
    }

    /// Returns whether a verified JWT, a client certificate or `forward-auth` identified the
    /// caller.
    pub fn is_verified(&self) -> bool {
        self.is_verified
    }

    pub(crate) fn has_trusted_header(&self) -> bool {
        self.has_trusted_header
    }

    /// Returns whether the caller was identified by an unverified JWT.
    pub fn uses_unverified_jwt(&self) -> bool {
        self.by_unverified_jwt
    }
}

/// The ID of a record: a hash of the namespace, caller and idempotency key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
#[debug("record:{}", hex::encode(&_0[..4]))]
pub struct RecordId(pub [u8; 32]);

impl RecordId {
    /// Derives the record ID for a caller's key.
    pub fn derive(namespace: &str, caller: &Caller, key: &IdempotencyKey) -> Self {
        match caller.uniqueness {
            Uniqueness::Caller => Self::hash_of(namespace, &caller.identity.0, key),
            Uniqueness::Global => Self::global(namespace, key),
        }
    }

    /// Derives the record ID for a key on a route with `key.uniqueness = "global"`.
    pub fn global(namespace: &str, key: &IdempotencyKey) -> Self {
        Self::hash_of(namespace, b"global", key)
    }

    /// `owner` is the caller's ID, or a fixed text if all callers share their keys.
    fn hash_of(namespace: &str, owner: &[u8], key: &IdempotencyKey) -> Self {
        let mut digest = Digest::new(RECORD_ID_DOMAIN);
        digest.part(namespace.as_bytes());
        digest.part(owner);
        digest.part(key.as_str().as_bytes());

        if let Some(path) = key.path() {
            digest.part(path.as_bytes());
        }

        Self(digest.finish())
    }

    /// Returns the HMAC of this record ID, or the ID unchanged if `store.hash_key` is not set.
    #[must_use]
    pub fn keyed(self, hmac_key: &HashKey) -> Self {
        Self(hmac_key.apply("oncegate/record-id/keyed/v1", self.0))
    }
}

impl fmt::Display for RecordId {
    /// Writes 64 hexadecimal digits, as used by the admin API and the CLI.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Every Redis operation formats an ID, so this avoids the allocation in `hex::encode`.
        let mut digits = [0; 64];
        hex::encode_to_slice(self.0, &mut digits).map_err(|_| fmt::Error)?;

        let text = str::from_utf8(&digits).map_err(|_| fmt::Error)?;
        f.write_str(text)
    }
}

/// An error from parsing a [`RecordId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a record ID must be 64 lowercase hexadecimal digits")]
pub struct ParseRecordIdError;

impl FromStr for RecordId {
    type Err = ParseRecordIdError;

    /// Accepts only the output of `Display`, so that each ID has exactly one text form.
    fn from_str(text: &str) -> Result<Self, ParseRecordIdError> {
        if text.bytes().any(|byte| byte.is_ascii_uppercase()) {
            return Err(ParseRecordIdError);
        }

        let bytes = <[u8; 32]>::from_hex(text).map_err(|_| ParseRecordIdError)?;
        Ok(Self(bytes))
    }
}

#[cfg(test)]
mod tests;
