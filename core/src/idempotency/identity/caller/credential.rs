//! Reads the credentials that `scope` lists from a request.

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue, header};

use super::{
    CallerError, CertificateName, ClaimValue, UpstreamIdentity, VerifiedIdentity, is_caller_header,
    jwt,
    signed::{self, Signer},
};
use crate::idempotency::{
    message::{
        FieldSource, Message,
        request::{filter_headers, trim_ows},
    },
    policy::{Policy, ScopeRules, ScopeSource},
};

/// The request's value for one entry of the `scope` setting.
pub(super) enum Credential<'a> {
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
pub(super) fn credential<'a>(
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
pub(super) fn all_cookies(headers: &HeaderMap) -> Option<Cow<'_, [u8]>> {
    let mut values = headers
        .get_all(header::COOKIE)
        .iter()
        .map(|line| trim_ows(line.as_bytes()));
    let first = values.next()?;
    Some(values.fold(Cow::Borrowed(first), |joined, line| {
        Cow::Owned([&joined, line].join(&b"; "[..]))
    }))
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
