//! Describes the configuration keys as data, to generate the JSON Schema and suggestions for unknown keys.

use serde_json::{Map, Value, json};

use super::{de::Table, file};

/// The declaration of one configuration key.
#[derive(Clone, Debug)]
pub(super) struct Field {
    pub(super) name: &'static str,
    /// The key's doc comment, joined into one line.
    pub(super) doc: &'static str,
    /// The default as TOML text. `None` for tables and required keys.
    pub(super) default: Option<&'static str>,
    pub(super) required: bool,
    pub(super) shape: Shape,
}

/// The type of a configuration value.
#[derive(Clone, Debug)]
pub(super) enum Shape {
    Boolean,
    Integer {
        min: u64,
        max: u64,
    },
    /// One of the listed integers.
    IntegerEnum(&'static [u64]),
    Text {
        expected: &'static str,
        choices: &'static [&'static str],
        pattern: &'static str,
    },
    List(Box<Shape>),
    Either(Box<Shape>, Box<Shape>),
    Table(Vec<Field>),
}

/// Suggests a fix for the unknown key `name` in a table that declares `fields`.
pub(super) fn unknown_key_hint(name: &str, fields: &[Field]) -> Option<String> {
    if let Some(suggestion) = closest_match(name, fields.iter().map(|field| field.name)) {
        return Some(format!("did you mean `{suggestion}`?"));
    }
    let declared_keys = all_keys();
    let tables_with = |name: &str| {
        let tables = declared_keys.iter().filter(|(_, key)| *key == name).map(|(table, _)| format!("`{table}`"));
        tables.collect::<Vec<_>>().join(" or ")
    };
    if declared_keys.iter().any(|(_, key)| *key == name) {
        return Some(format!("`{name}` belongs in {}", tables_with(name)));
    }
    if let Some(suggestion) = closest_match(name, declared_keys.iter().map(|(_, key)| *key)) {
        return Some(format!("did you mean `{suggestion}`? It belongs in {}", tables_with(suggestion)));
    }
    let known: Vec<_> = fields.iter().map(|field| format!("`{}`", field.name)).collect();
    // A longer list would not be readable as a hint.
    (known.len() <= 8).then(|| format!("valid keys are {}", known.join(", ")))
}

/// Returns the known name that `name` most likely misspells: one within a small edit distance, or a prefix of `name`.
pub(super) fn closest_match<'n>(name: &str, known: impl IntoIterator<Item = &'n str>) -> Option<&'n str> {
    let normalized = name.to_ascii_lowercase().replace('-', "_");
    // Edit distance takes quadratic time, so skip long input.
    if name.len() > 64 {
        return None;
    }
    let distance =
        |known: &str| strsim::damerau_levenshtein(&normalized, &known.to_ascii_lowercase().replace('-', "_"));
    let is_similar = |known: &str| {
        let edits = distance(known);
        let is_prefix = known.len() >= 4 && normalized.starts_with(known);
        is_prefix || (edits <= known.chars().count().div_ceil(3).min(3) && edits < normalized.chars().count())
    };
    known.into_iter().filter(|known| is_similar(known)).min_by_key(|known| distance(known))
}

/// Returns `(table header, key)` for every key. Keys valid in both `[defaults]` and `[[route]]` appear once, under
/// `[defaults]`.
pub(super) fn all_keys() -> Vec<(String, &'static str)> {
    fn collect(fields: &[Field], path: &str, keys: &mut Vec<(String, &'static str)>) {
        for field in fields {
            if !path.is_empty() {
                keys.push((format!("[{path}]"), field.name));
            }
            if let Shape::Table(inner) = &field.shape {
                let dot = if path.is_empty() { "" } else { "." };
                collect(inner, &format!("{path}{dot}{}", field.name), keys);
            }
        }
    }
    let mut keys = Vec::new();
    collect(&file::Document::fields(), "", &mut keys);
    keys.extend(file::RouteSelector::fields().iter().map(|field| ("[[route]]".to_owned(), field.name)));
    keys
}

/// Returns the JSON Schema (draft-07) of the configuration file, for editor completion and validation.
#[must_use]
pub fn schema() -> Value {
    let mut properties = properties(&file::Document::fields());
    let route: Vec<_> = file::RouteSelector::fields().into_iter().chain(file::Rules::fields()).collect();
    let mut items = table_schema(&route);
    // Routes inherit from `[defaults]`, so showing the built-in default would be misleading.
    if let Some(Value::Object(keys)) = items.get_mut("properties") {
        for field in file::Rules::fields() {
            if let Some(Value::Object(key)) = keys.get_mut(field.name) {
                key.remove("default");
            }
        }
    }
    properties.insert("route".to_owned(), json!({ "type": "array", "items": items, "description": file::ROUTE_DOC }));
    json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "oncegate configuration",
        "type": "object",
        "properties": properties,
        "required": ["upstream"],
        "additionalProperties": false,
    })
}

fn table_schema(fields: &[Field]) -> Value {
    let required: Vec<_> = fields.iter().filter(|field| field.required).map(|field| field.name).collect();
    let mut table = json!({ "type": "object", "properties": properties(fields), "additionalProperties": false });
    if !required.is_empty() {
        table["required"] = json!(required);
    }
    table
}

fn properties(fields: &[Field]) -> Map<String, Value> {
    let property = |field: &Field| {
        let mut property = value_schema(&field.shape);
        property["description"] = json!(field.doc);
        if let Some(default) = field.default.and_then(default_to_json) {
            property["default"] = default;
        }
        (field.name.to_owned(), property)
    };
    fields.iter().map(property).collect()
}

fn value_schema(shape: &Shape) -> Value {
    /// Also accepts a `${…}` string, which can expand to any value.
    fn or_interpolated(value: Value) -> Value {
        json!({ "anyOf": [value, { "type": "string", "pattern": r"\$\{.*\}" }] })
    }
    match shape {
        Shape::Boolean => or_interpolated(json!({ "type": "boolean" })),
        Shape::Integer { min, max } => or_interpolated(json!({ "type": "integer", "minimum": min, "maximum": max })),
        Shape::IntegerEnum(numbers) => or_interpolated(json!({ "type": "integer", "enum": numbers })),
        Shape::Text { expected, choices: [], pattern: "" } => json!({ "type": "string", "title": expected }),
        Shape::Text { expected, choices: [], pattern } => {
            or_interpolated(json!({ "type": "string", "title": expected, "pattern": pattern }))
        }
        Shape::Text { choices, .. } => or_interpolated(json!({ "type": "string", "enum": choices })),
        Shape::List(element) => json!({ "type": "array", "items": value_schema(element) }),
        Shape::Either(one, other) => json!({ "anyOf": [value_schema(one), value_schema(other)] }),
        Shape::Table(fields) => table_schema(fields),
    }
}

fn default_to_json(toml: &str) -> Option<Value> {
    fn convert(value: &toml::de::DeValue<'_>) -> Option<Value> {
        use toml::de::DeValue;
        Some(match value {
            DeValue::String(text) => json!(text),
            DeValue::Integer(number) => json!(number.as_str().parse::<i64>().ok()?),
            DeValue::Boolean(boolean) => json!(boolean),
            DeValue::Array(elements) => {
                Value::Array(elements.iter().map(|element| convert(element.get_ref())).collect::<Option<_>>()?)
            }
            DeValue::Float(_) | DeValue::Datetime(_) | DeValue::Table(_) => return None,
        })
    }
    convert(toml::de::DeValue::parse(toml).ok()?.get_ref())
}

#[cfg(test)]
mod tests;
