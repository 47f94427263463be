//! Tests for the key declarations, typo suggestions and JSON Schema.

use toml::de::DeTable;

use super::*;
use crate::config::file::{Document, RouteSelector, Rules};

/// Returns the dotted names of all keys, excluding those that routes inherit from `[defaults]`.
fn keys() -> Vec<String> {
    fn collect(fields: &[Field], path: &str, keys: &mut Vec<String>) {
        for field in fields {
            let path = format!("{path}{}", field.name);
            match &field.shape {
                Shape::Table(inner) => collect(inner, &format!("{path}."), keys),
                Shape::Either(_, other) if matches!(**other, Shape::Table(_)) => {
                    if let Shape::Table(inner) = &**other {
                        collect(inner, &format!("{path}."), keys);
                    }
                }
                Shape::Boolean
                | Shape::Integer { .. }
                | Shape::IntegerEnum(_)
                | Shape::Text { .. }
                | Shape::List(_)
                | Shape::Either(..) => keys.push(path),
            }
        }
    }
    let mut keys = Vec::new();
    collect(&Document::fields(), "", &mut keys);
    collect(&RouteSelector::fields(), "route.", &mut keys);
    keys.sort();
    keys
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
    let rules: Vec<_> = Rules::fields().iter().map(|field| format!("route.{}", field.name)).collect();
    found.retain(|key| !rules.iter().any(|rule| key == rule || key.starts_with(&format!("{rule}."))));
    found.sort();
    assert_eq!(found, keys());
}

#[test]
fn every_key_is_documented_and_defaulted_or_required() {
    fn check(fields: &[Field], path: &str) {
        for field in fields {
            assert!(field.doc.len() > 10 && !field.doc.starts_with(' '), "{path}{}: {:?}", field.name, field.doc);
            match &field.shape {
                Shape::Table(inner) => check(inner, &format!("{path}{}.", field.name)),
                Shape::Either(..) => assert!(!field.required),
                Shape::Boolean
                | Shape::Integer { .. }
                | Shape::IntegerEnum(_)
                | Shape::Text { .. }
                | Shape::List(_) => {
                    assert!(field.default.is_some() != field.required, "{path}{}", field.name);
                }
            }
        }
    }
    check(&Document::fields(), "");
    check(&RouteSelector::fields(), "route.");
}

#[test]
fn suggests_closest_key_for_typo() {
    let known = ["listen", "retention", "wait_timeout", "url", "x-forwarded"];
    let suggest = |name: &str| closest_match(name, known);
    assert_eq!(suggest("lisen"), Some("listen"));
    assert_eq!(suggest("Listen"), Some("listen"));
    assert_eq!(suggest("retension"), Some("retention"));
    assert_eq!(suggest("wait-timeout"), Some("wait_timeout"));
    assert_eq!(suggest("ulr"), Some("url"));
    assert_eq!(suggest("xforwarded"), Some("x-forwarded"));
    assert_eq!(suggest("retention_time"), Some("retention"));
    for name in ["", "a", "zzz", "completely_different", &"l".repeat(1000)] {
        assert_eq!(suggest(name), None, "{name}");
    }
}

#[test]
fn hint_names_table_of_misplaced_key() {
    let server = Document::fields().remove(0);
    let Shape::Table(fields) = server.shape else { panic!("expected a table") };
    let hint = |name: &str| unknown_key_hint(name, &fields);
    assert_eq!(hint("lisen").unwrap(), "did you mean `listen`?");
    assert_eq!(hint("url").unwrap(), "`url` belongs in `[upstream]` or `[store]`");
    assert_eq!(hint("retension").unwrap(), "did you mean `retention`? It belongs in `[defaults]`");
    assert_eq!(hint("zzzzzz"), None);
    let rules = Rules::fields();
    assert_eq!(unknown_key_hint("name", &rules).unwrap(), "`name` belongs in `[[route]]`");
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
    assert_eq!(server["properties"]["trusted_proxies"]["type"], "array");
    assert_eq!(schema["properties"]["upstream"]["required"], json!(["url"]));
    let defaults = &schema["properties"]["defaults"]["properties"];
    assert_eq!(defaults["mode"]["anyOf"][0]["enum"], json!(["enforce", "shadow", "off"]));
    assert_eq!(defaults["scope"]["default"], json!(["header:Authorization", "header:X-API-Key"]));
    assert_eq!(defaults["mismatch_status"]["anyOf"][0]["enum"], json!([422, 409]));
    assert_eq!(defaults["outcome"]["anyOf"][0]["anyOf"][0]["enum"], json!(["stripe", "success-only"]));
    let route = &schema["properties"]["route"]["items"];
    assert_eq!(route["required"], json!(["name", "path"]));
    assert_eq!(route["properties"]["retention"]["default"], Value::Null);
    assert_eq!(route["properties"]["ignore_case"]["default"], false);
}
