//! Reads YAML or JSON into a [`Value`] and writes it back, without changing any value or the order
//! of keys.
//!
//! A serde round trip would round large numbers, and would have to decide whether `on` or
//! `2024-01-31` is a string, on which YAML 1.1 and 1.2 disagree. Such unquoted scalars are
//! therefore kept as text and written back as they were.
//!
//! In the [`Value`], such a scalar is a string that starts with the marker `VERBATIM`. For example,
//! `1.10` becomes `"\u{FFFF}1.10"` and is written without quotes, whereas `"1.10"` gets no marker
//! and keeps its quotes.

mod read;
mod write;

use serde_json::Value;

pub(super) use self::{
    read::parse,
    write::{to_json, to_yaml},
};

/// Prefixes a string that holds an unquoted scalar. Unicode reserves this code point for internal
/// use.
const VERBATIM: char = '\u{FFFF}';

/// Returns the text of a string or an unquoted scalar.
pub(super) fn text(value: &Value) -> Option<&str> {
    value.as_str().map(|text| text.trim_start_matches(VERBATIM))
}

/// Returns whether some YAML version might read unquoted `text` as something other than a string.
/// Errs towards `true`.
fn is_ambiguous(text: &str) -> bool {
    const WORDS: [&str; 9] = ["null", "true", "false", "yes", "no", "on", "off", "y", "n"];

    let starts_like_a_string =
        text.starts_with(|first: char| first.is_alphabetic() || "/$_(".contains(first));
    let is_special_word = WORDS.iter().any(|word| word.eq_ignore_ascii_case(text));
    !starts_like_a_string || is_special_word
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn ambiguous_scalars_keep_their_text_and_quotes() {
        for scalar in [
            "on",
            "off",
            "2024-01-31",
            "123456789012345678901234567890",
            "1.10",
            "0x1F",
            "1:30",
            "~",
            "null",
        ] {
            let source = format!("z: {scalar}\na:\n  - \"{scalar}\"\n  - {scalar}\n");
            assert_eq!(to_yaml(&parse(&source).unwrap()), source);
        }
    }

    #[test]
    fn json_keeps_numbers_and_key_order() {
        let source = r#"{
  "z": 12345678901234567890123.000,
  "a\"": [
    1e999,
    "1",
    null
  ],
  "b\\": true
}
"#;

        assert_eq!(to_json(&parse(source).unwrap()), source);
    }

    #[test]
    fn own_keys_override_merged_ones() {
        let source = "x: &x {a: p, b: q}\n\
                      z: {a: r, <<: *x, b: s}\n\
                      w: {<<: [*x, {c: t, a: u}]}";

        let root = parse(source).unwrap();

        assert_eq!(root["z"], json!({"a": "r", "b": "s"}));
        assert_eq!(root["w"], json!({"a": "p", "b": "q", "c": "t"}));
    }

    #[test]
    fn unrepresentable_documents_are_rejected() {
        // Each line refers to the previous one twice, and so doubles the size.
        let mut exponential = format!("a0: &a0 {}\n", "x".repeat(100_000));
        for level in 1..40 {
            let previous = level - 1;
            exponential += &format!("a{level}: &a{level} [*a{previous}, *a{previous}]\n");
        }

        // In order, these have no document, two documents, a duplicate key, a tag, a key that is
        // not a string, an alias inside its own anchor, the `VERBATIM` marker, and huge aliases.
        for source in [
            "",
            "a: b\n---\nc: d",
            "a: b\na: c",
            "a: !x b",
            "[a]: b",
            "&a [*a]",
            "a: \"\\uFFFF1\"",
            &exponential,
        ] {
            assert!(parse(source).is_err(), "{source}");
        }
    }

    proptest! {
        #[test]
        fn strings_survive(text in "[a1 \n\r\t:#'\"\\\\|>&*~é\u{85}\u{a0}\u{2028}-]{0,8}") {
            let root = json!({ &text: [&text, [&text], { "a": &text }], "end": &text });

            prop_assert_eq!(&parse(&to_yaml(&root)).unwrap(), &root);
            prop_assert_eq!(&serde_saphyr::from_str::<Value>(&to_yaml(&root)).unwrap(), &root);
            prop_assert_eq!(&serde_json::from_str::<Value>(&to_json(&root)).unwrap(), &root);
        }
    }
}
