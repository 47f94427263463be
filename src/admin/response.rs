//! Admin API responses: plain text, JSON, or problem details (RFC 9457).

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use serde_json::{Value, json};

/// A fully buffered admin API response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminResponse {
    /// The HTTP status code.
    pub status: StatusCode,
    /// The media type of the body.
    pub content_type: &'static str,
    /// Additional headers, as name and value.
    pub headers: Vec<(&'static str, &'static str)>,
    /// The response body.
    pub body: String,
}

impl AdminResponse {
    pub(super) fn text(status: StatusCode, body: &str) -> Self {
        Self { status, content_type: "text/plain; charset=utf-8", headers: Vec::new(), body: body.to_owned() }
    }

    pub(super) fn json(status: StatusCode, body: &Value) -> Self {
        Self { status, content_type: "application/json", headers: Vec::new(), body: format!("{body}\n") }
    }

    /// Creates problem details of type `about:blank`, titled with the reason phrase of `status`.
    pub(super) fn problem(status: StatusCode, detail: &str) -> Self {
        let title = status.canonical_reason().unwrap_or_default();
        let body = json!({ "type": "about:blank", "title": title, "status": status.as_u16(), "detail": detail });
        Self { content_type: "application/problem+json", ..Self::json(status, &body) }
    }

    pub(super) fn with_header(mut self, name: &'static str, value: &'static str) -> Self {
        self.headers.push((name, value));
        self
    }

    /// Converts to an HTTP response. hyper omits the body for HEAD requests.
    pub(super) fn into_response(self) -> Response<Full<Bytes>> {
        let mut response = Response::new(Full::new(Bytes::from(self.body)));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(self.content_type));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        for (name, value) in self.headers {
            if let Ok(name) = HeaderName::try_from(name) {
                headers.append(name, HeaderValue::from_static(value));
            }
        }
        response
    }
}
