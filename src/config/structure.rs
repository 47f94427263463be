//! Checks the TOML tree against the JSON Schema, and parses each value.
//!
//! serde would find the same errors, but it stops at the first. Its messages can also quote
//! secrets, and do not say where a misplaced key belongs.

use oncegate_core::idempotency::policy::Preset;
use serde_json::Value;
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{
    de::routes,
    file::outcome::COMBINATION_HINT,
    schema::{DeclaredKey, SCHEMA, all_keys, is_integer_or_boolean, keys, with_type},
    sink::Sink,
    suggest::{closest_match, quoted_list},
    value::parser,
};

/// The most keys that a hint lists. A longer list would not be readable.
const MAX_KEYS_IN_HINT: usize = 8;

/// Reports and [rejects](Sink::reject) unknown keys and invalid values.
pub(super) fn check(root: &Spanned<DeValue<'_>>, sink: &mut Sink) {
    check_value(root, &SCHEMA, "", sink);
}

/// Checks `value` and everything within it. `path` is its dotted name, or empty for the root.
fn check_value(value: &Spanned<DeValue<'_>>, schema: &Value, path: &str, sink: &mut Sink) {
    // A `${…}` reference is a string even if it stands for an integer or boolean, so its type is
    // not checked. References have been expanded by now, so they are recognized by their span: it
    // is in `expanded`, or in `rejected` if the expansion failed.
    let span = value.span();
    let is_reference = sink.expanded.contains_key(&span) || sink.rejected.contains(&span);
    if is_reference && is_integer_or_boolean(schema) {
        parse_value(value, schema, sink);
        return;
    }

    let json_type = match value.get_ref().type_str() {
        "table" => "object",
        same_in_json => same_in_json,
    };
    let Some(form) = with_type(schema, json_type) else {
        reject_wrong_type(value, schema, path, sink);
        return;
    };

    if let Some(list) = value.get_ref().as_array() {
        for element in list {
            check_value(element, &form["items"], path, sink);
        }
    } else if let Some(table) = value.get_ref().as_table() {
        check_table(table, form, path, sink);
    }

    // A setting with several forms has either one parser for all, or one for each.
    let parsed_as = if parser(form).is_some() { form } else { schema };
    parse_value(value, parsed_as, sink);
}

fn parse_value(value: &Spanned<DeValue<'_>>, schema: &Value, sink: &mut Sink) {
    if let Some(parser) = parser(schema)
        && !sink.has_rejected_part(value)
        && let Some(error) = parser(value)
    {
        sink.reject_value(value.span(), error);
    }
}

fn reject_wrong_type(value: &Spanned<DeValue<'_>>, schema: &Value, path: &str, sink: &mut Sink) {
    let expects_tables = schema["items"]["type"] == "object";
    if expects_tables && value.get_ref().is_table() {
        let message = format!("`{path}` must be an array of tables");
        let hint = format!("use double brackets: `[[{path}]]`");
        sink.reject(value.span(), message).hint(hint);
        return;
    }

    let expected = schema["title"].as_str().unwrap_or("a table");
    let found = value.get_ref().type_str();
    sink.reject(value.span(), format!("expected {expected}, found {found}"));
}

fn check_table(table: &DeTable<'_>, schema: &Value, path: &str, sink: &mut Sink) {
    // In a table such as `probe.match`, the user chooses the keys. Only such a table has
    // `additionalProperties`, which is the schema of all its values.
    let any_key_schema = schema.get("additionalProperties");

    for (key, value) in table {
        let name: &str = key.get_ref();

        let Some(key_schema) = schema["properties"].get(name).or(any_key_schema) else {
            let message = if path.is_empty() {
                format!("unknown key `{name}`")
            } else {
                format!("unknown key `{name}` in `{path}`")
            };
            let diagnostic = sink.error(Some(key.span()), message);
            diagnostic.hint = unknown_key_hint(name, schema);
            sink.rejected.insert(value.span());
            continue;
        };

        let key_path = if path.is_empty() {
            name.to_owned()
        } else {
            format!("{path}.{name}")
        };
        check_value(value, key_schema, &key_path, sink);
    }
}

/// Suggests a fix for the unknown key `name` in a table with the given schema.
fn unknown_key_hint(name: &str, table: &Value) -> Option<String> {
    let valid_names: Vec<_> = keys(table).map(|(valid_name, _)| valid_name).collect();

    // The schema does not name its table, so the table is recognized by one of its keys. A preset,
    // such as `webhook`, is a value of `outcome` and cannot be a key within it.
    let is_outcome_table = valid_names.contains(&"release_if");
    let names_preset = name == "preset" || name.parse::<Preset>().is_ok();
    if is_outcome_table && names_preset {
        return Some(COMBINATION_HINT.to_owned());
    }

    // The key was written next to `outcome` instead of inside it. `misplaced_key_hint` would
    // suggest `[defaults.outcome]`, but a route that sets a preset inherits nothing from there.
    let is_beside_outcome = valid_names.contains(&"outcome");
    if is_beside_outcome && matches!(name, "release_if" | "unknown_if") {
        return Some(format!("`{name}` belongs in `outcome`; {COMBINATION_HINT}"));
    }

    if let Some(suggestion) = closest_match(name, valid_names.iter().copied()) {
        return Some(format!("did you mean `{suggestion}`?"));
    }
    if let Some(hint) = misplaced_key_hint(name) {
        return Some(hint);
    }
    if valid_names.len() <= MAX_KEYS_IN_HINT {
        return Some(format!("valid keys are {}", quoted_list(&valid_names)));
    }
    None
}

/// Says which other tables have the key `name`, or a key with a similar name.
fn misplaced_key_hint(name: &str) -> Option<String> {
    let declared_keys = all_keys();

    if declared_keys.iter().any(|key| key.name == name) {
        let tables = tables_with(name, &declared_keys);
        return Some(format!("`{name}` belongs in {tables}"));
    }

    let suggestion = closest_match(name, declared_keys.iter().map(|key| key.name))?;
    let tables = tables_with(suggestion, &declared_keys);
    Some(format!(
        "did you mean `{suggestion}`? It belongs in {tables}"
    ))
}

fn tables_with(name: &str, declared_keys: &[DeclaredKey]) -> String {
    let headers: Vec<_> = declared_keys
        .iter()
        .filter(|key| key.name == name)
        .map(|key| format!("`{}`", key.table))
        .collect();
    headers.join(" or ")
}

/// Reports a missing `upstream.url`, and each route without a `name` or `path`. This reads the
/// tree, because after deserialization an invalid value, which has its own error, is `None` too.
pub(super) fn check_required(root: &DeValue<'_>, sink: &mut Sink) {
    let upstream = root.get("upstream");
    let url = upstream.and_then(|upstream| upstream.get_ref().get("url"));
    if url.is_none() {
        let span = upstream.map(Spanned::span);
        let hint = "set the address of your API in `[upstream]`, for example \
                    `url = \"http://127.0.0.1:9000\"`";
        sink.error(span, "`upstream.url` is missing").hint(hint);
    }

    for route in routes(root) {
        let Some(table) = route.get_ref().as_table() else {
            continue;
        };

        if !table.contains_key("name") {
            let message = "this route has no `name`";
            let hint = "add a name for logs and metrics, for example `name = \"create-payment\"`";
            sink.error(Some(route.span()), message).hint(hint);
        }
        if !table.contains_key("path") {
            let message = "this route has no `path`";
            let hint =
                "add a path such as `path = \"/payments\"`, or `\"/{*rest}\"` to match all paths";
            sink.error(Some(route.span()), message).hint(hint);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::schema::defaults_schema;

    #[test]
    fn hint_names_table_of_misplaced_key() {
        let hint_in_server = |name: &str| unknown_key_hint(name, &SCHEMA["properties"]["server"]);
        assert_eq!(hint_in_server("lisen").unwrap(), "did you mean `listen`?");
        assert_eq!(
            hint_in_server("url").unwrap(),
            "`url` belongs in `[upstream]` or `[store]`"
        );
        assert_eq!(
            hint_in_server("retension").unwrap(),
            "did you mean `retention`? It belongs in `[defaults]`"
        );
        assert_eq!(hint_in_server("zzzzzz"), None);

        let hint_in_defaults = unknown_key_hint("name", defaults_schema());
        assert_eq!(hint_in_defaults.unwrap(), "`name` belongs in `[[route]]`");
    }
}
