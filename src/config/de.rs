//! Deserializes the TOML tree into a [`ConfigFile`], reporting every invalid value.
//!
//! Defaults and inheritance are applied to the tree before serde sees it, so an inherited value
//! keeps the *span* (byte range) at which it was written:
//!
//! 1. All sections but the routes are merged over the built-in defaults, and deserialized.
//! 2. Each `[[route]]` is merged over the resulting `[defaults]`, and deserialized.
//!
//! serde stops at the first error. To find the others, the invalid value is *rejected*: its span is
//! added to `Report::rejected`, and the table is merged and deserialized again without it.

mod built_in;
mod merge;

use serde::{Deserialize, de::IntoDeserializer};
use toml::{
    Spanned,
    de::{DeTable, DeValue, Error, ValueDeserializer},
};

use self::{
    built_in::{FILE_DEFAULTS, ROUTE_DEFAULTS},
    merge::{Merger, PartialLists},
};
use super::{
    file::ConfigFile,
    report::Report,
    route_section::{Route, RouteSelector, Rules},
    value::{NO_SPAN, ValueError},
};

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
    let sections = deserialize_table(&sections, &FILE_DEFAULTS, deserialize_sections, report)?;
    let mut file = sections.value;

    // A route inherits `[defaults]`, and the built-in defaults of the keys that only routes have.
    let defaults_section = sections.merged.get("defaults")?.get_ref().as_table()?;
    let mut inherited: DeTable<'_> = ROUTE_DEFAULTS.clone();
    inherited.extend(defaults_section.clone());

    for table in routes(root).filter_map(|route| route.get_ref().as_table()) {
        reject_extension_of_preset(table, &inherited, report);
        let route = deserialize_table(table, &inherited, deserialize_route, report)?;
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
        let hint = r#"name it again, as in `outcome = ["webhook", { release_if = ["body!=ok"] }]`"#;
        report.reject(outcome.span(), message).hint(hint);
    } else {
        let message = "status lists cannot extend an inherited `outcome` preset";
        let hint = "move the preset from `[defaults]` to the routes that need it";
        report.reject(outcome.span(), message).hint(hint);
    }
}

/// Returns each `[[route]]`.
pub(super) fn routes<'r, 'i>(
    root: &'r DeValue<'i>,
) -> impl Iterator<Item = &'r Spanned<DeValue<'i>>> {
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

/// Merges `table` over `base` and deserializes it. Invalid values are reported and replaced by
/// those of `base`.
fn deserialize_table<'i, T>(
    table: &DeTable<'i>,
    base: &DeTable<'i>,
    deserialize: fn(&DeTable<'i>) -> Result<T, Error>,
    report: &mut Report,
) -> Option<Deserialized<'i, T>> {
    // The first pass finds the errors, including each invalid element of a list.
    let first_pass = reject_until_valid(table, base, PartialLists::Keep, deserialize, report)?;
    if report.rejected.is_empty() {
        return Some(first_pass);
    }

    // The first pass keeps what is left of a list after its invalid elements are removed. If all
    // are invalid, that is `[]`, which the user never wrote and validation would complain about.
    // A second pass therefore takes any list with an invalid element from `base` instead.
    reject_until_valid(table, base, PartialLists::Inherit, deserialize, report)
}

/// Merges `table` over `base` and deserializes it, until that succeeds. Each failed attempt reports
/// and rejects one value.
///
/// Returns `None` if the next attempt would fail in the same way, because the error has no span or
/// its value is already rejected.
fn reject_until_valid<'i, T>(
    table: &DeTable<'i>,
    base: &DeTable<'i>,
    partial_lists: PartialLists,
    deserialize: fn(&DeTable<'i>) -> Result<T, Error>,
    report: &mut Report,
) -> Option<Deserialized<'i, T>> {
    loop {
        let merger = Merger {
            rejected: &report.rejected,
            partial_lists,
        };
        let merged = merger.merge(table, base);
        let error = match deserialize(&merged) {
            Ok(value) => return Some(Deserialized { value, merged }),
            Err(error) => ValueError::from_serde(&error),
        };

        let span = error.span.clone();
        report.value_error(error);

        let span = span?;
        let is_newly_rejected = report.rejected.insert(span);
        if !is_newly_rejected {
            return None;
        }
    }
}
