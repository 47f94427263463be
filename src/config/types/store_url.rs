//! Parses `store.url` and `store.sentinel_auth`.
//!
//! Error messages never quote the input, because any part of a malformed URL may be a password.

use super::{
    postgres_url,
    strings::{parse_host_port, parse_socket_path},
};
use crate::{
    config::{
        suggest::closest_match,
        value::{FromText, ParseError},
    },
    store::{ClusterAddress, Credentials, Location, RedisAddress, RedisEndpoint, SentinelAddress},
};

const SCHEMES: [&str; 11] = [
    "file",
    "memory",
    "postgres",
    "postgresql",
    "redis",
    "rediss",
    "redis+unix",
    "redis+sentinel",
    "rediss+sentinel",
    "redis+cluster",
    "rediss+cluster",
];

impl FromText for Location {
    const EXPECTED: &'static str = "a URL like \"file:oncegate.db\", \"postgres://HOST/DB\" or \"redis://HOST:6379/0\"";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        let Some((scheme, rest)) = text.split_once(':') else {
            let hint = "use `file:PATH`, `memory:`, `postgres://USER:PASSWORD@HOST/DB` or `redis://HOST:PORT/DB`";
            return Err(ParseError::new("the URL has no scheme").hint(hint));
        };
        match scheme {
            "memory" if rest.is_empty() => Ok(Self::Memory),
            "memory" => Err(ParseError::new("`memory:` takes no path or options")),
            "file" => {
                let path = rest.strip_prefix("//").filter(|path| path.starts_with('/')).unwrap_or(rest);
                if path.is_empty() || path.ends_with('/') || path.contains('\0') {
                    return Err(ParseError::new("`file:` requires a file path").hint("for example `file:oncegate.db`"));
                }
                Ok(Self::File(path.into()))
            }
            "postgres" | "postgresql" => postgres_url::parse(rest).map(Self::Postgres),
            "redis" | "rediss" => parse_redis_tcp(scheme, rest).map(Self::Redis),
            "redis+unix" => parse_redis_unix(rest).map(Self::Redis),
            "redis+sentinel" | "rediss+sentinel" => parse_sentinel(scheme, rest).map(Self::Sentinel),
            "redis+cluster" | "rediss+cluster" => parse_cluster(scheme, rest).map(Self::Cluster),
            _ => Err(ParseError::new("unsupported URL scheme").hint(scheme_hint(scheme))),
        }
    }
}

/// Suggests a supported scheme. If `scheme` appears to ask for TLS, so does every suggestion.
fn scheme_hint(scheme: &str) -> String {
    let scheme = scheme.to_ascii_lowercase();
    let wants_tls = ["ss", "tls", "valkeys", "clusters", "sentinels"].into_iter().any(|marker| scheme.contains(marker));
    let candidates = || SCHEMES.into_iter().filter(|known| !wants_tls || uses_tls(known));
    let same_topology = |known: &&str| known.split_once('+').is_some_and(|(_, topology)| scheme.contains(topology));
    match candidates().find(same_topology).or_else(|| closest_match(&scheme, candidates())) {
        Some(suggestion) => format!("did you mean `{suggestion}:`?"),
        None => {
            format!("use one of {}", candidates().map(|known| format!("`{known}:`")).collect::<Vec<_>>().join(", "))
        }
    }
}

fn uses_tls(scheme: &str) -> bool {
    scheme.starts_with("rediss")
}

/// Parses `//[user:pass@]host:port/db`.
fn parse_redis_tcp(scheme: &str, rest: &str) -> Result<RedisAddress, ParseError> {
    let syntax = &format!("use `{scheme}://HOST:PORT/DB`");
    let (login, rest) = split_login(scheme, rest, syntax)?;
    let (address, database) = rest.split_once('/').unwrap_or((rest, ""));
    if address.contains(',') {
        let hint = format!(
            "for several hosts, use `{scheme}+sentinel://HOST:PORT,…/NAME/DB` or `{scheme}+cluster://HOST:PORT,…`"
        );
        return Err(ParseError::new("this URL scheme accepts only one HOST:PORT").hint(hint));
    }
    let (host, port) = parse_address(address, 6379, syntax)?;
    Ok(RedisAddress {
        endpoint: if uses_tls(scheme) { RedisEndpoint::Tls(host, port) } else { RedisEndpoint::Tcp(host, port) },
        username: login.username,
        password: login.password,
        database: parse_database(database)?,
    })
}

/// Parses `//[user:pass@]host:port,host:port/NAME/db`.
fn parse_sentinel(scheme: &str, rest: &str) -> Result<SentinelAddress, ParseError> {
    let syntax = &format!("use `{scheme}://HOST:PORT,HOST:PORT/NAME/DB`");
    let (login, rest) = split_login(scheme, rest, syntax)?;
    let (addresses, path) = rest.split_once('/').unwrap_or((rest, ""));
    let sentinels = parse_addresses(addresses, 26379, syntax)?;
    let (master, database) = path.split_once('/').unwrap_or((path, ""));
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    if master.is_empty() || !master.bytes().all(is_valid) {
        let hint = format!("{syntax}, where NAME is the master name in the Sentinel configuration, such as `mymaster`");
        return Err(ParseError::new("the URL has no valid Sentinel master name").hint(hint));
    }
    Ok(SentinelAddress {
        sentinels,
        tls: uses_tls(scheme),
        master: master.to_owned(),
        credentials: login,
        database: parse_database(database)?,
    })
}

/// Parses `//[user:pass@]host:port,host:port`.
fn parse_cluster(scheme: &str, rest: &str) -> Result<ClusterAddress, ParseError> {
    let syntax = &format!("use `{scheme}://HOST:PORT,HOST:PORT`");
    let (login, rest) = split_login(scheme, rest, syntax)?;
    let (addresses, path) = rest.split_once('/').unwrap_or((rest, ""));
    if !["", "0"].contains(&path) {
        return Err(ParseError::new("Redis Cluster supports only database 0").hint(syntax));
    }
    Ok(ClusterAddress { seeds: parse_addresses(addresses, 6379, syntax)?, tls: uses_tls(scheme), credentials: login })
}

/// Splits the `//[user:pass@]` prefix from the text after the scheme.
fn split_login<'t>(scheme: &str, rest: &'t str, syntax: &str) -> Result<(Credentials, &'t str), ParseError> {
    let Some(rest) = rest.strip_prefix("//") else {
        return Err(ParseError::new(format!("`{scheme}:` must be followed by `//`")).hint(syntax));
    };
    if rest.contains(['?', '#']) {
        let hint = "percent-encode a `?` or `#` in a password: `%3F`, `%23`";
        return Err(ParseError::new("the URL must not have a query or fragment").hint(hint));
    }
    let Some((userinfo, rest)) = rest.rsplit_once('@') else { return Ok((Credentials::default(), rest)) };
    // An unencoded slash is ambiguous, because it normally ends the host.
    if userinfo.contains('/') {
        return Err(ParseError::new("the user or password contains an unencoded `/`").hint("write it as `%2F`"));
    }
    let Some((user, password)) = userinfo.split_once(':') else {
        let hint = format!("use `{scheme}://:PASSWORD@HOST` or `{scheme}://USER:PASSWORD@HOST`");
        return Err(ParseError::new("the URL has a user but no password").hint(hint));
    };
    if password.contains(['@', ':']) {
        let hint = "write `@` as `%40` and `:` as `%3A`";
        return Err(ParseError::new("the password contains an unencoded `@` or `:`").hint(hint));
    }
    Ok((credentials(user, password)?, rest))
}

fn credentials(user: &str, password: &str) -> Result<Credentials, ParseError> {
    Ok(Credentials {
        username: Some(percent_decode(user)?).filter(|user| !user.is_empty()),
        password: Some(percent_decode(password)?).filter(|password| !password.is_empty()),
    })
}

fn parse_address(address: &str, default_port: u16, syntax: &str) -> Result<(String, u16), ParseError> {
    // Discard the original error: it quotes the input, which may be part of a password.
    parse_host_port(address, Some(default_port))
        .map_err(|_| ParseError::new("the URL has no valid HOST:PORT").hint(syntax))
}

fn parse_addresses(addresses: &str, default_port: u16, syntax: &str) -> Result<Vec<(String, u16)>, ParseError> {
    let all: Vec<_> =
        addresses.split(',').map(|address| parse_address(address, default_port, syntax)).collect::<Result<_, _>>()?;
    let has_duplicate = all.iter().enumerate().any(|(index, address)| all[..index].contains(address));
    if has_duplicate { Err(ParseError::new("the URL lists the same HOST:PORT twice").hint(syntax)) } else { Ok(all) }
}

/// Sentinel credentials: `USER:PASS` or `:PASS`.
impl FromText for Credentials {
    const EXPECTED: &'static str = "user and password like \"user:password\"";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        let Some((user, password)) = text.split_once(':') else {
            return Err(ParseError::new("missing `:` before the password")
                .hint("use `user:password`, or `:password` without a user"));
        };
        if password.is_empty() {
            return Err(ParseError::new("missing password after `:`").hint("use `user:password` or `:password`"));
        }
        // This value is not a URL, so it is not percent-decoded.
        Ok(Self {
            username: Some(user.to_owned()).filter(|user| !user.is_empty()),
            password: Some(password.to_owned()),
        })
    }
}

/// Parses `PATH[?db=N&user=U&pass=P]`.
fn parse_redis_unix(rest: &str) -> Result<RedisAddress, ParseError> {
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let endpoint = RedisEndpoint::Unix(parse_socket_path(path).map_err(|error| {
        if path.is_empty() { ParseError::new("`redis+unix:` requires a socket path") } else { error }
    })?);
    let mut address = RedisAddress { endpoint, username: None, password: None, database: 0 };
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        match pair.split_once('=') {
            Some(("db", number)) => address.database = parse_database(number)?,
            Some(("user", user)) => address.username = Some(percent_decode(user)?),
            Some(("pass", password)) => address.password = Some(percent_decode(password)?),
            Some(_) | None => {
                let hint = "use `redis+unix:PATH?db=0&user=USER&pass=PASSWORD`";
                return Err(ParseError::new("invalid query parameter in the URL").hint(hint));
            }
        }
    }
    Ok(address)
}

fn parse_database(text: &str) -> Result<u32, ParseError> {
    if text.is_empty() {
        return Ok(0);
    }
    let digits = text.bytes().all(|byte| byte.is_ascii_digit());
    let number = digits.then(|| text.parse().ok()).flatten();
    number.ok_or_else(|| ParseError::new("invalid database number").hint("use a number, such as 0"))
}

pub(super) fn percent_decode(text: &str) -> Result<String, ParseError> {
    let invalid = || ParseError::new("invalid percent-encoding in the URL").hint("write a `%` as `%25`");
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&byte, after)) = rest.split_first() {
        rest = after;
        if byte != b'%' {
            bytes.push(byte);
            continue;
        }
        let digits = rest.get(..2).filter(|digits| digits.iter().all(u8::is_ascii_hexdigit)).ok_or_else(invalid)?;
        let digits = std::str::from_utf8(digits).map_err(|_| invalid())?;
        bytes.push(u8::from_str_radix(digits, 16).map_err(|_| invalid())?);
        rest = &rest[2..];
    }
    String::from_utf8(bytes).map_err(|_| invalid())
}

#[cfg(test)]
mod tests;
