//! Rejects request heads that hyper accepts but a proxy must not forward (RFC 9110, 9112 and 9113).

use std::net::Ipv6Addr;

use http::{HeaderMap, HeaderName, Method, Version, header, request::Parts, uri::Authority};
use oncegate_core::idempotency::message::request::{Repeated, single_header, without_parameters};

use crate::upstream::headers::{CDN_LOOP, list};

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
    /// Like `Invalid`, but also closes the connection. After a malformed body or a missing or
    /// malformed host, the proxy does not trust the client's message boundaries.
    Framing(&'static str),
    /// 405 for CONNECT (which also closes the connection, RFC 9931) and TRACE.
    MethodNotAllowed { close: bool },
    /// 501: a transfer coding other than `chunked`.
    UnsupportedCoding,
    /// 508: `CDN-Loop` shows that the request has already passed through this process.
    Loop,
}

/// Validates a request head. `pseudonym` is this process's name in `CDN-Loop`.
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

    let present = RareHeaders::find_in(&parts.headers);
    if present.transfer_encoding {
        check_transfer_encoding(&parts.headers)?;
    }
    if parts.method == Method::TRACE {
        return Err(ProtocolError::MethodNotAllowed { close: false });
    }

    let authority = effective_authority(parts)?;
    check_target(parts)?;
    if present.cdn_loop && has_looped(&parts.headers, pseudonym) {
        return Err(ProtocolError::Loop);
    }

    let is_final_recipient = is_final_recipient(parts)?;
    Ok(ValidatedHead {
        authority: authority.to_owned(),
        is_final_recipient,
    })
}

/// Which of the headers that most requests lack are present. One pass over the names of a request
/// is cheaper than a lookup of each.
#[derive(Default)]
struct RareHeaders {
    transfer_encoding: bool,
    cdn_loop: bool,
}

impl RareHeaders {
    fn find_in(headers: &HeaderMap) -> Self {
        let mut present = Self::default();
        for name in headers.keys() {
            match *name {
                header::TRANSFER_ENCODING => present.transfer_encoding = true,
                _ if name.as_str() == CDN_LOOP => present.cdn_loop = true,
                _ => {}
            }
        }
        present
    }
}

/// Accepts only a single `chunked` coding. hyper decodes only the last coding and the proxy removes
/// the header, so any other value would reach the upstream partly decoded.
fn check_transfer_encoding(headers: &HeaderMap) -> Result<(), ProtocolError> {
    let is_chunked = |line: &[u8]| line.trim_ascii().eq_ignore_ascii_case(b"chunked");

    match single_header(headers, header::TRANSFER_ENCODING) {
        Ok(None) => Ok(()),
        Ok(Some(line)) if is_chunked(line.as_bytes()) => Ok(()),
        Ok(Some(_)) | Err(Repeated) => Err(ProtocolError::UnsupportedCoding),
    }
}

/// Returns the authority from the request target or `Host` (RFC 9112 §3.2, RFC 9113 §8.3.1).
fn effective_authority(parts: &Parts) -> Result<&str, ProtocolError> {
    let from_host = host_header(&parts.headers)?;
    let from_target = parts.uri.authority().map(Authority::as_str);
    if let Some(authority) = from_target {
        check_authority(authority)?;
    }

    match (parts.version, from_target, from_host) {
        (Version::HTTP_2, Some(target), Some(host)) if !target.eq_ignore_ascii_case(host) => Err(
            ProtocolError::Invalid("the Host header differs from :authority"),
        ),
        (Version::HTTP_2, None, None) => Err(ProtocolError::Invalid(
            "both :authority and Host are missing",
        )),
        (Version::HTTP_11, _, None) => {
            Err(ProtocolError::Framing("HTTP/1.1 requires a Host header"))
        }
        // An absolute target replaces Host (RFC 9112 §3.2.2).
        (_, Some(target), _) => Ok(target),
        (_, None, Some(host)) => Ok(host),
        (_, None, None) => Ok(""),
    }
}

fn host_header(headers: &HeaderMap) -> Result<Option<&str>, ProtocolError> {
    let line = match single_header(headers, header::HOST) {
        Ok(Some(line)) => line,
        Ok(None) => return Ok(None),
        Err(Repeated) => {
            return Err(ProtocolError::Framing(
                "the Host header appears more than once",
            ));
        }
    };
    let Ok(text) = line.to_str() else {
        return Err(ProtocolError::Framing(
            "the Host header contains invalid characters",
        ));
    };

    // An empty `Host` is meant for targets without an authority. Accept it anyway, because old
    // clients send it.
    let host = text.trim_matches([' ', '\t']);
    if !host.is_empty() {
        check_authority(host)?;
    }
    Ok(Some(host))
}

fn check_authority(authority: &str) -> Result<(), ProtocolError> {
    match strip_host(authority) {
        Some(rest) if is_optional_port(rest) => Ok(()),
        Some(_) | None => Err(ProtocolError::Framing(
            "the host must have the form HOST[:PORT]",
        )),
    }
}

/// Returns what follows the host at the start of `authority`, or `None` if there is no valid host.
/// A host is a name, an IPv4 address, or an IPv6 address in brackets.
fn strip_host(authority: &str) -> Option<&str> {
    if let Some(bracketed) = authority.strip_prefix('[') {
        let (address, rest) = bracketed.split_once(']')?;
        return address.parse::<Ipv6Addr>().is_ok().then_some(rest);
    }

    let host_length = authority
        .bytes()
        .take_while(|&byte| is_host_byte(byte))
        .count();
    if host_length == 0 {
        return None;
    }
    authority.get(host_length..)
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

fn is_optional_port(text: &str) -> bool {
    match text.strip_prefix(':') {
        None => text.is_empty(),
        Some("") => true,
        // `parse` alone would accept a plus sign.
        Some(port) => port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok(),
    }
}

/// Checks that the request target is a path, an HTTP URL, or the `*` of `OPTIONS` (RFC 9112 §3.2).
fn check_target(parts: &Parts) -> Result<(), ProtocolError> {
    const NO_PATH: ProtocolError = ProtocolError::Invalid("the request target has no path");

    let uri = &parts.uri;
    if let Some(scheme) = uri.scheme_str()
        && !scheme.eq_ignore_ascii_case("http")
        && !scheme.eq_ignore_ascii_case("https")
    {
        return Err(ProtocolError::Invalid(
            "the request target's scheme must be http or https",
        ));
    }

    let Some(target) = uri.path_and_query() else {
        return Err(NO_PATH);
    };
    // Only CONNECT may use a `HOST:PORT` target (authority form), which `http::Uri` parses as an
    // empty path. On HTTP/2, the authority comes from `:authority` and not from the target.
    let is_authority_form = uri.scheme().is_none() && uri.authority().is_some();
    if is_authority_form && parts.version != Version::HTTP_2 {
        return Err(NO_PATH);
    }

    match target.path() {
        "*" if parts.method == Method::OPTIONS => Ok(()),
        "*" => Err(ProtocolError::Invalid(
            "the request target * is only allowed with OPTIONS",
        )),
        path if path.is_empty() || path.starts_with('/') => Ok(()),
        _ => Err(ProtocolError::Invalid("the request path must start with /")),
    }
}

/// Looks for `pseudonym` in `CDN-Loop`, whose members are `NAME[; PARAMETER]...` (RFC 8586 §2).
fn has_looped(headers: &HeaderMap, pseudonym: &str) -> bool {
    list(headers, HeaderName::from_static(CDN_LOOP))
        .any(|member| without_parameters(member).eq_ignore_ascii_case(pseudonym.as_bytes()))
}

fn is_final_recipient(parts: &Parts) -> Result<bool, ProtocolError> {
    if parts.method != Method::OPTIONS {
        return Ok(false);
    }

    let line = match single_header(&parts.headers, header::MAX_FORWARDS) {
        Ok(Some(line)) => line,
        Ok(None) => return Ok(false),
        Err(Repeated) => {
            return Err(ProtocolError::Invalid(
                "the Max-Forwards header appears more than once",
            ));
        }
    };

    // The number is not parsed, because it may be of any size.
    let digits = line.as_bytes().trim_ascii();
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return Err(ProtocolError::Invalid("Max-Forwards is not a number"));
    }
    Ok(digits.iter().all(|&digit| digit == b'0'))
}

#[cfg(test)]
mod tests {
    use http::{HeaderValue, Request};

    use super::*;

    type Validation = Result<ValidatedHead, ProtocolError>;

    const PSEUDONYM: &str = "oncegate-0123456789ab";
    const HOST: (&str, &str) = ("host", "api.test");

    fn head(method: &str, uri: &str, version: Version, headers: &[(&str, &str)]) -> Parts {
        let mut request = Request::builder().method(method).uri(uri).version(version);
        for (name, value) in headers {
            request = request.header(*name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }

        let (parts, ()) = request.body(()).unwrap().into_parts();
        parts
    }

    fn validate_http1(method: &str, uri: &str, headers: &[(&str, &str)]) -> Validation {
        validate_head(&head(method, uri, Version::HTTP_11, headers), PSEUDONYM)
    }

    fn validate_http2(uri: &str, headers: &[(&str, &str)]) -> Validation {
        validate_head(&head("GET", uri, Version::HTTP_2, headers), PSEUDONYM)
    }

    fn is_framing_error(validation: &Validation) -> bool {
        matches!(validation, Err(ProtocolError::Framing(_)))
    }

    fn is_invalid(validation: &Validation) -> bool {
        matches!(validation, Err(ProtocolError::Invalid(_)))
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
            let validated = validate_http1("GET", "/p", &[("host", host)]).unwrap();
            assert_eq!(validated.authority, host);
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
            let validation = validate_http1("GET", "/p", &[("host", host)]);
            assert!(is_framing_error(&validation), "{host}");
        }

        let repeated = validate_http1("GET", "/p", &[HOST, HOST]);
        assert!(is_framing_error(&repeated));

        let missing = validate_http1("GET", "/p", &[]);
        assert!(is_framing_error(&missing));
    }

    #[test]
    fn http_1_0_needs_no_host() {
        let parts = head("GET", "/p", Version::HTTP_10, &[]);

        let validated = validate_head(&parts, PSEUDONYM).unwrap();

        assert_eq!(validated.authority, "");
    }

    #[test]
    fn absolute_target_overrides_host() {
        let validated = validate_http1("GET", "http://other.test/p", &[HOST]).unwrap();
        assert_eq!(validated.authority, "other.test");

        let without_host = validate_http1("GET", "http://other.test/p", &[]);
        assert!(
            is_framing_error(&without_host),
            "Host is required even with an absolute target"
        );

        let other_scheme = validate_http1("GET", "ftp://other.test/p", &[HOST]);
        assert!(is_invalid(&other_scheme));

        let with_user = validate_http1("GET", "http://u@other.test/p", &[HOST]);
        assert!(is_framing_error(&with_user));
    }

    #[test]
    fn authority_and_asterisk_forms_are_restricted_by_method() {
        assert!(is_invalid(&validate_http1("GET", "api.test:80", &[HOST])));
        assert!(is_invalid(&validate_http1("GET", "*", &[HOST])));
        assert!(validate_http1("OPTIONS", "*", &[HOST]).is_ok());
    }

    #[test]
    fn h2_host_must_match_authority() {
        let without_host = validate_http2("http://api.test/p", &[]);
        assert_eq!(without_host.unwrap().authority, "api.test");

        let other_case = validate_http2("http://api.test/p", &[("host", "API.test")]);
        assert_eq!(other_case.unwrap().authority, "api.test");

        let other_host = validate_http2("http://api.test/p", &[("host", "other.test")]);
        assert!(is_invalid(&other_host));

        let with_user = validate_http2("http://u@api.test/p", &[]);
        assert!(is_framing_error(&with_user));

        let with_neither = validate_http2("/p", &[]);
        assert!(is_invalid(&with_neither));
    }

    #[test]
    fn connect_closes_connection_but_trace_does_not() {
        assert_eq!(
            validate_http1("CONNECT", "internal:22", &[]),
            Err(ProtocolError::MethodNotAllowed { close: true })
        );
        assert_eq!(
            validate_http1("TRACE", "/p", &[HOST]),
            Err(ProtocolError::MethodNotAllowed { close: false })
        );
    }

    #[test]
    fn chunked_is_the_only_transfer_coding() {
        let with_lines = |lines: &[&str]| {
            let mut headers = vec![HOST];
            headers.extend(lines.iter().map(|line| ("transfer-encoding", *line)));
            validate_http1("POST", "/p", &headers)
        };

        assert!(with_lines(&["Chunked"]).is_ok());

        let unsupported: [&[&str]; _] = [
            &["gzip, chunked"],
            &["chunked, chunked"],
            &[",chunked"],
            &["chunked", "chunked"],
            &["gzip", "chunked"],
            &[""],
        ];
        for lines in unsupported {
            assert_eq!(
                with_lines(lines),
                Err(ProtocolError::UnsupportedCoding),
                "{lines:?}"
            );
        }
    }

    #[test]
    fn only_own_pseudonym_in_cdn_loop_is_a_loop() {
        let validate = |hops: &str| validate_http1("GET", "/p", &[HOST, ("cdn-loop", hops)]);

        assert!(validate(&format!("{PSEUDONYM}0, cdn; next={PSEUDONYM}")).is_ok());

        for hops in [format!("cdn, {PSEUDONYM} ; a=1"), PSEUDONYM.to_uppercase()] {
            assert_eq!(validate(&hops), Err(ProtocolError::Loop), "{hops}");
        }
    }

    #[test]
    fn max_forwards_applies_only_to_options() {
        let is_final = |method: &str, max_forwards: &str| {
            let validation = validate_http1(method, "/p", &[HOST, ("max-forwards", max_forwards)]);
            validation.map(|validated| validated.is_final_recipient)
        };

        assert_eq!(is_final("OPTIONS", "0"), Ok(true));
        assert_eq!(is_final("OPTIONS", "000"), Ok(true));
        assert_eq!(is_final("OPTIONS", "5"), Ok(false));
        assert_eq!(is_final("OPTIONS", "99999999999999999999999999"), Ok(false));
        assert!(is_final("OPTIONS", "x").is_err());
        assert!(is_final("OPTIONS", "").is_err());
        assert_eq!(is_final("GET", "0"), Ok(false));
    }

    #[test]
    fn header_name_cannot_contain_a_quote() {
        // hyper's HTTP/1 parser uses `from_bytes`, and the h2 crate uses `from_lowercase`.
        assert!(HeaderName::from_bytes(b"x-a\"b").is_err());
        assert!(HeaderName::from_lowercase(b"x-a\"b").is_err());
    }
}
