//! The text form of a network address.

/// Formats `host:port`, with an IPv6 address in brackets.
pub(crate) fn format_host_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}
