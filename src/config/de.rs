//! Deserializes a TOML tree into typed values, keeping source spans and collecting all errors.
//!
//! Tables are declared with [`table!`], which takes the name, type, default and description of each key. The same
//! declaration drives deserialization, the unknown-key check and the JSON Schema.

use std::{collections::HashMap, ops::Range, sync::Arc};

use toml::de::{DeTable, DeValue};

use super::{
    diagnostic::{Diagnostic, Severity, source::Source},
    schema::{Field, Shape},
};

/// A parsed TOML value with its span.
pub(super) type TomlValue<'v> = toml::Spanned<DeValue<'v>>;

/// A byte range in the source text.
pub(super) type Span = Range<usize>;

/// An error from parsing one value. The [`Reader`] adds the location to make it a [`Diagnostic`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ParseError {
    pub(super) message: String,
    pub(super) hint: Option<String>,
}

impl ParseError {
    pub(super) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), hint: None }
    }

    pub(super) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

/// A value with its source span. Built-in defaults have no span.
#[derive(Clone)]
pub(super) struct Located<T> {
    pub(super) value: T,
    pub(super) span: Option<Span>,
}

impl<T: PartialEq> PartialEq for Located<T> {
    /// Compares values and ignores spans.
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl<T> Located<T> {
    pub(super) fn new(value: T, span: Span) -> Self {
        Self { value, span: Some(span) }
    }

    /// Returns the value's position in the file, or `None` if the value was inherited from `base`.
    pub(super) fn span_if_overridden(&self, base: &Self) -> Option<Span> {
        self.span.clone().filter(|_| self.span != base.span)
    }
}

/// A type that is deserialized from one TOML value.
pub(super) trait Value: Clone + PartialEq {
    /// Returns the type description for the JSON Schema.
    fn shape() -> Shape;
    /// Deserializes the value. Returns `None` after reporting an error.
    fn read(input: &TomlValue<'_>, reader: &mut Reader<'_>) -> Option<Self>;
}

/// A type that is parsed from a TOML string.
pub(super) trait FromText: Clone + PartialEq {
    /// Completes the message "expected …", as in `a duration like "250ms"`.
    const EXPECTED: &'static str;
    /// The allowed strings, if the type is an enumeration.
    const CHOICES: &'static [&'static str] = &[];
    /// A regular expression for the JSON Schema, or empty for none.
    const PATTERN: &'static str = "";
    /// Whether errors from `parse` are guaranteed not to quote secret input.
    const ERRORS_OMIT_INPUT: bool = false;
    /// Parses `text`. Text from `${…}` may be secret, so its errors are replaced with a generic message unless
    /// `ERRORS_OMIT_INPUT` is set.
    fn parse(text: &str) -> Result<Self, ParseError>;
}

impl<T: FromText> Value for T {
    fn shape() -> Shape {
        Shape::Text { expected: T::EXPECTED, choices: T::CHOICES, pattern: T::PATTERN }
    }

    fn read(input: &TomlValue<'_>, reader: &mut Reader<'_>) -> Option<Self> {
        match input.get_ref().as_str() {
            Some(text) => reader.parse(text, input.span()),
            None => reader.wrong_type(T::EXPECTED, input.get_ref(), input.span()),
        }
    }
}

/// A value or table in the configuration. Parts that the file omits take a default or inherited value.
pub(super) trait Node: Clone + PartialEq {
    /// Whether the key must be present.
    const REQUIRED: bool = false;
    /// Returns the type description for the JSON Schema.
    fn shape() -> Shape;
    /// Returns the built-in default. `default` is the TOML text from the key's declaration.
    fn builtin(default: Option<&str>) -> Self;
    /// Deserializes the node, taking missing or invalid parts from `base`.
    fn read(input: &TomlValue<'_>, base: &Self, reader: &mut Reader<'_>) -> Self;
}

impl<T: Value> Node for Located<T> {
    fn shape() -> Shape {
        T::shape()
    }

    fn builtin(default: Option<&str>) -> Self {
        let source = Arc::new(Source::new("defaults", ""));
        let mut reader = Reader { reading_defaults: true, ..Reader::new(&source) };
        let value = default
            .and_then(|default| DeValue::parse(default).ok())
            .and_then(|input| T::read(&input, &mut reader))
            .expect("declared defaults are valid");
        Self { value, span: None }
    }

    fn read(input: &TomlValue<'_>, base: &Self, reader: &mut Reader<'_>) -> Self {
        // An invalid value is replaced by `base` but keeps its own span, so that `Reader::is_invalid` finds the error.
        let value = T::read(input, reader).unwrap_or_else(|| base.value.clone());
        reader.locate(value, input.span())
    }
}

/// The value of a key that has no default.
#[derive(Clone, PartialEq)]
pub(super) enum Required<T> {
    Missing,
    /// The key is present, and an error has been reported for its value.
    Invalid,
    Present(Located<T>),
}

impl<T> Required<T> {
    pub(super) fn get(&self) -> Option<&Located<T>> {
        match self {
            Self::Present(value) => Some(value),
            Self::Missing | Self::Invalid => None,
        }
    }

    pub(super) fn is_missing(&self) -> bool {
        matches!(self, Self::Missing)
    }
}

impl<T: Value> Node for Required<T> {
    const REQUIRED: bool = true;

    fn shape() -> Shape {
        T::shape()
    }

    fn builtin(_: Option<&str>) -> Self {
        Self::Missing
    }

    fn read(input: &TomlValue<'_>, _: &Self, reader: &mut Reader<'_>) -> Self {
        T::read(input, reader).map_or(Self::Invalid, |value| Self::Present(Located::new(value, input.span())))
    }
}

impl<T: Value> Value for Vec<Located<T>> {
    fn shape() -> Shape {
        Shape::List(Box::new(T::shape()))
    }

    fn read(input: &TomlValue<'_>, reader: &mut Reader<'_>) -> Option<Self> {
        let DeValue::Array(elements) = input.get_ref() else {
            return reader.wrong_type("a list in brackets", input.get_ref(), input.span());
        };
        let read_element =
            |element: &TomlValue<'_>| T::read(element, reader).map(|value| reader.locate(value, element.span()));
        let values: Vec<_> = elements.iter().map(read_element).collect();
        // One invalid element invalidates the list. A partial list could cause misleading follow-up errors.
        values.into_iter().collect()
    }
}

/// A table with a fixed set of keys, implemented by [`table!`].
pub(super) trait Table: Clone + PartialEq {
    /// Returns the declared keys.
    fn fields() -> Vec<Field>;
    /// Returns the table with all keys at their built-in defaults.
    fn initial() -> Self;
    /// Deserializes the declared keys and ignores any others.
    fn read_fields(input: &DeTable<'_>, base: &Self, reader: &mut Reader<'_>) -> Self;
}

impl<T: Table> Node for T {
    fn shape() -> Shape {
        Shape::Table(T::fields())
    }

    fn builtin(_: Option<&str>) -> Self {
        <T as Table>::initial()
    }

    fn read(input: &TomlValue<'_>, base: &Self, reader: &mut Reader<'_>) -> Self {
        let DeValue::Table(table) = input.get_ref() else {
            reader.wrong_type::<()>("a table", input.get_ref(), input.span());
            return base.clone();
        };
        reader.report_unknown_keys(table, &T::fields());
        T::read_fields(table, base, reader)
    }
}

/// Declares a struct and implements [`Table`] for it. Each entry is a doc comment followed by `key: Type = "default as
/// TOML";`.
macro_rules! table {
    (@default) => { None };
    (@default $default:literal) => { Some($default) };
    (
        $(#[doc = $about:literal])*
        $table:ident { $( $(#[doc = $doc:literal])+ $key:ident: $node:ty $(= $default:literal)?; )+ }
    ) => {
        $(#[doc = $about])*
        #[derive(Clone, PartialEq)]
        pub(in crate::config) struct $table { $( $(#[doc = $doc])+ pub(super) $key: $node, )+ }

        impl $crate::config::de::Table for $table {
            fn fields() -> Vec<$crate::config::schema::Field> {
                vec![$( $crate::config::schema::Field {
                    name: stringify!($key),
                    doc: concat!($($doc),+).trim_start(),
                    default: table!(@default $($default)?),
                    required: <$node as $crate::config::de::Node>::REQUIRED,
                    shape: <$node as $crate::config::de::Node>::shape(),
                }, )+]
            }

            fn initial() -> Self {
                Self { $( $key: <$node as $crate::config::de::Node>::builtin(table!(@default $($default)?)), )+ }
            }

            fn read_fields(
                found: &toml::de::DeTable<'_>,
                base: &Self,
                reader: &mut $crate::config::de::Reader<'_>,
            ) -> Self {
                Self { $( $key: reader.field(found, stringify!($key), &base.$key), )+ }
            }
        }
    };
}
pub(super) use table;

/// The result of expanding a string that contains `${…}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Interpolation {
    /// Expansion succeeded. Holds the string's first `${…}` reference, which diagnostics show in place of the expanded
    /// value.
    Expanded(String),
    /// Expansion failed, and the error has been reported.
    Failed,
}

/// Deserialization state and collected diagnostics for one configuration.
pub(super) struct Reader<'a> {
    source: &'a Arc<Source>,
    /// The result of `${…}` expansion for each affected string, keyed by the string's byte offset in the file.
    interpolations: HashMap<usize, Interpolation>,
    /// The keys that lead to the value being read, such as `["store", "tls", "ca"]`.
    path: Vec<&'static str>,
    /// Set while parsing built-in defaults, which have no position in the file.
    reading_defaults: bool,
    pub(super) diagnostics: Vec<Diagnostic>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(source: &'a Arc<Source>) -> Self {
        Self {
            source,
            interpolations: HashMap::new(),
            path: Vec::new(),
            reading_defaults: false,
            diagnostics: Vec::new(),
        }
    }

    pub(super) fn source(&self) -> &Source {
        self.source
    }

    fn locate<T>(&self, value: T, span: Span) -> Located<T> {
        Located { value, span: (!self.reading_defaults).then_some(span) }
    }

    /// Returns whether an error has been reported for exactly this span.
    pub(super) fn has_error_at(&self, span: &Option<Span>) -> bool {
        self.diagnostics.iter().any(|diagnostic| diagnostic.severity == Severity::Error && diagnostic.span == *span)
    }

    /// Returns whether an error has been reported within `value`. Validation uses this to avoid also reporting the
    /// value as missing.
    pub(super) fn is_invalid<T>(&self, value: &Located<T>) -> bool {
        let Some(value_span) = &value.span else { return false };
        let is_inside = |span: &Span| value_span.start <= span.start && span.end <= value_span.end;
        let errors = self.diagnostics.iter().filter(|diagnostic| diagnostic.severity == Severity::Error);
        errors.filter_map(|diagnostic| diagnostic.span.as_ref()).any(is_inside)
    }

    pub(super) fn record_interpolation(&mut self, start: usize, interpolation: Interpolation) {
        self.interpolations.insert(start, interpolation);
    }

    pub(super) fn error(&mut self, span: impl Into<Option<Span>>, message: impl Into<String>, hint: Option<String>) {
        self.report(Severity::Error, span, message, hint);
    }

    pub(super) fn report(
        &mut self,
        severity: Severity,
        span: impl Into<Option<Span>>,
        message: impl Into<String>,
        hint: Option<String>,
    ) {
        self.diagnostics.push(Diagnostic::new(self.source, severity, span.into(), message, hint));
    }

    /// Reports a type mismatch and returns `None`.
    pub(super) fn wrong_type<T>(&mut self, expected: &str, input: &DeValue<'_>, span: Span) -> Option<T> {
        self.error(span, format!("expected {expected}, found {}", input.type_str()), None);
        None
    }

    /// Parses the string at `span`. Returns `None` after reporting an error.
    pub(super) fn parse<T: FromText>(&mut self, text: &str, span: Span) -> Option<T> {
        let error = match (self.interpolations.get(&span.start), T::parse(text)) {
            (Some(Interpolation::Failed), _) => return None,
            (_, Ok(value)) => return Some(value),
            (None, Err(error)) => error,
            (Some(Interpolation::Expanded(expression)), Err(error)) if T::ERRORS_OMIT_INPUT => {
                ParseError { message: format!("invalid value from `{expression}`: {}", error.message), ..error }
            }
            (Some(Interpolation::Expanded(expression)), Err(_)) => {
                ParseError::new(format!("invalid value from `{expression}`: expected {}", T::EXPECTED))
            }
        };
        self.error(span, error.message, error.hint);
        None
    }

    /// Returns the interpolation result for the string at `span`, or `None` for a literal value.
    pub(super) fn interpolation(&self, span: &Span) -> Option<&Interpolation> {
        self.interpolations.get(&span.start)
    }

    /// Deserializes `key`, or returns `base` if the key is absent.
    pub(super) fn field<N: Node>(&mut self, table: &DeTable<'_>, key: &'static str, base: &N) -> N {
        let Some(input) = table.get(key) else { return base.clone() };
        self.path.push(key);
        let value = N::read(input, base, self);
        self.path.pop();
        value
    }

    /// Reports every key of `table` that is not declared in `fields`.
    pub(super) fn report_unknown_keys(&mut self, table: &DeTable<'_>, fields: &[Field]) {
        for key in table.keys() {
            let name: &str = key.get_ref();
            if fields.iter().any(|field| field.name == name) {
                continue;
            }
            let path = self.path.join(".");
            let in_table = if path.is_empty() { String::new() } else { format!(" in `{path}`") };
            let hint = super::schema::unknown_key_hint(name, fields);
            self.error(key.span(), format!("unknown key `{name}`{in_table}"), hint);
        }
    }

    /// Runs `read` with `key` appended to the key path shown in diagnostics.
    pub(super) fn with_key<T>(&mut self, key: &'static str, read: impl FnOnce(&mut Self) -> T) -> T {
        self.path.push(key);
        let value = read(self);
        self.path.pop();
        value
    }
}
