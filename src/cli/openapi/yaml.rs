//! Reads YAML or JSON into a [`Value`] and writes it back, without changing any value or the order
//! of keys.
//!
//! A serde round trip would round large numbers, and would have to decide whether `on` or
//! `2024-01-31` is a string, on which YAML 1.1 and 1.2 disagree. Such unquoted scalars are
//! therefore kept as text and written back as they were.

use std::{collections::HashMap, sync::LazyLock};

use granit_parser::{Event, Parser, ScalarStyle};
use regex::Regex;
use serde_json::{Map, Value};

/// Prefixes a string that holds an unquoted scalar. Unicode reserves this code point for internal
/// use.
const VERBATIM: char = '\u{FFFF}';

/// The parser's anchor ID for a node that has no anchor.
const NO_ANCHOR: usize = 0;

/// Limits the bytes that aliases expand to, because nested aliases grow exponentially.
const MAX_ALIAS_BYTES: usize = 16 << 20;

/// Returns the text of a string or an unquoted scalar.
pub(super) fn text(value: &Value) -> Option<&str> {
    value.as_str().map(|text| text.trim_start_matches(VERBATIM))
}

/// Returns whether some YAML version might read unquoted `text` as something other than a string.
/// Errs towards `true`.
fn is_ambiguous(text: &str) -> bool {
    const WORDS: [&str; 9] = ["null", "true", "false", "yes", "no", "on", "off", "y", "n"];
    !text.starts_with(|c: char| c.is_alphabetic() || "/$_(".contains(c))
        || WORDS.iter().any(|word| word.eq_ignore_ascii_case(text))
}

/// Parses one YAML or JSON document, expanding aliases and merge keys. An error starts with
/// `LINE:COLUMN: `.
pub(super) fn parse(source: &str) -> Result<Value, String> {
    // The anchor and children of each unfinished collection. The first entry collects the
    // documents.
    let mut open = vec![(NO_ANCHOR, Vec::new())];
    let mut anchors: HashMap<usize, Value> = HashMap::new();
    let mut alias_bytes = 0;
    for next in Parser::new_from_str(source) {
        let (event, span) = next.map_err(|error| {
            format!(
                "{}:{}: invalid YAML or JSON: {}",
                error.marker().line(),
                error.marker().col() + 1,
                error.info()
            )
        })?;
        let error =
            |message: &str| format!("{}:{}: {message}", span.start.line(), span.start.col() + 1);
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "the remaining events create no values"
        )]
        let (anchor, value) = match event {
            Event::Scalar(text, style, anchor, tag)
                if tag
                    .as_ref()
                    .is_none_or(|tag| tag.core_suffix() == Some("str")) =>
            {
                if text.starts_with(VERBATIM) {
                    return Err(error("a string must not start with U+FFFF"));
                }
                let is_verbatim = style == ScalarStyle::Plain
                    && tag.is_none()
                    && is_ambiguous(&text)
                    && !text.contains('\n');
                (
                    anchor,
                    Value::String(if is_verbatim {
                        format!("{VERBATIM}{text}")
                    } else {
                        text.into_owned()
                    }),
                )
            }
            Event::SequenceStart(_, anchor, None) | Event::MappingStart(_, anchor, None) => {
                open.push((anchor, Vec::new()));
                continue;
            }
            Event::Scalar(..) | Event::SequenceStart(..) | Event::MappingStart(..) => {
                return Err(error(
                    "YAML tags other than `!!str` are not supported; remove this one",
                ));
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let (anchor, children) = open.pop().unwrap_or_default();
                let is_map = matches!(event, Event::MappingEnd);
                (
                    anchor,
                    if is_map {
                        to_map(children).map_err(|message| error(&message))?
                    } else {
                        children.into()
                    },
                )
            }
            Event::Alias(anchor) => {
                let value = anchors
                    .get(&anchor)
                    .ok_or_else(|| error("an alias must not be inside its own anchor"))?;
                alias_bytes += value.to_string().len();
                if alias_bytes > MAX_ALIAS_BYTES {
                    return Err(error(
                        "the aliases expand to more than 16 MiB; use `$ref` instead",
                    ));
                }
                (NO_ANCHOR, value.clone())
            }
            _ => continue,
        };
        if anchor != NO_ANCHOR {
            anchors.insert(anchor, value.clone());
        }
        if let Some((_, children)) = open.last_mut() {
            children.push(value);
        }
    }
    let documents = open.pop().unwrap_or_default().1;
    let [root] = documents
        .try_into()
        .map_err(|_| "1:1: the file must contain exactly one document")?;
    Ok(root)
}

/// Builds a map from alternating keys and values. OpenAPI treats every key as a string.
fn to_map(children: Vec<Value>) -> Result<Value, String> {
    let (mut map, mut merged) = (Map::new(), Vec::new());
    let mut children = children.into_iter();
    while let (Some(key), Some(value)) = (children.next(), children.next()) {
        let name = text(&key).ok_or("the mapping that ends here has a key that is not a string")?;
        // Only an unquoted `<<` is a merge key. Other keys override merged ones without being
        // duplicates.
        if name == "<<" && key.as_str().is_some_and(|key| key.starts_with(VERBATIM)) {
            let sources = value
                .as_array()
                .map_or(std::slice::from_ref(&value), Vec::as_slice);
            for (name, value) in sources.iter().filter_map(Value::as_object).flatten() {
                if !map.contains_key(name) {
                    map.insert(name.clone(), value.clone());
                    merged.push(name.clone());
                }
            }
        } else if map.insert(name.to_owned(), value).is_some()
            && !merged.iter().any(|other| other == name)
        {
            return Err(format!(
                "the mapping that ends here has the key `{name}` twice"
            ));
        }
    }
    Ok(Value::Object(map))
}

/// Formats a document that was read from JSON, turning [`VERBATIM`] strings back into numbers,
/// booleans and `null`.
pub(super) fn to_json(root: &Value) -> String {
    // Matches a quoted `VERBATIM` string that starts a line (an array item) or follows `: ` (an
    // object value).
    static QUOTED: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r#"(?m)(^ *|: )"\u{FFFF}([\w.+-]+)""#).expect("the pattern is valid")
    });
    QUOTED
        .replace_all(&format!("{root:#}\n"), "$1$2")
        .into_owned()
}

/// Formats a document as YAML in block style.
pub(super) fn to_yaml(root: &Value) -> String {
    format!("{}\n", block(root, "\n").trim_start())
}

/// Formats `value` to follow a `:` or `-`. `newline` includes the indentation of the value's own
/// lines.
fn block(value: &Value, newline: &str) -> String {
    let nested = |value| block(value, &format!("{newline}  "));
    match value {
        Value::Object(map) if !map.is_empty() => map
            .iter()
            .map(|(key, value)| format!("{newline}{}:{}", string(key), nested(value)))
            .collect(),
        Value::Array(items) if !items.is_empty() => items
            .iter()
            .map(|item| format!("{newline}- {}", nested(item).trim_start()))
            .collect(),
        Value::String(text) if text.starts_with(VERBATIM) => {
            format!(" {}", text.trim_start_matches(VERBATIM))
        }
        Value::String(text) if is_paragraph(text) => {
            let lines = text.lines().map(|line| {
                if line.is_empty() {
                    "\n".to_owned()
                } else {
                    format!("{newline}{line}")
                }
            });
            format!(
                " |{}{}",
                if text.ends_with('\n') { "" } else { "-" },
                lines.collect::<String>()
            )
        }
        Value::String(text) => format!(" {}", string(text)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => {
            format!(" {value}")
        }
    }
}

/// Returns whether `text` has several lines, and a literal block (`|`) without further indicators
/// preserves it.
fn is_paragraph(text: &str) -> bool {
    let lines = text.strip_suffix('\n').unwrap_or(text);
    lines.contains('\n')
        && lines.trim() == lines
        && !lines.contains(|c| c != '\n' && needs_escape(c))
}

fn needs_escape(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{2028}' | '\u{2029}' | '\u{FEFF}' | '\u{FFFE}' | '\u{FFFF}'
        )
}

/// Formats a string on one line, with quotes if it needs them.
fn string(text: &str) -> String {
    let has_syntax = text.contains(": ")
        || text.contains(" #")
        || text.ends_with(|c: char| c == ':' || c.is_whitespace());
    if !has_syntax && !is_ambiguous(text) && !text.contains(needs_escape) {
        return text.to_owned();
    }
    let escape = |c| {
        if needs_escape(c) {
            format!("\\u{:04x}", u32::from(c))
        } else {
            c.to_string()
        }
    };
    Value::from(text).to_string().chars().map(escape).collect()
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
        let source = "{\n  \"z\": 12345678901234567890123.000,\n  \"a\\\"\": [\n    1e999,\n    \
             \"1\",\n    null\n  ],\n  \"b\\\\\": true\n}\n";
        assert_eq!(to_json(&parse(source).unwrap()), source);
    }

    #[test]
    fn own_keys_override_merged_ones() {
        let root =
            parse("x: &x {a: p, b: q}\nz: {a: r, <<: *x, b: s}\nw: {<<: [*x, {c: t, a: u}]}")
                .unwrap();
        assert_eq!(
            (&root["z"], &root["w"]),
            (
                &json!({"a": "r", "b": "s"}),
                &json!({"a": "p", "b": "q", "c": "t"})
            )
        );
    }

    #[test]
    fn unrepresentable_documents_are_rejected() {
        let bomb: String = (1..40)
            .map(|n| format!("a{n}: &a{n} [*a{0}, *a{0}]\n", n - 1))
            .collect();
        let bomb = format!("a0: &a0 {}\n{bomb}", "x".repeat(100_000));
        for source in [
            "",
            "a: b\n---\nc: d",
            "a: b\na: c",
            "a: !x b",
            "[a]: b",
            "&a [*a]",
            "a: \"\\uFFFF1\"",
            &bomb,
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
