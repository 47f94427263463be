//! Compares the response that a probe would replay with the real response to the same operation.
//!
//! If a probe finds that an operation was executed, the probe's response can be replayed in place
//! of the real one, which was lost.
//!
//! Clients are written for the real response, so they may fail on a replay with another shape. The
//! shape is the status, the media type, and the [`paths`] of the members or elements in the body.

mod paths;

use bytes::Bytes;
use http::{HeaderMap, StatusCode, header};

use self::paths::Paths;
use crate::idempotency::Message;

/// The largest body whose paths are compared.
const MAX_BODY_BYTES: usize = 1 << 20;

const MAX_NAMED_PATHS: usize = 10;

const MAX_QUOTED_CHARACTERS: usize = 200;

/// The parts of a response that are compared.
pub struct Sample {
    status: StatusCode,
    /// The `Content-Type` header, and no other.
    headers: HeaderMap,
    /// The body without content coding, or `None` if it is unavailable or too large.
    content: Option<Bytes>,
}

/// How a replay differs from the real response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// A phrase such as "has status 200, not 201; lacks `/data`". It has no values, but it quotes
    /// names from the bodies, so it must not be logged.
    pub description: String,
    /// Whether the replay lacks the media type or a path of the real response. A client may then
    /// fail, or read a default such as the ID 0.
    pub is_lacking: bool,
}

impl Sample {
    /// Keeps the parts of a response that are compared. `content` is the complete body without
    /// content coding, if that is available.
    pub fn new(status: StatusCode, headers: &HeaderMap, content: Option<Bytes>) -> Self {
        let mut kept_headers = HeaderMap::new();
        if let Some(content_type) = headers.get(header::CONTENT_TYPE) {
            kept_headers.insert(header::CONTENT_TYPE, content_type.clone());
        }

        Self {
            status,
            headers: kept_headers,
            content: content.filter(|content| content.len() <= MAX_BODY_BYTES),
        }
    }

    /// Returns the number of bytes that a comparison parses.
    pub fn content_length(&self) -> usize {
        self.content.as_ref().map_or(0, Bytes::len)
    }

    /// Returns the media type in lowercase, without parameters (RFC 9110 §8.3.1).
    fn media_type(&self) -> Option<String> {
        let content_type = self.headers.get(header::CONTENT_TYPE)?;
        let content_type = String::from_utf8_lossy(content_type.as_bytes());
        let media_type = content_type.split(';').next()?;

        Some(media_type.trim().to_ascii_lowercase())
    }

    fn paths(&self) -> Paths {
        let Some(content) = &self.content else {
            return Paths::default();
        };

        Paths::of(&Message {
            headers: &self.headers,
            query: "",
            body: content,
        })
    }
}

/// Returns how `replay` differs from `real` in its status, its media type, and the paths of its
/// JSON members or XML elements.
pub fn difference(replay: &Sample, real: &Sample) -> Option<Difference> {
    let mut phrases = Vec::new();
    let mut is_lacking = false;

    if replay.status != real.status {
        let replay_status = replay.status.as_u16();
        let real_status = real.status.as_u16();
        phrases.push(format!("has status {replay_status}, not {real_status}"));
    }

    if let Some(real_type) = real.media_type()
        && replay.media_type().as_ref() != Some(&real_type)
    {
        phrases.push(format!("lacks the media type {}", quote(&real_type)));
        is_lacking = true;
    }

    let replay_paths = replay.paths();
    let real_paths = real.paths();

    let missing = real_paths.missing_from(&replay_paths);
    if !missing.is_empty() {
        phrases.push(format!("lacks {}", list_paths(&missing)));
        is_lacking = true;
    }

    let added = replay_paths.missing_from(&real_paths);
    if !added.is_empty() {
        phrases.push(format!("adds {}", list_paths(&added)));
    }

    if phrases.is_empty() {
        return None;
    }
    Some(Difference {
        description: phrases.join("; "),
        is_lacking,
    })
}

fn list_paths(paths: &[&str]) -> String {
    let named = paths.iter().copied().take(MAX_NAMED_PATHS);
    let list = named.map(quote).collect::<Vec<_>>().join(", ");

    match paths.len().saturating_sub(MAX_NAMED_PATHS) {
        0 => list,
        rest => format!("{list} and {rest} more"),
    }
}

/// Makes a name from a response safe to print on one line.
fn quote(name: &str) -> String {
    let escaped = name.escape_debug().to_string();
    format!("`{escaped:.MAX_QUOTED_CHARACTERS$}`")
}

#[cfg(test)]
mod tests {
    use super::*;

    const JSON: &str = "application/json";

    /// An empty `content_type` stands for a missing header.
    fn sample(status: u16, content_type: &str, content: Option<&str>) -> Sample {
        let mut headers = HeaderMap::new();
        if !content_type.is_empty() {
            headers.insert(header::CONTENT_TYPE, content_type.parse().unwrap());
        }

        let content = content.map(|text| Bytes::from(text.to_owned()));
        Sample::new(StatusCode::from_u16(status).unwrap(), &headers, content)
    }

    #[test]
    fn values_parameters_and_what_is_unavailable_are_not_compared() {
        let real = sample(201, JSON, Some(r#"{"data": {"id": 1}}"#));

        for replay in [
            sample(201, JSON, Some(r#"{"data": {"id": null}}"#)),
            sample(201, "Application/JSON ; charset=utf-8", None),
        ] {
            assert_eq!(difference(&replay, &real), None);
        }
        assert_eq!(difference(&real, &sample(201, "", None)), None);
    }

    #[test]
    fn only_a_missing_media_type_or_path_is_lacking() {
        let real = sample(201, JSON, Some(r#"{"data": {"id": 1}}"#));
        let no_type = "lacks the media type `application/json`";

        for (replay, description, is_lacking) in [
            (sample(200, JSON, None), "has status 200, not 201", false),
            (sample(201, "text/plain", None), no_type, true),
            (sample(201, "", None), no_type, true),
            (
                sample(201, JSON, Some("hello")),
                "lacks `/data`, `/data/id`",
                true,
            ),
            (
                sample(201, JSON, Some(r#"{"data": {"id": 1, "a\n": 1}}"#)),
                r"adds `/data/a\n`",
                false,
            ),
            (
                sample(200, JSON, Some(r#"{"data": {"ID": 1}}"#)),
                "has status 200, not 201; lacks `/data/id`; adds `/data/ID`",
                true,
            ),
        ] {
            let expected = Difference {
                description: description.to_owned(),
                is_lacking,
            };
            assert_eq!(difference(&replay, &real), Some(expected));
        }
    }

    #[test]
    fn description_is_bounded() {
        let description = list_paths(&["/a"; 12]);
        assert_eq!(description, ["`/a`"; 10].join(", ") + " and 2 more");

        assert_eq!(quote(&"n".repeat(1000)).len(), 202);
    }

    #[test]
    fn body_over_one_mebibyte_is_not_kept() {
        for (length, kept) in [(1_048_576, 1_048_576), (1_048_577, 0)] {
            let sample = sample(200, JSON, Some(&" ".repeat(length)));
            assert_eq!(sample.content_length(), kept);
        }
    }
}
