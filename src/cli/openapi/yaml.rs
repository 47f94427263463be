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

use std::{collections::HashMap, sync::LazyLock};

use granit_parser::{Event, Marker, Parser, ScalarStyle};
use regex::Regex;
use serde_json::{Map, Value};

use crate::app::unsafe_text::JsonEscape;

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

/// The parser's anchor ID for a node that has no anchor.
const NO_ANCHOR: usize = 0;

/// Limits the bytes that aliases expand to, because nested aliases grow exponentially.
const MAX_ALIAS_BYTES: usize = 16 << 20;

/// Parses one YAML or JSON document, expanding aliases and merge keys. An error starts with
/// `LINE:COLUMN: `.
pub(super) fn parse(source: &str) -> Result<Value, String> {
    let mut builder = Builder::default();
    for parsed in Parser::new_from_str(source) {
        let (event, span) = parsed.map_err(|error| {
            let message = format!("invalid YAML or JSON: {}", error.info());
            mistake_near(source, error.marker().line())
                .unwrap_or_else(|| with_position(error.marker(), &message))
        })?;

        // Some of these mistakes are valid YAML, and would silently move or rename a member.
        if let Event::Scalar {
            value,
            style: ScalarStyle::Plain { .. },
            ..
        } = &event
            && builder.expects_key()
            && value.contains(char::is_whitespace)
            && let Some(mistake) = mistake_in(value)
        {
            return Err(with_position(&span.start, mistake));
        }

        builder
            .add_event(event)
            .map_err(|message| with_position(&span.start, &message))?;
    }

    let Ok([root]) = <[Value; 1]>::try_from(builder.documents) else {
        return Err("1:1: the file must contain exactly one document".to_owned());
    };
    Ok(root)
}

/// Describes a comment or a no-break space that has caused the parser's error in `error_line`.
///
/// The parser takes either for the start of a string, and may fail only in the next line. After a
/// comment of several lines at the top of the file, it fails later still.
fn mistake_near(source: &str, error_line: usize) -> Option<String> {
    let lines = (1..=error_line).zip(source.lines());
    let lines = Vec::from_iter(lines.filter(|(_, line)| !line.trim_ascii().is_empty()));

    let last_two = lines.iter().rev().take(2);
    let mut suspects = lines.first().into_iter().chain(last_two);
    suspects.find_map(|(number, line)| Some(format!("{number}:1: {}", mistake_in(line)?)))
}

/// Returns what is wrong with `text`, which is a line or an unquoted key.
fn mistake_in(text: &str) -> Option<&'static str> {
    // A path such as `/*` has no whitespace after it.
    static COMMENT: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"^\s*(//|/\*\**(\s|$))").expect("the pattern is valid"));
    // It is a mistake only in the indentation, or directly after a key.
    static NO_BREAK_SPACE: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r#"^([ -]*|[^\s:]*:| +[^\s:]+: *)\xA0"#).expect("the pattern is valid")
    });

    if COMMENT.is_match(text) {
        Some("JSON and YAML have no comments that start with `//` or `/*`; remove this one")
    } else if NO_BREAK_SPACE.is_match(text) {
        Some("this line has a no-break space (U+00A0); replace it with an ordinary space")
    } else {
        None
    }
}

fn with_position(marker: &Marker, message: &str) -> String {
    format!("{}:{}: {message}", marker.line(), marker.col() + 1)
}

#[derive(Default)]
struct Builder {
    documents: Vec<Value>,
    /// The sequences and mappings that have started but not ended, with the innermost last.
    open: Vec<OpenCollection>,
    /// The value of each finished node that has an anchor (`&name`), by the parser's anchor ID.
    anchors: HashMap<usize, Value>,
    /// The size of all aliases (`*name`) that were expanded so far.
    alias_bytes: usize,
}

#[derive(Default)]
struct OpenCollection {
    is_mapping: bool,
    anchor: usize,
    /// The items of a sequence, or the alternating keys and values of a mapping.
    children: Vec<Value>,
}

impl Builder {
    fn add_event(&mut self, event: Event<'_>) -> Result<(), String> {
        const UNSUPPORTED_TAG: &str =
            "YAML tags other than `!!str` are not supported; remove this one";

        let is_mapping = matches!(event, Event::MappingStart { .. });

        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "the remaining events create no values"
        )]
        match event {
            Event::Scalar {
                value: text,
                style,
                anchor_id,
                tag,
                ..
            } => {
                if let Some(tag) = &tag
                    && tag.core_suffix() != Some("str")
                {
                    return Err(UNSUPPORTED_TAG.to_owned());
                }
                if text.starts_with(VERBATIM) {
                    return Err("a string must not start with U+FFFF".to_owned());
                }

                let is_bare = matches!(style, ScalarStyle::Plain { .. }) && tag.is_none();
                let string = if is_bare {
                    mark_if_ambiguous(&text)
                } else {
                    text.to_string()
                };
                self.add_value(anchor_id, Value::String(string));
            }
            Event::SequenceStart { anchor_id, tag, .. }
            | Event::MappingStart { anchor_id, tag, .. } => {
                if tag.is_some() {
                    return Err(UNSUPPORTED_TAG.to_owned());
                }
                self.open.push(OpenCollection {
                    is_mapping,
                    anchor: anchor_id,
                    children: Vec::new(),
                });
            }
            Event::SequenceEnd { .. } => {
                let sequence = self.open.pop().unwrap_or_default();
                self.add_value(sequence.anchor, Value::Array(sequence.children));
            }
            Event::MappingEnd { .. } => {
                let mapping = self.open.pop().unwrap_or_default();
                self.add_value(mapping.anchor, to_map(mapping.children)?);
            }
            Event::Alias { anchor_id, .. } => {
                let value = self.expand_alias(anchor_id)?;
                self.add_value(NO_ANCHOR, value);
            }
            _ => {}
        }
        Ok(())
    }

    fn expects_key(&self) -> bool {
        let innermost = self.open.last();
        innermost.is_some_and(|open| open.is_mapping && open.children.len().is_multiple_of(2))
    }

    /// Adds a finished value to the innermost open collection, or else as a document.
    fn add_value(&mut self, anchor: usize, value: Value) {
        if anchor != NO_ANCHOR {
            self.anchors.insert(anchor, value.clone());
        }

        match self.open.last_mut() {
            Some(parent) => parent.children.push(value),
            None => self.documents.push(value),
        }
    }

    fn expand_alias(&mut self, anchor: usize) -> Result<Value, &'static str> {
        let Some(value) = self.anchors.get(&anchor) else {
            return Err("an alias must not be inside its own anchor");
        };

        self.alias_bytes += value.to_string().len();
        if self.alias_bytes > MAX_ALIAS_BYTES {
            return Err("the aliases expand to more than 16 MiB; use `$ref` instead");
        }
        Ok(value.clone())
    }
}

fn mark_if_ambiguous(text: &str) -> String {
    // A marked scalar is written back as it is, so text with a line break or a control character
    // stays an ordinary string. A tab can be part of a timestamp.
    let needs_quotes = text.contains(|character| character != '\t' && needs_escape(character));
    if is_ambiguous(text) && !needs_quotes {
        format!("{VERBATIM}{text}")
    } else {
        text.to_owned()
    }
}

/// Builds a map from alternating keys and values. OpenAPI treats every key as a string.
fn to_map(children: Vec<Value>) -> Result<Value, String> {
    let mut map = Map::new();
    // A mapping may override a name that a merge key (`<<`) has copied into it.
    let mut merged_names = Vec::new();

    let mut children = children.into_iter();
    while let (Some(key), Some(value)) = (children.next(), children.next()) {
        if is_merge_key(&key) {
            merged_names.extend(merge(&mut map, &value));
            continue;
        }

        let name = text(&key).ok_or("the mapping that ends here has a key that is not a string")?;
        let was_merged = merged_names.iter().any(|merged| merged == name);
        if map.contains_key(name) && !was_merged {
            return Err(format!(
                "the mapping that ends here has the key `{name}` twice"
            ));
        }
        map.insert(name.to_owned(), value);
    }
    Ok(Value::Object(map))
}

/// Returns whether `key` is an unquoted `<<`. See <https://yaml.org/type/merge.html>.
fn is_merge_key(key: &Value) -> bool {
    let is_unquoted = key.as_str().is_some_and(|key| key.starts_with(VERBATIM));
    is_unquoted && text(key) == Some("<<")
}

/// Copies the members that `map` lacks from `source`, which is a mapping or a sequence of mappings.
/// Returns their names.
fn merge(map: &mut Map<String, Value>, source: &Value) -> Vec<String> {
    let mappings = match source.as_array() {
        Some(sequence) => sequence.as_slice(),
        None => std::slice::from_ref(source),
    };

    let mut added_names = Vec::new();
    for (name, value) in mappings.iter().filter_map(Value::as_object).flatten() {
        if !map.contains_key(name) {
            map.insert(name.clone(), value.clone());
            added_names.push(name.clone());
        }
    }
    added_names
}

/// Formats a document that was read from JSON, turning [`VERBATIM`] strings back into numbers,
/// booleans and `null`.
pub(super) fn to_json(root: &Value) -> String {
    // serde_json writes each marked scalar as a string. The pattern matches such a string if it
    // starts a line (an array item) or follows `: ` (an object value). The replacement keeps that
    // prefix (`$1`) and the text (`$2`), and drops the quotes and the marker.
    static QUOTED: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r#"(?m)(^ *|: )"\u{FFFF}([\w.+-]+)""#).expect("the pattern is valid")
    });

    let mut json = String::new();
    for line in format!("{root:#}\n").split_inclusive('\n') {
        // Few lines have the marker, and the pattern is much slower than this search.
        if line.contains(VERBATIM) {
            json += &QUOTED.replace_all(line, "$1$2");
        } else {
            json += line;
        }
    }
    escape_json(&json)
}

pub(super) fn to_yaml(root: &Value) -> String {
    format!("{}\n", format_value(root, "\n").trim_start())
}

/// Formats `value` as the text that follows a `:` or `-`, so it starts with a space or a new line.
/// `line_start` is a line break followed by the indentation of the value's lines.
fn format_value(value: &Value, line_start: &str) -> String {
    let format_child = |child| format_value(child, &format!("{line_start}  "));

    match value {
        Value::Object(map) if !map.is_empty() => map
            .iter()
            .map(|(key, value)| {
                let key = format_string(key);
                format!("{line_start}{key}:{}", format_child(value))
            })
            .collect(),
        // An item starts on the line of its `-`, even if it is a collection.
        Value::Array(items) if !items.is_empty() => items
            .iter()
            .map(|item| format!("{line_start}- {}", format_child(item).trim_start()))
            .collect(),
        Value::String(text) if text.starts_with(VERBATIM) => {
            format!(" {}", text.trim_start_matches(VERBATIM))
        }
        Value::String(text) if is_paragraph(text) => literal_block(text, line_start),
        Value::String(text) => format!(" {}", format_string(text)),
        // These, including the empty collections, look the same in YAML and JSON.
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => {
            format!(" {value}")
        }
    }
}

fn literal_block(text: &str, line_start: &str) -> String {
    // The indicator `-` removes the line break at the end of the block.
    let header = if text.ends_with('\n') { " |" } else { " |-" };

    let mut block = header.to_owned();
    for line in text.lines() {
        // An empty line gets no indentation, which would be trailing whitespace.
        block += if line.is_empty() { "\n" } else { line_start };
        block += line;
    }
    block
}

/// Returns whether `text` has several lines, and a literal block (`|`) without further indicators
/// preserves it.
fn is_paragraph(text: &str) -> bool {
    let lines = text.trim_suffix('\n');
    let has_outer_whitespace = lines.trim() != lines;
    let has_escapes = lines.contains(|character| character != '\n' && needs_escape(character));

    lines.contains('\n') && !has_outer_whitespace && !has_escapes
}

fn needs_escape(character: char) -> bool {
    // These are the line and paragraph separators, the byte order mark and two noncharacters.
    const SPECIAL: [char; 5] = ['\u{2028}', '\u{2029}', '\u{FEFF}', '\u{FFFE}', '\u{FFFF}'];

    character.is_control() || SPECIAL.contains(&character)
}

/// Formats a string on one line, with quotes if it needs them.
fn format_string(text: &str) -> String {
    let has_syntax = text.contains(": ")
        || text.contains(" #")
        || text.ends_with(|last: char| last == ':' || last.is_whitespace());
    if !has_syntax && !is_ambiguous(text) && !text.contains(needs_escape) {
        return text.to_owned();
    }

    // A JSON string is a double-quoted YAML string, except that YAML needs more escapes.
    escape_json(&Value::from(text).to_string())
}

/// Adds the escapes that serde_json omits. A terminal would obey a C1 control character.
fn escape_json(json: &str) -> String {
    let mut escaped = String::new();
    for character in json.chars() {
        if character != '\n' && needs_escape(character) {
            escaped += &JsonEscape(character).to_string();
        } else {
            escaped.push(character);
        }
    }
    escaped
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
