//! A bit set of the proxy-relevant headers present in a message.
//!
//! About thirty header names need special handling, but a typical message has only two or three. Scanning the names
//! once lets later steps skip lookups for absent headers.

use http::{HeaderMap, HeaderName, header};

use super::forwarded;
use crate::{idempotency::fingerprint::is_method_override, upstream::headers};

/// The categories of header present in a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HeaderFlags(u16);

impl HeaderFlags {
    /// `Content-Length`
    pub(crate) const CONTENT_LENGTH: Self = Self(1 << 0);
    /// `Transfer-Encoding`
    pub(crate) const TRANSFER_ENCODING: Self = Self(1 << 1);
    /// `Upgrade`
    pub(crate) const UPGRADE: Self = Self(1 << 2);
    /// `Connection`
    pub(crate) const CONNECTION: Self = Self(1 << 3);
    /// `Via`
    pub(crate) const VIA: Self = Self(1 << 4);
    /// `Forwarded`, `X-Forwarded-*` or `X-Real-IP`, including spellings with underscores.
    pub(crate) const FORWARDING: Self = Self(1 << 5);
    /// `Expect` or `Trailer`
    pub(crate) const EXPECT_OR_TRAILER: Self = Self(1 << 6);
    /// `Max-Forwards`
    pub(crate) const MAX_FORWARDS: Self = Self(1 << 7);
    /// `Authorization` or `WWW-Authenticate`
    pub(crate) const CREDENTIALS: Self = Self(1 << 8);
    /// `X-HTTP-Method-Override` and similar headers, including spellings with underscores.
    pub(crate) const METHOD_OVERRIDE: Self = Self(1 << 9);
    /// `Host`
    pub(crate) const HOST: Self = Self(1 << 10);
    /// A name that is not a token (RFC 9110 §5.6.2). `HeaderName` accepts a double quote, so one can arrive over
    /// HTTP/2.
    pub(crate) const INVALID_NAME: Self = Self(1 << 11);
    /// Any other hop-by-hop header, such as `TE` or `Keep-Alive`.
    pub(crate) const HOP_BY_HOP: Self = Self(1 << 12);
    /// `traceparent` or `X-Request-Id`
    pub(crate) const CORRELATION_ID: Self = Self(1 << 13);
    /// `Idempotency-Record-Id`, including spellings with underscores.
    pub(crate) const RECORD_ID: Self = Self(1 << 15);

    /// Returns the flags for all names in `headers`.
    pub(crate) fn scan(headers: &HeaderMap) -> Self {
        headers.keys().fold(Self::default(), |flags, name| flags.union(classify(name)))
    }

    /// Returns the flags set in either `self` or `other`.
    #[must_use]
    pub(crate) const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns `self` with the flags in `other` cleared.
    #[must_use]
    pub(super) const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns whether any flag in `other` is set.
    #[must_use]
    pub(crate) const fn has_any(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

fn classify(name: &HeaderName) -> HeaderFlags {
    match *name {
        header::HOST => HeaderFlags::HOST,
        header::CONTENT_LENGTH => HeaderFlags::CONTENT_LENGTH,
        // Match the most common ordinary headers early to skip the string comparisons below.
        header::ACCEPT | header::ACCEPT_ENCODING | header::CONTENT_TYPE | header::USER_AGENT => HeaderFlags::default(),
        header::DATE | header::SERVER => HeaderFlags::default(),
        header::AUTHORIZATION | header::WWW_AUTHENTICATE => HeaderFlags::CREDENTIALS,
        header::CONNECTION => HeaderFlags::CONNECTION,
        header::TRANSFER_ENCODING => HeaderFlags::TRANSFER_ENCODING,
        header::UPGRADE => HeaderFlags::UPGRADE,
        header::VIA => HeaderFlags::VIA,
        header::EXPECT | header::TRAILER => HeaderFlags::EXPECT_OR_TRAILER,
        header::MAX_FORWARDS => HeaderFlags::MAX_FORWARDS,
        // Must precede the prefix matches, which could also match an invalid name.
        _ if name.as_str().contains('"') => HeaderFlags::INVALID_NAME,
        _ if headers::is_hop_by_hop(name) => HeaderFlags::HOP_BY_HOP,
        _ if forwarded::is_forwarding(name) => HeaderFlags::FORWARDING,
        _ if is_method_override(name.as_str()) => HeaderFlags::METHOD_OVERRIDE,
        _ if matches!(name.as_str(), "traceparent" | "x-request-id") => HeaderFlags::CORRELATION_ID,
        _ if headers::is_record_id(name) => HeaderFlags::RECORD_ID,
        _ => HeaderFlags::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scan(names: &[&str]) -> HeaderFlags {
        let line = |name: &&str| (HeaderName::from_lowercase(name.as_bytes()).unwrap(), "x".parse().unwrap());
        HeaderFlags::scan(&names.iter().map(line).collect())
    }

    #[test]
    fn scan_classifies_each_special_header() {
        for (expected, names) in [
            (HeaderFlags::HOST, &["host"][..]),
            (HeaderFlags::CONTENT_LENGTH, &["content-length"]),
            (HeaderFlags::TRANSFER_ENCODING, &["transfer-encoding"]),
            (HeaderFlags::UPGRADE, &["upgrade"]),
            (HeaderFlags::CONNECTION, &["connection"]),
            (
                HeaderFlags::HOP_BY_HOP,
                &["proxy-connection", "keep-alive", "te", "http2-settings", "proxy-authorization"],
            ),
            (HeaderFlags::VIA, &["via"]),
            (
                HeaderFlags::FORWARDING,
                &["forwarded", "x-forwarded-for", "x_forwarded_proto", "x-real-ip", "x-forwarded-any"],
            ),
            (HeaderFlags::EXPECT_OR_TRAILER, &["expect", "trailer"]),
            (HeaderFlags::MAX_FORWARDS, &["max-forwards"]),
            (HeaderFlags::CREDENTIALS, &["authorization", "www-authenticate"]),
            (HeaderFlags::METHOD_OVERRIDE, &["x-http-method-override", "x_http_method", "x-method-override"]),
            (HeaderFlags::CORRELATION_ID, &["traceparent", "x-request-id"]),
            (HeaderFlags::INVALID_NAME, &["a\"b", "x-forwarded-\"for"]),
        ] {
            for name in names {
                assert_eq!(scan(&["accept", name, "x-other"]), expected, "{name}");
            }
        }
        assert_eq!(
            scan(&["accept", "cookie", "idempotency-key", "tracestate", "date", "set-cookie"]),
            HeaderFlags::default()
        );
        assert_eq!(scan(&["host", "via"]), HeaderFlags::HOST.union(HeaderFlags::VIA));
        assert!(
            scan(&["host", "via"]).has_any(HeaderFlags::UPGRADE.union(HeaderFlags::VIA))
                && !scan(&["host"]).has_any(HeaderFlags::VIA)
        );
    }
}
