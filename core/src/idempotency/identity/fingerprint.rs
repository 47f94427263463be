//! Request fingerprints, which detect a key that is reused for a different request.
//!
//! Equal fingerprints must mean equivalent requests. If a body cannot be parsed or its content type
//! is ambiguous, the raw bytes are compared. At worst that rejects an unusual retry with 422,
//! whereas a false match would replay the response to a different request.
//!
//! To *normalize* a body is to remove differences that do not change its meaning, such as the order
//! of JSON members.

mod body;
mod content_type;
mod form;
mod json;
mod omitted;
pub(crate) mod xml;

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, Method, header};

use self::body::HashedAs;
pub(crate) use self::body::{MAX_DETECTED_JSON_BYTES, may_detect_json};
pub(super) use self::content_type::ContentType;
pub use self::{
    body::{Oversize, format_of, oversize},
    content_type::has_json_type,
};
use super::{
    digest::Digest,
    header_names::{overrides_method, selects_operation},
    keyring::HashKey,
};
use crate::idempotency::{
    RequestHead,
    message::{
        FieldSource, Fields, Message,
        request::{normalize_authority, trim_ows},
    },
    policy::{BodyFormat, FingerprintRules},
};

/// A SHA-256 hash of the parts of a request that must be the same in every retry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, derive_more::Debug)]
#[debug("Fingerprint(…)")]
pub struct Fingerprint(pub [u8; 32]);

impl Fingerprint {
    /// Computes the fingerprint of a complete request.
    ///
    /// The hash covers, in order:
    ///
    /// 1. The method, and the headers that [select the operation](selects_operation).
    /// 2. The lowercase authority, without `:80`, `:443` or an empty port, which a load balancer
    ///    may add.
    /// 3. The path and query as forwarded, except for a trailing slash, which frameworks add or
    ///    remove by redirecting.
    /// 4. `Content-Type` without a multipart boundary, and `Content-Encoding`.
    /// 5. The headers in `rules.headers`, sorted by name.
    /// 6. The body, without the values of `rules.echo` and `rules.credentials`, which may differ in
    ///    a retry.
    ///
    /// All values of a header are included, with surrounding whitespace trimmed. An absent header
    /// differs from an empty one.
    ///
    /// The body is normalized according to `rules.body`. Its raw bytes are hashed instead if it:
    ///
    /// - has a content encoding other than `identity`;
    /// - has a syntax error, a repeated JSON member, or a repeated XML element that `rules.ignore`
    ///   names;
    /// - is expected to be a form, but has another content type or over 10,000 fields;
    /// - is JSON, XML or a form of over 1 MiB, or JSON of over 64 KiB if `rules.body` is `Auto`.
    pub fn compute(rules: &FingerprintRules, head: &RequestHead<'_>, body: &[u8]) -> Self {
        let needed = Self::fields_and_credentials(rules, body);
        let fields = Fields::read(&Message::request(head, body), &needed);
        Self::from_fields(rules, head, &fields)
    }

    /// Computes the fingerprint and reads the `needed` fields, in one pass over a JSON body where
    /// that is possible. `needed` must include [`Self::fields`] and `rules.credentials`.
    pub(crate) fn compute_and_read<'a>(
        rules: &FingerprintRules,
        head: &RequestHead<'a>,
        body: &'a [u8],
        needed: Vec<Cow<'a, FieldSource>>,
    ) -> (Self, Fields<'a>) {
        let message = Message::request(head, body);

        // The fields must come first if the hash omits some, or reuses their decoded XML.
        if rules.body == BodyFormat::Xml || !Self::fields_and_credentials(rules, body).is_empty() {
            let fields = Fields::read(&message, needed);
            return (Self::from_fields(rules, head, &fields), fields);
        }

        let hashed = hash_request(rules, head, &Fields::read(&message, None::<&FieldSource>));
        let outline = match hashed.body {
            HashedAs::Normalized(outline) => outline,
            HashedAs::Ignored | HashedAs::Raw => None,
        };
        let fields = Fields::read_with_outline(&message, needed, outline.as_ref());
        (hashed.fingerprint, fields)
    }

    /// Returns the fields that must be located before `body` is hashed under `rules`, apart from
    /// `rules.credentials`, which a route reads for its caller.
    pub(crate) fn fields(rules: &FingerprintRules, body: &[u8]) -> Vec<FieldSource> {
        let mut fields = Vec::from_iter(rules.echo.clone().map(FieldSource::Json));
        if rules.body == BodyFormat::Xml && oversize(rules, body).is_none() {
            fields.extend(xml::ignored_fields(&rules.ignore));
        }
        fields
    }

    fn fields_and_credentials(rules: &FingerprintRules, body: &[u8]) -> Vec<FieldSource> {
        let mut fields = Self::fields(rules, body);
        fields.extend(rules.credentials.iter().map(|field| field.source().clone()));
        fields
    }

    /// Like [`compute`](Self::compute), for a request in which its route's fields have been read.
    pub fn from_fields(
        rules: &FingerprintRules,
        head: &RequestHead<'_>,
        fields: &Fields<'_>,
    ) -> Self {
        hash_request(rules, head, fields).fingerprint
    }

    /// Like [`compute`](Self::compute), but returns `None` if a non-empty body is not in the format
    /// that `rules.body` names, or cannot be normalized. An equivalent request could then have
    /// another fingerprint. The key source `request-hash` uses the fingerprint as the key, so such
    /// a retry would execute again.
    pub(crate) fn compute_normalized(
        rules: &FingerprintRules,
        head: &RequestHead<'_>,
        fields: &Fields<'_>,
    ) -> Option<Self> {
        let hashed = hash_request(rules, head, fields);

        let must_be_normalized = rules.body.names_a_format() && !fields.message.body.is_empty();
        if must_be_normalized && matches!(hashed.body, HashedAs::Raw) {
            return None;
        }
        Some(hashed.fingerprint)
    }

    /// Returns the HMAC of this fingerprint, or the fingerprint unchanged if `store.hash_key` is
    /// not set.
    #[must_use]
    pub fn keyed(self, hmac_key: &HashKey) -> Self {
        Self(hmac_key.apply("oncegate/fingerprint/keyed/v1", self.0))
    }
}

/// Separates fingerprints from other hashes. Frozen: see `docs/upgrading.md`.
const DOMAIN: &str = "oncegate/fingerprint/v1";

struct HashedRequest<'a> {
    fingerprint: Fingerprint,
    body: HashedAs<'a>,
}

fn hash_request<'a>(
    rules: &FingerprintRules,
    head: &RequestHead<'_>,
    fields: &Fields<'a>,
) -> HashedRequest<'a> {
    let headers = head.headers;
    let mut digest = Digest::new(DOMAIN);

    let selectors = headers
        .keys()
        .filter(|name| selects_operation(name.as_str()));
    digest.part(head.method.as_str().as_bytes());
    hash_headers(&mut digest, headers, selectors);

    let (path, query) = head.compared_target();
    digest.part(normalize_authority(head.authority).as_bytes());
    digest.part(path).optional(query);

    let content_type = ContentType::from_headers(headers);
    content_type.hash_into(&mut digest);
    hash_values(&mut digest, headers, &header::CONTENT_ENCODING);
    hash_headers(&mut digest, headers, rules.headers.iter());

    let hashed_as = body::hash(&mut digest, rules, fields, &content_type);

    HashedRequest {
        fingerprint: Fingerprint(digest.finish()),
        body: hashed_as,
    }
}

pub(super) fn hash_values(digest: &mut Digest, headers: &HeaderMap, name: &HeaderName) {
    let values = headers.get_all(name);

    digest.number(values.iter().count());
    for value in values {
        digest.part(trim_ows(value.as_bytes()));
    }
}

fn hash_headers<'a>(
    digest: &mut Digest,
    headers: &HeaderMap,
    names: impl Iterator<Item = &'a HeaderName>,
) {
    let mut names: Vec<&HeaderName> = names.collect();
    names.sort_unstable_by_key(|name| name.as_str());
    names.dedup();

    digest.number(names.len());
    for name in names {
        digest.part(name.as_str().as_bytes());
        hash_values(digest, headers, name);
    }
}

pub(crate) fn is_multipart(headers: &HeaderMap) -> bool {
    ContentType::from_headers(headers).boundary().is_some()
}

/// Returns the valid methods in all method override headers, in uppercase.
///
/// Every list element is included, because some frameworks use the first and others the last.
pub(crate) fn overriding_methods(headers: &HeaderMap) -> impl Iterator<Item = Method> + '_ {
    headers
        .keys()
        .filter(|name| overrides_method(name.as_str()))
        .flat_map(|name| headers.get_all(name))
        .flat_map(|value| value.as_bytes().split(|&byte| byte == b','))
        .map(|element| element.trim_ascii().to_ascii_uppercase())
        .filter_map(|name| Method::from_bytes(&name).ok())
}

#[cfg(test)]
mod tests;
