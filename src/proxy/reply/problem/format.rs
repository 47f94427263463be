//! Chooses the format of a problem from the request's `Accept`.
//!
//! Some clients ignore the status of a response whose media type they do not expect, and report a
//! success. A client therefore gets `application/problem+json` only if it asks for that type.

use http::{HeaderMap, header};

use crate::proxy::reply::weighted_members;

/// The representation of a problem that a client gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProblemFormat {
    /// The document, as `application/problem+json`.
    ProblemJson,
    /// The document, as `application/json`.
    Json,
    /// The document's members as lines of text. Node's `soap` takes any JSON for a result.
    Text,
    /// The page for a person.
    Html,
}

impl ProblemFormat {
    pub(crate) fn for_request(headers: &HeaderMap) -> Self {
        // This runs for every request that is passed through, and the usual values need no parsing.
        let mut lines = headers.get_all(header::ACCEPT).iter();
        if lines.all(|line| line == "*/*" || line == "application/json") {
            return Self::Json;
        }
        AcceptedTypes::of(headers).format()
    }

    /// Returns the format of `loop-detected`.
    ///
    /// A health check or a lookup tells that problem from an API's own 508 by its media type. Those
    /// requests have no `Accept`, or one with `application/*`, and both allow that type.
    pub(crate) fn for_loop(headers: &HeaderMap) -> Self {
        let mut accepted = AcceptedTypes::of(headers);
        accepted.problem_json |= accepted.any_application || !headers.contains_key(header::ACCEPT);
        accepted.format()
    }
}

/// The kinds of media type that `Accept` names with a weight above 0.
#[derive(Default)]
struct AcceptedTypes {
    problem_json: bool,
    json: bool,
    xml: bool,
    html: bool,
    xhtml: bool,
    any_application: bool,
}

impl AcceptedTypes {
    fn of(headers: &HeaderMap) -> Self {
        let mut accepted = Self::default();
        for member in weighted_members(headers, header::ACCEPT) {
            if member.is_accepted {
                accepted.add(member.name);
            }
        }
        accepted
    }

    fn add(&mut self, media_type: &[u8]) {
        let is = |name: &[u8]| media_type.eq_ignore_ascii_case(name);
        self.problem_json |= is(b"application/problem+json");
        self.html |= is(b"text/html");
        self.xhtml |= is(b"application/xhtml+xml");
        self.any_application |= is(b"application/*");

        // The syntax is the subtype, or its suffix as in `application/soap+xml` (RFC 6838 §4.2.8).
        let mut parts = media_type.rsplit(|byte| matches!(byte, b'/' | b'+'));
        let syntax = parts.next().unwrap_or_default();
        self.json |= syntax.eq_ignore_ascii_case(b"json");
        self.xml |= syntax.eq_ignore_ascii_case(b"xml");
    }

    fn format(&self) -> ProblemFormat {
        // A browser's navigation lists both HTML and XHTML (Fetch §2.2.2). HTML alone is not
        // enough, because Java's `HttpURLConnection` lists it by default.
        if self.html && self.xhtml {
            ProblemFormat::Html
        } else if self.problem_json {
            ProblemFormat::ProblemJson
        } else if self.xml && !self.json {
            ProblemFormat::Text
        } else {
            ProblemFormat::Json
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        ProblemFormat::{Html, Json, ProblemJson, Text},
        *,
    };

    fn accept(lines: &[&str]) -> HeaderMap {
        lines
            .iter()
            .map(|line| (header::ACCEPT, line.parse().unwrap()))
            .collect()
    }

    #[test]
    fn format_depends_on_the_types_that_are_named() {
        for (lines, expected) in [
            (&["text/html,application/xhtml+xml,*/*;q=0.8"][..], Html),
            (&["Application/XHTML+XML ;q=0.9", "TEXT/HTML"], Html),
            (&["text/html, image/gif, *; q=.2, */*; q=.2"], Json),
            (&["text/html;q=0, application/xhtml+xml"], Text),
            (&["text/html-sandboxed, application/xhtml+xml"], Text),
            (&["Application/Problem+JSON; q=0.001"], ProblemJson),
            (&["text/xml", "application/problem+json"], ProblemJson),
            (&["application/problem+json;q=0.0, */*"], Json),
            (&["application/*, application/*+json"], Json),
            (&["text/xml; charset=utf-8, */*"], Text),
            (&["application/soap+xml, application/json;q=0"], Text),
            (&["application/xml, application/hal+json;q=0.1"], Json),
            (&["application/xml;q=0"], Json),
            (&["application/xml-dtd"], Json),
            (&["*/*"], Json),
            (&[""], Json),
            (&[], Json),
        ] {
            let format = ProblemFormat::for_request(&accept(lines));
            assert_eq!(format, expected, "{lines:?}");
        }
    }

    #[test]
    fn loop_has_its_own_type_for_health_checks_and_lookups() {
        for (lines, expected) in [
            (&[][..], ProblemJson),
            (&["application/json, application/*;q=0.1"], ProblemJson),
            (&["text/xml, application/*;q=0.1"], ProblemJson),
            (&["*/*"], Json),
            (&["application/json"], Json),
            (&["text/xml"], Text),
        ] {
            let format = ProblemFormat::for_loop(&accept(lines));
            assert_eq!(format, expected, "{lines:?}");
        }
    }
}
