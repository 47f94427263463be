//! Determines the character encoding of an XML body, and converts the body to text.

use std::borrow::Cow;

use quick_xml::{Reader, events::Event};

use crate::idempotency::message::{
    Body,
    ExtractError::{self, Encoded, Malformed, OtherFormat, TooLarge},
    parameter,
};

/// The largest document that is converted from ISO-8859-1, which copies it.
pub(super) const MAX_CONVERTED_BYTES: usize = 4 << 20;

/// Returns the text of an XML `body`. The byte order mark, the `charset` parameter and the XML
/// declaration can each name its encoding, and parsers disagree about their precedence, so they
/// must not lead to different texts.
pub fn decode<'a>(body: &Body<'a>) -> Result<Cow<'a, str>, ExtractError> {
    if !body.resembles_xml() {
        return Err(
            if body.media_type.ends_with(b"xml") && !body.resembles_json() {
                Malformed
            } else {
                OtherFormat
            },
        );
    }
    let declared =
        match Reader::from_reader(&body.content[..body.content.len().min(1024)]).read_event() {
            Ok(Event::Decl(declaration)) => declaration
                .encoding()
                .transpose()
                .map_err(|_| Malformed)?
                .map(String::from),
            Err(_) if body.content.starts_with(b"<?xml") => return Err(Malformed),
            Ok(_) | Err(_) => None,
        };
    let (mut is_utf8, mut is_latin1) = (body.has_byte_order_mark, false);
    for label in declared
        .into_iter()
        .chain(parameter(body.parameters, "charset")?)
    {
        match label.to_ascii_lowercase().as_str() {
            "utf-8" | "utf8" => is_utf8 = true,
            "iso-8859-1" | "latin1" => is_latin1 = true,
            "us-ascii" if body.content.is_ascii() => {}
            _ => return Err(Encoded),
        }
    }
    match str::from_utf8(body.content) {
        Ok(text) if !is_latin1 || text.is_ascii() => Ok(Cow::Borrowed(text)),
        as_utf8 if !is_latin1 || (is_utf8 && as_utf8.is_ok()) => Err(Encoded),
        _ if body.content.len() > MAX_CONVERTED_BYTES => Err(TooLarge),
        _ => Ok(body.content.iter().copied().map(char::from).collect()),
    }
}
