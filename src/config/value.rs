//! The field types of the configuration structs: [`Located`] for one value and [`List`] for
//! several.
//!
//! Both implement `Deserialize` and `JsonSchema` for any [`FromText`] type, including types from
//! other crates. Every value keeps its *span*, the byte range at which it was written, so that a
//! diagnostic can point to it.
//!
//! Before deserialization, `${…}` references are expanded, and `config::structure` checks each
//! value's TOML type against the schema. A value is then deserialized in these steps:
//!
//! 1. The TOML string, integer, boolean or nested list is converted to [`Text`].
//! 2. [`FromText::parse`] parses that text, or returns a [`ParseError`].
//! 3. Such an error gets its span, and passes through serde as a [`ValueError`].
//!
//! A value from `${…}` may be a secret, and most parse errors quote their input. A [`ValueError`]
//! therefore also has a *redacted* message, which `config::report` shows for such a value.

use std::{borrow::Cow, fmt, ops::Range};

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema, transform::transform_subschemas};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error, SeqAccess, Visitor},
};
use toml::Spanned;

use super::suggest::quoted_list;

/// A byte range in the source text.
pub(super) type Span = Range<usize>;

/// Stands for "not written anywhere" in a TOML tree, where every value must have a span. Built-in
/// defaults have it. [`Located::new`] turns it into `None`.
pub(super) const NO_SPAN: Span = usize::MAX..usize::MAX;

/// Returns the span that starts later, or the only one that is known. A conflict between two keys
/// is reported at the one written last.
pub(super) fn later_span(one: Option<&Span>, other: Option<&Span>) -> Option<Span> {
    let known_spans = [one, other].into_iter().flatten();
    known_spans.max_by_key(|span| span.start).cloned()
}

/// An error from parsing one value. It has no location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ParseError {
    pub(super) message: String,
    pub(super) hint: Option<String>,
}

impl ParseError {
    pub(super) fn new(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            hint: None,
        }
    }

    /// Adds a suggested fix.
    #[must_use]
    pub(super) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

/// A value with its span. A built-in default has none. A value that a route inherits from
/// `[defaults]` keeps the span that it has there.
#[derive(Clone)]
pub(super) struct Located<T> {
    pub(super) value: T,
    pub(super) span: Option<Span>,
}

impl<T> Located<T> {
    /// Creates a value that was written at `span`, or a built-in default if that is [`NO_SPAN`].
    pub(super) fn new(value: T, span: Span) -> Self {
        let span = if span == NO_SPAN { None } else { Some(span) };
        Self { value, span }
    }

    /// Returns the span of a route's own value. Returns `None` if the route has inherited `base`,
    /// the same setting in `[defaults]`, in which case both have the same span.
    pub(super) fn span_if_overridden(&self, base: &Self) -> Option<Span> {
        if self.span == base.span {
            return None;
        }
        self.span.clone()
    }
}

/// A list in which each element has its own span. The default is the empty list.
pub(super) type List<T> = Located<Vec<Located<T>>>;

/// A type that is parsed from a TOML string, integer or boolean. All three are passed as text,
/// because any of them can come from `${VAR}`.
pub(super) trait FromText: Sized {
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

    /// Returns the JSON Schema, to which [`Located`] adds `EXPECTED`, `CHOICES` and `PATTERN`. The
    /// schema's `type` says which TOML types the setting accepts. An optional `x-type` names the
    /// type in the configuration reference.
    fn schema() -> Schema {
        json_schema!({ "type": "string" })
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
        // `T::PATTERN` would refuse the empty string. A constant cannot extend it, so the pattern
        // is set here, and `Self::PATTERN` stays empty.
        if !T::PATTERN.is_empty() {
            schema.insert("pattern".to_owned(), format!("^$|{}", T::PATTERN).into());
        }
        schema
    }
}

/// Returns the text that completes "expected …" for a `T`.
fn expected<T: FromText>() -> String {
    if T::CHOICES.is_empty() {
        T::EXPECTED.to_owned()
    } else {
        format!("{} {}", T::EXPECTED, quoted_list(T::CHOICES))
    }
}

/// A [`ParseError`] with the details needed to report it.
#[derive(Serialize, Deserialize)]
pub(super) struct ValueError {
    pub(super) span: Option<Span>,
    pub(super) error: ParseError,
    /// The message that replaces `error` if the value came from the environment or `${…}`. It is
    /// `None` if `error` is always safe to show.
    pub(super) redacted: Option<String>,
}

impl ValueError {
    /// Converts to a serde error. A serde error holds only a message, so the fields are encoded in
    /// it as JSON.
    pub(super) fn into_serde<E: Error>(self) -> E {
        E::custom(serde_json::to_string(&self).unwrap_or_default())
    }

    /// Reverses [`Self::into_serde`]. Also accepts the errors of toml itself, such as an integer
    /// overflow.
    pub(super) fn from_serde(error: &toml::de::Error) -> Self {
        let mut decoded = serde_json::from_str(error.message()).unwrap_or_else(|_| Self {
            span: None,
            error: ParseError::new(error.message()),
            redacted: Some("unexpected type".to_owned()),
        });

        // Only `parse_value` sets a span. For other errors, toml knows it.
        if decoded.span.is_none() {
            decoded.span = error.span();
        }
        decoded
    }
}

/// Parses `text`, which is written at `span`.
pub(super) fn parse_value<T: FromText>(text: &str, span: Span) -> Result<T, ValueError> {
    T::parse(text).map_err(|error| ValueError {
        span: Some(span),
        error,
        redacted: redacted_message::<T>(),
    })
}

/// Parses `text` for a serde visitor, which does not know where the text is written. toml adds the
/// span to the error, and [`ValueError::from_serde`] reads it from there.
pub(super) fn parse_in_visitor<T: FromText, E: Error>(text: &str) -> Result<T, E> {
    T::parse(text).map_err(|error| {
        let error = ValueError {
            span: None,
            error,
            redacted: redacted_message::<T>(),
        };
        error.into_serde()
    })
}

/// Returns [`ValueError::redacted`] for an error in a `T`.
fn redacted_message<T: FromText>() -> Option<String> {
    if T::ERRORS_OMIT_INPUT {
        return None;
    }
    Some(format!("expected {}", expected::<T>()))
}

impl<'de, T: FromText> Deserialize<'de> for Located<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let spanned = Spanned::<Text>::deserialize(deserializer)?;
        let span = spanned.span();
        let Text(text) = spanned.into_inner();

        match parse_value(&text, span.clone()) {
            Ok(value) => Ok(Self::new(value, span)),
            Err(error) => Err(error.into_serde()),
        }
    }
}

impl<'de, T: FromText> Deserialize<'de> for List<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let list = Spanned::deserialize(deserializer)?;
        let span = list.span();
        Ok(Self::new(list.into_inner(), span))
    }
}

impl<T: FromText> JsonSchema for Located<T> {
    fn schema_name() -> Cow<'static, str> {
        std::any::type_name::<T>().into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let mut schema = T::schema();
        schema.insert("title".to_owned(), expected::<T>().into());
        if !T::CHOICES.is_empty() {
            schema.insert("enum".to_owned(), T::CHOICES.into());
        }
        if !T::PATTERN.is_empty() {
            schema.insert("pattern".to_owned(), T::PATTERN.into());
        }
        schema
    }
}

impl<T: FromText> JsonSchema for List<T> {
    fn schema_name() -> Cow<'static, str> {
        std::any::type_name::<Self>().into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let items = Located::<T>::json_schema(generator);
        json_schema!({
            "type": "array",
            "title": "a list in brackets",
            "items": items,
            "default": [],
        })
    }
}

/// Removes the defaults from `schema` and its subschemas, such as the `[]` that every [`List`] has.
pub(super) fn remove_defaults(schema: &mut Schema) {
    schema.remove("default");
    transform_subschemas(&mut remove_defaults, schema);
}

/// Precedes each element when a nested list is passed to [`FromText::parse`] as text: `["a", "b"]`
/// is `"\na\nb"`. Only a type whose schema allows a list receives one, such as a combined key in
/// `key.sources`.
pub(super) const LIST_MARK: &str = "\n";

/// A TOML string, integer, boolean or list, converted to the text that [`FromText::parse`]
/// receives.
struct Text(String);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TextVisitor).map(Self)
    }
}

struct TextVisitor;

impl<'de> Visitor<'de> for TextVisitor {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, a 64-bit integer or a boolean")
    }

    fn visit_str<E>(self, value: &str) -> Result<String, E> {
        Ok(value.to_owned())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<String, A::Error> {
        let mut text = String::new();
        while let Some(Text(element)) = list.next_element()? {
            text.push_str(LIST_MARK);
            text.push_str(&element);
        }
        Ok(text)
    }

    fn visit_bool<E>(self, value: bool) -> Result<String, E> {
        Ok(value.to_string())
    }

    fn visit_i64<E>(self, value: i64) -> Result<String, E> {
        Ok(value.to_string())
    }

    fn visit_u64<E>(self, value: u64) -> Result<String, E> {
        Ok(value.to_string())
    }

    fn visit_i128<E>(self, value: i128) -> Result<String, E> {
        Ok(value.to_string())
    }
}
