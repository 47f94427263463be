//! Adds the idempotency key and oncegate's error responses to each protected operation of an
//! OpenAPI document.

mod responses;

use std::collections::{HashMap, HashSet};

use oncegate_core::{
    idempotency::{FieldSource, protocol::cancel},
    routes::{Route, RouteTable},
};
use serde_json::{Value, json};

use super::{
    additions::{self, CANCEL_HEADER},
    document::{
        BUNDLE_HINT, Declaration, Document, Location, OperationNode, Parameter, Server, Syntax,
        names_are_similar,
    },
    edit::{EditError, get_or_insert},
    humanize, yaml,
};

const KEY_EXTENSION: &str = "x-idempotency-key";
const HAS_REFERENCE: &str = "cannot extend a map that is a `$ref`";

/// An OpenAPI document updated by [`augment()`], with a summary of the changes.
#[derive(Clone, Debug)]
pub(super) struct Augmented {
    pub(super) text: String,
    pub(super) operations: usize,
    pub(super) protected: usize,
    pub(super) changed: usize,
    /// Warnings for the document's author.
    pub(super) notes: Vec<String>,
}

#[derive(PartialEq, Eq)]
enum Protection {
    ByRoute(String),
    Unprotected,
}

struct OperationEditor<'a> {
    document: &'a Document,
    operation: &'a OperationNode<'a>,
    notes: &'a mut Vec<String>,
}

/// Documents the key and error responses of every protected operation. Running it on its own output
/// changes nothing. A non-empty `servers` overrides the servers in the document.
///
/// # Errors
/// Returns a message for the user if the document is invalid.
pub(super) fn augment(
    document: &Document,
    routes: &RouteTable,
    servers: &[Server],
) -> Result<Augmented, String> {
    let mut new_root = document.root.clone();
    let mut notes = Vec::new();
    let mut changed_pointers = HashSet::new();
    let mut protection_by_pointer: HashMap<String, Protection> = HashMap::new();

    for operation in document.operation_nodes()? {
        let pointer = &operation.pointer;
        let mut editor = OperationEditor {
            document,
            operation: &operation,
            notes: &mut notes,
        };

        let choice = if servers.is_empty() {
            choose_route(&operation, routes, &document.servers(&operation))
        } else {
            choose_route(&operation, routes, servers)
        };
        let mut protection = Protection::Unprotected;
        if let Some(choice) = &choice {
            editor.note_other_routes(choice);
            protection = Protection::ByRoute(choice.route.name.to_string());
        }

        // Through `$ref`, several paths can share one operation, which then has the same pointer
        // for each. It can describe only one route, so all of those paths must have the same one.
        if let Some(earlier) = protection_by_pointer.get(pointer)
            && *earlier != protection
        {
            let message = "paths that match different routes share this operation";
            let hint = "define the operation separately for each path";
            return Err(document.message(pointer, message, hint));
        }
        protection_by_pointer.insert(pointer.clone(), protection);

        let Some(choice) = choice else { continue };
        let Some(copy) = new_root.pointer_mut(pointer) else {
            continue;
        };
        editor
            .extend(copy, &choice.route)
            .map_err(|error| match error {
                EditError::WrongStructure => {
                    let message = "`parameters` or `responses` has the wrong structure";
                    let hint = "check the document with an OpenAPI validator";
                    document.message(pointer, message, hint)
                }
                EditError::Reference => document.message(pointer, HAS_REFERENCE, BUNDLE_HINT),
            })?;
        if copy != operation.value {
            changed_pointers.insert(pointer.clone());
        }
    }

    if !changed_pointers.is_empty() {
        responses::add_components(&mut new_root).map_err(|error| match error {
            EditError::WrongStructure => {
                let hint = "remove empty members";
                document.message("/components", "expected a map of maps", hint)
            }
            EditError::Reference => document.message("/components", HAS_REFERENCE, BUNDLE_HINT),
        })?;
    }

    // An operation is extended once for each path that shares it.
    let mut seen = HashSet::new();
    notes.retain(|note| seen.insert(note.clone()));

    let text = match document.syntax {
        Syntax::Json => yaml::to_json(&new_root),
        Syntax::Yaml | Syntax::InvalidJson(_) => yaml::to_yaml(&new_root),
    };
    let protected = protection_by_pointer
        .values()
        .filter(|protection| **protection != Protection::Unprotected)
        .count();
    Ok(Augmented {
        text,
        operations: protection_by_pointer.len(),
        protected,
        changed: changed_pointers.len(),
        notes,
    })
}

impl<'a> OperationEditor<'a> {
    fn note_other_routes(&mut self, choice: &RouteChoice) {
        let name = &choice.route.name;

        if choice.depends_on_when {
            let message = format!("{} is routed by `when`; using route `{name}`", self.title());
            self.note(&message, "describe the keys of its other routes by hand");
        }

        if choice.depends_on_server {
            let message = format!(
                "{} matches different routes depending on the server; using route `{name}`",
                self.title()
            );
            self.note(&message, "select a server with --server URL");
        }
    }

    /// Adds the key parameters, error responses and `Idempotency-Status` header to `copy`, which is
    /// the operation in the new document.
    fn extend(&mut self, copy: &mut Value, route: &Route) -> Result<(), EditError> {
        let policy = &route.policy;

        for field in policy.key.fields() {
            self.add_key_parameter(copy, route, field)?;
        }
        let route_allows_cancel = cancel::check_route(policy).is_ok();
        if route_allows_cancel && !self.declares_cancel_header() {
            add_parameter(copy, additions::cancel_parameter())?;
        }
        if additions::needs_key_extension(policy) {
            get_or_insert(copy, &[KEY_EXTENSION], additions::key_extension(policy))?;
        }

        self.extend_responses(copy, policy)
    }

    fn add_key_parameter(
        &mut self,
        copy: &mut Value,
        route: &Route,
        field: &FieldSource,
    ) -> Result<(), EditError> {
        let (location, name) = match field {
            FieldSource::Header(name) => (Location::Header, humanize::header(name)),
            FieldSource::Query(name) => (Location::Query, name.clone()),
            // A field of the body is not a parameter. `x-idempotency-key` describes it instead.
            FieldSource::Json(_)
            | FieldSource::Xml(_)
            | FieldSource::Form(_)
            | FieldSource::Body => return Ok(()),
        };

        if let Some(declared) = self.find_key_parameter(location, &name) {
            self.note_if_required_differs(&declared, route);
            return Ok(());
        }

        // OpenAPI forbids `in: query` beside `in: querystring`.
        if location == Location::Query && self.declares_query_string() {
            let message = format!(
                "{} has a `querystring` parameter, so `{name}` is described only in \
                 `{KEY_EXTENSION}`",
                self.title()
            );
            self.note(&message, "allow the key in that parameter's schema");

            let extension = additions::key_extension(&route.policy);
            get_or_insert(copy, &[KEY_EXTENSION], extension)?;
            return Ok(());
        }

        if additions::omits_key_pattern(&route.policy) {
            let message = format!(
                "the key pattern of route `{}` was omitted: it may not be a valid OpenAPI \
                 (ECMA-262) pattern",
                route.name
            );
            self.note(
                &message,
                "remove Rust-specific regex syntax from `key.pattern`",
            );
        }

        let parameter = additions::key_parameter(location, &name, &route.policy);
        add_parameter(copy, parameter)
    }

    fn find_key_parameter(&self, location: Location, name: &str) -> Option<Parameter<'a>> {
        let parameters = self.document.parameters(self.operation, location);

        let has_same_name = |parameter: &&Parameter<'_>| match location {
            Location::Header => parameter.name.eq_ignore_ascii_case(name),
            Location::Query | Location::QueryString => parameter.name == name,
        };
        if let Some(same) = parameters.iter().find(has_same_name) {
            return Some(same.clone());
        }

        // An unresolved parameter, such as `$ref: "common.yaml#/IdempotencyKey"`, is named after
        // the end of its reference. That name is only a guess, so it counts as `Idempotency-Key`
        // although the spelling differs. The name of any other parameter must match as above.
        let similar = parameters
            .iter()
            .find(|parameter| names_are_similar(&parameter.name, name))?;
        match similar.declaration {
            Declaration::Unresolved => Some(similar.clone()),
            Declaration::Required | Declaration::Optional => None,
        }
    }

    fn note_if_required_differs(&mut self, declared: &Parameter<'_>, route: &Route) {
        let route_requires = additions::is_parameter_required(&route.policy);
        let difference = match declared.declaration {
            Declaration::Optional if route_requires => {
                "optional in the document, but oncegate requires it"
            }
            Declaration::Required if !route_requires => {
                "required in the document, but oncegate does not require it"
            }
            Declaration::Optional | Declaration::Required | Declaration::Unresolved => return,
        };

        let message = format!("{}: {} is {difference}", self.title(), declared.name);
        let hint = format!(
            "change the document or `key.required` of route `{}`",
            route.name
        );
        self.note(&message, &hint);
    }

    fn declares_cancel_header(&self) -> bool {
        let headers = self.document.parameters(self.operation, Location::Header);
        headers
            .iter()
            .any(|header| names_are_similar(&header.name, CANCEL_HEADER))
    }

    fn declares_query_string(&self) -> bool {
        self.document
            .parameters(self.operation, Location::QueryString)
            .iter()
            .any(|parameter| parameter.declaration != Declaration::Unresolved)
    }

    fn title(&self) -> String {
        format!("{} {}", self.operation.method, self.operation.path)
    }

    fn note(&mut self, message: &str, hint: &str) {
        self.note_at("", message, hint);
    }

    /// Adds a note about the value at `pointer`, which is relative to the operation.
    fn note_at(&mut self, pointer: &str, message: &str, hint: &str) {
        let pointer = format!("{}{pointer}", self.operation.pointer);
        let note = self.document.message(&pointer, message, hint);
        self.notes.push(note);
    }
}

fn add_parameter(operation: &mut Value, parameter: Value) -> Result<(), EditError> {
    let parameters = get_or_insert(operation, &["parameters"], json!([]))?
        .as_array_mut()
        .ok_or(EditError::WrongStructure)?;

    // Another path that shares the operation may have added it.
    if !parameters.contains(&parameter) {
        parameters.push(parameter);
    }
    Ok(())
}

struct RouteChoice {
    /// A copy of the route. If `when` chooses between several routes, its `key.required` is set
    /// only if all of them require the same key.
    route: Route,
    /// Whether a `when` condition may select another route instead.
    depends_on_when: bool,
    /// Whether some server has another route for the operation, or does not protect it.
    depends_on_server: bool,
}

struct ServerMatch {
    route: Route,
    depends_on_when: bool,
}

/// Requests for one operation can get different routes, depending on the server or on `when`. The
/// document can describe only one, so this returns the first that protects the operation.
fn choose_route(
    operation: &OperationNode<'_>,
    routes: &RouteTable,
    servers: &[Server],
) -> Option<RouteChoice> {
    let matches: Vec<ServerMatch> = servers
        .iter()
        .filter_map(|server| match_on_server(operation, routes, server))
        .collect();
    let route = matches.first()?.route.clone();

    let has_unprotected_server = matches.len() < servers.len();
    let has_other_route = matches.iter().any(|found| found.route.name != route.name);
    Some(RouteChoice {
        route,
        depends_on_when: matches.iter().any(|found| found.depends_on_when),
        depends_on_server: has_unprotected_server || has_other_route,
    })
}

/// Returns the first route that may protect `operation` on `server`.
fn match_on_server(
    operation: &OperationNode<'_>,
    routes: &RouteTable,
    server: &Server,
) -> Option<ServerMatch> {
    let method = &operation.method;
    // The operation's path template is matched as if it were a request path. `/payments/{id}` thus
    // matches a route for `/payments/{payment}`, but not one for `/payments/search`.
    let path = format!("{}{}", server.base, operation.path);
    // The candidates are the routes that such a request may get, in the order in which they are
    // tried. All but the last have `when`.
    let candidates = routes.candidates(method, &server.authority, &path);

    let protects = |route: &Route| route.is_enforcing() && route.policy.methods.contains(method);
    // A keyless route comes last, because the document should tell clients how to send a key.
    let protecting = candidates.iter().copied().filter(|route| protects(route));
    let first = protecting.min_by_key(|route| route.is_keyless())?;
    let all_require_its_key = candidates.iter().all(|candidate| {
        let key = &candidate.policy.key;
        protects(candidate) && key.required && key.sources == first.policy.key.sources
    });

    let mut route = first.clone();
    route.policy.key.required = all_require_its_key;
    Some(ServerMatch {
        route,
        depends_on_when: candidates.len() > 1,
    })
}
