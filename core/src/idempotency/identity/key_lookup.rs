//! Finds the idempotency key of a request in the sources listed in `key.sources`.

use super::{
    fingerprint::Fingerprint,
    key::{IdempotencyKey, KeyError},
};
use crate::idempotency::{
    RequestHead,
    message::{ExtractError, FieldSource, Message},
    policy::{FingerprintRules, KeyRules, KeySource},
};

/// The result of [`find_key`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyLookup<'r> {
    /// The key, and the first source that is present.
    Found(IdempotencyKey, &'r KeySource),
    /// No source is present.
    Absent,
    /// The result depends on the body, which was not passed.
    NeedsBody,
}

/// Returns the key from the first source that is present. A source is one field, a combination of
/// fields, or `request-hash`. `fingerprint` is used only for `request-hash`. `body` is `None` if it
/// has not been read yet.
///
/// # Errors
/// Fails if that key is invalid or ambiguous, if the body may contain a key but cannot be parsed,
/// or if `request-hash` cannot normalize it.
pub fn find_key<'r>(
    rules: &'r KeyRules,
    fingerprint: &FingerprintRules,
    head: &RequestHead<'_>,
    body: Option<&[u8]>,
) -> Result<KeyLookup<'r>, KeyError> {
    // Whether the body was parsed for some field, and whether it was skipped for one that needs
    // another format.
    let (mut parsed_body, mut skipped_body) = (false, false);
    for source in &rules.sources {
        if matches!(source, KeySource::RequestHash) {
            let Some(body) = body else {
                return Ok(KeyLookup::NeedsBody);
            };
            // With a hash of the raw bytes, a retry that is encoded differently would execute
            // again.
            let hash = Fingerprint::compute_normalized(fingerprint, head, body)
                .ok_or(KeyError::NotNormalized)?;
            let key = IdempotencyKey::request_hash(&hash.0);
            return Ok(KeyLookup::Found(key, source));
        }
        let is_combined = source.fields().len() > 1;
        let mut key: Option<IdempotencyKey> = None;
        for field in source.fields() {
            let part = match field {
                FieldSource::Header(name) => {
                    IdempotencyKey::from_header(head.headers, name, rules)?
                }
                _ if field.reads_body() && body.is_none() => return Ok(KeyLookup::NeedsBody),
                FieldSource::Json(_)
                | FieldSource::Xml(_)
                | FieldSource::Form(_)
                | FieldSource::Query(_)
                | FieldSource::Body => {
                    match field.extract(&Message::request(head, body.unwrap_or_default())) {
                        Ok(value) => {
                            parsed_body |= field.reads_body();
                            match value {
                                // Forms often send a field that does not apply as empty, so an
                                // empty part of a combination counts as absent. An empty single
                                // field is an invalid key.
                                Some(value) if value.is_empty() && is_combined => None,
                                Some(value) => Some(IdempotencyKey::from_field(value, rules)?),
                                None => None,
                            }
                        }
                        Err(ExtractError::OtherFormat) => {
                            skipped_body = true;
                            None
                        }
                        Err(error) => return Err(KeyError::Unreadable(error)),
                    }
                }
            };
            let Some(part) = part else {
                // A source is present only if all of its fields are.
                key = None;
                break;
            };
            key = Some(if let Some(earlier) = key {
                earlier.combine(part)
            } else {
                part
            });
        }
        if let Some(key) = key {
            return Ok(KeyLookup::Found(key, source));
        }
    }
    // No source could read this body. The upstream may still accept its format and find a key, so
    // do not say `Absent`.
    if skipped_body && !parsed_body {
        return Err(KeyError::Unreadable(ExtractError::OtherFormat));
    }
    Ok(KeyLookup::Absent)
}
