//! Serializes a [`Problem`] in each [`ProblemFormat`].

use std::convert::Infallible;

use bytes::Bytes;
use http::{HeaderValue, Response, header};
use oncegate_core::idempotency::{
    policy::json_template::{JsonTemplate, json_string},
    protocol::rejection::SdkError,
};
use serde_json::{Map, Value};

use super::{IsProblem, Problem, format::ProblemFormat};
use crate::proxy::{
    Settings,
    body::{self, Body},
    reply::error_page,
};

#[derive(serde::Serialize)]
struct Document<'a> {
    #[serde(rename = "type")]
    type_uri: String,
    title: &'a str,
    status: u16,
    detail: &'a str,
    #[serde(flatten)]
    members: &'a Map<String, Value>,
    /// The same problem in the shape that Stripe-style SDKs expect.
    error: SdkError<'a>,
}

impl Problem {
    /// Serializes the problem. The caller must apply `idempotency_status` and `close`.
    pub(crate) fn into_response(
        self,
        format: ProblemFormat,
        error_json: Option<&JsonTemplate>,
        settings: &Settings,
    ) -> Response<Body> {
        match (format, error_json) {
            (ProblemFormat::Json, None) => self.into_document(&settings.problem_base),
            (ProblemFormat::Json, Some(template)) => {
                self.into_error_json(template, &settings.problem_base)
            }
            (ProblemFormat::Html, _) => self.into_page(settings.error_page.as_ref()),
        }
    }

    fn into_error_json(self, template: &JsonTemplate, base: &str) -> Response<Body> {
        // The configuration allows only these two placeholders.
        let Ok(json) = template.fill(|slot| {
            Ok::<_, Infallible>(match slot.name.as_str() {
                "type" => json_string(&self.type_uri(base)),
                _ => json_string(&self.detail),
            })
        });
        self.in_english()
            .respond_with("application/json", json.into())
    }

    fn type_uri(&self, base: &str) -> String {
        [base, self.kind.into()].concat()
    }

    /// Serializes the problem as JSON. `base` is the prefix of its `type` URI.
    pub(crate) fn into_document(self, base: &str) -> Response<Body> {
        let json = self.to_json(base);
        self.in_english()
            .respond_with("application/problem+json", json)
    }

    fn into_page(self, own_page: Option<&Bytes>) -> Response<Body> {
        if let Some(page) = own_page {
            return self.respond_with(error_page::CONTENT_TYPE, page.clone());
        }

        let record_id = self.members.get("record_id").and_then(Value::as_str);
        let page = error_page::built_in(self.kind.into(), record_id);
        self.in_english()
            .respond_with(error_page::CONTENT_TYPE, page)
    }

    fn in_english(self) -> Self {
        self.with_header(header::CONTENT_LANGUAGE, HeaderValue::from_static("en"))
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

    fn to_json(&self, base: &str) -> Bytes {
        let type_name: &str = self.kind.into();
        let document = Document {
            type_uri: self.type_uri(base),
            title: self.title,
            status: self.status.as_u16(),
            detail: &self.detail,
            members: &self.members,
            error: SdkError {
                category: self.kind.sdk_category(),
                code: type_name,
                message: &self.detail,
            },
        };

        // Serialization cannot fail, because all keys are strings.
        serde_json::to_vec(&document).unwrap_or_default().into()
    }
}
