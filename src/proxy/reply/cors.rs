//! Lets scripts on the origins in `[cors]` send an idempotency key and read the proxy's own
//! responses (Fetch §3.2).
//!
//! A *preflight* is the OPTIONS request with which a browser asks whether it may send the real
//! request. The *key headers* are the request headers that only the proxy needs to know, such as
//! `Idempotency-Key`.
//!
//! The upstream remains responsible for approving preflights, and for the CORS headers of its
//! responses. The proxy does three things:
//!
//! - It hides the key headers from a preflight, and adds them to the upstream's approval.
//! - It approves such a preflight itself if it would otherwise answer with its own 5xx.
//! - It adds CORS headers to its own errors, to replays, and to the upstream's denials of
//!   authorization requests.
//!
//! With `allow_origins = ["*"]`, it does none of these, and only lets
//! [every origin](allow_any_origin) read some of its own errors.
//!
//! Without `[cors]`, it allows no origin. Clients such as Workbox retry only after a network error,
//! so they would drop a request whose error they can read. Browsers also refuse a response to which
//! a proxy in front has added a second `Access-Control-Allow-Origin`.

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
use oncegate_core::idempotency::{
    HeaderList,
    message::request::{is_preflight, single_header},
    policy::STATUS_HEADER,
};

use super::problem::IsProblem;
use crate::{
    answer::IdempotencyStatus,
    proxy::body::{self, Body},
    upstream::headers::list,
};

/// The headers of a problem that a script can read only if they are listed.
const EXPOSED_HEADERS: &str = "Retry-After, WWW-Authenticate";

/// The value of `cors.allow_origins`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AllowedOrigins {
    /// The list is empty.
    #[default]
    None,
    /// The list is `["*"]`.
    Any,
    /// At least one origin, as browsers serialize it, such as `https://shop.example`.
    Listed(Vec<String>),
}

/// The `[cors]` section.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The origins whose scripts may read the proxy's own responses.
    pub allow_origins: AllowedOrigins,
    /// Whether scripts may read responses to requests that were sent with cookies.
    pub allow_credentials: bool,
    /// The headers that carry an idempotency key on any route, and `Idempotency-Cancel`.
    pub key_headers: Vec<HeaderName>,
}

impl Settings {
    fn is_key_header(&self, name: &str) -> bool {
        self.key_headers
            .iter()
            .any(|key_header| name.eq_ignore_ascii_case(key_header.as_str()))
    }
}

/// A preflight from an allowed origin that asks to send a key header.
struct KeyPreflight {
    method: HeaderValue,
    /// Each appears once, so that a client cannot make the answer too large for a proxy in front.
    key_headers: Vec<String>,
    other_headers: Vec<String>,
}

impl KeyPreflight {
    /// Removes the key headers from `Access-Control-Request-Headers`, because many frameworks
    /// reject the whole preflight if it lists a header that they do not know. Returns `None` if it
    /// lists no key header.
    fn take(settings: &Settings, headers: &mut HeaderMap) -> Option<Self> {
        let method = headers.get(ACCESS_CONTROL_REQUEST_METHOD)?.clone();

        let mut key_headers = Vec::new();
        let mut other_headers = Vec::new();
        for member in list(headers, ACCESS_CONTROL_REQUEST_HEADERS) {
            let name = String::from_utf8_lossy(member).into_owned();
            if !settings.is_key_header(&name) {
                other_headers.push(name);
                continue;
            }

            let is_same = |known: &String| known.eq_ignore_ascii_case(&name);
            if !key_headers.iter().any(is_same) {
                key_headers.push(name);
            }
        }
        if key_headers.is_empty() {
            return None;
        }

        // Browsers put no space after the commas, and some servers rely on that.
        let remaining = other_headers.join(",");
        headers.remove(ACCESS_CONTROL_REQUEST_HEADERS);
        extend_list(headers, ACCESS_CONTROL_REQUEST_HEADERS, &remaining);

        Some(Self {
            method,
            key_headers,
            other_headers,
        })
    }

    /// Returns an approval that the browser must not cache, so that the upstream decides again once
    /// it responds. [`CorsRequest::apply`] then adds the origin and the key headers.
    fn temporary_approval(&self) -> Response<Body> {
        let mut response = Response::new(body::full(Bytes::new()));
        *response.status_mut() = StatusCode::NO_CONTENT;

        let headers = response.headers_mut();
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, self.method.clone());
        headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("0"));
        let names = self.other_headers.join(", ");
        extend_list(headers, ACCESS_CONTROL_ALLOW_HEADERS, &names);

        response
    }
}

/// The parts of a request that determine the CORS headers of its response.
pub(crate) struct CorsRequest {
    /// The request's `Origin`, if it is in `allow_origins`.
    origin: Option<HeaderValue>,
    allow_credentials: bool,
    key_preflight: Option<KeyPreflight>,
}

impl CorsRequest {
    /// Reads `request`, and rewrites it if it is a preflight. Returns `None` if no origin is
    /// listed by name.
    pub(crate) fn prepare<B>(settings: &Settings, request: &mut Request<B>) -> Option<Box<Self>> {
        let listed = match &settings.allow_origins {
            AllowedOrigins::None | AllowedOrigins::Any => return None,
            AllowedOrigins::Listed(listed) => listed,
        };

        let origin = single_header(request.headers(), ORIGIN)
            .ok()
            .flatten()
            .filter(|origin| listed.iter().any(|allowed| *origin == allowed))
            .cloned();
        let is_allowed_preflight =
            origin.is_some() && is_preflight(request.method(), request.headers());
        let key_preflight = if is_allowed_preflight {
            KeyPreflight::take(settings, request.headers_mut())
        } else {
            None
        };

        Some(Box::new(Self {
            origin,
            allow_credentials: settings.allow_credentials,
            key_preflight,
        }))
    }

    /// Adds the CORS headers to the request's response, in three steps. An approval that step 1
    /// creates is completed by steps 2 and 3.
    pub(crate) fn apply(&self, response: &mut Response<Body>) {
        let is_own_error = response.extensions().get::<IsProblem>().is_some();

        // 1. The proxy approves instead of sending its own 5xx, as when the upstream is down. After
        // a failed preflight, the script would see only a network error. After an approval, the
        // browser sends the real request, and the script can read the problem document.
        if let Some(preflight) = &self.key_preflight
            && is_own_error
            && response.status().is_server_error()
        {
            *response = preflight.temporary_approval();
        }

        // 2. The origin is added if the upstream has not produced the response for this request.
        if is_own_error || is_replay_or_denial(response.headers()) {
            self.allow_origin(response.headers_mut());
        }

        // 3. The key headers were removed from the preflight, so no approval lists them yet.
        if let Some(preflight) = &self.key_preflight
            && self.is_approved_by(response)
        {
            let names = preflight.key_headers.join(", ");
            extend_list(response.headers_mut(), ACCESS_CONTROL_ALLOW_HEADERS, &names);
        }
    }

    /// Lets scripts on the request's origin read a response, if that origin is allowed.
    fn allow_origin(&self, headers: &mut HeaderMap) {
        // Caches need `Vary` even if this origin is not allowed, because another one may be.
        let varies_by_origin = list(headers, VARY).any(|name| name.eq_ignore_ascii_case(b"origin"));
        if !varies_by_origin {
            extend_list(headers, VARY, "Origin");
        }

        let Some(origin) = &self.origin else {
            return;
        };

        // The upstream's headers may have filled the map, and `insert` would then panic. Here and
        // below, a header that does not fit is omitted instead.
        let replaced = headers.try_insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        let was_already_allowed = matches!(&replaced, Ok(Some(previous)) if previous == origin);

        if self.allow_credentials {
            let allowed = HeaderValue::from_static("true");
            let _ = headers.try_insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, allowed);
        } else if !was_already_allowed {
            // A replay may have this header from a response to another origin. Keeping it would
            // extend the upstream's permission to this one.
            headers.remove(ACCESS_CONTROL_ALLOW_CREDENTIALS);
        }

        extend_list(headers, ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED_HEADERS);
    }

    fn is_approved_by(&self, response: &Response<Body>) -> bool {
        if !response.status().is_success() {
            return false;
        }

        match response.headers().get(ACCESS_CONTROL_ALLOW_ORIGIN) {
            Some(allowed) => allowed == "*" || Some(allowed) == self.origin.as_ref(),
            None => false,
        }
    }
}

/// Lets a script on any origin read `response` if it is the proxy's own error, and
/// `allow_origins` is `["*"]`. Some clients, such as Parse's SDK, retry a 502 but no network error.
///
/// Call this only if a retry is protected. Browsers refuse `*` for `credentials: "include"`.
pub(crate) fn allow_any_origin(
    settings: &Settings,
    request: &HeaderMap,
    response: &mut Response<Body>,
) {
    let is_own_error = response.extensions().get::<IsProblem>().is_some();
    let allows_any = settings.allow_origins == AllowedOrigins::Any;
    if !is_own_error || !allows_any || !request.contains_key(ORIGIN) {
        return;
    }

    // A problem that takes the place of a response may have the upstream's own permission.
    let headers = response.headers_mut();
    if !headers.contains_key(ACCESS_CONTROL_ALLOW_ORIGIN) {
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
        headers.remove(ACCESS_CONTROL_ALLOW_CREDENTIALS);
    }
    extend_list(headers, ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED_HEADERS);
}

/// Returns the headers with which the upstream lets a script read a response, for a response that
/// takes its place.
pub(crate) fn response_headers(headers: &HeaderMap) -> HeaderList {
    let names = [
        ACCESS_CONTROL_ALLOW_ORIGIN,
        ACCESS_CONTROL_ALLOW_CREDENTIALS,
        ACCESS_CONTROL_EXPOSE_HEADERS,
        VARY,
    ];

    headers
        .iter()
        .filter(|(name, _)| names.contains(name))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// Returns whether the response is a replay or the upstream's denial of an authorization request
/// (`forward_auth` or `replay.authorize`), which the client gets with
/// `Idempotency-Status: not-executed`. A replay may have been produced for another `Origin`, and
/// the endpoint of a denial may be one that the upstream does not offer to scripts.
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

    let mut all_members: Vec<&[u8]> = list(headers, name.clone()).collect();
    all_members.push(members.as_bytes());
    let joined = all_members.join(b", ".as_slice());

    if let Ok(value) = HeaderValue::from_bytes(&joined) {
        let _ = headers.try_insert(name, value);
    }
}
