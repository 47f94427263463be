//! [`FromText`] parsers for structured string values: addresses, URLs, paths, patterns, `scope`
//! entries and names.

use std::{net::IpAddr, path::PathBuf, str::FromStr};

use http::{HeaderName, Method, uri::PathAndQuery};
use ipnet::{IpNet, Ipv4Net};
use oncegate_core::{
    idempotency::{
        RouteName,
        policy::{AuthorizeRequest, KeyPattern, ScopeSource},
    },
    routes::{HostPattern, PathTemplate},
};

use crate::{
    config::value::{FromText, ParseError},
    format_host_port,
    proxy::ListenAddress,
    upstream::Target,
};

impl FromText for ListenAddress {
    const EXPECTED: &'static str =
        "an address like \"127.0.0.1:8080\" or \"unix:/run/oncegate.sock\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        match text.strip_prefix("unix:") {
            Some(path) => parse_socket_path(path).map(Self::Unix),
            None => parse_host_port(text, None)
                .map(|(host, port)| Self::Tcp(format_host_port(&host, port))),
        }
    }
}

/// The admin listen address, or `None` for `"off"`.
#[derive(Clone, PartialEq, Eq)]
pub(in crate::config) struct AdminListen(pub(in crate::config) Option<String>);

impl FromText for AdminListen {
    const EXPECTED: &'static str = "an address like \"127.0.0.1:9180\", or \"off\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        if text == "off" {
            return Ok(Self(None));
        }
        if text.starts_with("unix:") {
            return Err(
                ParseError::new("the admin API cannot listen on a Unix socket")
                    .hint("use HOST:PORT or `off`"),
            );
        }
        parse_host_port(text, None).map(|(host, port)| Self(Some(format_host_port(&host, port))))
    }
}

/// Parses `HOST:PORT`, or `HOST` alone if there is a `default_port`. An IPv6 host must be in
/// brackets and is returned without them.
pub(in crate::config) fn parse_host_port(
    text: &str,
    default_port: Option<u16>,
) -> Result<(String, u16), ParseError> {
    let (host, port) = match text.strip_prefix('[').and_then(|text| text.split_once(']')) {
        Some((address, rest)) => {
            if address.parse::<std::net::Ipv6Addr>().is_err() {
                return Err(ParseError::new(format!(
                    "`{address}` is not an IPv6 address"
                )));
            }
            match rest.strip_prefix(':') {
                Some(port) => (address, Some(port)),
                None if rest.is_empty() => (address, None),
                None => {
                    return Err(ParseError::new(format!(
                        "`{text}` has unexpected text after `]`"
                    )));
                }
            }
        }
        None => match text.rsplit_once(':') {
            Some((host, port)) if !host.contains(':') => (host, Some(port)),
            Some(_) => {
                let hint = "put an IPv6 address in brackets: `[::1]:8080`";
                return Err(ParseError::new(format!("`{text}` is not HOST:PORT")).hint(hint));
            }
            None => (text, None),
        },
    };
    let port = match (port, default_port) {
        (Some(port), _) => parse_digits(port).ok_or_else(|| {
            ParseError::new(format!("`{port}` is not a port")).hint("use a number from 0 to 65535")
        })?,
        (None, Some(port)) => port,
        (None, None) if !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_digit()) => {
            let hint = format!("did you mean `127.0.0.1:{host}`?");
            return Err(ParseError::new(format!("`{text}` has no host")).hint(hint));
        }
        (None, None) => {
            return Err(ParseError::new(format!("`{text}` has no port")).hint("use HOST:PORT"));
        }
    };
    if host.is_empty() {
        let hint = format!(
            "use `0.0.0.0:{port}` for all interfaces, or `127.0.0.1:{port}` for this machine only"
        );
        return Err(ParseError::new(format!("`{text}` has no host")).hint(hint));
    }
    let is_valid =
        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b':');
    if !host.bytes().all(is_valid) {
        return Err(ParseError::new(format!("`{host}` is not a host name")));
    }
    Ok((host.to_owned(), port))
}

/// Like [`str::parse`], but rejects a sign.
pub(super) fn parse_digits<T: FromStr>(text: &str) -> Option<T> {
    text.parse()
        .ok()
        .filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Parses a Unix socket path, with an optional URL-style `//` prefix.
pub(in crate::config) fn parse_socket_path(text: &str) -> Result<PathBuf, ParseError> {
    // `sun_path` holds 108 bytes on Linux, including the terminating NUL.
    const MAX_LEN: usize = 107;
    let path = text
        .strip_prefix("//")
        .filter(|path| path.starts_with('/'))
        .unwrap_or(text);
    if path.is_empty() {
        return Err(ParseError::new("`unix:` requires a socket path")
            .hint("for example `unix:/run/app.sock`"));
    }
    if path.len() > MAX_LEN {
        return Err(ParseError::new(format!(
            "a Unix socket path cannot exceed {MAX_LEN} bytes"
        )));
    }
    if path.contains('\0') {
        return Err(ParseError::new("the path contains a NUL byte"));
    }
    Ok(path.into())
}

impl FromText for Target {
    const EXPECTED: &'static str =
        "a URL like \"http://127.0.0.1:9000\", \"https://api.internal\" or \"unix:/run/app.sock\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        if let Some(path) = text.strip_prefix("unix:") {
            return parse_socket_path(path).map(Self::Unix);
        }
        let Some((scheme, rest)) = text.split_once("://") else {
            let error = ParseError::new("the URL has no scheme");
            return Err(match parse_host_port(text, Some(80)) {
                Ok(_) => error.hint(format!("did you mean `http://{text}`?")),
                Err(_) => error.hint("for example `http://127.0.0.1:9000` or `unix:/run/app.sock`"),
            });
        };
        let encrypted = match scheme.to_ascii_lowercase().as_str() {
            "http" => false,
            "https" => true,
            _ => {
                let error = ParseError::new("unsupported URL scheme");
                return Err(
                    error.hint("use `http://HOST:PORT`, `https://HOST:PORT` or `unix:PATH`")
                );
            }
        };
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        if authority.contains('@') {
            let hint = "remove them; oncegate forwards only the client's own credentials";
            return Err(ParseError::new("the URL must not contain a user or password").hint(hint));
        }
        if !matches!(path, "" | "/") {
            let hint =
                format!("use `{scheme}://{authority}`; request paths are forwarded unchanged");
            return Err(ParseError::new(
                "the upstream URL must not have a path, query or fragment",
            )
            .hint(hint));
        }
        match parse_host_port(authority, Some(if encrypted { 443 } else { 80 }))? {
            (_, 0) => Err(ParseError::new("the upstream port cannot be 0")),
            (host, port) if encrypted => Ok(Self::Tls { host, port }),
            (host, port) => Ok(Self::Tcp { host, port }),
        }
    }
}

/// The OTLP collector URL.
#[derive(Clone, PartialEq, Eq)]
pub(in crate::config) struct OtlpEndpoint(pub(in crate::config) String);

impl FromText for OtlpEndpoint {
    const EXPECTED: &'static str = "a URL like \"http://127.0.0.1:4318\"";
    const PATTERN: &'static str = "^https?://.+$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let hint = "for example `http://127.0.0.1:4318`; `/v1/traces` is appended";
        let url = text.parse::<http::Uri>();
        let url = url.ok().filter(|url| {
            matches!(url.scheme_str(), Some("http" | "https")) && url.query().is_none()
        });
        let Some(authority) = url.as_ref().and_then(http::Uri::authority) else {
            return Err(ParseError::new("invalid OTLP/HTTP endpoint URL").hint(hint));
        };
        if authority.as_str().contains('@') {
            let hint = "pass credentials in the OTEL_EXPORTER_OTLP_HEADERS environment variable";
            return Err(ParseError::new("the URL must not contain a user or password").hint(hint));
        }
        parse_host_port(authority.as_str(), Some(4318))?;
        Ok(Self(text.to_owned()))
    }
}

/// Accepts CIDR notation or a single address.
impl FromText for IpNet {
    const EXPECTED: &'static str = "a network like \"10.0.0.0/8\", or an address";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let address = text.parse::<IpAddr>().map(Self::from);
        let network = address.or_else(|_| text.parse()).map_err(|_| {
            ParseError::new(format!("`{text}` is not a network"))
                .hint("for example `10.0.0.0/8`, `fd00::/8` or `10.1.2.3`")
        })?;
        // Peer addresses are canonicalized before matching, so convert `::ffff:10.0.0.0/104` to
        // `10.0.0.0/8`. The IPv4 address follows a 96-bit prefix.
        let v4 = match (
            network.addr().to_canonical(),
            network.prefix_len().checked_sub(96),
        ) {
            (IpAddr::V4(address), Some(length)) => Ipv4Net::new(address, length).ok(),
            (IpAddr::V4(_) | IpAddr::V6(_), _) => None,
        };
        Ok(v4.map_or(network, Self::V4))
    }
}

impl FromText for HostPattern {
    const EXPECTED: &'static str = "a host like \"api.example.com\" or \"*.example.com\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        Self::parse(text).map_err(ParseError::new)
    }
}

impl FromText for PathTemplate {
    const EXPECTED: &'static str = "a path template like \"/accounts/{id}/transfers\"";
    const PATTERN: &'static str = "^/";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let template = Self::parse(text).map_err(|error| {
            let parse_error = ParseError::new(error);
            let missing_slash = !text.starts_with('/') && Self::parse(&format!("/{text}")).is_ok();
            if missing_slash {
                parse_error.hint(format!("did you mean `/{text}`?"))
            } else {
                parse_error
            }
        })?;
        let respelled = respell_wildcards(text);
        if respelled != text {
            let error = ParseError::new(
                "only braces make a wildcard, so this route would miss its requests",
            );
            return Err(error.hint(format!("did you mean `{respelled}`?")));
        }
        Ok(template)
    }
}

/// Rewrites the segments of `path` that are wildcards in other routers: `:id`, `<int:id>`, `[id]`,
/// `*`, `**` and `*rest`.
fn respell_wildcards(path: &str) -> String {
    let last = path.matches('/').count();
    let segments = path.split('/').enumerate().map(|(index, segment)| {
        if let Some(inner) = segment
            .strip_prefix(['<', '['])
            .and_then(|rest| rest.strip_suffix(['>', ']']))
        {
            let name = inner.rsplit([':', '.']).next().unwrap_or(inner);
            let is_rest = inner.starts_with("path:") || inner.starts_with("...");
            return if is_rest {
                format!("{{*{name}}}")
            } else {
                format!("{{{name}}}")
            };
        }
        let rest = segment.trim_start_matches([':', '*']);
        let suffix = rest.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
        let name = &rest[..rest.len() - suffix.len()];
        match (
            segment.starts_with('*') && index == last && suffix.is_empty(),
            name,
        ) {
            _ if rest == segment => segment.to_owned(),
            (true, "") => "{*rest}".to_owned(),
            (true, _) => format!("{{*{name}}}"),
            (false, "") => format!("{{part{index}}}{suffix}"),
            (false, _) => format!("{{{name}}}{suffix}"),
        }
    });
    segments.collect::<Vec<_>>().join("/")
}

impl FromText for ScopeSource {
    const EXPECTED: &'static str = "a source like \"header:Authorization\" or \"cookie:session\"";
    const PATTERN: &'static str =
        "^(client-cert|forward-auth|(header|cookie|query|trusted-header|jwt):.+)$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let invalid = |message: String, hint: &str| Err(ParseError::new(message).hint(hint));
        let unknown = |hint: &str| invalid(format!("`{text}` is not a valid `scope` entry"), hint);
        let (kind, name) = text.split_once(':').unwrap_or((text, ""));
        match kind {
            "header" | "cookie" | "query" | "trusted-header" | "jwt" if name.is_empty() => invalid(
                format!("`{text}` is missing a name"),
                &format!("for example `{kind}:NAME`"),
            ),
            "header" if name.eq_ignore_ascii_case("cookie") => {
                let message = "the whole `Cookie` header cannot identify a caller: it changes \
                     whenever any cookie does";
                invalid(
                    message.to_owned(),
                    "use `cookie:NAME` to select the session cookie",
                )
            }
            "header" => Ok(Self::Header(HeaderName::parse(name)?)),
            // Cookie names have the same syntax as header names (RFC 6265 §4.1.1), but are
            // case-sensitive.
            "cookie" if HeaderName::from_bytes(name.as_bytes()).is_ok() => {
                Ok(Self::Cookie(name.to_owned()))
            }
            "cookie" => Err(ParseError::new(format!(
                "`{name}` is not a valid cookie name"
            ))),
            // Validate the name with the parser for key sources, which use the same `query:NAME`
            // syntax.
            "query" => match text.parse::<oncegate_core::idempotency::FieldSource>() {
                Ok(_) => Ok(Self::Query(name.to_owned())),
                Err(error) => Err(ParseError::new(error.to_string())),
            },
            "trusted-header" => {
                let name = HeaderName::parse(name)?;
                if is_reserved_header(&name) {
                    let hint = "use a header that only your authenticating proxy sets, such as \
                         `X-User`; for a credential, use `header:NAME`";
                    return invalid(
                        format!("`{name}` is reserved and cannot be a trusted header"),
                        hint,
                    );
                }
                Ok(Self::TrustedHeader(name))
            }
            "jwt" if ["exp", "iat", "nbf", "jti"].contains(&name) => {
                let hint = "use a stable claim such as `jwt:sub`";
                invalid(
                    format!("`{name}` cannot identify a caller: it changes with every token"),
                    hint,
                )
            }
            "jwt" if ["iss", "aud"].contains(&name) => {
                let hint = "use a per-caller claim such as `jwt:sub`; the issuer is always \
                     included automatically";
                invalid(
                    format!("`{name}` cannot identify a caller: it is the same for all callers"),
                    hint,
                )
            }
            "jwt" => Ok(Self::Jwt(name.to_owned())),
            "client-cert" if text == kind => Ok(Self::ClientCert),
            "forward-auth" if text == kind => Ok(Self::ForwardAuth),
            "client-cert" | "forward-auth" | "forward_auth" => {
                unknown(&format!("did you mean `{}`?", kind.replace('_', "-")))
            }
            _ if HeaderName::from_bytes(text.as_bytes()).is_ok() => {
                unknown(&format!("did you mean `header:{text}`?"))
            }
            _ => unknown(
                "use `header:NAME`, `cookie:NAME`, `query:NAME`, `jwt:CLAIM`, `forward-auth`, \
                 `client-cert` or `trusted-header:NAME`",
            ),
        }
    }
}

/// Returns whether `name` is a standard header that cannot be used in `trusted-header:NAME`. That
/// setting strips the header from untrusted requests, which would break them. `HeaderName::parse`
/// already rejects the framing headers.
fn is_reserved_header(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "authorization" | "cookie" | "content-type" | "content-encoding"
    ) || matches!(
        name.as_str(),
        "forwarded" | "x-forwarded-for" | "x-forwarded-host" | "x-forwarded-proto"
    )
}

impl FromText for AuthorizeRequest {
    const EXPECTED: &'static str = "a request like \"GET /me\"";
    const PATTERN: &'static str = "^$|^(GET|HEAD) /";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let invalid = |message: &str| Err(ParseError::new(message).hint("for example `GET /me`"));
        let Some((method, target)) = text.split_once(' ') else {
            return invalid("expected a method and a path");
        };
        let method = match method {
            "GET" => Method::GET,
            "HEAD" => Method::HEAD,
            _ => return invalid("the authorization request must use GET or HEAD"),
        };
        match target.parse::<PathAndQuery>() {
            Ok(parsed) if target.starts_with('/') && parsed.as_str() == target => Ok(Self {
                method,
                target: parsed,
            }),
            Ok(_) | Err(_) => {
                invalid("the request target must be a percent-encoded path starting with `/`")
            }
        }
    }
}

impl FromText for KeyPattern {
    const EXPECTED: &'static str = "a regular expression";

    fn parse(text: &str) -> Result<Self, ParseError> {
        Self::new(text).map_err(|error| {
            // Only the last line of a regex error gives the cause. The earlier lines quote the
            // pattern.
            let message = error.to_string();
            let reason = message.lines().next_back().unwrap_or_default();
            let reason = reason.strip_prefix("error: ").unwrap_or(reason).to_owned();
            ParseError::new(format!("the regular expression is not valid: {reason}"))
        })
    }
}

/// The admin API token. Errors never include the value.
#[derive(Clone, PartialEq)]
pub(in crate::config) struct AdminToken(pub(in crate::config) String);

impl FromText for AdminToken {
    const EXPECTED: &'static str = "a token";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        // More permissive than RFC 6750: any character that is unambiguous in a header value is
        // accepted.
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            let hint =
                "use printable ASCII without spaces, such as the output of `openssl rand -hex 32`";
            return Err(ParseError::new(
                "the token contains characters that are not allowed in a Bearer token",
            )
            .hint(hint));
        }
        Ok(Self(text.to_owned()))
    }
}

impl FromText for PathBuf {
    const EXPECTED: &'static str = "a file path";

    fn parse(text: &str) -> Result<Self, ParseError> {
        Ok(text.into())
    }
}

/// Accepts a name that is safe to use in logs and records and is not reserved.
impl FromText for RouteName {
    const EXPECTED: &'static str = "a name like \"create-payment\"";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        const MAX_LEN: usize = 100;
        let is_valid = text.bytes().all(|byte| matches!(byte, b' '..=b'~')) && text.trim() == text;
        if text.is_empty() || text.len() > MAX_LEN || !is_valid {
            let hint = format!(
                "use 1 to {MAX_LEN} printable ASCII characters, without leading or trailing spaces"
            );
            return Err(ParseError::new("invalid route name").hint(hint));
        }
        if text == Self::DEFAULTS {
            return Err(ParseError::new(format!(
                "the route name `{text}` is reserved for `[defaults]`"
            )));
        }
        if text == Self::SHADOW {
            return Err(ParseError::new(format!(
                "the route name `{text}` is reserved for shadow mode"
            )));
        }
        Ok(Self::from(text))
    }
}

/// The value of `store.namespace`, which becomes part of store key names.
#[derive(Clone, PartialEq)]
pub(in crate::config) struct Namespace(pub(in crate::config) String);

impl FromText for Namespace {
    const EXPECTED: &'static str = "a name like \"oncegate\"";
    const ERRORS_OMIT_INPUT: bool = true;
    const PATTERN: &'static str = "^[A-Za-z0-9._-]{1,64}$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let is_valid =
            |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
        if text.is_empty() || text.len() > 64 || !text.bytes().all(is_valid) {
            let error = ParseError::new("invalid namespace");
            return Err(error.hint("use 1 to 64 letters, digits, `.`, `_` and `-`"));
        }
        Ok(Self(text.to_owned()))
    }
}

/// The prefix of the `type` member in problem responses (RFC 9457).
#[derive(Clone, PartialEq)]
pub(in crate::config) struct ProblemBase(pub(in crate::config) String);

impl FromText for ProblemBase {
    const EXPECTED: &'static str = "a URI prefix like \"urn:oncegate:problem:\"";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        let is_valid =
            |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\' | b'<' | b'>');
        if text.is_empty() || !text.bytes().all(is_valid) {
            let error = ParseError::new("invalid URI prefix");
            return Err(error.hint(
                "for example `urn:oncegate:problem:` or `https://api.example.com/problems/`",
            ));
        }
        Ok(Self(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse<T: FromText>(text: &str) -> Result<T, String> {
        <T as FromText>::parse(text).map_err(|error| error.message)
    }

    fn tcp(host: &str, port: u16) -> Target {
        Target::Tcp {
            host: host.to_owned(),
            port,
        }
    }

    #[test]
    fn parses_listen_addresses() {
        for text in [
            "127.0.0.1:8080",
            "localhost:0",
            "[::1]:8080",
            "[::]:65535",
            "my-host_1.example:80",
        ] {
            assert_eq!(
                parse::<ListenAddress>(text),
                Ok(ListenAddress::Tcp(text.to_owned()))
            );
        }
        assert_eq!(
            parse::<ListenAddress>("unix:/run/a.sock"),
            Ok(ListenAddress::Unix("/run/a.sock".into()))
        );
        assert_eq!(
            parse::<ListenAddress>("unix:a.sock"),
            Ok(ListenAddress::Unix("a.sock".into()))
        );
        for text in [
            "",
            ":80",
            "host",
            "8080",
            "host:",
            "host:99999",
            "host:-1",
            "::1:80",
            "[::1]80",
            "[x]:80",
            "a b:80",
            "unix:",
            "http://a:80",
        ] {
            assert!(parse::<ListenAddress>(text).is_err(), "{text}");
        }
        let long = format!("unix:/{}", "a".repeat(107));
        assert_eq!(
            parse::<ListenAddress>(&long),
            Err("a Unix socket path cannot exceed 107 bytes".to_owned())
        );
    }

    #[test]
    fn admin_listener_accepts_off() {
        assert!(parse::<AdminListen>("off").is_ok_and(|listen| listen.0.is_none()));
        assert!(
            parse::<AdminListen>("[::1]:9180")
                .is_ok_and(|listen| listen.0.as_deref() == Some("[::1]:9180"))
        );
        assert!(parse::<AdminListen>("none").is_err());
        assert!(parse::<AdminListen>("unix:/a").is_err());
    }

    #[test]
    fn parses_upstream_urls() {
        for (text, target) in [
            ("http://127.0.0.1:9000", tcp("127.0.0.1", 9000)),
            ("http://api.internal", tcp("api.internal", 80)),
            ("HTTP://api.internal:81/", tcp("api.internal", 81)),
            ("http://[::1]:9000", tcp("::1", 9000)),
            ("http://[::1]", tcp("::1", 80)),
            (
                "https://api.internal",
                Target::Tls {
                    host: "api.internal".to_owned(),
                    port: 443,
                },
            ),
            (
                "https://[::1]:8443/",
                Target::Tls {
                    host: "::1".to_owned(),
                    port: 8443,
                },
            ),
            ("unix:/run/app.sock", Target::Unix("/run/app.sock".into())),
            ("unix:///run/app.sock", Target::Unix("/run/app.sock".into())),
            ("unix:app.sock", Target::Unix("app.sock".into())),
        ] {
            assert_eq!(parse::<Target>(text), Ok(target), "{text}");
        }
        for (text, message) in [
            ("127.0.0.1:9000", "the URL has no scheme"),
            ("", "the URL has no scheme"),
            ("ftp://a", "unsupported URL scheme"),
            (
                "http://u:p@a",
                "the URL must not contain a user or password",
            ),
            (
                "http://a/b",
                "the upstream URL must not have a path, query or fragment",
            ),
            (
                "http://a?b",
                "the upstream URL must not have a path, query or fragment",
            ),
            (
                "http://a/#b",
                "the upstream URL must not have a path, query or fragment",
            ),
            ("http://", "`` has no host"),
            ("http://:80", "`:80` has no host"),
            ("http://a:0", "the upstream port cannot be 0"),
            ("http://a:x", "`x` is not a port"),
            ("http://a b", "`a b` is not a host name"),
            ("unix:", "`unix:` requires a socket path"),
        ] {
            assert_eq!(parse::<Target>(text), Err(message.to_owned()), "{text}");
        }
    }

    #[test]
    fn parses_scope_sources() {
        let header = |name: &'static str| ScopeSource::Header(HeaderName::from_static(name));
        assert_eq!(parse("header:X-API-Key"), Ok(header("x-api-key")));
        assert_eq!(
            parse("cookie:__Host-Session"),
            Ok(ScopeSource::Cookie("__Host-Session".to_owned()))
        );
        assert_eq!(parse("client-cert"), Ok(ScopeSource::ClientCert));
        assert_eq!(
            parse("jwt:https://a/b"),
            Ok(ScopeSource::Jwt("https://a/b".to_owned()))
        );
        let user = HeaderName::from_static("x-forwarded-user");
        assert_eq!(
            parse("trusted-header:X-Forwarded-User"),
            Ok(ScopeSource::TrustedHeader(user))
        );
        for text in [
            "",
            "X-API-Key",
            "header:",
            "cookie:",
            "header:a b",
            "cookie:a=b",
            "header:Host",
            "header:TE",
            "header:cookie",
            "jwt:",
            "jwt:exp",
            "jwt:iss",
            "client-cert:",
            "client-cert:CN",
            "trusted-header:",
            "trusted-header:Authorization",
            "trusted-header:Cookie",
            "trusted-header:x-forwarded-for",
            "Header:X",
        ] {
            assert!(parse::<ScopeSource>(text).is_err(), "{text}");
        }
    }

    #[test]
    fn parses_networks_and_single_addresses() {
        for (text, network) in [
            ("10.0.0.0/8", "10.0.0.0/8"),
            ("::ffff:10.0.0.0/104", "10.0.0.0/8"),
            ("10.1.2.3", "10.1.2.3/32"),
            ("::1", "::1/128"),
            ("fd00::/8", "fd00::/8"),
        ] {
            assert_eq!(parse::<IpNet>(text).unwrap().to_string(), network);
        }
        for text in ["", "10.0.0.0/33", "10.0.0", "localhost", "10.0.0.0/"] {
            assert_eq!(
                parse::<IpNet>(text),
                Err(format!("`{text}` is not a network"))
            );
        }
    }

    #[test]
    fn validates_route_names_namespaces_and_problem_bases() {
        for text in ["create-payment", "POST /payments", &"a".repeat(100)] {
            assert!(parse::<RouteName>(text).is_ok(), "{text}");
        }
        for text in ["", " a", "a\n", "é", "_defaults", &"a".repeat(101)] {
            assert!(parse::<RouteName>(text).is_err(), "{text}");
        }
        for text in ["oncegate", "A.b_c-1", &"a".repeat(64)] {
            assert!(parse::<Namespace>(text).is_ok(), "{text}");
        }
        for text in ["", "a{b}", "a b", "a:b", "é", &"a".repeat(65)] {
            assert!(parse::<Namespace>(text).is_err(), "{text}");
        }
        assert!(parse::<ProblemBase>("https://a.example/problems/").is_ok());
        for text in ["", "a b", "é", "a\"b"] {
            assert!(parse::<ProblemBase>(text).is_err(), "{text}");
        }
    }

    #[test]
    fn parses_optional_host_pattern_and_token() {
        assert!(parse::<Option<HostPattern>>("").is_ok_and(|host| host.is_none()));
        assert!(parse::<Option<HostPattern>>("a.example").is_ok_and(|host| host.is_some()));
        assert!(parse::<Option<KeyPattern>>("").is_ok_and(|pattern| pattern.is_none()));
        assert!(parse::<Option<KeyPattern>>("[a-f0-9]{32}").is_ok_and(|pattern| pattern.is_some()));
        assert!(
            parse::<Option<KeyPattern>>("(").is_err_and(
                |message| message == "the regular expression is not valid: unclosed group"
            )
        );
        assert!(parse::<Option<AdminToken>>("").is_ok_and(|token| token.is_none()));
        assert!(parse::<AdminToken>("a.b_~+/=!").is_ok_and(|token| token.0 == "a.b_~+/=!"));
        assert!(parse::<AdminToken>("a b").is_err());
    }

    proptest! {
        #[test]
        fn parsers_never_panic(text in any::<String>()) {
            let _ = (parse::<ListenAddress>(&text), parse::<AdminListen>(&text), parse::<Target>(&text));
            let _ = (parse::<IpNet>(&text), parse::<ScopeSource>(&text), parse::<Option<KeyPattern>>(&text).is_ok());
        }
    }
}
