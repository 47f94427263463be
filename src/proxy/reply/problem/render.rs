//! Serializes a [`Problem`] in each [`ProblemFormat`].

use std::convert::Infallible;

use bytes::Bytes;
use http::{HeaderValue, Response, header};
use oncegate_core::idempotency::{
    policy::json_template::{JsonTemplate, json_string},
    protocol::rejection::SdkError,
};
use serde_json::{Map, Value, json};

use super::{IsProblem, Problem, format::ProblemFormat};
use crate::proxy::{
    Settings,
    body::{self, Body},
    reply::error_page,
};

const JSON: &str = "application/json";
const PROBLEM_JSON: &str = "application/problem+json";
const TEXT: &str = "text/plain; charset=utf-8";

/// It must never have a member `errors`, after which urql stops retrying.
#[derive(serde::Serialize)]
struct Document<'a> {
    #[serde(rename = "type")]
    type_uri: String,
    title: &'a str,
    status: u16,
    detail: &'a str,
    /// A copy of `detail`, where many SDKs look for the text of their exception.
    message: &'a str,
    #[serde(flatten)]
    members: &'a Map<String, Value>,
    /// The same problem in the shape that Stripe-style SDKs expect.
    error: SdkError<'a>,
}

impl Document<'_> {
    fn to_json(&self) -> Bytes {
        const USUAL_LEN: usize = 1024;

        let mut json = Vec::with_capacity(USUAL_LEN);
        // Serialization cannot fail, because all keys are strings.
        let _ = serde_json::to_writer(&mut json, self);
        json.into()
    }

    fn to_text(&self) -> Bytes {
        let mut text = String::new();
        write_lines(&mut text, "", &json!(self));
        text.into()
    }
}

/// Writes a line such as `error.code: draining` for each string and number in `value`, whose own
/// name is `path`.
fn write_lines(text: &mut String, path: &str, value: &Value) {
    match value {
        Value::Object(members) => {
            for (name, member) in members {
                write_lines(text, format!("{path}.{name}").trim_prefix('.'), member);
            }
        }
        // A `detail` can quote a setting, which may have several lines.
        Value::String(string) => {
            *text += &format!("{path}: {}\n", string.replace(['\r', '\n'], " "));
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) => {
            *text += &format!("{path}: {value}\n");
        }
    }
}

impl Problem {
    /// Serializes the problem. The caller must apply `idempotency_status` and `close`.
    pub(crate) fn into_response(
        self,
        format: ProblemFormat,
        error_json: Option<&JsonTemplate>,
        settings: &Settings,
    ) -> Response<Body> {
        let base = &settings.problem_base;
        let (content_type, content) = match (format, error_json) {
            (ProblemFormat::Html, _) => match &settings.error_page {
                // The operator's page may be in any language.
                Some(page) => return self.respond_with(error_page::CONTENT_TYPE, page.clone()),
                None => (error_page::CONTENT_TYPE, self.built_in_page()),
            },
            (_, Some(template)) => (JSON, self.fill(template, base)),
            (ProblemFormat::ProblemJson, None) => (PROBLEM_JSON, self.document(base).to_json()),
            (ProblemFormat::Json, None) => (JSON, self.document(base).to_json()),
            (ProblemFormat::Text, None) => (TEXT, self.document(base).to_text()),
        };

        self.with_header(header::CONTENT_LANGUAGE, HeaderValue::from_static("en"))
            .respond_with(content_type, content)
    }

    /// `base` is the prefix of the `type` URI.
    fn document(&self, base: &str) -> Document<'_> {
        Document {
            type_uri: self.type_uri(base),
            title: self.title,
            status: self.status.as_u16(),
            detail: &self.detail,
            message: &self.detail,
            members: &self.members,
            error: SdkError {
                category: self.kind.sdk_category(),
                code: self.kind.into(),
                message: &self.detail,
            },
        }
    }

    fn fill(&self, error_json: &JsonTemplate, base: &str) -> Bytes {
        // The configuration allows only these two placeholders.
        let Ok(json) = error_json.fill(|slot| {
            Ok::<_, Infallible>(match slot.name.as_str() {
                "type" => json_string(&self.type_uri(base)),
                _ => json_string(&self.detail),
            })
        });
        json.into()
    }

    fn built_in_page(&self) -> Bytes {
        let record_id = self.members.get("record_id").and_then(Value::as_str);
        error_page::built_in(self.kind.into(), record_id)
    }

    fn type_uri(&self, base: &str) -> String {
        [base, self.kind.into()].concat()
    }

    fn respond_with(self, content_type: &'static str, content: Bytes) -> Response<Body> {
        let mut response = Response::new(body::full(content));
        *response.status_mut() = self.status;
        response.extensions_mut().insert(IsProblem);

        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.extend(self.headers);

        response
    }
}
