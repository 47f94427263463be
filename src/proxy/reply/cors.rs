//! Lets scripts on the origins in `[cors]` send an idempotency key and read the proxy's own
//! responses (Fetch §3.2).
//!
//! The upstream remains responsible for the CORS headers of its responses, and for approving
//! preflights. The proxy hides the key headers from a preflight, and adds them to the allowed
//! headers if the upstream approves it.

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode,
    header::{
        ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS,
        ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS,
        ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD,
        ORIGIN, VARY,
    },
};
use oncegate_core::idempotency::{message::request::is_preflight, record::response::STATUS_HEADER};

use super::{IdempotencyStatus, problem::IsProblem};
use crate::{
    proxy::body::{self, Body},
    upstream::headers::list,
};

/// The `[cors]` section.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Origins as browsers serialize them, such as `https://shop.example`. Empty disables CORS
    /// handling.
    pub allow_origins: Vec<String>,
    /// Whether scripts may read responses to requests that were sent with cookies.
    pub allow_credentials: bool,
    /// The headers that carry an idempotency key on any route, and `Idempotency-Cancel`.
    pub key_headers: Vec<HeaderName>,
}

/// The parts of a request that determine the CORS headers of its response.
pub(crate) struct CorsRequest {
    /// The request's `Origin`, if it is in `allow_origins`.
    origin: Option<HeaderValue>,
    allow_credentials: bool,
    preflight: Option<Preflight>,
}

/// A preflight from an allowed origin that asks to send a key header.
struct Preflight {
    method: HeaderValue,
    key_headers: Vec<String>,
    other_headers: Vec<String>,
}

impl Preflight {
    /// Removes the key headers from `Access-Control-Request-Headers`, because many frameworks
    /// refuse the whole preflight if it lists a header that they do not know.
    fn take(settings: &Settings, headers: &mut HeaderMap) -> Option<Self> {
        let method = headers.get(ACCESS_CONTROL_REQUEST_METHOD)?.clone();
        let requested = list(headers, ACCESS_CONTROL_REQUEST_HEADERS);
        let (key_headers, other_headers): (Vec<String>, Vec<String>) = requested
            .map(|name| String::from_utf8_lossy(name).into_owned())
            .partition(|name| {
                settings
                    .key_headers
                    .iter()
                    .any(|key| name.eq_ignore_ascii_case(key.as_str()))
            });
        if key_headers.is_empty() {
            return None;
        }
        headers.remove(ACCESS_CONTROL_REQUEST_HEADERS);
        // Browsers put no space after the commas, and some servers rely on that.
        extend_list(
            headers,
            ACCESS_CONTROL_REQUEST_HEADERS,
            &other_headers.join(","),
        );
        Some(Self {
            method,
            key_headers,
            other_headers,
        })
    }

    /// Returns an approval that the browser must not cache, so that the upstream decides again once
    /// it responds.
    fn temporary_approval(&self) -> Response<Body> {
        let mut response = Response::new(body::full(Bytes::new()));
        *response.status_mut() = StatusCode::NO_CONTENT;
        let headers = response.headers_mut();
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, self.method.clone());
        headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("0"));
        extend_list(
            headers,
            ACCESS_CONTROL_ALLOW_HEADERS,
            &self.other_headers.join(", "),
        );
        response
    }
}

impl CorsRequest {
    /// Reads `request`, and rewrites it if it is a preflight. Returns `None` if no origin is
    /// configured.
    pub(crate) fn prepare<B>(settings: &Settings, request: &mut Request<B>) -> Option<Box<Self>> {
        if settings.allow_origins.is_empty() {
            return None;
        }
        let mut origins = request.headers().get_all(ORIGIN).iter();
        let only_origin = origins.next().filter(|_| origins.next().is_none()).cloned();
        let origin = only_origin.filter(|origin| {
            settings
                .allow_origins
                .iter()
                .any(|allowed| origin == allowed)
        });
        let preflight = if origin.is_some() && is_preflight(request.method(), request.headers()) {
            Preflight::take(settings, request.headers_mut())
        } else {
            None
        };
        Some(Box::new(Self {
            origin,
            allow_credentials: settings.allow_credentials,
            preflight,
        }))
    }

    /// Adds the CORS headers to the request's response.
    pub(crate) fn apply(&self, response: &mut Response<Body>) {
        // `IsProblem` marks the proxy's own error responses, which have no CORS headers from the
        // upstream.
        if response.extensions().get::<IsProblem>().is_some() {
            // After a failed preflight the browser would not send the request, and the script would
            // get a network error instead of the problem document.
            if let Some(preflight) = &self.preflight
                && response.status().is_server_error()
            {
                *response = preflight.temporary_approval();
            }
            self.allow_origin(response.headers_mut());
        } else if is_replay_or_denial(response.headers()) {
            self.allow_origin(response.headers_mut());
        }
        // If the preflight was approved for this origin, also allow the key headers that were
        // removed from it.
        if let Some(preflight) = &self.preflight
            && response.status().is_success()
            && let Some(allowed) = response.headers().get(ACCESS_CONTROL_ALLOW_ORIGIN)
            && (allowed == "*" || Some(allowed) == self.origin.as_ref())
        {
            extend_list(
                response.headers_mut(),
                ACCESS_CONTROL_ALLOW_HEADERS,
                &preflight.key_headers.join(", "),
            );
        }
    }

    fn allow_origin(&self, headers: &mut HeaderMap) {
        if !list(headers, VARY).any(|name| name.eq_ignore_ascii_case(b"origin")) {
            extend_list(headers, VARY, "Origin");
        }
        let Some(origin) = &self.origin else { return };
        let previous = headers
            .try_insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone())
            .ok()
            .flatten();
        if self.allow_credentials {
            let _ = headers.try_insert(
                ACCESS_CONTROL_ALLOW_CREDENTIALS,
                HeaderValue::from_static("true"),
            );
        } else if previous.as_ref() != Some(origin) {
            // If the upstream allowed credentials, it did not do so for this origin.
            headers.remove(ACCESS_CONTROL_ALLOW_CREDENTIALS);
        }
        extend_list(
            headers,
            ACCESS_CONTROL_EXPOSE_HEADERS,
            "Retry-After, WWW-Authenticate",
        );
    }
}

/// Returns whether the response is a replay, or a denial by `forward_auth` or `replay.authorize`.
/// The upstream produced those without receiving this request's `Origin`, so it could not add the
/// right CORS headers.
fn is_replay_or_denial(headers: &HeaderMap) -> bool {
    headers.get(STATUS_HEADER).is_some_and(|status| {
        status == IdempotencyStatus::Replayed.as_str()
            || status == IdempotencyStatus::NotExecuted.as_str()
    })
}

/// Appends `members` to a comma-separated header, and merges its lines into one.
fn extend_list(headers: &mut HeaderMap, name: HeaderName, members: &str) {
    if members.is_empty() {
        return;
    }
    let all: Vec<&[u8]> = list(headers, name.clone())
        .chain([members.as_bytes()])
        .collect();
    let joined: Vec<u8> = all.join(b", ".as_slice());
    if let Ok(value) = HeaderValue::from_bytes(&joined) {
        let _ = headers.try_insert(name, value);
    }
}
