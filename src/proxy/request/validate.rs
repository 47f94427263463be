//! Rejects request heads that hyper accepts but a proxy must not forward (RFC 9110, 9112 and 9113).

use std::net::Ipv6Addr;

use http::{HeaderMap, HeaderValue, Method, Uri, Version, header, request::Parts};

use crate::upstream::headers::list;

/// Values derived from a valid request head.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ValidatedHead {
    /// The effective authority. Empty if `Host` is empty, or absent from an HTTP/1.0 request.
    pub(super) authority: String,
    /// Whether this is an OPTIONS request with `Max-Forwards: 0`, which must not be forwarded
    /// (RFC 9110 §7.6.2).
    pub(crate) is_final_recipient: bool,
}

/// Why a request is rejected at the HTTP level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProtocolError {
    /// 400, with a description for the client.
    Invalid(&'static str),
    /// 400. The connection is closed because the message boundaries cannot be trusted.
    Framing(&'static str),
    /// 405 for CONNECT (which also closes the connection, RFC 9931) and TRACE.
    MethodNotAllowed { close: bool },
    /// 501: a transfer coding other than `chunked`.
    UnsupportedCoding,
    /// 508: `Via` shows that the request has already passed through this process.
    Loop,
}

/// Validates a request head. `pseudonym` is this process's name in `Via`.
///
/// # Errors
/// Returns the first violation found.
pub(crate) fn validate_head(
    parts: &Parts,
    pseudonym: &str,
) -> Result<ValidatedHead, ProtocolError> {
    if parts.method == Method::CONNECT {
        return Err(ProtocolError::MethodNotAllowed { close: true });
    }
    check_transfer_encoding(&parts.headers)?;
    // A name must be a token (RFC 9110 §5.6.2). `HeaderName` accepts a double quote, so one can
    // arrive over HTTP/2.
    if parts.headers.keys().any(|name| name.as_str().contains('"')) {
        return Err(ProtocolError::Invalid(
            "a header name contains invalid characters",
        ));
    }
    if parts.method == Method::TRACE {
        return Err(ProtocolError::MethodNotAllowed { close: false });
    }
    let authority = effective_authority(parts)?;
    check_target(parts)?;
    if via_contains(&parts.headers, pseudonym) {
        return Err(ProtocolError::Loop);
    }
    Ok(ValidatedHead {
        authority,
        is_final_recipient: is_final_recipient(parts)?,
    })
}

/// Accepts only a single `chunked` coding. hyper decodes only the last coding and the proxy removes
/// the header, so any other value would reach the upstream partly decoded.
fn check_transfer_encoding(headers: &HeaderMap) -> Result<(), ProtocolError> {
    let mut lines = headers.get_all(header::TRANSFER_ENCODING).iter();
    let Some(line) = lines.next() else {
        return Ok(());
    };
    if lines.next().is_some()
        || !line
            .as_bytes()
            .trim_ascii()
            .eq_ignore_ascii_case(b"chunked")
    {
        return Err(ProtocolError::UnsupportedCoding);
    }
    Ok(())
}

/// Returns the authority from the request target or `Host` (RFC 9112 §3.2, RFC 9113 §8.3.1).
fn effective_authority(parts: &Parts) -> Result<String, ProtocolError> {
    let mut lines = parts.headers.get_all(header::HOST).iter();
    let host = match (lines.next(), lines.next()) {
        (None, _) => None,
        (Some(line), None) => Some(parse_host(line)?),
        (Some(_), Some(_)) => {
            return Err(ProtocolError::Framing(
                "the Host header appears more than once",
            ));
        }
    };
    let from_target = parts
        .uri
        .authority()
        .map(|authority| parse_authority(authority.as_str()))
        .transpose()?;
    match (parts.version, from_target, host) {
        (Version::HTTP_2, Some(from_target), Some(host))
            if !from_target.eq_ignore_ascii_case(&host) =>
        {
            Err(ProtocolError::Invalid(
                "the Host header differs from :authority",
            ))
        }
        (Version::HTTP_2, None, None) => Err(ProtocolError::Invalid(
            "both :authority and Host are missing",
        )),
        (Version::HTTP_11, _, None) => {
            Err(ProtocolError::Framing("HTTP/1.1 requires a Host header"))
        }
        // An absolute target replaces Host (RFC 9112 §3.2.2).
        (_, from_target, host) => Ok(from_target.or(host).unwrap_or_default()),
    }
}

fn parse_host(line: &HeaderValue) -> Result<String, ProtocolError> {
    const INVALID_HOST: ProtocolError =
        ProtocolError::Framing("the Host header contains invalid characters");
    let text = line
        .to_str()
        .map_err(|_| INVALID_HOST)?
        .trim_matches([' ', '\t']);
    // An empty `Host` is meant for targets without an authority. Accept it anyway, because old
    // clients send it.
    if text.is_empty() {
        return Ok(String::new());
    }
    parse_authority(text)
}

/// Validates `HOST[:PORT]`, where the host is a name, an IPv4 address, or a bracketed IPv6 address.
fn parse_authority(text: &str) -> Result<String, ProtocolError> {
    let (is_host, rest) = match text.strip_prefix('[').and_then(|text| text.split_once(']')) {
        Some((address, rest)) => (address.parse::<Ipv6Addr>().is_ok(), rest),
        None => {
            let (host, rest) = text.split_at(text.find(':').unwrap_or(text.len()));
            (!host.is_empty() && host.bytes().all(is_host_byte), rest)
        }
    };
    let is_port = |port: &str| {
        port.is_empty() || (port.bytes().all(|b| b.is_ascii_digit()) && port.parse::<u16>().is_ok())
    };
    if is_host && (rest.is_empty() || rest.strip_prefix(':').is_some_and(is_port)) {
        Ok(text.to_owned())
    } else {
        Err(ProtocolError::Framing(
            "the host must have the form HOST[:PORT]",
        ))
    }
}

/// Accepts RFC 3986 `reg-name` characters, except percent-encoding and delimiters that the upstream
/// could parse as a list or path.
fn is_host_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric()
        || matches!(
            byte,
            b'-' | b'.' | b'_' | b'~' | b'!' | b'$' | b'&' | b'+' | b'='
        )
}

fn check_target(parts: &Parts) -> Result<(), ProtocolError> {
    let uri: &Uri = &parts.uri;
    if let Some(scheme) = uri.scheme_str()
        && !scheme.eq_ignore_ascii_case("http")
        && !scheme.eq_ignore_ascii_case("https")
    {
        return Err(ProtocolError::Invalid(
            "the request target's scheme must be http or https",
        ));
    }
    let Some(target) = uri.path_and_query() else {
        return Err(ProtocolError::Invalid("the request target has no path"));
    };
    // Only CONNECT may use a `HOST:PORT` target (authority form), which `http::Uri` parses as an
    // empty path.
    if uri.scheme().is_none() && uri.authority().is_some() && parts.version != Version::HTTP_2 {
        return Err(ProtocolError::Invalid("the request target has no path"));
    }
    if target.path() == "*" && parts.method != Method::OPTIONS {
        return Err(ProtocolError::Invalid(
            "the request target * is only allowed with OPTIONS",
        ));
    }
    if target.path() != "*" && !target.path().starts_with('/') && !target.path().is_empty() {
        return Err(ProtocolError::Invalid("the request path must start with /"));
    }
    Ok(())
}

fn via_contains(headers: &HeaderMap, pseudonym: &str) -> bool {
    list(headers, header::VIA).any(|hop| {
        let mut tokens = hop
            .split(u8::is_ascii_whitespace)
            .filter(|token| !token.is_empty());
        tokens
            .nth(1)
            .is_some_and(|received_by| received_by.eq_ignore_ascii_case(pseudonym.as_bytes()))
    })
}

fn is_final_recipient(parts: &Parts) -> Result<bool, ProtocolError> {
    if parts.method != Method::OPTIONS {
        return Ok(false);
    }
    let mut lines = parts.headers.get_all(header::MAX_FORWARDS).iter();
    let Some(line) = lines.next() else {
        return Ok(false);
    };
    if lines.next().is_some() {
        return Err(ProtocolError::Invalid(
            "the Max-Forwards header appears more than once",
        ));
    }
    let digits = line.as_bytes().trim_ascii();
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return Err(ProtocolError::Invalid("Max-Forwards is not a number"));
    }
    Ok(digits.iter().all(|&digit| digit == b'0'))
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    const PSEUDONYM: &str = "oncegate-0123456789ab";

    fn head(method: &str, uri: &str, version: Version, headers: &[(&str, &str)]) -> Parts {
        let mut request = Request::builder().method(method).uri(uri).version(version);
        for (name, value) in headers {
            request = request.header(*name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        request.body(()).unwrap().into_parts().0
    }

    fn validate(parts: &Parts) -> Result<ValidatedHead, ProtocolError> {
        validate_head(parts, PSEUDONYM)
    }

    fn h1(
        method: &str,
        uri: &str,
        headers: &[(&str, &str)],
    ) -> Result<ValidatedHead, ProtocolError> {
        validate(&head(method, uri, Version::HTTP_11, headers))
    }

    fn h2(uri: &str, headers: &[(&str, &str)]) -> Result<ValidatedHead, ProtocolError> {
        validate(&head("GET", uri, Version::HTTP_2, headers))
    }

    fn authority_of(validated: Result<ValidatedHead, ProtocolError>) -> String {
        validated.unwrap().authority
    }

    #[test]
    fn authority_comes_from_host_header() {
        for host in [
            "api.test",
            "API.test:8080",
            "127.0.0.1:1",
            "[::1]:80",
            "[::1]",
            "a_b-c.test",
            "api.test.",
            "api.test:",
        ] {
            assert_eq!(authority_of(h1("GET", "/p", &[("host", host)])), host);
        }
    }

    #[test]
    fn invalid_host_is_a_framing_error() {
        for host in [
            "a,b",
            "user@api.test",
            "a b",
            "a/b",
            "api.test:x",
            "api.test:99999",
            ":80",
            "a:1:2",
            "[::1",
            "a\u{e9}b",
            "a;b",
            "a'b",
            "a(b)",
            "a%2fb",
            "[::1]b",
        ] {
            assert!(
                matches!(
                    h1("GET", "/p", &[("host", host)]),
                    Err(ProtocolError::Framing(_))
                ),
                "{host}"
            );
        }
        assert!(matches!(
            h1("GET", "/p", &[("host", "a"), ("host", "a")]),
            Err(ProtocolError::Framing(_))
        ));
        assert!(matches!(
            h1("GET", "/p", &[]),
            Err(ProtocolError::Framing(_))
        ));
    }

    #[test]
    fn http_1_0_needs_no_host() {
        assert_eq!(
            authority_of(validate(&head("GET", "/p", Version::HTTP_10, &[]))),
            ""
        );
    }

    #[test]
    fn absolute_target_overrides_host() {
        assert_eq!(
            authority_of(h1("GET", "http://other.test/p", &[("host", "api.test")])),
            "other.test"
        );
        assert!(
            matches!(
                h1("GET", "http://other.test/p", &[]),
                Err(ProtocolError::Framing(_))
            ),
            "Host is required even with an absolute target"
        );
        assert!(matches!(
            h1("GET", "ftp://other.test/p", &[("host", "a")]),
            Err(ProtocolError::Invalid(_))
        ));
        assert!(matches!(
            h1("GET", "http://u@other.test/p", &[("host", "a")]),
            Err(ProtocolError::Framing(_))
        ));
    }

    #[test]
    fn authority_and_asterisk_forms_are_restricted_by_method() {
        assert!(matches!(
            h1("GET", "api.test:80", &[("host", "api.test")]),
            Err(ProtocolError::Invalid(_))
        ));
        assert!(matches!(
            h1("GET", "*", &[("host", "api.test")]),
            Err(ProtocolError::Invalid(_))
        ));
        assert!(h1("OPTIONS", "*", &[("host", "api.test")]).is_ok());
    }

    #[test]
    fn h2_host_must_match_authority() {
        assert_eq!(authority_of(h2("http://api.test/p", &[])), "api.test");
        assert_eq!(
            authority_of(h2("http://api.test/p", &[("host", "API.test")])),
            "api.test"
        );
        assert!(matches!(
            h2("http://api.test/p", &[("host", "other.test")]),
            Err(ProtocolError::Invalid(_))
        ));
        assert!(matches!(
            h2("http://u@api.test/p", &[]),
            Err(ProtocolError::Framing(_))
        ));
        assert!(matches!(h2("/p", &[]), Err(ProtocolError::Invalid(_))));
    }

    #[test]
    fn connect_closes_connection_but_trace_does_not() {
        assert_eq!(
            validate(&head("CONNECT", "internal:22", Version::HTTP_11, &[])),
            Err(ProtocolError::MethodNotAllowed { close: true })
        );
        assert_eq!(
            h1("TRACE", "/p", &[("host", "a")]),
            Err(ProtocolError::MethodNotAllowed { close: false })
        );
    }

    #[test]
    fn chunked_is_the_only_transfer_coding() {
        assert!(
            h1(
                "POST",
                "/p",
                &[("host", "a"), ("transfer-encoding", "Chunked")]
            )
            .is_ok()
        );
        for codings in [
            &["gzip, chunked"][..],
            &["chunked, chunked"],
            &[",chunked"],
            &["chunked", "chunked"],
            &["gzip", "chunked"],
            &[""],
        ] {
            let mut headers = vec![("host", "a")];
            headers.extend(codings.iter().map(|coding| ("transfer-encoding", *coding)));
            assert_eq!(
                h1("POST", "/p", &headers),
                Err(ProtocolError::UnsupportedCoding),
                "{codings:?}"
            );
        }
    }

    #[test]
    fn only_own_pseudonym_in_via_is_a_loop() {
        let via = |via: &str| h1("GET", "/p", &[("host", "a"), ("via", via)]);
        assert!(via("1.1 oncegate-ffffffffffff, 1.1 proxy").is_ok());
        assert_eq!(
            via(&format!("1.1 front, 1.1 {PSEUDONYM} (comment)")),
            Err(ProtocolError::Loop)
        );
        assert_eq!(
            via(&format!("1.1\t{}", PSEUDONYM.to_uppercase())),
            Err(ProtocolError::Loop)
        );
    }

    #[test]
    fn max_forwards_applies_only_to_options() {
        let options = |value: &str| {
            h1("OPTIONS", "/p", &[("host", "a"), ("max-forwards", value)])
                .map(|i| i.is_final_recipient)
        };
        assert_eq!(options("0"), Ok(true));
        assert_eq!(options("000"), Ok(true));
        assert_eq!(options("5"), Ok(false));
        assert_eq!(options("99999999999999999999999999"), Ok(false));
        assert!(options("x").is_err());
        assert!(options("").is_err());
        assert!(
            !h1("GET", "/p", &[("host", "a"), ("max-forwards", "0")])
                .unwrap()
                .is_final_recipient
        );
    }

    #[test]
    fn quote_in_header_name_is_rejected() {
        // The h2 crate uses `from_lowercase`, which accepts a quote although `from_bytes` does not.
        let name = http::HeaderName::from_lowercase(b"x-a\"b").unwrap();
        let mut parts = head("GET", "http://api.test/p", Version::HTTP_2, &[]);
        parts.headers.insert(name, HeaderValue::from_static("1"));
        assert!(matches!(validate(&parts), Err(ProtocolError::Invalid(_))));
    }
}
