//! Reads one named value, such as a key, credential or reference, from the headers, query or body
//! of an HTTP message. A [`FieldSource`], or *source*, says where the value is. For example, the
//! source `json:/order/id` reads `7` from the body `{"order": {"id": 7}}`.
//!
//! A value is reported as absent only if the message was parsed and does not contain it.
//! `Content-Type` alone does not decide how a body is parsed, because many applications ignore that
//! header.
//!
//! Anyone can send a body, so finding a field takes time in proportion to its length, and memory
//! that does not depend on it.

mod body;
pub(crate) mod fields;
mod form;
mod json;
pub(super) mod multipart;
mod pointer;
mod raw_json;
pub mod request;
pub mod xml;

use std::{collections::BTreeMap, str::FromStr};

use http::{HeaderMap, HeaderName, header};

pub(crate) use self::raw_json::Outline;
pub use self::{body::Body, fields::Fields, pointer::JsonPointer, raw_json::RawJson};
use self::{
    request::{
        Repeated, RequestHead, has_content_encoding, single_header, split_unquoted, trim_ows,
    },
    xml::XmlPath,
};

/// The longest value, in bytes before decoding.
pub(super) const MAX_VALUE_BYTES: usize = 1 << 20;

/// The longest value that a pattern in `when` is tested against. Any client can send one, and it
/// may be tested for each route of its path.
pub(crate) const MAX_MATCHED_BYTES: usize = 64 << 10;

/// Frozen: see `docs/upgrading.md`.
const UTF8_BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

/// The reason a value cannot be read. The messages never include data from the HTTP message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum ExtractError {
    /// The value, or a member or element that contains it, appears more than once.
    #[error("it appears more than once")]
    Ambiguous,
    /// The value is not valid UTF-8, is a JSON value other than a string, an integer or `null`, or
    /// has XML children.
    #[error("it is not a UTF-8 string or an integer")]
    NotText,
    /// The body or its `Content-Type` has a syntax error.
    #[error("the body or its Content-Type is malformed")]
    Malformed,
    /// An XML body has an internal subset, as in `<!DOCTYPE a [...]>`. The definitions in the
    /// brackets could change the value.
    #[error("the XML body has a DOCTYPE with an internal subset")]
    InternalSubset,
    /// The value is an XML attribute, and the body has a `DOCTYPE`. A parser that loads the DTD
    /// could see another value.
    #[error("the DTD of the XML body could supply or change the attribute")]
    DependsOnDtd,
    /// A JSON body has an array where the pointer needs an object, as with `/op` in `[{"op": 1}]`.
    /// [`FieldSource::extract`] reports such a value as absent. Only `routes::when`, which selects
    /// a route by the value, treats it as an error.
    #[error("the body has an array in place of an object")]
    MemberOfArray,
    /// The value depends on a header that `Connection` lists, and that the upstream would therefore
    /// not receive. That is the value's own header or, for a value in the body, `Content-Type` or
    /// `Content-Encoding`. Only `routes::when` returns this error.
    #[error("the Connection header would remove a header that it depends on")]
    HopByHop,
    /// Only `routes::when` limits the value for a pattern, and returns this error.
    #[error("it is longer than {} KiB, the limit for a pattern", MAX_MATCHED_BYTES >> 10)]
    TooLongForPattern,
    /// The body has a content coding or an unsupported charset.
    #[error("the body is compressed or uses an unsupported charset")]
    Encoded,
    /// Neither the `Content-Type` nor the content matches the source, as with a form for a `json:`
    /// source.
    #[error("the body has a different format")]
    OtherFormat,
    /// The value is too long, or the body cannot be searched in bounded memory.
    #[error("it is too long, or the body is too large or too deeply nested")]
    TooLarge,
}

fn check_length(value: &[u8]) -> Result<(), ExtractError> {
    if value.len() > MAX_VALUE_BYTES {
        return Err(ExtractError::TooLarge);
    }
    Ok(())
}

fn to_text(value: &[u8]) -> Result<String, ExtractError> {
    check_length(value)?;
    String::from_utf8(value.to_vec()).map_err(|_| ExtractError::NotText)
}

/// The parts of a request or response that can contain a value.
#[derive(Clone, Copy)]
pub struct Message<'a> {
    /// The headers.
    pub headers: &'a HeaderMap,
    /// The query as sent, without the `?`. Empty for a response.
    pub query: &'a str,
    /// The complete body, without transfer coding.
    pub body: &'a [u8],
}

impl<'a> Message<'a> {
    /// Returns the view of a request.
    pub fn request(head: &RequestHead<'a>, body: &'a [u8]) -> Self {
        Self {
            headers: head.headers,
            query: head.query(),
            body,
        }
    }

    pub(super) fn typed_body(&self) -> Result<Body<'a>, ExtractError> {
        if has_content_encoding(self.headers) {
            return Err(ExtractError::Encoded);
        }

        let content_type = self.content_type()?;
        let mut pieces = split_unquoted(content_type, b';').ok_or(ExtractError::Malformed)?;
        if pieces.is_empty() {
            return Err(ExtractError::Malformed);
        }
        let media_type = pieces.remove(0);

        let after_mark = self.body.strip_prefix(UTF8_BYTE_ORDER_MARK);
        Ok(Body {
            content: after_mark.unwrap_or(self.body),
            has_byte_order_mark: after_mark.is_some(),
            media_type: media_type.to_ascii_lowercase(),
            parameters: pieces,
        })
    }

    /// Returns the bytes of the field `body`, which may be empty and need not be UTF-8.
    pub(super) fn trimmed_body(&self) -> Result<&'a [u8], ExtractError> {
        let body = self.typed_body()?;
        body.check_charset()?;

        let trimmed = body.content.trim_ascii();
        check_length(trimmed)?;
        Ok(trimmed)
    }

    fn content_type(&self) -> Result<&'a [u8], ExtractError> {
        match single_header(self.headers, header::CONTENT_TYPE) {
            Ok(Some(value)) => Ok(value.as_bytes()),
            Ok(None) => Ok(b""),
            // The error `Ambiguous` is reserved for a repetition of the wanted value.
            Err(Repeated) => Err(ExtractError::Malformed),
        }
    }

    /// Searches the body for one value with `find`, which returns `None` if that is absent. An
    /// empty body yields `None` without a search.
    ///
    /// # Errors
    /// Fails if [`typed_body`](Self::typed_body) or `find` does. Also fails if `find` returns
    /// `None` for a body whose charset could hide the value.
    pub(super) fn read_body<T>(
        &self,
        find: impl FnOnce(&Body<'_>) -> Result<Option<T>, ExtractError>,
    ) -> Result<Option<T>, ExtractError> {
        if self.body.is_empty() {
            return Ok(None);
        }

        let body = self.typed_body()?;
        let value = find(&body)?;
        if value.is_none() {
            // In a charset such as UTF-16 or EBCDIC, the name may be present as other bytes.
            body.check_charset()?;
        }
        Ok(value)
    }
}

/// The location of a value in a message. `FromStr` and `Display` use the configuration syntax.
#[derive(Clone, Debug, PartialEq, Eq, Hash, derive_more::Display)]
pub enum FieldSource {
    /// `header:NAME`: the header value, without surrounding whitespace.
    #[display("header:{_0}")]
    Header(HeaderName),
    /// `json:/POINTER`: a string, or the digits of an integer of any size, in a JSON body. `null`
    /// counts as absent.
    #[display("json:{}", _0.as_str())]
    Json(JsonPointer),
    /// `xml:/PATH`: the text of an element, or an attribute, in an XML body.
    #[display("xml:{}", _0.as_str())]
    Xml(XmlPath),
    /// `form:NAME`: a field of a URL-encoded or multipart body.
    #[display("form:{_0}")]
    Form(String),
    /// `query:NAME`: a query parameter.
    #[display("query:{_0}")]
    Query(String),
    /// `body`: the whole text of a response, without surrounding whitespace. Only the conditions
    /// that classify a response can use it. `FromStr` parses other settings, and so rejects it.
    #[display("body")]
    Body,
}

impl FieldSource {
    /// Returns the decoded value, which may be empty, or `None` if `message` does not contain it.
    ///
    /// # Errors
    /// Fails if the value is repeated, is not text or exceeds 1 MiB, or if it is in a body that
    /// cannot be parsed.
    pub fn extract(&self, message: &Message<'_>) -> Result<Option<String>, ExtractError> {
        match self {
            Self::Header(name) => {
                let value = single_header(message.headers, name)
                    .map_err(|Repeated| ExtractError::Ambiguous)?;
                let trimmed = value.map(|value| trim_ows(value.as_bytes()));
                trimmed.map(to_text).transpose()
            }
            Self::Query(_) | Self::Json(_) | Self::Xml(_) | Self::Form(_) => {
                Fields::read(message, [self]).get(self).text.clone()
            }
            Self::Body => message.read_body(|body| body.trimmed_text()),
        }
    }

    /// Returns the part after the colon in the configuration, such as `/id` for `json:/id`.
    pub fn name(&self) -> &str {
        match self {
            Self::Header(name) => name.as_str(),
            Self::Json(pointer) => pointer.as_str(),
            Self::Xml(path) => path.as_str(),
            Self::Form(name) | Self::Query(name) => name,
            Self::Body => "",
        }
    }

    /// Returns whether both can read the same value, as `xml:/a/b` and `xml:/a/b[1]` do.
    pub fn is_same_field(&self, other: &Self) -> bool {
        if let (Self::Xml(ours), Self::Xml(theirs)) = (self, other) {
            return ours.is_same_node(theirs);
        }
        self == other
    }

    /// Returns whether the value is in the body.
    pub fn reads_body(&self) -> bool {
        match self {
            Self::Json(_) | Self::Xml(_) | Self::Form(_) | Self::Body => true,
            Self::Header(_) | Self::Query(_) => false,
        }
    }
}

/// A [`FieldSource`] in the body of a request: `json:/POINTER`, `form:NAME` or `xml:/PATH`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, derive_more::Display)]
#[display("{source}")]
pub struct BodyField {
    source: FieldSource,
    format: FieldFormat,
}

/// The syntax in which a [`BodyField`] is searched for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum FieldFormat {
    Json,
    Form,
    Xml,
}

impl BodyField {
    /// Returns `None` if `source` is not a field of the body.
    pub fn new(source: FieldSource) -> Option<Self> {
        let format = match source {
            FieldSource::Json(_) => FieldFormat::Json,
            FieldSource::Form(_) => FieldFormat::Form,
            FieldSource::Xml(_) => FieldFormat::Xml,
            FieldSource::Header(_) | FieldSource::Query(_) | FieldSource::Body => return None,
        };
        Some(Self { source, format })
    }

    /// Returns the field's location.
    pub fn source(&self) -> &FieldSource {
        &self.source
    }

    pub(crate) fn format(&self) -> FieldFormat {
        self.format
    }

    /// Returns the part before the colon in the configuration. It is hashed into record IDs.
    pub(crate) fn kind(&self) -> &'static str {
        match self.format {
            FieldFormat::Json => "json",
            FieldFormat::Form => "form",
            FieldFormat::Xml => "xml",
        }
    }
}

/// The reason a text is not a [`FieldSource`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseSourceError {
    /// The prefix is missing or unknown.
    #[error("expected `header:NAME`, `json:/POINTER`, `xml:/PATH`, `form:NAME` or `query:NAME`")]
    UnknownKind,
    /// The text after `header:` is not a header name.
    #[error("expected a header name after `header:`")]
    HeaderName,
    /// The text after `json:` is not a JSON Pointer.
    #[error(
        "expected a JSON Pointer such as `json:/data/id`; in member names, write `~` as `~0` and \
         `/` as `~1`"
    )]
    Pointer,
    /// The text after `xml:` is not a path of local names.
    #[error(
        "expected element names without prefixes, as in `/Envelope/Body/Order`; `Item[2]` is the \
         second `Item`, and a last step `@id` is an attribute"
    )]
    XmlPath,
    /// The name after `form:` or `query:` is empty, is padded with whitespace or contains a control
    /// character.
    #[error(
        "expected a field name after the colon, without surrounding spaces or control characters"
    )]
    FieldName,
}

impl FromStr for FieldSource {
    type Err = ParseSourceError;

    fn from_str(text: &str) -> Result<Self, ParseSourceError> {
        match text.split_once(':') {
            Some(("header", name)) => {
                let name = name.parse().map_err(|_| ParseSourceError::HeaderName)?;
                Ok(Self::Header(name))
            }
            // The empty pointer is valid, but it selects the whole document instead of a field.
            Some(("json", "")) => Err(ParseSourceError::Pointer),
            Some(("json", pointer)) => JsonPointer::parse(pointer).map(Self::Json),
            Some(("xml", path)) => XmlPath::parse(path).map(Self::Xml),
            Some(("form", name)) => parse_field_name(name).map(Self::Form),
            Some(("query", name)) => parse_field_name(name).map(Self::Query),
            Some(_) | None => Err(ParseSourceError::UnknownKind),
        }
    }
}

fn parse_field_name(name: &str) -> Result<String, ParseSourceError> {
    let is_padded = name.trim() != name;
    if name.is_empty() || is_padded || name.contains(char::is_control) {
        return Err(ParseSourceError::FieldName);
    }
    Ok(name.to_owned())
}

/// The value that has been found for each wanted name. The time to add a value grows only with the
/// logarithm of the number of names. There are usually so few that hashing would take longer.
struct ByName<'n, T> {
    found: BTreeMap<&'n str, Result<Option<T>, ExtractError>>,
}

impl<'n, T: Clone> ByName<'n, T> {
    fn new(names: &[&'n str]) -> Self {
        let found = names.iter().map(|&name| (name, Ok(None))).collect();
        Self { found }
    }

    fn add(&mut self, name: &str, value: T) {
        let Some(found) = self.found.get_mut(name) else {
            return;
        };

        *found = match found {
            Ok(None) => Ok(Some(value)),
            Ok(Some(_)) | Err(_) => Err(ExtractError::Ambiguous),
        };
    }

    fn get(&self, name: &str) -> Result<Option<T>, ExtractError> {
        self.found.get(name).cloned().unwrap_or(Ok(None))
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, header};
    use proptest::prelude::*;

    use super::{ExtractError::*, *};

    const JSON: &str = "application/json";
    const FORM: &str = "application/x-www-form-urlencoded";
    const MULTIPART: &str = "multipart/form-data; boundary=\"*b=\"";

    const CLOSE: &str = "--*b=--";

    type Extracted = Result<Option<String>, ExtractError>;

    /// Reads `source` from `body`. An empty `content_type` omits the header.
    fn extract(source: &str, content_type: &str, body: impl AsRef<[u8]>) -> Extracted {
        let mut headers = HeaderMap::new();
        if !content_type.is_empty() {
            headers.insert(header::CONTENT_TYPE, content_type.parse().unwrap());
        }
        let message = Message {
            headers: &headers,
            query: "",
            body: body.as_ref(),
        };

        let source: FieldSource = source.parse().unwrap();
        source.extract(&message)
    }

    fn found(value: &str) -> Extracted {
        Ok(Some(value.to_owned()))
    }

    fn part(parameters: &str, value: &str) -> String {
        format!("--*b=\r\nContent-Disposition: form-data; {parameters}\r\n\r\n{value}\r\n")
    }

    #[test]
    fn sources_round_trip_and_invalid_ones_are_refused() {
        for text in [
            "header:x-id",
            "json:/a~1b/0",
            "json:/",
            "xml:/a/@b",
            "form:order[id]",
            "query:a:b",
        ] {
            assert_eq!(text.parse::<FieldSource>().unwrap().to_string(), text);
        }

        for text in [
            "",
            "id",
            "cookie:a",
            "header:",
            "header:a b",
            "json:",
            "json:id",
            "json:/~2",
            "form:",
            "query: a",
        ] {
            assert!(text.parse::<FieldSource>().is_err(), "{text}");
        }
    }

    #[test]
    fn no_member_name_makes_json_unreadable() {
        let body = r#"{"id": "k", "metadata": {"$serde_json::private::RawValue": 1}}"#;
        assert_eq!(extract("json:/id", JSON, body), found("k"));
    }

    #[test]
    fn json_strings_and_integers_are_exact() {
        for (value, expected) in [
            (r#"" \"k\u00e9\" ""#, found(" \"ké\" ")),
            ("9007199254740993", found("9007199254740993")),
            (
                "-1234567890123456789012345678901234567890123",
                found("-1234567890123456789012345678901234567890123"),
            ),
            ("null", Ok(None)),
            ("1.0", Err(NotText)),
            ("1e3", Err(NotText)),
            ("true", Err(NotText)),
            ("[1]", Err(NotText)),
            ("{}", Err(NotText)),
            (r#""\ud800""#, Err(NotText)),
            ("01", Err(Malformed)),
        ] {
            let body = format!(" {{ \"k\" : {value} }}\n");
            assert_eq!(extract("json:/k", JSON, body), expected, "{value}");
        }
    }

    #[test]
    fn json_pointer_selects_exactly_one_value() {
        for (source, body, expected) in [
            (
                "json:/a/1/k",
                r#"{"a":[{"k":1},{"k":2}],"k":3}"#,
                found("2"),
            ),
            ("json:/a~1b/~01", r#"{"a/b":{"~1":1}}"#, found("1")),
            ("json:/01", "[1,2]", Ok(None)),
            ("json:/a/k", r#"{"a":"k"}"#, Ok(None)),
            ("json:/k", r#"{"x":1,"x":1e999,"\u006b":1}"#, found("1")),
            ("json:/k", r#"{"k":1,"\u006b":1}"#, Err(Ambiguous)),
            ("json:/k", r#"{"k":null,"k":1}"#, Err(Ambiguous)),
            ("json:/a/k", r#"{"a":{},"a":{"k":1}}"#, Err(Ambiguous)),
            ("json:/k", r#"{}{"k":1}"#, Err(Malformed)),
            // A name with a lone surrogate cannot be decoded. That is an error, unless the name is
            // too long to be the wanted one even with escapes, and so is skipped without decoding.
            ("json:/kk", r#"{"kk\ud800":1}"#, Err(Malformed)),
            ("json:/k", r#"{"long\ud800":1,"k":2}"#, found("2")),
            ("json:/k", "", Ok(None)),
        ] {
            assert_eq!(extract(source, JSON, body), expected, "{body}");
        }
    }

    #[test]
    fn deep_nesting_does_not_overflow_the_stack() {
        let nested = "[".repeat(100_000) + &"]".repeat(100_000);
        let body = format!(r#"{{"x":{nested},"k":1}}"#);

        assert_eq!(extract("json:/k", JSON, body), found("1"));
    }

    #[test]
    fn only_the_value_and_the_depth_are_limited() {
        let long = "x".repeat(MAX_VALUE_BYTES + 1);
        let brackets = "[".repeat(body::MAX_JSON_DEPTH + 1);

        // The brackets are inside a string, after an escaped quote, so they do not count as
        // nesting.
        let long_other_member = format!(r#"{{"{long}":"\"{brackets}","k":1}}"#);
        assert_eq!(extract("json:/k", JSON, long_other_member), found("1"));
        let long_member = format!(r#"{{"k":"{long}"}}"#);
        assert_eq!(extract("json:/k", JSON, long_member), Err(TooLarge));
        assert_eq!(extract("json:/k", JSON, brackets), Err(TooLarge));

        let long_other_field = format!("{long}={long}&k=1");
        assert_eq!(extract("form:k", FORM, long_other_field), found("1"));
        let long_field = format!("k={long}");
        assert_eq!(extract("form:k", FORM, long_field), Err(TooLarge));
        let long_part = part("name=k", &long) + CLOSE;
        assert_eq!(extract("form:k", MULTIPART, long_part), Err(TooLarge));
    }

    #[test]
    fn content_type_does_not_hide_json() {
        // The UTF-16 and commented bodies are `Malformed` instead of `OtherFormat`, because a
        // lenient parser could read them as JSON.
        let with_mark = "\u{feff}{\"k\":1}";
        let with_comment = "/**/{\"k\":1}";
        let utf16: Vec<u8> = with_mark
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();

        for content_type in [JSON, FORM, MULTIPART, "text/plain", ""] {
            let read = |body: &[u8]| extract("json:/k", content_type, body);
            assert_eq!(read(with_mark.as_bytes()), found("1"));
            assert_eq!(read(with_comment.as_bytes()), Err(Malformed));
            assert_eq!(read(&utf16), Err(Malformed));
        }

        // `+AGs-` is `k` in UTF-7.
        let utf7 = "application/json; charset=utf-7";
        assert_eq!(extract("json:/k", utf7, r#"{"+AGs-":1}"#), Err(Encoded));
    }

    #[test]
    fn forms_and_queries_are_decoded() {
        let in_query = FieldSource::Query("k".to_owned());
        for (text, expected) in [
            ("a=1&%6B=x+%2B%C3%A9&a=2", found("x +é")),
            ("k", found("")),
            ("kk=1&a=k", Ok(None)),
            ("k=1&%6b=1", Err(Ambiguous)),
            ("k=%FF", Err(NotText)),
        ] {
            assert_eq!(extract("form:k", FORM, text), expected, "{text}");

            let message = Message {
                headers: &HeaderMap::new(),
                query: text,
                body: b"",
            };
            assert_eq!(in_query.extract(&message), expected, "{text}");
        }
    }

    #[test]
    fn form_is_recognized_by_its_content() {
        assert_eq!(extract("form:k", "text/plain", "k=1"), found("1"));

        let json_with_url = r#"{"url":"/?a=1&k=2&"}"#;
        assert_eq!(extract("form:k", JSON, json_with_url), Err(OtherFormat));
    }

    #[test]
    fn multipart_fields_cannot_be_hidden_or_repeated() {
        let key = part("name=\"k\"", "1");
        // This is the field `f`. Only its file name is `k`.
        let file = part("name=f; filename=\"k\"", &"x".repeat(100_000));
        let file_with_bare_line_feed = format!("{}\n", file.trim_end());
        // This is the field `k` again. The `name=f` is part of its quoted file name.
        let key_with_decoy = part("filename=\"a; name=f\"; NAME = k\r\nX: y", "1");

        let cases = [
            (format!("{file}{key}{CLOSE}\r\n"), found("1")),
            (format!("preamble\r\n{key}{file}{CLOSE}"), found("1")),
            (format!("{key_with_decoy}{CLOSE}\n"), found("1")),
            (format!("{file}{CLOSE}\r\n"), Ok(None)),
            (format!("{key}{key}{CLOSE}\r\n"), Err(Ambiguous)),
            (key.clone(), Err(Malformed)),
            (
                format!("{file_with_bare_line_feed}{key}{CLOSE}"),
                Err(Malformed),
            ),
            (format!("{file}{CLOSE}\r\n{key}{CLOSE}"), Err(Malformed)),
        ];
        for (index, (body, expected)) in cases.into_iter().enumerate() {
            assert_eq!(extract("form:k", MULTIPART, body), expected, "case {index}");
        }
    }

    #[test]
    fn part_whose_name_parsers_could_disagree_about_is_malformed() {
        for parameters in [
            "name*=utf-8''k",
            "name=f; name*=utf-8''k",
            "name=f; name=k",
            "name=f;\r\n x=:; name=k",
            "name=f\nContent-Disposition: form-data; name=k",
            "name=f\r\ncontent-disposition: form-data; name=k",
        ] {
            let body = part(parameters, "1") + CLOSE;
            let extracted = extract("form:k", MULTIPART, body);
            assert_eq!(extracted, Err(Malformed), "{parameters}");
        }
    }

    #[test]
    fn repeated_boundary_parameter_is_malformed() {
        let content_type = format!("{MULTIPART}; Boundary=c");
        let body = part("name=\"k\"", "1") + CLOSE;

        assert_eq!(extract("form:k", &content_type, body), Err(Malformed));
    }

    proptest! {
        #[test]
        fn damaged_bodies_do_not_panic(
            edits in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4),
        ) {
            let multipart = part("name=\"k\"", "1") + CLOSE;
            let json = r#"{"k":["\u00e9"]}"#.to_owned();

            for (source, body) in [("form:k", multipart), ("json:/k/0", json)] {
                let mut damaged = body.into_bytes();
                for (position, byte) in &edits {
                    *position.get_mut(&mut damaged) = *byte;
                }
                let _ = extract(source, MULTIPART, damaged);
            }
        }
    }

    #[test]
    fn form_boundary_has_1_to_256_bytes() {
        for (length, expected) in [
            (0, Err(Malformed)),
            (256, found("k")),
            (257, Err(Malformed)),
        ] {
            let boundary = "b".repeat(length);
            let content_type = format!("multipart/form-data; boundary={boundary}");
            let body = (part("name=id", "k") + CLOSE).replace("*b=", &boundary);

            assert_eq!(extract("form:id", &content_type, body), expected);
        }
    }

    #[test]
    fn media_type_and_content_decide_whether_a_body_is_malformed_or_another_format() {
        assert_eq!(extract("json:/id", JSON, "text"), Err(Malformed));
        assert_eq!(extract("json:/id", JSON, "<a/>"), Err(OtherFormat));
        assert_eq!(extract("json:/id", "text/plain", "text"), Err(OtherFormat));
        assert_eq!(
            extract("form:id", "text/plain", "a b&id=k"),
            Err(OtherFormat)
        );
    }

    #[test]
    fn only_open_containers_count_towards_the_depth() {
        let brackets = "[".repeat(body::MAX_JSON_DEPTH);

        assert_eq!(
            extract("json:/0", JSON, format!("{brackets}][")),
            Err(Malformed)
        );
        assert_eq!(
            extract("json:/0", JSON, format!(r#"{brackets}"]",["#)),
            Err(TooLarge)
        );
    }

    #[test]
    fn json_name_may_consist_only_of_escapes() {
        assert_eq!(
            extract("json:/id", JSON, r#"{"\u0069\u0064":"k"}"#),
            found("k")
        );
    }

    #[test]
    fn fields_tell_an_absent_header_from_a_present_value() {
        let message = Message {
            headers: &HeaderMap::new(),
            query: "id=k",
            body: b"",
        };
        let sources = ["header:id", "query:id"].map(|text| text.parse::<FieldSource>().unwrap());

        let fields = Fields::read(&message, &sources);

        assert_eq!(fields.get(&sources[0]).is_present, Ok(false));
        assert_eq!(fields.scalar(&sources[1]).as_deref(), Some("k"));
    }
}
