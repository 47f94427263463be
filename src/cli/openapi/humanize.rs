//! Formats configuration values as English text for generated documentation.

use std::time::Duration;

use http::HeaderName;
use oncegate_core::idempotency::{FieldSource, Policy};

use crate::plural::pluralize;

/// Formats a duration in its largest exact unit, such as `7 days` or `90 seconds`.
pub(super) fn duration(duration: Duration) -> String {
    const MILLIS_PER_UNIT: [(&str, u128); 4] = [
        ("day", 86_400_000),
        ("hour", 3_600_000),
        ("minute", 60_000),
        ("second", 1000),
    ];

    let millis = duration.as_millis();
    for (unit, unit_millis) in MILLIS_PER_UNIT {
        if millis.is_multiple_of(unit_millis) {
            return pluralize(millis / unit_millis, unit);
        }
    }
    pluralize(millis, "millisecond")
}

/// Capitalizes a header name in the conventional way, such as `X-API-Key`.
pub(super) fn header(name: &HeaderName) -> String {
    let words: Vec<String> = name.as_str().split('-').map(capitalize).collect();
    words.join("-")
}

/// Capitalizes one word of a header name, which is always ASCII.
fn capitalize(word: &str) -> String {
    const ACRONYMS: [&str; 4] = ["api", "id", "jwt", "uuid"];

    if ACRONYMS.contains(&word) {
        return word.to_uppercase();
    }
    match word.split_at_checked(1) {
        Some((initial, rest)) => initial.to_uppercase() + rest,
        None => String::new(),
    }
}

/// Lists where a client can send the key, such as "`Idempotency-Key` or the form field `token`".
/// Empty if the only source is `request-hash`.
pub(super) fn key_fields(policy: &Policy) -> String {
    let describe = |field: &FieldSource| match field {
        FieldSource::Header(name) => format!("`{}`", header(name)),
        FieldSource::Json(pointer) => format!("the JSON member `{}`", pointer.as_str()),
        FieldSource::Xml(path) => format!("the XML field `{}`", path.as_str()),
        FieldSource::Form(name) => format!("the form field `{name}`"),
        FieldSource::Query(name) => format!("the query parameter `{name}`"),
        FieldSource::Body => "the body".to_owned(),
    };
    policy.key.describe(describe)
}

pub(super) fn request_hash(policy: &Policy) -> String {
    format!(
        "Without a key, an identical request from the same caller is a retry while the first \
         one runs and for {} after it ends, even if the repeat is intentional.",
        duration(policy.key.window)
    )
}
