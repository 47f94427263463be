//! Applies the parameters in the query of a PostgreSQL URL, such as `?sslmode=require`.
//! Their names and values are mostly those of libpq, PostgreSQL's client library.
//!
//! No error quotes a value, which could be part of a password that was not percent-encoded.

use std::time::Duration;

use super::{SSL_MODE_HINT, malformed, parse_positive, servers::ServerList};
use crate::{
    config::{
        types::store_url::{non_empty, percent_decode},
        value::ParseError,
    },
    store::{ChannelBinding, PostgresAddress, SslMode},
};

/// Applies the parameters in `query`, which override the other parts of the URL.
pub(super) fn apply_query(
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
