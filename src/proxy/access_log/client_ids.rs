//! Decides which of a client's IDs may be logged. Some clients use their idempotency key as a
//! request ID or trace ID too, and keys are never logged.

use http::{HeaderMap, HeaderName, request::Parts};
use memchr::memmem;
use oncegate_core::idempotency::{Admission, FieldSource, Rejection, policy::KeyRules};

use crate::{proxy::request::is_unread_key_header, telemetry::trace_context::TraceContext};

const REQUEST_ID: &str = "x-request-id";
const TRACEPARENT: &str = "traceparent";

const MAX_REQUEST_ID_LENGTH: usize = 128;

/// A shorter value of a header that the route does not read, such as `X-Idempotent: 1`, is no key.
const MIN_UNREAD_KEY_LENGTH: usize = 8;

fn has_client_ids(headers: &HeaderMap) -> bool {
    // One pass over the names that are present is cheaper than two lookups.
    headers
        .keys()
        .any(|name| matches!(name.as_str(), REQUEST_ID | TRACEPARENT))
}

/// The IDs that a client has sent. Each is `None` if it is missing, invalid or not safe to log.
#[derive(Debug, Default)]
pub(crate) struct ClientIds {
    pub(crate) request_id: Option<String>,
    pub(crate) trace: Option<TraceContext>,
}

impl ClientIds {
    pub(crate) fn loggable(rules: &KeyRules, request: &Parts, admission: &Admission) -> Self {
        if !has_client_ids(&request.headers) {
            return Self::default();
        }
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
/// valid key, and in other headers that look like one. Returns `None` if the body may contain a key
/// that has not been extracted.
fn sent_keys(rules: &KeyRules, request: &Parts, admission: &Admission) -> Option<Vec<Normalized>> {
    let mut keys = Vec::new();
    for (name, value) in &request.headers {
        if value.len() >= MIN_UNREAD_KEY_LENGTH && is_unread_key_header(rules, name) {
            keys.push(Normalized::new(value.as_bytes()));
        }
    }

    for field in rules.fields() {
        match field {
            FieldSource::Header(name) => {
                for line in request.headers.get_all(name) {
                    keys.push(Normalized::new(line.as_bytes()));
                }
            }
            FieldSource::Query(name) => {
                let query = request.uri.query().unwrap_or_default();
                for (parameter, value) in form_urlencoded::parse(query.as_bytes()) {
                    if parameter == *name {
                        keys.push(Normalized::new(value.as_bytes()));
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
fn keys_in_body(admission: &Admission) -> Option<Vec<Normalized>> {
    match admission {
        // A `request-hash` key is computed by the proxy, so the client has not sent it.
        Admission::Protect(key) | Admission::Shadow(Ok(key)) if key.is_request_hash() => {
            Some(Vec::new())
        }
        // A key that combines several fields has one part for each of them.
        Admission::Protect(key) | Admission::Shadow(Ok(key)) => Some(
            key.parts()
                .map(|part| Normalized::new(part.as_bytes()))
                .collect(),
        ),
        // The request has no key, or the route does not look for one.
        Admission::Passthrough(_) | Admission::Reject(Rejection::KeyMissing) => Some(Vec::new()),
        // The body has not been read, or it may have a key that was rejected.
        Admission::Reject(_) | Admission::Shadow(Err(_)) | Admission::NeedsBody => None,
    }
}

fn loggable_request_id(headers: &HeaderMap, keys: &[Normalized]) -> Option<String> {
    /// An ID that contains a key is omitted however short the key is, unless it is empty.
    const MIN_KEY_LENGTH: usize = 1;

    let name = const { HeaderName::from_static(REQUEST_ID) };
    let id = headers.get(name)?.to_str().ok()?;
    let is_valid = (1..=MAX_REQUEST_ID_LENGTH).contains(&id.len())
        && id.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_valid || Normalized::new(id.as_bytes()).reveals_key(MIN_KEY_LENGTH, keys) {
        return None;
    }
    Some(id.to_owned())
}

fn loggable_trace(headers: &HeaderMap, keys: &[Normalized]) -> Option<TraceContext> {
    /// A trace ID that contains a shorter key is still logged, as that often happens by chance.
    const MIN_KEY_LENGTH: usize = 8;

    let context = TraceContext::from_headers(headers)?;

    let ids = [&context.trace.0[..], &context.parent].map(Normalized::hex);
    if ids.iter().any(|id| id.reveals_key(MIN_KEY_LENGTH, keys)) {
        return None;
    }
    Some(context)
}

/// An ID or a key without case and punctuation, because UUIDs are written both with and without
/// dashes.
struct Normalized(Vec<u8>);

impl Normalized {
    fn new(text: &[u8]) -> Self {
        let mut normalized = text.to_ascii_lowercase();
        normalized.retain(u8::is_ascii_alphanumeric);
        Self(normalized)
    }

    fn hex(bytes: &[u8]) -> Self {
        Self(hex::encode(bytes).into_bytes())
    }

    /// Returns whether this ID is part of one of `keys`, or contains a key of at least
    /// `min_key_length` characters.
    fn reveals_key(&self, min_key_length: usize, keys: &[Self]) -> bool {
        keys.iter()
            .any(|key| key.contains(self) || (key.0.len() >= min_key_length && self.contains(key)))
    }

    fn contains(&self, other: &Self) -> bool {
        memmem::find(&self.0, &other.0).is_some()
    }
}
