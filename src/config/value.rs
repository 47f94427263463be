//! The field types of the configuration structs, and how their values are parsed.

use std::{any::type_name, borrow::Cow, collections::BTreeMap, fmt, ops::Range};

use parking_lot::Mutex;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema, transform::transform_subschemas};
use serde::{
    Deserialize, Deserializer,
    de::{Error, IntoDeserializer, SeqAccess, Visitor, value::SeqAccessDeserializer},
};
use serde_json::Value;
use toml::{Spanned, de::DeValue};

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

/// A value with its span. A built-in default has none. A value that a route inherits from
/// `[defaults]` keeps the span that it has there.
#[derive(Clone)]
pub(super) struct Located<T> {
    pub(super) value: T,
    pub(super) span: Option<Span>,
}

impl<T> Located<T> {
    pub(super) fn new(value: T, span: Span) -> Self {
        let span = (span != NO_SPAN).then_some(span);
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

impl<'de, T: FromText> Deserialize<'de> for Located<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let spanned = Spanned::<Text>::deserialize(deserializer)?;
        let value = spanned.get_ref().parse().map_err(Error::custom)?;
        Ok(Self::new(value, spanned.span()))
    }
}

impl<T: FromText> JsonSchema for Located<T> {
    fn schema_name() -> Cow<'static, str> {
        type_name::<T>().into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let mut schema = T::schema();
        set_parser(&mut schema, type_name::<T>(), ValueError::find::<T>);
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

/// A list in which each element has its own span. The default is the empty list.
pub(super) type List<T> = Located<Vec<Located<T>>>;

impl<'de, T: FromText> Deserialize<'de> for List<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let list = Spanned::deserialize(deserializer)?;
        let span = list.span();
        Ok(Self::new(list.into_inner(), span))
    }
}

impl<T: FromText> JsonSchema for List<T> {
    fn schema_name() -> Cow<'static, str> {
        type_name::<Self>().into()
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

/// An error from parsing one value. It has no location.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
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

    #[must_use]
    pub(super) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

/// A [`ParseError`] about a value that may be a secret.
pub(super) struct ValueError {
    pub(super) error: ParseError,
    /// The message that replaces `error` if the value came from the environment or `${…}`. It is
    /// `None` if `error` is always safe to show.
    pub(super) redacted: Option<String>,
}

impl ValueError {
    pub(super) fn new<T: FromText>(error: ParseError) -> Self {
        let redacted = (!T::ERRORS_OMIT_INPUT).then(|| format!("expected {}", expected::<T>()));
        Self { error, redacted }
    }

    /// Returns why `value` is not a `T`, if it is not.
    fn find<T: FromText>(value: &Spanned<DeValue<'_>>) -> Option<Self> {
        let error = match Text::deserialize(value.clone().into_deserializer()) {
            Ok(text) => text.parse::<T>().err()?,
            Err(overflow) => ParseError::new(overflow.message()),
        };
        Some(Self::new::<T>(error))
    }
}

/// Parses a value that has the TOML type of its schema, and returns the error, if any.
type Parser = fn(&Spanned<DeValue<'_>>) -> Option<ValueError>;

/// The keyword with which a schema names its entry in [`PARSERS`].
pub(super) const PARSER_KEYWORD: &str = "x-parser";

/// The parser of each type of value. Deriving the schema fills it.
static PARSERS: Mutex<BTreeMap<&str, Parser>> = Mutex::new(BTreeMap::new());

/// Attaches `parser` to `schema`, under a `name` that no other parser has.
pub(super) fn set_parser(schema: &mut Schema, name: &'static str, parser: Parser) {
    PARSERS.lock().insert(name, parser);
    schema.insert(PARSER_KEYWORD.to_owned(), name.into());
}

/// Returns the parser of `schema`. A plain table or list has none.
pub(super) fn parser(schema: &Value) -> Option<Parser> {
    PARSERS
        .lock()
        .get(schema[PARSER_KEYWORD].as_str()?)
        .copied()
}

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

    /// Parses a list of strings. Only a type whose schema allows a list receives one.
    fn parse_list(_elements: &[String]) -> Result<Self, ParseError> {
        Err(ParseError::new("expected a single value"))
    }

    /// Returns the JSON Schema, without `EXPECTED`, `CHOICES` and `PATTERN`, which the caller adds.
    /// The schema's `type` says which TOML types the setting accepts. An optional `x-type` names
    /// the type in the configuration reference.
    fn schema() -> Schema {
        json_schema!({ "type": "string" })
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

/// A TOML value in the form that [`FromText`] parses.
enum Text {
    One(String),
    List(Vec<String>),
}

impl Text {
    fn parse<T: FromText>(&self) -> Result<T, ParseError> {
        match self {
            Self::One(text) => T::parse(text),
            Self::List(elements) => T::parse_list(elements),
        }
    }
}

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TextVisitor)
    }
}

struct TextVisitor;

impl<'de> Visitor<'de> for TextVisitor {
    type Value = Text;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, a 64-bit integer or a boolean")
    }

    fn visit_str<E>(self, value: &str) -> Result<Text, E> {
        Ok(Text::One(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Text, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(list)).map(Text::List)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Text, E> {
        Ok(Text::One(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Text, E> {
        Ok(Text::One(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Text, E> {
        Ok(Text::One(value.to_string()))
    }

    fn visit_i128<E>(self, value: i128) -> Result<Text, E> {
        Ok(Text::One(value.to_string()))
    }
}
