//! The JSON Schema of the configuration file, and the checks and defaults that are read from it.

use std::sync::LazyLock;

use oncegate_core::idempotency::policy::Preset;
use schemars::{Schema, generate::SchemaSettings, json_schema, transform::transform_subschemas};
use serde_json::{Value, json};
use toml::{Spanned, de::DeValue};

use super::{
    file::ConfigFile,
    report::Report,
    suggest::{closest_match, quoted_list},
    types::outcome::COMBINATION_HINT,
    value::remove_defaults,
};

/// The schema as derived from [`ConfigFile`], without `$ref`. The `title` of a value completes
/// "expected …".
pub(super) static SCHEMA: LazyLock<Value> = LazyLock::new(|| derive_schema().to_value());

fn derive_schema() -> Schema {
    let settings = SchemaSettings::draft07().with(|settings| settings.inline_subschemas = true);
    settings
        .into_generator()
        .into_root_schema_for::<ConfigFile>()
}

/// Returns the JSON Schema (draft-07) of the configuration file, for editor completion and
/// validation.
pub fn schema() -> Value {
    let mut schema = derive_schema();
    adapt_for_editors(&mut schema);
    // Routes inherit from `[defaults]`, so showing the built-in default would be misleading.
    for (name, _) in keys(&SCHEMA["properties"]["defaults"]) {
        let key = schema.pointer_mut(&format!("/properties/route/items/properties/{name}"));
        if let Some(Ok(key)) = key.map(<&mut Schema>::try_from) {
            remove_defaults(key);
        }
    }
    schema.to_value()
}

/// Makes `schema` describe the file as it is written, before references are expanded and defaults
/// are applied.
fn adapt_for_editors(schema: &mut Schema) {
    transform_subschemas(&mut adapt_for_editors, schema);
    if let Some(Value::String(description)) = schema.get_mut("description") {
        *description = description.replace('\n', " ");
    }
    let value = schema.as_value();
    if value["type"] == "object" {
        let required: Value = keys(value)
            .filter(|(_, key)| is_required(key))
            .map(|(name, _)| name)
            .collect();
        schema.insert("required".to_owned(), required);
        schema
            .ensure_object()
            .entry("additionalProperties")
            .or_insert(json!(false));
    } else if is_integer_or_boolean(value)
        || value.get("enum").is_some()
        || value.get("pattern").is_some()
    {
        // Also accept a `${…}` reference. The annotations move to the outer schema, where editors
        // look for them.
        let annotations =
            ["description", "default"].map(|name| Some((name.to_owned(), schema.remove(name)?)));
        *schema = json_schema!({ "anyOf": [schema, { "type": "string", "pattern": r"\$\{.*\}" }] });
        schema
            .ensure_object()
            .extend(annotations.into_iter().flatten());
    }
}

fn is_integer_or_boolean(schema: &Value) -> bool {
    schema["type"] == "integer" || schema["type"] == "boolean"
}

/// Returns whether `schema` is a value without a default, or a table that contains one.
fn is_required(schema: &Value) -> bool {
    match with_type(schema, "object") {
        Some(table) => keys(table).any(|(_, key)| is_required(key)),
        None => schema.get("default").is_none(),
    }
}

/// Returns the first `anyOf` alternative of `schema` that has the JSON type `name`, or `schema`
/// itself if it does.
fn with_type<'s>(schema: &'s Value, name: &str) -> Option<&'s Value> {
    schema["anyOf"]
        .as_array()
        .into_iter()
        .flatten()
        .chain([schema])
        .find(|schema| schema["type"] == name)
}

/// Returns the name and schema of each key, or nothing if `schema` does not accept a table.
fn keys(schema: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let properties = with_type(schema, "object").and_then(|table| table["properties"].as_object());
    properties
        .into_iter()
        .flatten()
        .map(|(name, key)| (name.as_str(), key))
}

/// Returns the dotted name and schema of each key in a table and its nested tables.
fn nested_keys(schema: &Value) -> Vec<(String, &Value)> {
    let mut all = Vec::new();
    for (name, key) in keys(schema) {
        all.push((name.to_owned(), key));
        all.extend(
            nested_keys(key)
                .into_iter()
                .map(|(inner, key)| (format!("{name}.{inner}"), key)),
        );
    }
    all
}

/// Returns the defaults of a table as a TOML document. JSON and TOML write scalars and lists in the
/// same way.
pub(super) fn defaults_toml(schema: &Value) -> String {
    nested_keys(schema)
        .iter()
        .filter_map(|(name, key)| Some(format!("{name} = {}\n", key.get("default")?)))
        .collect()
}

/// Reports unknown keys and values of the wrong type, and marks them as rejected so that
/// deserialization skips them. `path` is the dotted name of `value`, or empty for the root.
///
/// serde would detect both, but its messages can quote secrets and do not say where a misplaced key
/// belongs.
pub(super) fn check_structure(
    value: &Spanned<DeValue<'_>>,
    schema: &Value,
    path: &str,
    report: &mut Report,
) {
    let (span, found) = (value.span(), value.get_ref().type_str());
    // A `${…}` reference is a string even if it stands for an integer or boolean, so skip the type
    // check. Its span is in `expanded`, or in `rejected` if it could not be expanded.
    if is_integer_or_boolean(schema)
        && (report.expanded.contains_key(&span) || report.rejected.contains(&span))
    {
        return;
    }
    let json_type = if found == "table" { "object" } else { found };
    let Some(schema) = with_type(schema, json_type) else {
        if found == "table" && schema["items"]["type"] == "object" {
            let hint = format!("use double brackets: `[[{path}]]`");
            report
                .reject(span, format!("`{path}` must be an array of tables"))
                .hint(hint);
        } else {
            report.reject(
                span,
                format!(
                    "expected {}, found {found}",
                    schema["title"].as_str().unwrap_or("a table")
                ),
            );
        }
        return;
    };
    for element in value.get_ref().as_array().into_iter().flatten() {
        check_structure(element, &schema["items"], path, report);
    }
    for (key, value) in value.get_ref().as_table().into_iter().flatten() {
        let name: &str = key.get_ref();
        if let Some(schema) = schema["properties"]
            .get(name)
            .or(schema.get("additionalProperties"))
        {
            check_structure(
                value,
                schema,
                format!("{path}.{name}").trim_start_matches('.'),
                report,
            );
        } else {
            let in_table = if path.is_empty() {
                String::new()
            } else {
                format!(" in `{path}`")
            };
            report
                .error(Some(key.span()), format!("unknown key `{name}`{in_table}"))
                .hint = unknown_key_hint(name, schema);
            report.rejected.insert(value.span());
        }
    }
}

/// Suggests a fix for the unknown key `name` in a table with the given schema.
fn unknown_key_hint(name: &str, table: &Value) -> Option<String> {
    let known: Vec<_> = keys(table).map(|(name, _)| name).collect();

    let is_outcome_table = known.contains(&"release_if");
    let names_preset = name == "preset" || name.parse::<Preset>().is_ok();
    if is_outcome_table && names_preset {
        return Some(COMBINATION_HINT.to_owned());
    }

    // The general hint names `[defaults.outcome]`, which a route with a preset would ignore.
    let is_beside_outcome = known.contains(&"outcome");
    if is_beside_outcome && matches!(name, "release_if" | "unknown_if") {
        return Some(format!("`{name}` belongs in `outcome`; {COMBINATION_HINT}"));
    }

    if let Some(suggestion) = closest_match(name, known.iter().copied()) {
        return Some(format!("did you mean `{suggestion}`?"));
    }

    let declared_keys = all_keys();
    let tables_with = |name: &str| {
        let tables = declared_keys
            .iter()
            .filter(|(_, key)| *key == name)
            .map(|(table, _)| format!("`{table}`"));
        tables.collect::<Vec<_>>().join(" or ")
    };
    if declared_keys.iter().any(|(_, key)| *key == name) {
        return Some(format!("`{name}` belongs in {}", tables_with(name)));
    }
    if let Some(suggestion) = closest_match(name, declared_keys.iter().map(|(_, key)| *key)) {
        return Some(format!(
            "did you mean `{suggestion}`? It belongs in {}",
            tables_with(suggestion)
        ));
    }
    // A longer list would not be readable as a hint.
    (known.len() <= 8).then(|| format!("valid keys are {}", quoted_list(&known)))
}

/// Returns whether `name` is a key in some section, and its value is not a secret.
pub(super) fn is_public_setting(name: &str) -> bool {
    static NAMES: LazyLock<Vec<&str>> =
        LazyLock::new(|| all_keys().into_iter().map(|(_, name)| name).collect());
    NAMES.contains(&name)
        && !["token", "key", "password", "sentinel_auth"]
            .iter()
            .any(|secret| name.ends_with(secret))
}

/// Returns `(table header, key)` for every key. Keys valid in both `[defaults]` and `[[route]]`
/// appear once, under `[defaults]`.
pub(super) fn all_keys() -> Vec<(String, &'static str)> {
    let mut all = Vec::new();
    for (path, table) in nested_keys(&SCHEMA) {
        all.extend(keys(table).map(|(name, _)| (format!("[{path}]"), name)));
    }
    let sections = &SCHEMA["properties"];
    let route = keys(&sections["route"]["items"])
        .filter(|(name, _)| sections["defaults"]["properties"][name].is_null());
    all.extend(route.map(|(name, _)| ("[[route]]".to_owned(), name)));
    all
}

#[cfg(test)]
mod tests {
    use toml::de::DeTable;

    use super::*;

    /// Returns the dotted name and schema of all keys, excluding those that routes inherit from
    /// `[defaults]`.
    fn declared_keys() -> Vec<(String, &'static Value)> {
        let mut all = nested_keys(&SCHEMA);
        let route = nested_keys(&SCHEMA["properties"]["route"]["items"]);
        all.extend(
            route
                .into_iter()
                .map(|(name, key)| (format!("route.{name}"), key)),
        );
        all.retain(|(name, _)| name != "route" && !is_inherited(name));
        all
    }

    fn is_inherited(name: &str) -> bool {
        keys(&SCHEMA["properties"]["defaults"])
            .any(|(rule, _)| name.split('.').take(2).eq(["route", rule]))
    }

    fn collect_written_keys(table: &DeTable<'_>, path: &str, keys: &mut Vec<String>) {
        for (key, value) in table {
            let path = format!("{path}{}", key.get_ref());
            match (value.get_ref().as_table(), value.get_ref().as_array()) {
                (Some(inner), _) => collect_written_keys(inner, &format!("{path}."), keys),
                (None, Some(elements)) if path == "route" => {
                    for element in elements {
                        collect_written_keys(element.get_ref().as_table().unwrap(), "route.", keys);
                    }
                }
                (None, _) => keys.push(path),
            }
        }
    }

    #[test]
    fn reference_config_lists_every_key() {
        let text = include_str!("../../config/oncegate.toml");
        let mut found = Vec::new();
        collect_written_keys(DeTable::parse(text).unwrap().get_ref(), "", &mut found);
        found.retain(|name| !is_inherited(name));
        found.sort();
        let values = declared_keys()
            .into_iter()
            .filter(|(_, key)| with_type(key, "object").is_none());
        let mut declared: Vec<_> = values.map(|(name, _)| name).collect();
        declared.sort();
        assert_eq!(found, declared);
    }

    #[test]
    fn every_key_is_documented_and_defaulted_or_required() {
        for (name, key) in declared_keys() {
            assert!(
                key["description"]
                    .as_str()
                    .is_some_and(|text| text.len() > 10),
                "{name} needs a doc comment"
            );
            let required =
                ["upstream", "upstream.url", "route.name", "route.path"].contains(&name.as_str());
            assert_eq!(
                is_required(key),
                required,
                "{name} needs either a default or a check in `de::check_required`"
            );
        }
    }

    #[test]
    fn hint_names_table_of_misplaced_key() {
        let hint = |name: &str| unknown_key_hint(name, &SCHEMA["properties"]["server"]);
        assert_eq!(hint("lisen").unwrap(), "did you mean `listen`?");
        assert_eq!(
            hint("url").unwrap(),
            "`url` belongs in `[upstream]` or `[store]`"
        );
        assert_eq!(
            hint("retension").unwrap(),
            "did you mean `retention`? It belongs in `[defaults]`"
        );
        assert_eq!(hint("zzzzzz"), None);
        let rules = &SCHEMA["properties"]["defaults"];
        assert_eq!(
            unknown_key_hint("name", rules).unwrap(),
            "`name` belongs in `[[route]]`"
        );
    }

    #[test]
    fn json_schema_matches_declarations() {
        let schema = schema();
        assert_eq!(schema["$schema"], "http://json-schema.org/draft-07/schema#");
        assert_eq!(schema["additionalProperties"], false);
        assert_eq!(schema["required"], json!(["upstream"]));
        let server = &schema["properties"]["server"];
        assert_eq!(server["additionalProperties"], false);
        assert_eq!(server["description"], "The listener for client requests.");
        assert_eq!(server["properties"]["max_connections"]["default"], 10000);
        assert_eq!(
            server["properties"]["max_connections"]["anyOf"][0]["maximum"],
            1_000_000
        );
        assert_eq!(
            server["properties"]["trusted_proxies"]["anyOf"][1]["type"],
            "array"
        );
        assert_eq!(schema["properties"]["upstream"]["required"], json!(["url"]));
        let defaults = &schema["properties"]["defaults"]["properties"];
        assert_eq!(
            defaults["mode"]["anyOf"][0]["enum"],
            json!(["enforce", "shadow", "off"])
        );
        assert_eq!(
            defaults["scope"]["default"],
            json!(["header:Authorization", "header:X-API-Key"])
        );
        assert_eq!(
            defaults["mismatch_status"]["anyOf"][0]["enum"],
            json!([422, 409])
        );
        assert_eq!(
            defaults["outcome"]["anyOf"][0]["anyOf"][0]["enum"],
            json!(["stripe", "success-only", "webhook"])
        );
        let route = &schema["properties"]["route"]["items"];
        assert_eq!(route["required"], json!(["name", "path"]));
        assert_eq!(route["properties"]["retention"]["default"], Value::Null);
        assert_eq!(
            route["properties"]["key"]["properties"]["required"]["default"],
            Value::Null
        );
        assert_eq!(route["properties"]["ignore_case"]["default"], false);
    }
}
