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
    expansions,
    file::outcome::COMBINATION_HINT,
    schema::{SCHEMA, all_keys, is_integer_or_boolean, keys, nested_keys, route_schema, with_type},
    sink::Sink,
    suggest::{closest_match, quoted_list},
    types::json_table,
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

    if json_table::is_schema(form) {
        json_table::check(value, path, sink);

        let text = sink.unexpanded(value).to_string();
        sink.templates
            .extend(text.contains("${").then_some((span, text)));
    } else if let Some(list) = value.get_ref().as_array() {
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
    let Some(parser) = parser(schema).filter(|_| !sink.has_rejected_part(value)) else {
        return;
    };
    let Some(mut invalid) = parser(value) else {
        return;
    };

    // An error that the text has without its references too quotes nothing from them.
    if let Some(string) = sink.interpolated.get(&value.span())
        && let literal = string.without_references()
        && !literal.is_empty()
        && let Some(own) = parser(&Spanned::new(value.span(), DeValue::String(literal.into())))
        && own.error == invalid.error
    {
        invalid.redacted = None;
    }
    sink.reject_value(value.span(), invalid);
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
            diagnostic.hint = unknown_key_hint(name, schema, path);
            sink.rejected.insert(value.span());
            continue;
        };

        let key_path = if path.is_empty() {
            name.to_owned()
        } else {
            format!("{path}.{name}")
        };
        let (strings, found) = (&sink.interpolated, &mut sink.expansions);
        expansions::collect(value, key_schema, &key_path, strings, found);
        check_value(value, key_schema, &key_path, sink);
    }
}

/// Suggests a fix for the unknown key `name` in the table with the given schema and dotted `path`.
fn unknown_key_hint(name: &str, table: &Value, path: &str) -> Option<String> {
    let valid_names: Vec<_> = keys(table).map(|(valid_name, _)| valid_name).collect();

    // A preset, such as `webhook`, is a value of `outcome` and cannot be a key within it.
    let is_outcome_table = path.ends_with(".outcome");
    let names_preset = name == "preset" || name.parse::<Preset>().is_ok();
    if is_outcome_table && names_preset {
        return Some(COMBINATION_HINT.to_owned());
    }

    if matches!(path, "defaults" | "route")
        && let Some(hint) = rule_hint(name, table)
    {
        return Some(hint);
    }
    if path.is_empty() && keys(&route_schema()["properties"][name]).next().is_some() {
        return Some(format!(
            "write `[route.{name}]` for the route above it, or `[defaults.{name}]` for all routes"
        ));
    }
    if let Some(hint) = wrong_guess_hint(name, path) {
        return Some(hint.to_owned());
    }
    if let Some(suggestion) = closest_match(name, valid_names.iter().copied()) {
        return Some(format!("did you mean `{suggestion}`?"));
    }
    if let Some(hint) = misplaced_key_hint(name, path) {
        return Some(hint);
    }
    if valid_names.len() <= MAX_KEYS_IN_HINT {
        return Some(format!("valid keys are {}", quoted_list(&valid_names)));
    }
    None
}

/// Names the setting for a table or key that other programs have. `path` is the table in which
/// `name` was written.
fn wrong_guess_hint(name: &str, path: &str) -> Option<&'static str> {
    let hint = match (path, name) {
        ("" | "store", "redis" | "redis_url" | "valkey") => {
            r#"set `url = "redis://HOST:6379/0"` in `[store]`"#
        }
        ("" | "store", "postgres" | "postgresql" | "database" | "database_url" | "db") => {
            r#"set `url = "postgres://USER@HOST/DB"` in `[store]`"#
        }
        ("", "storage" | "cache" | "sqlite") | ("store", "type" | "backend" | "host" | "port") => {
            "`url` in `[store]` names the store, as in `redis://HOST:6379/0`, \
             `postgres://USER@HOST/DB` or `file:PATH`"
        }
        ("", "api" | "backend" | "target" | "origin") | ("upstream", "address" | "port") => {
            r#"set `url = "http://HOST:PORT"` in `[upstream]`"#
        }
        ("" | "server", "port" | "bind" | "address") | ("server", "host") => {
            r#"set `listen = "HOST:PORT"` in `[server]`"#
        }
        ("", "metrics") | ("admin", "port" | "bind" | "address" | "host") => {
            r#"set `listen = "HOST:PORT"` in `[admin]`, which also serves the metrics"#
        }
        ("", "logging") => "did you mean `log`?",
        _ => return None,
    };
    Some(hint)
}

/// Suggests a fix for a key that is not misspelled, but unknown in `[defaults]` or a route. `rules`
/// is the schema of that table.
fn rule_hint(name: &str, rules: &Value) -> Option<String> {
    match name {
        "ttl" | "expiry" | "expiration" => Some("did you mean `retention`?".to_owned()),
        "upstream" => {
            let hint = "a deployment has one API, which all routes share; run another oncegate \
                        for another API";
            Some(hint.to_owned())
        }
        "store" => {
            let hint = "a deployment has one store, which all routes share; `outcome.store` lists \
                        the statuses to store";
            Some(hint.to_owned())
        }
        // `outcome` may be a preset, and TOML then rejects `outcome.release_if`.
        "release_if" | "unknown_if" => {
            Some(format!("`{name}` belongs in `outcome`; {COMBINATION_HINT}"))
        }
        // In `[defaults]`, `path` more likely belongs to a route than to `probe`.
        _ if route_schema()["properties"].get(name).is_some() => None,
        _ => {
            let suffix = format!(".{name}");
            let nested: Vec<_> = nested_keys(rules)
                .into_iter()
                .filter(|(dotted_name, _)| dotted_name.ends_with(&suffix))
                .map(|(dotted_name, _)| format!("`{dotted_name}`"))
                .collect();
            (!nested.is_empty()).then(|| format!("did you mean {}?", nested.join(" or ")))
        }
    }
}

/// Says which other tables have exactly the key `name`, which was written in the table `path`.
///
/// A key of a route is sent only to that route's tables. Anywhere else it would apply to all
/// routes, and the file would be valid, so nothing would point out the difference.
fn misplaced_key_hint(name: &str, path: &str) -> Option<String> {
    let is_in_route = |path: &str| path.trim_start_matches('[').starts_with("route");

    let tables: Vec<_> = all_keys()
        .into_iter()
        .filter(|key| key.name == name && (is_in_route(&key.table) || !is_in_route(path)))
        .map(|key| format!("`{}`", key.table))
        .collect();
    (!tables.is_empty()).then(|| format!("`{name}` belongs in {}", tables.join(" or ")))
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

    /// Returns the hint for the key `name` in the table `path`, or an empty string.
    fn hint(path: &str, name: &str) -> String {
        let mut table = &*SCHEMA;
        for segment in path.split('.') {
            table = match segment {
                "route" => route_schema(),
                _ => with_type(&table["properties"][segment], "object").unwrap(),
            };
        }
        unknown_key_hint(name, table, path).unwrap_or_default()
    }

    #[test]
    fn hint_names_table_of_misplaced_key() {
        for (path, name, tables) in [
            ("server", "url", "`[upstream]` or `[store]`"),
            ("store", "retention", "`[defaults]` or `[[route]]`"),
            ("defaults", "name", "`[[route]]`"),
            ("route.key", "retention", "`[[route]]`"),
            ("route.replay", "required", "`[route.key]`"),
        ] {
            assert_eq!(hint(path, name), format!("`{name}` belongs in {tables}"));
        }
    }

    #[test]
    fn suggestion_is_a_key_of_the_same_table() {
        for (path, name, key) in [
            ("server", "lisen", "listen"),
            ("route", "required", "key.required"),
            ("defaults", "required", "key.required"),
            ("route", "release", "outcome.release"),
            ("route", "ttl", "retention"),
        ] {
            assert_eq!(hint(path, name), format!("did you mean `{key}`?"));
        }

        for (path, name) in [
            ("server", "retension"),
            ("store", "ttl"),
            ("route", "lisen"),
        ] {
            assert_eq!(hint(path, name), "", "{name}");
        }
    }

    #[test]
    fn table_of_a_route_at_the_top_level_is_first_sent_to_its_route() {
        let hint = unknown_key_hint("key", &SCHEMA, "").unwrap();
        assert!(hint.starts_with("write `[route.key]`"), "{hint}");
    }

    #[test]
    fn route_cannot_have_its_own_upstream_or_store() {
        assert!(hint("route", "upstream").starts_with("a deployment has one API"));
        assert!(hint("route", "store").starts_with("a deployment has one store"));
    }

    #[test]
    fn no_hint_moves_a_key_out_of_its_route() {
        let mut paths = vec!["route".to_owned()];
        for (name, schema) in nested_keys(route_schema()) {
            if keys(schema).next().is_some() {
                paths.push(format!("route.{name}"));
            }
        }

        let declared = all_keys();
        for path in paths {
            for key in &declared {
                let hint = hint(&path, key.name);

                let rest = hint.replace("`[[route]]`", "").replace("`[route.", "");
                assert!(!rest.contains("`["), "{path}.{}: {hint}", key.name);
            }
        }
    }
}
