//! Masks secrets in configuration text before a diagnostic quotes it.
//!
//! Files with syntax errors are quoted too, so the rule needs no parser: each line is masked from
//! the first place where a secret could begin. The placeholders `${VAR}` and `${file:PATH}` stay
//! visible. A diagnostic's own message is not masked, so the parsers of secret values must keep
//! their input out of it.
//!
//! For example, `url = "redis://:pw@h"` becomes `url = "redis://******`. Each character is replaced
//! by one of the same UTF-8 length, so the spans of diagnostics stay valid.

use std::sync::LazyLock;

use regex::{Captures, Regex};

use crate::config::schema::is_public_setting;

/// The characters that replace a secret, with UTF-8 lengths of one, two, three and four bytes.
const MASKS: [char; 4] = ['*', '·', '•', '🞄'];

/// Matches a table header, an assignment, or a flag of `oncegate run`. Any other line is masked
/// from its start.
static RECOGNIZED_LINE: LazyLock<Regex> =
    LazyLock::new(|| regex(r"^\s*(\[+[\w.]+\]*\s*(#|$)|[\w.-]+\s*=\s*[^=\s]|--[a-z-]+ )"));

/// Matches text that a secret could follow:
///
/// - `NAME =`, with the name in the group `key`
/// - the `#` of a comment
/// - the `?` of a query
/// - the `:-` of a variable's default
/// - a colon and any slashes, which may precede a URL's credentials, in the group `url`
static BOUNDARY: LazyLock<Regex> =
    LazyLock::new(|| regex(r#"(?<key>[\w-]*)["']?\s*=\s*|#|\?|:-|(?<url>:/*)"#));

/// Matches `USER:PASSWORD` in a URL that lacks its `@HOST`. Unlike `HOST:PORT`, it has a non-digit
/// after the colon.
static USER_AND_PASSWORD: LazyLock<Regex> =
    LazyLock::new(|| regex(r#"^[^/:\[\s"']*:\d*[^\d/,$\s"']"#));

/// Matches `${VAR}` or `${file:PATH}`. It also matches the escaped form `$${…}`, which is literal
/// text and may be a secret.
static PLACEHOLDER: LazyLock<Regex> = LazyLock::new(|| regex(r"\$+\{(\w+|file:[^}]*)\}"));

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is valid")
}

/// Returns `text` with everything masked that could be a secret. Byte offsets and columns are
/// preserved.
pub(in crate::config) fn redact(text: &str) -> String {
    text.split_inclusive('\n').map(redact_line).collect()
}

fn redact_line(line: &str) -> String {
    let visible_length = visible_length(line);
    let placeholders: Vec<_> = PLACEHOLDER
        .find_iter(line)
        .filter(|found| !found.as_str().starts_with("$$"))
        .map(|found| found.range())
        .collect();

    let mut redacted = String::new();
    for (offset, character) in line.char_indices() {
        let is_in_placeholder = placeholders.iter().any(|range| range.contains(&offset));
        if offset < visible_length || is_in_placeholder || character.is_control() {
            redacted.push(character);
        } else {
            redacted.push(MASKS[character.len_utf8() - 1]);
        }
    }
    redacted
}

/// Returns the length in bytes of the part of `line` that cannot contain a secret.
fn visible_length(line: &str) -> usize {
    if !RECOGNIZED_LINE.is_match(line) {
        return 0;
    }

    for boundary in BOUNDARY.captures_iter(line) {
        let end = boundary.get_match().end();
        if may_start_secret(&boundary, &line[end..]) {
            return end;
        }
    }
    line.len()
}

/// Returns whether `rest`, which follows a match of [`BOUNDARY`], may start with a secret.
fn may_start_secret(boundary: &Captures<'_>, rest: &str) -> bool {
    if let Some(key) = boundary.name("key") {
        // The value of a secret or unknown key is masked, because an unknown key may be a
        // misspelled secret one. An inline table is the exception: each `NAME =` within it is
        // another match of `BOUNDARY`, and is judged by itself.
        let is_inline_table = rest.starts_with('{') && rest.contains('=');
        return !is_public_setting(key.as_str()) && !is_inline_table;
    }

    if boundary.name("url").is_some() {
        // Credentials come before an `@`. If the host was forgotten, there is no `@` to find.
        return rest.contains('@') || USER_AND_PASSWORD.is_match(rest);
    }

    // A comment, a query and a variable's default can hold anything.
    true
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Asserts that `S3`, which stands for a secret, is masked in `text`.
    #[track_caller]
    fn assert_masked(text: &str) {
        let redacted = redact(text);
        assert!(!redacted.contains("S3"), "{redacted}");
    }

    #[test]
    fn secrets_are_masked_wherever_they_are_written() {
        let keys = [
            "token",
            "tokn",
            "\"token\"",
            "admin.token",
            "encryption_key",
            "hash_key",
            "key",
            "password",
            "secret",
            "jwt.secret",
            "sentinel_auth",
            "admin",
        ];
        let values = [
            "\"S3\"",
            "'a' # S3",
            "\"S3",
            "\"a\"S3\"",
            "S3",
            "[\n  \"S3\",\n]",
            "{ env = \"S3\" }",
            "{ \"S3\" }",
            "\"\"\"a\nS3==\nS3=\n\"\"\"",
            "\"${T:-S3}\"",
            "\"${T}S3\"",
            "\"$${S3}\"",
        ];

        for key in keys {
            for value in values {
                assert_masked(&format!("{key} = {value}"));
                assert_masked(&format!("{key}: {value}"));
                assert_masked(&format!("{key} {value}"));
                assert_masked(&format!("# {key} = {value}"));
                assert_masked(&format!("admin = {{ listen = \"off\", {key} = {value} }}"));
            }
        }
    }

    #[test]
    fn secrets_in_urls_are_masked() {
        for url in [
            "redis://:S3@h",
            "redis:/:S3@h",
            "postgres:u:S3@h",
            "u:S3@h/b",
            "postgres://u:S3/b",
            "postgres://u:1S3",
            "redis://S3:a@h",
            "redis://u:a' S3@h",
            "unix:/x?pass=S3",
            "http://h/#S3",
            "${U:-S3}",
        ] {
            assert_masked(&format!("url = \"{url}\""));
            assert_masked(&format!("--store {url}"));
        }
    }

    #[test]
    fn ordinary_settings_stay_visible() {
        for text in [
            "[[route]]",
            "url = \"http://127.0.0.1:9000\"",
            "key = { header = \"Idempotency-Key\", pattern = \"\" }",
            "scope = [\"header:Authorization\", \"cookie:__Host-Session\"]",
        ] {
            assert_eq!(redact(text), text);
        }

        // A placeholder and the line ending stay visible in a masked value.
        assert_eq!(redact("token = \"${T}é\"\r\n"), "token = *${T}·*\r\n");
    }

    /// Returns the offset of each character, whether it is a newline, and its length in bytes.
    fn layout(text: &str) -> Vec<(usize, bool, usize)> {
        text.char_indices()
            .map(|(offset, character)| (offset, character == '\n', character.len_utf8()))
            .collect()
    }

    proptest! {
        #[test]
        fn offsets_are_preserved(text in "(token|url| = |[\"'@?#é€🔑\n\r{}]|x://|\\$\\{){0,20}") {
            prop_assert_eq!(layout(&redact(&text)), layout(&text));
        }
    }
}
