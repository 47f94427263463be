//! The `reference` setting: which parts of a request are stored so that an operator can identify
//! its record.

use super::details::{KEPT_PATH, MAX_VALUE_LEN, Reference};
use crate::idempotency::{
    identity::key::IdempotencyKey,
    message::{Message, request::RequestHead},
    policy::ReferenceSource,
};

/// Returns the references of a request. Omits values that are missing, empty, repeated or
/// unparsable, and shortens values to [`MAX_VALUE_LEN`] bytes.
pub fn collect(
    sources: &[ReferenceSource],
    head: &RequestHead<'_>,
    body: &[u8],
    key: &IdempotencyKey,
) -> Vec<Reference> {
    let read = |source: &ReferenceSource| {
        let value = match source {
            ReferenceSource::Field(field) => field
                .extract(&Message::request(head, body))
                .ok()
                .flatten()?,
            ReferenceSource::Path => head.target.split('?').next()?.to_owned(),
            ReferenceSource::Key if key.is_request_hash() => return None,
            ReferenceSource::Key => key.parts().collect::<Vec<_>>().join(" "),
        };
        (!value.is_empty()).then(|| Reference {
            source: source.to_string(),
            value: shorten(value),
        })
    };
    sources.iter().filter_map(read).collect()
}

/// Returns the extra reference in which the `keep_path` setting stores the request path until the
/// record is completed. `path` must not include the query.
pub fn kept_path(path: &str) -> Reference {
    Reference {
        source: KEPT_PATH.to_owned(),
        value: shorten(path.to_owned()),
    }
}

/// Ends a shortened value with an ellipsis, so that it is not mistaken for another complete value.
fn shorten(value: String) -> String {
    if value.len() <= MAX_VALUE_LEN {
        return value;
    }
    format!(
        "{}…",
        &value[..value.floor_char_boundary(MAX_VALUE_LEN - '…'.len_utf8())]
    )
}
