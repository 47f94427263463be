//! Judges whether a request has travelled without TLS. Only then can a redirect to its own URL with
//! `https` be a refusal, and not the confirmation of a handler.

use http::{HeaderMap, HeaderName};

/// Whether TLS may have been used between the client and the upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// Nothing indicates TLS.
    Plain,
    /// A connection of oncegate uses TLS, or the request indicates that an earlier one may have.
    MaybeTls,
}

impl Transport {
    /// Judges a request that has arrived on a plain listener, for the effective `authority`.
    ///
    /// The `headers` count even if the peer is not trusted, because a forged one can only keep a
    /// key from being released.
    pub fn of_request(headers: &HeaderMap, authority: &str) -> Self {
        let indicates_tls = authority.ends_with(":443")
            || headers
                .iter()
                .any(|(name, value)| header_indicates_tls(name, value.as_bytes()));

        if indicates_tls || has_proxy_of_unknown_scheme(headers) {
            Self::MaybeTls
        } else {
            Self::Plain
        }
    }
}

/// Returns whether a proxy has forwarded the request without saying that its client used `http`.
/// nginx, for example, sends `X-Forwarded-Proto` only if it is configured to.
fn has_proxy_of_unknown_scheme(headers: &HeaderMap) -> bool {
    let mut has_proxy = false;

    for (name, value) in headers {
        match name.as_str() {
            "x-forwarded-proto" if value == "http" => return false,
            "forwarded" if mentions(value.as_bytes(), "proto=http") => return false,
            "forwarded" | "x-forwarded-for" | "x-forwarded-host" | "x-real-ip" => has_proxy = true,
            _ => {}
        }
    }
    has_proxy
}

fn mentions(value: &[u8], word: &str) -> bool {
    let mut windows = value.windows(word.len());
    windows.any(|window| window.eq_ignore_ascii_case(word.as_bytes()))
}

fn header_indicates_tls(name: &HeaderName, value: &[u8]) -> bool {
    let mentions = |word| mentions(value, word);

    match name.as_str() {
        // A browser sends this only to HTTPS and to localhost. It does so even if the page's
        // referrer policy hides `Origin` and `Referer`.
        "sec-fetch-site" => true,
        "x-forwarded-ssl" | "front-end-https" | "fastly-ssl" | "x-arr-ssl" => {
            !value.eq_ignore_ascii_case(b"off")
        }
        "x-forwarded-port" => mentions("443"),
        "x-forwarded-protocol" => mentions("https") || mentions("ssl"),
        "origin" | "referer" | "forwarded" | "cf-visitor" => mentions("https"),
        name => {
            let may_name_scheme = name.starts_with("x-forwarded")
                || name.ends_with("proto")
                || name.ends_with("scheme");
            may_name_scheme && mentions("https")
        }
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::{Transport::*, *};

    #[test]
    fn headers_of_proxies_and_browsers_indicate_tls() {
        for (name, value, expected) in [
            ("x-forwarded-proto", "https", MaybeTls),
            ("x-forwarded-proto", "HTTPS, http", MaybeTls),
            ("x-forwarded-proto", "http", Plain),
            ("x_forwarded_proto", "https", MaybeTls),
            ("x-forwarded-url", "https://api.test/a", MaybeTls),
            ("x-forwarded-protocol", "ssl", MaybeTls),
            ("x-forwarded-protocol", "https", MaybeTls),
            ("x-forwarded-protocol", "http", Plain),
            ("x-forwarded-port", "443", MaybeTls),
            ("x-forwarded-port", "80", Plain),
            ("x-forwarded-ssl", "on", MaybeTls),
            ("x-forwarded-ssl", "off", Plain),
            ("x-forwarded-for", "203.0.113.7", MaybeTls),
            ("x-real-ip", "203.0.113.7", MaybeTls),
            ("forwarded", "for=203.0.113.7", MaybeTls),
            ("forwarded", "for=_hidden;proto=\"https\"", MaybeTls),
            ("forwarded", "proto=http", Plain),
            ("cloudfront-forwarded-proto", "https", MaybeTls),
            ("x-url-scheme", "https", MaybeTls),
            ("cf-visitor", r#"{"scheme":"https"}"#, MaybeTls),
            ("front-end-https", "On", MaybeTls),
            ("origin", "https://shop.test", MaybeTls),
            ("origin", "http://shop.test", Plain),
            ("referer", "https://shop.test/cart", MaybeTls),
            ("sec-fetch-site", "same-origin", MaybeTls),
            ("user-agent", "bot (+https://bot.test)", Plain),
        ] {
            // The deciding line is not the first of its name.
            let request = Request::post("/a").header(name, "off").header(name, value);
            let (head, ()) = request.body(()).unwrap().into_parts();

            let transport = Transport::of_request(&head.headers, "api.test");
            assert_eq!(transport, expected, "{name}: {value}");
        }
    }

    #[test]
    fn port_indicates_tls() {
        for (authority, expected) in [("api.test:80", Plain), ("api.test:443", MaybeTls)] {
            let transport = Transport::of_request(&HeaderMap::new(), authority);
            assert_eq!(transport, expected, "{authority}");
        }
    }
}
