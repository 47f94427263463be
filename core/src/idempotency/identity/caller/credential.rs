//! Reads the credentials that `scope` lists from a request.

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, header};

use super::{
    BodyCredentials, CallerError, ClaimValue, ClientCertificate, UpstreamIdentity,
    VerifiedIdentity, VerifiedToken,
    jwt::{self, UnverifiedJwt},
    signed::{self, Signer},
};
use crate::idempotency::{
    message::{
        FieldSource, Message,
        request::{at_most_one, cookies, single_header, trim_ows},
    },
    policy::{ScopeRules, ScopeSource},
};

/// One credential of a request. `text` is the whole credential, as it was sent.
pub(super) enum Credential<'a> {
    /// A value without a known structure, such as an API key.
    Opaque(Cow<'a, [u8]>),
    UnverifiedJwt {
        claims: UnverifiedJwt,
        text: Cow<'a, [u8]>,
    },
    Signed {
        signer: Signer,
        text: Cow<'a, [u8]>,
    },
    /// The user that the `forward-auth` endpoint reported.
    Upstream(UpstreamIdentity),
    Certificate {
        name: &'a [u8],
        all_names: &'a [u8],
    },
    /// The claim of a verified JWT that `scope` lists, which survives a refresh of the token.
    VerifiedClaim {
        token: &'a VerifiedToken,
        value: &'a ClaimValue,
    },
}

impl<'a> Credential<'a> {
    /// Recognizes the structure of a value, or returns `None` if it is empty. A Kerberos token
    /// counts as `Signed`, because it changes with each request, as a signature does.
    fn from_text(text: Cow<'a, [u8]>) -> Option<Self> {
        if text.is_empty() {
            return None;
        }
        if let Some(signer) = signed::signer_or_kerberos(&text) {
            return Some(Self::Signed { signer, text });
        }
        if let Some(claims) = jwt::parse_unverified(&text) {
            return Some(Self::UnverifiedJwt { claims, text });
        }
        Some(Self::Opaque(text))
    }

    fn from_message_signature(headers: &HeaderMap) -> Option<Self> {
        let signature = signed::message_signature(headers)?;

        Some(Self::Signed {
            signer: signature.signer,
            text: Cow::Owned(signature.text),
        })
    }
}

/// Returns whether a header's value has a form that changes when it is renewed.
pub(crate) fn is_jwt_or_signature(value: &[u8]) -> bool {
    let credential = Credential::from_text(Cow::Borrowed(trim_ows(value)));
    matches!(
        credential,
        Some(Credential::UnverifiedJwt { .. } | Credential::Signed { .. })
    )
}

pub(super) struct ScopeValue<'a> {
    pub(super) source: &'a ScopeSource,
    pub(super) credential: Credential<'a>,
}

/// Returns the entries of `scope` for which the request has a credential. They are sorted, so that
/// the order of the setting does not affect record IDs.
pub(super) fn scope_values<'a>(
    rules: &'a ScopeRules,
    headers: &'a HeaderMap,
    query: &str,
    body: &'a BodyCredentials,
    verified: &'a VerifiedIdentity,
) -> Result<Vec<ScopeValue<'a>>, CallerError> {
    let mut sources: Vec<&ScopeSource> = rules.sources.iter().collect();
    sources.sort_unstable_by_key(|source| (source.kind(), source.name()));
    sources.dedup();

    let mut values = Vec::with_capacity(sources.len());
    for source in sources {
        if let Some(credential) = read_credential(source, headers, query, body, verified)? {
            values.push(ScopeValue { source, credential });
        }
    }

    // A client that signs its messages (RFC 9421) sends `Signature` and `Signature-Input` instead
    // of `Authorization`. If it has no other credential, its signature counts for that entry.
    if values.is_empty()
        && let Some(source) = rules
            .sources
            .iter()
            .find(|source| source.is_authorization())
        && let Some(credential) = Credential::from_message_signature(headers)
    {
        values.push(ScopeValue { source, credential });
    }

    Ok(values)
}

fn read_credential<'a>(
    source: &ScopeSource,
    headers: &'a HeaderMap,
    query: &str,
    body: &'a BodyCredentials,
    verified: &'a VerifiedIdentity,
) -> Result<Option<Credential<'a>>, CallerError> {
    match source {
        ScopeSource::ClientCert => match &verified.certificate {
            Some(ClientCertificate::Named { name, all_names }) => {
                Ok(Some(Credential::Certificate { name, all_names }))
            }
            // If it counted as absent, all holders of such certificates could become one caller.
            Some(ClientCertificate::Unnamed) => Err(CallerError::Unknown),
            None => Ok(None),
        },
        ScopeSource::ForwardAuth => Ok(verified.upstream.map(Credential::Upstream)),
        // Unlike every other entry, `jwt:CLAIM` must be present.
        ScopeSource::Jwt(name) => {
            let token = verified.token.as_ref().ok_or(CallerError::Unverified)?;
            let value = token.claim(name).ok_or(CallerError::Unverified)?;
            Ok(Some(Credential::VerifiedClaim { token, value }))
        }
        ScopeSource::Header(name) if name == header::COOKIE => {
            Ok(all_cookies(headers).and_then(Credential::from_text))
        }
        ScopeSource::Header(name) | ScopeSource::TrustedHeader(name) => {
            header_credential(source, name, headers)
        }
        ScopeSource::Cookie(name) => {
            let value = single_cookie(headers, name)?;
            // If it counted as absent, all users of one API key could become one caller.
            if value.is_some_and(is_chunk_count) {
                return Err(CallerError::SplitCookie);
            }
            Ok(value.map(Cow::Borrowed).and_then(Credential::from_text))
        }
        ScopeSource::Query(name) => {
            let value = single_parameter(headers, query, name)?;
            Ok(value.map(Cow::Owned).and_then(Credential::from_text))
        }
        ScopeSource::Body(field) => {
            let value = body.value(field).map(str::as_bytes);
            Ok(value.map(Cow::Borrowed).and_then(Credential::from_text))
        }
    }
}

fn header_credential<'a>(
    source: &ScopeSource,
    name: &HeaderName,
    headers: &'a HeaderMap,
) -> Result<Option<Credential<'a>>, CallerError> {
    // If `scope` lists `Signature` or `Signature-Input`, both headers are read as one credential,
    // whose key ID names the signer.
    if signed::is_message_signature_header(name)
        && let Some(signature) = Credential::from_message_signature(headers)
    {
        return Ok(Some(signature));
    }

    let Some(value) = trimmed_header(headers, name)? else {
        return Ok(None);
    };
    if source.is_authorization() && is_lone_scheme(value) {
        return Ok(None);
    }
    Ok(Credential::from_text(Cow::Borrowed(value)))
}

/// Detects `Bearer` or `Basic` with nothing after it, as sent by a client whose token is unset. Any
/// other single word may be an API key.
fn is_lone_scheme(value: &[u8]) -> bool {
    value.eq_ignore_ascii_case(b"bearer") || value.eq_ignore_ascii_case(b"basic")
}

/// Detects `chunks-N` and `chunks:N`, also if quoted or percent-encoded. ASP.NET gives this value
/// to a cookie that it has split into N others, so it is the same for many users.
fn is_chunk_count(cookie: &[u8]) -> bool {
    const PREFIXES: [&[u8]; 4] = [b"chunks-", b"chunks:", b"chunks%3A", b"chunks%3a"];

    let ([b'"', value @ .., b'"'] | value) = trim_ows(cookie);
    PREFIXES
        .iter()
        .filter_map(|prefix| value.strip_prefix(*prefix))
        .any(|count| !count.is_empty() && count.iter().all(u8::is_ascii_digit))
}

/// Returns the request's Bearer token, or `None` if `Authorization` is absent, has another scheme
/// or has no token.
///
/// # Errors
/// Fails if there is more than one `Authorization` header.
pub fn bearer_token(headers: &HeaderMap) -> Result<Option<&[u8]>, CallerError> {
    let Some(authorization) = trimmed_header(headers, &header::AUTHORIZATION)? else {
        return Ok(None);
    };

    match jwt::strip_bearer(authorization) {
        None | Some(b"") => Ok(None),
        Some(token) => Ok(Some(token)),
    }
}

fn trimmed_header<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a [u8]>, CallerError> {
    let value = single_header(headers, name).map_err(|_| CallerError::AmbiguousCredential)?;
    Ok(value.map(|value| trim_ows(value.as_bytes())))
}

/// Returns the decoded value of a query parameter, and fails if it is repeated. A value that is not
/// UTF-8 or is too long gets the same error.
fn single_parameter(
    headers: &HeaderMap,
    query: &str,
    name: &str,
) -> Result<Option<Vec<u8>>, CallerError> {
    let request = Message {
        headers,
        query,
        body: &[],
    };

    match FieldSource::Query(name.to_owned()).extract(&request) {
        Ok(value) => Ok(value.map(String::into_bytes)),
        Err(_) => Err(CallerError::AmbiguousCredential),
    }
}

/// Returns the value of a cookie, and fails if it is repeated in any `Cookie` header.
pub(super) fn single_cookie<'a>(
    headers: &'a HeaderMap,
    name: &str,
) -> Result<Option<&'a [u8]>, CallerError> {
    let values = cookies(headers)
        .filter(|cookie| cookie.name == name.as_bytes())
        .map(|cookie| cookie.value);
    at_most_one(values).map_err(|_| CallerError::RepeatedCookie)
}

/// Joins all `Cookie` headers into one value, because HTTP/2 clients may split them.
pub fn all_cookies(headers: &HeaderMap) -> Option<Cow<'_, [u8]>> {
    let mut lines = headers
        .get_all(header::COOKIE)
        .iter()
        .map(|line| trim_ows(line.as_bytes()));
    let first = lines.next()?;

    let mut joined = Cow::Borrowed(first);
    for line in lines {
        joined.to_mut().extend(b"; ".iter().chain(line));
    }
    Some(joined)
}
