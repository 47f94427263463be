//! Parses a PostgreSQL URL, which has the syntax of libpq's connection URIs.
//!
//! A password with an unencoded `@`, `/`, `?` or `&` can end up in another part of the URL, which
//! errors and logs would then show. Several checks here exist only to reject such a URL, or to keep
//! that part out of the message.

use std::{net::Ipv6Addr, time::Duration};

use super::{decode_optional, non_empty, parse_address, percent_decode};
use crate::{
    config::value::ParseError,
    store::{ChannelBinding, Credentials, PostgresAddress, SslMode},
};

const SYNTAX_HINT: &str = "use `postgres://USER@HOST:PORT/DATABASE`, or for a Unix socket \
     `postgres:///DATABASE?host=/run/postgresql`. Put the password in `store.password`, or \
     percent-encode it";

pub(in crate::config) const SSL_MODE_HINT: &str =
    "use `disable`, `allow`, `prefer`, `require`, `verify-ca` or `verify-full`";

/// The default `pool_max_conns`. Concurrent writes share a connection, so a few are enough.
const DEFAULT_POOL_SIZE: usize = 4;

/// The parts of a URL, still percent-encoded. A missing part is empty.
struct UrlParts<'t> {
    user: &'t str,
    password: &'t str,
    servers: &'t str,
    database: &'t str,
    query: &'t str,
}

/// Parses `rest`, the URL after its scheme:
/// `//[user[:password]@][host[:port],…][/database][?name=value&…]`.
pub(super) fn parse(rest: &str) -> Result<PostgresAddress, ParseError> {
    let url = split_url(rest)?;

    let mut address = PostgresAddress {
        hosts: Vec::new(),
        database: decode_optional(url.database)?,
        credentials: Credentials {
            username: decode_optional(url.user)?,
            password: decode_optional(url.password)?,
        },
        ssl_mode: None,
        root_cert: None,
        channel_binding: ChannelBinding::Prefer,
        requires_writes: false,
        application_name: "oncegate".to_owned(),
        connect_timeout: None,
        max_connections: DEFAULT_POOL_SIZE,
    };

    // The query can replace the hosts or the ports, so they are paired only at the end.
    let mut servers = ServerList::parse(url.servers)?;
    apply_query(url.query, &mut address, &mut servers)?;

    if has_misplaced_password(&address, &servers) {
        return Err(malformed());
    }

    address.hosts = servers.into_addresses()?;
    Ok(address)
}

fn split_url(rest: &str) -> Result<UrlParts<'_>, ParseError> {
    let url = rest.strip_prefix("//").ok_or_else(malformed)?;

    let (login, after_login) = match url.split_once('@') {
        Some((before, after)) if is_login(before) => (before, after),
        Some(_) | None => ("", url),
    };
    let (location, query) = after_login.split_once('?').unwrap_or((after_login, ""));

    // The login has been removed, so no `@` should be left before the query. If there is one, the
    // text before it is probably part of a password, and would be logged as a host or database
    // name.
    if location.contains('@') {
        return Err(malformed());
    }

    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (servers, database) = location.split_once('/').unwrap_or((location, ""));
    Ok(UrlParts {
        user,
        password,
        servers,
        database,
        query,
    })
}

/// Returns whether `text`, which precedes the URL's first `@`, is `user[:password]`.
///
/// It is not if the path or the query has already begun, as in `db/x?user=a@b` or `db?user=a@b`. As
/// in libpq, a password may contain `?` and `#`, so a `?` counts only before the colon.
fn is_login(text: &str) -> bool {
    let (user, _password) = text.split_once(':').unwrap_or((text, ""));
    !text.contains('/') && !user.contains('?')
}

/// Returns whether a mistyped separator, as in `?user=app;password=…`, has put a password into a
/// value that later errors would show.
fn has_misplaced_password(address: &PostgresAddress, servers: &ServerList) -> bool {
    let mut shown_values: Vec<&String> = servers.hosts.iter().collect();
    shown_values.extend(&address.credentials.username);
    shown_values.extend(&address.database);
    shown_values.extend(&address.root_cert);

    shown_values.iter().any(|value| value.contains("password="))
}

fn parse_positive(name: &str, value: &str) -> Result<u16, ParseError> {
    match value.parse() {
        Ok(0) | Err(_) => {
            let message = format!("invalid `{name}` in the URL");
            Err(ParseError::new(message).hint("use a number from 1 to 65535"))
        }
        Ok(number) => Ok(number),
    }
}

fn malformed() -> ParseError {
    ParseError::new("the PostgreSQL URL is malformed").hint(SYNTAX_HINT)
}

/// Applies the parameters in `query`, which override the other parts of the URL. No error quotes a
/// value, which could be part of a password.
fn apply_query(
    query: &str,
    address: &mut PostgresAddress,
    servers: &mut ServerList,
) -> Result<(), ParseError> {
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let (encoded_name, encoded_value) = parameter.split_once('=').ok_or_else(malformed)?;
        let name = percent_decode(encoded_name)?;
        let value = percent_decode(encoded_value)?;

        match name.as_str() {
            "host" => servers.hosts = value.split(',').map(str::to_owned).collect(),
            "port" => servers.ports = value.split(',').map(str::to_owned).collect(),
            "user" => address.credentials.username = non_empty(value),
            "password" => address.credentials.password = non_empty(value),
            "dbname" => address.database = non_empty(value),
            "sslrootcert" => address.root_cert = non_empty(value),
            "sslmode" => {
                let mode = value
                    .parse()
                    .map_err(|_| unsupported(&name, SSL_MODE_HINT))?;
                address.ssl_mode = Some(mode);
            }
            // This is JDBC's spelling, which libpq accepts too.
            "ssl" if value == "true" => address.ssl_mode = Some(SslMode::Require),
            "sslcert" | "sslkey" => {
                return Err(unsupported(&name, "set `cert` and `key` in `[store.tls]`"));
            }
            "channel_binding" => address.channel_binding = parse_channel_binding(&value)?,
            "target_session_attrs" => address.requires_writes = parse_requires_writes(&value)?,
            "application_name" => address.application_name = value,
            "connect_timeout" => address.connect_timeout = parse_connect_timeout(&value)?,
            "pool_max_conns" => address.max_connections = parse_positive(&name, &value)?.into(),
            _ => return Err(unknown_parameter_error(&name, query)),
        }
    }

    Ok(())
}

fn parse_channel_binding(value: &str) -> Result<ChannelBinding, ParseError> {
    match value {
        "disable" => Ok(ChannelBinding::Disable),
        "prefer" => Ok(ChannelBinding::Prefer),
        "require" => Ok(ChannelBinding::Require),
        _ => Err(unsupported(
            "channel_binding",
            "use `disable`, `prefer` or `require`",
        )),
    }
}

/// Parses `target_session_attrs`, and returns whether the URL demands a server that accepts writes.
///
/// `primary` does not, because a primary can be read-only. `any` is treated like `primary`, because
/// oncegate never uses a standby.
fn parse_requires_writes(value: &str) -> Result<bool, ParseError> {
    match value {
        "read-write" => Ok(true),
        "any" | "primary" => Ok(false),
        _ => {
            let hint = "oncegate needs the primary: use `read-write` or `primary`";
            Err(unsupported("target_session_attrs", hint))
        }
    }
}

fn parse_connect_timeout(value: &str) -> Result<Option<Duration>, ParseError> {
    // With zero or less, libpq would wait forever, and never try the URL's next host. Here such a
    // value counts as not set.
    if value.parse::<i32>().is_ok_and(|seconds| seconds <= 0) {
        return Ok(None);
    }

    let seconds = parse_positive("connect_timeout", value)?;
    Ok(Some(Duration::from_secs(seconds.into())))
}

/// How the names of the unsupported libpq parameters start. For example, `gss` covers `gsslib`.
const UNSUPPORTED_LIBPQ_PREFIXES: &[&str] = &[
    "hostaddr",
    "passfile",
    "client_encoding",
    "options",
    "fallback_application_name",
    "keepalives",
    "tcp_user_timeout",
    "replication",
    "gss",
    "ssl",
    "require",
    "krbsrvname",
    "service",
    "load_balance_hosts",
    "scram_",
    "oauth_",
    "min_protocol",
    "max_protocol",
];

/// Returns the error for the unsupported parameter `name` of `query`. It names the parameter only
/// if that cannot reveal a password.
fn unknown_parameter_error(name: &str, query: &str) -> ParseError {
    let hint = "use `host`, `port`, `user`, `password`, `dbname`, `sslmode`, `sslrootcert`, \
                `channel_binding`, `target_session_attrs`, `application_name`, `connect_timeout` \
                or `pool_max_conns`";

    // Part of a password that is not percent-encoded can look like a parameter. In both of these
    // URLs, `name` would be `secret`:
    //
    //     postgres://db?password=my&secret=1    (the password is `my&secret=1`)
    //     postgres://app:my/?secret=1@db        (the password is `my/?secret=1`)
    let may_contain_password = query.contains('@') || query.contains("password=");

    // A name that libpq knows is unlikely to come from a password, so it is shown anyway.
    let is_libpq_name = UNSUPPORTED_LIBPQ_PREFIXES
        .iter()
        .any(|prefix| name.starts_with(prefix));
    if may_contain_password && !is_libpq_name {
        return ParseError::new("unsupported parameter in the URL").hint(hint);
    }

    unsupported(name, hint)
}

fn unsupported(name: &str, hint: &str) -> ParseError {
    ParseError::new(format!("unsupported `{name}` in the URL")).hint(hint)
}

const DEFAULT_PORT: u16 = 5432;

/// Where Debian, Red Hat and the official image put the socket, which is used if the URL has no
/// host.
const DEFAULT_SOCKET_DIRECTORY: &str = "/var/run/postgresql";

/// The hosts and ports as they are written. They are separate lists, because the parameters `host`
/// and `port` each replace one of them. An empty entry stands for the default.
struct ServerList {
    hosts: Vec<String>,
    ports: Vec<String>,
}

impl ServerList {
    /// Parses `host[:port],…`.
    fn parse(list: &str) -> Result<Self, ParseError> {
        let mut hosts = Vec::new();
        let mut ports = Vec::new();

        for entry in list.split(',') {
            // In an entry such as `[::1]`, the last colon is part of the IPv6 address.
            let (host, port) = match entry.rsplit_once(':') {
                Some((host, port)) if !entry.ends_with(']') => (host, port),
                Some(_) | None => (entry, ""),
            };
            hosts.push(percent_decode(host)?);
            ports.push(port.to_owned());
        }

        Ok(Self { hosts, ports })
    }

    /// Pairs each host with its port. A single port applies to all hosts.
    fn into_addresses(self) -> Result<Vec<(String, u16)>, ParseError> {
        let Self { hosts, mut ports } = self;
        if let [shared_port] = ports.as_slice() {
            ports = vec![shared_port.clone(); hosts.len()];
        }
        if ports.len() != hosts.len() {
            let message = "the URL must have one `port`, or one for each host";
            return Err(ParseError::new(message).hint(SYNTAX_HINT));
        }

        hosts
            .into_iter()
            .zip(&ports)
            .map(|(host, port)| parse_server(host, port))
            .collect()
    }
}

/// Returns a host name, IP address or socket directory, and its port. Empty text selects the
/// default.
fn parse_server(host: String, port_text: &str) -> Result<(String, u16), ParseError> {
    // A socket directory also has a port, which is part of the socket's file name.
    let port = if port_text.is_empty() {
        DEFAULT_PORT
    } else {
        parse_positive("port", port_text)?
    };

    let is_socket_directory = host.starts_with('/');
    if host.is_empty() {
        Ok((DEFAULT_SOCKET_DIRECTORY.to_owned(), port))
    } else if is_socket_directory || host.parse::<Ipv6Addr>().is_ok() {
        Ok((host, port))
    } else {
        parse_address(&host, port, SYNTAX_HINT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each server of the URL as `HOST PORT`.
    fn hosts(rest: &str) -> Vec<String> {
        let address = parse(rest).unwrap();
        address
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
        let address = parse("//app:p%40s:s@db/pay%20ments").unwrap();
        assert_eq!(address.credentials.username.as_deref(), Some("app"));
        assert_eq!(address.credentials.password.as_deref(), Some("p@s:s"));
        assert_eq!(address.database.as_deref(), Some("pay ments"));
        assert_eq!(address.ssl_mode, None);
        assert!(!format!("{address:?}").contains("p@s"));

        let from_parameters = parse("//db?user=app&password=p@s:s&dbname=pay%20ments").unwrap();
        assert_eq!(from_parameters, address);

        let with_options = "//db?sslmode=require&channel_binding=require\
                            &target_session_attrs=read-write&application_name=edge\
                            &connect_timeout=7&pool_max_conns=3";
        let expected = PostgresAddress {
            ssl_mode: Some(SslMode::Require),
            channel_binding: ChannelBinding::Require,
            requires_writes: true,
            application_name: "edge".to_owned(),
            connect_timeout: Some(Duration::from_secs(7)),
            max_connections: 3,
            ..parse("//db").unwrap()
        };
        assert_eq!(parse(with_options).unwrap(), expected);
    }

    #[test]
    fn unsupported_parameter_is_named() {
        for (query, name) in [
            ("pgbouncer=true", "`pgbouncer`"),
            ("password=a&keepalives_idle=1", "`keepalives_idle`"),
        ] {
            let error = parse(&format!("//u:p?#@db/x?{query}")).unwrap_err();
            assert!(error.message.contains(name));
        }
    }

    #[test]
    fn errors_never_quote_the_url() {
        // Every URL is invalid. `hunter2` stands for a password that may be in the wrong place.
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
            let error = format!("{:?}", parse(rest).unwrap_err());
            assert!(!error.contains("hunter2"), "{rest}: {error}");
        }
    }
}
