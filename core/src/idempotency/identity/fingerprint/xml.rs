//! Removes the ignored nodes from an XML body, for hashing.

use std::{iter, ops::Range};

use crate::idempotency::message::{ExtractError, FieldSource, Fields, xml::XmlPath};

/// Returns the fields that [`without`] needs. The first selects nothing, so that the document is
/// checked even if nothing is ignored.
pub(crate) fn ignored_fields(ignored: &[String]) -> impl Iterator<Item = FieldSource> {
    let paths = ignored.iter().filter_map(|path| XmlPath::parse(path).ok());
    iter::once(XmlPath::default())
        .chain(paths)
        .map(FieldSource::Xml)
}

/// Returns the text of a body without the nodes at the `ignored` paths, for its fingerprint. A path
/// that is invalid or selects nothing has no effect. The ranges in `omitted` are removed too.
///
/// # Errors
/// Fails if the body cannot be read as XML, or if an ignored node or an element that contains it is
/// repeated.
pub(crate) fn without(
    fields: &Fields<'_>,
    ignored: &[String],
    omitted: &[Range<usize>],
) -> Result<String, ExtractError> {
    let mut removed_ranges = omitted.to_vec();
    for field in ignored_fields(ignored) {
        removed_ranges.extend(fields.get(&field).range.clone()?);
    }
    removed_ranges.sort_by_key(|range| range.start);

    let document = fields.xml_document.as_deref();
    let document = document.ok_or(ExtractError::OtherFormat)?;
    let mut kept = String::new();

    // `document` lacks the byte order mark. It is put back, because only the ignored nodes may be
    // removed.
    if fields.message.typed_body()?.has_byte_order_mark {
        kept.push('\u{feff}');
    }

    let mut position = 0;
    for removed in removed_ranges {
        // A node that is inside the previous one starts before `position`. `get` then returns
        // `None` for the reversed range, so nothing is added.
        kept += document.get(position..removed.start).unwrap_or_default();
        position = position.max(removed.end);
    }
    kept += &document[position..];
    Ok(kept)
}
