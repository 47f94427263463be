//! The JSON Schema of the configuration file, and the keys and defaults that are read from it.
//!
//! The schema has two forms. [`SCHEMA`] is derived from the structs in `file`, and is used while a
//! configuration is loaded. [`schema`] adapts it for editors, and `oncegate schema` prints that.

use std::sync::LazyLock;

use schemars::{Schema, generate::SchemaSettings, json_schema, transform::transform_subschemas};
use serde_json::{Map, Value, json};

use super::{
    file::ConfigFile,
    value::{PARSER_KEYWORD, remove_defaults},
};

/// The schema as derived from [`ConfigFile`], with all subschemas inlined instead of `$ref`.
pub(super) static SCHEMA: LazyLock<Value> = LazyLock::new(|| derive_schema().to_value());

fn derive_schema() -> Schema {
    let settings = SchemaSettings::draft07().with(|settings| settings.inline_subschemas = true);
    settings
        .into_generator()
        .into_root_schema_for::<ConfigFile>()
}

pub(super) fn defaults_schema() -> &'static Value {
    &SCHEMA["properties"]["defaults"]
}

pub(super) fn route_schema() -> &'static Value {
    &SCHEMA["properties"]["route"]["items"]
}

/// Returns the JSON Schema (draft-07) of the configuration file, for editor completion and
/// validation.
pub fn schema() -> Value {
    let mut schema = derive_schema();
    adapt_for_editors(&mut schema);

    // Routes inherit from `[defaults]`, so showing the built-in default would be misleading.
    for (name, _) in keys(defaults_schema()) {
        let pointer = format!("/properties/route/items/properties/{name}");
        if let Some(key_schema) = schema.pointer_mut(&pointer)
            && let Ok(key_schema) = <&mut Schema>::try_from(key_schema)
        {
            remove_defaults(key_schema);
        }
    }

    schema.to_value()
}

/// Makes `schema` describe the file as it is written, before references are expanded and defaults
/// are applied.
fn adapt_for_editors(schema: &mut Schema) {
    transform_subschemas(&mut adapt_for_editors, schema);
    if let Some(keywords) = schema.as_object_mut() {
        for internal in [PARSER_KEYWORD, "x-text", "x-stored-as"] {
            keywords.shift_remove(internal);
        }
    }

    // A description is a doc comment, whose line breaks have no meaning.
    if let Some(Value::String(description)) = schema.get_mut("description") {
        *description = description.replace('\n', " ");
    }

    let keywords = schema.as_value();
    // A `${…}` reference is a string of arbitrary text, which these schemas would reject.
    let rejects_references = is_integer_or_boolean(keywords)
        || keywords.get("enum").is_some()
        || keywords.get("pattern").is_some();
    if keywords["type"] == "object" {
        restrict_keys(schema);
    } else if rejects_references {
        accept_references(schema);
    }
}

/// Makes the schema of a table require the keys that have no default, and reject unknown keys.
fn restrict_keys(table: &mut Schema) {
    let required: Value = keys(table.as_value())
        .filter(|(_, key_schema)| is_required(key_schema))
        .map(|(name, _)| name)
        .collect();
    table.insert("required".to_owned(), required);

    // A table whose keys the user chooses, such as `probe.match`, already has this keyword.
    table
        .ensure_object()
        .entry("additionalProperties")
        .or_insert(json!(false));
}

/// Makes `schema` accept a string with a `${…}` reference too.
fn accept_references(schema: &mut Schema) {
    // These keywords move to the outer schema, where editors look for them.
    let mut annotations = Map::new();
    for keyword in ["description", "default"] {
        let removed = schema.remove(keyword);
        if let Some(annotation) = removed {
            annotations.insert(keyword.to_owned(), annotation);
        }
    }

    let reference = json!({ "type": "string", "pattern": r"\$\{.*\}" });
    *schema = json_schema!({ "anyOf": [schema, reference] });
    schema.ensure_object().extend(annotations);
}

pub(super) fn is_integer_or_boolean(schema: &Value) -> bool {
    schema["type"] == "integer" || schema["type"] == "boolean"
}

/// Returns whether `schema` is a value without a default, or a table that contains one.
fn is_required(schema: &Value) -> bool {
    match with_type(schema, "object") {
        Some(table) => keys(table).any(|(_, key_schema)| is_required(key_schema)),
        None => schema.get("default").is_none(),
    }
}

/// Returns the form of `schema` that has the type `json_type`, if there is one. A key that accepts
/// several forms, such as a string or a table, lists them in `anyOf`.
pub(super) fn with_type<'s>(schema: &'s Value, json_type: &str) -> Option<&'s Value> {
    let alternatives = schema["anyOf"].as_array().into_iter().flatten();
    let mut candidates = alternatives.chain([schema]);
    candidates.find(|candidate| candidate["type"] == json_type)
}

/// Returns the name and schema of each key, or nothing if `schema` does not accept a table.
pub(super) fn keys(schema: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let properties = with_type(schema, "object").and_then(|table| table["properties"].as_object());
    properties
        .into_iter()
        .flatten()
        .map(|(name, key_schema)| (name.as_str(), key_schema))
}

/// Returns the dotted name and schema of each key in a table and its nested tables.
pub(super) fn nested_keys(schema: &Value) -> Vec<(String, &Value)> {
    let mut all = Vec::new();
    for (name, key_schema) in keys(schema) {
        all.push((name.to_owned(), key_schema));
        for (inner_name, inner_schema) in nested_keys(key_schema) {
            all.push((format!("{name}.{inner_name}"), inner_schema));
        }
    }
    all
}

/// Returns the defaults of a table as a TOML document.
pub(super) fn defaults_toml(schema: &Value) -> String {
    let mut document = String::new();
    for (name, key_schema) in nested_keys(schema) {
        // JSON and TOML write scalars and lists in the same way.
        if let Some(default) = key_schema.get("default") {
            document.push_str(&format!("{name} = {default}\n"));
        }
    }
    document
}

pub(super) struct DeclaredKey {
    /// The header of the key's table, such as `[server.tls]` or `[[route]]`.
    pub(super) table: String,
    pub(super) name: &'static str,
}

/// Returns every key of every table.
pub(super) fn all_keys() -> Vec<DeclaredKey> {
    let mut tables = Vec::new();
    for (path, schema) in nested_keys(&SCHEMA) {
        tables.push((format!("[{path}]"), schema));
    }

    // The loop above misses `[[route]]`, because that is a list of tables.
    tables.push(("[[route]]".to_owned(), route_schema()));
    for (path, schema) in nested_keys(route_schema()) {
        tables.push((format!("[route.{path}]"), schema));
    }

    let mut all = Vec::new();
    for (table, schema) in tables {
        for (name, _) in keys(schema) {
            let table = table.clone();
            all.push(DeclaredKey { table, name });
        }
    }
    all
}

/// Returns whether `name` is a key in some table, and its value is not a secret. A diagnostic that
/// quotes the file masks the values of other keys.
pub(super) fn is_public_setting(name: &str) -> bool {
    // `key` covers `encryption_key`, `hash_key` and the private key of a TLS table.
    const SECRET_SUFFIXES: [&str; 5] = ["token", "key", "password", "secret", "sentinel_auth"];
    static NAMES: LazyLock<Vec<&str>> =
        LazyLock::new(|| all_keys().into_iter().map(|key| key.name).collect());

    let is_secret = SECRET_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
    NAMES.contains(&name) && !is_secret
}

#[cfg(test)]
mod tests {
    use toml::de::DeTable;

    use super::*;

    /// Returns the dotted name and schema of all keys, excluding those that routes inherit from
    /// `[defaults]`.
    fn declared_keys() -> Vec<(String, &'static Value)> {
        let mut all = nested_keys(&SCHEMA);
        for (name, key_schema) in nested_keys(route_schema()) {
            all.push((format!("route.{name}"), key_schema));
        }

        all.retain(|(name, _)| name != "route" && !is_inherited(name));
        all
    }

    /// Returns whether a dotted name, such as `route.key.header`, is that of a route's key that
    /// `[defaults]` has too.
    fn is_inherited(dotted_name: &str) -> bool {
        let first_two: Vec<_> = dotted_name.split('.').take(2).collect();
        keys(defaults_schema()).any(|(name, _)| first_two == ["route", name])
    }

    /// Adds the dotted name of each value in `table` to `names`.
    fn collect_written_keys(table: &DeTable<'_>, prefix: &str, names: &mut Vec<String>) {
        for (key, value) in table {
            let name = format!("{prefix}{}", key.get_ref());

            if let Some(inner) = value.get_ref().as_table() {
                collect_written_keys(inner, &format!("{name}."), names);
            } else if name == "route" {
                for route in value.get_ref().as_array().unwrap() {
                    collect_written_keys(route.get_ref().as_table().unwrap(), "route.", names);
                }
            } else {
                names.push(name);
            }
        }
    }

    /// `config/reference.toml` is the example file that documents every key.
    #[test]
    fn reference_config_lists_every_key() {
        // `try_duration` is a comment there, because it is an error without `health_uri`.
        let text =
            include_str!("../../config/reference.toml").replace("# try_duration", "try_duration");
        let example = DeTable::parse(&text).unwrap();
        let mut written = Vec::new();
        collect_written_keys(example.get_ref(), "", &mut written);
        written.retain(|name| !is_inherited(name));
        written.sort();

        let mut declared: Vec<_> = declared_keys()
            .into_iter()
            .filter(|(_, key_schema)| with_type(key_schema, "object").is_none())
            .map(|(name, _)| name)
            .collect();
        declared.sort();

        assert_eq!(written, declared);
    }

    #[test]
    fn every_key_is_documented_and_defaulted_or_required() {
        let required_keys = ["upstream", "upstream.url", "route.name", "route.path"];

        for (name, key_schema) in declared_keys() {
            let description = key_schema["description"].as_str().unwrap_or_default();
            assert!(description.len() > 10, "{name} needs a doc comment");

            assert_eq!(
                is_required(key_schema),
                required_keys.contains(&name.as_str()),
                "{name} needs either a default or a check in `required::check`"
            );
        }
    }

    #[test]
    fn json_schema_matches_declarations() {
        let schema = schema();
        assert_eq!(schema["$schema"], "http://json-schema.org/draft-07/schema#");
        assert_eq!(schema["additionalProperties"], false);
        assert_eq!(schema["required"], json!(["upstream"]));
        assert_eq!(schema["properties"]["upstream"]["required"], json!(["url"]));

        let server = &schema["properties"]["server"];
        assert_eq!(server["additionalProperties"], false);
        assert_eq!(server["description"], "The listener for client requests.");

        // The first alternative is the value itself, and the second is a `${…}` reference.
        let max_connections = &server["properties"]["max_connections"];
        assert_eq!(max_connections["default"], 10000);
        assert_eq!(max_connections["anyOf"][0]["maximum"], 1_000_000);

        let trusted_proxies = &server["properties"]["trusted_proxies"];
        assert_eq!(trusted_proxies["anyOf"][1]["type"], "array");

        let defaults = &schema["properties"]["defaults"]["properties"];
        let modes = &defaults["mode"]["anyOf"][0]["enum"];
        let default_scope = &defaults["scope"]["default"];
        let mismatch_statuses = &defaults["mismatch_status"]["anyOf"][0]["enum"];
        // The first form of `outcome` is a preset, which again is either the value or a reference.
        let presets = &defaults["outcome"]["anyOf"][0]["anyOf"][0]["enum"];
        assert_eq!(*modes, json!(["enforce", "shadow", "off"]));
        assert_eq!(
            *default_scope,
            json!(["header:Authorization", "header:X-API-Key"])
        );
        assert_eq!(*mismatch_statuses, json!([422, 409]));
        assert_eq!(*presets, json!(["stripe", "success-only", "webhook"]));

        let route = &schema["properties"]["route"]["items"];
        assert_eq!(route["required"], json!(["name", "path"]));

        // A route's key shows a default only if it is not inherited.
        let route_keys = &route["properties"];
        let key_required = &route_keys["key"]["properties"]["required"];
        assert_eq!(route_keys["retention"]["default"], Value::Null);
        assert_eq!(key_required["default"], Value::Null);
        assert_eq!(route_keys["ignore_case"]["default"], false);
    }
}
