//! Decides whether the client's `X-Request-Id` and `traceparent` may be logged.
//!
//! Idempotency keys are never logged, but some clients use their key as a request ID or trace ID
//! too. Each ID is therefore compared with every value that the client may have meant as a key.

use http::{HeaderMap, HeaderName, request::Parts};
use memchr::memmem;
use oncegate_core::idempotency::{Admission, FieldSource, Rejection, policy::KeyRules};

use crate::telemetry::trace_context::TraceContext;

const REQUEST_ID: &str = "x-request-id";
const TRACEPARENT: &str = "traceparent";

/// A longer `X-Request-Id` is not logged.
const MAX_REQUEST_ID_LENGTH: usize = 128;

/// Returns whether `headers` has a request ID or a trace context.
pub(super) fn has_any(headers: &HeaderMap) -> bool {
    // One pass over the names that are present is cheaper than two lookups.
    headers
        .keys()
        .any(|name| matches!(name.as_str(), REQUEST_ID | TRACEPARENT))
}

/// The IDs that a client has sent. Each is `None` if it is missing, invalid or not safe to log.
#[derive(Debug, Default)]
pub(super) struct ClientIds {
    pub(super) request_id: Option<String>,
    pub(super) trace: Option<TraceContext>,
}

impl ClientIds {
    /// Returns the IDs of `request` that do not reveal its key. `rules` says where the route looks
    /// for a key, and `admission` holds the key if one was found.
    pub(super) fn loggable(rules: &KeyRules, request: &Parts, admission: &Admission) -> Self {
        let Some(keys) = sent_keys(rules, request, admission) else {
            // Either ID could reveal a key that is not known.
            return Self::default();
        };

        Self {
            request_id: loggable_request_id(&request.headers, &keys),
            trace: loggable_trace(&request.headers, &keys),
        }
    }
}

/// Returns every value that the client sent in the route's key sources, whether or not it is a
/// valid key. Returns `None` if the body may contain a key that has not been extracted.
fn sent_keys(rules: &KeyRules, request: &Parts, admission: &Admission) -> Option<Vec<Vec<u8>>> {
    let mut keys = Vec::new();
    for field in rules.fields() {
        match field {
            FieldSource::Header(name) => {
                for line in request.headers.get_all(name) {
                    keys.push(line.as_bytes().to_vec());
                }
            }
            FieldSource::Query(name) => {
                let query = request.uri.query().unwrap_or_default();
                for (parameter, value) in form_urlencoded::parse(query.as_bytes()) {
                    if parameter == *name {
                        keys.push(value.as_bytes().to_vec());
                    }
                }
            }
            FieldSource::Json(_)
            | FieldSource::Xml(_)
            | FieldSource::Form(_)
            | FieldSource::Body => keys.extend(keys_in_body(admission)?),
        }
    }
    Some(keys)
}

/// Returns the key values that may have come from the body, or `None` if they are not known. The
/// body is not parsed again, so only a key that `admission` holds is known.
fn keys_in_body(admission: &Admission) -> Option<Vec<Vec<u8>>> {
    match admission {
        // A `request-hash` key is computed by the proxy, so the client has not sent it.
        Admission::Protect(key) | Admission::Shadow(Ok(key)) if key.is_request_hash() => {
            Some(Vec::new())
        }
        // A key that combines several fields has one part for each of them.
        Admission::Protect(key) | Admission::Shadow(Ok(key)) => {
            Some(key.parts().map(|part| part.as_bytes().to_vec()).collect())
        }
        // The request has no key, or the route does not look for one.
        Admission::Passthrough(_) | Admission::Reject(Rejection::KeyMissing) => Some(Vec::new()),
        // The body has not been read, or it may have a key that was rejected.
        Admission::Reject(_) | Admission::Shadow(Err(_)) | Admission::NeedsBody => None,
    }
}

/// Returns `X-Request-Id`, unless it is invalid or logging it would reveal one of `keys`.
fn loggable_request_id(headers: &HeaderMap, keys: &[Vec<u8>]) -> Option<String> {
    /// An ID that contains a key is omitted however short the key is.
    const MIN_KEY_LENGTH: usize = 0;

    let name = const { HeaderName::from_static(REQUEST_ID) };
    let id = headers.get(name)?.to_str().ok()?;
    let is_valid = (1..=MAX_REQUEST_ID_LENGTH).contains(&id.len())
        && id.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_valid || reveals_key(id, MIN_KEY_LENGTH, keys) {
        return None;
    }
    Some(id.to_owned())
}

/// Returns the client's trace context, unless logging it would reveal one of `keys`.
fn loggable_trace(headers: &HeaderMap, keys: &[Vec<u8>]) -> Option<TraceContext> {
    /// A trace ID that contains a shorter key is still logged, as that often happens by chance.
    const MIN_KEY_LENGTH: usize = 8;

    let context = TraceContext::from_headers(headers)?;

    // The format is `version-traceid-parentid-flags`. Only the two IDs can hold a key.
    let text = context.to_string();
    let mut ids = text.split('-').skip(1).take(2);
    if ids.any(|id| reveals_key(id, MIN_KEY_LENGTH, keys)) {
        return None;
    }
    Some(context)
}

/// Returns whether `id` is part of one of `keys`, or contains a key of at least `min_key_length`
/// characters.
fn reveals_key(id: &str, min_key_length: usize, keys: &[Vec<u8>]) -> bool {
    for key in keys {
        let id = normalize(id.as_bytes());
        let key = normalize(key);

        let is_part_of_key = memmem::find(&key, &id).is_some();
        let contains_key = key.len() >= min_key_length && memmem::find(&id, &key).is_some();
        if is_part_of_key || contains_key {
            return true;
        }
    }
    false
}

/// Removes case and punctuation from `text`, because UUIDs are written both with and without
/// dashes.
fn normalize(text: &[u8]) -> Vec<u8> {
    text.iter()
        .filter(|byte| byte.is_ascii_alphanumeric())
        .map(u8::to_ascii_lowercase)
        .collect()
}
