//! Lists that can also be written as one comma-separated string, so that a variable or flag can
//! supply them.

use schemars::Schema;
use serde_json::json;
use toml::{Spanned, de::DeValue};

/// The section and name of each such list. Its schema must also be passed to [`allow_string`].
const KEYS: [(&str, &str); 2] = [("server", "trusted_proxies"), ("upstream", "url")];

/// Makes the schema of a list accept a string too.
pub(super) fn allow_string(schema: &mut Schema) {
    let element = schema.remove("items").unwrap_or_default();
    schema.remove("type");

    let type_in_reference = json!("list of strings, or comma-separated string");
    let alternatives = json!([element, { "type": "array", "items": element }]);
    schema.insert("title".to_owned(), element["title"].clone());
    schema.insert("x-type".to_owned(), type_in_reference);
    schema.insert("anyOf".to_owned(), alternatives);
}

pub(super) fn split(text: &str) -> impl Iterator<Item = &str> {
    text.split(',')
        .map(str::trim)
        .filter(|element| !element.is_empty())
}

/// Replaces a string at any of [`KEYS`] with a list.
pub(super) fn expand(root: &mut DeValue<'_>) {
    let DeValue::Table(sections) = root else {
        return;
    };

    for (section_name, key) in KEYS {
        if let Some(section) = sections.get_mut(section_name)
            && let DeValue::Table(section) = section.get_mut()
            && let Some(value) = section.get_mut(key)
        {
            split_into_list(value);
        }
    }
}

fn split_into_list(value: &mut Spanned<DeValue<'_>>) {
    let DeValue::String(text) = value.get_ref() else {
        return;
    };

    // Each element keeps the span of the whole string. `Sink::expanded` recognizes a value from
    // `${…}` by that span, and so keeps an element that may be a secret out of error messages.
    let elements = split(text)
        .map(|element| DeValue::String(element.to_owned().into()))
        .map(|element| Spanned::new(value.span(), element))
        .collect();
    *value.get_mut() = DeValue::Array(elements);
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::config::parse;

    /// Loads `upstream.url = {value}`, with the variable `URLS` set to `variable`. Returns the
    /// upstream URLs, or the diagnostics.
    fn urls(value: &str, variable: &str) -> Result<Vec<String>, String> {
        let text = format!("upstream.url = {value}");
        let env = |name: &str| (name == "URLS").then(|| variable.to_owned());

        let loaded = parse(&text, "a.toml", Path::new("/etc"), &env);
        let settings = loaded.map_err(|error| error.to_string())?.settings;

        let targets = &settings.upstream.targets;
        Ok(targets.iter().map(ToString::to_string).collect())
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
            // `hunter2` is not a URL, and stands for a secret in the variable.
            let error = urls(value, "http://a,hunter2").unwrap_err();

            assert!(error.contains(expected), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
            assert_eq!(error.lines().count(), 1, "{error}");
        }
    }
}
