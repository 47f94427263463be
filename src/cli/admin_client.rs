//! The CLI's client for the admin API. [`connection`] finds its address and token.

mod connection;

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode, header};
use oncegate_core::idempotency::RecordId;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub(super) use self::connection::{
    AdminArgs, OnError, configured_address, configured_token, connect_address, load_settings,
    parse_address,
};
use super::{Exit, blocking::block_on, error::CliError};
use crate::{
    admin::api_types::{ListQuery, MAX_PAGE_SIZE, RecordPage},
    http_client::{HttpClient, Limits, RequestError},
};

const UNEXPECTED_RESPONSE: &str = "unexpected response; is this the oncegate admin API?";

/// A page of 500 records is at most about 4 MiB. The timeout allows for a slow store.
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(10),
    max_body_bytes: 8 << 20,
};

/// A client for one instance's admin API.
pub(super) struct AdminClient {
    pub(super) address: String,
    token: String,
}

impl AdminClient {
    pub(super) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        self.request(Method::GET, path, None)
    }

    pub(super) fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, CliError> {
        self.request(Method::POST, path, body)
    }

    /// Sends a request and returns the JSON body of a 200 or 202. Other responses become errors
    /// that quote the `detail` member of the response.
    fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, CliError> {
        let (status, json) = self.exchange(method, path, body)?;

        match (status, json) {
            (StatusCode::OK | StatusCode::ACCEPTED, Some(json)) => from_json(json),
            (status, json) => Err(status_error(&self.address, status, json.as_ref())),
        }
    }

    /// Returns the record, or `None` if it does not exist.
    pub(super) fn find_record<T: DeserializeOwned>(
        &self,
        record_id: RecordId,
    ) -> Result<Option<T>, CliError> {
        let path = format!("/records/{record_id}");
        let (status, json) = self.exchange(Method::GET, &path, None)?;

        match (status, json) {
            (StatusCode::OK, Some(json)) => from_json(json).map(Some),
            // Only a 404 with JSON counts. One without JSON comes from some other server.
            (StatusCode::NOT_FOUND, Some(_)) => Ok(None),
            (status, json) => Err(status_error(&self.address, status, json.as_ref())),
        }
    }

    /// Returns the pages of `GET /records` with these filters. The iterator ends after the first
    /// error. The API may list a record more than once.
    pub(super) fn record_pages(
        &self,
        filters: ListQuery,
    ) -> impl Iterator<Item = Result<RecordPage, CliError>> {
        // This is `None` after the last page and after an error.
        let mut next_query = Some(ListQuery {
            limit: Some(MAX_PAGE_SIZE),
            ..filters
        });

        std::iter::from_fn(move || {
            let mut query = next_query.take()?;
            let result = self.record_page(&query);

            if let Ok(page) = &result
                && page.cursor.is_some()
            {
                query.cursor = page.cursor.clone();
                next_query = Some(query);
            }
            Some(result)
        })
    }

    fn record_page(&self, query: &ListQuery) -> Result<RecordPage, CliError> {
        let encoded = serde_urlencoded::to_string(query).map_err(CliError::failed)?;
        self.get(&format!("/records?{encoded}"))
    }

    /// Sends a request with the token. Returns the status, and the body if it is JSON.
    fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(StatusCode, Option<Value>), CliError> {
        let Ok(bearer) = HeaderValue::try_from(format!("Bearer {}", self.token)) else {
            return Err(CliError::usage(
                "the admin token contains characters that are not allowed in an HTTP header",
            ));
        };

        let head = Request::builder()
            .method(method)
            .uri(format!("http://{}{path}", self.address))
            .header(header::AUTHORIZATION, bearer)
            .header(header::CONTENT_TYPE, "application/json");
        let body = match body {
            Some(json) => Bytes::from(json.to_string()),
            None => Bytes::new(),
        };

        let response = block_on(send(head, body, LIMITS))?;
        match response {
            Ok((status, text)) => Ok((status, serde_json::from_str(&text).ok())),
            Err(error) => Err(CliError::unavailable(describe_error(&self.address, &error))),
        }
    }
}

/// Sends a request on a new connection. Control characters are removed so that the response body is
/// safe to print.
async fn send(
    head: http::request::Builder,
    body: Bytes,
    limits: Limits,
) -> Result<(StatusCode, String), RequestError> {
    let request = head.body(body)?;
    let no_tls = None;
    let response = HttpClient::new(no_tls, limits).send(request).await?;

    let text = String::from_utf8_lossy(response.body())
        .chars()
        .filter(|&character| character == '\n' || !character.is_control())
        .collect();
    Ok((response.status(), text))
}

/// Sends a GET request, and returns the status and body. Unlike [`AdminClient::get`], this sends no
/// token and accepts any status.
pub(super) async fn get(
    address: &str,
    path: &str,
    limits: Limits,
) -> Result<(StatusCode, String), RequestError> {
    let head = Request::get(format!("http://{address}{path}"));
    send(head, Bytes::new(), limits).await
}

/// Returns the message for a failed request to the admin API at `address`.
pub(super) fn describe_error(address: &str, error: &RequestError) -> String {
    let RequestError::Connect(reason) = error else {
        return format!("no valid response from {address}: {error}");
    };

    format!(
        "cannot connect to the admin API at {address}: {reason}; check that oncegate is running, \
         or pass --admin HOST:PORT"
    )
}

fn from_json<T: DeserializeOwned>(json: Value) -> Result<T, CliError> {
    serde_json::from_value(json).map_err(|_| CliError::unavailable(UNEXPECTED_RESPONSE))
}

/// Returns the error for an unsuccessful response, whose JSON body is `problem`.
fn status_error(address: &str, status: StatusCode, problem: Option<&Value>) -> CliError {
    let detail = problem
        .and_then(|problem| problem["detail"].as_str())
        .unwrap_or(UNEXPECTED_RESPONSE);

    let exit = match status {
        // The token was rejected, or the store is unavailable. A 200 is an error only if it has no
        // JSON body, which means that it comes from some other server.
        StatusCode::UNAUTHORIZED
        | StatusCode::FORBIDDEN
        | StatusCode::SERVICE_UNAVAILABLE
        | StatusCode::OK => Exit::Unavailable,
        // The instance has refused to reload.
        StatusCode::UNPROCESSABLE_ENTITY => Exit::Config,
        _ => Exit::Failed,
    };

    let message = format!("{address} returned {}: {detail}", status.as_u16());
    CliError::new(exit, message)
}
