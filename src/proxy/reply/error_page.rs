//! The page that a person gets in place of a problem document.
//!
//! All problems share one text, which never says that nothing happened. A browser resends a form
//! without asking, so even a request that was not executed can follow one that was.

use bytes::Bytes;
use http::{HeaderMap, header};
use oncegate_core::idempotency::message::request::single_header;

use super::weighted_members;

pub(super) const CONTENT_TYPE: &str = "text/html; charset=utf-8";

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

/// Returns the built-in page. The arguments are not escaped, so neither may come from the client.
pub(super) fn built_in(problem_type: &'static str, record_id: Option<&str>) -> Bytes {
    let record_id = record_id.unwrap_or_default();

    format!(
        r#"<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>We could not confirm this request</title>
<style>
body {{ font: 1.125rem/1.5 system-ui, sans-serif; max-width: 34rem; margin: 12vh auto; }}
main {{ padding: 0 1.25rem; }}
h1 {{ font-size: 1.5rem; line-height: 1.25; }}
small {{ font-size: 0.75rem; opacity: 0.7; overflow-wrap: anywhere; }}
</style>
</head>
<body>
<main>
<h1>We could not confirm this request</h1>
<p>If it was an order or a payment, check your account or email, or contact us,
before sending it again.</p>
<p><small>Reference: {problem_type} {record_id}</small></p>
</main>
</body>
</html>
"#
    )
    .into()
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
