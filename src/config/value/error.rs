//! [`ValueError`], which carries a [`ParseError`] through serde to the diagnostics.
//!
//! A value from the environment or from a `${…}` substitution may be a secret, and most parse
//! errors quote their input. The error therefore also has a *redacted* message, which is shown for
//! such a value.

use serde::{Deserialize, Serialize, de::Error};

use super::{FromText, ParseError, Span, from_text::expected};

/// A [`ParseError`] with the details needed to report it.
#[derive(Serialize, Deserialize)]
pub(in crate::config) struct ValueError {
    pub(in crate::config) span: Option<Span>,
    pub(in crate::config) error: ParseError,
    /// The message that replaces `error` if the value came from the environment or `${…}`. It is
    /// `None` if `error` is always safe to show.
    pub(in crate::config) redacted: Option<String>,
}

impl ValueError {
    /// Describes the failure to parse a `T`.
    fn new<T: FromText>(error: ParseError, span: Option<Span>) -> Self {
        let redacted = if T::ERRORS_OMIT_INPUT {
            None
        } else {
            Some(format!("expected {}", expected::<T>()))
        };

        Self {
            span,
            error,
            redacted,
        }
    }

    /// Converts to a serde error. A serde error holds only a message, so the fields are encoded in
    /// it as JSON.
    pub(in crate::config) fn into_serde<E: Error>(self) -> E {
        E::custom(serde_json::to_string(&self).unwrap_or_default())
    }

    /// Reverses [`Self::into_serde`]. Also accepts the errors of toml itself, such as an integer
    /// overflow.
    pub(in crate::config) fn from_serde(error: &toml::de::Error) -> Self {
        let mut decoded = serde_json::from_str(error.message()).unwrap_or_else(|_| Self {
            span: None,
            error: ParseError::new(error.message()),
            redacted: Some("unexpected type".to_owned()),
        });

        // toml knows the span of the value that it was deserializing.
        if decoded.span.is_none() {
            decoded.span = error.span();
        }
        decoded
    }
}

/// Parses `text`, which is written at `span`.
pub(in crate::config) fn parse_value<T: FromText>(text: &str, span: Span) -> Result<T, ValueError> {
    T::parse(text).map_err(|error| ValueError::new::<T>(error, Some(span)))
}

/// Parses `text` for a serde visitor, which does not know where the text is written. toml adds the
/// span to the error, and [`ValueError::from_serde`] reads it from there.
pub(in crate::config) fn parse_in_visitor<T: FromText, E: Error>(text: &str) -> Result<T, E> {
    T::parse(text).map_err(|error| ValueError::new::<T>(error, None).into_serde())
}
