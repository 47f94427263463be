//! Finds the idempotency key of a request in the sources listed in `key.sources`.

use super::{
    extract::{ExtractError, FieldSource, Message},
    fingerprint::{Fingerprint, RequestHead},
    key::{IdempotencyKey, KeyError, KeyRules, KeySource},
    policy::FingerprintRules,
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

/// Returns the key from the first source that is present. `body` is `None` if the body has not been read yet.
/// `fingerprint` is used only by `request-hash`.
///
/// # Errors
/// Fails if that key is invalid or ambiguous, or if the body may contain a key but cannot be parsed.
pub fn find_key<'r>(
    rules: &'r KeyRules,
    fingerprint: &FingerprintRules,
    head: &RequestHead<'_>,
    body: Option<&[u8]>,
) -> Result<KeyLookup<'r>, KeyError> {
    let (mut parsed_body, mut skipped_body) = (false, false);
    'sources: for source in &rules.sources {
        let mut key = match (source, body) {
            (KeySource::RequestHash, None) => return Ok(KeyLookup::NeedsBody),
            (KeySource::RequestHash, Some(body)) => {
                Some(IdempotencyKey::request_hash(&Fingerprint::compute(fingerprint, head, body).0))
            }
            (KeySource::Field(_) | KeySource::Combined(_), _) => None,
        };
        for field in source.fields() {
            let part = match field {
                FieldSource::Header(name) => IdempotencyKey::from_header(head.headers, name, rules)?,
                FieldSource::Json(_) | FieldSource::Form(_) if body.is_none() => return Ok(KeyLookup::NeedsBody),
                FieldSource::Json(_) | FieldSource::Form(_) | FieldSource::Query(_) => {
                    match field.extract(&Message::request(head, body.unwrap_or_default())) {
                        Ok(value) => {
                            parsed_body |= field.reads_body();
                            // Forms often send a field that does not apply as empty.
                            let value = value.filter(|value| !value.is_empty() || source.fields().len() == 1);
                            value.map(|value| IdempotencyKey::from_field(value, rules)).transpose()?
                        }
                        Err(ExtractError::OtherFormat) => {
                            skipped_body = true;
                            None
                        }
                        Err(error) => return Err(KeyError::Unreadable(error)),
                    }
                }
            };
            let Some(part) = part else { continue 'sources };
            key = key.into_iter().chain([part]).reduce(IdempotencyKey::combine);
        }
        if let Some(key) = key {
            return Ok(KeyLookup::Found(key, source));
        }
    }
    // The upstream may accept more body formats than the route lists, and find a key in this body.
    if skipped_body && !parsed_body {
        return Err(KeyError::Unreadable(ExtractError::OtherFormat));
    }
    Ok(KeyLookup::Absent)
}
