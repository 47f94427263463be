//! Removes trailers that are unsafe to forward. `upstream::body` calls these filters with the
//! *nominated* names, which are hop-by-hop because the message's `Connection` header listed them.

use http::HeaderMap;
use oncegate_core::idempotency::{
    identity::fingerprint::selects_operation, message::request::filter_headers,
};

use super::{FRAMING, NominatedHeaders, forwarded, is_hop_by_hop, is_one_of};
use crate::upstream::headers;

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

/// Removes framing, credential, identity, forwarding and hop-by-hop names from request trailers.
pub(crate) fn filter_request(trailers: HeaderMap, nominated: &NominatedHeaders) -> HeaderMap {
    filter_headers(&trailers, |name| {
        !is_hop_by_hop(name)
            && !nominated.contains(name)
            // `nominated` also carries the headers that the configuration uses for keys and in
            // `scope`.
            && !nominated.is_excluded_trailer(name)
            && !forwarded::is_forwarding(name)
            && !headers::is_record_id(name)
            && !is_one_of(name, &FRAMING)
            && !selects_operation(name.as_str())
            && !is_one_of(name, &FORBIDDEN_REQUEST_TRAILERS)
    })
}

/// Removes framing, content metadata and hop-by-hop names from response trailers.
pub(crate) fn filter_response(trailers: HeaderMap, nominated: &NominatedHeaders) -> HeaderMap {
    filter_headers(&trailers, |name| {
        !is_hop_by_hop(name)
            && !nominated.contains(name)
            && !is_one_of(name, &FRAMING)
            && !is_one_of(
                name,
                &[
                    "trailer",
                    "content-encoding",
                    "content-type",
                    "content-range",
                ],
            )
    })
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};

    use super::*;
    use crate::upstream::headers::nominated;

    fn lines(lines: &[&str]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for line in lines {
            let (name, value) = line.split_once(": ").unwrap();
            headers.append(
                HeaderName::from_bytes(name.as_bytes()).unwrap(),
                value.parse().unwrap(),
            );
        }
        headers
    }

    fn header_lines(headers: &HeaderMap) -> Vec<String> {
        let text = |value: &HeaderValue| value.to_str().unwrap().to_owned();
        headers
            .iter()
            .map(|(name, value)| format!("{name}: {}", text(value)))
            .collect()
    }

    #[test]
    fn forbidden_trailers_are_removed() {
        let trailers = lines(&[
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
        let nominated_headers = nominated(&lines(&["connection: X-Hop"]));
        let expected = ["x-sum: 1", "x-sum: 2", "grpc-status: 0"];
        assert_eq!(
            header_lines(&filter_request(trailers.clone(), &nominated_headers)),
            expected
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
