//! [`FromText`], the trait by which each type of configuration value is parsed and described in the
//! JSON Schema.

use schemars::{Schema, json_schema};
use serde::{Deserialize, Serialize};

use crate::config::suggest::quoted_list;

/// An error from parsing one value. It has no location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::config) struct ParseError {
    pub(in crate::config) message: String,
    pub(in crate::config) hint: Option<String>,
}

impl ParseError {
    pub(in crate::config) fn new(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            hint: None,
        }
    }

    /// Adds a suggested fix.
    #[must_use]
    pub(in crate::config) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

/// Precedes each element when a nested list is passed to [`FromText::parse`] as text: `["a", "b"]`
/// is `"\na\nb"`. Only a type whose schema allows a list receives one, such as a combined key in
/// `key.sources`.
pub(in crate::config) const LIST_MARK: &str = "\n";

/// A type that is parsed from a TOML string, integer or boolean. All three are passed as text,
/// because any of them can come from `${VAR}`.
pub(in crate::config) trait FromText: Sized {
    /// Completes the message "expected …", as in `a duration like "250ms"`. Any `CHOICES` are
    /// appended.
    const EXPECTED: &'static str;
    /// The allowed strings, if the type is an enumeration.
    const CHOICES: &'static [&'static str] = &[];
    /// Whether errors from `parse` never quote a secret, and so need no redacted message.
    const ERRORS_OMIT_INPUT: bool = false;
    /// A regular expression for the JSON Schema, or empty for none.
    const PATTERN: &'static str = "";

    /// Parses `text`. The error may quote it, unless `ERRORS_OMIT_INPUT` is set.
    fn parse(text: &str) -> Result<Self, ParseError>;

    /// Returns the JSON Schema, without `EXPECTED`, `CHOICES` and `PATTERN`, which the caller adds.
    /// The schema's `type` says which TOML types the setting accepts. An optional `x-type` names
    /// the type in the configuration reference.
    fn schema() -> Schema {
        json_schema!({ "type": "string" })
    }
}

/// Returns the text that completes "expected …" for a `T`.
pub(super) fn expected<T: FromText>() -> String {
    if T::CHOICES.is_empty() {
        T::EXPECTED.to_owned()
    } else {
        format!("{} {}", T::EXPECTED, quoted_list(T::CHOICES))
    }
}

/// An optional setting is `None` if it is the empty string, which is also its default. Omitting the
/// key would not be enough, because a route must be able to clear an inherited value, and TOML has
/// no null.
impl<T: FromText> FromText for Option<T> {
    const EXPECTED: &'static str = T::EXPECTED;
    const ERRORS_OMIT_INPUT: bool = T::ERRORS_OMIT_INPUT;

    fn parse(text: &str) -> Result<Self, ParseError> {
        if text.is_empty() {
            Ok(None)
        } else {
            T::parse(text).map(Some)
        }
    }

    fn schema() -> Schema {
        let mut schema = T::schema();
        schema.insert("default".to_owned(), "".into());
        // The pattern must also allow the empty string. That cannot be written as `Self::PATTERN`,
        // because a constant cannot concatenate `T::PATTERN` with other text.
        if !T::PATTERN.is_empty() {
            schema.insert("pattern".to_owned(), format!("^$|{}", T::PATTERN).into());
        }
        schema
    }
}
