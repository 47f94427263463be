//! Removes trailers that are unsafe to forward.
//!
//! Some of the unsafe names depend on the message's head, which is gone by the time its trailers
//! arrive. A [`TrailerFilter`] keeps them until then. A request's filter is stored in the request's
//! extensions.

use std::sync::Arc;

use http::{Extensions, HeaderMap, HeaderName, request};
use oncegate_core::idempotency::{
    identity::{
        header_names::selects_operation,
        received::{FRAMING, NominatedHeaders, is_forwarding, is_hop_by_hop, is_never_forwarded},
    },
    message::request::{filter_headers, is_same_name},
};

/// Some upstreams merge trailers into the headers. These names would then override headers that the
/// proxy has checked.
const FORBIDDEN_REQUEST_TRAILERS: [&str; 20] = [
    "authorization",
    "cookie",
    "set-cookie",
    "x-api-key",
    "x-auth-token",
    "idempotency-key",
    "x-idempotency-key",
    "content-encoding",
    "content-range",
    "content-type",
    "cache-control",
    "expect",
    "max-forwards",
    "range",
    "if-match",
    "if-none-match",
    "trailer",
    "via",
    "cdn-loop",
    "origin",
];

/// These fields describe the content, so they are valid only before it (RFC 9110 §6.5.1).
const FORBIDDEN_RESPONSE_TRAILERS: [&str; 4] = [
    "trailer",
    "content-encoding",
    "content-type",
    "content-range",
];

#[derive(Clone, Debug, Default)]
pub(in crate::upstream) struct TrailerFilter {
    nominated: NominatedHeaders,
    /// The request headers that the configuration uses for keys and in `scope`.
    configured: Option<Arc<[HeaderName]>>,
}

/// Marks `names`, and their spellings with underscores, for removal from the request's trailers. An
/// upstream that merges trailers into headers would otherwise trust values that the proxy never
/// checked.
///
/// Call this after [`super::rewrite_request`], which would replace the filter and lose `names`.
pub(crate) fn exclude_from_trailers(head: &mut request::Parts, names: &Arc<[HeaderName]>) {
    let filter = head.extensions.get_or_insert_default::<TrailerFilter>();
    filter.configured = Some(Arc::clone(names));
}

impl TrailerFilter {
    pub(super) fn new(nominated: NominatedHeaders) -> Self {
        Self {
            nominated,
            configured: None,
        }
    }

    pub(in crate::upstream) fn of_request(extensions: &Extensions) -> Self {
        extensions.get::<Self>().cloned().unwrap_or_default()
    }

    pub(in crate::upstream) fn filter_request(&self, trailers: HeaderMap) -> HeaderMap {
        filter_headers(&trailers, |name| self.allows_in_request(name))
    }

    pub(in crate::upstream) fn filter_response(&self, trailers: HeaderMap) -> HeaderMap {
        filter_headers(&trailers, |name| self.allows_in_response(name))
    }

    fn allows_in_request(&self, name: &HeaderName) -> bool {
        let is_forbidden = self.is_forbidden_in_any_message(name)
            || FORBIDDEN_REQUEST_TRAILERS.contains(&name.as_str())
            || self.is_configured(name)
            || is_forwarding(name)
            || is_never_forwarded(name)
            // Method overrides and names such as `SOAPAction` choose the operation. As headers they
            // are part of the fingerprint, which a trailer would bypass.
            || selects_operation(name.as_str());
        !is_forbidden
    }

    fn allows_in_response(&self, name: &HeaderName) -> bool {
        !self.is_forbidden_in_any_message(name)
            && !FORBIDDEN_RESPONSE_TRAILERS.contains(&name.as_str())
    }

    fn is_forbidden_in_any_message(&self, name: &HeaderName) -> bool {
        is_hop_by_hop(name) || self.nominated.contains(name) || FRAMING.contains(&name.as_str())
    }

    fn is_configured(&self, name: &HeaderName) -> bool {
        let configured_names = self.configured.as_deref().unwrap_or_default();
        configured_names
            .iter()
            .any(|configured| is_same_name(configured.as_str(), name.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::tests::{header_lines, header_map};

    #[test]
    fn forbidden_trailers_are_removed() {
        let trailers = header_map(&[
            "x-sum: 1",
            "authorization: x",
            "cookie: x",
            "idempotency-key: x",
            "forwarded: x",
            "x-forwarded-for: x",
            "x_forwarded_for: x",
            "x-http-method-override: DELETE",
            "content-length: 1",
            "content_length: 1",
            "transfer-encoding: chunked",
            "host: x",
            "te: x",
            "x-hop: 1",
            "x-sum: 2",
            "grpc-status: 0",
        ]);
        let nominated = NominatedHeaders::listed_in(&header_map(&["connection: X-Hop"]));
        let filter = TrailerFilter::new(nominated);

        let request_trailers = filter.filter_request(trailers.clone());
        assert_eq!(
            header_lines(&request_trailers),
            ["x-sum: 1", "x-sum: 2", "grpc-status: 0"]
        );

        let response_trailers = filter.filter_response(trailers);
        assert!(
            response_trailers.contains_key("authorization"),
            "credentials are filtered only from requests"
        );
        for removed in ["content-length", "transfer-encoding", "host", "te", "x-hop"] {
            assert!(!response_trailers.contains_key(removed), "{removed}");
        }
    }
}
