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

use std::{collections::HashSet, sync::LazyLock};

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
    value::{NO_SPAN, Span, ValueError},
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

    // Its result may hold a list that the user never wrote: `methods = ["post", "put"]` has become
    // `[]`. Validation would complain about that list, so a second pass inherits it instead.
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

        let is_newly_rejected = report.rejected.insert(span?);
        if !is_newly_rejected {
            return None;
        }
    }
}

/// The one list that an error in any part makes unusable. The elements of
/// `outcome = ["webhook", { release_if = […] }]` together form a single value.
const INDIVISIBLE_LIST: &str = "outcome";

/// The one table that replaces the inherited table as a whole. The keys of `probe.match` are not
/// settings, but JSON Pointers that the user chooses.
const REPLACING_TABLE: &str = "match";

/// What becomes of a list in which some elements are rejected.
#[derive(Clone, Copy)]
enum PartialLists {
    /// The list is kept without those elements.
    Keep,
    /// The whole list counts as rejected, so the inherited list applies.
    Inherit,
}

/// Merges tables, leaving out the rejected values.
struct Merger<'r> {
    /// The spans of the rejected values.
    rejected: &'r HashSet<Span>,
    partial_lists: PartialLists,
}

impl Merger<'_> {
    /// Returns `base`, overridden by the usable values of `table`.
    fn merge<'i>(&self, table: &DeTable<'i>, base: &DeTable<'i>) -> DeTable<'i> {
        let mut merged = base.clone();
        for (key, written) in table {
            let name: &str = key.get_ref();
            let inherited = base.get(key).map(Spanned::get_ref);

            let value = if self.is_usable(name, written) {
                self.merge_value(name, written.get_ref(), inherited)
            } else if let Some(inherited) = inherited {
                inherited.clone()
            } else {
                continue;
            };

            // A value that replaces a rejected one takes its span too. Validation then finds the
            // error at that span (`Report::is_invalid`), and knows that the value is a substitute.
            merged.insert(key.clone(), Spanned::new(written.span(), value));
        }
        merged
    }

    /// Returns whether the `written` value of the key `name` can be used, at least in part.
    fn is_usable(&self, name: &str, written: &Spanned<DeValue<'_>>) -> bool {
        if self.is_rejected(written) {
            return false;
        }
        let Some(list) = written.get_ref().as_array() else {
            return true;
        };

        if name == INDIVISIBLE_LIST && self.contains_rejected(written) {
            return false;
        }

        match self.partial_lists {
            PartialLists::Keep => true,
            PartialLists::Inherit => !list.iter().any(|element| self.is_rejected(element)),
        }
    }

    /// Returns the `written` value of the key `name` without its rejected parts. A table also gets
    /// the keys of the `inherited` table that it does not set.
    fn merge_value<'i>(
        &self,
        name: &str,
        written: &DeValue<'i>,
        inherited: Option<&DeValue<'i>>,
    ) -> DeValue<'i> {
        if let DeValue::Array(list) = written {
            let valid_elements = list.iter().filter(|element| !self.is_rejected(element));
            return DeValue::Array(valid_elements.cloned().collect());
        }

        if let DeValue::Table(table) = written
            && let Some(DeValue::Table(inherited)) = inherited
        {
            let base = if name == REPLACING_TABLE {
                &DeTable::new()
            } else {
                inherited
            };
            return DeValue::Table(self.merge(table, base));
        }

        written.clone()
    }

    fn is_rejected(&self, value: &Spanned<DeValue<'_>>) -> bool {
        self.rejected.contains(&value.span())
    }

    /// Returns whether a value at any depth within `value` is rejected.
    fn contains_rejected(&self, value: &Spanned<DeValue<'_>>) -> bool {
        let span = value.span();
        self.rejected
            .iter()
            .any(|rejected| span.contains(&rejected.start))
    }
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
