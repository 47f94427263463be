//! Request fingerprints, which detect a key that is reused for a different request.
//!
//! Equal fingerprints must mean equivalent requests. If a body cannot be parsed or its content type
//! is ambiguous, the raw bytes are compared. At worst that rejects an unusual retry with 422,
//! whereas a false match would replay the response to a different request.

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
    /// The body is normalized according to `rules.body`. It is hashed raw instead if it has a
    /// content encoding other than `identity`, a syntax error, a duplicate JSON member, a repeated
    /// ignored XML element or, for `form`, a different content type, and if it is JSON, XML or a
    /// form of over 1 MiB, or has over 10,000 form fields. `auto` normalizes JSON up to 64 KiB.
    pub fn compute(rules: &FingerprintRules, head: &RequestHead<'_>, body: &[u8]) -> Self {
        Self::hash(rules, head, body).0
    }

    /// Like [`compute`](Self::compute), but returns `None` if a non-empty body is not in the format
    /// that `rules.body` names, or cannot be normalized. An equivalent request could then have
    /// another fingerprint.
    pub fn compute_normalized(
        rules: &FingerprintRules,
        head: &RequestHead<'_>,
        body: &[u8],
    ) -> Option<Self> {
        let (fingerprint, is_normalized) = Self::hash(rules, head, body);
        (is_normalized || body.is_empty() || !rules.body.names_a_format()).then_some(fingerprint)
    }

    /// Returns the fingerprint, and whether the body was normalized.
    fn hash(rules: &FingerprintRules, head: &RequestHead<'_>, body: &[u8]) -> (Self, bool) {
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
        let echo = rules.echo.as_ref();
        let is_normalized = match echo.and_then(|pointer| Echo::find(pointer, &request)) {
            Some(echo) => hash_body_without(&echo, &mut digest, rules, headers, body),
            None => hash_body(&mut digest, rules, headers, &content_type, body),
        };

        (Self(digest.finish()), is_normalized)
    }

    /// Returns the HMAC of this fingerprint, or the fingerprint unchanged if there is no key.
    #[must_use]
    pub fn keyed(self, hmac_key: &HashKey) -> Self {
        Self(hmac_key.apply("oncegate/fingerprint/keyed/v1", self.0))
    }
}

const DOMAIN: &str = "oncegate/fingerprint/v1";

/// The largest JSON, XML or form body that is normalized, in bytes.
const MAX_NORMALIZED_BYTES: usize = 1 << 20;
/// The largest JSON body that `fingerprint.body = "auto"` normalizes, in bytes.
pub const MAX_DETECTED_JSON_BYTES: usize = 64 << 10;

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
pub fn overriding_methods(headers: &HeaderMap) -> impl Iterator<Item = Method> + '_ {
    headers
        .iter()
        .filter(|(name, _)| is_method_override(name.as_str()))
        .flat_map(|(_, value)| value.as_bytes().split(|&byte| byte == b','))
        .filter_map(|member| Method::from_bytes(&member.trim_ascii().to_ascii_uppercase()).ok())
}

/// Hashes the path without a trailing slash, and the query.
fn hash_target(digest: &mut Digest, target: &str) {
    let (path, query) = match target.split_once('?') {
        Some((path, query)) => (path, Some(query.as_bytes())),
        None => (target, None),
    };
    let path = path
        .strip_suffix('/')
        .filter(|path| !path.is_empty())
        .unwrap_or(path);

    digest.part(path.as_bytes()).optional(query);
}

fn hash_values(digest: &mut Digest, headers: &HeaderMap, name: &HeaderName) {
    let values = headers.get_all(name);
    digest.number(values.iter().count());
    for line in values {
        digest.part(trim_ows(line.as_bytes()));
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
        hash_values(digest.part(name.as_str().as_bytes()), headers, name);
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
    // An arm that does not return falls back to the raw bytes.
    match format_of(rules, headers, body) {
        BodyFormat::None => {
            digest.part(b"none");
            return true;
        }
        BodyFormat::Raw => {}
        // Compressed bodies are not decoded, so they cannot be parsed.
        BodyFormat::Auto
        | BodyFormat::Json
        | BodyFormat::Xml
        | BodyFormat::Form
        | BodyFormat::Multipart
            if has_content_encoding(headers) => {}
        BodyFormat::Json | BodyFormat::Xml | BodyFormat::Form
            if is_too_large_to_normalize(rules, body) => {}
        BodyFormat::Json => {
            if let Some(canonical) = json::canonical(body, &rules.ignore) {
                digest.part(b"json").part(&canonical);
                return true;
            }
        }
        BodyFormat::Xml => {
            let message = Message {
                headers,
                query: "",
                body,
            };
            if let Ok(Some(kept)) =
                message.read_body(|body| xml::without(body, &rules.ignore).map(Some))
            {
                digest.part(b"xml").part(kept.as_bytes());
                return true;
            }
        }
        BodyFormat::Form if !content_type.may_be_form() => {}
        BodyFormat::Form => {
            if let Some(pairs) = form::pairs(body, &rules.ignore) {
                digest.part(b"form").number(pairs.len());
                for pair in &pairs {
                    digest.part(&pair.name).optional(pair.value.as_deref());
                }
                return true;
            }
        }
        BodyFormat::Auto | BodyFormat::Multipart => {
            if let Some(with_parts) = content_type
                .boundary()
                .and_then(|boundary| hash_parts(digest, body, boundary))
            {
                *digest = with_parts;
                return true;
            }
        }
    }

    // Hash the multipart boundary too if it occurs in the body, because it determines how the body
    // is split.
    let boundary = content_type
        .boundary()
        .filter(|boundary| multipart::contains_delimiter(body, boundary));
    digest.part(b"raw").optional(boundary).part(body);
    false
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

    let max_normalized_bytes = match rules.body {
        BodyFormat::None => {
            digest.part(b"none");
            return true;
        }
        BodyFormat::Json => Some(MAX_NORMALIZED_BYTES),
        BodyFormat::Auto => may_detect_json(rules, headers).then_some(MAX_DETECTED_JSON_BYTES),
        BodyFormat::Raw | BodyFormat::Xml | BodyFormat::Form | BodyFormat::Multipart => None,
    };

    // The value does not count towards the limit, so a longer one cannot move a retry beyond it.
    let (before, after) = echo.split(body);
    let length = before.len() + after.len();
    if max_normalized_bytes.is_some_and(|limit| length < limit) {
        let with_fixed_value = [before, b"0", after].concat();
        if let Some(canonical) = json::canonical(&with_fixed_value, &rules.ignore) {
            digest.part(b"json").part(&canonical);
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

    // A lone string such as `"&op=pay&"` can be read as a form too. Its escapes would change a
    // `form:` field, on which the route or a probe may depend.
    let is_container = matches!(body.trim_ascii_start(), [b'{' | b'[', ..]);
    if is_container {
        BodyFormat::Json
    } else {
        rules.body
    }
}

/// Returns whether `fingerprint.body = "auto"` compares a request with these headers as JSON,
/// provided that its body is small enough.
pub fn may_detect_json(rules: &FingerprintRules, headers: &HeaderMap) -> bool {
    rules.body == BodyFormat::Auto && rules.detects_json && has_json_type(headers)
}

/// Returns a copy of `digest` that also covers the multipart `body` without its boundary, or `None`
/// if it is malformed.
fn hash_parts(digest: &Digest, body: &[u8], boundary: &[u8]) -> Option<Digest> {
    let mut digest = digest.clone();
    digest.part(b"multipart");
    let envelope = multipart::split(body, boundary, |part| {
        digest.optional(Some(part));
    })?;
    // The number of parts is not known in advance, so an absent one ends the list.
    digest
        .optional(None)
        .optional(envelope.preamble)
        .part(envelope.epilogue);
    Some(digest)
}

/// Returns whether `rules` select `json`, `xml` or `form`, but `body` is compared raw because of
/// its size. Sorting members or fields takes many times the memory of the body, outside
/// `limits.body_memory`.
fn is_too_large_to_normalize(rules: &FingerprintRules, body: &[u8]) -> bool {
    const MAX_FORM_FIELDS: usize = 10_000;

    match rules.body {
        BodyFormat::Json | BodyFormat::Xml => body.len() > MAX_NORMALIZED_BYTES,
        BodyFormat::Form => {
            body.len() > MAX_NORMALIZED_BYTES
                || memchr::memchr_iter(b'&', body).count() >= MAX_FORM_FIELDS
        }
        BodyFormat::Auto | BodyFormat::Raw | BodyFormat::Multipart | BodyFormat::None => false,
    }
}

/// Returns whether the request has a multipart content type with a valid boundary.
pub fn is_multipart(headers: &HeaderMap) -> bool {
    ContentType::from_headers(headers).boundary().is_some()
}

#[cfg(test)]
mod tests;
