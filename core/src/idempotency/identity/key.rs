//! Idempotency keys: their parsing, and their validation against the route's [`KeyRules`].
//!
//! A key is one value from the client, several *combined* values, or the request's fingerprint
//! (`request-hash`).

use hex::FromHex;
use http::{HeaderMap, HeaderName};
use sfv::{
    BareItemFromInput, KeyRef, Parser,
    visitor::{BareItemVisitor, Ignored, ParameterVisitor},
};
use uuid::{Uuid, Variant, fmt::Hyphenated};

use super::fingerprint::{Fingerprint, Oversize};
use crate::idempotency::{
    message::{
        ExtractError,
        request::{single_header, trim_ows},
    },
    policy::KeyRules,
};

/// Starts every `request-hash` key. A client cannot send such a key, because it contains a control
/// character. Frozen: see `docs/upgrading.md`.
const REQUEST_HASH_PREFIX: &str = "request-hash\n";

/// Separates the parts of a combined key. No part can contain it, because it is a control
/// character. Frozen: see `docs/upgrading.md`.
const PART_SEPARATOR: char = '\t';

/// What a cancellation may append to the header with its key. It makes the key invalid, so the
/// request cannot execute if a proxy drops `Idempotency-Cancel`.
pub const CANCEL_SUFFIX: &str = ";cancel";

/// A validated, unquoted idempotency key. Keys are treated as secrets, so `Debug` omits the value.
#[derive(Clone, PartialEq, Eq, Hash, derive_more::Debug)]
#[debug("IdempotencyKey(…)")]
pub struct IdempotencyKey {
    text: String,
    /// With `key.per_path`, the canonical path within which the key is unique.
    path: Option<String>,
}

/// The reason a key is invalid. The messages are sent to clients, and contain no request data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum KeyError {
    /// The header appears more than once.
    #[error("it appears more than once")]
    RepeatedHeader,
    /// The value is a list, an unquoted key containing one of `" , ; \`, or a string with
    /// parameters or invalid quoting.
    #[error("it must be a single string, quoted or unquoted, without parameters")]
    Malformed,
    /// The header ends with [`CANCEL_SUFFIX`].
    #[error(
        "only a request with `Idempotency-Cancel: true` may append `;cancel` to it; a proxy may \
         have dropped that header"
    )]
    CancelSuffix,
    /// The key is empty or only whitespace.
    #[error("it is empty")]
    Empty,
    /// The key is longer than the route's `key.max_length`.
    #[error("it is longer than {limit} bytes")]
    TooLong {
        /// The limit, in bytes.
        limit: usize,
    },
    /// The header contains a byte outside 0x20–0x7E.
    #[error("it must contain only printable ASCII")]
    Charset,
    /// The key contains a space, but is not quoted.
    #[error("it contains a space; remove the space or put the key in double quotes")]
    UnquotedSpace,
    /// The key does not match the route's `key.pattern`.
    #[error("it does not match the key format that this API requires")]
    Pattern,
    /// A key in the query or body contains a control character.
    #[error("it contains a control character")]
    ControlCharacter,
    /// The key cannot be read from the query or body.
    #[error("{0}")]
    Unreadable(ExtractError),
    /// The key would be a `request-hash`, but the body cannot be parsed as the setting
    /// `fingerprint.body` requires.
    #[error("the request is identified by its content, but the body is compressed or malformed")]
    NotNormalized,
    /// The key would be a `request-hash`, but the body is too large for `fingerprint.body`.
    #[error("the request is identified by its content, but the body has {0}")]
    BodyTooLarge(Oversize),
}

impl IdempotencyKey {
    pub(crate) fn from_header(
        headers: &HeaderMap,
        name: &HeaderName,
        rules: &KeyRules,
    ) -> Result<Option<Self>, KeyError> {
        let value = single_header(headers, name).map_err(|_| KeyError::RepeatedHeader)?;
        value
            .map(|value| Self::parse(value.as_bytes(), rules))
            .transpose()
    }

    /// Parses a header value: either a structured field string (RFC 9651 §4.2.5) or the same key
    /// without quotes.
    ///
    /// # Errors
    /// Fails if the value is malformed or violates `rules`.
    pub fn parse(value: &[u8], rules: &KeyRules) -> Result<Self, KeyError> {
        Self::validate(Self::unquote(value)?, rules)
    }

    /// Returns whether the header `value` has this key, with or without quotes.
    pub fn is_in_header(&self, value: &[u8]) -> bool {
        Self::unquote(value).is_ok_and(|text| text == self.text)
    }

    fn unquote(value: &[u8]) -> Result<String, KeyError> {
        let value = trim_ows(value);
        if has_byte(value, |byte| !matches!(byte, b' '..=b'~')) {
            return Err(KeyError::Charset);
        }
        if value.ends_with(CANCEL_SUFFIX.as_bytes()) {
            return Err(KeyError::CancelSuffix);
        }

        match value.first() {
            None => Err(KeyError::Empty),
            Some(b'"') => parse_quoted(value),
            Some(_) => parse_bare(value),
        }
    }

    /// Accepts a decoded value from the query or body exactly as it is, without trimming or
    /// unquoting.
    ///
    /// # Errors
    /// Fails if the value is blank, contains a control character or violates `rules`.
    pub fn from_field(value: String, rules: &KeyRules) -> Result<Self, KeyError> {
        if value.contains(char::is_control) {
            return Err(KeyError::ControlCharacter);
        }
        Self::validate(value, rules)
    }

    pub(crate) fn request_hash(fingerprint: &[u8; 32]) -> Self {
        Self {
            text: format!("{REQUEST_HASH_PREFIX}{}", hex::encode(fingerprint)),
            path: None,
        }
    }

    /// Returns the fingerprint of which a `request-hash` key consists, or `None` for another key.
    pub(crate) fn to_fingerprint(&self) -> Option<Fingerprint> {
        let digits = self.text.strip_prefix(REQUEST_HASH_PREFIX)?;
        FromHex::from_hex(digits).ok().map(Fingerprint)
    }

    /// Returns whether this is a `request-hash` key, which neither the client nor the upstream
    /// knows.
    pub fn is_request_hash(&self) -> bool {
        self.text.starts_with(REQUEST_HASH_PREFIX)
    }

    /// Returns whether one of the key's parts contains a random UUID, is a ULID, or is 32
    /// hexadecimal digits. This is only a guess, because a hash of the body can look the same.
    pub(super) fn looks_random(&self) -> bool {
        self.parts().map(str::as_bytes).any(|part| {
            let is_hex = || part.len() == 32 && part.iter().all(u8::is_ascii_hexdigit);

            contains_random_uuid(part) || ((is_ulid(part) || is_hex()) && has_letter(part))
        })
    }

    /// Appends `part` to this key, forming a combined key.
    #[must_use]
    pub fn combine(self, part: Self) -> Self {
        Self {
            text: format!("{}{PART_SEPARATOR}{}", self.text, part.text),
            ..self
        }
    }

    /// Returns the values that the key consists of: one, unless it is combined.
    pub fn parts(&self) -> impl Iterator<Item = &str> {
        self.text.split(PART_SEPARATOR)
    }

    fn validate(text: String, rules: &KeyRules) -> Result<Self, KeyError> {
        // A blank key usually comes from an unfilled template, and would be shared by unrelated
        // requests.
        if text.trim_ascii().is_empty() {
            return Err(KeyError::Empty);
        }

        let limit = rules.max_length;
        if text.len() > limit {
            return Err(KeyError::TooLong { limit });
        }

        if let Some(pattern) = &rules.pattern
            && !pattern.matches(&text)
        {
            return Err(KeyError::Pattern);
        }

        Ok(Self { text, path: None })
    }

    /// Returns the key, for hashing and for a probe's URL. Do not log it.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Scopes the key to the canonical `path`, for `key.per_path`. The same text on another path is
    /// a different key.
    #[must_use]
    pub(crate) fn on_path(self, path: String) -> Self {
        Self {
            path: Some(path),
            ..self
        }
    }

    pub(crate) fn path(&self) -> Option<&str> {
        self.path.as_deref()
    }
}

fn contains_random_uuid(text: &[u8]) -> bool {
    text.windows(Hyphenated::LENGTH)
        .any(|candidate| match Uuid::try_parse_ascii(candidate) {
            Ok(uuid) => match (uuid.get_version_num(), uuid.get_variant()) {
                (4 | 7, _) => true,
                (1..=8, Variant::RFC4122) => false,
                // Stripe's Python library writes 16 random bytes in this form, without a version.
                _ => has_letter(candidate),
            },
            Err(_) => false,
        })
}

/// Tells random digits from a counter that is padded with zeros.
fn has_letter(text: &[u8]) -> bool {
    text.iter().any(u8::is_ascii_alphabetic)
}

/// A ULID is 128 bits in 26 digits of Crockford's Base32, so its first digit is at most 7.
fn is_ulid(text: &[u8]) -> bool {
    let is_digit = |byte: &u8| byte.is_ascii_alphanumeric() && !b"ILOUilou".contains(byte);

    text.len() == 26 && matches!(text[0], b'0'..=b'7') && text.iter().all(is_digit)
}

/// Parses an unquoted key: visible ASCII except for the structured field delimiters.
fn parse_bare(value: &[u8]) -> Result<String, KeyError> {
    // Delimiters are checked before spaces, so that `a, b` is reported as a list.
    if has_byte(value, |byte| matches!(byte, b'"' | b',' | b';' | b'\\')) {
        return Err(KeyError::Malformed);
    }
    if value.contains(&b' ') {
        return Err(KeyError::UnquotedSpace);
    }

    String::from_utf8(value.to_vec()).map_err(|_| KeyError::Charset)
}

/// Unlike `any`, this has no early exit, so the compiler can test many bytes at once.
fn has_byte(value: &[u8], test: impl Fn(u8) -> bool) -> bool {
    value.iter().fold(false, |found, &byte| found | test(byte))
}

/// Parses a structured field string (RFC 9651 §4.2.5). Parameters are rejected rather than ignored,
/// because a client may intend `"a";v=1` and `"a";v=2` to be different keys.
fn parse_quoted(value: &[u8]) -> Result<String, KeyError> {
    let visit_item = |item: BareItemFromInput<'_>| {
        NoParameters(item.as_string().map(|text| text.as_str().to_owned()))
    };

    let parsed = Parser::new(value).parse_item_with_visitor(visit_item);
    parsed.ok().flatten().ok_or(KeyError::Malformed)
}

/// Holds an item's string, unless the item has another type or a parameter.
struct NoParameters(Option<String>);

impl<'de> ParameterVisitor<'de> for NoParameters {
    type Out = Option<String>;

    fn parameter(&mut self, _: &'de KeyRef) -> impl BareItemVisitor<'de> {
        self.0 = None;
        Ignored
    }

    fn finish(self) -> Option<String> {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue, header::HeaderName};
    use proptest::prelude::*;

    use super::{IdempotencyKey, KeyError};
    use crate::idempotency::policy::{KeyPattern, KeyRules};

    static HEADER: HeaderName = HeaderName::from_static("idempotency-key");

    fn rules() -> KeyRules {
        KeyRules::default()
    }

    fn parse(value: impl AsRef<[u8]>) -> Result<String, KeyError> {
        parse_with(&rules(), value)
    }

    fn parse_with(rules: &KeyRules, value: impl AsRef<[u8]>) -> Result<String, KeyError> {
        let key = IdempotencyKey::parse(value.as_ref(), rules)?;
        Ok(key.as_str().to_owned())
    }

    fn key(text: &str) -> Result<String, KeyError> {
        Ok(text.to_owned())
    }

    #[test]
    fn bare_key_is_unchanged() {
        for bare in [
            "abc",
            "8e03978e-40d5-43dd-bc93-6894a57f9324",
            "8",
            "?1",
            ":aGk=:",
            "(a)",
            "!#$%&'*+-./:<=>?@[]^_`{|}~",
        ] {
            assert_eq!(parse(bare), key(bare));
        }
    }

    #[test]
    fn quoted_key_is_unquoted() {
        assert_eq!(parse(r#""abc""#), key("abc"));
        assert_eq!(parse(r#""a b""#), key("a b"));
        assert_eq!(parse(r#""a,b;c""#), key("a,b;c"));
        assert_eq!(parse(r#""a\"b\\c""#), key(r#"a"b\c"#));
        assert_eq!(parse(r#""\"\"""#), key(r#""""#));
        assert_eq!(parse(r#"" a ""#), key(" a "));
    }

    #[test]
    fn quoted_and_bare_are_the_same_key() {
        let quoted = IdempotencyKey::parse(b"\"k1\"", &rules()).unwrap();
        let bare = IdempotencyKey::parse(b"k1", &rules()).unwrap();

        assert_eq!(quoted, bare);
    }

    #[test]
    fn keys_are_case_sensitive() {
        assert_ne!(parse("k1"), parse("K1"));
    }

    #[test]
    fn surrounding_whitespace_is_trimmed() {
        assert_eq!(parse(" \tabc\t "), key("abc"));
        assert_eq!(parse(" \t\"abc\"\t "), key("abc"));
    }

    #[test]
    fn blank_key_is_rejected() {
        for blank in ["", " ", "\t \t", r#""""#, r#"" ""#, r#""   ""#] {
            assert_eq!(parse(blank), Err(KeyError::Empty), "{blank:?}");
        }
    }

    #[test]
    fn list_is_rejected() {
        for list in [
            "a, b",
            "a,b",
            r#""a", "b""#,
            r#""a","b""#,
            ",",
            "a,",
            "a ,b",
        ] {
            assert_eq!(parse(list), Err(KeyError::Malformed), "{list:?}");
        }
    }

    #[test]
    fn parameters_are_rejected() {
        for parameters in [
            r#""abc";v=1"#,
            r#""abc"; v"#,
            r#""abc";"#,
            "abc;v=1",
            "abc;",
        ] {
            assert_eq!(
                parse(parameters),
                Err(KeyError::Malformed),
                "{parameters:?}"
            );
        }
    }

    #[test]
    fn invalid_quoting_is_rejected() {
        for broken in [
            r#"""#,
            r#""abc"#,
            r#"abc""#,
            r#"a"b"#,
            r#""abc"d"#,
            r#""ab\"#,
            r#""ab\""#,
            r#""a\b""#,
            r"a\b",
            r#"%"abc""#,
        ] {
            assert_eq!(parse(broken), Err(KeyError::Malformed), "{broken:?}");
        }
    }

    #[test]
    fn invalid_characters_are_rejected() {
        for bytes in [
            &b"a\x80"[..],
            b"a\xFF",
            b"\"a\xC3\xA9\"",
            "é".as_bytes(),
            b"a\x7F",
            b"\"a\x7F\"",
            b"a\x1F",
            b"\"a\tb\"",
            b"a\tb",
            b"a\0",
        ] {
            assert_eq!(parse(bytes), Err(KeyError::Charset), "{bytes:?}");
        }
    }

    #[test]
    fn space_in_bare_key_is_rejected() {
        assert_eq!(parse("a b"), Err(KeyError::UnquotedSpace));
    }

    #[test]
    fn length_limit_applies_after_unquoting() {
        let limited = KeyRules {
            max_length: 3,
            ..rules()
        };
        let parse = |value: &str| parse_with(&limited, value);

        assert_eq!(parse("abc"), key("abc"));
        assert_eq!(parse("\"abc\""), key("abc"));
        assert_eq!(parse(r#""a\"b""#), key("a\"b"));

        assert_eq!(parse("abcd"), Err(KeyError::TooLong { limit: 3 }));
        assert_eq!(parse("\"abcd\""), Err(KeyError::TooLong { limit: 3 }));
    }

    #[test]
    fn default_length_limit_is_255() {
        assert_eq!(parse("k".repeat(255)), key(&"k".repeat(255)));
        assert_eq!(
            parse("k".repeat(256)),
            Err(KeyError::TooLong { limit: 255 })
        );
    }

    #[test]
    fn pattern_must_match_whole_unquoted_key() {
        let rules = KeyRules {
            pattern: Some(KeyPattern::new("[a-f0-9]{4}").unwrap()),
            ..rules()
        };
        let parse = |value: &str| parse_with(&rules, value);

        assert_eq!(parse("00ff"), key("00ff"));
        assert_eq!(parse("\"00ff\""), key("00ff"));

        assert_eq!(parse("00ff0"), Err(KeyError::Pattern));
        assert_eq!(parse("x00ff"), Err(KeyError::Pattern));
    }

    #[test]
    fn header_may_be_absent_but_not_repeated() {
        let read = |headers: &HeaderMap| IdempotencyKey::from_header(headers, &HEADER, &rules());

        let mut headers = HeaderMap::new();
        assert_eq!(read(&headers), Ok(None));

        headers.append(&HEADER, HeaderValue::from_static("k"));
        let found = read(&headers).unwrap().unwrap();
        assert_eq!(found.as_str(), "k");

        headers.append(&HEADER, HeaderValue::from_static("k"));
        assert_eq!(read(&headers), Err(KeyError::RepeatedHeader));
    }

    #[test]
    fn empty_header_is_an_error() {
        let mut headers = HeaderMap::new();
        headers.append(&HEADER, HeaderValue::from_static(""));

        let found = IdempotencyKey::from_header(&headers, &HEADER, &rules());
        assert_eq!(found, Err(KeyError::Empty));
    }

    #[test]
    fn debug_output_omits_key() {
        let key = IdempotencyKey::parse(b"secret", &rules()).unwrap();

        assert_eq!(format!("{key:?}"), "IdempotencyKey(…)");
    }

    proptest! {
        #[test]
        fn parsed_keys_are_printable_and_bounded(value: Vec<u8>) {
            if let Ok(key) = IdempotencyKey::parse(&value, &rules()) {
                prop_assert!(!key.as_str().is_empty() && key.as_str().len() <= 255);
                prop_assert!(key.as_str().bytes().all(|byte| (b' '..=b'~').contains(&byte)));
            }
        }

        #[test]
        fn printable_text_does_not_panic(value in r#"[ -~]{0,12}|"[ -~]{0,8}"?[;,]?.?"#) {
            let _ = IdempotencyKey::parse(value.as_bytes(), &rules());
        }

        #[test]
        fn quoted_text_round_trips(text in "[ -~]{0,20}[!-~]") {
            let quoted = format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""));
            prop_assert_eq!(parse(quoted), key(&text));
        }

        // The character class is visible ASCII without the delimiters `"`, `,`, `;` and `\`.
        #[test]
        fn bare_key_equals_its_quoted_form(text in r"[!#-+\--:<-\[\]-~]{1,20}") {
            prop_assert_eq!(parse(&text), key(&text));
            prop_assert_eq!(parse(format!("\"{text}\"")), key(&text));
        }
    }

    #[test]
    fn combined_key_keeps_its_parts_and_its_path() {
        let [first, second] =
            [b"a", b"b"].map(|text| IdempotencyKey::parse(text, &rules()).unwrap());

        let key = first.on_path("/pay".to_owned()).combine(second);

        assert!(key.parts().eq(["a", "b"]));
        assert_eq!(key.path(), Some("/pay"));
    }

    #[test]
    fn only_a_request_hash_has_a_window() {
        let rules = rules();
        let sent = IdempotencyKey::parse(b"a", &rules).unwrap();
        let derived = IdempotencyKey::request_hash(&[0; 32]);

        assert!(!sent.is_request_hash() && derived.is_request_hash());
    }
}
