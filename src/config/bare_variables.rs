//! Reports `$NAME` in the file's strings. A shell would expand it, but only `${NAME}` is expanded
//! here, so `token = "$ADMIN_TOKEN"` would set a token that anyone can guess.

use std::sync::LazyLock;

use regex::Regex;
use toml::{Spanned, de::DeValue};

use super::{sink::Sink, value::Span};

/// Matches `$NAME` as a word of its own, and captures the name. It must be in upper case, because
/// paths such as `/$batch` are common.
static BARE_VARIABLE: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\B\$([A-Z][A-Z0-9_]+)\b").expect("the pattern is valid"));

/// Checks every string in `value`, which must not have been expanded yet.
pub(super) fn check(value: &Spanned<DeValue<'_>>, sink: &mut Sink) {
    match value.get_ref() {
        DeValue::String(text) => check_string(text, value.span(), sink),
        DeValue::Array(list) => list.iter().for_each(|element| check(element, sink)),
        DeValue::Table(table) => table.values().for_each(|member| check(member, sink)),
        DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) => {}
    }
}

fn check_string(text: &str, span: Span, sink: &mut Sink) {
    let Some(found) = BARE_VARIABLE.captures(text) else {
        return;
    };

    // Text that is masked in the quoted line may be a secret.
    let is_visible = sink.source.slice(&span).contains(&found[0]);
    let name = if is_visible { &found[1] } else { "NAME" };
    let message = format!("`${name}` is not expanded");

    // Within a longer string, such as a password, the text may be meant literally.
    let diagnostic = if found[0] == *text {
        sink.reject(span, message)
    } else {
        sink.warning(Some(span), message)
    };
    diagnostic.hint(format!(
        "write `${{{name}}}` to use an environment variable"
    ));
}
