//! Adds oncegate's errors and its status header to the responses of an operation.
//!
//! Only the most specific status and media type apply to a response. Whatever is added therefore
//! starts as a copy of what it overrides, so that the API's own errors remain valid.

use oncegate_core::idempotency::Policy;
use serde_json::{Map, Value, json};

use super::OperationEditor;
use crate::cli::openapi::{
    additions,
    edit::{EditError, editable_map, get_or_insert},
    yaml::text,
};

/// The component name of the schema shared by the added error responses.
const SCHEMA_NAME: &str = "IdempotencyProblem";
const STATUS_HEADER: &str = "Idempotency-Status";

/// The body of oncegate's errors on one route.
struct ProblemBody {
    media_types: &'static [&'static str],
    schema: Value,
}

impl ProblemBody {
    fn of(policy: &Policy) -> Self {
        let Some(template) = &policy.error_json else {
            return Self {
                media_types: &["application/json", "application/problem+json"],
                schema: json!({ "$ref": format!("#/components/schemas/{SCHEMA_NAME}") }),
            };
        };

        let example = serde_json::from_str(&template.to_string());
        Self {
            media_types: &["application/json"],
            schema: schema_of(&example.expect("invariant: a template is JSON")),
        }
    }
}

/// Describes the members of `value` and their types, but not their values, which may be secrets.
fn schema_of(value: &Value) -> Value {
    match value {
        Value::Object(members) => {
            let properties = members
                .iter()
                .map(|(name, member)| (name.clone(), schema_of(member)));
            json!({ "type": "object", "properties": Map::from_iter(properties) })
        }
        Value::Array(_) => json!({ "type": "array", "items": {} }),
        Value::String(_) => json!({ "type": "string" }),
        Value::Number(_) => json!({ "type": "number" }),
        Value::Bool(_) => json!({ "type": "boolean" }),
        Value::Null => json!({}),
    }
}

impl OperationEditor<'_> {
    /// Adds the error responses that `copy` lacks, and the status header to all of its responses.
    pub(super) fn extend_responses(
        &mut self,
        copy: &mut Value,
        policy: &Policy,
    ) -> Result<(), EditError> {
        let responses = editable_map(get_or_insert(copy, &["responses"], json!({}))?)?;

        let problem = ProblemBody::of(policy);
        let mut error_statuses = Vec::new();
        for (status, description) in additions::error_descriptions(policy) {
            let response = self.new_error(status, &description, &problem)?;
            responses.entry(status.to_string()).or_insert(response);
            error_statuses.push(status.to_string());
        }

        for (status, response) in responses {
            let is_extension = status.starts_with("x-");
            if is_extension {
                continue;
            }

            // A `$ref` is replaced by a copy of its target. The target itself must not change,
            // because unprotected operations may refer to it too.
            let Some(resolved) = self.document.copy_response(response) else {
                let pointer = format!("/responses/{status}");
                let hint = "bundle the document into one file";
                self.note_at(&pointer, "cannot extend this `$ref`", hint);
                continue;
            };
            *response = resolved;

            let header = json!({ "$ref": format!("#/components/headers/{STATUS_HEADER}") });
            get_or_insert(response, &["headers", STATUS_HEADER], header)?;
            if error_statuses.contains(status) {
                for media_type in problem.media_types {
                    self.allow_body(response, media_type, &problem.schema)?;
                }
                self.make_headers_optional(response)?;
            }
        }
        Ok(())
    }

    /// Returns the response for a status that the operation does not list. It includes the range,
    /// such as `4XX`, or else the `default` that has covered the status so far.
    fn new_error(
        &self,
        status: u16,
        description: &str,
        problem: &ProblemBody,
    ) -> Result<Value, EditError> {
        let declared = &self.operation.value["responses"];
        let range = format!("{}XX", status / 100);
        let Some(overridden) = declared.get(range).or_else(|| declared.get("default")) else {
            let content: Map<_, _> = problem
                .media_types
                .iter()
                .map(|&name| (name.to_owned(), json!({ "schema": problem.schema })))
                .collect();
            return Ok(json!({ "description": description, "content": content }));
        };

        // A response in another file could allow any body.
        let mut response = self
            .document
            .copy_response(overridden)
            .unwrap_or_else(|| json!({}));

        let description = match text(&response["description"]) {
            Some("") | None => description.to_owned(),
            Some(other) => format!("{description} Or: {other}"),
        };
        editable_map(&mut response)?.insert("description".to_owned(), json!(description));
        Ok(response)
    }

    /// Makes the schema `problem` valid for the media type `name` of `response`, beside any body
    /// that is valid now.
    fn allow_body(
        &self,
        response: &mut Value,
        name: &str,
        problem: &Value,
    ) -> Result<(), EditError> {
        let content = editable_map(get_or_insert(response, &["content"], json!({}))?)?;
        // Validators accept any body if a response describes none.
        if content.is_empty() {
            content.insert(name.to_owned(), json!({}));
            content.insert("*/*".to_owned(), json!({}));
        }

        let mut media_type = match media_type_for(name, content) {
            Some(declared) => self
                .document
                .copy(declared, &[])
                .ok_or(EditError::Reference)?,
            None => json!({ "schema": problem }),
        };

        // If the API has its own schema, both become alternatives, unless an earlier run has
        // already done that. Without a schema, it allows any value.
        let schema = get_or_insert(&mut media_type, &["schema"], json!({}))?;
        let is_an_alternative = schema["anyOf"]
            .as_array()
            .is_some_and(|alternatives| alternatives.contains(problem));
        if schema != problem && !is_an_alternative {
            *schema = json!({ "anyOf": [schema, problem] });
        }

        content.insert(name.to_owned(), media_type);
        Ok(())
    }

    /// Stops `response` from requiring the API's headers, which oncegate's errors lack.
    fn make_headers_optional(&self, response: &mut Value) -> Result<(), EditError> {
        for header in editable_map(&mut response["headers"])?.values_mut() {
            if let Some(mut copy) = self.document.copy(header, &["description"])
                && text(&copy["required"]) == Some("true")
            {
                copy["required"] = json!(false);
                *header = copy;
            }
        }
        Ok(())
    }
}

/// Returns the most specific entry of `content` that covers the `wanted` type. Media types ignore
/// case, and may have parameters (RFC 9110 §8.3.1).
fn media_type_for<'c>(wanted: &str, content: &'c Map<String, Value>) -> Option<&'c Value> {
    let find = |range: &str| {
        content.iter().find_map(|(name, media_type)| {
            let essence = name.split(';').next()?.trim();
            essence.eq_ignore_ascii_case(range).then_some(media_type)
        })
    };

    content
        .get(wanted)
        .or_else(|| [wanted, "application/*", "*/*"].into_iter().find_map(find))
}

/// Adds the schema and the header that the extended responses refer to.
pub(super) fn add_components(root: &mut Value) -> Result<(), EditError> {
    let schema = additions::problem_schema();
    get_or_insert(root, &["components", "schemas", SCHEMA_NAME], schema)?;

    let header = additions::status_header();
    get_or_insert(root, &["components", "headers", STATUS_HEADER], header)?;
    Ok(())
}
