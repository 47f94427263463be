//! Tests for the key declarations, typo suggestions and JSON Schema.

use toml::de::DeTable;

use super::*;

/// Returns the dotted name and schema of all keys, excluding those that routes inherit from `[defaults]`.
fn declared_keys() -> Vec<(String, &'static Value)> {
    let mut all = nested_keys(&SCHEMA);
    let route = nested_keys(&SCHEMA["properties"]["route"]["items"]);
    all.extend(route.into_iter().map(|(name, key)| (format!("route.{name}"), key)));
    all.retain(|(name, _)| name != "route" && !is_inherited(name));
    all
}

fn is_inherited(name: &str) -> bool {
    keys(&SCHEMA["properties"]["defaults"]).any(|(rule, _)| name.split('.').take(2).eq(["route", rule]))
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
    let text = include_str!("../../../config/oncegate.toml");
    let mut found = Vec::new();
    collect_written_keys(DeTable::parse(text).unwrap().get_ref(), "", &mut found);
    found.retain(|name| !is_inherited(name));
    found.sort();
    let values = declared_keys().into_iter().filter(|(_, key)| with_type(key, "object").is_none());
    let mut declared: Vec<_> = values.map(|(name, _)| name).collect();
    declared.sort();
    assert_eq!(found, declared);
}

#[test]
fn every_key_is_documented_and_defaulted_or_required() {
    for (name, key) in declared_keys() {
        assert!(key["description"].as_str().is_some_and(|text| text.len() > 10), "{name} needs a doc comment");
        let required = ["upstream", "upstream.url", "route.name", "route.path"].contains(&name.as_str());
        assert_eq!(is_required(key), required, "{name} needs either a default or a check in `de::check_required`");
    }
}

#[test]
fn hint_names_table_of_misplaced_key() {
    let hint = |name: &str| unknown_key_hint(name, &SCHEMA["properties"]["server"]);
    assert_eq!(hint("lisen").unwrap(), "did you mean `listen`?");
    assert_eq!(hint("url").unwrap(), "`url` belongs in `[upstream]` or `[store]`");
    assert_eq!(hint("retension").unwrap(), "did you mean `retention`? It belongs in `[defaults]`");
    assert_eq!(hint("zzzzzz"), None);
    let rules = &SCHEMA["properties"]["defaults"];
    assert_eq!(unknown_key_hint("name", rules).unwrap(), "`name` belongs in `[[route]]`");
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
    assert_eq!(server["properties"]["max_connections"]["anyOf"][0]["maximum"], 1_000_000);
    assert_eq!(server["properties"]["trusted_proxies"]["anyOf"][1]["type"], "array");
    assert_eq!(schema["properties"]["upstream"]["required"], json!(["url"]));
    let defaults = &schema["properties"]["defaults"]["properties"];
    assert_eq!(defaults["mode"]["anyOf"][0]["enum"], json!(["enforce", "shadow", "off"]));
    assert_eq!(defaults["scope"]["default"], json!(["header:Authorization", "header:X-API-Key"]));
    assert_eq!(defaults["mismatch_status"]["anyOf"][0]["enum"], json!([422, 409]));
    assert_eq!(defaults["outcome"]["anyOf"][0]["anyOf"][0]["enum"], json!(["stripe", "success-only", "webhook"]));
    let route = &schema["properties"]["route"]["items"];
    assert_eq!(route["required"], json!(["name", "path"]));
    assert_eq!(route["properties"]["retention"]["default"], Value::Null);
    assert_eq!(route["properties"]["key"]["properties"]["required"]["default"], Value::Null);
    assert_eq!(route["properties"]["ignore_case"]["default"], false);
}
