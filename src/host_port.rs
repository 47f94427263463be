//! The text form of a network address.

use std::net::IpAddr;

/// Formats `host:port`, with an IPv6 address in brackets.
pub(crate) fn format_host_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Returns whether `host` needs DNS, unlike an IP address or the path of a Unix socket.
pub(crate) fn is_host_name(host: &str) -> bool {
    !host.contains('/') && host.trim_matches(['[', ']']).parse::<IpAddr>().is_err()
}

/// Returns the end of a message about a timeout on connecting to `host`. It is empty unless slow
/// DNS can be the cause.
pub(crate) fn dns_note(host: &str) -> &'static str {
    if is_host_name(host) {
        ", including the time for DNS"
    } else {
        ""
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_need_dns() {
        for name in ["redis", "db.example.com", "10.0.0.1.example.com"] {
            assert!(is_host_name(name), "{name}");
        }
        for address in ["10.0.0.1", "::1", "[::1]", "/run/postgresql"] {
            assert!(!is_host_name(address), "{address}");
        }
    }
}
