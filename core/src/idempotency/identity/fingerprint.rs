//! Request fingerprints, which detect a key that is reused for a different request.
//!
//! Equal fingerprints must mean equivalent requests. If a body cannot be parsed or its content type
//! is ambiguous, the raw bytes are compared. At worst that rejects an unusual retry with 422,
//! whereas a false match would replay the response to a different request.
//!
//! To *normalize* a body is to remove differences that do not change its meaning, such as the order
//! of JSON members. Each `try_hash_` function adds a normalized body to the hash and returns
//! `true`, or adds nothing and returns `false` if the body is malformed.

mod content_type;
mod form;
mod json;

use http::{HeaderMap, HeaderName, Method, header};

use self::content_type::ContentType;
pub use self::content_type::has_json_type;
use super::{digest::Digest, echo::Echo, keyring::HashKey};
use crate::idempotency::{
    RequestHead,
    message::{
        Message, multipart,
        request::{has_content_encoding, is_same_name, normalize_authority, trim_ows},
        xml,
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
    /// 6. The body, without the value of the field in `rules.echo`.
    ///
    /// All values of a header are included, with surrounding whitespace trimmed. An absent header
    /// differs from an empty one.
    ///
    /// The body is normalized according to `rules.body`. Its raw bytes are hashed instead if it:
    ///
    /// - has a content encoding other than `identity`;
    /// - has a syntax error, a duplicate JSON member or a repeated ignored XML element;
    /// - is expected to be a form, but has another content type or over 10,000 fields;
    /// - is JSON, XML or a form of over 1 MiB, or JSON of over 64 KiB with `auto`.
    pub fn compute(rules: &FingerprintRules, head: &RequestHead<'_>, body: &[u8]) -> Self {
        hash_request(rules, head, body).fingerprint
    }

    /// Like [`compute`](Self::compute), but returns `None` if a non-empty body is not in the format
    /// that `rules.body` names, or cannot be normalized. An equivalent request could then have
    /// another fingerprint. `request-hash` uses the fingerprint as the key, so such a retry would
    /// execute again.
    pub(crate) fn compute_normalized(
        rules: &FingerprintRules,
        head: &RequestHead<'_>,
        body: &[u8],
    ) -> Option<Self> {
        let hashed = hash_request(rules, head, body);

        let must_be_normalized = rules.body.names_a_format() && !body.is_empty();
        if must_be_normalized && !hashed.is_normalized {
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

/// This and all other literals that are hashed in this module are frozen, because records store
/// fingerprints.
const DOMAIN: &str = "oncegate/fingerprint/v1";

/// The largest JSON, XML or form body that is normalized, in bytes.
const MAX_NORMALIZED_BYTES: usize = 1 << 20;
/// The most fields in a form that is normalized.
const MAX_FORM_FIELDS: usize = 10_000;
/// The largest JSON body that `fingerprint.body = "auto"` normalizes, in bytes.
pub(crate) const MAX_DETECTED_JSON_BYTES: usize = 64 << 10;

/// Headers that some frameworks use in place of the request method.
static METHOD_OVERRIDES: [HeaderName; 3] = [
    HeaderName::from_static("x-http-method-override"),
    HeaderName::from_static("x-http-method"),
    HeaderName::from_static("x-method-override"),
];

/// Headers that name one of several operations at the same URL: those of Next.js Server Actions,
/// SOAP 1.1 (§6.1.1) and AWS's JSON protocols.
const OPERATION_HEADERS: [&str; 3] = ["next-action", "soapaction", "x-amz-target"];

/// Returns whether the lowercase header `name` is a method override or names the operation,
/// treating underscores as hyphens. Such a header is part of every fingerprint.
pub fn selects_operation(name: &str) -> bool {
    let names_operation = OPERATION_HEADERS
        .iter()
        .any(|canonical| is_same_name(canonical, name));

    names_operation || is_method_override(name)
}

/// Returns whether the lowercase header `name` is a method override, treating underscores as
/// hyphens.
fn is_method_override(name: &str) -> bool {
    METHOD_OVERRIDES
        .iter()
        .any(|canonical| is_same_name(canonical.as_str(), name))
}

/// Returns the valid methods in all method override headers, in uppercase.
///
/// Every list element is included, because some frameworks use the first and others the last.
pub(crate) fn overriding_methods(headers: &HeaderMap) -> impl Iterator<Item = Method> + '_ {
    headers
        .iter()
        .filter(|(name, _)| is_method_override(name.as_str()))
        .flat_map(|(_, value)| value.as_bytes().split(|&byte| byte == b','))
        .map(|element| element.trim_ascii().to_ascii_uppercase())
        .filter_map(|name| Method::from_bytes(&name).ok())
}

/// The result of [`hash_request`].
struct HashedRequest {
    fingerprint: Fingerprint,
    /// Whether the body was normalized or ignored, as opposed to hashed byte for byte.
    is_normalized: bool,
}

/// Hashes the parts of a request that [`Fingerprint::compute`] lists.
fn hash_request(rules: &FingerprintRules, head: &RequestHead<'_>, body: &[u8]) -> HashedRequest {
    let headers = head.headers;
    let mut digest = Digest::new(DOMAIN);

    let selectors = headers
        .keys()
        .filter(|name| selects_operation(name.as_str()));
    digest.part(head.method.as_str().as_bytes());
    hash_headers(&mut digest, headers, selectors);

    digest.part(normalize_authority(head.authority).as_bytes());
    hash_target(&mut digest, head.target);

    let content_type = ContentType::from_headers(headers);
    content_type.hash_into(&mut digest);
    hash_values(&mut digest, headers, &header::CONTENT_ENCODING);
    hash_headers(&mut digest, headers, rules.headers.iter());

    let request = Message::request(head, body);

    // `replay.echo` names a JSON field, such as the `id` of JSON-RPC, that a client changes in each
    // attempt. `Echo::find` locates its value, so that the hash can leave it out.
    let echo = rules
        .echo
        .as_ref()
        .and_then(|pointer| Echo::find(pointer, &request));
    let is_normalized = match echo {
        Some(echo) => hash_body_without(&echo, &mut digest, rules, headers, body),
        None => hash_body(&mut digest, rules, headers, &content_type, body),
    };

    HashedRequest {
        fingerprint: Fingerprint(digest.finish()),
        is_normalized,
    }
}

/// Hashes the path without a trailing slash, and the query.
fn hash_target(digest: &mut Digest, target: &str) {
    let (path, query) = match target.split_once('?') {
        Some((path, query)) => (path, Some(query.as_bytes())),
        None => (target, None),
    };

    // The root path keeps its only slash.
    let trimmed_path = match path.strip_suffix('/') {
        Some("") | None => path,
        Some(without_slash) => without_slash,
    };

    digest.part(trimmed_path.as_bytes()).optional(query);
}

/// Hashes every value of the header `name`, in order.
fn hash_values(digest: &mut Digest, headers: &HeaderMap, name: &HeaderName) {
    let values = headers.get_all(name);

    digest.number(values.iter().count());
    for value in values {
        digest.part(trim_ows(value.as_bytes()));
    }
}

/// Hashes the headers in `names`, independently of their order.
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

/// Hashes the body, tagged with its format so that raw bytes cannot collide with a normalized body.
/// Returns `false` if it hashed the raw bytes.
fn hash_body(
    digest: &mut Digest,
    rules: &FingerprintRules,
    headers: &HeaderMap,
    content_type: &ContentType<'_>,
    body: &[u8],
) -> bool {
    // Compressed bodies are not decoded, so they cannot be parsed.
    let can_parse = || !has_content_encoding(headers) && !is_too_large_to_normalize(rules, body);

    // `format_of` has already turned `Auto` into `Json` if the body is detected as JSON. The only
    // other format that `Auto` recognizes is multipart, so the two share an arm.
    let is_normalized = match format_of(rules, headers, body) {
        BodyFormat::None => {
            digest.part(b"none");
            true
        }
        BodyFormat::Json if can_parse() => try_hash_json(digest, body, &rules.ignore),
        BodyFormat::Xml if can_parse() => try_hash_xml(digest, headers, body, &rules.ignore),
        BodyFormat::Form if can_parse() && content_type.may_be_form() => {
            try_hash_form(digest, body, &rules.ignore)
        }
        BodyFormat::Auto | BodyFormat::Multipart if can_parse() => {
            try_hash_multipart(digest, content_type, body)
        }
        BodyFormat::Raw
        | BodyFormat::Json
        | BodyFormat::Xml
        | BodyFormat::Form
        | BodyFormat::Auto
        | BodyFormat::Multipart => false,
    };

    if !is_normalized {
        hash_raw(digest, content_type, body);
    }
    is_normalized
}

/// Hashes the canonical form of a JSON body.
fn try_hash_json(digest: &mut Digest, body: &[u8], ignore: &[String]) -> bool {
    let Some(canonical) = json::canonical(body, ignore) else {
        return false;
    };

    digest.part(b"json").part(&canonical);
    true
}

/// Hashes the text of an XML body outside the ignored elements and attributes.
fn try_hash_xml(digest: &mut Digest, headers: &HeaderMap, body: &[u8], ignore: &[String]) -> bool {
    let message = Message {
        headers,
        query: "",
        body,
    };

    // `xml::without` returns the document's text without the nodes in `ignore`. `read_body`
    // supplies the charset, and returns `None` for an empty body.
    let Ok(Some(kept)) = message.read_body(|body| xml::without(body, ignore).map(Some)) else {
        return false;
    };

    digest.part(b"xml").part(kept.as_bytes());
    true
}

/// Hashes the decoded and sorted fields of a URL-encoded form.
fn try_hash_form(digest: &mut Digest, body: &[u8], ignore: &[String]) -> bool {
    let Some(pairs) = form::pairs(body, ignore) else {
        return false;
    };

    digest.part(b"form").number(pairs.len());
    for pair in &pairs {
        digest.part(&pair.name).optional(pair.value.as_deref());
    }
    true
}

/// Hashes the parts of a multipart body without its boundary.
fn try_hash_multipart(digest: &mut Digest, content_type: &ContentType<'_>, body: &[u8]) -> bool {
    let Some(boundary) = content_type.boundary() else {
        return false;
    };

    // The parts go into a copy, because a later one may turn out to be malformed.
    let mut with_parts = digest.clone();
    with_parts.part(b"multipart");

    // The number of parts is not known in advance. Each is therefore hashed as a present optional
    // value, and an absent one ends the list.
    let add_part = |part: &[u8]| {
        with_parts.optional(Some(part));
    };
    let Some(envelope) = multipart::split(body, boundary, add_part) else {
        return false;
    };

    // This ends the list of parts. The preamble and epilogue are the text before and after them.
    with_parts.optional(None);
    with_parts.optional(envelope.preamble);
    with_parts.part(envelope.epilogue);

    *digest = with_parts;
    true
}

/// Hashes the body byte for byte.
fn hash_raw(digest: &mut Digest, content_type: &ContentType<'_>, body: &[u8]) {
    // The hash of `Content-Type` leaves a multipart boundary out. If the body contains the
    // boundary, it is hashed here, because it determines how these bytes are split into parts.
    let used_boundary = match content_type.boundary() {
        Some(boundary) if multipart::contains_delimiter(body, boundary) => Some(boundary),
        Some(_) | None => None,
    };

    digest.part(b"raw").optional(used_boundary).part(body);
}

/// Like [`hash_body`], for a JSON body in which `echo` was found. The hash covers the presence of
/// that field, but not its value.
fn hash_body_without(
    echo: &Echo,
    digest: &mut Digest,
    rules: &FingerprintRules,
    headers: &HeaderMap,
    body: &[u8],
) -> bool {
    digest.part(b"echo");
    digest.part(echo.pointer().as_str().as_bytes());

    // This is the size up to which the body is normalized as JSON, or `None` if it never is.
    let max_normalized_bytes = match rules.body {
        BodyFormat::None => {
            digest.part(b"none");
            return true;
        }
        BodyFormat::Json => Some(MAX_NORMALIZED_BYTES),
        BodyFormat::Auto if may_detect_json(rules, headers) => Some(MAX_DETECTED_JSON_BYTES),
        BodyFormat::Auto
        | BodyFormat::Raw
        | BodyFormat::Xml
        | BodyFormat::Form
        | BodyFormat::Multipart => None,
    };

    // Two attempts may have echoed values of different lengths. If the value counted towards the
    // size limit, one attempt could be normalized and the other hashed raw, and their fingerprints
    // would differ. The value is therefore replaced with `0`, and the comparison with `<` leaves
    // room for that one byte.
    let (before, after) = echo.split(body);
    let length = before.len() + after.len();
    if max_normalized_bytes.is_some_and(|limit| length < limit) {
        let with_fixed_value = [before, b"0", after].concat();
        let is_normalized = try_hash_json(digest, &with_fixed_value, &rules.ignore);
        if is_normalized {
            return true;
        }
    }

    digest.part(b"raw").part(before).part(after);
    false
}

/// Returns the format in which `body` is compared: `Json` if `Auto` detects that, and otherwise the
/// configured one.
pub fn format_of(rules: &FingerprintRules, headers: &HeaderMap, body: &[u8]) -> BodyFormat {
    if body.len() > MAX_DETECTED_JSON_BYTES || !may_detect_json(rules, headers) {
        return rules.body;
    }

    // Only objects and arrays are detected, because a lone JSON string can also be read as a form.
    // For example, `"&op=pay&"` and `"&op=\u0070ay&"` are equal as JSON, but have different values
    // in the form field `op`. A route or a probe may depend on that field, so the two bodies must
    // not get the same fingerprint.
    let is_container = matches!(body.trim_ascii_start(), [b'{' | b'[', ..]);
    if is_container {
        BodyFormat::Json
    } else {
        rules.body
    }
}

/// Returns whether `fingerprint.body = "auto"` compares a request with these headers as JSON,
/// provided that its body is small enough.
pub(crate) fn may_detect_json(rules: &FingerprintRules, headers: &HeaderMap) -> bool {
    rules.body == BodyFormat::Auto && rules.detects_json && has_json_type(headers)
}

/// Returns whether `rules` select `json`, `xml` or `form`, but `body` is compared raw because of
/// its size. The size is limited because sorting members or fields takes many times the memory of
/// the body, and `limits.body_memory` does not count that memory.
fn is_too_large_to_normalize(rules: &FingerprintRules, body: &[u8]) -> bool {
    match rules.body {
        BodyFormat::Json | BodyFormat::Xml => body.len() > MAX_NORMALIZED_BYTES,
        BodyFormat::Form => {
            let count_fields = || memchr::memchr_iter(b'&', body).count() + 1;
            body.len() > MAX_NORMALIZED_BYTES || count_fields() > MAX_FORM_FIELDS
        }
        BodyFormat::Auto | BodyFormat::Raw | BodyFormat::Multipart | BodyFormat::None => false,
    }
}

/// Returns whether the request has a multipart content type with a valid boundary.
pub(crate) fn is_multipart(headers: &HeaderMap) -> bool {
    ContentType::from_headers(headers).boundary().is_some()
}

#[cfg(test)]
mod tests;
