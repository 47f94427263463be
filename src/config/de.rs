//! Deserializes the TOML tree into a [`ConfigFile`], reporting every invalid value.
//!
//! Defaults and inheritance are applied to the tree: the file is merged over the built-in defaults,
//! and each route over `[defaults]`. An inherited value therefore keeps the span where it was
//! written.
//!
//! serde stops at the first error. To find the others, the invalid value is *rejected*: its span is
//! added to `Report::rejected`, and the table is merged and deserialized again without it.
//!
//! For example, `methods = ["post", "put"]` takes four attempts:
//!
//! 1. The first fails at `"post"`, which is reported and rejected.
//! 2. The second sees only `"put"`, which is reported and rejected too.
//! 3. The third succeeds with an empty list, which shows that there are no more errors.
//! 4. The fourth uses the inherited list instead, so that validation does not complain about a list
//!    that the user never wrote.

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
    schema::{SCHEMA, defaults_toml, route_schema},
    value::{NO_SPAN, ValueError},
};

/// The built-in defaults of every section.
static FILE_DEFAULTS: LazyLock<DeTable<'static>> = LazyLock::new(|| defaults(&SCHEMA));

/// The built-in defaults of a `[[route]]`.
static ROUTE_DEFAULTS: LazyLock<DeTable<'static>> = LazyLock::new(|| defaults(route_schema()));

/// Returns a configuration in which every key has its built-in default.
pub(super) fn default_file() -> ConfigFile {
    deserialize_sections(&FILE_DEFAULTS).expect("declared defaults are valid")
}

/// Deserializes a tree that has been checked against the schema. Invalid values are reported and
/// replaced by their default or inherited values. Returns `None` after reporting an error that
/// cannot be skipped in this way.
pub(super) fn deserialize_file(root: &DeValue<'_>, report: &mut Report) -> Option<ConfigFile> {
    let mut sections = root.as_table()?.clone();
    sections.remove("route");
    let Deserialized {
        value: mut file,
        merged,
    } = deserialize_table(&sections, &FILE_DEFAULTS, report, deserialize_sections)?;

    let defaults_section = merged.get("defaults")?.get_ref().as_table()?;
    let mut inherited: DeTable<'_> = ROUTE_DEFAULTS.clone();
    inherited.extend(defaults_section.clone());

    for table in routes(root).filter_map(|route| route.get_ref().as_table()) {
        reject_extension_of_preset(table, &inherited, report);
        let route = deserialize_table(table, &inherited, report, deserialize_route)?;
        file.routes.push(route.value);
    }

    Some(file)
}

/// Deserializes everything but the routes.
fn deserialize_sections(table: &DeTable<'_>) -> Result<ConfigFile, Error> {
    ConfigFile::deserialize(deserializer(table))
}

fn deserialize_route(table: &DeTable<'_>) -> Result<Route, Error> {
    // `#[serde(flatten)]` loses spans, so each part is deserialized from the whole table.
    let selector = RouteSelector::deserialize(deserializer(table))?;
    let rules = Rules::deserialize(deserializer(table))?;
    Ok(Route { selector, rules })
}

/// Rejects the `outcome` of a `route` if it is a table, and the route inherits a preset.
///
/// A *preset* is a named classification of statuses, such as `outcome = "stripe"`. A table in a
/// route overrides single keys and inherits the rest, but a preset has no keys to inherit.
fn reject_extension_of_preset(route: &DeTable<'_>, inherited: &DeTable<'_>, report: &mut Report) {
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
        let hint =
            r#"name it again, as in `outcome = ["webhook", { release_if = ["body=fail"] }]`"#;
        report.reject(outcome.span(), message).hint(hint);
    } else {
        let message = "status lists cannot extend an inherited `outcome` preset";
        let hint = "move the preset from `[defaults]` to the routes that need it";
        report.reject(outcome.span(), message).hint(hint);
    }
}

/// Reports missing required keys. It reads the tree, because a [`ConfigFile`] has `None` both for a
/// missing value and for an invalid one, which already has its own error.
pub(super) fn check_required(root: &DeValue<'_>, report: &mut Report) {
    let upstream = root.get("upstream");
    let url = upstream.and_then(|upstream| upstream.get_ref().get("url"));
    if url.is_none() {
        let span = upstream.map(Spanned::span);
        let hint = "set the address of your API in `[upstream]`, for example \
                    `url = \"http://127.0.0.1:9000\"`";
        report.error(span, "`upstream.url` is missing").hint(hint);
    }

    for route in routes(root) {
        let Some(table) = route.get_ref().as_table() else {
            continue;
        };

        if !table.contains_key("name") {
            let message = "this route has no `name`";
            let hint = "add a name for logs and metrics, for example `name = \"create-payment\"`";
            report.error(Some(route.span()), message).hint(hint);
        }
        if !table.contains_key("path") {
            let message = "this route has no `path`";
            let hint =
                "add a path such as `path = \"/payments\"`, or `\"/{*rest}\"` to match all paths";
            report.error(Some(route.span()), message).hint(hint);
        }
    }
}

/// Returns each `[[route]]`.
fn routes<'r, 'i>(root: &'r DeValue<'i>) -> impl Iterator<Item = &'r Spanned<DeValue<'i>>> {
    let list = root.get("route").and_then(|list| list.get_ref().as_array());
    list.into_iter().flatten()
}

fn deserializer<'i>(table: &DeTable<'i>) -> ValueDeserializer<'i> {
    Spanned::new(NO_SPAN, DeValue::Table(table.clone())).into_deserializer()
}

/// The result of [`deserialize_table`].
struct Deserialized<'i, T> {
    value: T,
    /// The table that `value` was deserialized from, with its default and inherited values.
    merged: DeTable<'i>,
}

/// Merges `table` over `base` and deserializes it, rejecting one invalid value per attempt.
///
/// Returns `None` if an error has no span, or persists after its value was rejected.
fn deserialize_table<'i, T>(
    table: &DeTable<'i>,
    base: &DeTable<'i>,
    report: &mut Report,
    deserialize: fn(&DeTable<'i>) -> Result<T, Error>,
) -> Option<Deserialized<'i, T>> {
    let mut invalid_lists = InvalidLists::KeepOtherElements;
    loop {
        let merged = merge(table, base, invalid_lists, report);
        match deserialize(&merged) {
            Ok(value) => {
                let may_have_partial_lists =
                    invalid_lists == InvalidLists::KeepOtherElements && !report.rejected.is_empty();
                if !may_have_partial_lists {
                    return Some(Deserialized { value, merged });
                }

                // All errors have been found. One more attempt replaces the partial lists.
                invalid_lists = InvalidLists::Replace;
            }
            Err(error) => {
                let error = ValueError::from_serde(&error);
                let span = error.span.clone();
                report.value_error(error);

                // The next attempt can only get further if it leaves out one more value. That needs
                // an error with a span, and a span that has not been rejected before.
                let span = span?;
                let is_newly_rejected = report.rejected.insert(span);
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
    invalid_lists: InvalidLists,
    report: &Report,
) -> DeTable<'i> {
    let mut merged = base.clone();
    for (key, written) in table {
        let name: &str = key.get_ref();
        let inherited = base.get(key).map(Spanned::get_ref);

        let value = if is_usable(name, written, invalid_lists, report) {
            merge_value(name, written.get_ref(), inherited, invalid_lists, report)
        } else if let Some(inherited) = inherited {
            inherited.clone()
        } else {
            continue;
        };

        // Even if the inherited value has replaced an invalid one, the result has the span of the
        // written value. `Report::is_invalid` looks for errors within that span.
        merged.insert(key.clone(), Spanned::new(written.span(), value));
    }
    merged
}

/// Returns whether the `written` value of the key `name` can be used, at least in part.
fn is_usable(
    name: &str,
    written: &Spanned<DeValue<'_>>,
    invalid_lists: InvalidLists,
    report: &Report,
) -> bool {
    if is_rejected(written, report) {
        return false;
    }
    let Some(list) = written.get_ref().as_array() else {
        return true;
    };

    // As a list, `outcome` is a preset followed by a table of conditions. The two are one value, so
    // an error in either makes the whole list unusable.
    if name == "outcome" && contains_rejected(written, report) {
        return false;
    }

    match invalid_lists {
        InvalidLists::KeepOtherElements => true,
        InvalidLists::Replace => !list.iter().any(|element| is_rejected(element, report)),
    }
}

/// Returns the `written` value of the key `name` without its rejected parts. A table also gets the
/// keys of the `inherited` table that it does not set.
fn merge_value<'i>(
    name: &str,
    written: &DeValue<'i>,
    inherited: Option<&DeValue<'i>>,
    invalid_lists: InvalidLists,
    report: &Report,
) -> DeValue<'i> {
    if let DeValue::Array(list) = written {
        let valid_elements = list.iter().filter(|element| !is_rejected(element, report));
        return DeValue::Array(valid_elements.cloned().collect());
    }

    if let DeValue::Table(table) = written
        && let Some(DeValue::Table(inherited)) = inherited
    {
        // The keys of `probe.match` are JSON Pointers that the user chooses, not settings. A route
        // therefore replaces that table as a whole, as it replaces a list.
        let base = if name == "match" {
            &DeTable::new()
        } else {
            inherited
        };
        return DeValue::Table(merge(table, base, invalid_lists, report));
    }

    written.clone()
}

fn is_rejected(value: &Spanned<DeValue<'_>>, report: &Report) -> bool {
    report.rejected.contains(&value.span())
}

/// Returns whether a value at any depth within `value` is rejected.
fn contains_rejected(value: &Spanned<DeValue<'_>>, report: &Report) -> bool {
    let span = value.span();
    report
        .rejected
        .iter()
        .any(|rejected| span.contains(&rejected.start))
}

/// Returns the defaults of `schema`. It leaks their text, so it is only for a `static`.
fn defaults(schema: &serde_json::Value) -> DeTable<'static> {
    let text = defaults_toml(schema).leak();
    let mut table = DeTable::parse(text)
        .expect("the defaults are valid TOML")
        .into_inner();

    // The spans refer to the generated text, and not to the user's file.
    for (_, value) in table.iter_mut() {
        clear_spans(value);
    }
    table
}

/// Sets the span of `value` and of every value within it to [`NO_SPAN`].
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
