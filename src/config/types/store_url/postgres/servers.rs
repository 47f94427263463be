//! The hosts and ports of a PostgreSQL URL.

use std::net::Ipv6Addr;

use super::{SYNTAX_HINT, parse_positive};
use crate::config::{
    types::store_url::{parse_address, percent_decode},
    value::ParseError,
};

const DEFAULT_PORT: u16 = 5432;

/// Where Debian, Red Hat and the official image put the socket, which is used if the URL has no
/// host.
const DEFAULT_SOCKET_DIRECTORY: &str = "/var/run/postgresql";

/// The hosts and ports as they are written. They are separate lists, because the parameters `host`
/// and `port` each replace one of them. An empty entry stands for the default.
pub(super) struct ServerList {
    pub(super) hosts: Vec<String>,
    pub(super) ports: Vec<String>,
}

impl ServerList {
    /// Parses `host[:port],…`.
    pub(super) fn parse(list: &str) -> Result<Self, ParseError> {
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
    pub(super) fn into_addresses(self) -> Result<Vec<(String, u16)>, ParseError> {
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
