//! The field types of the configuration structs: [`Located`] for one value and [`List`] for
//! several.
//!
//! Both implement `Deserialize` and `JsonSchema` for any [`FromText`] type, including types from
//! other crates. Every value keeps its *span*, the byte range at which it was written, so that a
//! diagnostic can point to it.
//!
//! A value is deserialized in these steps:
//!
//! 1. The TOML string, integer or boolean is converted to [`Text`]. So is a list within a [`List`].
//! 2. [`FromText::parse`] parses that text, or returns a [`ParseError`].
//! 3. Such an error gets its span, and passes through serde as a [`ValueError`].

mod error;
mod from_text;
mod text;

use std::{borrow::Cow, ops::Range};

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema, transform::transform_subschemas};
use serde::{Deserialize, Deserializer};
use toml::Spanned;

pub(super) use self::{
    error::{ValueError, parse_in_visitor, parse_value},
    from_text::{FromText, LIST_MARK, ParseError},
};
use self::{from_text::expected, text::Text};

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
