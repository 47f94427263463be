//! Reads the version, servers, operations and header parameters of an OpenAPI 3.0 to 3.2 document.
//!
//! The YAML reader keeps numbers and booleans as strings, so every scalar is read with `text`.

use std::path::Path;

use serde_json::Value;

use super::yaml::{self, text};
use crate::cli::input;

/// An OpenAPI document with a supported version. Its errors and notes start with the document's
/// name.
#[derive(Clone, Debug)]
pub(super) struct Document {
    pub(super) name: String,
    pub(super) root: Value,
    pub(super) is_json: bool,
}

/// A server URL from an OpenAPI document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Server {
    /// The host and port, or empty for a relative URL.
    pub(super) authority: String,
    /// The path prefix of all operations, without a trailing slash.
    pub(super) base: String,
}

/// An operation of any method. `item` is its Path Item Object, and `pointer` the JSON Pointer of
/// `value`.
pub(super) struct OperationNode<'a> {
    pub(super) path: &'a str,
    pub(super) item: &'a Value,
    pub(super) method: http::Method,
    pub(super) value: &'a Value,
    pub(super) pointer: String,
}

/// A longer chain of `$ref`s is assumed to be circular.
const MAX_REF_DEPTH: usize = 8;

/// The keys of a Path Item Object that define operations.
const METHODS: [&str; 8] = [
    "get", "put", "post", "delete", "options", "head", "patch", "trace",
];

impl Server {
    /// Parses a server URL whose variables have been substituted.
    #[must_use]
    pub(super) fn parse(url: &str) -> Self {
        let (authority, path) = match url.split_once("://") {
            Some((_, rest)) => rest.split_once('/').unwrap_or((rest, "")),
            None => ("", url.trim_start_matches("./").trim_start_matches('/')),
        };
        let path = path
            .split(['?', '#'])
            .next()
            .unwrap_or_default()
            .trim_end_matches('/');
        let base = if path.is_empty() || path == "." {
            String::new()
        } else {
            format!("/{path}")
        };
        Self {
            authority: authority.to_owned(),
            base,
        }
    }
}

impl Document {
    /// Reads a YAML or JSON file, or standard input for `-`.
    ///
    /// # Errors
    /// Returns a message for the user if the file is unreadable or not a supported OpenAPI
    /// document.
    pub(super) fn read(file: &Path) -> Result<Self, String> {
        let name = file.display().to_string();
        let bytes = input::read(file).map_err(|error| format!("cannot read {name}: {error}"))?;
        let source = str::from_utf8(&bytes)
            .map_err(|_| format!("cannot read {name}: the content is not UTF-8"))?;
        Self::parse(&name, source)
    }

    /// Parses `source`. `name` is the file name to show in messages.
    pub(super) fn parse(name: &str, source: &str) -> Result<Self, String> {
        let source = source.strip_prefix('\u{FEFF}').unwrap_or(source);
        let root = yaml::parse(source).map_err(|error| format!("{name}:{error}"))?;
        let is_json = serde_json::from_str::<serde::de::IgnoredAny>(source).is_ok();
        let document = Self {
            name: name.to_owned(),
            root,
            is_json,
        };
        if document.root.get("swagger").is_some() {
            let hint = "convert it to OpenAPI 3 first, for example with `npx swagger2openapi`";
            return Err(document.message("/swagger", "Swagger 2.0 is not supported", hint));
        }
        // The added dot lets `3.1` match as well as `3.1.0`, but not `3.10`.
        let version = format!("{}.", text(&document.root["openapi"]).unwrap_or_default());
        if !["3.0.", "3.1.", "3.2."]
            .iter()
            .any(|known| version.starts_with(known))
        {
            let hint = "use version 3.0, 3.1 or 3.2, such as `openapi: 3.1.0`";
            return Err(document.message(
                "/openapi",
                "the OpenAPI version is missing or not supported",
                hint,
            ));
        }
        Ok(document)
    }

    /// Formats an error or note about the value at the JSON Pointer `pointer`.
    pub(super) fn message(&self, pointer: &str, message: &str, hint: &str) -> String {
        format!("{}#{pointer}: {message}\n  hint: {hint}", self.name)
    }

    /// Follows local `$ref`s from `value`. Returns the target, and its JSON Pointer unless it is
    /// `value` itself. Returns `None` for an external, dangling or circular reference.
    pub(super) fn resolve<'a>(
        &'a self,
        mut value: &'a Value,
    ) -> Option<(&'a Value, Option<&'a str>)> {
        let mut pointer = None;
        for _ in 0..MAX_REF_DEPTH {
            let Some(reference) = text(&value["$ref"]) else {
                return Some((value, pointer));
            };
            pointer = reference.strip_prefix('#');
            value = self.root.pointer(pointer?)?;
        }
        None
    }

    /// Returns every operation under `paths`, regardless of method.
    pub(super) fn operation_nodes(&self) -> Result<Vec<OperationNode<'_>>, String> {
        let mut found = Vec::new();
        let paths = self.root["paths"].as_object().into_iter().flatten();
        for (path, item) in paths.filter(|(path, _)| path.starts_with('/')) {
            let item_pointer = format!("/paths/{}", path.replace('~', "~0").replace('/', "~1"));
            let (item, target) = self.resolve(item).ok_or_else(|| {
                let hint =
                    "bundle the document into one file first, for example with `npx @redocly/cli \
                     bundle`";
                self.message(&item_pointer, "cannot resolve this `$ref`", hint)
            })?;
            for name in METHODS.into_iter().filter(|name| item[name].is_object()) {
                let method = name.to_uppercase().parse().expect("the names are methods");
                let pointer = format!("{}/{name}", target.unwrap_or(&item_pointer));
                found.push(OperationNode {
                    path,
                    item,
                    method,
                    value: &item[name],
                    pointer,
                });
            }
        }
        Ok(found)
    }

    /// Returns the operation's servers, falling back to those of its path and then of the document.
    pub(super) fn servers(&self, operation: &OperationNode<'_>) -> Vec<Server> {
        let mut lists = [operation.value, operation.item, &self.root]
            .into_iter()
            .filter_map(|at| at["servers"].as_array());
        let mut servers: Vec<Server> = Vec::new();
        for server in lists.find(|list| !list.is_empty()).into_iter().flatten() {
            let Some(mut url) = text(&server["url"]).map(str::to_owned) else {
                continue;
            };
            for (name, variable) in server["variables"].as_object().into_iter().flatten() {
                if let Some(default) = text(&variable["default"]) {
                    url = url.replace(&format!("{{{name}}}"), default);
                }
            }
            let server = Server::parse(&url);
            if !servers.contains(&server) {
                servers.push(server);
            }
        }
        if servers.is_empty() {
            servers.push(Server::parse("/"));
        }
        servers
    }

    /// Finds a parameter of the operation or its path whose `in` is `location`. Returns its name
    /// and its `required` flag, which is `None` for an external `$ref`.
    pub(super) fn find_parameter(
        &self,
        location: &str,
        operation: &OperationNode<'_>,
        matches_name: impl Fn(&str) -> bool,
    ) -> Option<(String, Option<bool>)> {
        let lists = [operation.value, operation.item]
            .into_iter()
            .filter_map(|at| at["parameters"].as_array());
        lists.flatten().find_map(|parameter| {
            let (name, required) = match self.resolve(parameter) {
                Some((parameter, _)) if parameter["in"] != location => return None,
                Some((parameter, _)) => (
                    text(&parameter["name"])?,
                    Some(text(&parameter["required"]) == Some("true")),
                ),
                // External files are not loaded, so use the name in the reference: `key` for
                // `parameters/key.yaml`.
                None => (
                    text(&parameter["$ref"])?
                        .rsplit(['/', '#'])
                        .next()?
                        .split('.')
                        .next()?,
                    None,
                ),
            };
            matches_name(name).then(|| (name.to_owned(), required))
        })
    }
}

/// Compares two names, ignoring case and punctuation.
pub(super) fn names_match(one: &str, other: &str) -> bool {
    let letters = |text: &str| -> String {
        text.chars()
            .filter(char::is_ascii_alphanumeric)
            .map(|letter| letter.to_ascii_lowercase())
            .collect()
    };
    letters(one) == letters(other)
}
