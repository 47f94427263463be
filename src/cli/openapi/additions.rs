//! The objects that `oncegate openapi` adds to a document: parameters, the descriptions of errors
//! and shared components. They depend only on a route's policy.

use std::collections::BTreeMap;

use oncegate_core::idempotency::{
    Policy, identity::key::CANCEL_SUFFIX, policy::InFlight, protocol::cancel,
};
use serde_json::{Value, json};

use super::{document::Location, humanize};

pub(super) const CANCEL_HEADER: &str = "Idempotency-Cancel";

pub(super) fn key_parameter(location: Location, name: &str, policy: &Policy) -> Value {
    let rules = &policy.key;

    // A gateway or a generated client that validates the key must let a cancellation through.
    let allows_suffix = location == Location::Header && cancel::check_route(policy).is_ok();
    let (max_length, suffix) = if allows_suffix {
        (
            rules.max_length + CANCEL_SUFFIX.len(),
            format!("(?:{CANCEL_SUFFIX})?"),
        )
    } else {
        (rules.max_length, String::new())
    };

    let mut schema = json!({ "type": "string", "minLength": 1, "maxLength": max_length });
    if let Some(pattern) = &rules.pattern
        && is_portable(pattern.source())
    {
        schema["pattern"] = json!(format!("^(?:{}){suffix}$", pattern.source()));
    }

    let description = format!(
        "Use a new random value for each operation and the same value for its retries. The \
         operation is executed at most once, and retries receive the original response. Retained \
         for {}.",
        humanize::duration(policy.retention),
    );

    json!({
        "name": name,
        "in": location.as_str(),
        "required": is_parameter_required(policy),
        "description": description,
        "schema": schema,
    })
}

/// Returns whether the key's parameter is required. OpenAPI cannot require one of several
/// alternatives, so it is required only if it is the only source.
pub(super) fn is_parameter_required(policy: &Policy) -> bool {
    policy.key.required && policy.key.sources.len() == 1
}

pub(super) fn omits_key_pattern(policy: &Policy) -> bool {
    let pattern = policy.key.pattern.as_ref();
    pattern.is_some_and(|pattern| !is_portable(pattern.source()))
}

/// Checks that `pattern` has the same meaning in ECMA-262, the regex dialect of OpenAPI. The check
/// only searches for Rust's syntax for flags, anchors, Unicode and class operations, so it can also
/// reject a portable pattern.
fn is_portable(pattern: &str) -> bool {
    const NON_PORTABLE: [&str; 10] = [
        "(?", "\\A", "\\z", "\\p", "\\P", "\\x", "\\u", "[[", "&&", "--",
    ];

    // A non-capturing group is portable, although it starts with `(?`.
    let simplified = pattern.replace("(?:", "(");
    !NON_PORTABLE
        .iter()
        .any(|syntax| simplified.contains(syntax))
}

pub(super) fn cancel_parameter() -> Value {
    let description = "To give up on an operation, send its request again with this header. That \
         request is never executed. If the key is in a header, also append ;cancel to that header, \
         so that the request is refused if a proxy drops this one. Idempotency-Status: cancelled \
         means that the operation did not run and will not run. Any other response is that of a \
         retry, and nothing is undone.";

    json!({
        "name": CANCEL_HEADER,
        "in": "header",
        "required": false,
        "description": description,
        "schema": { "type": "string", "enum": ["true"] },
    })
}

/// Returns whether the route's key has what no parameter can describe: several sources, a field of
/// the body, or `request-hash`. A key in the body is not added to the body's schema, because other
/// operations may share that schema.
pub(super) fn needs_key_extension(policy: &Policy) -> bool {
    let rules = &policy.key;
    rules.sources.len() != 1 || rules.has_body_field() || rules.has_request_hash()
}

/// Returns the value of the extension `x-idempotency-key`.
pub(super) fn key_extension(policy: &Policy) -> Value {
    let rules = &policy.key;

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
    // With `request-hash`, a request that sends no key still has one.
    let required = rules.required && !rules.has_request_hash();
    json!({ "sources": sources, "required": required, "description": sentences.join(" ") })
}

/// Returns the description of each of oncegate's errors by status.
pub(super) fn error_descriptions(policy: &Policy) -> BTreeMap<u16, String> {
    const NOT_EXECUTED: &str =
        "This request was not executed, but an earlier attempt may have been.";
    const BAD_GATEWAY: &str = "The API was unreachable or gave no answer. Idempotency-Status says \
                               whether this request was executed. An earlier attempt may have \
                               been.";
    const TIMEOUT: &str = "The API did not respond in time, and may still execute the request.";
    const REUSED: &str = "The key was used for a different request (key-reused).";

    let retry = if policy.key.has_only_request_hash() {
        "Retry it unchanged"
    } else {
        "Retry with the same key"
    };

    let mut descriptions = BTreeMap::<u16, String>::new();
    let mut add = |status, description: &str| {
        descriptions
            .entry(status)
            .and_modify(|earlier| *earlier = format!("{earlier} Or: {description}"))
            .or_insert_with(|| description.to_owned());
    };

    add(400, &describe_bad_request(policy));
    add(
        413,
        &format!("The body is too large (request-too-large). {NOT_EXECUTED}"),
    );
    add(502, BAD_GATEWAY);
    add(503, &format!("{NOT_EXECUTED} {retry} after Retry-After."));
    add(504, &format!("{TIMEOUT} {retry}."));
    add(policy.conflict_status.as_u16(), &describe_conflict(policy));
    add(policy.mismatch_status.as_u16(), REUSED);

    let scope = &policy.scope;
    if scope.forward_auth.is_some() || scope.requires_jwt() || policy.replay.authorize.is_some() {
        let cause = "The caller is not logged in (caller-unknown).";
        add(
            401,
            &format!("{cause} {NOT_EXECUTED} {retry} after logging in."),
        );
    }

    if cancel::check_route(policy).is_ok() {
        add(
            400,
            "Idempotency-Cancel cannot be honoured (cancel-unsupported).",
        );
        add(
            410,
            "The operation was cancelled, and was never executed (cancelled).",
        );
    }
    descriptions
}

fn describe_bad_request(policy: &Policy) -> String {
    let unidentified = "the caller cannot be identified (caller-unknown)";

    // Without key fields, the request's hash is the only key, so it cannot be missing.
    let has_only_hash = policy.key.fields().next().is_none();
    // If the route names a body format, such as JSON, the hash needs a body that parses in that
    // format. Any other body makes the key invalid.
    if has_only_hash && policy.fingerprint.body.names_a_format() {
        return format!(
            "The body is compressed, malformed or too large (key-invalid), or {unidentified}."
        );
    }
    if has_only_hash {
        return "The caller cannot be identified (caller-unknown).".to_owned();
    }

    let has_one_field = policy.key.fields().count() == 1;
    let subject = match policy.key.headers().next() {
        Some(header) if has_one_field => humanize::header(header),
        Some(_) | None => format!("The key in {}", humanize::key_fields(policy)),
    };
    if policy.key.required && !policy.key.has_request_hash() {
        format!("{subject} is missing (key-missing) or invalid (key-invalid), or {unidentified}.")
    } else {
        format!("{subject} is invalid (key-invalid), or {unidentified}.")
    }
}

fn describe_conflict(policy: &Policy) -> String {
    let waits = match policy.in_flight {
        InFlight::Reject => "",
        InFlight::Wait { .. } => " after the wait timeout",
    };
    format!(
        "The original request is still running{waits} (in-progress, with Retry-After); or its \
         outcome is unknown (outcome-unknown); or it was executed but its response was not stored \
         (response-not-stored); or it had a different credential or tenant header (caller-changed)."
    )
}

pub(super) fn status_header() -> Value {
    let description = "What happened to the operation: executed, replayed, in-progress, released, \
         not-executed, mismatch, unknown, unrecorded, unprotected or cancelled.";
    json!({ "description": description, "schema": { "type": "string" } })
}

/// Returns the schema of oncegate's problem responses (RFC 9457), valid in both OpenAPI 3.0 and
/// JSON Schema.
pub(super) fn problem_schema() -> Value {
    json!({
        "type": "object",
        "description": "Problem details (RFC 9457). The Idempotency-Status header indicates \
                        whether the operation was executed.",
        "required": ["type", "title", "status", "detail", "error"],
        "properties": {
            "type": {
                "type": "string",
                "format": "uri",
                "description": "Identifies the kind of error.",
            },
            "title": { "type": "string" },
            "status": { "type": "integer" },
            "detail": { "type": "string" },
            "message": { "type": "string", "description": "A copy of detail." },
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
            "since": {
                "type": "string",
                "format": "date-time",
                "description": "Start time of the operation whose outcome is unknown.",
            },
            "record_id": {
                "type": "string",
                "description": "Identifies the operation to the operator of the API.",
            },
            "original_status": {
                "type": "integer",
                "description": "Status of the original response, which was not stored.",
            },
        },
    })
}
