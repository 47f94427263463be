//! Parses an entry of `key.sources`, which says where a request carries its idempotency key.

use http::HeaderName;
use oncegate_core::idempotency::policy::KeySource;
use schemars::{Schema, json_schema};

use crate::config::value::{FromText, ParseError};

impl FromText for KeySource {
    const EXPECTED: &'static str = "a source like \"header:Idempotency-Key\" or \"json:/id\"";
    const PATTERN: &'static str = "^(request-hash|(header|json|xml|form|query):.+)$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let source = text.parse::<Self>().map_err(|error| {
            let mut hint = error.to_string();
            if !text.contains(':') {
                hint.push_str(", or `request-hash`");
            }
            ParseError::new(format!("`{text}` is not a key source")).hint(hint)
        })?;

        // A key source accepts any header name, but a setting must not name a framing, routing or
        // hop-by-hop header.
        if let Some(name) = source.as_header() {
            HeaderName::parse(name.as_str())?;
        }

        Ok(source)
    }

    fn parse_list(elements: &[String]) -> Result<Self, ParseError> {
        // The error quotes no element, because one may be a secret from `${…}`.
        let invalid = || {
            let hint = "use `header:NAME`, `json:/POINTER`, `xml:/PATH`, `form:NAME` or \
                        `query:NAME` for each";
            ParseError::new("a combined key must list two or more fields").hint(hint)
        };

        let mut fields = Vec::new();
        for element in elements {
            let Ok(Self::Field(field)) = Self::parse(element) else {
                return Err(invalid());
            };
            fields.push(field);
        }

        if fields.len() < 2 {
            return Err(invalid());
        }
        Ok(Self::Combined(fields))
    }

    fn schema() -> Schema {
        let single = json_schema!({ "type": "string" });
        let combined = json_schema!({
            "type": "array",
            "items": { "type": "string", "title": Self::EXPECTED },
        });
        json_schema!({ "anyOf": [single, combined], "x-type": "source" })
    }
}
