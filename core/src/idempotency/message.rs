//! Reads one named value, such as a key, credential or reference, from the headers, query or body
//! of an HTTP message.
//!
//! A value is reported as absent only if the message was parsed and does not contain it.
//! `Content-Type` alone does not decide how a body is parsed, because many applications ignore that
//! header.
//!
//! Anyone can send a body, so a lookup takes time in proportion to its length, and memory that does
//! not depend on it. [`Fields`] reads several values in the time of one. The parser of each format
//! takes a list of locations, and a single lookup passes a list of one.

mod body;
mod by_name;
pub mod fields;
mod form;
mod json;
pub(super) mod multipart;
mod pointer;
pub mod request;
pub mod xml;

use std::str::FromStr;

use http::{HeaderMap, HeaderName, header};

pub(super) use self::body::parameter;
pub use self::{body::Body, pointer::JsonPointer};
use self::{
    body::{extends_ascii, whole_text},
    fields::Fields,
    request::{RequestHead, has_content_encoding, split_unquoted, trim_ows},
    xml::XmlPath,
};

/// The longest value, in bytes before decoding.
pub(super) const MAX_VALUE_BYTES: usize = 1 << 20;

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
    /// `body`: the whole text of a response, without surrounding whitespace. Only a condition can
    /// name it, so `FromStr` refuses it.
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
            Self::Header(name) => at_most_one(message.headers.get_all(name).iter())?
                .map(|value| text(trim_ows(value.as_bytes())))
                .transpose(),
            Self::Query(name) => only(form::url_encoded(message.query.as_bytes(), &[name])),
            Self::Json(pointer) => message.read_body(|body| pointer.text(body.json()?)),
            Self::Xml(path) => message.read_body(|body| {
                path.select(&xml::decode(body)?)?
                    .map(|node| node.value)
                    .transpose()
            }),
            Self::Form(name) => message.read_body(|body| only(form::find_all(body, &[name])?)),
            Self::Body => message.read_body(whole_text),
        }
    }

    /// Like [`extract`](Self::extract), but a JSON value can be any number or a boolean, and an
    /// error is `None`.
    pub fn scalar(&self, message: &Message<'_>) -> Option<String> {
        let fields = Fields::read(message, [self]);
        fields.get(self).scalar.clone().ok()?
    }

    /// Returns the part after the colon in the configuration.
    pub fn name(&self) -> &str {
        match self {
            Self::Header(name) => name.as_str(),
            Self::Json(pointer) => pointer.as_str(),
            Self::Xml(path) => path.as_str(),
            Self::Form(name) | Self::Query(name) => name,
            Self::Body => "",
        }
    }

    /// Returns whether the value is in the body.
    pub fn reads_body(&self) -> bool {
        match self {
            Self::Json(_) | Self::Xml(_) | Self::Form(_) | Self::Body => true,
            Self::Header(_) | Self::Query(_) => false,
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
        "expected element names without prefixes, as in `/Envelope/Body/Order`; a last step `@id` \
         is an attribute"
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
        let field_name = |name: &str| {
            let is_valid =
                !name.is_empty() && name.trim() == name && !name.contains(char::is_control);
            is_valid
                .then(|| name.to_owned())
                .ok_or(ParseSourceError::FieldName)
        };
        match text.split_once(':') {
            Some(("header", name)) => name
                .parse()
                .map(Self::Header)
                .map_err(|_| ParseSourceError::HeaderName),
            Some(("json", "")) => Err(ParseSourceError::Pointer),
            Some(("json", pointer)) => JsonPointer::parse(pointer).map(Self::Json),
            Some(("xml", path)) => XmlPath::parse(path).map(Self::Xml),
            Some(("form", name)) => field_name(name).map(Self::Form),
            Some(("query", name)) => field_name(name).map(Self::Query),
            Some(_) | None => Err(ParseSourceError::UnknownKind),
        }
    }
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
    /// An XML body has a document type declaration with an internal subset.
    #[error("the XML body has a DOCTYPE with an internal subset")]
    InternalSubset,
    /// An XML body has a document type declaration, and a parser that loads the DTD could see
    /// another value of the attribute.
    #[error("the DTD of the XML body could supply or change the attribute")]
    DependsOnDtd,
    /// A JSON body has an array where the pointer needs an object. Only `when` treats this as an
    /// error.
    #[error("the body has an array in place of an object")]
    MemberOfArray,
    /// `Connection` lists the header, or one that says how to parse the body, so the upstream would
    /// not receive it. Only `when` treats this as an error.
    #[error("the Connection header would remove a header that it depends on")]
    HopByHop,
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

impl<'a> Message<'a> {
    /// Returns the view of a request.
    pub fn request(head: &RequestHead<'a>, body: &'a [u8]) -> Self {
        Self {
            headers: head.headers,
            query: head.query(),
            body,
        }
    }

    /// Calls `find` with the body, unless the body is empty or cannot be parsed in any format.
    pub(super) fn read_body<T>(
        &self,
        find: impl FnOnce(&Body<'_>) -> Result<Option<T>, ExtractError>,
    ) -> Result<Option<T>, ExtractError> {
        if self.body.is_empty() {
            return Ok(None);
        }
        if has_content_encoding(self.headers) {
            return Err(ExtractError::Encoded);
        }
        let content_type = at_most_one(self.headers.get_all(header::CONTENT_TYPE).iter())
            .map_err(|_| ExtractError::Malformed)?;
        let content_type = content_type
            .map(|value| value.as_bytes())
            .unwrap_or_default();
        let pieces = split_unquoted(content_type, b';').ok_or(ExtractError::Malformed)?;
        let (media_type, parameters) = pieces.split_first().ok_or(ExtractError::Malformed)?;
        let content = self.body.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(self.body);
        let has_byte_order_mark = content.len() < self.body.len();
        let body = Body {
            content,
            has_byte_order_mark,
            media_type: media_type.to_ascii_lowercase(),
            parameters,
        };
        let value = find(&body)?;
        // In a charset such as UTF-16 or EBCDIC, the name may be present with a different encoding.
        if value.is_none()
            && parameter(parameters, "charset")?.is_some_and(|charset| !extends_ascii(&charset))
        {
            return Err(ExtractError::Encoded);
        }
        Ok(value)
    }
}

/// Returns the only item. Several items are ambiguous, because applications may use the first, the
/// last or all of them.
fn at_most_one<T>(mut items: impl Iterator<Item = T>) -> Result<Option<T>, ExtractError> {
    let Some(first) = items.next() else {
        return Ok(None);
    };
    if items.next().is_some() {
        Err(ExtractError::Ambiguous)
    } else {
        Ok(Some(first))
    }
}

/// Returns `value` if it is short enough to be copied.
fn bounded(value: &[u8]) -> Result<&[u8], ExtractError> {
    if value.len() > MAX_VALUE_BYTES {
        Err(ExtractError::TooLarge)
    } else {
        Ok(value)
    }
}

fn text(bytes: &[u8]) -> Result<String, ExtractError> {
    String::from_utf8(bounded(bytes)?.to_vec()).map_err(|_| ExtractError::NotText)
}

/// Returns the result of a parser that was given one location.
fn only<T>(results: Vec<Result<T, ExtractError>>) -> Result<T, ExtractError> {
    let first = results.into_iter().next();
    first.unwrap_or(Err(ExtractError::Malformed))
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, header};
    use proptest::prelude::*;

    use super::{ExtractError::*, *};

    const JSON: &str = "application/json";
    const FORM: &str = "application/x-www-form-urlencoded";
    const MULTIPART: &str = "multipart/form-data; boundary=\"*b=\"";

    type Extracted = Result<Option<String>, ExtractError>;

    fn extract(source: &str, content_type: &str, body: impl AsRef<[u8]>) -> Extracted {
        let mut headers = HeaderMap::new();
        if !content_type.is_empty() {
            headers.insert(header::CONTENT_TYPE, content_type.parse().unwrap());
        }
        source.parse::<FieldSource>().unwrap().extract(&Message {
            headers: &headers,
            query: "",
            body: body.as_ref(),
        })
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
            assert_eq!(
                extract("json:/k", JSON, format!(" {{ \"k\" : {value} }}\n")),
                expected,
                "{value}"
            );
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
            ("json:/kk", r#"{"kk\ud800":1}"#, Err(Malformed)),
            ("json:/k", r#"{"long\ud800":1,"k":2}"#, found("2")),
            ("json:/k", "", Ok(None)),
        ] {
            assert_eq!(extract(source, JSON, body), expected, "{body}");
        }
    }

    #[test]
    fn deep_nesting_does_not_overflow_the_stack() {
        let body = format!(
            "{{\"x\":{}{},\"k\":1}}",
            "[".repeat(100_000),
            "]".repeat(100_000)
        );
        assert_eq!(extract("json:/k", JSON, body), found("1"));
    }

    #[test]
    fn only_the_value_and_the_depth_are_limited() {
        let (long, brackets) = ("x".repeat(MAX_VALUE_BYTES + 1), "[".repeat((1 << 20) + 1));
        for (source, content_type, body, expected) in [
            (
                "json:/k",
                JSON,
                format!(r#"{{"{long}":"\"{brackets}","k":1}}"#),
                found("1"),
            ),
            (
                "json:/k",
                JSON,
                format!(r#"{{"k":"{long}"}}"#),
                Err(TooLarge),
            ),
            ("json:/k", JSON, brackets.clone(), Err(TooLarge)),
            ("form:k", FORM, format!("{long}={long}&k=1"), found("1")),
            ("form:k", FORM, format!("k={long}"), Err(TooLarge)),
            (
                "form:k",
                MULTIPART,
                format!("{}--*b=--", part("name=k", &long)),
                Err(TooLarge),
            ),
        ] {
            assert_eq!(extract(source, content_type, &body), expected, "{body:.20}");
        }
    }

    #[test]
    fn content_type_does_not_hide_json() {
        let utf16: Vec<u8> = "\u{feff}{\"k\":1}"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        for content_type in [JSON, FORM, MULTIPART, "text/plain", ""] {
            assert_eq!(
                extract("json:/k", content_type, "\u{feff}{\"k\":1}"),
                found("1")
            );
            assert_eq!(
                extract("json:/k", content_type, "/**/{\"k\":1}"),
                Err(Malformed)
            );
            assert_eq!(extract("json:/k", content_type, &utf16), Err(Malformed));
        }
        assert_eq!(
            extract(
                "json:/k",
                "application/json; charset=utf-7",
                r#"{"+AGs-":1}"#
            ),
            Err(Encoded)
        );
    }

    #[test]
    fn forms_and_queries_are_decoded() {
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
            assert_eq!(
                FieldSource::Query("k".to_owned()).extract(&message),
                expected,
                "{text}"
            );
        }
        assert_eq!(extract("form:k", "text/plain", "k=1"), found("1"));
        assert_eq!(
            extract("form:k", JSON, r#"{"url":"/?a=1&k=2&"}"#),
            Err(OtherFormat)
        );
    }

    #[test]
    fn multipart_fields_cannot_be_hidden_or_repeated() {
        let (key, file) = (
            part("name=\"k\"", "1"),
            part("name=f; filename=\"k\"", &"x".repeat(100_000)),
        );
        let cases = [
            (format!("{file}{key}--*b=--\r\n"), found("1")),
            (format!("preamble\r\n{key}{file}--*b=--"), found("1")),
            (format!("{file}--*b=--\r\n"), Ok(None)),
            (format!("{key}{key}--*b=--\r\n"), Err(Ambiguous)),
            (key.clone(), Err(Malformed)),
            (format!("{}\n{key}--*b=--", file.trim_end()), Err(Malformed)),
            (format!("{file}--*b=--\r\n{key}--*b=--"), Err(Malformed)),
            (
                format!(
                    "{}--*b=--\n",
                    part("filename=\"a; name=f\"; NAME = k\r\nX: y", "1")
                ),
                found("1"),
            ),
        ];
        for (index, (body, expected)) in cases.into_iter().enumerate() {
            assert_eq!(extract("form:k", MULTIPART, body), expected, "case {index}");
        }
        for hidden in [
            "name*=utf-8''k",
            "name=f; name*=utf-8''k",
            "name=f; name=k",
            "name=f;\r\n x=:; name=k",
            "name=f\nContent-Disposition: form-data; name=k",
            "name=f\r\ncontent-disposition: form-data; name=k",
        ] {
            assert_eq!(
                extract("form:k", MULTIPART, part(hidden, "1") + "--*b=--"),
                Err(Malformed),
                "{hidden}"
            );
        }
        assert_eq!(
            extract(
                "form:k",
                &format!("{MULTIPART}; Boundary=c"),
                format!("{key}--*b=--")
            ),
            Err(Malformed)
        );
    }

    proptest! {
        #[test]
        fn damaged_bodies_do_not_panic(edits in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4)) {
            let multipart = format!("{}--*b=--", part("name=\"k\"", "1"));
            for (source, body) in [("form:k", multipart.as_str()), ("json:/k/0", r#"{"k":["\u00e9"]}"#)] {
                let mut body = body.as_bytes().to_vec();
                for (index, byte) in &edits {
                    let at = index.index(body.len());
                    body[at] = *byte;
                }
                let _ = extract(source, MULTIPART, body);
            }
        }
    }
}
