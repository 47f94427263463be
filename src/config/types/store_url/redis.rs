//! Parses the URLs of a single Redis server, a primary managed by Sentinel, and a Redis Cluster.
//!
//! In each function, `rest` is the text after the scheme and its colon.

use super::{decode_optional, parse_address, percent_decode};
use crate::{
    config::{
        types::address::{parse_digits, parse_socket_path},
        value::ParseError,
    },
    store::{ClusterAddress, Credentials, RedisAddress, RedisEndpoint, SentinelAddress},
};

const REDIS_PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26379;

pub(super) fn uses_tls(scheme: &str) -> bool {
    scheme.starts_with("rediss")
}

/// Parses `//[user:pass@]host:port/db`.
pub(super) fn parse_tcp(scheme: &str, rest: &str) -> Result<RedisAddress, ParseError> {
    let syntax_hint = format!("use `{scheme}://HOST:PORT/DB`");
    let url = split_url(scheme, rest, &syntax_hint)?;

    if url.addresses.contains(',') {
        let hint = format!(
            "for several hosts, use `{scheme}+sentinel://HOST:PORT,…/NAME/DB` or \
             `{scheme}+cluster://HOST:PORT,…`"
        );
        return Err(ParseError::new("this URL scheme accepts only one HOST:PORT").hint(hint));
    }

    let (host, port) = parse_address(url.addresses, REDIS_PORT, &syntax_hint)?;
    let endpoint = if uses_tls(scheme) {
        RedisEndpoint::Tls(host, port)
    } else {
        RedisEndpoint::Tcp(host, port)
    };

    Ok(RedisAddress {
        endpoint,
        credentials: url.credentials,
        database: parse_database(url.path)?,
    })
}

/// Parses `PATH[?db=N&user=U&pass=P]`.
pub(super) fn parse_unix(rest: &str) -> Result<RedisAddress, ParseError> {
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    if path.is_empty() {
        return Err(ParseError::new("`redis+unix:` requires a socket path"));
    }

    // Errors show the path, so it must not hold a password.
    let hint = "use `redis+unix:PATH?db=0&user=USER&pass=PASSWORD`";
    let has_login = path
        .rsplit_once('@')
        .is_some_and(|(login, _)| login.contains(':'));
    if has_login || path.contains("pass=") {
        return Err(ParseError::new("the socket path contains a password").hint(hint));
    }
    let socket_path = parse_socket_path(path)?;

    let mut credentials = Credentials::default();
    let mut database = 0;
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        match parameter.split_once('=') {
            Some(("db", number)) => database = parse_database(number)?,
            Some(("user", user)) => credentials.username = Some(percent_decode(user)?),
            Some(("pass", password)) => credentials.password = Some(percent_decode(password)?),
            Some(_) | None => {
                return Err(ParseError::new("invalid query parameter in the URL").hint(hint));
            }
        }
    }

    Ok(RedisAddress {
        endpoint: RedisEndpoint::Unix(socket_path),
        credentials,
        database,
    })
}

/// Parses `//[user:pass@]host:port,host:port/NAME/db`.
pub(super) fn parse_sentinel(scheme: &str, rest: &str) -> Result<SentinelAddress, ParseError> {
    let syntax_hint = format!("use `{scheme}://HOST:PORT,HOST:PORT/NAME/DB`");
    let url = split_url(scheme, rest, &syntax_hint)?;
    let sentinels = parse_addresses(url.addresses, SENTINEL_PORT, &syntax_hint)?;

    let (master, database) = url.path.split_once('/').unwrap_or((url.path, ""));
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if master.is_empty() || !master.bytes().all(is_allowed) {
        let hint = format!(
            "{syntax_hint}, where NAME is the master name in the Sentinel configuration, such as \
             `mymaster`"
        );
        return Err(ParseError::new("the URL has no valid Sentinel master name").hint(hint));
    }

    Ok(SentinelAddress {
        sentinels,
        tls: uses_tls(scheme),
        master: master.to_owned(),
        credentials: url.credentials,
        database: parse_database(database)?,
    })
}

/// Parses `//[user:pass@]host:port,host:port`.
pub(super) fn parse_cluster(scheme: &str, rest: &str) -> Result<ClusterAddress, ParseError> {
    let syntax_hint = format!("use `{scheme}://HOST:PORT,HOST:PORT`");
    let url = split_url(scheme, rest, &syntax_hint)?;

    if !matches!(url.path, "" | "0") {
        return Err(ParseError::new("Redis Cluster supports only database 0").hint(syntax_hint));
    }

    Ok(ClusterAddress {
        seeds: parse_addresses(url.addresses, REDIS_PORT, &syntax_hint)?,
        tls: uses_tls(scheme),
        credentials: url.credentials,
    })
}

/// The parts of `//[credentials@]addresses[/path]`.
struct UrlParts<'t> {
    credentials: Credentials,
    addresses: &'t str,
    path: &'t str,
}

fn split_url<'t>(
    scheme: &str,
    rest: &'t str,
    syntax_hint: &str,
) -> Result<UrlParts<'t>, ParseError> {
    let Some(url) = rest.strip_prefix("//") else {
        let message = format!("`{scheme}:` must be followed by `//`");
        return Err(ParseError::new(message).hint(syntax_hint));
    };
    if url.contains(['?', '#']) {
        let hint = "remove the options, such as `?family=0`, and percent-encode a `?` or `#` in a \
                    password: `%3F`, `%23`";
        return Err(ParseError::new("the URL must not have a query or fragment").hint(hint));
    }

    let (login, location) = url.rsplit_once('@').unwrap_or(("", url));
    let (addresses, path) = location.split_once('/').unwrap_or((location, ""));
    Ok(UrlParts {
        credentials: parse_login(login)?,
        addresses,
        path,
    })
}

/// Parses `user:pass`, in which either part may be missing.
fn parse_login(login: &str) -> Result<Credentials, ParseError> {
    // An unencoded slash is ambiguous, because it normally ends the host.
    if login.contains('/') {
        let message = "the user or password contains an unencoded `/`";
        return Err(ParseError::new(message).hint("write it as `%2F`"));
    }

    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    if password.contains(['@', ':']) {
        let hint = "write `@` as `%40` and `:` as `%3A`";
        return Err(ParseError::new("the password contains an unencoded `@` or `:`").hint(hint));
    }

    Ok(Credentials {
        username: decode_optional(user)?,
        password: decode_optional(password)?,
    })
}

/// Parses a comma-separated list of distinct addresses.
fn parse_addresses(
    list: &str,
    default_port: u16,
    syntax_hint: &str,
) -> Result<Vec<(String, u16)>, ParseError> {
    let addresses = list
        .split(',')
        .map(|entry| parse_address(entry, default_port, syntax_hint))
        .collect::<Result<Vec<_>, _>>()?;

    for (index, address) in addresses.iter().enumerate() {
        if addresses[..index].contains(address) {
            let message = "the URL lists the same HOST:PORT twice";
            return Err(ParseError::new(message).hint(syntax_hint));
        }
    }

    Ok(addresses)
}

fn parse_database(text: &str) -> Result<u32, ParseError> {
    if text.is_empty() {
        return Ok(0);
    }

    parse_digits(text)
        .ok_or_else(|| ParseError::new("invalid database number").hint("use a number, such as 0"))
}
