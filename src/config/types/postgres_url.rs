//! Parses a PostgreSQL `store.url`, in the syntax of libpq's connection URIs.
//!
//! Error messages never quote the input, because any part of a malformed URL may be a password.

use std::time::Duration;

use super::{store_url::percent_decode, strings::parse_host_port};
use crate::{
    config::value::ParseError,
    store::{Credentials, PostgresAddress, PostgresTls},
};

const SYNTAX: &str = "use `postgres://USER:PASSWORD@HOST:PORT/DATABASE`, or for a Unix socket \
    `postgres:///DATABASE?host=/run/postgresql`. Percent-encode `@`, `/`, `?`, `#` and `%` in a password";

/// Several instances fit in PostgreSQL's default `max_connections` of 100.
const MAX_CONNECTIONS: usize = 16;

/// Parses `//[user[:password]@][host[:port],…][/database][?name=value&…]`.
pub(super) fn parse(rest: &str) -> Result<PostgresAddress, ParseError> {
    let malformed = || ParseError::new("the PostgreSQL URL is malformed").hint(SYNTAX);
    let rest = rest.strip_prefix("//").filter(|rest| !rest.contains('#')).ok_or_else(malformed)?;
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (login, rest) = rest.split_once('@').unwrap_or(("", rest));
    if login.contains('/') || rest.contains('@') {
        return Err(malformed());
    }
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
    let optional = |text| percent_decode(text).map(|text| Some(text).filter(|text| !text.is_empty()));
    let mut address = PostgresAddress {
        hosts: Vec::new(),
        database: optional(database)?,
        credentials: Credentials { username: optional(user)?, password: optional(password)? },
        tls: PostgresTls::Prefer,
        requires_channel_binding: false,
        requires_writes: false,
        application_name: "oncegate".to_owned(),
        connect_timeout: None,
        max_connections: MAX_CONNECTIONS,
    };
    let (mut hosts, mut port) = (percent_decode(authority)?, 5432);
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, encoded) = pair.split_once('=').ok_or_else(malformed)?;
        let value = percent_decode(encoded)?;
        match name {
            "host" if hosts.is_empty() => hosts = value,
            "host" => return Err(ParseError::new("the URL gives its hosts twice").hint(SYNTAX)),
            "port" => port = number(name, &value)?,
            "user" => address.credentials.username = optional(encoded)?,
            "password" => address.credentials.password = optional(encoded)?,
            "dbname" => address.database = optional(encoded)?,
            _ => set_option(&mut address, name, value)?,
        }
    }
    for host in hosts.split(',') {
        let host = match host.rsplit_once(':') {
            _ if !host.starts_with('/') => parse_host_port(host, Some(port)).ok(),
            Some((directory, port)) => port.parse().ok().map(|port| (directory.to_owned(), port)),
            None => Some((host.to_owned(), port)),
        };
        address.hosts.push(host.ok_or_else(|| ParseError::new("the URL has no valid HOST:PORT").hint(SYNTAX))?);
    }
    Ok(address)
}

fn set_option(address: &mut PostgresAddress, name: &str, value: String) -> Result<(), ParseError> {
    let unsupported = |hint| Err(ParseError::new(format!("unsupported `{name}` in the URL")).hint(hint));
    match (name, value.as_str()) {
        ("sslmode", "disable") => address.tls = PostgresTls::Disable,
        ("sslmode", "prefer") => address.tls = PostgresTls::Prefer,
        ("sslmode", "require" | "verify-ca" | "verify-full") => address.tls = PostgresTls::Verify,
        ("sslmode", _) => return unsupported("use `disable`, `prefer` or `verify-full`"),
        ("sslrootcert" | "sslcert" | "sslkey", _) => return unsupported("set `ca`, `cert` and `key` in `[store.tls]`"),
        ("channel_binding", "prefer" | "require") => address.requires_channel_binding = value == "require",
        ("channel_binding", _) => return unsupported("use `prefer` or `require`"),
        ("target_session_attrs", "any" | "primary" | "read-write") => address.requires_writes = value == "read-write",
        ("target_session_attrs", _) => return unsupported("oncegate needs the primary: use `read-write` or `primary`"),
        ("application_name", _) => address.application_name = value,
        ("connect_timeout", _) => address.connect_timeout = Some(Duration::from_secs(number(name, &value)?.into())),
        ("pool_max_conns", _) => address.max_connections = number(name, &value)?.into(),
        _ => {
            let hint = "use `host`, `port`, `user`, `password`, `dbname`, `sslmode`, `channel_binding`, \
                `target_session_attrs`, `application_name`, `connect_timeout` or `pool_max_conns`. Write a `?` in a \
                password as `%3F`";
            return Err(ParseError::new("unsupported parameter in the URL").hint(hint));
        }
    }
    Ok(())
}

fn number(name: &str, value: &str) -> Result<u16, ParseError> {
    let number = value.parse().ok().filter(|number| *number > 0);
    number.ok_or_else(|| ParseError::new(format!("invalid `{name}` in the URL")).hint("use a number from 1 to 65535"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(rest: &str) -> Vec<String> {
        parse(rest).unwrap().hosts.iter().map(|(host, port)| format!("{host} {port}")).collect()
    }

    #[test]
    fn parses_hosts_and_sockets() {
        assert_eq!(hosts("//db"), ["db 5432"]);
        assert_eq!(hosts("//u:p@a:1,[::1]:2,c/db?port=3"), ["a 1", "::1 2", "c 3"]);
        assert_eq!(hosts("///db?host=/run/postgresql&port=6432"), ["/run/postgresql 6432"]);
        assert_eq!(hosts("//u@%2Frun%2Fpostgresql:5433/db"), ["/run/postgresql 5433"]);
    }

    #[test]
    fn parses_credentials_and_options() {
        let address = parse("//app:p%40s:s@db/pay%20ments").unwrap();
        assert_eq!(address.credentials.username.as_deref(), Some("app"));
        assert_eq!(address.credentials.password.as_deref(), Some("p@s:s"));
        assert_eq!((address.database.as_deref(), address.tls), (Some("pay ments"), PostgresTls::Prefer));
        assert!(!format!("{address:?}").contains("p@s"));
        assert_eq!(parse("//db?user=app&password=p@s:s&dbname=pay%20ments").unwrap(), address);

        let options = "sslmode=require&channel_binding=require&target_session_attrs=read-write&application_name=edge\
            &connect_timeout=7&pool_max_conns=3";
        let expected = PostgresAddress {
            tls: PostgresTls::Verify,
            requires_channel_binding: true,
            requires_writes: true,
            application_name: "edge".to_owned(),
            connect_timeout: Some(Duration::from_secs(7)),
            max_connections: 3,
            ..parse("//db").unwrap()
        };
        assert_eq!(parse(&format!("//db?{options}")).unwrap(), expected);
    }

    #[test]
    fn errors_never_quote_the_url() {
        for rest in [
            "hunter2",
            "///hunter2",
            "//app:hunter2",
            "//app:1/hunter2@db/x",
            "//app:a@hunter2@db/x",
            "//app:1?hunter2@db/x",
            "//app:1?hunter2=@db/x",
            "//app:1#hunter2@db/x",
            "//app:hunter2%@db/x",
            "//db?host=hunter2",
            "//db?sslmode=hunter2",
            "//db?sslrootcert=hunter2",
            "//db?port=hunter2",
            "//db?pool_max_conns=0",
            "//db?target_session_attrs=standby",
        ] {
            let error = format!("{:?}", parse(rest).unwrap_err());
            assert!(!error.contains("hunter2"), "{rest}: {error}");
        }
    }
}
