//! Values that remain strings once their syntax is checked: names, secrets, and addresses that
//! another component parses again.

use std::path::PathBuf;

use http::Uri;
use oncegate_core::idempotency::RouteName;

use super::address::parse_host_port;
use crate::{
    config::value::{FromText, ParseError},
    host_port::format_host_port,
    jwt,
};

const OTLP_HTTP_PORT: u16 = 4318;
const MAX_ROUTE_NAME_LEN: usize = 100;
const MAX_NAMESPACE_LEN: usize = 64;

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
            let message = "the admin API cannot listen on a Unix socket";
            return Err(ParseError::new(message).hint("use HOST:PORT or `off`"));
        }

        let (host, port) = parse_host_port(text, None)?;
        Ok(Self(Some(format_host_port(&host, port))))
    }
}

#[derive(Clone, PartialEq, Eq)]
pub(in crate::config) struct OtlpEndpoint(pub(in crate::config) String);

impl FromText for OtlpEndpoint {
    const EXPECTED: &'static str = "a URL like \"http://127.0.0.1:4318\"";
    const PATTERN: &'static str = "^https?://.+$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let invalid = || {
            let hint = "for example `http://127.0.0.1:4318`; `/v1/traces` is appended";
            ParseError::new("invalid OTLP/HTTP endpoint URL").hint(hint)
        };

        let url: Uri = text.parse().map_err(|_| invalid())?;
        let is_http = matches!(url.scheme_str(), Some("http" | "https"));
        if !is_http || url.query().is_some() {
            return Err(invalid());
        }

        let authority = url.authority().ok_or_else(invalid)?.as_str();
        if authority.contains('@') {
            let hint = "pass credentials in the OTEL_EXPORTER_OTLP_HEADERS environment variable";
            return Err(ParseError::new("the URL must not contain a user or password").hint(hint));
        }
        // This only checks the host and port. The URL is kept as it is written.
        parse_host_port(authority, Some(OTLP_HTTP_PORT))?;

        Ok(Self(text.to_owned()))
    }
}

/// The admin API token. Errors never include the value.
#[derive(Clone, PartialEq)]
pub(in crate::config) struct AdminToken(pub(in crate::config) String);

impl FromText for AdminToken {
    const EXPECTED: &'static str = "a token";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        // This accepts more than RFC 6750 does: any character that is unambiguous in a header.
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            let message = "the token contains characters that are not allowed in a Bearer token";
            let hint =
                "use printable ASCII without spaces, such as the output of `openssl rand -hex 32`";
            return Err(ParseError::new(message).hint(hint));
        }

        Ok(Self(text.to_owned()))
    }
}

impl FromText for jwt::Secret {
    const EXPECTED: &'static str = "a secret";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        // Blank text is probably a secret that was never filled in, and anyone could sign with it.
        if text.trim().is_empty() {
            let hint = "use the text with which your API signs its tokens";
            return Err(ParseError::new("the secret is blank").hint(hint));
        }

        // Anyone could sign with a path or a public key too.
        if text.starts_with("file:") || text.contains("-----BEGIN ") {
            let message = "the secret looks like a path or a PEM key";
            let hint = "read a file with `${file:PATH}`; public keys belong in `jwt.jwks`";
            return Err(ParseError::new(message).hint(hint));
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
        let has_valid_length = (1..=MAX_ROUTE_NAME_LEN).contains(&text.len());
        let is_printable = text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        if !has_valid_length || !is_printable || text.trim() != text {
            let hint = format!(
                "use 1 to {MAX_ROUTE_NAME_LEN} printable ASCII characters, without leading or \
                 trailing spaces"
            );
            return Err(ParseError::new("invalid route name").hint(hint));
        }

        if text == Self::DEFAULTS {
            let message = format!("the route name `{text}` is reserved for `[defaults]`");
            return Err(ParseError::new(message));
        }
        if text == Self::SHADOW {
            let message = format!("the route name `{text}` is reserved for shadow mode");
            return Err(ParseError::new(message));
        }

        Ok(Self::from(text))
    }
}

/// The value of `store.namespace`, which separates deployments in one store. In Redis, it becomes
/// part of the names of Redis keys.
#[derive(Clone, PartialEq)]
pub(in crate::config) struct Namespace(pub(in crate::config) String);

impl FromText for Namespace {
    const EXPECTED: &'static str = "a name like \"oncegate\"";
    const ERRORS_OMIT_INPUT: bool = true;
    const PATTERN: &'static str = "^[A-Za-z0-9._-]{1,64}$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        let has_valid_length = (1..=MAX_NAMESPACE_LEN).contains(&text.len());
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if !has_valid_length || !text.bytes().all(is_allowed) {
            let hint = format!("use 1 to {MAX_NAMESPACE_LEN} letters, digits, `.`, `_` and `-`");
            return Err(ParseError::new("invalid namespace").hint(hint));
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
        let is_allowed =
            |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\' | b'<' | b'>');
        if text.is_empty() || !text.bytes().all(is_allowed) {
            let hint = "for example `urn:oncegate:problem:` or `https://api.example.com/problems/`";
            return Err(ParseError::new("invalid URI prefix").hint(hint));
        }

        Ok(Self(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use ipnet::IpNet;
    use oncegate_core::{
        idempotency::policy::{KeyPattern, ScopeSource},
        routes::HostPattern,
    };
    use proptest::prelude::*;

    use super::*;
    use crate::{proxy::ListenAddress, upstream::Target};

    fn parse<T: FromText>(text: &str) -> Result<T, String> {
        T::parse(text).map_err(|error| error.message)
    }

    #[test]
    fn admin_listener_accepts_off() {
        let off = parse::<AdminListen>("off").unwrap();
        assert_eq!(off.0, None);

        let listening = parse::<AdminListen>("[::1]:9180").unwrap();
        assert_eq!(listening.0.as_deref(), Some("[::1]:9180"));

        assert!(parse::<AdminListen>("none").is_err());
        assert!(parse::<AdminListen>("unix:/a").is_err());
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
        let parse_host = parse::<Option<HostPattern>>;
        assert!(parse_host("").unwrap().is_none());
        assert!(parse_host("a.example").unwrap().is_some());

        let parse_pattern = parse::<Option<KeyPattern>>;
        assert!(parse_pattern("").unwrap().is_none());
        assert!(parse_pattern("[a-f0-9]{32}").unwrap().is_some());
        let message = parse_pattern("(").err().unwrap();
        assert_eq!(
            message,
            "the regular expression is not valid: unclosed group"
        );

        assert!(parse::<Option<AdminToken>>("").unwrap().is_none());
        assert_eq!(parse::<AdminToken>("a.b_~+/=!").unwrap().0, "a.b_~+/=!");
        assert!(parse::<AdminToken>("a b").is_err());
    }

    proptest! {
        #[test]
        fn parsers_never_panic(text in any::<String>()) {
            let _ = parse::<ListenAddress>(&text);
            let _ = parse::<AdminListen>(&text);
            let _ = parse::<Target>(&text);
            let _ = parse::<IpNet>(&text);
            let _ = parse::<ScopeSource>(&text);
            let _ = parse::<Option<KeyPattern>>(&text);
        }
    }
}
