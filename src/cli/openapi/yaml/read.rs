//! Reads YAML or JSON into a [`Value`].
//!
//! Every scalar becomes a string. If it is unquoted and could be something else, such as a number,
//! the string starts with the marker [`VERBATIM`], so that it is written back without quotes.

use std::collections::HashMap;

use granit_parser::{Event, Marker, Parser, ScalarStyle};
use serde_json::{Map, Value};

use super::{VERBATIM, is_ambiguous, text};

/// The parser's anchor ID for a node that has no anchor.
const NO_ANCHOR: usize = 0;

/// Limits the bytes that aliases expand to, because nested aliases grow exponentially.
const MAX_ALIAS_BYTES: usize = 16 << 20;

/// Parses one YAML or JSON document, expanding aliases and merge keys. An error starts with
/// `LINE:COLUMN: `.
pub(in crate::cli::openapi) fn parse(source: &str) -> Result<Value, String> {
    let mut builder = Builder::default();
    for parsed in Parser::new_from_str(source) {
        let (event, span) = parsed.map_err(|error| {
            let message = format!("invalid YAML or JSON: {}", error.info());
            with_position(error.marker(), &message)
        })?;
        builder
            .add_event(event)
            .map_err(|message| with_position(&span.start, &message))?;
    }

    let Ok([root]) = <[Value; 1]>::try_from(builder.documents) else {
        return Err("1:1: the file must contain exactly one document".to_owned());
    };
    Ok(root)
}

fn with_position(marker: &Marker, message: &str) -> String {
    format!("{}:{}: {message}", marker.line(), marker.col() + 1)
}

/// Builds values from the events of the parser.
#[derive(Default)]
struct Builder {
    /// The root of each finished document.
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
    anchor: usize,
    /// The items of a sequence, or the alternating keys and values of a mapping.
    children: Vec<Value>,
}

impl Builder {
    fn add_event(&mut self, event: Event<'_>) -> Result<(), String> {
        const UNSUPPORTED_TAG: &str =
            "YAML tags other than `!!str` are not supported; remove this one";

        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "the remaining events create no values"
        )]
        match event {
            Event::Scalar(text, style, anchor, tag) => {
                if let Some(tag) = &tag
                    && tag.core_suffix() != Some("str")
                {
                    return Err(UNSUPPORTED_TAG.to_owned());
                }
                if text.starts_with(VERBATIM) {
                    return Err("a string must not start with U+FFFF".to_owned());
                }

                let is_bare = style == ScalarStyle::Plain && tag.is_none();
                let string = if is_bare {
                    mark_if_ambiguous(&text)
                } else {
                    text.to_string()
                };
                self.add_value(anchor, Value::String(string));
            }
            Event::SequenceStart(_, anchor, tag) | Event::MappingStart(_, anchor, tag) => {
                if tag.is_some() {
                    return Err(UNSUPPORTED_TAG.to_owned());
                }
                self.open.push(OpenCollection {
                    anchor,
                    children: Vec::new(),
                });
            }
            Event::SequenceEnd => {
                let sequence = self.open.pop().unwrap_or_default();
                self.add_value(sequence.anchor, Value::Array(sequence.children));
            }
            Event::MappingEnd => {
                let mapping = self.open.pop().unwrap_or_default();
                self.add_value(mapping.anchor, to_map(mapping.children)?);
            }
            Event::Alias(anchor) => {
                let value = self.expand_alias(anchor)?;
                self.add_value(NO_ANCHOR, value);
            }
            _ => {}
        }
        Ok(())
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

/// Returns the string that stands for a scalar with neither quotes nor a tag.
fn mark_if_ambiguous(text: &str) -> String {
    // A marked scalar is written back on one line, so text with a line break stays an ordinary
    // string.
    if is_ambiguous(text) && !text.contains('\n') {
        format!("{VERBATIM}{text}")
    } else {
        text.to_owned()
    }
}

/// Builds a map from alternating keys and values. OpenAPI treats every key as a string.
fn to_map(children: Vec<Value>) -> Result<Value, String> {
    let mut map = Map::new();
    // These names were copied from another mapping by a merge key (`<<`). The mapping may define
    // one of them itself, which overrides the copy and is not a duplicate.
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
