//! Reads the credentials in a request's body: the fields that `scope` lists, and those that stand
//! for a header (`caller_headers.from_body`).
//!
//! The upstream gets the body unchanged, and authenticates by what it finds there. A body that
//! oncegate cannot search must therefore never be taken for that of an anonymous request, and a
//! field must never contradict its header.

use http::{HeaderMap, HeaderName, HeaderValue};

use super::role::{Role, is_replaceable};
use crate::idempotency::{
    identity::key::IdempotencyKey,
    message::{
        BodyField, ExtractError, Fields,
        request::{single_header, trim_ows},
    },
    policy::{BodyHeader, KeyRules, ScopeRules},
};

/// The longest credential. A request keeps a copy, which `limits.body_memory` does not count.
const MAX_CREDENTIAL_BYTES: usize = 16 << 10;

/// The reason the credentials in a body cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyCredentialError {
    /// The body may have a credential, but cannot be searched.
    Unreadable,
    /// The field, or a member or element that contains it, is repeated.
    Repeated,
    /// The value is not a string or an integer.
    NotText,
    /// The value is longer than 16 KiB.
    TooLong,
    /// The field stands for a header that could not have this value.
    NoHeaderValue,
    /// The field stands for a header that the request also has, with another value or repeated.
    Contradictory,
    /// The field stands for a header, and the request has no room for another.
    TooManyHeaders,
}

impl BodyCredentialError {
    /// Returns the cause for a client or an operator. It has no data from the request.
    pub fn description(self) -> &'static str {
        match self {
            Self::Unreadable => {
                "the body may have a credential, but is malformed, compressed, or in another \
                 format or charset than expected"
            }
            Self::Repeated => "a credential in the body appears more than once",
            Self::NotText => "a credential in the body is not a UTF-8 string or an integer",
            Self::TooLong => "a credential in the body is longer than 16 KiB",
            Self::NoHeaderValue => {
                "a credential in the body has a control character or surrounding whitespace"
            }
            Self::Contradictory => {
                "a credential in the body differs from the header that it stands for"
            }
            Self::TooManyHeaders => "the request has too many headers",
        }
    }
}

/// The credentials in the body of one request.
#[derive(Clone)]
pub struct BodyCredentials {
    /// The fields of `scope` that have a value.
    values: Vec<(BodyField, String)>,
    /// The request's headers together with those that fields stand for, if it has such a field.
    headers: Option<HeaderMap>,
    /// Whether the upstream may find a credential in the body where oncegate could not search.
    is_unsearched: bool,
}

/// What a body has in one field.
enum Found<'a> {
    Value(&'a str),
    /// The field is missing, empty or `null`.
    Absent,
    /// The body has another format than the field, as a form has for `json:/token`.
    OtherFormat,
    /// The body may have the field's format, but cannot be parsed.
    Unreadable,
}

impl BodyCredentials {
    /// The credentials of an empty body, or of a request whose route reads none from the body.
    pub const NONE: &Self = &Self {
        values: Vec::new(),
        headers: None,
        is_unsearched: false,
    };

    /// Takes the credentials of a request with `key` from `fields`, which must include
    /// [`ScopeRules::body_fields`].
    ///
    /// # Errors
    /// Fails if a field is unusable, or if the caller depends on a body that cannot be parsed.
    pub fn read(
        rules: &ScopeRules,
        key: &IdempotencyKey,
        fields: &Fields<'_>,
    ) -> Result<Self, BodyCredentialError> {
        let sent = fields.message.headers;
        let mut credentials = Self::NONE.clone();

        let in_scope = rules.body_sources().map(|field| (field, None));
        let from_body = rules.caller_headers.from_body.iter();
        let for_headers = from_body.map(|header| (&header.field, Some(&header.name)));

        let mut has_absent_field = false;
        let mut unreadable = Vec::new();
        for (field, header) in in_scope.chain(for_headers) {
            match find(field, fields)? {
                Found::Value(text) => match header {
                    Some(name) => credentials.add_header(sent, name, text)?,
                    None => credentials.values.push((field.clone(), text.to_owned())),
                },
                Found::Absent => has_absent_field = true,
                Found::OtherFormat => {}
                Found::Unreadable => unreadable.push(field),
            }
        }

        if unreadable.is_empty() {
            let has_value = !credentials.values.is_empty() || credentials.headers.is_some();
            credentials.is_unsearched = rules.reads_body() && !has_value && !has_absent_field;
            return Ok(credentials);
        }

        // A `request-hash` key covers every byte of a body that cannot be parsed, so a retry with
        // that key has the same hidden credentials.
        if !key.is_request_hash() && lacks_credential(rules, sent, &unreadable) {
            return Err(BodyCredentialError::Unreadable);
        }
        credentials.is_unsearched = true;
        Ok(credentials)
    }

    fn add_header(
        &mut self,
        sent: &HeaderMap,
        name: &HeaderName,
        text: &str,
    ) -> Result<(), BodyCredentialError> {
        let mut value = HeaderValue::from_bytes(text.as_bytes())
            .ok()
            .filter(|value| trim_ows(value.as_bytes()) == value.as_bytes())
            .ok_or(BodyCredentialError::NoHeaderValue)?;
        value.set_sensitive(true);

        match single_header(sent, name) {
            Ok(Some(real)) if trim_ows(real.as_bytes()) == value.as_bytes() => {}
            Ok(None) => {}
            Ok(Some(_)) | Err(_) => return Err(BodyCredentialError::Contradictory),
        }

        let headers = self.headers.get_or_insert_with(|| sent.clone());
        match headers.try_insert(name, value) {
            Ok(_) => Ok(()),
            Err(_) => Err(BodyCredentialError::TooManyHeaders),
        }
    }

    /// Returns the headers that identify the caller: those that were `sent` with this body, and
    /// those that its fields stand for.
    pub fn headers<'a>(&'a self, sent: &'a HeaderMap) -> &'a HeaderMap {
        self.headers.as_ref().unwrap_or(sent)
    }

    /// Returns the value of `field`, which `scope` lists.
    pub(super) fn value(&self, field: &BodyField) -> Option<&str> {
        let (_, value) = self.values.iter().find(|(other, _)| other == field)?;
        Some(value)
    }

    /// Checks that a request in which no credential was found really has none.
    pub(super) fn confirm_absence(&self) -> Result<(), BodyCredentialError> {
        if self.is_unsearched {
            return Err(BodyCredentialError::Unreadable);
        }
        Ok(())
    }
}

/// Returns the fields whose values the fingerprint omits, because a retry may have renewed them.
///
/// With `request-hash`, these are all of them. A renewed one would otherwise change the key, and
/// execute again, which a credential in a header does not. With other keys, they are the fields for
/// the headers that a verified identity can replace.
pub fn renewable_fields(rules: &ScopeRules, key: &KeyRules) -> Vec<BodyField> {
    let mut fields: Vec<BodyField> = if key.has_request_hash() {
        rules.body_fields().cloned().collect()
    } else {
        let headers = rules.caller_headers.from_body.iter();
        headers
            .filter(|header| is_replaceable(rules, &header.name))
            .map(|header| header.field.clone())
            .collect()
    };

    // The order of a setting's entries must not affect the fingerprint.
    fields.sort_by_cached_key(BodyField::to_string);
    fields.dedup();
    fields
}

fn find<'a>(field: &BodyField, fields: &'a Fields<'_>) -> Result<Found<'a>, BodyCredentialError> {
    let reading = fields.get(field.source());

    match &reading.text {
        // Each element of a batch can have a credential of its own.
        Ok(None) if reading.is_member_of_array => Ok(Found::OtherFormat),
        Ok(None) => Ok(Found::Absent),
        Ok(Some(text)) if text.is_empty() => Ok(Found::Absent),
        Ok(Some(text)) if text.len() > MAX_CREDENTIAL_BYTES => Err(BodyCredentialError::TooLong),
        Ok(Some(text)) => Ok(Found::Value(text)),
        Err(ExtractError::OtherFormat) => Ok(Found::OtherFormat),
        Err(ExtractError::Ambiguous) => Err(BodyCredentialError::Repeated),
        Err(ExtractError::NotText) => Err(BodyCredentialError::NotText),
        Err(ExtractError::TooLarge) if reading.is_present.is_ok() => {
            Err(BodyCredentialError::TooLong)
        }
        Err(
            ExtractError::Malformed
            | ExtractError::InternalSubset
            | ExtractError::DependsOnDtd
            | ExtractError::MemberOfArray
            | ExtractError::HopByHop
            | ExtractError::TooLongForPattern
            | ExtractError::Encoded
            | ExtractError::TooLarge,
        ) => Ok(Found::Unreadable),
    }
}

/// Returns whether the caller depends on a field that is `unreadable`, and for which the request
/// has no real header either.
///
/// If the route names the headers that identify the caller, only those are needed. The others are
/// often optional, and the fingerprint covers whatever the body has in their place.
fn lacks_credential(rules: &ScopeRules, sent: &HeaderMap, unreadable: &[&BodyField]) -> bool {
    let from_body = &rules.caller_headers.from_body;
    let identifies = |header: &BodyHeader| {
        matches!(
            Role::of(rules, &header.name),
            Some(Role::InScope | Role::Verified)
        )
    };
    let needs_all = !from_body.iter().any(identifies);

    let is_sent = |name: &HeaderName| {
        let value = sent.get(name);
        value.is_some_and(|value| !trim_ows(value.as_bytes()).is_empty())
    };
    let lacking_header = from_body
        .iter()
        .filter(|header| (needs_all || identifies(header)) && !is_sent(&header.name))
        .map(|header| &header.field);

    rules
        .body_sources()
        .chain(lacking_header)
        .any(|field| unreadable.contains(&field))
}

#[cfg(test)]
mod tests;
