//! Adds the idempotency key and oncegate's error responses to each protected operation of an OpenAPI document.

use std::collections::{HashMap, HashSet};

use http::StatusCode;
use serde_json::{Map, Value, json};

use super::{
    Diagnostic, Document,
    document::{OperationNode, Server, names_match},
    edit::Edits,
    parse,
    tree::NodeId,
};
use crate::{
    generate::humanize,
    idempotency::{Policy, extract::FieldSource, policy::InFlight},
    routes::{Route, RouteTable},
};

/// The component name of the schema shared by the added error responses.
const SCHEMA_NAME: &str = "IdempotencyProblem";

/// An OpenAPI document updated by [`augment`], with a summary of the changes.
#[derive(Clone, Debug)]
pub struct Augmented {
    /// The complete updated document.
    pub text: String,
    /// Number of operations in the document.
    pub operations: usize,
    /// Number of operations that the configuration protects.
    pub protected: usize,
    /// Number of operations that were modified.
    pub changed: usize,
    /// Warnings for the document's author.
    pub notes: Vec<Diagnostic>,
}

/// Documents the key and error responses of every protected operation in `text`. Running it on its own output
/// changes nothing. A non-empty `servers` overrides the servers in the document.
///
/// # Errors
/// Fails if the document is invalid, or uses a construct that cannot be edited safely.
pub fn augment(routes: &RouteTable, text: &str, servers: &[Server]) -> Result<Augmented, Diagnostic> {
    let without_bom = text.strip_prefix('\u{FEFF}').unwrap_or(text);
    let first = augment_once(routes, without_bom, servers)?;
    // A second pass verifies that the output still parses and needs no further edits.
    let internal_error = |diagnostic: &Diagnostic| Diagnostic {
        message: format!("the generated document failed verification: {}", diagnostic.message),
        hint: "nothing was written; this is a bug in oncegate, please report it with this document".to_owned(),
        ..diagnostic.clone()
    };
    let second = augment_once(routes, &first.text, servers).map_err(|diagnostic| internal_error(&diagnostic))?;
    if second.text != first.text || second.protected != first.protected {
        return Err(internal_error(&Diagnostic::at(without_bom, 0, "a second run would change it again", "")));
    }
    let bom = if without_bom.len() == text.len() { "" } else { "\u{FEFF}" };
    Ok(Augmented { text: format!("{bom}{}", first.text), ..first })
}

fn augment_once(routes: &RouteTable, text: &str, servers: &[Server]) -> Result<Augmented, Diagnostic> {
    let document = Document::read(parse(text)?)?;
    let tree = &document.tree;
    let mut edits = Edits::new(tree);
    let mut notes = Vec::new();
    let mut route_by_operation: HashMap<NodeId, Option<String>> = HashMap::new();
    let mut changed: HashSet<NodeId> = HashSet::new();
    let mut needs_schema = false;
    for operation in document.operation_nodes()? {
        let declared_servers = document.servers(operation.item, operation.id);
        let servers = if servers.is_empty() { &declared_servers } else { servers };
        let route = find_protected_route(routes, &operation, servers, &document, &mut notes);
        let name = route.map(|route| route.name.to_string());
        if let Some(other) = route_by_operation.get(&operation.id) {
            if *other != name {
                let message = format!(
                    "{} {} shares its definition with a path that matches a different route",
                    operation.method, operation.path
                );
                return Err(tree.diagnostic(operation.id, message, "define the operation separately for each path"));
            }
            continue;
        }
        route_by_operation.insert(operation.id, name);
        let Some(route) = route else { continue };
        // Add the responses before the parameter. If both are inserted at the same offset, the responses must come
        // first to stay inside the `responses` map.
        let added_responses = add_responses(&mut edits, &document, &operation, route)?;
        let added_parameter = add_parameters(&mut edits, &document, &operation, route, &mut notes)?;
        let added_extension = add_extension(&mut edits, &document, &operation, &route.policy)?;
        needs_schema |= added_responses;
        if added_parameter || added_extension || added_responses {
            changed.insert(operation.id);
        }
    }
    if needs_schema {
        add_schema(&mut edits, &document)?;
    }
    let protected = route_by_operation.values().flatten().count();
    let text = if edits.is_empty() { text.to_owned() } else { edits.apply() };
    Ok(Augmented { text, operations: route_by_operation.len(), protected, changed: changed.len(), notes })
}

/// Returns the first route that protects the operation on any of its servers. Adds a note if the route differs between
/// servers.
fn find_protected_route<'s>(
    routes: &'s RouteTable,
    operation: &OperationNode<'_>,
    servers: &[Server],
    document: &Document<'_>,
    notes: &mut Vec<Diagnostic>,
) -> Option<&'s Route> {
    // The path template can be matched as a request path, because `{id}` never equals a literal route segment.
    let route = |server: &Server| {
        let route = routes.find(&operation.method, &server.authority, &format!("{}{}", server.base, operation.path));
        (route.is_enforcing() && route.policy.methods.contains(&operation.method)).then_some(route.as_ref())
    };
    let mut routes: Vec<&Route> = servers.iter().filter_map(route).collect();
    let unprotected = servers.len() - routes.len();
    routes.dedup_by(|one, other| one.name == other.name);
    let first = *routes.first()?;
    if routes.len() > 1 || unprotected > 0 {
        let message = format!(
            "{} {} matches different routes depending on the server; using route `{}`",
            operation.method, operation.path, first.name
        );
        let hint = "select a server with --server URL";
        notes.push(document.tree.diagnostic(operation.id, message, hint));
    }
    Some(first)
}

/// Returns the Parameter Object for one key source, unless it is in the body or the operation already declares it.
fn missing_parameter(
    document: &Document<'_>,
    operation: &OperationNode<'_>,
    route: &Route,
    field: &FieldSource,
    notes: &mut Vec<Diagnostic>,
) -> Option<Value> {
    let (location, name) = match field {
        FieldSource::Header(name) => ("header", humanize::header(name)),
        FieldSource::Query(name) => ("query", name.clone()),
        FieldSource::Json(_) | FieldSource::Form(_) => return None,
    };
    let tree = &document.tree;
    let is_required = is_parameter_required(&route.policy);
    let is_key = |found: &str| found == name || (location == "header" && found.eq_ignore_ascii_case(&name));
    let declared = document.find_parameter(location, operation.item, operation.id, is_key).or_else(|| {
        // For an external `$ref`, only the component name is known, and it may be spelled differently.
        document
            .find_parameter(location, operation.item, operation.id, |found| names_match(found, &name))
            .filter(|(_, required)| required.is_none())
    });
    if let Some((name, required)) = declared {
        if required.is_some_and(|required| required != is_required) {
            let (configured, documented) =
                if is_required { ("requires it", "optional") } else { ("does not require it", "required") };
            let message = format!(
                "{} {}: {name} is {documented} in the document, but oncegate {configured}",
                operation.method, operation.path
            );
            notes.push(tree.diagnostic(
                operation.id,
                message,
                &format!("change the document or `key.required` of route `{}`", route.name),
            ));
        }
        return None;
    }
    let (parameter, pattern_omitted) = key_parameter(location, &name, &route.policy);
    if pattern_omitted {
        let message = format!(
            "the key pattern of route `{}` was omitted: it may not be a valid OpenAPI (ECMA-262) pattern",
            route.name
        );
        notes.push(tree.diagnostic(operation.id, message, "remove Rust-specific regex syntax from `key.pattern`"));
    }
    Some(parameter)
}

/// OpenAPI cannot require one of several alternatives, so a parameter is required only if it is the only source.
fn is_parameter_required(policy: &Policy) -> bool {
    policy.key.required && policy.key.sources.len() == 1
}

/// Adds `x-idempotency-key` if parameters alone do not describe the key. Body schemas are not edited, because other
/// operations may share them.
fn add_extension(
    edits: &mut Edits<'_, '_>,
    document: &Document<'_>,
    operation: &OperationNode<'_>,
    policy: &Policy,
) -> Result<bool, Diagnostic> {
    const NAME: &str = "x-idempotency-key";
    let rules = &policy.key;
    let is_needed = rules.sources.len() > 1 || rules.has_body_field() || rules.has_request_hash();
    if !is_needed || document.tree.get(operation.id, NAME).is_some() {
        return Ok(false);
    }
    let mut sentences = Vec::new();
    if rules.fields().next().is_some() {
        sentences.push(format!("Send the idempotency key in {}.", humanize::key_fields(policy)));
    }
    if rules.has_request_hash() {
        sentences.push(humanize::request_hash(policy));
    }
    let sources: Vec<String> = rules.sources.iter().map(ToString::to_string).collect();
    let required = rules.required && !rules.has_request_hash();
    let value = json!({ "sources": sources, "required": required, "description": sentences.join(" ") });
    edits.insert_entries(operation.id, None, &[(NAME.to_owned(), value)])?;
    Ok(true)
}

fn add_parameters(
    edits: &mut Edits<'_, '_>,
    document: &Document<'_>,
    operation: &OperationNode<'_>,
    route: &Route,
    notes: &mut Vec<Diagnostic>,
) -> Result<bool, Diagnostic> {
    let tree = &document.tree;
    let fields = route.policy.key.fields();
    let parameters: Vec<Value> =
        fields.filter_map(|field| missing_parameter(document, operation, route, field, notes)).collect();
    if parameters.is_empty() {
        return Ok(false);
    }
    if let Some(index) = tree.entry_index(operation.id, "parameters") {
        let list = tree.entries(operation.id)[index].1;
        edits.append_items(list, &parameters)?;
    } else if let Some(merged) = tree.get(operation.id, "parameters") {
        let message = "cannot add to `parameters` inherited through a YAML merge key (`<<`)";
        return Err(tree.diagnostic(merged, message, "define `parameters` directly in this operation"));
    } else {
        // By convention, `parameters` precedes `requestBody` and `responses`.
        let insert_before =
            ["requestBody", "responses"].into_iter().filter_map(|key| tree.entry_index(operation.id, key)).min();
        let after = insert_before.and_then(|index| index.checked_sub(1));
        edits.insert_entries(operation.id, after, &[("parameters".to_owned(), Value::Array(parameters))])?;
    }
    Ok(true)
}

/// Returns the Parameter Object for a key source, and whether `key.pattern` had to be omitted.
fn key_parameter(location: &str, name: &str, policy: &Policy) -> (Value, bool) {
    let rules = &policy.key;
    let mut schema = Map::new();
    schema.insert("type".to_owned(), json!("string"));
    schema.insert("minLength".to_owned(), json!(1));
    schema.insert("maxLength".to_owned(), json!(rules.max_length));
    let pattern = rules.pattern.as_ref().map(|pattern| pattern.source());
    let portable = pattern.filter(|pattern| is_portable(pattern));
    if let Some(pattern) = portable {
        schema.insert("pattern".to_owned(), json!(format!("^(?:{pattern})$")));
    }
    let description = format!(
        "Use a new random value for each operation and the same value for its retries. The operation is executed at \
         most once, and retries receive the original response. Retained for {}.{}",
        humanize::duration(policy.retention),
        if rules.required || rules.sources.len() > 1 { "" } else { " Without it, every request is executed." },
    );
    let parameter = json!({
        "name": name,
        "in": location,
        "required": is_parameter_required(policy),
        "description": description,
        "schema": schema,
    });
    (parameter, pattern.is_some() && portable.is_none())
}

/// Conservatively checks that `pattern` has the same meaning in ECMA-262, the regex dialect of OpenAPI.
fn is_portable(pattern: &str) -> bool {
    const NON_PORTABLE: [&str; 10] = ["(?", "\\A", "\\z", "\\p", "\\P", "\\x", "\\u", "[[", "&&", "--"];
    !NON_PORTABLE.iter().any(|syntax| pattern.replace("(?:", "(").contains(syntax))
}

fn add_responses(
    edits: &mut Edits<'_, '_>,
    document: &Document<'_>,
    operation: &OperationNode<'_>,
    route: &Route,
) -> Result<bool, Diagnostic> {
    let tree = &document.tree;
    let all = error_responses(&route.policy);
    let Some(index) = tree.entry_index(operation.id, "responses") else {
        if let Some(merged) = tree.get(operation.id, "responses") {
            let message = "cannot add to `responses` inherited through a YAML merge key (`<<`)";
            return Err(tree.diagnostic(merged, message, "define `responses` directly in this operation"));
        }
        let value: Map<String, Value> = all.into_iter().collect();
        edits.insert_entries(operation.id, None, &[("responses".to_owned(), Value::Object(value))])?;
        return Ok(true);
    };
    let map = tree.entries(operation.id)[index].1;
    let missing: Vec<_> = all.into_iter().filter(|(status, _)| tree.get(map, status).is_none()).collect();
    if missing.is_empty() {
        return Ok(false);
    }
    // Keep a trailing `default` response last.
    let default = tree.entry_index(map, "default").filter(|index| index + 1 == tree.entries(map).len());
    let after = default.and_then(|index| index.checked_sub(1));
    edits.insert_entries(map, after, &missing)?;
    Ok(true)
}

/// Returns the Response Objects for oncegate's errors, sorted by status.
fn error_responses(policy: &Policy) -> Vec<(String, Value)> {
    let subject = match (policy.key.headers().next(), policy.key.fields().count()) {
        (Some(header), 1) => humanize::header(header),
        _ => format!("The key in {}", humanize::key_fields(policy)),
    };
    let waits = match policy.in_flight {
        InFlight::Reject => "",
        InFlight::Wait { .. } => " after the wait timeout",
    };
    let reused = "the key was used for a different request (key-reused)";
    let conflict = format!(
        "The original request is still running{waits} (in-progress, with Retry-After); or its outcome is unknown \
         (outcome-unknown); or it was executed but its response was not stored (answer-not-kept); or it had a \
         different credential or tenant header (caller-changed)"
    );
    let mut all = vec![(
        StatusCode::BAD_REQUEST.as_u16(),
        if policy.key.fields().next().is_none() {
            "The caller cannot be identified (caller-unknown).".to_owned()
        } else if policy.key.required && !policy.key.has_request_hash() {
            format!(
                "{subject} is missing (key-missing) or invalid (key-invalid), or the caller cannot be identified \
                 (caller-unknown)."
            )
        } else {
            format!("{subject} is invalid (key-invalid), or the caller cannot be identified (caller-unknown).")
        },
    )];
    if policy.mismatch_status == StatusCode::CONFLICT {
        all.push((409, format!("{conflict}; or {reused}.")));
    } else {
        all.push((409, format!("{conflict}.")));
        all.push((
            policy.mismatch_status.as_u16(),
            "The key was used for a different request (key-reused).".to_owned(),
        ));
    }
    all.push((503, "This request was not executed; retry with the same key after Retry-After.".to_owned()));
    all.sort_by_key(|(status, _)| *status);
    let reference = format!("#/components/schemas/{SCHEMA_NAME}");
    all.into_iter()
        .map(|(status, description)| {
            let content = json!({ "application/problem+json": { "schema": { "$ref": reference } } });
            (status.to_string(), json!({ "description": description, "content": content }))
        })
        .collect()
}

fn add_schema(edits: &mut Edits<'_, '_>, document: &Document<'_>) -> Result<(), Diagnostic> {
    let tree = &document.tree;
    let nested_schema = |wrap: &[&str]| {
        let mut value = problem_schema();
        for name in wrap.iter().rev() {
            value = json!({ *name: value });
        }
        value
    };
    let Some(index) = tree.entry_index(tree.root, "components") else {
        return edits.insert_entries(
            tree.root,
            None,
            &[("components".to_owned(), nested_schema(&["schemas", SCHEMA_NAME]))],
        );
    };
    let components = tree.entries(tree.root)[index].1;
    let Some(index) = tree.entry_index(components, "schemas") else {
        return edits.insert_entries(components, None, &[("schemas".to_owned(), nested_schema(&[SCHEMA_NAME]))]);
    };
    let schemas = tree.entries(components)[index].1;
    if tree.get(schemas, SCHEMA_NAME).is_some() {
        return Ok(());
    }
    edits.insert_entries(schemas, None, &[(SCHEMA_NAME.to_owned(), nested_schema(&[]))])
}

/// Returns the schema of oncegate's problem responses (RFC 9457), valid in both OpenAPI 3.0 and JSON Schema.
fn problem_schema() -> Value {
    json!({
        "type": "object",
        "description": "Problem details (RFC 9457). The Idempotency-Status header indicates whether the operation was executed.",
        "required": ["type", "title", "status", "detail", "error"],
        "properties": {
            "type": { "type": "string", "format": "uri", "description": "Identifies the kind of error." },
            "title": { "type": "string" },
            "status": { "type": "integer" },
            "detail": { "type": "string" },
            "error": {
                "type": "object",
                "description": "The same error, in the shape that Stripe-style SDKs expect.",
                "required": ["type", "code", "message"],
                "properties": {
                    "type": { "type": "string" },
                    "code": { "type": "string" },
                    "message": { "type": "string" },
                },
            },
            "since": { "type": "string", "format": "date-time", "description": "Start time of the operation whose outcome is unknown." },
            "record_id": { "type": "string", "description": "Identifies the operation to the operator of the API." },
            "original_status": { "type": "integer", "description": "Status of the original response, which was not stored." },
        },
    })
}
