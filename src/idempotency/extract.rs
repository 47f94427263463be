//! Reads one named value from the headers, query or body of an HTTP message.
//!
//! A value is reported as absent only if the message was parsed and does not contain it. `Content-Type` alone does not
//! decide how a body is parsed, because many applications ignore that header.

mod form;
mod json;
mod message;

use std::{fmt, str::FromStr};

use http::HeaderName;

pub use self::{
    json::JsonPointer,
    message::{ExtractError, Message},
};
use super::header_value::trim_ows;

/// The location of a value in a message. `FromStr` and `Display` use the configuration syntax.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum FieldSource {
    /// `header:NAME`: the header value, without surrounding whitespace.
    Header(HeaderName),
    /// `json:/POINTER`: a string, or the digits of an integer of any size, in a JSON body. `null` counts as absent.
    Json(JsonPointer),
    /// `form:NAME`: a field of a URL-encoded or multipart body.
    Form(String),
    /// `query:NAME`: a query parameter.
    Query(String),
}

impl FieldSource {
    /// Returns the decoded value, which may be empty, or `None` if `message` does not contain it.
    ///
    /// # Errors
    /// Fails if the value is repeated or is not text, or if it is in the body and the body cannot be parsed.
    pub fn extract(&self, message: &Message<'_>) -> Result<Option<String>, ExtractError> {
        match self {
            Self::Header(name) => message::at_most_one(message.headers.get_all(name).iter())?
                .map(|value| message::text(trim_ows(value.as_bytes())))
                .transpose(),
            Self::Query(name) => form::url_encoded(message.query.as_bytes(), name),
            Self::Json(pointer) => message.read_body(|body| json::find(body, pointer)),
            Self::Form(name) => message.read_body(|body| form::find(body, name)),
        }
    }

    /// Returns whether the value is in the body.
    #[must_use]
    pub fn reads_body(&self) -> bool {
        matches!(self, Self::Json(_) | Self::Form(_))
    }
}

/// The reason a text is not a [`FieldSource`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseSourceError {
    /// The prefix is missing or unknown.
    #[error("expected `header:NAME`, `json:/POINTER`, `form:NAME` or `query:NAME`")]
    UnknownKind,
    /// The text after `header:` is not a header name.
    #[error("expected a header name after `header:`")]
    HeaderName,
    /// The text after `json:` is not a JSON Pointer.
    #[error("expected a JSON Pointer such as `json:/data/id`; in member names, write `~` as `~0` and `/` as `~1`")]
    Pointer,
    /// The name after `form:` or `query:` is empty, is padded with whitespace or contains a control character.
    #[error("expected a field name after the colon, without surrounding spaces or control characters")]
    FieldName,
}

impl FromStr for FieldSource {
    type Err = ParseSourceError;

    fn from_str(text: &str) -> Result<Self, ParseSourceError> {
        let field_name = |name: &str| {
            let is_valid = !name.is_empty() && name.trim() == name && !name.contains(char::is_control);
            is_valid.then(|| name.to_owned()).ok_or(ParseSourceError::FieldName)
        };
        match text.split_once(':') {
            Some(("header", name)) => name.parse().map(Self::Header).map_err(|_| ParseSourceError::HeaderName),
            Some(("json", "")) => Err(ParseSourceError::Pointer),
            Some(("json", pointer)) => JsonPointer::parse(pointer).map(Self::Json),
            Some(("form", name)) => field_name(name).map(Self::Form),
            Some(("query", name)) => field_name(name).map(Self::Query),
            Some(_) | None => Err(ParseSourceError::UnknownKind),
        }
    }
}

impl fmt::Display for FieldSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => write!(f, "header:{name}"),
            Self::Json(pointer) => write!(f, "json:{}", pointer.as_str()),
            Self::Form(name) => write!(f, "form:{name}"),
            Self::Query(name) => write!(f, "query:{name}"),
        }
    }
}

#[cfg(test)]
mod tests;
