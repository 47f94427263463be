//! A TOML table with any content, which stands for a JSON object.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};
use toml::{Spanned, de::DeValue};

use crate::config::{sink::Sink, value::Located};

/// The value of a setting such as `probe.body`. An empty table clears an inherited one.
#[derive(Clone)]
pub(in crate::config) struct JsonTable(pub(in crate::config) Located<Map<String, Value>>);

impl JsonTable {
    pub(in crate::config) fn is_set(&self) -> bool {
        !self.0.value.is_empty()
    }
}

impl<'de> Deserialize<'de> for JsonTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let table = Spanned::deserialize(deserializer)?;
        let span = table.span();
        Ok(Self(Located::new(table.into_inner(), span)))
    }
}

impl JsonSchema for JsonTable {
    fn schema_name() -> Cow<'static, str> {
        "JsonTable".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "object",
            "additionalProperties": true,
            "default": {},
            "x-type": "table",
        })
    }
}

/// Returns whether `schema` is that of a [`JsonTable`].
pub(in crate::config) fn is_schema(schema: &Value) -> bool {
    schema["additionalProperties"] == true
}

/// Rejects the values within `value` that the setting with the dotted `path` cannot have.
pub(in crate::config) fn check(value: &Spanned<DeValue<'_>>, path: &str, sink: &mut Sink) {
    let span = value.span();

    match value.get_ref() {
        DeValue::Table(table) => {
            for member in table.values() {
                check(member, path, sink);
            }
        }
        DeValue::Array(list) => {
            for element in list {
                check(element, path, sink);
            }
        }
        DeValue::String(_)
            if path.ends_with("forward_auth.body") && sink.expanded.contains_key(&span) =>
        {
            let message = "`forward_auth.body` cannot contain `${…}`";
            let hint = "the store keeps this setting in clear; put a secret in the query of \
                        `forward_auth.request`";
            sink.reject(span, message).hint(hint);
        }
        DeValue::Integer(number)
            if i64::from_str_radix(number.as_str(), number.radix()).is_err() =>
        {
            sink.reject(span, "this integer does not fit in 64 bits");
        }
        DeValue::Float(number) if !number.as_str().parse().is_ok_and(f64::is_finite) => {
            sink.reject(span, "JSON has only finite numbers");
        }
        DeValue::Datetime(_) => {
            sink.reject(span, "JSON has no dates")
                .hint("put it in quotes");
        }
        DeValue::String(_) | DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) => {}
    }
}
