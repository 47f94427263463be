//! A JSON document with placeholders, such as `probe.body`.
//!
//! Only a string that is exactly one placeholder is replaced, and always by one whole JSON value. A
//! client's text therefore cannot become part of a query, or change the document's structure.

use std::{fmt, ops::Range};

use serde_json::{Map, Value};

use super::placeholder::Placeholder;
use crate::idempotency::message::ParseSourceError;

/// A JSON object with placeholders. `Display` writes it as compact JSON with sorted members. That
/// text must never change, because caller tags and stored ID settings depend on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JsonTemplate {
    text: String,
    slots: Vec<Slot>,
}

/// One placeholder of a [`JsonTemplate`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot {
    /// The text between the braces, as configured.
    pub name: String,
    /// What it stands for.
    pub placeholder: Placeholder,
    /// Its location in the document, as a JSON Pointer.
    pub pointer: String,
    /// Its position in the template's text, with its quotes.
    range: Range<usize>,
}

/// Why a table is not a template.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// A placeholder is inside a longer string, or in the name of a member.
    #[error("`{{{0}}}` must be a whole value, and not part of a string or a name")]
    NotWhole(String),
    /// A string has the prefix of a placeholder, such as `{json:`, but no valid location.
    #[error("invalid placeholder `{{{name}}}`: {cause}")]
    Invalid {
        /// The text between the braces.
        name: String,
        /// What was expected after the prefix.
        cause: String,
    },
}

/// Returns each text in `text` that is between braces, and has none itself.
fn braced_names(text: &str) -> impl Iterator<Item = &str> {
    let after_openings = text.split('{').skip(1);
    after_openings.filter_map(|rest| Some(rest.split_once('}')?.0))
}

impl JsonTemplate {
    /// Finds the placeholders in `object`. Besides the built-in ones, such as `{key}`, these are
    /// the names that `is_parameter` accepts. Any other braces are text.
    ///
    /// # Errors
    /// Fails if a placeholder is malformed, or is not a whole value.
    pub fn parse(
        object: &Map<String, Value>,
        is_parameter: &dyn Fn(&str) -> bool,
    ) -> Result<Self, TemplateError> {
        let mut writer = Writer {
            is_parameter,
            text: String::new(),
            slots: Vec::new(),
        };
        writer.write_object(object, "")?;

        let Writer { text, slots, .. } = writer;
        Ok(Self { text, slots })
    }

    /// Returns the placeholders, in order.
    pub fn slots(&self) -> &[Slot] {
        &self.slots
    }

    /// Returns the document. `value_of` returns the JSON text of one value for each placeholder.
    ///
    /// # Errors
    /// Returns the first error of `value_of`.
    pub fn fill<E>(&self, value_of: impl Fn(&Slot) -> Result<String, E>) -> Result<String, E> {
        let mut document = String::new();
        let mut position = 0;

        for slot in &self.slots {
            document.push_str(&self.text[position..slot.range.start]);
            document.push_str(&value_of(slot)?);
            position = slot.range.end;
        }

        document.push_str(&self.text[position..]);
        Ok(document)
    }
}

impl fmt::Display for JsonTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Returns `text` as a JSON string.
pub fn json_string(text: &str) -> String {
    Value::from(text).to_string()
}

struct Writer<'a> {
    is_parameter: &'a dyn Fn(&str) -> bool,
    text: String,
    slots: Vec<Slot>,
}

impl Writer<'_> {
    fn write(&mut self, value: &Value, pointer: &str) -> Result<(), TemplateError> {
        match value {
            Value::Object(object) => self.write_object(object, pointer),
            Value::Array(elements) => self.write_array(elements, pointer),
            Value::String(text) => self.write_string(text, pointer),
            Value::Null | Value::Bool(_) | Value::Number(_) => {
                self.text.push_str(&value.to_string());
                Ok(())
            }
        }
    }

    fn write_object(
        &mut self,
        object: &Map<String, Value>,
        pointer: &str,
    ) -> Result<(), TemplateError> {
        // Reordering the file's keys must not change a caller tag.
        let mut members = Vec::from_iter(object);
        members.sort_unstable_by_key(|&(name, _)| name);

        self.text.push('{');
        for (index, (name, value)) in members.into_iter().enumerate() {
            if index > 0 {
                self.text.push(',');
            }
            self.write_text(name)?;
            self.text.push(':');

            let segment = name.replace('~', "~0").replace('/', "~1");
            self.write(value, &format!("{pointer}/{segment}"))?;
        }
        self.text.push('}');
        Ok(())
    }

    fn write_array(&mut self, elements: &[Value], pointer: &str) -> Result<(), TemplateError> {
        self.text.push('[');
        for (index, element) in elements.iter().enumerate() {
            if index > 0 {
                self.text.push(',');
            }
            self.write(element, &format!("{pointer}/{index}"))?;
        }
        self.text.push(']');
        Ok(())
    }

    fn write_string(&mut self, text: &str, pointer: &str) -> Result<(), TemplateError> {
        let whole_name = braced_names(text).find(|name| name.len() + "{}".len() == text.len());
        let Some(name) = whole_name else {
            return self.write_text(text);
        };
        let Some(placeholder) = self.placeholder(name)? else {
            return self.write_text(text);
        };

        let start = self.text.len();
        self.text.push_str(&json_string(text));
        self.slots.push(Slot {
            name: name.to_owned(),
            placeholder,
            pointer: pointer.to_owned(),
            range: start..self.text.len(),
        });
        Ok(())
    }

    /// Writes a string in which nothing is replaced.
    fn write_text(&mut self, text: &str) -> Result<(), TemplateError> {
        let is_placeholder = |name: &&str| matches!(self.placeholder(name), Ok(Some(_)));
        if let Some(name) = braced_names(text).find(is_placeholder) {
            return Err(TemplateError::NotWhole(name.to_owned()));
        }

        // TOML keeps the file's line endings in a long string, and they must not change a caller tag.
        self.text
            .push_str(&json_string(&text.replace("\r\n", "\n")));
        Ok(())
    }

    /// Returns `None` if `name` is text, such as the `id` in GraphQL's `{me{id}}`.
    fn placeholder(&self, name: &str) -> Result<Option<Placeholder>, TemplateError> {
        match Placeholder::parse(name) {
            Ok(Placeholder::Parameter(_)) if !(self.is_parameter)(name) => Ok(None),
            Ok(placeholder) => Ok(Some(placeholder)),
            Err(ParseSourceError::UnknownKind) => Ok(None),
            Err(cause) => Err(TemplateError::Invalid {
                name: name.to_owned(),
                cause: cause.to_string(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn parse(object: &Value) -> Result<JsonTemplate, TemplateError> {
        JsonTemplate::parse(object.as_object().unwrap(), &|name| name == "shop")
    }

    /// Caller tags and stored ID settings cover this text.
    #[test]
    fn text_is_compact_and_sorted() {
        let template = parse(&json!({"b": [1, 2.5, true], "a": {"é\"": "{key}"}})).unwrap();

        assert_eq!(
            template.to_string(),
            r#"{"a":{"é\"":"{key}"},"b":[1,2.5,true]}"#
        );
    }

    #[test]
    fn line_endings_do_not_count() {
        assert_eq!(parse(&json!({"a": "b\r\nc"})), parse(&json!({"a": "b\nc"})));
    }

    #[test]
    fn placeholders_know_their_location() {
        let object = json!({"a/b": ["x", "{shop}"], "c": {"d~": "{json:/id}"}, "e": "{result:}"});
        let template = parse(&object).unwrap();

        let slots = template.slots().iter();
        let found = Vec::from_iter(slots.map(|slot| (&*slot.pointer, &*slot.name)));
        assert_eq!(
            found,
            [
                ("/a~1b/1", "shop"),
                ("/c/d~0", "json:/id"),
                ("/e", "result:")
            ]
        );
    }

    #[test]
    fn other_braces_are_text() {
        for text in [
            "{me}",
            "{me{id}}",
            "{ key }",
            "{}",
            "}{",
            "{a:b}",
            "{key",
            "{orders(where:{query: $q}){id}}",
        ] {
            assert_eq!(parse(&json!({"a": text})).unwrap().slots(), [], "{text}");
        }
    }

    #[test]
    fn placeholder_must_be_a_whole_value() {
        for (object, name) in [
            (json!({"a": "id-{key}"}), "key"),
            (json!({"a": ["{shop} "]}), "shop"),
            (json!({"a": "{key}{stamp}"}), "key"),
            (json!({"a": "{o(id:\"{json:/id}\"){id}}"}), "json:/id"),
            (json!({"{stamp}": 1}), "stamp"),
        ] {
            assert_eq!(parse(&object), Err(TemplateError::NotWhole(name.into())));
        }
    }

    #[test]
    fn malformed_field_is_an_error() {
        let error = parse(&json!({"a": "{json:id}"})).unwrap_err().to_string();

        assert!(
            error.starts_with("invalid placeholder `{json:id}`"),
            "{error}"
        );
    }

    proptest! {
        #[test]
        fn any_text_stays_one_string(text in r#"(["\\{}:,\x00]|\{key\}|\PC){0,12}"#) {
            let template = parse(&json!({"a": ["{key}", "{stamp}"], "b": "{me}"})).unwrap();

            let Ok(filled) = template.fill(|_| Ok::<_, Infallible>(json_string(&text)));
            let expected = json!({"a": [text, text], "b": "{me}"});
            prop_assert_eq!(serde_json::from_str::<Value>(&filled).unwrap(), expected);
        }
    }
}
