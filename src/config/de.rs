//! Applies defaults and inheritance to the TOML tree, and deserializes it into a [`ConfigFile`].
//!
//! The tables are merged before serde sees them, so that an inherited value keeps its span.

use std::sync::LazyLock;

use serde::de::{DeserializeOwned, IntoDeserializer};
use serde_json::{Value, json};
use toml::{
    Spanned,
    de::{DeTable, DeValue, Error},
};

use super::{
    file::{ConfigFile, Route, Rules},
    schema::{SCHEMA, defaults_schema, defaults_toml, route_schema, with_type},
    sink::Sink,
    value::NO_SPAN,
};

/// Returns a configuration in which every key has its built-in default.
pub(super) fn default_file() -> ConfigFile {
    deserialize(FILE_DEFAULTS.clone()).expect("declared defaults are valid")
}

/// Deserializes a tree whose invalid values are rejected in `sink`. They are replaced by their
/// default or inherited values.
///
/// # Errors
/// Fails only if the schema accepts a value that its type does not. The message may quote a secret.
pub(super) fn deserialize_file(root: &DeValue<'_>, sink: &mut Sink) -> Result<ConfigFile, Error> {
    let mut sections = root.as_table().cloned().unwrap_or_default();
    sections.remove("route");
    let sections = merge(&sections, &FILE_DEFAULTS, &SCHEMA, sink);
    let mut file: ConfigFile = deserialize(sections.clone())?;
    let defaults = root.get("defaults").map(|table| sink.unexpanded(table));
    file.defaults.written = defaults.unwrap_or(json!({})).to_string().into();

    // A route inherits `[defaults]`, and the built-in defaults of the keys that only routes have.
    let mut inherited: DeTable<'_> = ROUTE_DEFAULTS.clone();
    if let Some(DeValue::Table(defaults)) = sections.get("defaults").map(Spanned::get_ref) {
        inherited.extend(defaults.clone());
    }

    file.routes.reserve_exact(routes(root).count());
    let rule_keys = &defaults_schema()["properties"];
    for route in routes(root) {
        let Some(table) = route.get_ref().as_table() else {
            continue;
        };
        reject_extension_of_preset(table, &inherited, sink);

        // `#[serde(flatten)]` loses spans, so each part is deserialized by itself.
        let (rules, selector) = merge(table, &inherited, route_schema(), sink)
            .into_iter()
            .partition(|(key, _)| rule_keys.get(&**key.get_ref()).is_some());
        file.routes.push(Route {
            selector: deserialize(selector)?,
            rules: Rules {
                written: sink.unexpanded(route).to_string().into(),
                ..deserialize(rules)?
            },
        });
    }

    Ok(file)
}

fn deserialize<T: DeserializeOwned>(table: DeTable<'_>) -> Result<T, Error> {
    T::deserialize(Spanned::new(NO_SPAN, DeValue::Table(table)).into_deserializer())
}

/// Returns `base`, overridden by the values of `table` that are not rejected.
///
/// Nested tables are merged key by key, unless the user chooses their keys, as in `probe.match`. A
/// list with a rejected element is dropped as a whole, because validation would otherwise complain
/// about a list that the user never wrote.
fn merge<'i>(table: &DeTable<'i>, base: &DeTable<'i>, schema: &Value, sink: &Sink) -> DeTable<'i> {
    let mut merged = base.clone();
    for (key, written) in table {
        let inherited = base.get(key).map(Spanned::get_ref);

        let value = if let DeValue::Table(nested) = written.get_ref()
            && !sink.rejected.contains(&written.span())
        {
            let forms = &schema["properties"][&**key.get_ref()];
            let schema = with_type(forms, "object").unwrap_or(forms);
            let base = inherited
                .and_then(DeValue::as_table)
                .filter(|_| schema.get("additionalProperties").is_none());
            DeValue::Table(merge(nested, base.unwrap_or(&DeTable::new()), schema, sink))
        } else if !sink.has_rejected_part(written) {
            written.get_ref().clone()
        } else if let Some(inherited) = inherited {
            inherited.clone()
        } else {
            continue;
        };

        // An inherited value that replaces a rejected one gets its span, so that
        // `Sink::is_invalid` can tell that the user did not write it.
        merged.insert(key.clone(), Spanned::new(written.span(), value));
    }
    merged
}

/// Rejects the `outcome` of a `route` if it is a table, and the route inherits a preset.
/// A table overrides single keys, but a preset has none.
fn reject_extension_of_preset(route: &DeTable<'_>, inherited: &DeTable<'_>, sink: &mut Sink) {
    let Some(outcome) = route.get("outcome") else {
        return;
    };
    let inherits_preset = inherited
        .get("outcome")
        .is_some_and(|inherited_outcome| !inherited_outcome.get_ref().is_table());
    let extends_preset = inherits_preset && outcome.get_ref().is_table();
    if !extends_preset {
        return;
    }

    let has_conditions = ["release_if", "unknown_if"]
        .iter()
        .any(|key| outcome.get_ref().get(*key).is_some());
    if has_conditions {
        let message = "conditions cannot extend an inherited `outcome` preset";
        let hint = r#"name it again, as in `outcome = ["webhook", { release_if = ["body!=ok"] }]`"#;
        sink.reject(outcome.span(), message).hint(hint);
    } else {
        let message = "status lists cannot extend an inherited `outcome` preset";
        let hint = "move the preset from `[defaults]` to the routes that need it";
        sink.reject(outcome.span(), message).hint(hint);
    }
}

pub(super) fn routes<'r, 'i>(
    root: &'r DeValue<'i>,
) -> impl Iterator<Item = &'r Spanned<DeValue<'i>>> {
    let list = root.get("route").and_then(|list| list.get_ref().as_array());
    list.into_iter().flatten()
}

static FILE_DEFAULTS: LazyLock<DeTable<'static>> = LazyLock::new(|| defaults(&SCHEMA));

static ROUTE_DEFAULTS: LazyLock<DeTable<'static>> = LazyLock::new(|| defaults(route_schema()));

/// Returns the defaults of `schema`. It leaks their text, so it is only for a `static`.
fn defaults(schema: &Value) -> DeTable<'static> {
    let text = defaults_toml(schema).leak();
    let mut table = DeTable::parse(text)
        .expect("the defaults are valid TOML")
        .into_inner();

    // A span is a position that error messages point to in the user's file. These spans refer to
    // the generated text instead, so they are cleared.
    for (_, value) in table.iter_mut() {
        clear_spans(value);
    }
    table
}

fn clear_spans(value: &mut Spanned<DeValue<'_>>) {
    *value = Spanned::new(NO_SPAN, value.get_ref().clone());

    if let DeValue::Table(table) = value.get_mut() {
        for (_, member) in table.iter_mut() {
            clear_spans(member);
        }
    } else if let DeValue::Array(list) = value.get_mut() {
        for element in list.iter_mut() {
            clear_spans(element);
        }
    }
}
