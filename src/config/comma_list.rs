//! Lists that can also be written as one comma-separated string, so that a variable or flag can
//! supply them.

use schemars::Schema;
use serde_json::json;
use toml::{Spanned, de::DeValue};

/// The section and name of each key whose schema has [`allow_string`].
const KEYS: [(&str, &str); 2] = [("server", "trusted_proxies"), ("upstream", "url")];

/// Makes the schema of a list accept a string too.
pub(super) fn allow_string(schema: &mut Schema) {
    let element = schema.remove("items").unwrap_or_default();
    schema.remove("type");
    schema.insert("title".to_owned(), element["title"].clone());
    schema.insert(
        "x-type".to_owned(),
        json!("list of strings, or comma-separated string"),
    );
    schema.insert(
        "anyOf".to_owned(),
        json!([element, { "type": "array", "items": element }]),
    );
}

/// Returns the elements of a comma-separated string.
pub(super) fn split(text: &str) -> impl Iterator<Item = &str> {
    text.split(',')
        .map(str::trim)
        .filter(|element| !element.is_empty())
}

/// Replaces a string at any of [`KEYS`] with a list. Each element keeps the string's span, because
/// error reporting uses the span to recognize a value from `${…}`, which may be a secret and must
/// not be shown.
pub(super) fn expand(root: &mut DeValue<'_>) {
    for (section, key) in KEYS {
        if let DeValue::Table(root) = root
            && let Some(DeValue::Table(section)) = root.get_mut(section).map(Spanned::get_mut)
            && let Some(value) = section.get_mut(key)
            && let DeValue::String(text) = value.get_ref()
        {
            let element =
                |text: &str| Spanned::new(value.span(), DeValue::String(text.to_owned().into()));
            *value.get_mut() = DeValue::Array(split(text).map(element).collect());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::config::parse;

    /// Returns the upstream URLs, or the diagnostics.
    fn urls(value: &str, variable: &str) -> Result<Vec<String>, String> {
        let env = |name: &str| (name == "URLS").then(|| variable.to_owned());
        let loaded = parse(
            &format!("upstream.url = {value}"),
            "a.toml",
            Path::new("/etc"),
            &env,
        );
        let settings = loaded.map_err(|error| error.to_string())?.settings;
        Ok(settings
            .upstream
            .targets
            .iter()
            .map(ToString::to_string)
            .collect())
    }

    #[test]
    fn list_and_string_are_equivalent() {
        for value in [
            "['http://a:1', 'unix:b', 'http://a:1']",
            "'http://a:1, unix:b'",
            "'${URLS}'",
        ] {
            assert_eq!(
                urls(value, "http://a:1,unix:b,").unwrap(),
                ["http://a:1", "unix:/etc/b"],
                "{value}"
            );
        }
    }

    #[test]
    fn invalid_lists_get_one_error_that_does_not_quote_a_variable() {
        for (value, expected) in [
            ("[]", "`upstream.url` is empty"),
            ("' , '", "`upstream.url` is empty"),
            ("['http://a', 'ftp://b']", "a.toml:1:29"),
            (
                "['http://a', 'http://127.0.0.1:8080']",
                "would forward requests to itself",
            ),
            ("'${URLS}'", "invalid value from `${URLS}`"),
        ] {
            let error = urls(value, "http://a,hunter2").unwrap_err();
            assert!(
                error.contains(expected) && !error.contains("hunter2"),
                "{error}"
            );
            assert_eq!(error.lines().count(), 1, "{error}");
        }
    }
}
