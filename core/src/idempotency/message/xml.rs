//! Finds an element or attribute in an XML 1.0 document.
//!
//! The whole document is checked, but no tree is built.
//!
//! A document type declaration (`<!DOCTYPE …>`) can define entities and default attributes, which
//! change the values that an application sees:
//! - An *internal subset* has those definitions inside the declaration. It is rejected.
//! - An external DTD is never fetched, and references to its entities are rejected. It can
//!   therefore affect only attributes, which [`ExtractError::DependsOnDtd`] reports.

mod doctype;
mod encoding;
mod events;
mod select;

use std::{
    hash::{Hash, Hasher},
    ops::Range,
};

pub(super) use self::encoding::decode;
pub(super) use self::select::{Selection, select_all};
use super::{ExtractError, ParseSourceError};

/// The characters that XML 1.0 §2.3 treats as whitespace. Frozen: see `docs/upgrading.md`.
const WHITESPACE: [char; 4] = [' ', '\t', '\r', '\n'];

/// The location of an element, such as `/Envelope/Body/Transfer`, or of an attribute, such as
/// `/order/@id`. Each step is a local name, and matches in any namespace. It may have a position,
/// as in `/params/param[3]`. `XmlPath::default()` selects nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct XmlPath {
    text: String,
    elements: Vec<Element>,
    attribute: Option<String>,
}

/// The other fields follow from the text.
impl Hash for XmlPath {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

/// The position of the first element of a name.
const FIRST: usize = 1;

/// One step of an [`XmlPath`].
#[derive(Clone, Debug, PartialEq, Eq)]
struct Element {
    name: String,
    /// The element's position among its siblings of that name. Without one, it must have none.
    position: Option<usize>,
}

impl Element {
    fn parse(step: &str) -> Option<Self> {
        let (name, position) = match step.split_once('[') {
            Some((name, rest)) => (name, Some(parse_position(rest.strip_suffix(']')?)?)),
            None => (step, None),
        };

        is_local_name(name).then(|| Self {
            name: name.to_owned(),
            position,
        })
    }

    fn position(&self) -> usize {
        self.position.unwrap_or(FIRST)
    }
}

/// Accepts only one spelling of each position, because paths are compared and hashed as text.
fn parse_position(digits: &str) -> Option<usize> {
    digits
        .parse()
        .ok()
        .filter(|_| !digits.starts_with(['0', '+']))
}

/// What an [`XmlPath`] selects in a document.
pub(super) struct Node {
    /// The position of the element with its tags, or of the attribute with its name.
    pub(super) range: Range<usize>,
    /// Like `range`, without the tags of an element.
    pub(super) value_range: Range<usize>,
    /// The unescaped and trimmed text. It is an error if the node is repeated, has child elements
    /// or is too long.
    pub(super) value: Result<String, ExtractError>,
}

impl XmlPath {
    /// Parses `text`.
    ///
    /// # Errors
    /// Fails unless `text` is an absolute path of names without prefixes. Positions start at 1.
    pub fn parse(text: &str) -> Result<Self, ParseSourceError> {
        let (element_path, attribute) = match text.split_once("/@") {
            Some((element_path, name)) => (element_path, Some(name.to_owned())),
            None => (text, None),
        };
        let steps = element_path
            .strip_prefix('/')
            .ok_or(ParseSourceError::XmlPath)?;
        let elements: Option<Vec<_>> = steps.split('/').map(Element::parse).collect();
        let elements = elements.ok_or(ParseSourceError::XmlPath)?;

        // A document has only one root.
        if elements[0].position() != FIRST || !attribute.as_deref().is_none_or(is_local_name) {
            return Err(ParseSourceError::XmlPath);
        }

        Ok(Self {
            text: text.to_owned(),
            elements,
            attribute,
        })
    }

    /// Returns the path as configured.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the path without its positions, such as `/params/param` for `/params/param[3]`.
    pub fn without_positions(&self) -> String {
        let is_outside_brackets = |part: &&str| part.starts_with('/');
        self.text
            .split(['[', ']'])
            .filter(is_outside_brackets)
            .collect()
    }

    /// Returns whether the paths differ at most in a `[1]`.
    pub(super) fn is_same_node(&self, other: &Self) -> bool {
        self.steps().eq(other.steps()) && self.attribute == other.attribute
    }

    fn steps(&self) -> impl Iterator<Item = (&str, usize)> {
        let elements = self.elements.iter();
        elements.map(|element| (element.name.as_str(), element.position()))
    }
}

fn is_qualified_name(name: &str) -> bool {
    match name.bytes().position(|byte| byte == b':') {
        Some(colon) => is_local_name(&name[..colon]) && is_local_name(&name[colon + 1..]),
        None => is_local_name(name),
    }
}

/// Returns whether `name` has the form of an `NCName` (Namespaces in XML §3). Any non-ASCII
/// character is accepted.
fn is_local_name(name: &str) -> bool {
    let may_be_first = |first: char| !first.is_ascii_digit() && !matches!(first, '-' | '.');
    let is_name_byte =
        |byte: u8| byte.is_ascii_alphanumeric() || !byte.is_ascii() || b"-._".contains(&byte);

    name.starts_with(may_be_first) && name.bytes().all(is_name_byte)
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, header};
    use proptest::prelude::*;

    use super::{encoding::MAX_CONVERTED_BYTES, *};
    use crate::idempotency::{
        identity::fingerprint::xml::{ignored_fields, without},
        message::{
            ExtractError::{
                Ambiguous, DependsOnDtd, Encoded, InternalSubset, Malformed, NotText, OtherFormat,
                TooLarge,
            },
            FieldSource, Fields, MAX_VALUE_BYTES, Message,
        },
    };

    type Extracted = Result<Option<String>, ExtractError>;

    fn read_as(content_type: &str, path: &str, body: &[u8]) -> Extracted {
        let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, content_type.parse().unwrap())]);
        let message = Message {
            headers: &headers,
            query: "",
            body,
        };

        let source = FieldSource::Xml(XmlPath::parse(path).unwrap());
        source.extract(&message)
    }

    fn read(path: &str, body: &str) -> Extracted {
        read_as("text/xml", path, body.as_bytes())
    }

    fn found(value: &str) -> Extracted {
        Ok(Some(value.to_owned()))
    }

    fn remove(ignored: &[&str], body: &[u8]) -> Extracted {
        let ignored: Vec<String> = ignored.iter().map(ToString::to_string).collect();
        let message = Message {
            headers: &HeaderMap::new(),
            query: "",
            body,
        };

        let fields: Vec<_> = ignored_fields(&ignored).collect();
        without(&Fields::read(&message, &fields), &ignored, &[]).map(Some)
    }

    #[test]
    fn path_has_only_local_names() {
        for text in ["/a", "/a/b-c.d/_é1", "/a/@b", "/a[1]/b[20]/@c"] {
            assert_eq!(XmlPath::parse(text).unwrap().as_str(), text);
        }

        for text in [
            "",
            "/",
            "a",
            "/a/",
            "//a",
            "/s:a",
            "/a/*",
            "/a[2]",
            "/a/b[0]",
            "/a/b[01]",
            "/a/b[+1]",
            "/a/b[-1]",
            "/a/b[]",
            "/a/b[1",
            "/a/b[1][1]",
            "/a/b[last()]",
            "/a/b[99999999999999999999]",
            "/a/[1]",
            "/a/@b[1]",
            "/a/0",
            "/@a",
            "/a/@",
            "/a/@b/c",
            "/a/text()",
        ] {
            assert!(XmlPath::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn path_selects_exactly_one_value() {
        for (path, body, expected) in [
            (
                "/r/k",
                "<?xml version='1.0'?>\n\
                 <s:r xmlns:s='u'><x><k>1</k></x><t:k xmlns:t='v'>2</t:k></s:r>\n",
                found("2"),
            ),
            (
                "/r/k",
                "<r><k>\n a&amp;&#xE9;<![CDATA[<&lt;]]><!-- c --><?p?>\r\nb </k>c</r>",
                found("a&é<&lt;\nb"),
            ),
            ("/r/k", "<r><k/></r>", found("")),
            ("/r/k", "<r><K>1</K><!--<k>1</k>--></r>", Ok(None)),
            ("/r/k", "<x><k>1</k></x>", Ok(None)),
            ("/r/k", "<r><k>1<x/></k></r>", Err(NotText)),
            ("/r/k", "<r><a:k>1</a:k><b:k>1</b:k></r>", Err(Ambiguous)),
            ("/r/a/k", "<r><a/><a><k>1</k></a></r>", Err(Ambiguous)),
            ("/r/a/k", "<r><x/><x/><a><k>1</k></a></r>", found("1")),
            (
                "/r/@k",
                "<r xmlns:k='u' p:k=' a&lt;\tb'><x k='2'/></r>",
                found("a< b"),
            ),
            ("/r/@k", "<r><k>1</k></r>", Ok(None)),
            ("/r/@k", "<r k='1' p:k='1'/>", Err(Ambiguous)),
            ("/r/a/@k", "<r><a k='1'/><a/></r>", Err(Ambiguous)),
        ] {
            assert_eq!(read(path, body), expected, "{body}");
        }
    }

    #[test]
    fn position_counts_the_siblings_of_one_name() {
        let list = "<r><a k='x'>1</a><b><a>0</a></b><a k='y'>2</a><a><c>3</c><d/><d/></a></r>";

        for (path, body, expected) in [
            ("/r/a[1]", list, found("1")),
            ("/r[1]/a[2]", list, found("2")),
            ("/r/a[2]/@k", list, found("y")),
            ("/r/a[3]/c", list, found("3")),
            ("/r/a[3]/d[2]", list, found("")),
            ("/r/a[3]", list, Err(NotText)),
            ("/r/a[3]/d", list, Err(Ambiguous)),
            ("/r/a/c[1]", list, Err(Ambiguous)),
            ("/r/a[4]", list, Ok(None)),
            ("/r/a[2]", "<r><p:a/><p:a>2</p:a></r>", found("2")),
            (
                "/r/a[2]",
                "<r><p:a xmlns:p='u'/><a xmlns='u'>2</a></r>",
                found("2"),
            ),
            // An application may count only the elements of its own namespace.
            ("/r/a[2]", "<r><p:a/><a>1</a><a>2</a></r>", Err(Ambiguous)),
            (
                "/r/a[1]",
                "<r><a xmlns='u'>0</a><a>1</a></r>",
                Err(Ambiguous),
            ),
        ] {
            assert_eq!(read(path, body), expected, "{path} in {body}");
        }
    }

    #[test]
    fn paths_with_and_without_positions_do_not_affect_each_other() {
        let fields = [
            "/r/a",
            "/r/a[1]",
            "/r/a[3]",
            "/r/a/b",
            "/r/a[1]/b",
            "/r/a[2]/b[2]",
        ]
        .map(|path| FieldSource::Xml(XmlPath::parse(path).unwrap()));

        for body in [
            "<r><a>1</a></r>",
            "<r><a><b>1</b></a><a><b>2</b><b>3</b></a><a>4</a></r>",
            "<r><a>1</a><p:a>2</p:a></r>",
        ] {
            let message = Message {
                headers: &HeaderMap::new(),
                query: "",
                body: body.as_bytes(),
            };

            let together = Fields::read(&message, &fields);

            for field in &fields {
                let alone = Fields::read(&message, [field]);
                assert_eq!(together.get(field), alone.get(field), "{field} in {body}");
            }
        }
    }

    #[test]
    fn error_anywhere_makes_the_document_unreadable() {
        for rest in [
            "",
            "</x>",
            "</r></r>",
            "</r><r/>",
            "</r>x",
            "</r>&#32;",
            "&nbsp;</r>",
            "& </r>",
            "&#1;</r>",
            "\u{1}</r>",
            "]]></r>",
            "<x a='&nbsp;'/></r>",
            "<x a='<'/></r>",
            "<x a='1' a='1'/></r>",
            "<x a=1/></r>",
            "<1/></r>",
            "<></></r>",
            "<!-- -- --></r>",
            "<?xml version='1.0'?></r>",
        ] {
            let body = format!("<r><k>1</k>{rest}");
            assert_eq!(read("/r/k", &body), Err(Malformed), "{rest}");
        }

        let with_entity = "<!DOCTYPE r [<!ENTITY e '1'>]><r>&e;</r>";
        assert_eq!(read("/r", with_entity), Err(InternalSubset));
    }

    #[test]
    fn content_type_matters_only_if_the_body_does_not_resemble_xml() {
        assert_eq!(read("/r", "r=1"), Err(Malformed));
        assert_eq!(read_as("text/plain", "/r", b"r=1"), Err(OtherFormat));
        assert_eq!(read_as("application/json", "/r", b"<r>1</r>"), found("1"));
    }

    #[test]
    fn doctype_is_skipped_only_before_the_root() {
        for (path, body, expected) in [
            ("/o/@id", "<!DOCTYPE o SYSTEM 'o'><o id='1'/>", found("1")),
            ("/o/@id", "<!DOCTYPE o SYSTEM 'o'><o/>", Ok(None)),
            (
                "/o",
                "<?xml version='1.0'?>\n<!DOCTYPE o>\n<o>1</o>",
                found("1"),
            ),
            ("/o", "<!DOCTYPE o SYSTEM 'o'><o>&e;</o>", Err(Malformed)),
            ("/o", "<!DOCTYPE o SYSTEM 'o'><o a='&e;'/>", Err(Malformed)),
            ("/o", "<!DOCTYPE o><!DOCTYPE o><o/>", Err(Malformed)),
            ("/o", "<o><!DOCTYPE o></o>", Err(Malformed)),
            ("/o", "<o/><!DOCTYPE o>", Err(Malformed)),
            ("/o", "<!DOCTYPE o>", Err(Malformed)),
        ] {
            assert_eq!(read(path, body), expected, "{body}");
        }
    }

    /// A DTD can give an attribute a type in which consecutive spaces collapse to one. The tab
    /// counts as a space.
    #[test]
    fn attribute_that_a_dtd_could_normalize_is_unreadable() {
        for (body, expected) in [
            ("<o a='x \ty'/>", found("x  y")),
            ("<!DOCTYPE o SYSTEM 'o'><o a='x \ty'/>", Err(DependsOnDtd)),
            ("<!DOCTYPE o SYSTEM 'o'><o a='  x y  '/>", found("x y")),
        ] {
            assert_eq!(read("/o/@a", body), expected, "{body}");
        }
    }

    fn declared(encoding: &str, text: &[u8]) -> Vec<u8> {
        let start = format!("<?xml version='1.0' encoding='{encoding}'?><r>");
        [start.as_bytes(), text, b"</r>"].concat()
    }

    #[test]
    fn encoding_must_be_unambiguous() {
        const XML: &str = "text/xml";
        const XML_IN_LATIN1: &str = "text/xml; charset=iso-8859-1";
        const XML_IN_UTF8: &str = "text/xml; charset=utf-8";
        const XML_IN_UTF16: &str = "text/xml; charset=utf-16";

        // 0xE9 is `é` in ISO-8859-1, and is not valid UTF-8 on its own.
        let latin1 = declared("ISO-8859-1", b"\xE9");
        let padded_latin1 = |length| {
            let mut body = declared("ISO-8859-1", b"\xE9");
            body.resize(length, b' ');
            body
        };
        let long_declaration = format!("ISO-8859-1'{} standalone='yes", " ".repeat(1024));
        let utf8_declared_as_latin1 = declared("ISO-8859-1", "é".as_bytes());
        let utf16: Vec<u8> = "\u{feff}<r>1</r>"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();

        // `Encoded` means that the encoding is unsupported, or that the labels allow two readings.
        // If two labels conflict but the bytes are valid in only one encoding, that one is used.
        for (content_type, body, expected) in [
            (XML, "\u{feff}<r>é</r>".into(), found("é")),
            (XML, latin1.clone(), found("é")),
            (XML, utf8_declared_as_latin1.clone(), found("Ã©")),
            (XML_IN_LATIN1, b"<r>\xE9</r>".to_vec(), found("é")),
            (XML_IN_UTF8, latin1, found("é")),
            (XML_IN_UTF8, utf8_declared_as_latin1, Err(Encoded)),
            (XML, b"<r>\xE9</r>".to_vec(), Err(Encoded)),
            (XML, declared("UTF-7", b"1"), Err(Encoded)),
            (XML_IN_UTF16, b"<r>1</r>".to_vec(), Err(Encoded)),
            ("text/plain", utf16, Err(Encoded)),
            (XML_IN_UTF8, declared("ISO-8859-1", b"1"), found("1")),
            (XML, declared("US-ASCII", b"1"), found("1")),
            (XML, declared("US-ASCII", "é".as_bytes()), Err(Encoded)),
            (XML, declared(&long_declaration, b"1"), Err(Malformed)),
            (XML, padded_latin1(MAX_CONVERTED_BYTES), found("é")),
            (XML, padded_latin1(MAX_CONVERTED_BYTES + 1), Err(TooLarge)),
        ] {
            let extracted = read_as(content_type, "/r", &body);
            assert_eq!(extracted, expected, "{content_type}");
        }
    }

    #[test]
    fn only_the_value_and_the_markup_are_limited() {
        let long = "x".repeat(MAX_VALUE_BYTES + 1);
        let nested = |depth: usize| format!("{}{}", "<x>".repeat(depth), "</x>".repeat(depth));

        for (content, expected) in [
            (
                format!("<x>{long}<![CDATA[{long}]]></x><k>1</k><x/><!--{long}-->"),
                found("1"),
            ),
            // The stack of open elements may take 1 MiB. Each `<x>` takes 9 bytes, for its name and
            // an offset, so the limit is a depth of about 116,000.
            (format!("{}<k>1</k>", nested(100_000)), found("1")),
            (nested(120_000), Err(TooLarge)),
            (format!("<k>{long}</k>"), Err(TooLarge)),
            (
                // Each half is within the limit of 1 MiB for a value, but their sum is not.
                format!("<k>{0}&amp;{0}</k>", &long[..600_000]),
                Err(TooLarge),
            ),
            // The parser sees only the first 1 MiB of a tag, and so finds it unterminated.
            (format!("<{long}/>"), Err(Malformed)),
        ] {
            let body = format!("<r>{content}</r>");
            assert_eq!(read("/r/k", &body), expected, "{content:.20}");
        }
    }

    #[test]
    fn ignored_nodes_are_removed_and_all_other_bytes_are_kept() {
        let body = b"<r at = \"1\" b=''> <s:h><n>1</n><e/></s:h>&#32;<e /></r>";
        assert_eq!(
            remove(&["/r/h/n", "/r/e", "/r/h", "/r/@at", "/r/x"], body),
            found("<r b=''> &#32;</r>")
        );
        assert_eq!(
            remove(&["/r/h/e", "/r/@b"], body),
            found("<r at = \"1\"> <s:h><n>1</n></s:h>&#32;<e /></r>")
        );

        assert_eq!(remove(&["/r/e"], b"<r><e/><e/></r>"), Err(Ambiguous));
        assert_eq!(
            remove(&["/r/e[1]", "/r/e[3]"], b"<r><e>1</e><e>2</e><e>3</e></r>"),
            found("<r><e>2</e></r>")
        );
        assert_eq!(remove(&[], b"<r>"), Err(Malformed));
    }

    proptest! {
        #[test]
        fn damaged_documents_do_not_panic(
            edits in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4),
        ) {
            let document =
                "<?xml version='1.0'?><r a='é&lt;' b=''><k>&#65;<![CDATA[é]]></k><e/></r>";

            let mut damaged = Vec::from(document);
            for (position, byte) in edits {
                *position.get_mut(&mut damaged) = byte;
            }
            let _ = remove(&["/r/k", "/r/@a", "/r/@b", "/r/e"], &damaged);
        }
    }
}
