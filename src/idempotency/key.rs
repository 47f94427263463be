//! Parsing and validation of idempotency keys.

mod source;

use std::{fmt, time::Duration};

use http::{HeaderMap, HeaderName};
use sfv::{BareItemFromInput, KeyRef, Parser, visitor::ParameterVisitor};

pub use self::source::KeySource;
use super::{
    extract::{ExtractError, FieldSource},
    header_value::trim_ows,
};

/// Starts every `request-hash` key. A client cannot send such a key, because it contains a control character.
const REQUEST_HASH_PREFIX: &str = "request-hash\n";

/// Separates the parts of a combined key. No part can contain it, because it is a control character.
const PART_SEPARATOR: char = '\t';

/// A validated, unquoted idempotency key. Keys are treated as secrets, so `Debug` omits the value.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct IdempotencyKey {
    text: String,
    /// With `key.per_path`, the canonical path within which the key is unique.
    path: Option<String>,
}

/// The reason a key is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum KeyError {
    /// The header appears more than once.
    DuplicateHeader,
    /// The value is a list, an unquoted key containing one of `" , ; \`, or a string with parameters or invalid
    /// quoting.
    Malformed,
    /// The key is empty or only whitespace.
    Empty,
    /// Longer than the route's `key.max_length`.
    TooLong {
        /// The limit, in bytes.
        limit: usize,
    },
    /// Bytes outside 0x20–0x7E.
    Charset,
    /// A space in a key that is not quoted.
    UnquotedSpace,
    /// Does not match the route's `key.pattern`.
    Pattern,
    /// A key in the query or body contains a control character.
    ControlCharacter,
    /// The key cannot be read from the query or body.
    Unreadable(ExtractError),
}

impl IdempotencyKey {
    /// Returns the key in the header `name`, or `None` if the header is absent.
    ///
    /// # Errors
    /// Fails if the header is repeated, is malformed or violates `rules`.
    pub fn from_header(headers: &HeaderMap, name: &HeaderName, rules: &KeyRules) -> Result<Option<Self>, KeyError> {
        let mut values = headers.get_all(name).iter();
        let Some(value) = values.next() else { return Ok(None) };
        if values.next().is_some() {
            return Err(KeyError::DuplicateHeader);
        }
        Self::parse(value.as_bytes(), rules).map(Some)
    }

    /// Parses a header value: either a structured field string (RFC 9651 §4.2.5) or the same key without quotes.
    ///
    /// # Errors
    /// Fails if the value is malformed or violates `rules`.
    pub fn parse(value: &[u8], rules: &KeyRules) -> Result<Self, KeyError> {
        let value = trim_ows(value);
        if !value.iter().all(|byte| matches!(byte, b' '..=b'~')) {
            return Err(KeyError::Charset);
        }
        let key = match value.first() {
            None => return Err(KeyError::Empty),
            Some(b'"') => parse_quoted(value)?,
            Some(_) => parse_bare(value)?,
        };
        Self::validate(key, rules)
    }

    /// Accepts a decoded value from the query or body exactly as it is, without trimming or unquoting.
    ///
    /// # Errors
    /// Fails if the value is blank, contains a control character or violates `rules`.
    pub fn from_field(value: String, rules: &KeyRules) -> Result<Self, KeyError> {
        if value.contains(char::is_control) {
            return Err(KeyError::ControlCharacter);
        }
        Self::validate(value, rules)
    }

    /// Returns the `request-hash` key of a request with this fingerprint.
    #[must_use]
    pub fn request_hash(fingerprint: &[u8; 32]) -> Self {
        Self { text: format!("{REQUEST_HASH_PREFIX}{}", hex::encode(fingerprint)), path: None }
    }

    /// Returns whether this is a `request-hash` key, which neither the client nor the upstream knows.
    #[must_use]
    pub fn is_request_hash(&self) -> bool {
        self.text.starts_with(REQUEST_HASH_PREFIX)
    }

    /// Returns the key that combines this one with a further `part`.
    #[must_use]
    pub fn combine(self, part: Self) -> Self {
        Self { text: format!("{}{PART_SEPARATOR}{}", self.text, part.text), ..self }
    }

    /// Returns the values that the key consists of: one, unless it is combined.
    pub fn parts(&self) -> impl Iterator<Item = &str> {
        self.text.split(PART_SEPARATOR)
    }

    fn validate(key: String, rules: &KeyRules) -> Result<Self, KeyError> {
        // A blank key usually comes from an unfilled template, and would be shared by unrelated requests.
        if key.trim_ascii().is_empty() {
            return Err(KeyError::Empty);
        }
        if key.len() > rules.max_length {
            return Err(KeyError::TooLong { limit: rules.max_length });
        }
        if rules.pattern.as_ref().is_some_and(|pattern| !pattern.matches(&key)) {
            return Err(KeyError::Pattern);
        }
        Ok(Self { text: key, path: None })
    }

    /// Returns the key, for hashing and for the probe path. Do not log it.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Makes this a different key from the same text on any other canonical `path`.
    #[must_use]
    pub fn on_path(self, path: String) -> Self {
        Self { path: Some(path), ..self }
    }

    pub(super) fn path(&self) -> Option<&str> {
        self.path.as_deref()
    }
}

impl fmt::Debug for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("IdempotencyKey(…)")
    }
}

/// The location and format of the idempotency key.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyRules {
    /// Where to look for the key, in order.
    pub sources: Vec<KeySource>,
    /// How long the completed record of a `request-hash` key is kept.
    pub window: Duration,
    /// Whether a request without a key is rejected.
    pub required: bool,
    /// Whether the request path is part of the record ID.
    pub per_path: bool,
    /// Whether the upstream receives the key headers.
    pub forward: bool,
    /// The longest key, in bytes after unquoting.
    pub max_length: usize,
    /// An optional pattern that the whole key must match.
    pub pattern: Option<KeyPattern>,
}

impl Default for KeyRules {
    /// Returns the defaults of the configuration file.
    fn default() -> Self {
        Self {
            sources: vec![KeySource::header(HeaderName::from_static("idempotency-key"))],
            window: Duration::from_secs(10),
            required: false,
            per_path: false,
            forward: true,
            max_length: 255,
            pattern: None,
        }
    }
}

impl KeyRules {
    /// Returns the headers that may contain the key.
    pub fn headers(&self) -> impl Iterator<Item = &HeaderName> {
        self.fields().filter_map(|field| if let FieldSource::Header(name) = field { Some(name) } else { None })
    }

    /// Returns the places in which a client can send a key or a part of one.
    pub fn fields(&self) -> impl Iterator<Item = &FieldSource> {
        self.sources.iter().flat_map(KeySource::fields)
    }

    /// Lists the sources for a reader, as in `a or b and c`.
    pub fn describe(&self, describe: impl Fn(&FieldSource) -> String) -> String {
        let sources = self.sources.iter().map(KeySource::fields).filter(|fields| !fields.is_empty());
        let sources = sources.map(|fields| fields.iter().map(&describe).collect::<Vec<_>>().join(" and "));
        sources.collect::<Vec<_>>().join(" or ")
    }

    /// Returns whether a client can send the key in the body.
    #[must_use]
    pub fn has_body_field(&self) -> bool {
        self.fields().any(FieldSource::reads_body)
    }

    /// Returns whether a request without a key is identified by its hash.
    #[must_use]
    pub fn has_request_hash(&self) -> bool {
        self.sources.contains(&KeySource::RequestHash)
    }

    /// Returns [`window`](Self::window) if it applies to `key`.
    #[must_use]
    pub fn window_for(&self, key: &IdempotencyKey) -> Option<Duration> {
        key.is_request_hash().then_some(self.window)
    }
}

/// A regular expression that must match the whole key.
#[derive(Clone, Debug)]
pub struct KeyPattern {
    source: String,
    anchored: regex::Regex,
}

impl KeyPattern {
    /// Compiles `source` (in `regex` crate syntax), anchored at both ends.
    ///
    /// # Errors
    /// Fails if `source` is not a valid regular expression.
    pub fn new(source: &str) -> Result<Self, regex::Error> {
        // Validate the pattern alone first, because `a)(b` would be valid inside the anchoring group.
        regex::Regex::new(source)?;
        // In verbose mode (`(?x)`), a trailing `#` comment would include the closing parenthesis. Retry with a newline
        // before it.
        let anchored = regex::Regex::new(&format!(r"\A(?:{source})\z"))
            .or_else(|_| regex::Regex::new(&format!("\\A(?:{source}\n)\\z")))?;
        Ok(Self { source: source.to_owned(), anchored })
    }

    /// Returns whether the whole of `key` matches.
    #[must_use]
    pub fn matches(&self, key: &str) -> bool {
        self.anchored.is_match(key)
    }

    /// Returns the pattern as configured.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.source
    }
}

impl PartialEq for KeyPattern {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

/// Parses an unquoted key: visible ASCII except for the structured field delimiters.
fn parse_bare(value: &[u8]) -> Result<String, KeyError> {
    // Check delimiters first, so that `a, b` is reported as `Malformed` (a list) rather than `UnquotedSpace`.
    if value.iter().any(|byte| matches!(byte, b'"' | b',' | b';' | b'\\')) {
        return Err(KeyError::Malformed);
    }
    if value.contains(&b' ') {
        return Err(KeyError::UnquotedSpace);
    }
    String::from_utf8(value.to_vec()).map_err(|_| KeyError::Charset)
}

/// Parses a structured field string (RFC 9651 §4.2.5). Parameters are rejected rather than ignored, because a client
/// may intend `"a";v=1` and `"a";v=2` to be different keys.
fn parse_quoted(value: &[u8]) -> Result<String, KeyError> {
    let string = |item: BareItemFromInput<'_>| match item {
        BareItemFromInput::String(text) => Ok(NoParameters(text.as_str().to_owned())),
        BareItemFromInput::Decimal(_)
        | BareItemFromInput::Integer(_)
        | BareItemFromInput::ByteSequence(_)
        | BareItemFromInput::Boolean(_)
        | BareItemFromInput::Token(_)
        | BareItemFromInput::Date(_)
        | BareItemFromInput::DisplayString(_) => Err(fmt::Error),
    };
    Parser::new(value).parse_item_with_visitor(string).map_err(|_| KeyError::Malformed)
}

/// A visitor that returns the item's value, and fails if the item has parameters.
struct NoParameters(String);

impl<'de> ParameterVisitor<'de> for NoParameters {
    type Out = String;
    type Error = fmt::Error;

    fn parameter(&mut self, _: &'de KeyRef, _: BareItemFromInput<'de>) -> Result<(), fmt::Error> {
        Err(fmt::Error)
    }

    fn finish(self) -> Result<String, fmt::Error> {
        Ok(self.0)
    }
}

#[cfg(test)]
mod tests;
