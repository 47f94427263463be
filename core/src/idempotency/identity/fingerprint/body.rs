//! Adds a request's body to its fingerprint.
//!
//! A label such as `json` or `raw` is hashed before the body, so that bodies in different formats
//! cannot collide.

use std::{borrow::Cow, ops::Range};

use http::HeaderMap;

use super::{
    content_type::{ContentType, has_json_type},
    form, json,
    omitted::Omitted,
    xml,
};
use crate::idempotency::{
    identity::digest::Digest,
    message::{
        FieldFormat, Fields, Message, Outline, fields::position_in, multipart,
        request::has_content_encoding,
    },
    policy::{BodyFormat, FingerprintRules},
};

/// Frozen: see `docs/upgrading.md`.
const MAX_NORMALIZED_BYTES: usize = 1 << 20;
/// Frozen: see `docs/upgrading.md`.
const MAX_FORM_FIELDS: usize = 10_000;
/// Frozen: see `docs/upgrading.md`.
pub(crate) const MAX_DETECTED_JSON_BYTES: usize = 64 << 10;

pub(super) enum HashedAs<'a> {
    Ignored,
    /// It has an outline if the body was parsed as JSON, with no value omitted.
    Normalized(Option<Outline<'a>>),
    Raw,
}

/// The error for a body that cannot be normalized. Nothing was added to the hash.
struct NotNormalized;

pub(super) fn hash<'a>(
    digest: &mut Digest,
    rules: &FingerprintRules,
    fields: &Fields<'a>,
    content_type: &ContentType<'_>,
) -> HashedAs<'a> {
    let omitted = Omitted::find(rules, fields);
    for label in &omitted.labels {
        digest.part(label.as_bytes());
    }

    if rules.body == BodyFormat::None {
        digest.part(b"none");
        return HashedAs::Ignored;
    }

    if let Ok(outline) = hash_normalized(digest, rules, fields, content_type, &omitted) {
        return HashedAs::Normalized(outline);
    }

    hash_raw(digest, fields, content_type, &omitted);
    HashedAs::Raw
}

fn hash_normalized<'a>(
    digest: &mut Digest,
    rules: &FingerprintRules,
    fields: &Fields<'a>,
    content_type: &ContentType<'_>,
    omitted: &Omitted<'_>,
) -> Result<Option<Outline<'a>>, NotNormalized> {
    let Message { headers, body, .. } = fields.message;

    // A compressed body is not decoded, so it cannot be parsed.
    if rules.body == BodyFormat::Raw || has_content_encoding(headers) {
        return Err(NotNormalized);
    }

    // Omitted values show which format the body has, so it need not be detected.
    let format = match omitted.format {
        None => format_of(rules, headers, body),
        Some(FieldFormat::Json) if may_detect_json(rules, headers) => BodyFormat::Json,
        Some(FieldFormat::Json | FieldFormat::Xml | FieldFormat::Form) => rules.body,
    };
    let reduced = |limit| omitted.with_placeholders(body, limit).ok_or(NotNormalized);

    match (format, omitted.format) {
        (BodyFormat::Json, None | Some(FieldFormat::Json)) => {
            let limit = if rules.body == BodyFormat::Auto {
                MAX_DETECTED_JSON_BYTES
            } else {
                MAX_NORMALIZED_BYTES
            };
            match reduced(limit)? {
                Cow::Borrowed(body) => hash_json(digest, body, &rules.ignore).map(Some),
                Cow::Owned(copy) => hash_json(digest, &copy, &rules.ignore).map(|_| None),
            }
        }
        (BodyFormat::Xml, None | Some(FieldFormat::Xml)) if oversize(rules, body).is_none() => {
            hash_xml(digest, fields, &rules.ignore, &omitted.ranges).map(|()| None)
        }
        (BodyFormat::Form, None | Some(FieldFormat::Form))
            if content_type.may_be_form() && oversize(rules, body).is_none() =>
        {
            hash_form(digest, &reduced(MAX_NORMALIZED_BYTES)?, &rules.ignore).map(|()| None)
        }
        // JSON has not been detected, so multipart is all that is left for `Auto` to try.
        (BodyFormat::Multipart | BodyFormat::Auto, None | Some(FieldFormat::Form)) => {
            hash_multipart(digest, body, content_type, &omitted.ranges).map(|()| None)
        }
        _ => Err(NotNormalized),
    }
}

fn hash_json<'a>(
    digest: &mut Digest,
    body: &'a [u8],
    ignore: &[String],
) -> Result<Outline<'a>, NotNormalized> {
    let parsed = json::parse(body, ignore).ok_or(NotNormalized)?;

    digest.part(b"json").part(&parsed.canonical);
    Ok(parsed.outline)
}

fn hash_xml(
    digest: &mut Digest,
    fields: &Fields<'_>,
    ignore: &[String],
    omitted: &[Range<usize>],
) -> Result<(), NotNormalized> {
    let kept = xml::without(fields, ignore, omitted).map_err(|_| NotNormalized)?;

    digest.part(b"xml").part(kept.as_bytes());
    Ok(())
}

fn hash_form(digest: &mut Digest, body: &[u8], ignore: &[String]) -> Result<(), NotNormalized> {
    let pairs = form::pairs(body, ignore).ok_or(NotNormalized)?;

    digest.part(b"form").number(pairs.len());
    for pair in &pairs {
        digest.part(&pair.name).optional(pair.value.as_deref());
    }
    Ok(())
}

fn hash_multipart(
    digest: &mut Digest,
    body: &[u8],
    content_type: &ContentType<'_>,
    omitted: &[Range<usize>],
) -> Result<(), NotNormalized> {
    let boundary = content_type.boundary().ok_or(NotNormalized)?;

    // The parts go into a copy, because a later one may turn out to be malformed.
    let mut with_parts = digest.clone();
    with_parts.part(b"multipart");

    // The number of parts is not known in advance, so it cannot be hashed first. Instead, each part
    // is hashed as `Some`, and `None` marks the end of the list.
    let add_part = |part: &[u8]| {
        // The value of a field is the end of its part.
        let end = position_in(body, part).end;
        let value = omitted.iter().find(|value| value.end == end);
        let kept = part.len().saturating_sub(value.map_or(0, Range::len));
        with_parts.optional(Some(&part[..kept]));
    };
    let envelope = multipart::split(body, boundary, add_part).ok_or(NotNormalized)?;
    with_parts.optional(None);

    with_parts.optional(envelope.preamble);
    with_parts.part(envelope.epilogue);

    *digest = with_parts;
    Ok(())
}

fn hash_raw(
    digest: &mut Digest,
    fields: &Fields<'_>,
    content_type: &ContentType<'_>,
    omitted: &Omitted<'_>,
) {
    let body = fields.message.body;
    digest.part(b"raw");

    let text = match omitted.format {
        None | Some(FieldFormat::Form) => {
            digest.optional(used_boundary(body, content_type));
            body
        }
        Some(FieldFormat::Json) => body,
        Some(FieldFormat::Xml) => fields.xml_document.as_deref().map_or(body, str::as_bytes),
    };
    for part in omitted.kept_parts(text) {
        digest.part(part);
    }
}

/// The fingerprint includes `Content-Type`, but not its multipart boundary, which a client may
/// choose anew for a retry. If a raw body contains the boundary, it is hashed too, because the same
/// bytes with another boundary would be split into other parts.
fn used_boundary<'t>(body: &[u8], content_type: &'t ContentType<'_>) -> Option<&'t [u8]> {
    let boundary = content_type.boundary();
    boundary.filter(|boundary| multipart::contains_delimiter(body, boundary))
}

/// Returns the route's `fingerprint.body`, except that `Auto` becomes `Json` if `body` is detected
/// as JSON.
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

/// Returns whether `fingerprint.body = "auto"` may detect JSON in a request with these headers.
/// Whether it does depends on the body.
pub(crate) fn may_detect_json(rules: &FingerprintRules, headers: &HeaderMap) -> bool {
    rules.body == BodyFormat::Auto && rules.detects_json && has_json_type(headers)
}

/// The size of a body that is too large to normalize.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, derive_more::Display)]
pub enum Oversize {
    /// The body has this many bytes.
    #[display("{_0} bytes, and the limit is {MAX_NORMALIZED_BYTES}")]
    Bytes(usize),
    /// The form has this many fields.
    #[display("{_0} fields, and the limit is {MAX_FORM_FIELDS}")]
    Fields(usize),
}

/// Returns the size of `body` if `rules` select `json`, `xml` or `form`, but it is hashed raw because
/// of that size. The size is limited because sorting members or fields takes many times the memory
/// of the body, and `limits.body_memory` does not count that memory.
pub fn oversize(rules: &FingerprintRules, body: &[u8]) -> Option<Oversize> {
    let bytes = (body.len() > MAX_NORMALIZED_BYTES).then_some(Oversize::Bytes(body.len()));

    match rules.body {
        BodyFormat::Json | BodyFormat::Xml => bytes,
        BodyFormat::Form => bytes.or_else(|| {
            let fields = memchr::memchr_iter(b'&', body).count() + 1;
            (fields > MAX_FORM_FIELDS).then_some(Oversize::Fields(fields))
        }),
        BodyFormat::Auto | BodyFormat::Raw | BodyFormat::Multipart | BodyFormat::None => None,
    }
}
