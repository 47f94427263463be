//! Adds a request's body to its fingerprint.
//!
//! To *normalize* a body is to remove differences that do not change its meaning, such as the order
//! of JSON members. [`hash`] takes these steps:
//!
//! 1. If the body has the field that `replay.echo` names, the field's pointer is hashed. A client
//!    changes its value in each attempt, so the later steps leave that value out.
//! 2. With `fingerprint.body = "none"`, no byte of the body is hashed.
//! 3. Otherwise the normalized body is hashed, if there is one.
//! 4. Otherwise the raw bytes are hashed.
//!
//! Each form starts with its own tag, such as `json` or `raw`, so that two forms cannot collide.
//! The tags are frozen, because records store fingerprints. The tests of the parent module cover
//! this file.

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

/// How a body was added to a fingerprint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HashedAs {
    Ignored,
    Normalized,
    Raw,
}

/// The error for a body that has no normalized form. Nothing was added to the hash.
struct NotNormalized;

/// Adds the body of `request` to `digest`.
pub(super) fn hash(
    digest: &mut Digest,
    rules: &FingerprintRules,
    request: &Message<'_>,
    content_type: &ContentType<'_>,
) -> HashedAs {
    let echo = rules
        .echo
        .as_ref()
        .and_then(|pointer| Echo::find(pointer, request));
    if let Some(echo) = &echo {
        digest.part(b"echo");
        digest.part(echo.pointer().as_str().as_bytes());
    }

    if rules.body == BodyFormat::None {
        digest.part(b"none");
        return HashedAs::Ignored;
    }

    let normalized = match &echo {
        Some(echo) => hash_json_without_echo(digest, rules, request, echo),
        None => hash_normalized(digest, rules, request, content_type),
    };
    if normalized.is_ok() {
        return HashedAs::Normalized;
    }

    match &echo {
        Some(echo) => hash_raw_without_echo(digest, request.body, echo),
        None => hash_raw(digest, request.body, content_type),
    }
    HashedAs::Raw
}

/// Hashes the normalized body, in the format that `rules` select.
fn hash_normalized(
    digest: &mut Digest,
    rules: &FingerprintRules,
    request: &Message<'_>,
    content_type: &ContentType<'_>,
) -> Result<(), NotNormalized> {
    let Message { headers, body, .. } = *request;

    // A compressed body is not decoded, so it cannot be parsed.
    let must_stay_raw = rules.body == BodyFormat::Raw
        || has_content_encoding(headers)
        || is_too_large_to_normalize(rules, body);
    if must_stay_raw {
        return Err(NotNormalized);
    }

    match format_of(rules, headers, body) {
        BodyFormat::Json => hash_json(digest, body, &rules.ignore),
        BodyFormat::Xml => hash_xml(digest, request, &rules.ignore),
        BodyFormat::Form if content_type.may_be_form() => hash_form(digest, body, &rules.ignore),
        // Besides JSON, `Auto` recognizes only multipart.
        BodyFormat::Multipart | BodyFormat::Auto => hash_multipart(digest, body, content_type),
        BodyFormat::Form | BodyFormat::Raw | BodyFormat::None => Err(NotNormalized),
    }
}

/// Hashes the canonical form of a JSON body.
fn hash_json(digest: &mut Digest, body: &[u8], ignore: &[String]) -> Result<(), NotNormalized> {
    let canonical = json::canonical(body, ignore).ok_or(NotNormalized)?;

    digest.part(b"json").part(&canonical);
    Ok(())
}

/// Hashes the canonical form of a JSON body, with a placeholder instead of the value of `echo`.
fn hash_json_without_echo(
    digest: &mut Digest,
    rules: &FingerprintRules,
    request: &Message<'_>,
    echo: &Echo,
) -> Result<(), NotNormalized> {
    const PLACEHOLDER: &[u8] = b"0";

    let max_bytes = if rules.body == BodyFormat::Json {
        MAX_NORMALIZED_BYTES
    } else if may_detect_json(rules, request.headers) {
        MAX_DETECTED_JSON_BYTES
    } else {
        return Err(NotNormalized);
    };

    // Two attempts may have echoed values of different lengths. If the value counted towards the
    // limit, one attempt could be normalized and the other hashed raw, and their fingerprints would
    // differ. The placeholder therefore counts instead.
    let (before, after) = echo.split(request.body);
    if before.len() + PLACEHOLDER.len() + after.len() > max_bytes {
        return Err(NotNormalized);
    }

    let with_placeholder = [before, PLACEHOLDER, after].concat();
    hash_json(digest, &with_placeholder, &rules.ignore)
}

/// Hashes the text of an XML body outside the ignored elements and attributes.
fn hash_xml(
    digest: &mut Digest,
    request: &Message<'_>,
    ignore: &[String],
) -> Result<(), NotNormalized> {
    let body = request.typed_body().map_err(|_| NotNormalized)?;
    let kept = xml::without(&body, ignore).map_err(|_| NotNormalized)?;

    digest.part(b"xml").part(kept.as_bytes());
    Ok(())
}

/// Hashes the decoded and sorted fields of a URL-encoded form.
fn hash_form(digest: &mut Digest, body: &[u8], ignore: &[String]) -> Result<(), NotNormalized> {
    let pairs = form::pairs(body, ignore).ok_or(NotNormalized)?;

    digest.part(b"form").number(pairs.len());
    for pair in &pairs {
        digest.part(&pair.name).optional(pair.value.as_deref());
    }
    Ok(())
}

/// Hashes the parts of a multipart body without its boundary.
fn hash_multipart(
    digest: &mut Digest,
    body: &[u8],
    content_type: &ContentType<'_>,
) -> Result<(), NotNormalized> {
    let boundary = content_type.boundary().ok_or(NotNormalized)?;

    // The parts go into a copy, because a later one may turn out to be malformed.
    let mut with_parts = digest.clone();
    with_parts.part(b"multipart");

    // The number of parts is not known in advance. Each is therefore hashed as a present optional
    // value, and an absent one ends the list.
    let add_part = |part: &[u8]| {
        with_parts.optional(Some(part));
    };
    let envelope = multipart::split(body, boundary, add_part).ok_or(NotNormalized)?;
    with_parts.optional(None);

    // The preamble and the epilogue are the text before and after the parts.
    with_parts.optional(envelope.preamble);
    with_parts.part(envelope.epilogue);

    *digest = with_parts;
    Ok(())
}

/// Hashes the body byte for byte.
fn hash_raw(digest: &mut Digest, body: &[u8], content_type: &ContentType<'_>) {
    // The hash of `Content-Type` leaves a multipart boundary out. If the body contains the
    // boundary, it is hashed here, because it determines how these bytes are split into parts.
    let used_boundary = match content_type.boundary() {
        Some(boundary) if multipart::contains_delimiter(body, boundary) => Some(boundary),
        Some(_) | None => None,
    };

    digest.part(b"raw").optional(used_boundary).part(body);
}

/// Hashes the bytes of a JSON body before and after the value of `echo`.
fn hash_raw_without_echo(digest: &mut Digest, body: &[u8], echo: &Echo) {
    let (before, after) = echo.split(body);

    digest.part(b"raw").part(before).part(after);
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
