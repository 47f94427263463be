//! Adds a request's body to its fingerprint.
//!
//! To *normalize* a body is to remove differences that do not change its meaning, such as the order
//! of JSON members. Each `try_hash_` function adds a normalized body to the hash and returns
//! `true`, or adds nothing and returns `false` if the body is malformed.

use http::HeaderMap;

use super::{
    content_type::{ContentType, has_json_type},
    form, json,
};
use crate::idempotency::{
    identity::{digest::Digest, echo::Echo},
    message::{Message, multipart, request::has_content_encoding, xml},
    policy::{BodyFormat, FingerprintRules},
};

/// The largest JSON, XML or form body that is normalized, in bytes.
const MAX_NORMALIZED_BYTES: usize = 1 << 20;
/// The most fields in a form that is normalized.
const MAX_FORM_FIELDS: usize = 10_000;
/// The largest JSON body that `fingerprint.body = "auto"` normalizes, in bytes.
pub(crate) const MAX_DETECTED_JSON_BYTES: usize = 64 << 10;

/// Hashes the body, tagged with its format so that raw bytes cannot collide with a normalized body.
/// Returns `false` if it hashed the raw bytes.
pub(super) fn hash_body(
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
pub(super) fn hash_body_without(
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
