//! Turns the errors of the TOML parser into diagnostics with hints.

use super::{report::Report, types::outcome::COMBINATION_HINT, without_byte_order_mark};

/// Adds the syntax `errors` of the file called `name`, whose content is `text`, to the report.
pub(super) fn report_syntax_errors(
    errors: &[toml::de::Error],
    text: &str,
    name: &str,
    report: &mut Report,
) {
    // Values recovered from a line with a syntax error are unreliable, so the other diagnostics for
    // that line are dropped.
    for span in errors.iter().filter_map(toml::de::Error::span) {
        let line = report.source.position(span.start).line;
        report
            .diagnostics
            .retain(|diagnostic| diagnostic.file != name || diagnostic.line != line);
    }

    // The parser's spans do not count a byte order mark.
    let parsed_text = without_byte_order_mark(text);
    for error in errors {
        // The parser appends this unhelpful suffix to errors about extra input.
        let message = error.message();
        let message = message
            .strip_suffix(", expected nothing")
            .unwrap_or(message);
        let marked_text = error.span().and_then(|span| parsed_text.get(span));

        let diagnostic = report.error(error.span(), format!("invalid TOML: {message}"));
        if let Some(hint) = syntax_error_hint(message, marked_text) {
            diagnostic.hint(hint);
        }
    }
}

/// Suggests a fix for the TOML parser's `message`. `marked_text` is the part of the file that the
/// error points to.
fn syntax_error_hint(message: &str, marked_text: Option<&str>) -> Option<&'static str> {
    let is_duplicate_key = message == "duplicate key";
    let is_redefinition = is_duplicate_key || message.starts_with("cannot extend");
    // The parser takes a value such as `60s` for a malformed number.
    let lacks_quotes =
        message.starts_with("string values must be quoted") || message.starts_with("invalid float");

    // A user who sets `outcome` twice probably wants a preset together with further conditions.
    if is_redefinition && marked_text == Some("outcome") {
        Some(COMBINATION_HINT)
    } else if lacks_quotes {
        Some("quote strings, durations, sizes and addresses: \"60s\"")
    } else if is_duplicate_key {
        Some("each key and table can be defined only once")
    } else {
        None
    }
}
