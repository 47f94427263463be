//! The page that a person gets in place of a problem document.
//!
//! All problems share one text, which never says that nothing happened. A browser resends a form
//! without asking, so even a request that was not executed can follow one that was.

use bytes::Bytes;

pub(super) const CONTENT_TYPE: &str = "text/html; charset=utf-8";

/// Returns the built-in page. The arguments are not escaped, so neither may come from the client.
///
/// The empty icon keeps a browser from requesting `/favicon.ico`. The response to that can rewrite
/// the session cookie, after which a reload has another caller and executes again.
pub(super) fn built_in(problem_type: &'static str, record_id: Option<&str>) -> Bytes {
    let record_id = record_id.unwrap_or_default();

    format!(
        r#"<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<link rel="icon" href="data:,">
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
