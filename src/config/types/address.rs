//! Parses network addresses: listeners, upstream URLs and the networks in `trusted_proxies`.

use std::{
    net::{IpAddr, Ipv6Addr},
    path::PathBuf,
    str::FromStr,
};

use ipnet::{IpNet, Ipv4Net};

use crate::{
    config::value::{FromText, ParseError},
    host_port::format_host_port,
    proxy::ListenAddress,
    upstream::Target,
};

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// `sun_path` holds 108 bytes on Linux, including the terminating NUL.
const MAX_SOCKET_PATH_LEN: usize = 107;

/// The number of bits that precede the IPv4 address in an IPv4-mapped IPv6 address.
const IPV4_MAPPED_PREFIX_LEN: u8 = 96;

impl FromText for ListenAddress {
    const EXPECTED: &'static str =
        "an address like \"0.0.0.0:8080\" or \"unix:/run/oncegate.sock\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        if let Some(path) = text.strip_prefix("unix:") {
            return parse_socket_path(path).map(Self::Unix);
        }

        let (host, port) = parse_host_port(text, None)?;
        Ok(Self::Tcp(format_host_port(&host, port)))
    }
}

impl FromText for Target {
    const EXPECTED: &'static str =
        "a URL like \"http://127.0.0.1:9000\", \"https://api.internal\" or \"unix:/run/app.sock\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        if let Some(path) = text.strip_prefix("unix:") {
            return parse_socket_path(path).map(Self::Unix);
        }

        let Some((scheme, rest)) = text.split_once("://") else {
            let hint = match parse_host_port(text, Some(HTTP_PORT)) {
                Ok(_) => format!("did you mean `http://{text}`?"),
                Err(_) => "for example `http://127.0.0.1:9000` or `unix:/run/app.sock`".to_owned(),
            };
            return Err(ParseError::new("the URL has no scheme").hint(hint));
        };

        match scheme.to_ascii_lowercase().as_str() {
            "http" => {
                let (host, port) = parse_upstream_address(scheme, rest, HTTP_PORT)?;
                Ok(Self::Tcp { host, port })
            }
            "https" => {
                let (host, port) = parse_upstream_address(scheme, rest, HTTPS_PORT)?;
                Ok(Self::Tls { host, port })
            }
            _ => {
                let hint = "use `http://HOST:PORT`, `https://HOST:PORT` or `unix:PATH`";
                Err(ParseError::new("unsupported URL scheme").hint(hint))
            }
        }
    }
}

/// Returns the host and port in `rest`, which is the part of an upstream URL after `scheme://`.
fn parse_upstream_address(
    scheme: &str,
    rest: &str,
    default_port: u16,
) -> Result<(String, u16), ParseError> {
    let authority_len = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(authority_len);

    // This is nginx's spelling, in which a second colon ends the socket's path.
    if authority == "unix:" && path.starts_with('/') {
        let socket = path.split_once(':').map_or(path, |(socket, _uri)| socket);
        let message = format!("the URL of a Unix socket must not start with `{scheme}://`");
        return Err(ParseError::new(message).hint(format!("use `unix:{socket}`")));
    }
    if authority.contains('@') {
        let hint = "remove them; oncegate forwards only the client's own credentials";
        return Err(ParseError::new("the URL must not contain a user or password").hint(hint));
    }
    if !matches!(path, "" | "/") {
        let message = "the upstream URL must not have a path, query or fragment";
        let hint = format!("use `{scheme}://{authority}`; request paths are forwarded unchanged");
        return Err(ParseError::new(message).hint(hint));
    }

    let (host, port) = parse_host_port(authority, Some(default_port))?;
    if port == 0 {
        return Err(ParseError::new("the upstream port cannot be 0"));
    }
    Ok((host, port))
}

/// Accepts CIDR notation or a single address.
impl FromText for IpNet {
    const EXPECTED: &'static str = "a network like \"10.0.0.0/8\", or an address";

    fn parse(text: &str) -> Result<Self, ParseError> {
        if let Ok(address) = text.parse::<IpAddr>() {
            return Ok(canonical_network(Self::from(address)));
        }
        if let Ok(network) = text.parse() {
            return Ok(canonical_network(network));
        }

        let hint = "for example `10.0.0.0/8`, `fd00::/8` or `10.1.2.3`";
        Err(ParseError::new(format!("`{text}` is not a network")).hint(hint))
    }
}

/// Converts an IPv4-mapped network such as `::ffff:10.0.0.0/104` to `10.0.0.0/8`, because the
/// addresses of peers are converted in the same way before they are matched.
fn canonical_network(network: IpNet) -> IpNet {
    if let IpAddr::V4(address) = network.addr().to_canonical()
        && let Some(prefix_len) = network.prefix_len().checked_sub(IPV4_MAPPED_PREFIX_LEN)
        && let Ok(ipv4_network) = Ipv4Net::new(address, prefix_len)
    {
        return IpNet::V4(ipv4_network);
    }
    network
}

/// Parses `HOST:PORT`, or `HOST` alone if there is a `default_port`. An IPv6 host must be in
/// brackets and is returned without them.
pub(super) fn parse_host_port(
    text: &str,
    default_port: Option<u16>,
) -> Result<(String, u16), ParseError> {
    let (host, port_text) = split_host_port(text)?;
    let port = match port_text {
        Some(port_text) => parse_port(port_text)?,
        None => default_port.ok_or_else(|| incomplete_address_error(text, host))?,
    };

    if host.is_empty() {
        return Err(missing_host_error(text, port));
    }

    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:".contains(&byte);
    if !host.bytes().all(is_allowed) {
        return Err(ParseError::new(format!("`{host}` is not a host name")));
    }

    Ok((host.to_owned(), port))
}

/// Splits `text` into the host, without brackets, and the port if there is one.
fn split_host_port(text: &str) -> Result<(&str, Option<&str>), ParseError> {
    if let Some(after_bracket) = text.strip_prefix('[')
        && let Some((host, rest)) = after_bracket.split_once(']')
    {
        if host.parse::<Ipv6Addr>().is_err() {
            return Err(ParseError::new(format!("`{host}` is not an IPv6 address")));
        }

        let port = rest.strip_prefix(':');
        if port.is_none() && !rest.is_empty() {
            let message = format!("`{text}` has unexpected text after `]`");
            return Err(ParseError::new(message));
        }
        return Ok((host, port));
    }

    let Some((host, port)) = text.rsplit_once(':') else {
        return Ok((text, None));
    };
    if host.contains(':') {
        let hint = "put an IPv6 address in brackets: `[::1]:8080`";
        return Err(ParseError::new(format!("`{text}` is not HOST:PORT")).hint(hint));
    }
    Ok((host, Some(port)))
}

fn parse_port(text: &str) -> Result<u16, ParseError> {
    parse_digits(text).ok_or_else(|| {
        ParseError::new(format!("`{text}` is not a port")).hint("use a number from 0 to 65535")
    })
}

/// Returns the error for an address that consists only of `host`. A number was probably meant as
/// the port.
fn incomplete_address_error(text: &str, host: &str) -> ParseError {
    match parse_digits(host) {
        Some(port) => missing_host_error(text, port),
        None => ParseError::new(format!("`{text}` has no port")).hint("use HOST:PORT"),
    }
}

fn missing_host_error(text: &str, port: u16) -> ParseError {
    let hint = format!(
        "use `0.0.0.0:{port}` for all interfaces, or `127.0.0.1:{port}` for this machine only"
    );
    ParseError::new(format!("`{text}` has no host")).hint(hint)
}

/// Parses a number like [`str::parse`], but rejects a sign.
pub(super) fn parse_digits<T: FromStr>(text: &str) -> Option<T> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// Parses the path of a Unix socket, which is the part of a URL after the scheme.
pub(super) fn parse_socket_path(text: &str) -> Result<PathBuf, ParseError> {
    let path = strip_empty_authority(text);

    if path.is_empty() {
        let hint = "for example `unix:/run/app.sock`";
        return Err(ParseError::new("`unix:` requires a socket path").hint(hint));
    }
    if path.len() > MAX_SOCKET_PATH_LEN {
        let message = format!("a Unix socket path cannot exceed {MAX_SOCKET_PATH_LEN} bytes");
        return Err(ParseError::new(message));
    }
    if path.contains('\0') {
        return Err(ParseError::new("the path contains a NUL byte"));
    }

    Ok(path.into())
}

/// Removes a `//` before an absolute path, so that `unix:///run/a` means `unix:/run/a`.
pub(super) fn strip_empty_authority(text: &str) -> &str {
    if let Some(path) = text.strip_prefix("//")
        && path.starts_with('/')
    {
        return path;
    }
    text
}

#[derive(Clone)]
pub(in crate::config) struct LookupService(pub(in crate::config) Target);

impl FromText for LookupService {
    const EXPECTED: &'static str =
        "one URL like \"http://127.0.0.1:9500\" or \"unix:/run/lookup.sock\"";

    fn parse(text: &str) -> Result<Self, ParseError> {
        match Target::parse(text)? {
            Target::Tls { .. } => {
                let hint = "run the lookup service next to oncegate, and use `http://HOST:PORT` \
                            or `unix:PATH`";
                Err(ParseError::new("`probe.upstream` does not support TLS").hint(hint))
            }
            target @ (Target::Tcp { .. } | Target::Unix(_)) => Ok(Self(target)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse<T: FromText>(text: &str) -> Result<T, String> {
        T::parse(text).map_err(|error| error.message)
    }

    fn tcp(host: &str, port: u16) -> Target {
        Target::Tcp {
            host: host.to_owned(),
            port,
        }
    }

    fn tls(host: &str, port: u16) -> Target {
        Target::Tls {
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
    fn parses_upstream_urls() {
        for (text, target) in [
            ("http://127.0.0.1:9000", tcp("127.0.0.1", 9000)),
            ("http://api.internal", tcp("api.internal", 80)),
            ("HTTP://api.internal:81/", tcp("api.internal", 81)),
            ("http://[::1]:9000", tcp("::1", 9000)),
            ("http://[::1]", tcp("::1", 80)),
            ("https://api.internal", tls("api.internal", 443)),
            ("https://[::1]:8443/", tls("::1", 8443)),
            ("unix:/run/app.sock", Target::Unix("/run/app.sock".into())),
            ("unix:///run/app.sock", Target::Unix("/run/app.sock".into())),
            ("unix:app.sock", Target::Unix("app.sock".into())),
        ] {
            assert_eq!(parse::<Target>(text), Ok(target), "{text}");
        }

        let has_path = "the upstream URL must not have a path, query or fragment";
        for (text, message) in [
            ("127.0.0.1:9000", "the URL has no scheme"),
            ("", "the URL has no scheme"),
            ("ftp://a", "unsupported URL scheme"),
            (
                "http://u:p@a",
                "the URL must not contain a user or password",
            ),
            ("http://a/b", has_path),
            ("http://a?b", has_path),
            ("http://a/#b", has_path),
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
    fn socket_in_the_spelling_of_nginx_gets_ours_as_a_hint() {
        for text in ["http://unix:/run/api.sock", "http://unix:/run/api.sock:/"] {
            let error = Target::parse(text).unwrap_err();
            assert_eq!(error.hint.unwrap(), "use `unix:/run/api.sock`", "{text}");
        }

        assert_eq!(parse::<Target>("http://unix:81/"), Ok(tcp("unix", 81)));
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
}
