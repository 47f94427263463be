//! Masks secrets in configuration text before a diagnostic quotes it.
//!
//! Files with syntax errors are quoted too, so the rule needs no parser: each line is masked from
//! the first place where a secret could begin. `${VAR}` and `${file:PATH}` stay visible. Messages
//! are not masked: the parsers of secret values must keep their input out of error messages.

use std::sync::LazyLock;

use regex::Regex;

use super::Source;
use crate::config::schema::is_public_setting;

/// Matches a table header, an assignment, or a flag of `oncegate run`. Any other line is masked
/// from its start.
static RECOGNIZED_LINE: LazyLock<Regex> =
    LazyLock::new(|| regex(r"^\s*(\[+[\w.]+\]*\s*(#|$)|[\w.-]+\s*=\s*[^=\s]|--[a-z-]+ )"));
/// Text that a secret could follow: `NAME =` (group `key`), the `#` of a comment, the `?` of a
/// query, the `:-` of a variable's default, or a colon that may precede a URL's credentials (group
/// `url`).
static BOUNDARY: LazyLock<Regex> =
    LazyLock::new(|| regex(r#"(?<key>[\w-]*)["']?\s*=\s*|#|\?|:-|(?<url>:/*)"#));
/// `USER:PASSWORD` in a URL that lacks its `@HOST`. Unlike `HOST:PORT`, it has a non-digit after
/// the colon.
static USER_AND_PASSWORD: LazyLock<Regex> =
    LazyLock::new(|| regex(r#"^[^/:\[\s"']*:\d*[^\d/,$\s"']"#));
/// `${VAR}` or `${file:PATH}`. Also matches the escaped form `$${…}`, which is literal text and may
/// be a secret.
static REFERENCE: LazyLock<Regex> = LazyLock::new(|| regex(r"\$+\{(\w+|file:[^}]*)\}"));

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is valid")
}

/// Prepares `text` to be quoted. `name` is the file name to show.
pub(in crate::config) fn source(name: impl Into<String>, text: &str) -> Source {
    Source {
        name: name.into(),
        redacted: redact(text),
        appended: Vec::new(),
    }
}

/// Returns `text` with everything masked that could be a secret. Byte offsets and columns are
/// preserved.
pub(in crate::config) fn redact(text: &str) -> String {
    let mut redacted = String::new();
    for line in text.split_inclusive('\n') {
        let visible = visible_length(line);
        let references: Vec<_> = REFERENCE
            .find_iter(line)
            .filter(|found| !found.as_str().starts_with("$$"))
            .collect();
        redacted.extend(line.char_indices().map(|(offset, character)| {
            let is_visible = offset < visible
                || references
                    .iter()
                    .any(|found| found.range().contains(&offset));
            // The mask has the same UTF-8 length as the character.
            if is_visible || character.is_control() {
                character
            } else {
                ['*', '·', '•', '🞄'][character.len_utf8() - 1]
            }
        }));
    }
    redacted
}

/// Returns the length in bytes of the part of `line` that cannot contain a secret.
fn visible_length(line: &str) -> usize {
    if !RECOGNIZED_LINE.is_match(line) {
        return 0;
    }
    for found in BOUNDARY.captures_iter(line) {
        let (before, rest) = line.split_at(found.get_match().end());
        let is_safe = match found.name("key") {
            // An inline table is safe so far, because each of its keys is a later boundary.
            Some(key) => {
                is_public_setting(key.as_str()) || (rest.starts_with('{') && rest.contains('='))
            }
            None => {
                found.name("url").is_some()
                    && !rest.contains('@')
                    && !USER_AND_PASSWORD.is_match(rest)
            }
        };
        if !is_safe {
            return before.len();
        }
    }
    line.len()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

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
        ];
        let values = values.into_iter().chain([
            "\"\"\"a\nS3==\nS3=\n\"\"\"",
            "\"${T:-S3}\"",
            "\"${T}S3\"",
            "\"$${S3}\"",
        ]);
        for (key, value) in values.flat_map(|value| keys.map(|key| (key, value))) {
            for text in [
                format!("{key} = {value}"),
                format!("{key}: {value}"),
                format!("{key} {value}"),
                format!("# {key} = {value}"),
                format!("admin = {{ listen = \"off\", {key} = {value} }}"),
            ] {
                assert!(!redact(&text).contains("S3"), "{}", redact(&text));
            }
        }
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
            for text in [format!("url = \"{url}\""), format!("--store {url}")] {
                assert!(!redact(&text).contains("S3"), "{}", redact(&text));
            }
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
        assert_eq!(redact("token = \"${T}é\"\r\n"), "token = *${T}·*\r\n");
    }

    proptest! {
        #[test]
        fn offsets_are_preserved(text in "(token|url| = |[\"'@?#é€🔑\n\r{}]|x://|\\$\\{){0,20}") {
            let offsets = |text: &str| text.char_indices().map(|(at, c)| (at, c == '\n', c.len_utf8())).collect::<Vec<_>>();
            prop_assert_eq!(offsets(&redact(&text)), offsets(&text));
        }
    }
}
