//! Deserializes the TOML tree into a [`ConfigFile`], reporting every invalid value.
//!
//! Defaults and inheritance are applied to the tree: the file is merged over the built-in defaults,
//! and each route over `[defaults]`. An inherited value therefore keeps the span where it was
//! written.
//!
//! serde stops at the first error. To find the others, the invalid value is *rejected*: its span is
//! added to `Report::rejected`, and the table is merged and deserialized again without it.

use std::sync::LazyLock;

use serde::{Deserialize, de::IntoDeserializer};
use toml::{
    Spanned,
    de::{DeTable, DeValue, Error, ValueDeserializer},
};

use super::{
    file::ConfigFile,
    report::Report,
    route_section::{Route, RouteSelector, Rules},
    schema::{SCHEMA, defaults_toml},
    value::{NO_SPAN, ValueError},
};

static FILE_DEFAULTS: LazyLock<DeTable<'static>> = LazyLock::new(|| defaults(&SCHEMA));
static ROUTE_DEFAULTS: LazyLock<DeTable<'static>> =
    LazyLock::new(|| defaults(&SCHEMA["properties"]["route"]["items"]));

/// Returns a configuration in which every key has its built-in default.
pub(super) fn default_file() -> ConfigFile {
    ConfigFile::deserialize(deserializer(&FILE_DEFAULTS)).expect("declared defaults are valid")
}

/// Deserializes a tree that has been checked against the schema. Invalid values are reported and
/// replaced by their default or inherited values. Returns `None` after reporting an error that
/// cannot be skipped in this way.
pub(super) fn deserialize_file(root: &DeValue<'_>, report: &mut Report) -> Option<ConfigFile> {
    let mut sections = root.as_table()?.clone();
    sections.remove("route");
    let (mut file, merged) = deserialize_table(&sections, &FILE_DEFAULTS, report, |table| {
        ConfigFile::deserialize(deserializer(table))
    })?;

    let mut inherited: DeTable<'_> = ROUTE_DEFAULTS.clone();
    inherited.extend(merged.get("defaults")?.get_ref().as_table()?.clone());
    let inherits_preset = inherited
        .get("outcome")
        .is_some_and(|outcome| !outcome.get_ref().is_table());
    for table in routes(root).filter_map(|route| route.get_ref().as_table()) {
        if inherits_preset
            && let Some(lists) = table
                .get("outcome")
                .filter(|outcome| outcome.get_ref().is_table())
        {
            reject_extension_of_preset(lists, report);
        }
        // `#[serde(flatten)]` loses spans, so each part is deserialized from the whole table.
        let (route, _) = deserialize_table(table, &inherited, report, |table| {
            let selector = RouteSelector::deserialize(deserializer(table))?;
            Ok(Route {
                selector,
                rules: Rules::deserialize(deserializer(table))?,
            })
        })?;
        file.routes.push(route);
    }
    Some(file)
}

/// Reports the `outcome` table of a route that inherits a preset.
fn reject_extension_of_preset(outcome: &Spanned<DeValue<'_>>, report: &mut Report) {
    let has_conditions = ["release_if", "unknown_if"]
        .iter()
        .any(|key| outcome.get_ref().get(*key).is_some());

    if has_conditions {
        let message = "conditions cannot extend an inherited `outcome` preset";
        let hint =
            r#"name it again, as in `outcome = ["webhook", { release_if = ["body=fail"] }]`"#;
        report.reject(outcome.span(), message).hint(hint);
    } else {
        let message = "status lists cannot extend an inherited `outcome` preset";
        let hint = "move the preset from `[defaults]` to the routes that need it";
        report.reject(outcome.span(), message).hint(hint);
    }
}

/// Reports missing required keys. Uses the tree, because in a [`ConfigFile`] an invalid value is
/// `None` too.
pub(super) fn check_required(root: &DeValue<'_>, report: &mut Report) {
    let upstream = root.get("upstream");
    if upstream
        .and_then(|upstream| upstream.get_ref().get("url"))
        .is_none()
    {
        let hint = "set the address of your API in `[upstream]`, for example `url = \
             \"http://127.0.0.1:9000\"`";
        report
            .error(upstream.map(Spanned::span), "`upstream.url` is missing")
            .hint(hint);
    }
    for route in routes(root) {
        for (key, hint) in [
            (
                "name",
                "add a name for logs and metrics, for example `name = \"create-payment\"`",
            ),
            (
                "path",
                "add a path such as `path = \"/payments\"`, or `\"/{*rest}\"` to match all paths",
            ),
        ] {
            if route
                .get_ref()
                .as_table()
                .is_some_and(|table| !table.contains_key(key))
            {
                report
                    .error(Some(route.span()), format!("this route has no `{key}`"))
                    .hint(hint);
            }
        }
    }
}

fn routes<'r, 'i>(root: &'r DeValue<'i>) -> impl Iterator<Item = &'r Spanned<DeValue<'i>>> {
    root.get("route")
        .and_then(|routes| routes.get_ref().as_array())
        .into_iter()
        .flatten()
}

fn deserializer<'i>(table: &DeTable<'i>) -> ValueDeserializer<'i> {
    Spanned::new(NO_SPAN, DeValue::Table(table.clone())).into_deserializer()
}

/// Merges `table` over `base` and deserializes it, rejecting one invalid value per attempt. Also
/// returns the merged table. Returns `None` if an error has no span or persists after its value was
/// rejected.
fn deserialize_table<'i, T>(
    table: &DeTable<'i>,
    base: &DeTable<'i>,
    report: &mut Report,
    deserialize: fn(&DeTable<'i>) -> Result<T, Error>,
) -> Option<(T, DeTable<'i>)> {
    let mut lists = InvalidLists::KeepOtherElements;
    loop {
        let merged = merge(table, base, lists, report);
        match deserialize(&merged) {
            Ok(value) if report.rejected.is_empty() || lists == InvalidLists::Replace => {
                return Some((value, merged));
            }
            // All errors have been found. Repeat once more, so that the result has no partial
            // lists.
            Ok(_) => lists = InvalidLists::Replace,
            Err(error) => {
                let error = ValueError::from_serde(&error);
                let span = error.span.clone();
                report.value_error(error);
                let is_newly_rejected = report.rejected.insert(span?);
                if !is_newly_rejected {
                    return None;
                }
            }
        }
    }
}

/// How [`merge`] treats a list with a rejected element.
#[derive(Clone, Copy, PartialEq)]
enum InvalidLists {
    /// Omit only that element, so that errors in the others are found.
    KeepOtherElements,
    /// Treat the list as rejected. Validating a partial list could cause misleading errors.
    Replace,
}

/// Returns `base` overridden by the values of `table` that are not rejected. Nested tables are
/// merged key by key.
fn merge<'i>(
    table: &DeTable<'i>,
    base: &DeTable<'i>,
    lists: InvalidLists,
    report: &Report,
) -> DeTable<'i> {
    let is_rejected = |value: &Spanned<DeValue<'_>>| report.rejected.contains(&value.span());
    let contains_rejected = |value: &Spanned<DeValue<'_>>| {
        let mut rejected = report.rejected.iter();
        rejected.any(|span| value.span().contains(&span.start))
    };

    let mut merged = base.clone();
    for (key, written) in table {
        let value = match (written.get_ref(), base.get(key).map(Spanned::get_ref)) {
            (_, base) if is_rejected(written) => base.cloned(),
            // A preset and its conditions are one value, so neither is used without the other.
            (DeValue::Array(_), base)
                if key.get_ref() == "outcome" && contains_rejected(written) =>
            {
                base.cloned()
            }
            (DeValue::Array(list), base)
                if lists == InvalidLists::Replace && list.iter().any(is_rejected) =>
            {
                base.cloned()
            }
            (DeValue::Array(list), _) => Some(DeValue::Array(
                list.iter()
                    .filter(|element| !is_rejected(element))
                    .cloned()
                    .collect(),
            )),
            (DeValue::Table(table), Some(DeValue::Table(base))) => {
                // The keys of `probe.match` are data, so a route replaces that table like a list.
                let base = if key.get_ref() == "match" {
                    &DeTable::new()
                } else {
                    base
                };
                Some(DeValue::Table(merge(table, base, lists, report)))
            }
            (value, _) => Some(value.clone()),
        };
        if let Some(value) = value {
            // A replaced value keeps its own span, so that `Report::is_invalid` finds the error.
            merged.insert(key.clone(), Spanned::new(written.span(), value));
        }
    }
    merged
}

/// Returns the defaults of `schema`, for a `static`. The spans are cleared, because they are not in
/// the user's file.
fn defaults(schema: &serde_json::Value) -> DeTable<'static> {
    fn clear_span(value: &mut Spanned<DeValue<'_>>) {
        *value = Spanned::new(NO_SPAN, value.get_ref().clone());
        if let DeValue::Table(table) = value.get_mut() {
            table.iter_mut().for_each(|(_, value)| clear_span(value));
        } else if let DeValue::Array(list) = value.get_mut() {
            list.iter_mut().for_each(clear_span);
        }
    }
    let mut table = DeTable::parse(defaults_toml(schema).leak())
        .expect("the defaults are valid TOML")
        .into_inner();
    table.iter_mut().for_each(|(_, value)| clear_span(value));
    table
}
