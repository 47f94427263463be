//! Parses an XML document into events, and checks that it is well-formed.

use std::ops::Range;

use quick_xml::{
    Reader, XmlVersion,
    escape::unescape,
    events::{BytesStart, Event},
};

use super::{WHITESPACE, doctype, is_local_name};
use crate::idempotency::message::ExtractError::{self, Malformed, TooLarge};

/// The limit for one tag, and for the parser's copy of the names of all open elements.
const MAX_MARKUP_BYTES: usize = 1 << 20;

/// Calls `visit` with each event of `document` and its position. An empty element is a start and an
/// end. Adds the well-formedness checks that quick-xml leaves to its caller.
pub(super) fn for_each_event(
    document: &str,
    mut visit: impl FnMut(&Event<'_>, Range<usize>) -> Result<(), ExtractError>,
) -> Result<(), ExtractError> {
    let mut reader = Reader::from_str(document);
    reader.config_mut().check_comments = true;
    reader.config_mut().expand_empty_elements = true;
    // `open_bytes` is the memory for the names of the open elements, and therefore 0 outside the
    // root.
    let (mut start, mut open_bytes, mut has_root) = (0, 0, false);
    let mut has_doctype = false;
    loop {
        // The parser copies names, so it must not see more of a tag than the limit.
        let rest = &document.as_bytes()[start..];
        let is_cut =
            rest.len() > MAX_MARKUP_BYTES && rest.starts_with(b"<") && !rest.starts_with(b"<!");
        let input = if is_cut {
            &rest[..MAX_MARKUP_BYTES]
        } else {
            rest
        };
        *reader.get_mut() = input;
        let event = reader.read_event().map_err(|_| Malformed)?;
        let range = start..start + input.len() - reader.get_ref().len();
        let source = document.get(range.clone()).ok_or(Malformed)?;
        let is_valid = match &event {
            Event::Start(tag) | Event::Empty(tag) => {
                let is_second_root = has_root && open_bytes == 0;
                (open_bytes, has_root) =
                    (open_bytes + tag.name().0.len() + size_of::<usize>(), true);
                !is_second_root && is_valid_tag(tag)
            }
            Event::End(tag) => {
                open_bytes -= tag.name().0.len() + size_of::<usize>();
                true
            }
            Event::Text(_) | Event::CData(_) | Event::GeneralRef(_) if open_bytes == 0 => {
                source.trim_matches(WHITESPACE).is_empty()
            }
            Event::Text(_) => !source.contains("]]>"),
            Event::GeneralRef(_) => {
                source.len() < 100 && unescape(source).is_ok_and(|text| is_text(&text))
            }
            Event::Decl(declaration) => {
                start == 0 && declaration.version().is_ok_and(|version| version == "1.0")
            }
            Event::CData(_) | Event::Comment(_) | Event::PI(_) => true,
            Event::DocType(_) => {
                doctype::check(source)?;
                let is_misplaced = has_root || has_doctype;
                has_doctype = true;
                !is_misplaced
            }
            Event::Eof => {
                return if has_root && open_bytes == 0 {
                    Ok(())
                } else {
                    Err(Malformed)
                };
            }
        };
        if !is_valid || !is_text(source) {
            return Err(Malformed);
        }
        if open_bytes > MAX_MARKUP_BYTES {
            return Err(TooLarge);
        }
        start = range.end;
        visit(&event, range)?;
    }
}

fn is_valid_tag(tag: &BytesStart<'_>) -> bool {
    let is_name = |name: &str| name.splitn(2, ':').all(is_local_name);
    is_name(tag.name().0)
        && !tag.contains('<')
        && tag.attributes().all(|attribute| {
            attribute.is_ok_and(|attribute| {
                is_name(attribute.key.0)
                    && attribute
                        .normalized_value(XmlVersion::Implicit1_0)
                        .is_ok_and(|value| is_text(&value))
            })
        })
}

/// Returns whether `text` is free of the control characters that XML 1.0 §2.2 forbids.
fn is_text(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte >= b' ' || matches!(byte, b'\t' | b'\r' | b'\n'))
}
