//! Tests for the address, URL, scope source and name parsers.

use proptest::prelude::*;

use super::*;

fn parse<T: FromText>(text: &str) -> Result<T, String> {
    <T as FromText>::parse(text).map_err(|error| error.message)
}

fn tcp(host: &str, port: u16) -> Target {
    Target::Tcp { host: host.to_owned(), port }
}

#[test]
fn parses_listen_addresses() {
    for text in ["127.0.0.1:8080", "localhost:0", "[::1]:8080", "[::]:65535", "my-host_1.example:80"] {
        assert_eq!(parse::<ListenAddress>(text), Ok(ListenAddress::Tcp(text.to_owned())));
    }
    assert_eq!(parse::<ListenAddress>("unix:/run/a.sock"), Ok(ListenAddress::Unix("/run/a.sock".into())));
    assert_eq!(parse::<ListenAddress>("unix:a.sock"), Ok(ListenAddress::Unix("a.sock".into())));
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
    assert_eq!(parse::<ListenAddress>(&long), Err("a Unix socket path cannot exceed 107 bytes".to_owned()));
}

#[test]
fn admin_listener_accepts_off() {
    assert!(parse::<AdminListen>("off").is_ok_and(|listen| listen.0.is_none()));
    assert!(parse::<AdminListen>("[::1]:9180").is_ok_and(|listen| listen.0.as_deref() == Some("[::1]:9180")));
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
        ("https://api.internal", Target::Tls { host: "api.internal".to_owned(), port: 443 }),
        ("https://[::1]:8443/", Target::Tls { host: "::1".to_owned(), port: 8443 }),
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
        ("http://u:p@a", "the URL must not contain a user or password"),
        ("http://a/b", "the upstream URL must not have a path, query or fragment"),
        ("http://a?b", "the upstream URL must not have a path, query or fragment"),
        ("http://a/#b", "the upstream URL must not have a path, query or fragment"),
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
    let header = |name: &'static str| ScopeSource::Header(HeaderNameOrd(HeaderName::from_static(name)));
    assert_eq!(parse("header:X-API-Key"), Ok(header("x-api-key")));
    assert_eq!(parse("cookie:__Host-Session"), Ok(ScopeSource::Cookie("__Host-Session".to_owned())));
    assert_eq!(parse("client-cert"), Ok(ScopeSource::ClientCert));
    assert_eq!(parse("jwt:https://a/b"), Ok(ScopeSource::Jwt("https://a/b".to_owned())));
    let user = HeaderNameOrd(HeaderName::from_static("x-forwarded-user"));
    assert_eq!(parse("trusted-header:X-Forwarded-User"), Ok(ScopeSource::TrustedHeader(user)));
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
        assert_eq!(parse::<IpNet>(text), Err(format!("`{text}` is not a network")));
    }
}

#[test]
fn validates_route_names_namespaces_and_problem_bases() {
    for text in ["create-payment", "POST /payments", &"a".repeat(100)] {
        assert!(parse::<ValidRouteName>(text).is_ok(), "{text}");
    }
    for text in ["", " a", "a\n", "é", "_defaults", &"a".repeat(101)] {
        assert!(parse::<ValidRouteName>(text).is_err(), "{text}");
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
        parse::<Option<KeyPattern>>("(")
            .is_err_and(|message| message == "the regular expression is not valid: unclosed group")
    );
    assert!(parse::<AdminToken>("").is_ok_and(|token| token.0.is_none()));
    assert!(parse::<AdminToken>("a.b_~+/=!").is_ok_and(|token| token.0.as_deref() == Some("a.b_~+/=!")));
    assert!(parse::<AdminToken>("a b").is_err());
}

proptest! {
    #[test]
    fn parsers_never_panic(text in any::<String>()) {
        let _ = (parse::<ListenAddress>(&text), parse::<AdminListen>(&text), parse::<Target>(&text));
        let _ = (parse::<IpNet>(&text), parse::<ScopeSource>(&text), parse::<Option<KeyPattern>>(&text).is_ok());
    }
}
