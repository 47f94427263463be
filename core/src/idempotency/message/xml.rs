//! Finds an element or attribute in an XML 1.0 document.
//!
//! The whole document is checked, but no tree is built. A DTD is never fetched. A document type
//! declaration with an internal subset is refused, because its entities and default attributes
//! could change any value. Any other is skipped. Its DTD can then affect only attributes, because
//! references to its entities are refused too.

mod doctype;
mod encoding;
mod events;
mod select;

use std::ops::Range;

pub use self::encoding::decode;
pub(super) use self::select::{Selection, select_all};
use super::{
    Body,
    ExtractError::{self, Ambiguous},
    ParseSourceError, only,
};

const WHITESPACE: [char; 4] = [' ', '\t', '\r', '\n'];

/// The location of an element, such as `/Envelope/Body/Transfer`, or of an attribute, such as
/// `/order/@id`. Each step is a local name, and matches in any namespace. The default path selects
/// nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct XmlPath {
    text: String,
    elements: Vec<String>,
    attribute: Option<String>,
}

/// What an [`XmlPath`] selects in a document.
pub(super) struct Node {
    /// The position of the element with its tags, or of the attribute with its name.
    pub(super) range: Range<usize>,
    /// The unescaped and trimmed text. An error if the node is repeated, has child elements or is
    /// too long.
    pub(super) value: Result<String, ExtractError>,
}

impl XmlPath {
    /// Parses `text`.
    ///
    /// # Errors
    /// Fails unless `text` is an absolute path of names without prefixes.
    pub fn parse(text: &str) -> Result<Self, ParseSourceError> {
        let (path, attribute) = text
            .split_once("/@")
            .map_or((text, None), |(path, name)| (path, Some(name)));
        let elements = path
            .strip_prefix('/')
            .ok_or(ParseSourceError::XmlPath)?
            .split('/');
        if !elements.clone().chain(attribute).all(is_local_name) {
            return Err(ParseSourceError::XmlPath);
        }
        let (elements, attribute) = (
            elements.map(str::to_owned).collect(),
            attribute.map(str::to_owned),
        );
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

    /// Returns the node that the path selects in `document`, which is a result of [`decode`].
    ///
    /// # Errors
    /// Fails if the document is malformed or exceeds a limit, or if a step before the last is
    /// repeated.
    pub(super) fn select(&self, document: &str) -> Result<Option<Node>, ExtractError> {
        let selection = only(select_all(document, &[self])?)?;
        Ok(selection.node)
    }
}

/// Returns whether `name` has the form of an `NCName` (Namespaces in XML §3). Any non-ASCII
/// character is accepted.
fn is_local_name(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit() && !matches!(c, '-' | '.'))
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || !byte.is_ascii() || b"-._".contains(&byte))
}

/// Returns the text of `body` without the nodes at the `ignored` paths. Fails if any of them cannot
/// be located.
pub fn without(body: &Body<'_>, ignored: &[String]) -> Result<String, ExtractError> {
    let document = decode(body)?;
    let paths: Vec<XmlPath> = ignored
        .iter()
        .filter_map(|path| XmlPath::parse(path).ok())
        .collect();
    let paths: Vec<&XmlPath> = paths.iter().collect();

    let mut ranges = Vec::new();
    for selection in select_all(&document, &paths)? {
        let Some(node) = selection?.node else {
            continue;
        };
        if node.value == Err(Ambiguous) {
            return Err(Ambiguous);
        }
        ranges.push(node.range);
    }
    ranges.sort_by_key(|range| range.start);

    let mut kept = String::new();
    if body.has_byte_order_mark {
        kept.push('\u{feff}');
    }
    let mut position = 0;
    for range in ranges {
        // The range is reversed if this node is inside the previous one.
        kept += document.get(position..range.start).unwrap_or_default();
        position = position.max(range.end);
    }
    Ok(kept + &document[position..])
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, header};
    use proptest::prelude::*;

    use super::{encoding::MAX_CONVERTED_BYTES, *};
    use crate::idempotency::message::{
        ExtractError::{
            DependsOnDtd, Encoded, InternalSubset, Malformed, NotText, OtherFormat, TooLarge,
        },
        FieldSource, MAX_VALUE_BYTES, Message,
    };

    fn read_as(
        content_type: &str,
        path: &str,
        body: &[u8],
    ) -> Result<Option<String>, ExtractError> {
        let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, content_type.parse().unwrap())]);
        FieldSource::Xml(XmlPath::parse(path).unwrap()).extract(&Message {
            headers: &headers,
            query: "",
            body,
        })
    }

    fn read(path: &str, body: &str) -> Result<Option<String>, ExtractError> {
        read_as("text/xml", path, body.as_bytes())
    }

    fn found(value: &str) -> Result<Option<String>, ExtractError> {
        Ok(Some(value.to_owned()))
    }

    fn remove(ignored: &[&str], body: &[u8]) -> Result<Option<String>, ExtractError> {
        let ignored: Vec<String> = ignored.iter().map(ToString::to_string).collect();
        Message {
            headers: &HeaderMap::new(),
            query: "",
            body,
        }
        .read_body(|body| without(body, &ignored).map(Some))
    }

    #[test]
    fn path_has_only_local_names() {
        for text in ["/a", "/a/b-c.d/_é1", "/a/@b"] {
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
            "/a[1]",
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
            assert_eq!(
                read("/r/k", &format!("<r><k>1</k>{rest}")),
                Err(Malformed),
                "{rest}"
            );
        }
        assert_eq!(
            read("/r", "<!DOCTYPE r [<!ENTITY e '1'>]><r>&e;</r>"),
            Err(InternalSubset)
        );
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

    #[test]
    fn encoding_must_be_unambiguous() {
        let declared = |encoding: &str, text: &[u8]| {
            [
                format!("<?xml version='1.0' encoding='{encoding}'?><r>").as_bytes(),
                text,
                b"</r>",
            ]
            .concat()
        };
        let utf16: Vec<u8> = "\u{feff}<r>1</r>"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        for (content_type, body, expected) in [
            ("text/xml", "\u{feff}<r>é</r>".into(), found("é")),
            ("text/xml", declared("ISO-8859-1", b"\xE9"), found("é")),
            (
                "text/xml",
                declared("ISO-8859-1", "é".as_bytes()),
                found("Ã©"),
            ),
            (
                "text/xml; charset=iso-8859-1",
                b"<r>\xE9</r>".to_vec(),
                found("é"),
            ),
            (
                "text/xml; charset=utf-8",
                declared("ISO-8859-1", b"\xE9"),
                found("é"),
            ),
            (
                "text/xml; charset=utf-8",
                declared("ISO-8859-1", "é".as_bytes()),
                Err(Encoded),
            ),
            ("text/xml", b"<r>\xE9</r>".to_vec(), Err(Encoded)),
            ("text/xml", declared("UTF-7", b"1"), Err(Encoded)),
            (
                "text/xml; charset=utf-16",
                b"<r>1</r>".to_vec(),
                Err(Encoded),
            ),
            ("text/plain", utf16, Err(Encoded)),
            (
                "text/xml",
                declared("ISO-8859-1", &vec![0xE9; MAX_CONVERTED_BYTES]),
                Err(TooLarge),
            ),
        ] {
            assert_eq!(
                read_as(content_type, "/r", &body),
                expected,
                "{content_type}"
            );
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
            (format!("{}<k>1</k>", nested(100_000)), found("1")),
            (nested(120_000), Err(TooLarge)),
            (format!("<k>{long}</k>"), Err(TooLarge)),
            (
                format!("<k>{0}&amp;{0}</k>", &long[..600_000]),
                Err(TooLarge),
            ),
            (format!("<{long}/>"), Err(Malformed)),
        ] {
            assert_eq!(
                read("/r/k", &format!("<r>{content}</r>")),
                expected,
                "{content:.20}"
            );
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
        assert_eq!(remove(&[], b"<r>"), Err(Malformed));
    }

    proptest! {
        #[test]
        fn damaged_documents_do_not_panic(edits in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4)) {
            let mut body = Vec::from("<?xml version='1.0'?><r a='é&lt;' b=''><k>&#65;<![CDATA[é]]></k><e/></r>");
            for (index, byte) in edits {
                let at = index.index(body.len());
                body[at] = byte;
            }
            let _ = remove(&["/r/k", "/r/@a", "/r/@b", "/r/e"], &body);
        }
    }
}
