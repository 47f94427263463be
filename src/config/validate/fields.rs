//! Tells whether a route's `scope` or fingerprint reads a field of the request.

use http::HeaderName;
use oncegate_core::idempotency::{
    FieldSource,
    identity::header_names::selects_operation,
    policy::{BodyFormat, ScopeSource},
};

use crate::config::file::{Fingerprint, Rules};

pub(super) fn header_of(source: &ScopeSource) -> Option<&HeaderName> {
    let (ScopeSource::Header(name) | ScopeSource::TrustedHeader(name)) = source else {
        return None;
    };
    Some(name)
}

/// Returns whether the `scope` entry `source` reads `field` from the head of a request. Such a
/// field is a credential, so it can be neither an idempotency key nor a reference.
pub(super) fn reads_field(source: &ScopeSource, field: &FieldSource) -> bool {
    match field {
        FieldSource::Header(name) => header_of(source) == Some(name),
        FieldSource::Query(name) => matches!(source, ScopeSource::Query(other) if other == name),
        FieldSource::Json(_) | FieldSource::Xml(_) | FieldSource::Form(_) | FieldSource::Body => {
            false
        }
    }
}

/// Returns whether the fingerprint covers `field`, so that a retry in which it differs is rejected
/// with `key-reused`.
///
/// The fingerprint also leaves out the value that `replay.echo` copies from a retry into its
/// replay. This function ignores that, because the module `echo` validates the settings that could
/// read that value.
pub(super) fn is_fingerprinted(field: &FieldSource, rules: &Rules) -> bool {
    use FieldSource::{Body, Form, Header, Json, Query, Xml};

    match field {
        // The query is part of every fingerprint.
        Query(_) => true,
        // So is a header that selects the operation, such as `SOAPAction` or a method override.
        Header(name) => {
            let headers = &rules.fingerprint.headers.value;
            selects_operation(name.as_str()) || headers.iter().any(|header| header.value == name)
        }
        Json(_) | Xml(_) | Form(_) | Body => covers_body_field(&rules.fingerprint, field),
    }
}

fn covers_body_field(fingerprint: &Fingerprint, field: &FieldSource) -> bool {
    use FieldSource::{Form, Json, Xml};

    let ignored = &fingerprint.ignore.value;

    match (field, fingerprint.body.value) {
        (_, BodyFormat::None) => false,

        // The field has the same format as the entries of `ignore`, so they can be compared.
        (Json(_), BodyFormat::Json) | (Xml(_), BodyFormat::Xml) => !ignored
            .iter()
            .any(|entry| is_ignored_by(field, &entry.value)),
        (Form(name), BodyFormat::Form) => !ignored.iter().any(|entry| entry.value == *name),

        // No body is both JSON and XML. A body that has this field is therefore not in the
        // configured format, and `ignore` does not apply to it.
        (Json(_), BodyFormat::Xml) | (Xml(_), BodyFormat::Json) => true,

        // The same bytes can be read both as a form and as JSON or XML, so any ignored part might
        // contain the field. With any other format, such as `raw`, `ignore` must be empty.
        _ => ignored.is_empty(),
    }
}

/// Returns whether `entry` of `fingerprint.ignore` names `field`, or something that contains it.
pub(super) fn is_ignored_by(field: &FieldSource, entry: &str) -> bool {
    use FieldSource::{Body, Form, Header, Json, Query, Xml};

    match field {
        Xml(path) => is_within(&without_first(path.as_str()), &without_first(entry)),
        Json(pointer) => {
            let mut segments = pointer.as_str().split('/');
            entry.split('/').all(|ignored| {
                let matches = |segment| segment == ignored || (ignored == "*" && is_index(segment));
                segments.next().is_some_and(matches)
            })
        }
        Header(_) | Query(_) | Form(_) | Body => is_within(field.name(), entry),
    }
}

/// Returns whether a segment of a JSON Pointer may select an element of an array.
pub(super) fn is_index(segment: &str) -> bool {
    segment.parse::<usize>().is_ok()
}

/// Removes each `[1]` from an XML path, because `/a/b[1]` and `/a/b` can be the same element.
pub(super) fn without_first(path: &str) -> String {
    path.replace("[1]", "")
}

/// Returns whether the JSON Pointer or XML path `path` is `ancestor` or lies below it. For example,
/// `/a/b` is within `/a`, and `/ab` is not. An entry of `fingerprint.ignore` covers every path
/// within it.
pub(super) fn is_within(path: &str, ancestor: &str) -> bool {
    path.strip_prefix(ancestor)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
