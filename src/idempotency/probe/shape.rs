//! Compares the response that a probe would replay with the real one, which is what clients are
//! written for.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use http::StatusCode;
use serde::de::IgnoredAny;

/// The status of a response, and its decoded body if that is available.
pub(crate) type Sample = (StatusCode, Option<Bytes>);

/// Describes how the status and top-level JSON members of a replay differ from the real ones, if
/// they do. The text quotes names from the bodies, so it must not be logged.
pub(crate) fn difference(
    (status, body): Sample,
    (real_status, real_body): Sample,
) -> Option<String> {
    let (status, real_status) = (status.as_u16(), real_status.as_u16());
    let mut parts = Vec::from_iter(
        (status != real_status).then(|| format!("has status {status}, not {real_status}")),
    );
    if let (Some(replayed), Some(real)) = (members(body), members(real_body)) {
        for (verb, names) in [
            ("lacks", real.difference(&replayed)),
            ("adds", replayed.difference(&real)),
        ] {
            // An object can be a map with any number of long names.
            let names = Vec::from_iter(
                names
                    .take(10)
                    .map(|name| format!("`{:.64}`", name.escape_debug().to_string())),
            );
            parts.extend((!names.is_empty()).then(|| format!("{verb} {}", names.join(", "))));
        }
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// Returns the top-level names, of which only a JSON object has any. Returns `None` without a body,
/// or beyond 1 MiB.
fn members(body: Option<Bytes>) -> Option<BTreeSet<String>> {
    let body = body.filter(|body| body.len() <= 1 << 20)?;
    Some(
        serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(&body)
            .unwrap_or_default()
            .into_keys()
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_and_top_level_names_are_compared() {
        let real = || {
            (
                StatusCode::CREATED,
                Some(r#"{"data": {"id": 1}, "meta": 2}"#.into()),
            )
        };
        for (status, body, expected) in [
            (201, Some(r#"{"meta": null, "data": {"other": 1}}"#), None),
            (201, None, None),
            (200, None, Some("has status 200, not 201")),
            (201, Some("<html>"), Some("lacks `data`, `meta`")),
            (
                200,
                Some(r#"{"meta": 1, "a\n": 1}"#),
                Some(r"has status 200, not 201; lacks `data`; adds `a\n`"),
            ),
        ] {
            let replay = (StatusCode::from_u16(status).unwrap(), body.map(Bytes::from));
            assert_eq!(difference(replay, real()).as_deref(), expected, "{body:?}");
        }
    }
}
