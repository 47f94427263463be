//! The built-in defaults as TOML tables. They are read from the JSON Schema, which has the default
//! that each field of the configuration declares.

use std::sync::LazyLock;

use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use crate::config::{
    schema::{SCHEMA, defaults_toml, route_schema},
    value::NO_SPAN,
};

/// The built-in defaults of every section.
pub(super) static FILE_DEFAULTS: LazyLock<DeTable<'static>> = LazyLock::new(|| defaults(&SCHEMA));

/// The built-in defaults of a `[[route]]`.
pub(super) static ROUTE_DEFAULTS: LazyLock<DeTable<'static>> =
    LazyLock::new(|| defaults(route_schema()));

/// Returns the defaults of `schema`. It leaks their text, so it is only for a `static`.
fn defaults(schema: &serde_json::Value) -> DeTable<'static> {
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
