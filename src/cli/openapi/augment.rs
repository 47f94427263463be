//! Adds the idempotency key and oncegate's error responses to each protected operation of an
//! OpenAPI document.
//!
//! The additions are derived from the route table, so they match the proxy's behaviour.

use std::collections::{BTreeMap, HashMap};

use http::StatusCode;
use oncegate_core::{
    idempotency::{FieldSource, Policy, policy::InFlight, protocol::cancel},
    routes::{Route, RouteTable},
};
use serde_json::{Value, json};

use super::{
    document::{Document, OperationNode, Server, names_match},
    humanize, yaml,
};

/// The component name of the schema shared by the added error responses.
const SCHEMA_NAME: &str = "IdempotencyProblem";
const STATUS_HEADER: &str = "Idempotency-Status";
const CANCEL_HEADER: &str = "Idempotency-Cancel";

/// An OpenAPI document updated by [`augment()`], with a summary of the changes.
#[derive(Clone, Debug)]
pub(super) struct Augmented {
    pub(super) text: String,
    /// Number of operations in the document.
    pub(super) operations: usize,
    /// Number of operations that the configuration protects.
    pub(super) protected: usize,
    /// Number of operations that were modified.
    pub(super) changed: usize,
    /// Warnings for the document's author.
    pub(super) notes: Vec<String>,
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
    let (mut root, mut notes, mut changed) = (document.root.clone(), Vec::new(), 0);
    let mut route_by_operation = HashMap::new();
    for operation in document.operation_nodes()? {
        let declared_servers = document.servers(&operation);
        let servers = if servers.is_empty() {
            &declared_servers
        } else {
            servers
        };
        let route = find_protected_route(routes, &operation, servers, document, &mut notes);
        let name = route.as_ref().map(|route| route.name.to_string());
        let pointer = &operation.pointer;
        // Through `$ref`, several paths can share one operation. Extend it only once.
        if let Some(previous) = route_by_operation.insert(pointer.clone(), name.clone()) {
            if previous != name {
                let message = "paths that match different routes share this operation";
                return Err(document.message(
                    pointer,
                    message,
                    "define the operation separately for each path",
                ));
            }
            continue;
        }
        let (Some(route), Some(value)) = (route, root.pointer_mut(pointer)) else {
            continue;
        };
        extend(value, document, &operation, &route, &mut notes).ok_or_else(|| {
            let message = "`parameters` or `responses` has the wrong structure";
            document.message(
                pointer,
                message,
                "check the document with an OpenAPI validator",
            )
        })?;
        changed += usize::from(value != operation.value);
    }
    if changed > 0 {
        add_components(&mut root).ok_or_else(|| {
            document.message(
                "/components",
                "expected a map of maps",
                "remove empty members",
            )
        })?;
    }
    let text = if document.is_json {
        yaml::to_json(&root)
    } else {
        yaml::to_yaml(&root)
    };
    let protected = route_by_operation.values().flatten().count();
    Ok(Augmented {
        text,
        operations: route_by_operation.len(),
        protected,
        changed,
        notes,
    })
}

/// Returns the value at `path` below `value`, creating missing maps, and `default` at the end.
/// Returns `None` if a value on the way is not a map.
fn get_or_insert<'v>(
    mut value: &'v mut Value,
    path: &[&str],
    default: Value,
) -> Option<&'v mut Value> {
    let (last, parents) = path.split_last()?;
    for name in parents {
        value = value
            .as_object_mut()?
            .entry(*name)
            .or_insert_with(|| json!({}));
    }
    Some(value.as_object_mut()?.entry(*last).or_insert(default))
}

/// Adds the key parameters, error responses and `Idempotency-Status` header to `value`, a copy of
/// `operation`. Returns `None` if a member has the wrong type.
fn extend(
    value: &mut Value,
    document: &Document,
    operation: &OperationNode<'_>,
    route: &Route,
    notes: &mut Vec<String>,
) -> Option<()> {
    for field in route.policy.key.fields() {
        if let Some(parameter) = missing_parameter(document, operation, route, field, notes) {
            get_or_insert(value, &["parameters"], json!([]))?
                .as_array_mut()?
                .push(parameter);
        }
    }
    if let Some(parameter) = missing_cancel_parameter(document, operation, &route.policy) {
        get_or_insert(value, &["parameters"], json!([]))?
            .as_array_mut()?
            .push(parameter);
    }
    if let Some(extension) = key_extension(&route.policy) {
        get_or_insert(value, &["x-idempotency-key"], extension)?;
    }
    let errors = error_responses(&route.policy);
    for (status, description) in &errors {
        get_or_insert(
            value,
            &["responses", &status.to_string()],
            json!({ "description": description }),
        )?;
    }
    let problem = json!({ "$ref": format!("#/components/schemas/{SCHEMA_NAME}") });
    let status_header = json!({ "$ref": format!("#/components/headers/{STATUS_HEADER}") });
    for (status, response) in value["responses"]
        .as_object_mut()?
        .iter_mut()
        .filter(|(key, _)| !key.starts_with("x-"))
    {
        // Copy a shared response, because unprotected operations may refer to it too.
        let Some((target, _)) = document.resolve(response) else {
            let pointer = format!("{}/responses/{status}", operation.pointer);
            notes.push(document.message(
                &pointer,
                "cannot extend this `$ref`",
                "bundle the document into one file",
            ));
            continue;
        };
        *response = target.clone();
        get_or_insert(response, &["headers", STATUS_HEADER], status_header.clone())?;
        if errors.keys().any(|error| error.to_string() == *status) {
            let schema = get_or_insert(
                response,
                &["content", "application/problem+json", "schema"],
                problem.clone(),
            )?;
            if *schema != problem
                && !schema["anyOf"]
                    .as_array()
                    .is_some_and(|schemas| schemas.contains(&problem))
            {
                *schema = json!({ "anyOf": [schema, problem] });
            }
        }
    }
    Some(())
}

/// Returns the first route that protects the operation on any of its servers. Adds a note if the
/// route differs between servers, or depends on `when`. In the latter case, the result requires a
/// key only if all of those routes do.
fn find_protected_route(
    routes: &RouteTable,
    operation: &OperationNode<'_>,
    servers: &[Server],
    document: &Document,
    notes: &mut Vec<String>,
) -> Option<Route> {
    // The path template can be matched as a request path, because `{id}` never equals a literal
    // route segment.
    let route = |server: &Server| {
        let all = routes.candidates(
            &operation.method,
            &server.authority,
            &format!("{}{}", server.base, operation.path),
        );
        let protects = |route: &Route| {
            route.is_enforcing() && route.policy.methods.contains(&operation.method)
        };
        let mut route = all.iter().copied().find(|route| protects(route))?.clone();
        let sources = &route.policy.key.sources;
        route.policy.key.required = all.iter().all(|one| {
            protects(one) && one.policy.key.required && one.policy.key.sources == *sources
        });
        Some((route, all.len() > 1))
    };
    let (matched, has_when): (Vec<Route>, Vec<bool>) = servers.iter().filter_map(route).unzip();
    let first = matched.first()?.clone();
    if has_when.contains(&true) {
        let message = format!(
            "{} {} is routed by `when`; using route `{}`",
            operation.method, operation.path, first.name
        );
        notes.push(document.message(
            &operation.pointer,
            &message,
            "describe the keys of its other routes by hand",
        ));
    }
    if matched.len() < servers.len() || matched.iter().any(|other| other.name != first.name) {
        let message = format!(
            "{} {} matches different routes depending on the server; using route `{}`",
            operation.method, operation.path, first.name
        );
        let hint = "select a server with --server URL";
        notes.push(document.message(&operation.pointer, &message, hint));
    }
    Some(first)
}

/// Returns the Parameter Object for one key source, unless it is in the body or the operation
/// already declares it.
fn missing_parameter(
    document: &Document,
    operation: &OperationNode<'_>,
    route: &Route,
    field: &FieldSource,
    notes: &mut Vec<String>,
) -> Option<Value> {
    let (location, name) = match field {
        FieldSource::Header(name) => ("header", humanize::header(name)),
        FieldSource::Query(name) => ("query", name.clone()),
        FieldSource::Json(_) | FieldSource::Xml(_) | FieldSource::Form(_) | FieldSource::Body => {
            return None;
        }
    };
    let is_required = is_parameter_required(&route.policy);
    let ignores_case = matches!(field, FieldSource::Header(_));
    let is_key = |found: &str| found == name || (ignores_case && found.eq_ignore_ascii_case(&name));
    let declared = document
        .find_parameter(location, operation, is_key)
        .or_else(|| {
            // For an external `$ref`, only the component name is known, and it may be spelled
            // differently.
            document
                .find_parameter(location, operation, |found| names_match(found, &name))
                .filter(|(_, required)| required.is_none())
        });
    if let Some((name, required)) = declared {
        if required.is_some_and(|required| required != is_required) {
            let (configured, documented) = if is_required {
                ("requires it", "optional")
            } else {
                ("does not require it", "required")
            };
            let message = format!(
                "{} {}: {name} is {documented} in the document, but oncegate {configured}",
                operation.method, operation.path
            );
            let hint = format!(
                "change the document or `key.required` of route `{}`",
                route.name
            );
            notes.push(document.message(&operation.pointer, &message, &hint));
        }
        return None;
    }
    let (parameter, pattern_omitted) = key_parameter(location, &name, &route.policy);
    if pattern_omitted {
        let message = format!(
            "the key pattern of route `{}` was omitted: it may not be a valid OpenAPI (ECMA-262) \
             pattern",
            route.name
        );
        let hint = "remove Rust-specific regex syntax from `key.pattern`";
        notes.push(document.message(&operation.pointer, &message, hint));
    }
    Some(parameter)
}

/// Returns the Parameter Object for `Idempotency-Cancel`, unless the route refuses cancellations or
/// the operation already declares it.
fn missing_cancel_parameter(
    document: &Document,
    operation: &OperationNode<'_>,
    policy: &Policy,
) -> Option<Value> {
    let is_cancel_header = |name: &str| names_match(name, CANCEL_HEADER);
    let declared = document.find_parameter("header", operation, is_cancel_header);
    if declared.is_some() || cancel::check_route(policy).is_err() {
        return None;
    }

    let description = "To give up on an operation, send its request again with this header. That \
         request is never executed. Idempotency-Status: cancelled means that the operation did not \
         run and will not run. Any other response is that of a retry, and nothing is undone.";
    Some(json!({
        "name": CANCEL_HEADER,
        "in": "header",
        "required": false,
        "description": description,
        "schema": { "type": "string", "enum": ["true"] },
    }))
}

/// OpenAPI cannot require one of several alternatives, so a parameter is required only if it is the
/// only source.
fn is_parameter_required(policy: &Policy) -> bool {
    policy.key.required && policy.key.sources.len() == 1
}

/// Returns the value of `x-idempotency-key` if parameters alone do not describe the key. Body
/// schemas are not edited, because other operations may share them.
fn key_extension(policy: &Policy) -> Option<Value> {
    let rules = &policy.key;
    if rules.sources.len() == 1 && !rules.has_body_field() && !rules.has_request_hash() {
        return None;
    }
    let mut sentences = Vec::new();
    if rules.fields().next().is_some() {
        sentences.push(format!(
            "Send the idempotency key in {}.",
            humanize::key_fields(policy)
        ));
    }
    if rules.has_request_hash() {
        sentences.push(humanize::request_hash(policy));
    }
    let sources: Vec<String> = rules.sources.iter().map(ToString::to_string).collect();
    let required = rules.required && !rules.has_request_hash();
    Some(json!({ "sources": sources, "required": required, "description": sentences.join(" ") }))
}

/// Returns the Parameter Object for a key source, and whether `key.pattern` had to be omitted.
fn key_parameter(location: &str, name: &str, policy: &Policy) -> (Value, bool) {
    let rules = &policy.key;
    let mut schema = json!({ "type": "string", "minLength": 1, "maxLength": rules.max_length });
    let pattern = rules.pattern.as_ref().map(|pattern| pattern.source());
    let portable = pattern.filter(|pattern| is_portable(pattern));
    if let Some(pattern) = portable {
        schema["pattern"] = json!(format!("^(?:{pattern})$"));
    }
    let description = format!(
        "Use a new random value for each operation and the same value for its retries. The \
         operation is executed at most once, and retries receive the original response. Retained \
         for {}.{}",
        humanize::duration(policy.retention),
        if rules.required || rules.sources.len() > 1 {
            ""
        } else {
            " Without it, every request is executed."
        },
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

/// Conservatively checks that `pattern` has the same meaning in ECMA-262, the regex dialect of
/// OpenAPI.
fn is_portable(pattern: &str) -> bool {
    const NON_PORTABLE: [&str; 10] = [
        "(?", "\\A", "\\z", "\\p", "\\P", "\\x", "\\u", "[[", "&&", "--",
    ];
    !NON_PORTABLE
        .iter()
        .any(|syntax| pattern.replace("(?:", "(").contains(syntax))
}

/// Returns the description of each of oncegate's errors by status.
fn error_responses(policy: &Policy) -> BTreeMap<u16, String> {
    let subject = match (policy.key.headers().next(), policy.key.fields().count()) {
        (Some(header), 1) => humanize::header(header),
        _ => format!("The key in {}", humanize::key_fields(policy)),
    };
    let waits = match policy.in_flight {
        InFlight::Reject => "",
        InFlight::Wait { .. } => " after the wait timeout",
    };
    let reused = "key was used for a different request (key-reused)";
    let conflict = format!(
        "The original request is still running{waits} (in-progress, with Retry-After); or its \
         outcome is unknown (outcome-unknown); or it was executed but its response was not stored \
         (response-not-stored); or it had a different credential or tenant header (caller-changed)"
    );
    let unidentified = "the caller cannot be identified (caller-unknown)";
    // Without key fields, the request's hash is the only key, so it cannot be missing.
    let has_only_hash = policy.key.fields().next().is_none();
    let bad_request = if has_only_hash && policy.fingerprint.body.names_a_format() {
        format!("The body is compressed, malformed or too large (key-invalid), or {unidentified}.")
    } else if has_only_hash {
        "The caller cannot be identified (caller-unknown).".to_owned()
    } else if policy.key.required && !policy.key.has_request_hash() {
        format!("{subject} is missing (key-missing) or invalid (key-invalid), or {unidentified}.")
    } else {
        format!("{subject} is invalid (key-invalid), or {unidentified}.")
    };
    let mut all = BTreeMap::from([
        (400, bad_request),
        (
            413,
            "The body is too large (request-too-large). This request was not executed.".into(),
        ),
        (
            502,
            "The API was unreachable or its response was lost. Idempotency-Status says whether it \
             was executed."
                .into(),
        ),
        (
            503,
            "This request was not executed; retry with the same key after Retry-After.".into(),
        ),
        (
            504,
            "The API did not respond in time, and may still execute the request. Retry with the \
             same key."
                .into(),
        ),
    ]);
    if policy.mismatch_status == StatusCode::CONFLICT {
        all.insert(409, format!("{conflict}; or the {reused}."));
    } else {
        all.extend([
            (409, format!("{conflict}.")),
            (policy.mismatch_status.as_u16(), format!("The {reused}.")),
        ]);
    }

    if cancel::check_route(policy).is_ok() {
        let refused = " Or Idempotency-Cancel cannot be honoured (cancel-unsupported).";
        all.entry(400).or_default().push_str(refused);
        let cancelled = "The operation was cancelled, and was never executed (cancelled).";
        all.insert(410, cancelled.to_owned());
    }
    all
}

fn add_components(root: &mut Value) -> Option<()> {
    get_or_insert(
        root,
        &["components", "schemas", SCHEMA_NAME],
        problem_schema(),
    )?;
    let description = "What happened to the operation: executed, replayed, in-progress, released, \
         not-executed, mismatch, unknown, unrecorded, unprotected or cancelled.";
    let header = json!({ "description": description, "schema": { "type": "string" } });
    get_or_insert(root, &["components", "headers", STATUS_HEADER], header).map(drop)
}

/// Returns the schema of oncegate's problem responses (RFC 9457), valid in both OpenAPI 3.0 and
/// JSON Schema.
fn problem_schema() -> Value {
    json!({
        "type": "object",
        "description": "Problem details (RFC 9457). The Idempotency-Status header indicates whether the \
             operation was executed.",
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
