//! Removes trailers that are unsafe to forward. `upstream::body` calls these filters with the
//! *nominated* names, which are hop-by-hop because the message's `Connection` header listed them.

use http::{HeaderMap, HeaderName};
use oncegate_core::idempotency::{
    identity::fingerprint::selects_operation, message::request::filter_headers,
};

use super::{FRAMING, NominatedHeaders, forwarded, is_hop_by_hop, is_one_of, is_record_id};

/// Some upstreams merge trailers into the headers. These names would then override headers that the
/// proxy has checked.
const FORBIDDEN_REQUEST_TRAILERS: [&str; 19] = [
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
    "origin",
];

/// These fields describe the content, so they are valid only before it (RFC 9110 §6.5.1).
const FORBIDDEN_RESPONSE_TRAILERS: [&str; 4] = [
    "trailer",
    "content-encoding",
    "content-type",
    "content-range",
];

/// Removes framing, credential, identity, forwarding and hop-by-hop names from request trailers.
pub(crate) fn filter_request(trailers: HeaderMap, nominated: &NominatedHeaders) -> HeaderMap {
    let is_forbidden = |name: &HeaderName| {
        is_forbidden_in_any_message(name, nominated)
            || is_one_of(name, &FORBIDDEN_REQUEST_TRAILERS)
            // Besides the nominated names, `nominated` carries the headers that the configuration
            // uses for keys and in `scope`.
            || nominated.is_excluded_trailer(name)
            || forwarded::is_forwarding(name)
            // Only the proxy may set `Idempotency-Record-Id`.
            || is_record_id(name)
            // Method overrides and names such as `SOAPAction` choose the operation. As headers they
            // are part of the fingerprint, which a trailer would bypass.
            || selects_operation(name.as_str())
    };
    // `filter_headers` keeps the names for which the closure returns `true`.
    filter_headers(&trailers, |name| !is_forbidden(name))
}

/// Removes framing, content metadata and hop-by-hop names from response trailers.
pub(crate) fn filter_response(trailers: HeaderMap, nominated: &NominatedHeaders) -> HeaderMap {
    let is_forbidden = |name: &HeaderName| {
        is_forbidden_in_any_message(name, nominated)
            || is_one_of(name, &FORBIDDEN_RESPONSE_TRAILERS)
    };
    filter_headers(&trailers, |name| !is_forbidden(name))
}

fn is_forbidden_in_any_message(name: &HeaderName, nominated: &NominatedHeaders) -> bool {
    is_hop_by_hop(name) || nominated.contains(name) || is_one_of(name, &FRAMING)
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
            "content-length: 1",
            "transfer-encoding: chunked",
            "host: x",
            "te: x",
            "x-hop: 1",
            "x-sum: 2",
            "grpc-status: 0",
        ]);
        let nominated_headers = NominatedHeaders::listed_in(&header_map(&["connection: X-Hop"]));

        let request_trailers = filter_request(trailers.clone(), &nominated_headers);
        assert_eq!(
            header_lines(&request_trailers),
            ["x-sum: 1", "x-sum: 2", "grpc-status: 0"]
        );

        let response_trailers = filter_response(trailers, &nominated_headers);
        assert!(
            response_trailers.contains_key("authorization"),
            "credentials are filtered only from requests"
        );
        for removed in ["content-length", "transfer-encoding", "host", "te", "x-hop"] {
            assert!(!response_trailers.contains_key(removed), "{removed}");
        }
    }
}
