//! Chooses the format of a problem from the request's `Accept`.

use http::{HeaderMap, header};
use oncegate_core::idempotency::message::request::single_header;

use crate::proxy::reply::weighted_members;

/// The representation of a problem that a client gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProblemFormat {
    Json,
    Html,
}

impl ProblemFormat {
    /// Chooses HTML for a browser's navigation, whose `Accept` lists both HTML and XHTML (Fetch
    /// §2.2.2). HTML alone is not enough, because Java's `HttpURLConnection` lists it by default.
    pub(crate) fn for_request(headers: &HeaderMap) -> Self {
        const XHTML: &[u8] = b"application/xhtml+xml";

        // This runs for every request, and the usual values of API clients need no parsing.
        if let Ok(line) = single_header(headers, header::ACCEPT)
            && line.is_none_or(|line| line.len() < XHTML.len())
        {
            return Self::Json;
        }

        let accepts = |media_type: &[u8]| {
            weighted_members(headers, header::ACCEPT)
                .any(|member| member.is_accepted && member.name.eq_ignore_ascii_case(media_type))
        };

        if accepts(XHTML) && accepts(b"text/html") {
            Self::Html
        } else {
            Self::Json
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        ProblemFormat::{Html, Json},
        *,
    };

    #[test]
    fn only_a_client_that_accepts_html_and_xhtml_gets_the_page() {
        for (lines, expected) in [
            (&["text/html,application/xhtml+xml,*/*;q=0.8"][..], Html),
            (&["Application/XHTML+XML ;q=0.9", "TEXT/HTML"], Html),
            (&["text/html, image/gif, *; q=.2, */*; q=.2"], Json),
            (&["text/html;q=0, application/xhtml+xml"], Json),
            (&["text/html-sandboxed, application/xhtml+xml"], Json),
            (&["*/*"], Json),
            (&[], Json),
        ] {
            let headers = lines
                .iter()
                .map(|line| (header::ACCEPT, line.parse().unwrap()))
                .collect();

            assert_eq!(ProblemFormat::for_request(&headers), expected, "{lines:?}");
        }
    }
}
