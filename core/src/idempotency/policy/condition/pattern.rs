//! The regular expression in a condition such as `json:/method~=pay|refund`.

use std::{
    hash::{Hash, Hasher},
    sync::Arc,
};

use regex_automata::{meta::Regex, nfa::thompson::WhichCaptures};
use regex_syntax::{
    ParserBuilder,
    hir::{ErrorKind, Hir, Look},
};

use crate::idempotency::policy::match_budget::Size;

const MAX_SOURCE_BYTES: usize = 1024;

/// A match takes time in proportion to the length of the value and, at worst, to this size.
const MAX_COMPILED_BYTES: usize = 64 << 10;

/// A regular expression over bytes that must match a whole value. Two patterns are equal if they
/// have the same text.
#[derive(Clone, derive_more::Debug, derive_more::Display)]
#[debug("Pattern({source:?})")]
#[display("{source}")]
pub struct Pattern {
    source: Arc<str>,
    anchored: Arc<Regex>,
    size: Size,
}

/// The reason a text is not a [`Pattern`]. No message quotes the text, which may be a secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum PatternError {
    #[error("the pattern is not a valid regular expression: {0}")]
    Syntax(String),
    // With `(?u)` for the whole pattern, `.` would stop at a byte that is not UTF-8.
    #[error(
        "the pattern has a class that is not ASCII; enable Unicode with `(?u)` for that part \
         only, as in `(?u:[äö])`"
    )]
    NeedsUnicode,
    #[error("the pattern is longer than {MAX_SOURCE_BYTES} bytes; split it among conditions")]
    TooLong,
    #[error("the pattern is too complex; shorten it, or use `+` for a count such as `{{5000}}`")]
    TooComplex,
}

impl From<regex_syntax::Error> for PatternError {
    fn from(error: regex_syntax::Error) -> Self {
        use regex_syntax::Error::{Parse, Translate};

        match error {
            Translate(error) if *error.kind() == ErrorKind::UnicodeNotAllowed => Self::NeedsUnicode,
            Translate(error) => Self::Syntax(error.kind().to_string()),
            Parse(error) => Self::Syntax(error.kind().to_string()),
            // The library's enum is not exhaustive.
            _ => Self::Syntax("its syntax is not supported".to_owned()),
        }
    }
}

impl Pattern {
    /// Compiles `source`, which has the syntax of the `regex` crate.
    pub(super) fn new(source: &str) -> Result<Self, PatternError> {
        if source.len() > MAX_SOURCE_BYTES {
            return Err(PatternError::TooLong);
        }

        // `.*` must not stop at a line break or at a byte that is not UTF-8. A success would then
        // look like a failure, and run again.
        let mut parser = ParserBuilder::new()
            .unicode(false)
            .utf8(false)
            .dot_matches_new_line(true)
            .build();
        let parsed = parser.parse(source)?;
        let size = Size::of(&parsed);

        let config = Regex::config()
            .nfa_size_limit(Some(MAX_COMPILED_BYTES))
            .which_captures(WhichCaptures::Implicit)
            .utf8_empty(false);
        let whole = Hir::concat(vec![Hir::look(Look::Start), parsed, Hir::look(Look::End)]);
        let anchored = Regex::builder()
            .configure(config)
            .build_from_hir(&whole)
            .map_err(|_| PatternError::TooComplex)?;

        Ok(Self {
            source: source.into(),
            anchored: Arc::new(anchored),
            size,
        })
    }

    /// Returns the pattern as configured.
    pub fn as_str(&self) -> &str {
        &self.source
    }

    /// Returns whether the pattern matches all of `value`.
    pub fn matches(&self, value: impl AsRef<[u8]>) -> bool {
        let value = value.as_ref();
        self.size.try_charge(value.len()) && self.anchored.is_match(value)
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl Eq for Pattern {}

impl Hash for Pattern {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.source.hash(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_matches_the_whole_value_byte_by_byte() {
        for (source, value, expected) in [
            ("pay|refund", &b"refund"[..], true),
            ("pay|refund", b"payout", false),
            ("pay|refund", b"no-refund", false),
            ("pay|payout", b"payout", true),
            ("pay", b"pay\n", false),
            ("(?m)^pay$", b"list\npay", false),
            ("(?x) pay # a comment", b"pay", true),
            ("(?i)pay", b"PAY", true),
            ("OK.*", b"OK\r\n\xFF", true),
            ("é", "é".as_bytes(), true),
            (".", "é".as_bytes(), false),
            ("..", "é".as_bytes(), true),
            ("(?iu)é", "É".as_bytes(), true),
            ("(?u:[äö]).*", b"\xC3\xB6\xFF", true),
            (r"(?u:\p{Lu})", "É".as_bytes(), true),
        ] {
            let pattern = Pattern::new(source).unwrap();

            assert_eq!(pattern.matches(value), expected, "{source} on {value:?}");
        }
    }

    #[test]
    fn invalid_and_large_patterns_are_refused_without_being_quoted() {
        for (source, expected) in [
            ("secret)(b", "unopened group"),
            (r"(secret)\1", "backreferences"),
            ("secret[é]", "`(?u)`"),
            (r"secret\p{Lu}", "`(?u)`"),
            ("secret.{5000}", "too complex"),
            ("((secret{999}){999}){999}", "too complex"),
            (&"secret".repeat(200), "longer than 1024 bytes"),
        ] {
            let message = Pattern::new(source).unwrap_err().to_string();

            assert!(message.contains(expected), "{message}");
            assert!(!message.contains("secret"), "{message}");
        }

        assert!(Pattern::new(&"a".repeat(MAX_SOURCE_BYTES)).is_ok());
        assert!(Pattern::new(&format!("(?i){}", "a".repeat(500))).is_ok());
    }
}
