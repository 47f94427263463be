//! The `reference` setting: which parts of a request are stored so that an operator can identify
//! its record.

use super::details::{KEPT_PATH, MAX_VALUE_LEN, Reference};
use crate::idempotency::{
    identity::key::IdempotencyKey,
    message::{Fields, request::RequestHead},
    policy::ReferenceSource,
};

/// Returns the references of a request. Omits values that are missing, empty, repeated or
/// unparsable, and shortens values to [`MAX_VALUE_LEN`] bytes.
pub fn collect(
    sources: &[ReferenceSource],
    head: &RequestHead<'_>,
    fields: &Fields<'_>,
    key: &IdempotencyKey,
) -> Vec<Reference> {
    let mut references = Vec::new();
    for source in sources {
        if let Some(value) = read(source, head, fields, key)
            && !value.is_empty()
        {
            references.push(Reference {
                source: source.to_string(),
                value: shorten(value),
            });
        }
    }
    references
}

fn read(
    source: &ReferenceSource,
    head: &RequestHead<'_>,
    fields: &Fields<'_>,
    key: &IdempotencyKey,
) -> Option<String> {
    match source {
        ReferenceSource::Field(field) => fields.get(field).text.clone().ok().flatten(),
        ReferenceSource::Path => {
            let path = head.target.split('?').next()?;
            Some(path.to_owned())
        }
        // The client did not send this key, so an operator could not look it up anywhere.
        ReferenceSource::Key if key.is_request_hash() => None,
        ReferenceSource::Key => {
            let parts: Vec<_> = key.parts().collect();
            Some(parts.join(" "))
        }
    }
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
pub fn shorten(value: String) -> String {
    const ELLIPSIS: &str = "…";

    if value.len() <= MAX_VALUE_LEN {
        return value;
    }

    let end = value.floor_char_boundary(MAX_VALUE_LEN - ELLIPSIS.len());
    format!("{}{ELLIPSIS}", &value[..end])
}
