//! The route's `key` settings: where a request has its idempotency key, and which keys are valid.

use std::{str::FromStr, time::Duration};

use http::HeaderName;
use regex::Regex;

use super::match_budget::Size;
use crate::idempotency::message::{FieldSource, ParseSourceError};

/// The location and format of the idempotency key.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyRules {
    /// Where to look for the key, in order.
    pub sources: Vec<KeySource>,
    /// How long the completed record of a `request-hash` key is kept. Within this time, an
    /// identical request counts as a retry.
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
    fn default() -> Self {
        let standard_header = HeaderName::from_static("idempotency-key");

        Self {
            sources: vec![KeySource::header(standard_header)],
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
        self.fields().filter_map(|field| {
            if let FieldSource::Header(name) = field {
                Some(name)
            } else {
                None
            }
        })
    }

    /// Returns the places in which a client can send a key or a part of one.
    pub fn fields(&self) -> impl Iterator<Item = &FieldSource> {
        self.sources.iter().flat_map(KeySource::fields)
    }

    /// Lists the sources for people, as in `a or b and c`. `describe_field` names each field.
    pub fn describe(&self, describe_field: impl Fn(&FieldSource) -> String) -> String {
        let mut alternatives = Vec::new();

        for source in &self.sources {
            let names: Vec<String> = source.fields().iter().map(&describe_field).collect();
            // `request-hash` has no fields, and is left out because a client cannot send it.
            if !names.is_empty() {
                alternatives.push(names.join(" and "));
            }
        }
        alternatives.join(" or ")
    }

    /// Returns whether a client can send the key in the body.
    pub fn has_body_field(&self) -> bool {
        self.fields().any(FieldSource::reads_body)
    }

    /// Returns whether a request without a key is identified by its hash.
    pub fn has_request_hash(&self) -> bool {
        self.sources.contains(&KeySource::RequestHash)
    }

    /// Returns whether every request is identified by its hash, so that clients have no key.
    pub fn has_only_request_hash(&self) -> bool {
        self.sources == [KeySource::RequestHash]
    }
}

/// A regular expression that must match the whole key.
#[derive(Clone, Debug)]
pub struct KeyPattern {
    source: String,
    anchored: Regex,
    size: Size,
}

impl KeyPattern {
    /// Compiles `source` (in `regex` crate syntax), anchored at both ends.
    ///
    /// # Errors
    /// Fails if `source` is not a valid regular expression.
    pub fn new(source: &str) -> Result<Self, regex::Error> {
        // Parse the pattern alone first, because `a)(b` would be valid inside the anchoring
        // group.
        let parsed =
            regex_syntax::parse(source).map_err(|error| regex::Error::Syntax(error.to_string()))?;

        let anchored = match Regex::new(&format!(r"\A(?:{source})\z")) {
            Ok(anchored) => anchored,
            // In verbose mode (`(?x)`), a trailing `#` comment includes the group's closing
            // parenthesis, unless a newline ends the comment first.
            Err(_) => Regex::new(&format!("\\A(?:{source}\n)\\z"))?,
        };
        Ok(Self {
            source: source.to_owned(),
            anchored,
            size: Size::of(&parsed),
        })
    }

    pub(crate) fn matches(&self, key: &str) -> bool {
        self.size.try_charge(key.len()) && self.anchored.is_match(key)
    }

    /// Returns the pattern as configured.
    pub fn source(&self) -> &str {
        &self.source
    }
}

impl PartialEq for KeyPattern {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

/// A place where a request may have its idempotency key. `FromStr` and `Display` use the
/// configuration syntax.
#[derive(Clone, Debug, PartialEq, Eq, Hash, derive_more::Display)]
pub enum KeySource {
    /// A value that the client sends.
    Field(FieldSource),
    /// Several values that together are the key. The key is present only if all of them are.
    #[display("{:?}", _0.iter().map(ToString::to_string).collect::<Vec<_>>())]
    Combined(Vec<FieldSource>),
    /// `request-hash`: the request's fingerprint. Every request has one.
    #[display("request-hash")]
    RequestHash,
}

impl KeySource {
    /// Returns the source `header:NAME`.
    pub fn header(name: HeaderName) -> Self {
        Self::Field(FieldSource::Header(name))
    }

    /// Returns the header name of a `header:NAME` source.
    pub fn as_header(&self) -> Option<&HeaderName> {
        match self {
            Self::Field(FieldSource::Header(name)) => Some(name),
            Self::Field(_) | Self::Combined(_) | Self::RequestHash => None,
        }
    }

    /// Returns the values that the client must send for this source.
    pub fn fields(&self) -> &[FieldSource] {
        match self {
            Self::Field(field) => std::slice::from_ref(field),
            Self::Combined(fields) => fields,
            Self::RequestHash => &[],
        }
    }
}

impl FromStr for KeySource {
    type Err = ParseSourceError;

    fn from_str(text: &str) -> Result<Self, ParseSourceError> {
        if text == "request-hash" {
            Ok(Self::RequestHash)
        } else {
            text.parse().map(Self::Field)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str, key: &str) -> bool {
        KeyPattern::new(pattern).unwrap().matches(key)
    }

    #[test]
    fn pattern_must_match_whole_key() {
        assert!(matches("[0-9]+", "123"));
        assert!(!matches("[0-9]+", "123x"));
        assert!(!matches("[0-9]+", "x123"));
        assert!(!matches("[0-9]+", ""));
    }

    #[test]
    fn every_alternative_is_anchored() {
        assert!(matches("a|ab", "a"));
        assert!(matches("a|ab", "ab"));
        assert!(!matches("a|ab", "abc"));
        assert!(!matches("a|ab", "xab"));
        assert!(matches("a|", ""));
        assert!(!matches("a|", "b"));
    }

    #[test]
    fn pattern_may_include_anchors() {
        assert!(matches("^a$", "a"));
        assert!(matches("^a$|^b$", "b"));
        assert!(!matches("^a$|^b$", "ab"));
        assert!(matches(r"\Aa\z", "a"));
    }

    #[test]
    fn newline_does_not_satisfy_anchor() {
        assert!(!matches("a$", "a\n"));
        assert!(!matches("a", "a\n"));
        assert!(!matches("(?m)^a$", "a\nb"));
        assert!(!matches("(?m)^a$", "b\na"));
    }

    #[test]
    fn verbose_mode_comment_preserves_anchor() {
        assert!(matches("(?x) a b # a comment", "ab"));
        assert!(!matches("(?x) a b # a comment", "abc"));
        assert!(!matches("(?x) a b # a comment", "xab"));
        assert!(matches("(?x) a # one\n b # two )(", "ab"));
        assert!(!matches("(?x) a # one\n b # two )(", "abc"));
        assert!(matches("(?x: a # one\n) b", "a b"));
    }

    #[test]
    fn flags_do_not_affect_anchors() {
        assert!(matches("(?i)abc", "ABC"));
        assert!(!matches("(?i)abc", "ABCD"));
        assert!(matches("(?s).+", "ab"));
        assert!(matches("(?U)a+", "aaa"));
        assert!(!matches("(?i-u:k)", "kk"));
    }

    #[test]
    fn usual_patterns_compile() {
        let uuid = r"(?i)[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}";
        assert!(matches(uuid, "8e03978e-40d5-43dd-bc93-6894A57F9324"));
        assert!(!matches(uuid, "8e03978e-40d5-43dd-bc93-6894A57F9324 "));
        assert!(matches(r"\w[\w.-]{7,}", "order_17.retry-2"));
        assert!(matches(r"[\p{L}\p{N}]+", "order17"));
    }

    #[test]
    fn unbalanced_pattern_is_rejected() {
        for pattern in [
            "a)(b",
            ")",
            "(",
            "(?:a",
            "a|b)|(c",
            "[a",
            "(?x) a # )\n)(",
            "a\\",
        ] {
            assert!(KeyPattern::new(pattern).is_err(), "{pattern:?}");
        }
    }

    #[test]
    fn patterns_are_compared_by_source() {
        let pattern = KeyPattern::new("a|b").unwrap();
        assert_eq!(pattern.source(), "a|b");
        assert_eq!(pattern, KeyPattern::new("a|b").unwrap());
        assert_ne!(pattern, KeyPattern::new("b|a").unwrap());
    }
}
