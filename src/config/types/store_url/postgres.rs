//! Parses a PostgreSQL URL, which has the syntax of libpq's connection URIs.
//!
//! A password with an unencoded `@`, `/`, `?` or `&` can end up in another part of the URL, which
//! errors and logs would then show. Several checks here exist only to refuse such a URL, or to keep
//! that part out of the message.

mod query;
mod servers;

use self::{query::apply_query, servers::ServerList};
use super::decode_optional;
use crate::{
    config::value::ParseError,
    store::{ChannelBinding, Credentials, PostgresAddress},
};

const SYNTAX_HINT: &str = "use `postgres://USER@HOST:PORT/DATABASE`, or for a Unix socket \
     `postgres:///DATABASE?host=/run/postgresql`. Put the password in `store.password`, or \
     percent-encode it";

/// The hint for an invalid `sslmode`.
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

/// Parses the value of the parameter `name` as a number from 1 to 65535.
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::store::SslMode;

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
