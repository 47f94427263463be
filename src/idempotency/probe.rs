//! Probe settings: how to query the upstream about an unknown outcome, and how to interpret the response.
//!
//! `proxy::probe` sends the request.

use std::{fmt::Write as _, time::Duration};

use http::StatusCode;

use super::{key::IdempotencyKey, status::StatusPattern};

/// A route's `probe` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbePlan {
    /// The target of the `GET` request.
    pub path: ProbePath,
    /// Statuses meaning that the operation was executed. The probe's response is stored for replay.
    pub executed: Vec<StatusPattern>,
    /// Statuses meaning that the operation was not executed. They are trusted only after the outcome has been unknown
    /// for `settle`.
    pub not_executed: Vec<StatusPattern>,
    /// The longest time for which the upstream may keep processing a request after its connection closes.
    pub settle: Duration,
}

/// The meaning of a probe's response status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// The operation was executed.
    Executed,
    /// The operation has not been executed so far.
    NotExecuted,
    /// The status is in neither list.
    Inconclusive,
}

impl ProbePlan {
    /// Returns the meaning of a probe response with `status`.
    #[must_use]
    pub fn classify(&self, status: StatusCode) -> ProbeResult {
        let is_listed = |list: &[StatusPattern]| list.iter().any(|pattern| pattern.covers(status.as_u16()));
        if is_listed(&self.executed) {
            ProbeResult::Executed
        } else if is_listed(&self.not_executed) {
            ProbeResult::NotExecuted
        } else {
            ProbeResult::Inconclusive
        }
    }
}

/// A path and optional query containing one or more `{key}` placeholders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbePath {
    /// The template, split at each `{key}`.
    pieces: Vec<String>,
}

/// An error from parsing a [`ProbePath`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProbePathError {
    /// The path is not absolute.
    #[error("the path must start with `/`")]
    Relative,
    /// The path has no placeholder, so every key would get the same probe.
    #[error("the path must contain `{{key}}`")]
    NoKey,
    /// The path has braces other than `{key}`.
    #[error("`{{key}}` is the only supported placeholder")]
    Braces,
    /// A character that must be percent-encoded, or a fragment.
    #[error("`{0}` is not allowed in a path; percent-encode it")]
    Character(char),
    /// The path has a `.` or `..` segment, which the upstream would resolve to a different path.
    #[error("the path must not contain a `.` or `..` segment")]
    DotSegment,
}

const KEY_PLACEHOLDER: &str = "{key}";

impl ProbePath {
    /// Parses a template such as `/payments/{key}` or `/payments?reference={key}`.
    ///
    /// # Errors
    /// Fails if `text` is not a valid absolute path containing `{key}`.
    pub fn parse(text: &str) -> Result<Self, ProbePathError> {
        if !text.starts_with('/') {
            return Err(ProbePathError::Relative);
        }
        let pieces: Vec<String> = text.split(KEY_PLACEHOLDER).map(str::to_owned).collect();
        for piece in &pieces {
            match piece.chars().find(|&c| !is_allowed_in_target(c)) {
                Some('{' | '}') => return Err(ProbePathError::Braces),
                Some(other) => return Err(ProbePathError::Character(other)),
                None => {}
            }
        }
        if pieces.len() < 2 {
            return Err(ProbePathError::NoKey);
        }
        if has_dot_segment(text) {
            return Err(ProbePathError::DotSegment);
        }
        Ok(Self { pieces })
    }

    /// Returns the request target for `key`, which is percent-encoded as a single segment.
    ///
    /// Returns `None` if the key would form a `.` or `..` segment. Encoding does not neutralize those (RFC 3986
    /// §6.2.2.2), so the probe would reach a different resource.
    #[must_use]
    pub fn target(&self, key: &IdempotencyKey) -> Option<String> {
        let target = self.pieces.join(&percent_encode(key.as_str()));
        (!has_dot_segment(&target)).then_some(target)
    }
}

impl std::fmt::Display for ProbePath {
    /// Uses the configuration syntax.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.pieces.join(KEY_PLACEHOLDER))
    }
}

/// Returns whether `c` may appear unescaped in a path or query (RFC 3986 §3.3, §3.4).
fn is_allowed_in_target(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:@/?%".contains(c)
}

fn has_dot_segment(target: &str) -> bool {
    let path = target.split_once('?').map_or(target, |(path, _)| path);
    path.split('/').any(|segment| {
        let decoded = segment.replace("%2e", ".").replace("%2E", ".");
        decoded == "." || decoded == ".."
    })
}

/// Encodes all but the unreserved characters (RFC 3986 §2.3). That includes `/`, so the key stays one segment.
fn percent_encode(key: &str) -> String {
    let mut text = String::with_capacity(key.len());
    for byte in key.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            text.push(char::from(byte));
        } else {
            // Writing to a `String` cannot fail.
            let _ = write!(text, "%{byte:02X}");
        }
    }
    text
}

#[cfg(test)]
mod tests;
