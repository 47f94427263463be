//! Reads the version, servers, operations and parameters of an OpenAPI 3.0 to 3.2 document.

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
    /// Whether the source was JSON rather than YAML.
    pub(super) is_json: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Server {
    /// The host and port, or empty for a relative URL.
    pub(super) authority: String,
    /// The path prefix of all operations, without a trailing slash.
    pub(super) base: String,
}

/// An operation, which is one method of one path.
pub(super) struct OperationNode<'a> {
    /// The path template, such as `/payments/{id}`.
    pub(super) path: &'a str,
    /// The Path Item Object that contains the operation.
    pub(super) item: &'a Value,
    pub(super) method: http::Method,
    /// The Operation Object.
    pub(super) value: &'a Value,
    /// The JSON Pointer of `value`.
    pub(super) pointer: String,
}

/// The value at the end of a chain of `$ref`s.
pub(super) struct Resolved<'a> {
    pub(super) value: &'a Value,
    /// The JSON Pointer of `value`, or `None` if there was no `$ref` to follow.
    pointer: Option<&'a str>,
}

#[derive(Clone, Copy)]
pub(super) struct Parameter<'a> {
    pub(super) name: &'a str,
    pub(super) declaration: Declaration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Declaration {
    Required,
    Optional,
    /// The parameter is a `$ref` that cannot be resolved, for example to another file. Its name is
    /// only a guess from the text of the reference, and its location is unknown.
    Unresolved,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Location {
    Header,
    Query,
}

impl Location {
    /// Returns the value of `in` in a Parameter Object.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Header => "header",
            Self::Query => "query",
        }
    }
}

/// A longer chain of `$ref`s is assumed to be circular.
const MAX_REF_DEPTH: usize = 8;

pub(super) const BUNDLE_HINT: &str =
    "bundle the document into one file first, for example with `npx @redocly/cli bundle`";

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

        let without_query = path.split(['?', '#']).next().unwrap_or_default();
        let path = without_query.trim_end_matches('/');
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

        document.check_version()?;
        Ok(document)
    }

    fn check_version(&self) -> Result<(), String> {
        if self.root.get("swagger").is_some() {
            let hint = "convert it to OpenAPI 3 first, for example with `npx swagger2openapi`";
            return Err(self.message("/swagger", "Swagger 2.0 is not supported", hint));
        }

        // The added dot lets `3.1` match as well as `3.1.0`, but not `3.10`.
        let version = format!("{}.", text(&self.root["openapi"]).unwrap_or_default());
        let is_supported = ["3.0.", "3.1.", "3.2."]
            .iter()
            .any(|prefix| version.starts_with(prefix));
        if !is_supported {
            let message = "the OpenAPI version is missing or not supported";
            let hint = "use version 3.0, 3.1 or 3.2, such as `openapi: 3.1.0`";
            return Err(self.message("/openapi", message, hint));
        }

        Ok(())
    }

    /// Formats an error or note about the value at the JSON Pointer `pointer`.
    pub(super) fn message(&self, pointer: &str, message: &str, hint: &str) -> String {
        format!("{}#{pointer}: {message}\n  hint: {hint}", self.name)
    }

    /// Follows local `$ref`s from `value`. Returns `None` for an external, dangling or circular
    /// reference.
    pub(super) fn resolve<'a>(&'a self, value: &'a Value) -> Option<Resolved<'a>> {
        let mut current = Resolved {
            value,
            pointer: None,
        };

        for _ in 0..MAX_REF_DEPTH {
            let Some(reference) = text(&current.value["$ref"]) else {
                return Some(current);
            };
            let pointer = reference.strip_prefix('#')?;
            current = Resolved {
                value: self.root.pointer(pointer)?,
                pointer: Some(pointer),
            };
        }
        None
    }

    /// Returns every operation under `paths`, regardless of method.
    pub(super) fn operation_nodes(&self) -> Result<Vec<OperationNode<'_>>, String> {
        let unresolved =
            |pointer: &str| self.message(pointer, "cannot resolve this `$ref`", BUNDLE_HINT);
        if self.root["paths"].get("$ref").is_some() {
            return Err(unresolved("/paths"));
        }

        let mut operations = Vec::new();
        for (path, entry) in members(&self.root["paths"]) {
            // The other members are extensions, such as `x-internal`.
            if !path.starts_with('/') {
                continue;
            }

            let entry_pointer = format!("/paths/{}", escape_for_pointer(path));
            let item = self
                .resolve(entry)
                .ok_or_else(|| unresolved(&entry_pointer))?;
            let item_pointer = item.pointer.unwrap_or(&entry_pointer);

            for name in METHODS {
                let member_pointer = format!("{item_pointer}/{name}");
                let Resolved { value, pointer } = self
                    .resolve(&item.value[name])
                    .ok_or_else(|| unresolved(&member_pointer))?;
                if value.is_object() {
                    operations.push(OperationNode {
                        path,
                        item: item.value,
                        method: name.to_uppercase().parse().expect("the names are methods"),
                        value,
                        pointer: pointer.map_or(member_pointer, str::to_owned),
                    });
                }
            }
        }
        Ok(operations)
    }

    /// Returns the operation's servers, falling back to those of its path and then of the document.
    pub(super) fn servers(&self, operation: &OperationNode<'_>) -> Vec<Server> {
        let declared = [operation.value, operation.item, &self.root]
            .into_iter()
            .map(|level| elements(&level["servers"]))
            .find(|list| !list.is_empty())
            .unwrap_or_default();

        let mut servers = Vec::new();
        for url in declared.iter().filter_map(server_url) {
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

    /// Returns the parameters of the operation, and then of its path, that are in `location` or
    /// are unresolved.
    pub(super) fn parameters<'a>(
        &'a self,
        operation: &OperationNode<'a>,
        location: Location,
    ) -> Vec<Parameter<'a>> {
        [operation.value, operation.item]
            .into_iter()
            .flat_map(|level| elements(&level["parameters"]))
            .filter_map(|entry| self.read_parameter(entry, location))
            .collect()
    }

    /// Reads an entry of `parameters`. Returns `None` if it has no name, or if its `in` is known
    /// and is not `location`.
    fn read_parameter<'a>(&'a self, entry: &'a Value, location: Location) -> Option<Parameter<'a>> {
        let Some(Resolved { value, .. }) = self.resolve(entry) else {
            // External files are not loaded, so use the name in the reference: `key` for
            // `parameters/key.yaml`.
            let reference = text(&entry["$ref"])?;
            let last_segment = reference.rsplit(['/', '#']).next()?;
            return Some(Parameter {
                name: last_segment.split('.').next()?,
                declaration: Declaration::Unresolved,
            });
        };

        if value["in"] != location.as_str() {
            return None;
        }

        let declaration = if text(&value["required"]) == Some("true") {
            Declaration::Required
        } else {
            Declaration::Optional
        };
        Some(Parameter {
            name: text(&value["name"])?,
            declaration,
        })
    }
}

/// Returns the URL of a Server Object, with each variable replaced by its default.
fn server_url(server: &Value) -> Option<String> {
    let mut url = text(&server["url"])?.to_owned();
    for (name, variable) in members(&server["variables"]) {
        if let Some(default) = text(&variable["default"]) {
            url = url.replace(&format!("{{{name}}}"), default);
        }
    }
    Some(url)
}

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn elements(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Escapes the name of a member for use in a JSON Pointer (RFC 6901 §3).
fn escape_for_pointer(name: &str) -> String {
    name.replace('~', "~0").replace('/', "~1")
}

/// Compares two names, ignoring case and punctuation.
pub(super) fn names_are_similar(one: &str, other: &str) -> bool {
    let letters = |text: &str| -> String {
        text.chars()
            .filter(char::is_ascii_alphanumeric)
            .map(|letter| letter.to_ascii_lowercase())
            .collect()
    };
    letters(one) == letters(other)
}
