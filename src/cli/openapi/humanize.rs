//! Formats configuration values as English text for generated documentation.

use std::time::Duration;

use http::HeaderName;
use oncegate_core::idempotency::{FieldSource, Policy};

use crate::cli::output::pluralize;

/// Formats a duration in its largest exact unit, such as `7 days` or `90 seconds`.
pub(super) fn duration(duration: Duration) -> String {
    let millis = duration.as_millis();
    let units = [
        ("day", 86_400_000),
        ("hour", 3_600_000),
        ("minute", 60_000),
        ("second", 1000),
        ("millisecond", 1),
    ];
    let (name, unit) = units
        .into_iter()
        .find(|(_, unit)| millis.is_multiple_of(*unit))
        .unwrap_or(("millisecond", 1));
    pluralize(millis / unit, name)
}

/// Capitalizes a header name in the conventional way, such as `X-API-Key`.
pub(super) fn header(name: &HeaderName) -> String {
    let capitalize = |word: &str| match word {
        "api" | "id" | "jwt" | "uuid" => word.to_uppercase(),
        // Header names are ASCII.
        _ => word
            .split_at_checked(1)
            .map(|(first, rest)| first.to_uppercase() + rest)
            .unwrap_or_default(),
    };
    name.as_str()
        .split('-')
        .map(capitalize)
        .collect::<Vec<_>>()
        .join("-")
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

/// Describes `request-hash` in one sentence.
pub(super) fn request_hash(policy: &Policy) -> String {
    format!(
        "Without a key, an identical request from the same caller is a duplicate while the first \
         one runs and for {} after it ends, even if the repeat is intentional.",
        duration(policy.key.window)
    )
}
