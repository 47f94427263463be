//! Finds the idempotency key of a request in the sources listed in `key.sources`.
//!
//! The sources are tried in order, and the first one that is present decides:
//!
//! | Source | Is present if | Its key is |
//! |---|---|---|
//! | One field | The request has the field. | The field's value. |
//! | A combination | The request has all of its fields. | Their values, joined. |
//! | `request-hash` | The request has a caller ([`leaves_hash_absent`]). | The request's fingerprint. |
//!
//! An invalid value is an error, and the later sources are not tried. A field that needs another
//! format than the body has, such as `json:/id` with a form, is skipped. If no key is found and
//! every field that was looked for in the body was skipped, that is an error too.

use super::{
    caller::{BodyCredentialError, BodyCredentials, Caller, VerifiedIdentity},
    fingerprint::{self, Fingerprint},
    key::{IdempotencyKey, KeyError},
};
use crate::idempotency::{
    InvalidRequest, Policy, Rejection, RequestHead,
    message::{ExtractError, FieldSource, Fields, Message, request::has_content_encoding},
    policy::{KeyRules, KeySource},
};

/// The result of [`find_key`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum KeyLookup<'r> {
    /// The key, and the first source that is present.
    Found(IdempotencyKey, &'r KeySource),
    /// No source is present.
    Absent,
    /// No field is present, and `request-hash` is absent too, because the request has no caller.
    NoCaller,
    /// The result depends on the body, which was not passed.
    NeedsBody,
}

/// Returns the key from the first source that is present.
///
/// `body` is `None` if it has not been read yet.
///
/// # Errors
/// Fails if that key is invalid or ambiguous, if the body may contain a key but cannot be parsed,
/// or if `request-hash` cannot normalize the body.
pub fn find_key<'r>(
    policy: &'r Policy,
    head: &RequestHead<'_>,
    body: Option<&Fields<'_>>,
) -> Result<KeyLookup<'r>, KeyError> {
    let rules = &policy.key;
    let mut reader = FieldReader {
        rules,
        head,
        body,
        body_status: BodyStatus::NotSearched,
    };

    for source in &rules.sources {
        let lookup = match source {
            KeySource::Field(_) | KeySource::Combined(_) => reader.read_source(source)?,
            KeySource::RequestHash if has_no_caller(policy, head) => KeyLookup::NoCaller,
            KeySource::RequestHash => match body {
                Some(body) => KeyLookup::Found(hash_request(policy, head, body)?, source),
                None => KeyLookup::NeedsBody,
            },
        };

        match lookup {
            KeyLookup::Found(..) | KeyLookup::NoCaller | KeyLookup::NeedsBody => return Ok(lookup),
            KeyLookup::Absent => {}
        }
    }

    // The upstream may accept the format of the body and find a key in it, so the request is
    // rejected instead of being treated as having no key.
    if reader.body_status == BodyStatus::OnlySkipped {
        return Err(KeyError::Unreadable(ExtractError::OtherFormat));
    }
    Ok(KeyLookup::Absent)
}

/// Returns whether a request whose key would be its hash has no key instead, because its caller
/// could not be identified for this `cause`.
///
/// Such a client has not asked for protection, so it must not be refused for lacking a cookie. For
/// example, a bank's 3-D Secure page posts to a shop's checkout without the shop's cookie. A
/// credential that fails verification is still refused.
pub fn leaves_hash_absent(rules: &KeyRules, cause: &Rejection) -> bool {
    let has_no_usable_credential = matches!(
        cause,
        Rejection::CallerUnknown
            | Rejection::SplitCookie
            | Rejection::RequestInvalid(
                InvalidRequest::RepeatedCookie
                    | InvalidRequest::BodyCredential(BodyCredentialError::Unreadable)
            )
    );
    has_no_usable_credential && !rules.required
}

/// Returns whether the head alone shows that `request-hash` is absent. If `scope` needs more than
/// the head, the proxy finds that out later, when it identifies the caller.
fn has_no_caller(policy: &Policy, head: &RequestHead<'_>) -> bool {
    let mut sources = policy.scope.sources.iter();
    if sources.any(|source| source.proof().is_verified) || policy.scope.reads_body() {
        return false;
    }

    let nothing_verified = VerifiedIdentity::default();
    Caller::identify(
        &policy.scope,
        head.headers,
        head.query(),
        BodyCredentials::NONE,
        &nothing_verified,
    )
    .is_err_and(|error| leaves_hash_absent(&policy.key, &error.into()))
}

fn hash_request(
    policy: &Policy,
    head: &RequestHead<'_>,
    body: &Fields<'_>,
) -> Result<IdempotencyKey, KeyError> {
    let rules = &policy.fingerprint;
    if let Some(fingerprint) = Fingerprint::compute_normalized(rules, head, body) {
        return Ok(IdempotencyKey::request_hash(&fingerprint.0));
    }

    let size = fingerprint::oversize(rules, body.message.body);
    match size.filter(|_| !has_content_encoding(head.headers)) {
        // A sender cannot make its batch smaller, so a refusal would lose every event in it.
        Some(_) if policy.outcome.is_webhook() => {
            let raw = Fingerprint::from_fields(rules, head, body);
            Ok(IdempotencyKey::request_hash(&raw.0))
        }
        Some(size) => Err(KeyError::BodyTooLarge(size)),
        None => Err(KeyError::NotNormalized),
    }
}

/// Reads keys from the fields of one request, and remembers whether its body was understood.
struct FieldReader<'a> {
    rules: &'a KeyRules,
    head: &'a RequestHead<'a>,
    body: Option<&'a Fields<'a>>,
    body_status: BodyStatus,
}

/// What has become of the fields that were looked for in the body.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BodyStatus {
    NotSearched,
    /// Each of them was skipped, because the body has another format.
    OnlySkipped,
    /// The body had the format of at least one of them.
    Understood,
}

impl FieldReader<'_> {
    fn read_source<'r>(&mut self, source: &'r KeySource) -> Result<KeyLookup<'r>, KeyError> {
        let mut key: Option<IdempotencyKey> = None;

        for field in source.fields() {
            if field.reads_body() && self.body.is_none() {
                return Ok(KeyLookup::NeedsBody);
            }
            let Some(part) = self.read_field(field, source)? else {
                return Ok(KeyLookup::Absent);
            };

            key = match key {
                Some(earlier_parts) => Some(earlier_parts.combine(part)),
                None => Some(part),
            };
        }

        match key {
            Some(key) => Ok(KeyLookup::Found(key, source)),
            None => Ok(KeyLookup::Absent),
        }
    }

    fn read_field(
        &mut self,
        field: &FieldSource,
        source: &KeySource,
    ) -> Result<Option<IdempotencyKey>, KeyError> {
        // Only a header has a syntax of its own, in which the key may be quoted.
        if let FieldSource::Header(name) = field {
            return IdempotencyKey::from_header(self.head.headers, name, self.rules);
        }

        let text = match self.body {
            Some(fields) => fields.get(field).text.clone(),
            None => field.extract(&Message::request(self.head, b"")),
        };
        let found = match text {
            Ok(found) => found,
            // The body is not in this field's format, but a later source may be able to read it.
            Err(ExtractError::OtherFormat) => {
                if self.body_status == BodyStatus::NotSearched {
                    self.body_status = BodyStatus::OnlySkipped;
                }
                return Ok(None);
            }
            Err(error) => return Err(KeyError::Unreadable(error)),
        };
        if field.reads_body() {
            self.body_status = BodyStatus::Understood;
        }
        let Some(value) = found else {
            return Ok(None);
        };

        // Forms often send a field that does not apply as empty, so an empty part of a combination
        // counts as absent. An empty single field is an invalid key.
        let is_combined = source.fields().len() > 1;
        if is_combined && value.is_empty() {
            return Ok(None);
        }
        IdempotencyKey::from_field(value, self.rules).map(Some)
    }
}
