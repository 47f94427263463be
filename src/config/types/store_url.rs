//! Parses `store.url` and `store.sentinel_auth`. A PostgreSQL URL has the syntax of libpq's
//! connection URIs.
//!
//! Error messages never quote the input, because any part of a malformed URL may be a password.

use std::{net::Ipv6Addr, time::Duration};

use percent_encoding::percent_decode_str;

use super::strings::{parse_digits, parse_host_port, parse_socket_path};
use crate::{
    config::{
        suggest::closest_match,
        value::{FromText, ParseError},
    },
    store::{
        ClusterAddress, Credentials, Location, PostgresAddress, RedisAddress, RedisEndpoint,
        SentinelAddress, SslMode,
    },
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
    const EXPECTED: &'static str =
        "a URL like \"file:oncegate.db\", \"postgres://HOST/DB\" or \"redis://HOST:6379/0\"";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        let Some((scheme, rest)) = text.split_once(':') else {
            let hint = "use `file:PATH`, `memory:`, `postgres://USER:PASSWORD@HOST/DB` or \
                 `redis://HOST:PORT/DB`";
            return Err(ParseError::new("the URL has no scheme").hint(hint));
        };
        let alias = scheme
            .strip_prefix("valkey")
            .map(|variant| format!("redis{variant}"));
        let scheme = alias.as_deref().unwrap_or(scheme);
        match scheme {
            "memory" if rest.is_empty() => Ok(Self::Memory),
            "memory" => Err(ParseError::new("`memory:` takes no path or options")),
            "file" => {
                let path = rest
                    .strip_prefix("//")
                    .filter(|path| path.starts_with('/'))
                    .unwrap_or(rest);
                if path.is_empty() || path.ends_with('/') || path.contains('\0') {
                    return Err(ParseError::new("`file:` requires a file path")
                        .hint("for example `file:oncegate.db`"));
                }
                Ok(Self::File(path.into()))
            }
            "postgres" | "postgresql" => parse_postgres(rest).map(Self::Postgres),
            "redis" | "rediss" => parse_redis_tcp(scheme, rest).map(Self::Redis),
            "redis+unix" => parse_redis_unix(rest).map(Self::Redis),
            "redis+sentinel" | "rediss+sentinel" => {
                parse_sentinel(scheme, rest).map(Self::Sentinel)
            }
            "redis+cluster" | "rediss+cluster" => parse_cluster(scheme, rest).map(Self::Cluster),
            _ => Err(ParseError::new("unsupported URL scheme").hint(scheme_hint(scheme))),
        }
    }
}

/// Suggests a supported scheme. If `scheme` appears to ask for TLS, so does every suggestion.
fn scheme_hint(scheme: &str) -> String {
    let scheme = scheme.to_ascii_lowercase();
    // `ss` is in both `rediss` and `ssl`. The others append an `s` for TLS, as `https` does.
    let wants_tls = ["ss", "tls", "valkeys", "clusters", "sentinels"]
        .into_iter()
        .any(|marker| scheme.contains(marker));
    let candidates = || {
        SCHEMES
            .into_iter()
            .filter(|known| !wants_tls || uses_tls(known))
    };
    let same_topology = |known: &&str| {
        known
            .split_once('+')
            .is_some_and(|(_, topology)| scheme.contains(topology))
    };
    match candidates()
        .find(same_topology)
        .or_else(|| closest_match(&scheme, candidates()))
    {
        Some(suggestion) => format!("did you mean `{suggestion}:`?"),
        None => {
            format!(
                "use one of {}",
                candidates()
                    .map(|known| format!("`{known}:`"))
                    .collect::<Vec<_>>()
                    .join(", ")
            )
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
            "for several hosts, use `{scheme}+sentinel://HOST:PORT,…/NAME/DB` or \
             `{scheme}+cluster://HOST:PORT,…`"
        );
        return Err(ParseError::new("this URL scheme accepts only one HOST:PORT").hint(hint));
    }
    let (host, port) = parse_address(address, 6379, syntax)?;
    Ok(RedisAddress {
        endpoint: if uses_tls(scheme) {
            RedisEndpoint::Tls(host, port)
        } else {
            RedisEndpoint::Tcp(host, port)
        },
        credentials: login,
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
        let hint = format!(
            "{syntax}, where NAME is the master name in the Sentinel configuration, such as \
             `mymaster`"
        );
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
    Ok(ClusterAddress {
        seeds: parse_addresses(addresses, 6379, syntax)?,
        tls: uses_tls(scheme),
        credentials: login,
    })
}

/// Splits the `//[user:pass@]` prefix from the text after the scheme. `syntax` is the hint for a
/// malformed URL.
fn split_login<'t>(
    scheme: &str,
    rest: &'t str,
    syntax: &str,
) -> Result<(Credentials, &'t str), ParseError> {
    let Some(rest) = rest.strip_prefix("//") else {
        return Err(ParseError::new(format!("`{scheme}:` must be followed by `//`")).hint(syntax));
    };
    if rest.contains(['?', '#']) {
        let hint = "percent-encode a `?` or `#` in a password: `%3F`, `%23`";
        return Err(ParseError::new("the URL must not have a query or fragment").hint(hint));
    }
    let Some((userinfo, rest)) = rest.rsplit_once('@') else {
        return Ok((Credentials::default(), rest));
    };
    // An unencoded slash is ambiguous, because it normally ends the host.
    if userinfo.contains('/') {
        return Err(
            ParseError::new("the user or password contains an unencoded `/`")
                .hint("write it as `%2F`"),
        );
    }
    let (user, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
    if password.contains(['@', ':']) {
        let hint = "write `@` as `%40` and `:` as `%3A`";
        return Err(ParseError::new("the password contains an unencoded `@` or `:`").hint(hint));
    }
    Ok((
        Credentials {
            username: optional(user)?,
            password: optional(password)?,
        },
        rest,
    ))
}

fn parse_address(
    address: &str,
    default_port: u16,
    syntax: &str,
) -> Result<(String, u16), ParseError> {
    // Discard the original error: it quotes the input, which may be part of a password.
    parse_host_port(address, Some(default_port))
        .map_err(|_| ParseError::new("the URL has no valid HOST:PORT").hint(syntax))
}

fn parse_addresses(
    addresses: &str,
    default_port: u16,
    syntax: &str,
) -> Result<Vec<(String, u16)>, ParseError> {
    let all: Vec<_> = addresses
        .split(',')
        .map(|address| parse_address(address, default_port, syntax))
        .collect::<Result<_, _>>()?;
    let has_duplicate = all
        .iter()
        .enumerate()
        .any(|(index, address)| all[..index].contains(address));
    if has_duplicate {
        Err(ParseError::new("the URL lists the same HOST:PORT twice").hint(syntax))
    } else {
        Ok(all)
    }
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
            return Err(ParseError::new("missing password after `:`")
                .hint("use `user:password` or `:password`"));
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
        if path.is_empty() {
            ParseError::new("`redis+unix:` requires a socket path")
        } else {
            error
        }
    })?);
    let mut address = RedisAddress {
        endpoint,
        credentials: Credentials::default(),
        database: 0,
    };
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        match pair.split_once('=') {
            Some(("db", number)) => address.database = parse_database(number)?,
            Some(("user", user)) => address.credentials.username = Some(percent_decode(user)?),
            Some(("pass", password)) => {
                address.credentials.password = Some(percent_decode(password)?)
            }
            Some(_) | None => {
                let hint = "use `redis+unix:PATH?db=0&user=USER&pass=PASSWORD`";
                return Err(ParseError::new("invalid query parameter in the URL").hint(hint));
            }
        }
    }
    Ok(address)
}

fn parse_database(text: &str) -> Result<u32, ParseError> {
    let number = if text.is_empty() {
        Some(0)
    } else {
        parse_digits(text)
    };
    number.ok_or_else(|| ParseError::new("invalid database number").hint("use a number, such as 0"))
}

/// Decodes `text`, and returns `None` for the empty string.
fn optional(text: &str) -> Result<Option<String>, ParseError> {
    percent_decode(text).map(|text| Some(text).filter(|text| !text.is_empty()))
}

fn percent_decode(text: &str) -> Result<String, ParseError> {
    // The crate would keep a malformed escape as it is.
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    match percent_decode_str(text).decode_utf8() {
        Ok(decoded) if text.split('%').skip(1).all(is_escape) => Ok(decoded.into_owned()),
        Ok(_) | Err(_) => {
            Err(ParseError::new("invalid percent-encoding in the URL").hint("write a `%` as `%25`"))
        }
    }
}

const POSTGRES_SYNTAX: &str = "use `postgres://USER@HOST:PORT/DATABASE`, or for a Unix socket \
     `postgres:///DATABASE?host=/run/postgresql`. Put the password in `store.password`, or \
     percent-encode it";

/// The hint for an invalid `sslmode`.
pub(in crate::config) const SSL_MODES: &str =
    "use `disable`, `allow`, `prefer`, `require`, `verify-ca` or `verify-full`";

/// The default `pool_max_conns`. Concurrent writes share a connection, so a few are enough.
const DEFAULT_POOL_SIZE: usize = 4;

/// Where Debian, Red Hat and the official image put the socket, which is used if the URL has no
/// host.
const DEFAULT_SOCKET_DIRECTORY: &str = "/var/run/postgresql";

/// The parameters of libpq that are not supported, or the starts of their names.
const OTHER_LIBPQ_PARAMETERS: &str = "hostaddr passfile client_encoding options \
     fallback_application_name keepalives tcp_user_timeout replication gss ssl require krbsrvname \
     service load_balance_hosts scram_ oauth_ min_protocol max_protocol";

/// Parses `//[user[:password]@][host[:port],…][/database][?name=value&…]`.
fn parse_postgres(rest: &str) -> Result<PostgresAddress, ParseError> {
    let malformed = || ParseError::new("the PostgreSQL URL is malformed").hint(POSTGRES_SYNTAX);
    let rest = rest.strip_prefix("//").ok_or_else(malformed)?;
    // As in libpq, a password may contain `?` and `#`. Any other `@` belongs to a parameter.
    let is_login = |text: &str| {
        !text.contains('/')
            && !text
                .split(':')
                .next()
                .is_some_and(|user| user.contains('?'))
    };
    let (login, rest) = rest
        .split_once('@')
        .filter(|(login, _)| is_login(login))
        .unwrap_or(("", rest));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    // The text before this `@` is probably part of a password, and would be logged as a host or
    // database name.
    if rest.contains('@') {
        return Err(malformed());
    }
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
    let mut address = PostgresAddress {
        hosts: Vec::new(),
        database: optional(database)?,
        credentials: Credentials {
            username: optional(user)?,
            password: optional(password)?,
        },
        ssl_mode: None,
        root_cert: None,
        uses_channel_binding: None,
        requires_writes: false,
        application_name: "oncegate".to_owned(),
        connect_timeout: None,
        max_connections: DEFAULT_POOL_SIZE,
    };
    let (mut hosts, mut ports) = (Vec::new(), Vec::new());
    for entry in authority.split(',') {
        let (host, port) = entry
            .rsplit_once(':')
            .filter(|_| !entry.ends_with(']'))
            .unwrap_or((entry, ""));
        hosts.push(percent_decode(host)?);
        ports.push(port.to_owned());
    }
    // Whether an unknown name could be a piece of a password that was not percent-encoded.
    let may_be_secret = query.contains('@') || query.contains("password=");
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, encoded) = pair.split_once('=').ok_or_else(malformed)?;
        let (name, value) = (percent_decode(name)?, percent_decode(encoded)?);
        match &*name {
            "host" => hosts = value.split(',').map(str::to_owned).collect(),
            "port" => ports = value.split(',').map(str::to_owned).collect(),
            "user" => address.credentials.username = optional(encoded)?,
            "password" => address.credentials.password = optional(encoded)?,
            "dbname" => address.database = optional(encoded)?,
            "sslrootcert" => address.root_cert = optional(encoded)?,
            _ => set_option(&mut address, &name, value, may_be_secret)?,
        }
    }
    // A mistyped separator can put `password=…` into another value, which errors would quote.
    let quoted = [
        &address.credentials.username,
        &address.database,
        &address.root_cert,
    ];
    if quoted
        .into_iter()
        .flatten()
        .chain(&hosts)
        .any(|value| value.contains("password="))
    {
        return Err(malformed());
    }
    if ports.len() != 1 && ports.len() != hosts.len() {
        return Err(
            ParseError::new("the URL must have one `port`, or one for each host")
                .hint(POSTGRES_SYNTAX),
        );
    }
    for (host, port) in hosts.into_iter().zip(ports.iter().cycle()) {
        // A socket directory also has a port, which is part of the socket's file name.
        let port = if port.is_empty() {
            5432
        } else {
            number("port", port)?
        };
        address.hosts.push(match &*host {
            "" => (DEFAULT_SOCKET_DIRECTORY.to_owned(), port),
            _ if host.starts_with('/') || host.parse::<Ipv6Addr>().is_ok() => (host, port),
            _ => parse_address(&host, port, POSTGRES_SYNTAX)?,
        });
    }
    Ok(address)
}

fn set_option(
    address: &mut PostgresAddress,
    name: &str,
    value: String,
    may_be_secret: bool,
) -> Result<(), ParseError> {
    let unsupported =
        |hint| Err(ParseError::new(format!("unsupported `{name}` in the URL")).hint(hint));
    match (name, value.as_str()) {
        ("sslmode", mode) => match mode.parse() {
            Ok(mode) => address.ssl_mode = Some(mode),
            Err(_) => return unsupported(SSL_MODES),
        },
        ("ssl", "true") => address.ssl_mode = Some(SslMode::Require),
        ("sslcert" | "sslkey", _) => return unsupported("set `cert` and `key` in `[store.tls]`"),
        ("channel_binding", "prefer") => address.uses_channel_binding = None,
        ("channel_binding", "disable" | "require") => {
            address.uses_channel_binding = Some(value == "require")
        }
        ("channel_binding", _) => return unsupported("use `disable`, `prefer` or `require`"),
        ("target_session_attrs", "any" | "primary" | "read-write") => {
            address.requires_writes = value == "read-write"
        }
        ("target_session_attrs", _) => {
            return unsupported("oncegate needs the primary: use `read-write` or `primary`");
        }
        ("application_name", _) => address.application_name = value,
        // libpq would wait forever, but the next host must get its turn.
        ("connect_timeout", _) if value.parse().is_ok_and(|seconds: i32| seconds <= 0) => {
            address.connect_timeout = None
        }
        ("connect_timeout", _) => {
            address.connect_timeout = Some(Duration::from_secs(number(name, &value)?.into()))
        }
        ("pool_max_conns", _) => address.max_connections = number(name, &value)?.into(),
        _ => {
            let hint = "use `host`, `port`, `user`, `password`, `dbname`, `sslmode`, \
                 `sslrootcert`, `channel_binding`, `target_session_attrs`, `application_name`, \
                 `connect_timeout` or `pool_max_conns`";
            if may_be_secret
                && !OTHER_LIBPQ_PARAMETERS
                    .split(' ')
                    .any(|start| name.starts_with(start))
            {
                return Err(ParseError::new("unsupported parameter in the URL").hint(hint));
            }
            return unsupported(hint);
        }
    }
    Ok(())
}

fn number(name: &str, value: &str) -> Result<u16, ParseError> {
    let number = value.parse().ok().filter(|number| *number > 0);
    number.ok_or_else(|| {
        ParseError::new(format!("invalid `{name}` in the URL")).hint("use a number from 1 to 65535")
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Result<Location, String> {
        <Location as FromText>::parse(text).map_err(|error| error.message)
    }

    fn redis(
        host: &str,
        port: u16,
        username: Option<&str>,
        password: Option<&str>,
        database: u32,
    ) -> Location {
        let endpoint = RedisEndpoint::Tcp(host.to_owned(), port);
        let owned = |text: Option<&str>| text.map(str::to_owned);
        Location::Redis(RedisAddress {
            endpoint,
            credentials: Credentials {
                username: owned(username),
                password: owned(password),
            },
            database,
        })
    }

    #[test]
    fn parses_every_store_scheme() {
        for (text, location) in [
            ("memory:", Location::Memory),
            ("file:oncegate.db", Location::File("oncegate.db".into())),
            (
                "file:/var/lib/a b.db",
                Location::File("/var/lib/a b.db".into()),
            ),
            (
                "file:///var/lib/a.db",
                Location::File("/var/lib/a.db".into()),
            ),
            ("redis://redis", redis("redis", 6379, None, None, 0)),
            ("redis://redis:6380/3", redis("redis", 6380, None, None, 3)),
            ("redis://redis/", redis("redis", 6379, None, None, 0)),
            ("redis://[::1]:6380/0", redis("::1", 6380, None, None, 0)),
            (
                "redis://:pass@redis/1",
                redis("redis", 6379, None, Some("pass"), 1),
            ),
            (
                "redis://user:p%40s%2Fs%25@redis",
                redis("redis", 6379, Some("user"), Some("p@s/s%"), 0),
            ),
            (
                "redis://us%3Aer:@redis",
                redis("redis", 6379, Some("us:er"), None, 0),
            ),
        ] {
            assert_eq!(parse(text), Ok(location), "{text}");
        }
        let Ok(Location::Redis(encrypted)) = parse("rediss://user:pass@redis/2") else {
            panic!("expected a Redis location")
        };
        assert_eq!(
            encrypted.endpoint,
            RedisEndpoint::Tls("redis".to_owned(), 6379)
        );
        assert_eq!(
            (
                encrypted.credentials.password.as_deref(),
                encrypted.database
            ),
            (Some("pass"), 2)
        );
        let login = |username: &str, password: &str| Credentials {
            username: Some(username.to_owned()),
            password: Some(password.to_owned()),
        };
        let addresses = |addresses: &[(&str, u16)]| {
            addresses
                .iter()
                .map(|(host, port)| ((*host).to_owned(), *port))
                .collect()
        };
        let sentinel = SentinelAddress {
            sentinels: addresses(&[("a", 26379), ("b", 1), ("::1", 2)]),
            tls: false,
            master: "mymaster".to_owned(),
            credentials: login("u", "p@"),
            database: 3,
        };
        assert_eq!(
            parse("redis+sentinel://u:p%40@a,b:1,[::1]:2/mymaster/3"),
            Ok(Location::Sentinel(sentinel))
        );
        let cluster = ClusterAddress {
            seeds: addresses(&[("a", 7000), ("b", 6379)]),
            tls: false,
            credentials: login("u", "p"),
        };
        assert_eq!(
            parse("redis+cluster://u:p@a:7000,b"),
            Ok(Location::Cluster(cluster))
        );
        let unix = |path: &str, database, username: Option<&str>, password: Option<&str>| {
            let owned = |text: Option<&str>| text.map(str::to_owned);
            let endpoint = RedisEndpoint::Unix(path.into());
            Ok(Location::Redis(RedisAddress {
                endpoint,
                credentials: Credentials {
                    username: owned(username),
                    password: owned(password),
                },
                database,
            }))
        };
        assert_eq!(
            parse("redis+unix:/run/redis.sock"),
            unix("/run/redis.sock", 0, None, None)
        );
        assert_eq!(
            parse("redis+unix:///run/redis.sock"),
            unix("/run/redis.sock", 0, None, None)
        );
        assert_eq!(
            parse("redis+unix:r.sock?db=2&user=u&pass=p%26"),
            unix("r.sock", 2, Some("u"), Some("p&"))
        );
    }

    #[test]
    fn invalid_url_errors_omit_password() {
        for (text, message) in [
            ("", "the URL has no scheme"),
            ("oncegate.db", "the URL has no scheme"),
            ("memory:x", "`memory:` takes no path or options"),
            ("file:", "`file:` requires a file path"),
            ("file:dir/", "`file:` requires a file path"),
            ("redis:x", "`redis:` must be followed by `//`"),
            ("redis://", "the URL has no valid HOST:PORT"),
            ("redis://:hunter2@", "the URL has no valid HOST:PORT"),
            ("redis://:hunter2@a:b:c", "the URL has no valid HOST:PORT"),
            (
                "redis://:hun@ter2@a",
                "the password contains an unencoded `@` or `:`",
            ),
            (
                "redis://:hun/ter2@a",
                "the user or password contains an unencoded `/`",
            ),
            (
                "redis://:hun?ter2@a",
                "the URL must not have a query or fragment",
            ),
            ("redis://:hunter%2@a", "invalid percent-encoding in the URL"),
            ("redis://:%FF@a", "invalid percent-encoding in the URL"),
            ("redis://a/x", "invalid database number"),
            ("redis://a/99999999999", "invalid database number"),
            ("redis://a/-1", "invalid database number"),
            ("redis+unix:", "`redis+unix:` requires a socket path"),
            ("redis+unix:/a?x=1", "invalid query parameter in the URL"),
            ("redis+unix:/a?db", "invalid query parameter in the URL"),
            ("rediss:a", "`rediss:` must be followed by `//`"),
            ("rediss://", "the URL has no valid HOST:PORT"),
            ("redis://a,b", "this URL scheme accepts only one HOST:PORT"),
            (
                "redis+sentinel:a",
                "`redis+sentinel:` must be followed by `//`",
            ),
            (
                "redis+sentinel://a",
                "the URL has no valid Sentinel master name",
            ),
            (
                "redis+sentinel://a/",
                "the URL has no valid Sentinel master name",
            ),
            (
                "redis+sentinel://a/my master",
                "the URL has no valid Sentinel master name",
            ),
            (
                "redis+sentinel:///mymaster",
                "the URL has no valid HOST:PORT",
            ),
            (
                "redis+sentinel://a,/mymaster",
                "the URL has no valid HOST:PORT",
            ),
            (
                "redis+sentinel://a,a:26379/mymaster",
                "the URL lists the same HOST:PORT twice",
            ),
            ("redis+sentinel://a/mymaster/x", "invalid database number"),
            (
                "redis+cluster:a",
                "`redis+cluster:` must be followed by `//`",
            ),
            ("redis+cluster://", "the URL has no valid HOST:PORT"),
            (
                "redis+cluster://a/1",
                "Redis Cluster supports only database 0",
            ),
            (
                "redis+cluster://:hun@ter2@a",
                "the password contains an unencoded `@` or `:`",
            ),
            ("mysql://a", "unsupported URL scheme"),
            ("hunter2:x", "unsupported URL scheme"),
        ] {
            assert_eq!(parse(text), Err(message.to_owned()), "{text}");
        }
    }

    proptest! {
        #[test]
        fn parser_never_panics(text in any::<String>()) {
            for prefix in ["", "file:", "redis://", "redis://:", "redis+sentinel://", "redis+cluster://", "redis+unix:", "redis+unix:a?"] {
                let _ = parse(&format!("{prefix}{text}"));
            }
        }

        #[test]
        fn errors_never_contain_password(password in "[a-z]{12}", before in "[a-z:@/?#%]{0,3}", after in "[a-z:@/?#%]{0,6}") {
            let result = <Location as FromText>::parse(&format!("redis://{before}:{password}{after}"));
            if let Err(error) = result {
                let output = format!("{error:?}");
                prop_assert!(!output.contains(&password), "{}", output);
            }
        }
    }

    #[test]
    fn parses_sentinel_credentials() {
        let parse = |text: &str| Option::<Credentials>::parse(text).map_err(|error| error.message);
        let login = |username: Option<&str>, password: &str| {
            Ok(Some(Credentials {
                username: username.map(str::to_owned),
                password: Some(password.to_owned()),
            }))
        };
        assert_eq!(parse(""), Ok(None));
        assert_eq!(parse("u:p%:@"), login(Some("u"), "p%:@"));
        assert_eq!(parse(":p"), login(None, "p"));
        assert_eq!(
            parse("hunter2"),
            Err("missing `:` before the password".to_owned())
        );
        assert_eq!(parse("u:"), Err("missing password after `:`".to_owned()));
    }

    #[test]
    fn valkey_schemes_equal_those_of_redis() {
        for rest in [
            "://:p@a/1",
            "s://a",
            "+unix:/a",
            "+sentinel://a/m",
            "s+sentinel://a/m",
            "+cluster://a",
            "s+cluster://a",
        ] {
            assert_eq!(
                parse(&format!("valkey{rest}")).unwrap(),
                parse(&format!("redis{rest}")).unwrap()
            );
        }
    }

    #[test]
    fn hints_never_drop_tls() {
        for (text, expected) in [
            ("rediss+clustr://a", "`rediss+cluster:`"),
            ("REDISS+CLUSTER://a", "`rediss+cluster:`"),
            ("redis+cluster+tls://a", "`rediss+cluster:`"),
            ("redis+clusters://a", "`rediss+cluster:`"),
            ("redis+sentinels://a/m", "`rediss+sentinel:`"),
            ("rediss-sentinel://a/m", "`rediss+sentinel:`"),
            ("rediss+unix:/a", "`rediss:`"),
            ("valkeys+clustr://a", "`rediss+cluster:`"),
            ("rediss://a,b", "`rediss+cluster://"),
            ("rediss+cluster://a/1", "`rediss+cluster://"),
            ("rediss+sentinel://a", "`rediss+sentinel://"),
        ] {
            let hint = Location::parse(text).unwrap_err().hint.unwrap();
            assert!(
                hint.contains(expected) && !hint.contains("`redis+") && !hint.contains("`redis:"),
                "{text}: {hint}"
            );
        }
    }

    fn hosts(rest: &str) -> Vec<String> {
        parse_postgres(rest)
            .unwrap()
            .hosts
            .iter()
            .map(|(host, port)| format!("{host} {port}"))
            .collect()
    }

    #[test]
    fn parses_hosts_and_sockets() {
        assert_eq!(hosts("//db"), ["db 5432"]);
        assert_eq!(
            hosts("//u:p@a:1,[::1]:2,[::2],c:/db"),
            ["a 1", "::1 2", "::2 5432", "c 5432"]
        );
        assert_eq!(hosts("//a:1,b/db?port=3"), ["a 3", "b 3"]);
        assert_eq!(hosts("//a:1/db?host=b,::1&port=2,3"), ["b 2", "::1 3"]);
        assert_eq!(hosts("///db"), ["/var/run/postgresql 5432"]);
        assert_eq!(
            hosts("//u@localhost/db?host=/cloudsql/shop:region:1"),
            ["/cloudsql/shop:region:1 5432"]
        );
        assert_eq!(
            hosts("//%2Fcloudsql%2Fa%3Ab%3A1/db"),
            ["/cloudsql/a:b:1 5432"]
        );
        assert_eq!(
            hosts("///db?host=/run/postgresql&port=6432"),
            ["/run/postgresql 6432"]
        );
        assert_eq!(
            hosts("//u@%2Frun%2Fpostgresql:5433/db"),
            ["/run/postgresql 5433"]
        );
    }

    #[test]
    fn parses_credentials_and_options() {
        let address = parse_postgres("//app:p%40s:s@db/pay%20ments").unwrap();
        assert_eq!(address.credentials.username.as_deref(), Some("app"));
        assert_eq!(address.credentials.password.as_deref(), Some("p@s:s"));
        assert_eq!(
            (address.database.as_deref(), address.ssl_mode),
            (Some("pay ments"), None)
        );
        assert!(!format!("{address:?}").contains("p@s"));
        assert_eq!(
            parse_postgres("//db?user=app&password=p@s:s&dbname=pay%20ments").unwrap(),
            address
        );

        let options = "sslmode=require&channel_binding=require&target_session_attrs=read-write&application_name=edge&connect_timeout=7&pool_max_conns=3";
        let expected = PostgresAddress {
            ssl_mode: Some(SslMode::Require),
            uses_channel_binding: Some(true),
            requires_writes: true,
            application_name: "edge".to_owned(),
            connect_timeout: Some(Duration::from_secs(7)),
            max_connections: 3,
            ..parse_postgres("//db").unwrap()
        };
        assert_eq!(
            parse_postgres(&format!("//db?{options}")).unwrap(),
            expected
        );
    }

    #[test]
    fn unsupported_parameter_is_named() {
        for (query, name) in [
            ("pgbouncer=true", "`pgbouncer`"),
            ("password=a&keepalives_idle=1", "`keepalives_idle`"),
        ] {
            assert!(
                parse_postgres(&format!("//u:p?#@db/x?{query}"))
                    .unwrap_err()
                    .message
                    .contains(name)
            );
        }
    }

    #[test]
    fn errors_never_quote_the_url() {
        for rest in [
            "hunter2",
            "//app:hunter2",
            "//app:1/hunter2@db/x",
            "//app:a@hunter2@db/x",
            "//app:1/?hunter2=@db/x",
            "//db/x?password=a&hunter2=b",
            "//app:hunter2%@db/x",
            "//db/x?user=app;password=hunter2",
            "//db/x&password=hunter2",
            "//db?host=hunter2!",
            "//db?sslmode=hunter2",
            "//db?sslrootcert=a;password=hunter2",
            "//db?port=hunter2",
            "//db?pool_max_conns=0",
            "//db?target_session_attrs=standby",
        ] {
            let error = format!("{:?}", parse_postgres(rest).unwrap_err());
            assert!(!error.contains("hunter2"), "{rest}: {error}");
        }
    }
}
