//! Reads the version, servers, operations and parameters of an OpenAPI 3.0 to 3.2 document.

use std::{borrow::Cow, path::Path, sync::LazyLock};

use percent_encoding::percent_decode_str;
use regex::Regex;
use serde_json::Value;

use super::yaml::{self, text};
use crate::{app::unsafe_text::printable, cli::input, text_file::Text};

/// An OpenAPI document with a supported version. Its errors and notes start with the document's
/// name.
#[derive(Clone, Debug)]
pub(super) struct Document {
    pub(super) name: String,
    pub(super) root: Value,
    pub(super) syntax: Syntax,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    Json,
    Yaml,
    /// YAML that starts like JSON, with the reason why it is not, such as a trailing comma.
    InvalidJson(String),
}

impl Syntax {
    fn of(source: &str) -> Self {
        if serde_json::from_str::<serde::de::IgnoredAny>(source).is_ok() {
            return Self::Json;
        }

        // Only a parser that keeps the values names a trailing comma.
        match serde_json::from_str::<Value>(source) {
            Err(error) if source.trim_start().starts_with('{') => {
                Self::InvalidJson(error.to_string())
            }
            Ok(_) | Err(_) => Self::Yaml,
        }
    }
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
    /// The path's Path Item Object, followed by those that its `$ref`s lead to. Each can have
    /// parameters and servers.
    items: Vec<&'a Value>,
    pub(super) method: http::Method,
    /// The Operation Object.
    pub(super) value: &'a Value,
    /// The JSON Pointer of `value`.
    pub(super) pointer: String,
}

/// A value of the document, and its place.
struct Located<'a> {
    value: &'a Value,
    /// The JSON Pointer of `value`.
    pointer: String,
}

#[derive(Clone)]
pub(super) struct Parameter<'a> {
    pub(super) name: Cow<'a, str>,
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
    /// The whole query as one value (OpenAPI 3.2).
    QueryString,
}

impl Location {
    /// Returns the value of `in` in a Parameter Object.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Header => "header",
            Self::Query => "query",
            Self::QueryString => "querystring",
        }
    }
}

/// A longer chain of `$ref`s is assumed to be circular.
const MAX_REF_DEPTH: usize = 8;

const UNRESOLVED: &str = "cannot resolve this `$ref`";

pub(super) const BUNDLE_HINT: &str =
    "bundle the document into one file first, for example with `npx @redocly/cli bundle`";

/// The keys of a Path Item Object that define operations.
const METHODS: [&str; 9] = [
    "get", "put", "post", "delete", "options", "head", "patch", "trace", "query",
];

impl Server {
    /// Parses a server URL whose variables have been substituted. A relative URL starts at the
    /// root, because it is unknown where the document is served.
    #[must_use]
    pub(super) fn parse(url: &str) -> Self {
        // The components are those of RFC 3986 §3. A URL parser would refuse a `{variable}` that
        // has no default. Dot segments remain, because matching a route resolves them.
        static COMPONENTS: LazyLock<Regex> = LazyLock::new(|| {
            Regex::new("^(?:[^:/?#]+:)?(?://(?:[^/?#]*@)?(?<authority>[^/?#]*))?(?<path>[^?#]*)")
                .expect("the pattern is valid")
        });

        let components = COMPONENTS
            .captures(url)
            .expect("every component is optional");
        let authority = components
            .name("authority")
            .map_or("", |found| found.as_str());

        let path = components["path"].trim_matches('/');
        let base = if path.is_empty() {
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

impl<'a> OperationNode<'a> {
    /// Returns the operation, and then the Path Item Objects from which it inherits.
    fn levels(&self) -> impl Iterator<Item = &'a Value> {
        [self.value].into_iter().chain(self.items.iter().copied())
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
        let source = input::read(file)
            .and_then(|bytes| Text::decode(&bytes).exact())
            .map_err(|error| format!("cannot read {name}: {error}"))?;
        Self::parse(&name, &source)
    }

    /// Parses `source`. `name` is the file name to show in messages.
    pub(super) fn parse(name: &str, source: &str) -> Result<Self, String> {
        let root = yaml::parse(source).map_err(|error| printable(&format!("{name}:{error}")))?;
        let document = Self {
            name: name.to_owned(),
            root,
            syntax: Syntax::of(source),
        };

        document.check_version()?;
        Ok(document)
    }

    fn check_version(&self) -> Result<(), String> {
        if self.root.get("swagger").is_some() {
            let hint = "convert it to OpenAPI 3 first, for example with `npx swagger2openapi`";
            return Err(self.message("/swagger", "Swagger 2.0 is not supported", hint));
        }

        let is_supported = ["3.0", "3.1", "3.2"]
            .iter()
            .any(|minor| self.has_version(minor));
        if !is_supported {
            let message = "the OpenAPI version is missing or not supported";
            let hint = "use version 3.0, 3.1 or 3.2, such as `openapi: 3.1.0`";
            return Err(self.message("/openapi", message, hint));
        }

        Ok(())
    }

    /// Returns whether the document has a minor version, such as `3.1`.
    fn has_version(&self, minor: &str) -> bool {
        // The added dots let `3.1` match as well as `3.1.0`, but not `3.10`.
        let version = format!("{}.", text(&self.root["openapi"]).unwrap_or_default());
        version.starts_with(&format!("{minor}."))
    }

    /// Formats an error or note about the value at the JSON Pointer `pointer`. Each argument may
    /// quote the document, whose author must not control the terminal.
    pub(super) fn message(&self, pointer: &str, message: &str, hint: &str) -> String {
        let [pointer, message, hint] = [pointer, message, hint].map(printable);
        format!("{}#{pointer}: {message}\n  hint: {hint}", self.name)
    }

    /// Follows local `$ref`s from `value`, and returns each target in turn. Returns `None` for an
    /// external, dangling or circular reference.
    fn targets<'a>(&'a self, mut value: &'a Value) -> Option<Vec<Located<'a>>> {
        let mut targets = Vec::new();

        for _ in 0..MAX_REF_DEPTH {
            let Some(reference) = text(&value["$ref"]) else {
                return Some(targets);
            };

            // In a URI's fragment, a JSON Pointer is percent-encoded (RFC 6901 §6).
            let fragment = reference.strip_prefix('#')?;
            let pointer = percent_decode_str(fragment).decode_utf8().ok()?;
            value = self.root.pointer(&pointer)?;
            targets.push(Located {
                value,
                pointer: pointer.into_owned(),
            });
        }
        None
    }

    /// Returns the last of the [targets](Self::targets), or `value` if it is not a `$ref`.
    pub(super) fn resolve<'a>(&'a self, value: &'a Value) -> Option<&'a Value> {
        let last = self.targets(value)?.pop();
        Some(last.map_or(value, |target| target.value))
    }

    /// Returns a copy of the Response Object that `response` [resolves](Self::resolve) to.
    pub(super) fn copy_response(&self, response: &Value) -> Option<Value> {
        // A response has no `summary` before OpenAPI 3.2.
        if self.has_version("3.2") {
            self.copy(response, &["summary", "description"])
        } else {
            self.copy(response, &["description"])
        }
    }

    /// Returns a copy of what `value` [resolves](Self::resolve) to. If one of the members `texts`
    /// stands beside a `$ref`, it overrides that of the target.
    pub(super) fn copy(&self, value: &Value, texts: &[&str]) -> Option<Value> {
        let mut copy = self.resolve(value)?.clone();

        let targets = self.targets(value)?;
        let innermost_first = targets.iter().rev().map(|target| target.value);
        for (name, member) in innermost_first.chain([value]).flat_map(members) {
            if texts.contains(&name.as_str()) {
                copy.as_object_mut()?.insert(name.clone(), member.clone());
            }
        }
        Some(copy)
    }

    /// Returns every operation under `paths`, regardless of method.
    pub(super) fn operation_nodes(&self) -> Result<Vec<OperationNode<'_>>, String> {
        if self.root["paths"].get("$ref").is_some() {
            return Err(self.message("/paths", UNRESOLVED, BUNDLE_HINT));
        }

        let mut operations = Vec::new();
        for (path, value) in members(&self.root["paths"]) {
            // The other members are extensions, such as `x-internal`.
            if !path.starts_with('/') {
                continue;
            }

            // Unlike other objects, a path item can have members beside its `$ref`.
            let items = self.chain(value, format!("/paths/{}", escape_for_pointer(path)))?;
            for item in &items {
                for (method, member) in self.methods(item)? {
                    let last = self.chain(member.value, member.pointer)?.pop();
                    if let Some(Located { value, pointer }) = last
                        && value.is_object()
                    {
                        operations.push(OperationNode {
                            path,
                            items: items.iter().map(|item| item.value).collect(),
                            method,
                            value,
                            pointer,
                        });
                    }
                }
            }
        }
        Ok(operations)
    }

    /// Returns `value`, which is at `pointer`, followed by its [targets](Self::targets).
    fn chain<'a>(&'a self, value: &'a Value, pointer: String) -> Result<Vec<Located<'a>>, String> {
        let mut chain = self
            .targets(value)
            .ok_or_else(|| self.message(&pointer, UNRESOLVED, BUNDLE_HINT))?;
        chain.insert(0, Located { value, pointer });
        Ok(chain)
    }

    /// Returns the members of a Path Item Object that define operations, with their methods.
    fn methods<'a>(&self, item: &Located<'a>) -> Result<Vec<(http::Method, Located<'a>)>, String> {
        let mut methods = Vec::new();

        for name in METHODS {
            if let Some(value) = item.value.get(name) {
                let method = name.to_uppercase().parse().expect("the names are methods");
                let pointer = format!("{}/{name}", item.pointer);
                methods.push((method, Located { value, pointer }));
            }
        }

        let additional = &item.value["additionalOperations"];
        let additional_pointer = format!("{}/additionalOperations", item.pointer);
        if additional.get("$ref").is_some() {
            return Err(self.message(&additional_pointer, UNRESOLVED, BUNDLE_HINT));
        }

        for (name, value) in members(additional) {
            let pointer = format!("{additional_pointer}/{}", escape_for_pointer(name));
            let method = name.parse().map_err(|_| {
                let hint = "name the method as it is sent, such as `COPY`";
                self.message(&pointer, "this is not an HTTP method", hint)
            })?;
            methods.push((method, Located { value, pointer }));
        }
        Ok(methods)
    }

    /// Returns the operation's servers, falling back to those of its path and then of the document.
    pub(super) fn servers(&self, operation: &OperationNode<'_>) -> Vec<Server> {
        let declared = operation
            .levels()
            .chain([&self.root])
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
        operation
            .levels()
            .flat_map(|level| elements(&level["parameters"]))
            .filter_map(|entry| self.read_parameter(entry, location))
            .collect()
    }

    /// Reads an entry of `parameters`. Returns `None` if it has no name, or if its `in` is known
    /// and is not `location`.
    fn read_parameter<'a>(&'a self, entry: &'a Value, location: Location) -> Option<Parameter<'a>> {
        let Some(value) = self.resolve(entry) else {
            // External files are not loaded, so use the name in the reference: `key` for
            // `parameters/key.yaml`.
            let reference = text(&entry["$ref"])?;
            let last_segment = reference.rsplit(['/', '#']).next()?;
            return Some(Parameter {
                name: percent_decode_str(last_segment.split('.').next()?).decode_utf8_lossy(),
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
            name: text(&value["name"])?.into(),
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
    value.as_array().map_or_default(Vec::as_slice)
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
