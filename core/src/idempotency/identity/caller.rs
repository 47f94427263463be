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

mod headers;
mod jwt;
pub mod signed;
mod verified;

use std::{borrow::Cow, fmt, str::FromStr};

use hex::FromHex;
use http::{HeaderMap, HeaderName, HeaderValue, header};

pub use self::{
    headers::{
        compared_headers, is_caller_header, is_credential_header, is_csrf_header,
        strip_untrusted_headers,
    },
    verified::{CertificateName, ClaimValue, UpstreamIdentity, VerifiedIdentity, VerifiedToken},
};
use self::{
    jwt::{Issuer, UnverifiedJwt},
    signed::Signer,
};
use super::{digest::Digest, key::IdempotencyKey, keyring::HashKey};
use crate::idempotency::{
    message::{
        FieldSource, Message,
        request::{filter_headers, trim_ows},
    },
    policy::{Anonymous, Policy, ScopeRules, ScopeSource, Uniqueness},
};

// Domain strings, which keep the three kinds of hash distinct. These and all other literals that
// are hashed in this file are frozen: changing one makes existing records unreachable or unusable.
const CALLER_ID_DOMAIN: &str = "oncegate/caller-id/v1";
const TAG_DOMAIN: &str = "oncegate/caller-tag/v1";
const RECORD_ID_DOMAIN: &str = "oncegate/record-id/v1";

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

/// Returns the request's credential and tenant headers, for sending another request on the caller's
/// behalf. Cookies are limited to those listed in `scope`, except with `forward-auth`.
pub fn credential_headers(policy: &Policy, headers: &HeaderMap) -> HeaderMap {
    let rules = &policy.scope;
    let mut selected = filter_headers(headers, |name| {
        is_caller_header(rules, name) && policy.key.headers().all(|key| key != name)
    });
    let mut cookies: Vec<Vec<u8>> = Vec::new();
    for source in &rules.sources {
        // The error for a duplicate cookie can be ignored, because identifying the caller rejects
        // such a request.
        if let ScopeSource::Cookie(name) = source
            && let Ok(Some(value)) = single_cookie(headers, name.as_bytes())
        {
            cookies.push([name.as_bytes(), b"=", value].concat());
        }
    }
    if !cookies.is_empty()
        && !selected.contains_key(header::COOKIE)
        && let Ok(value) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        selected.append(header::COOKIE, value);
    }
    selected
}

/// Returns `target` with the parameters of `query` that `scope` lists, for sending a request on the
/// caller's behalf.
pub fn with_query_credentials(rules: &ScopeRules, target: &str, query: &str) -> String {
    let is_credential = |pair: &&str| {
        form_urlencoded::parse(pair.as_bytes())
            .any(|(name, _)| rules.query_names().any(|listed| listed == name))
    };
    query
        .split('&')
        .filter(is_credential)
        .fold(target.to_owned(), |target, pair| {
            format!(
                "{target}{}{pair}",
                if target.contains('?') { '&' } else { '?' }
            )
        })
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

/// The request's value for one entry of the `scope` setting.
enum Credential<'a> {
    /// A header, cookie or query value that is not a request signature. It may be an unverified
    /// JWT.
    Raw(Cow<'a, [u8]>),
    /// The signer of a request, and the whole signature.
    Signed(Signer, Cow<'a, [u8]>),
    Upstream(UpstreamIdentity),
    Certificate(&'a CertificateName),
    /// The JWT's issuer, and the value of the JWT claim listed in `scope`.
    VerifiedClaim(&'a str, &'a ClaimValue),
}

/// Returns the value of `source`, or `None` if it is absent or blank.
fn credential<'a>(
    source: &ScopeSource,
    headers: &'a HeaderMap,
    query: &str,
    verified: &'a VerifiedIdentity,
) -> Result<Option<Credential<'a>>, CallerError> {
    let value = match source {
        ScopeSource::ClientCert => {
            return Ok(verified.certificate.as_ref().map(Credential::Certificate));
        }
        ScopeSource::ForwardAuth => return Ok(verified.upstream.map(Credential::Upstream)),
        ScopeSource::Jwt(claim) => {
            let token = verified.token.as_ref().ok_or(CallerError::Unverified)?;
            let claim = token.claim(claim).ok_or(CallerError::Unverified)?;
            return Ok(Some(Credential::VerifiedClaim(&token.issuer, claim)));
        }
        ScopeSource::Header(name) if name == header::COOKIE => all_cookies(headers),
        ScopeSource::Header(name) | ScopeSource::TrustedHeader(name) => {
            if signed::is_message_signature_header(name)
                && let Some((signer, text)) = signed::message_signature(headers)
            {
                return Ok(Some(Credential::Signed(signer, Cow::Owned(text))));
            }
            single_header(headers, name)?.map(Cow::Borrowed)
        }
        ScopeSource::Cookie(name) => single_cookie(headers, name.as_bytes())?.map(Cow::Borrowed),
        ScopeSource::Query(name) => {
            let value = FieldSource::Query(name.clone()).extract(&Message {
                headers,
                query,
                body: &[],
            });
            value
                .map_err(|_| CallerError::DuplicateCredential)?
                .map(|value| Cow::Owned(value.into_bytes()))
        }
    };
    let is_blank =
        |value: &[u8]| value.is_empty() || (source.is_authorization() && is_lone_scheme(value));
    Ok(value.filter(|value| !is_blank(value)).map(|value| {
        match signed::signer_or_kerberos(&value) {
            Some(signer) => Credential::Signed(signer, value),
            None => Credential::Raw(value),
        }
    }))
}

/// Returns the request's Bearer token, or `None` if `Authorization` is absent, has another scheme
/// or has no token.
///
/// # Errors
/// Fails if there is more than one `Authorization` header.
pub fn bearer_token(headers: &HeaderMap) -> Result<Option<&[u8]>, CallerError> {
    Ok(single_header(headers, &header::AUTHORIZATION)?
        .and_then(jwt::bearer)
        .filter(|token| !token.is_empty()))
}

/// Detects `Bearer` or `Basic` with nothing after it, as sent by a client whose token is unset. Any
/// other single word may be an API key.
fn is_lone_scheme(value: &[u8]) -> bool {
    value.eq_ignore_ascii_case(b"bearer") || value.eq_ignore_ascii_case(b"basic")
}

/// Returns the value of a header, and fails if it is repeated.
fn single_header<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a [u8]>, CallerError> {
    let mut values = headers.get_all(name).iter();
    let first = values.next();
    match values.next() {
        Some(_) => Err(CallerError::DuplicateCredential),
        None => Ok(first.map(|line| trim_ows(line.as_bytes()))),
    }
}

/// Returns the value of a cookie (RFC 6265 §4.2), and fails if it is repeated in any `Cookie`
/// header.
///
/// A name without `=`, or with whitespace before `=`, also matches. Some servers accept those
/// forms, so a duplicate must not go undetected.
fn single_cookie<'a>(headers: &'a HeaderMap, name: &[u8]) -> Result<Option<&'a [u8]>, CallerError> {
    let mut found = None;
    for pair in headers
        .get_all(header::COOKIE)
        .iter()
        .flat_map(|line| line.as_bytes().split(|&byte| byte == b';'))
    {
        let pair = trim_ows(pair);
        let equals = pair
            .iter()
            .position(|&byte| byte == b'=')
            .unwrap_or(pair.len());
        let (left, right) = pair.split_at(equals);
        if trim_ows(left) != name {
            continue;
        }
        if found.is_some() {
            return Err(CallerError::DuplicateCredential);
        }
        found = Some(right.strip_prefix(b"=").unwrap_or_default());
    }
    Ok(found)
}

/// Joins all `Cookie` headers into one value, because HTTP/2 clients may split them.
fn all_cookies(headers: &HeaderMap) -> Option<Cow<'_, [u8]>> {
    let mut values = headers
        .get_all(header::COOKIE)
        .iter()
        .map(|line| trim_ows(line.as_bytes()));
    let first = values.next()?;
    Some(values.fold(Cow::Borrowed(first), |joined, line| {
        Cow::Owned([&joined, line].join(&b"; "[..]))
    }))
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

    fn hash_of(namespace: &str, owner: &[u8], key: &IdempotencyKey) -> Self {
        let mut digest = Digest::new(RECORD_ID_DOMAIN);
        digest
            .part(namespace.as_bytes())
            .part(owner)
            .part(key.as_str().as_bytes());
        if let Some(path) = key.path() {
            digest.part(path.as_bytes());
        }
        Self(digest.finish())
    }

    /// Returns the HMAC of this record ID, or the ID unchanged if there is no key.
    #[must_use]
    pub fn keyed(self, hmac_key: &HashKey) -> Self {
        Self(hmac_key.apply("oncegate/record-id/keyed/v1", self.0))
    }
}

impl fmt::Display for RecordId {
    /// Writes 64 hexadecimal digits, as used by the admin API and the CLI.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Every Redis operation formats an ID, so avoid the allocation in `hex::encode`.
        let mut digits = [0; 64];
        hex::encode_to_slice(self.0, &mut digits).map_err(|_| fmt::Error)?;
        f.write_str(str::from_utf8(&digits).map_err(|_| fmt::Error)?)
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
        FromHex::from_hex(text)
            .map(Self)
            .map_err(|_| ParseRecordIdError)
    }
}

#[cfg(test)]
mod tests;
