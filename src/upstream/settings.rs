//! The settings of the upstream client: its URLs, HTTP version, time limits and header policies.

use std::{path::PathBuf, time::Duration};

use http::uri::{Authority, PathAndQuery, Scheme};

use crate::tls;

/// The validated `[upstream]` configuration section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The entries of `upstream.url`: at least one, and none repeated.
    pub targets: Vec<Target>,
    /// The HTTP version to use.
    pub http: HttpVersion,
    /// The TLS client configuration. Always set if there is a [`Target::Tls`].
    pub tls: Option<tls::Client>,
    /// Timeout for opening a connection, over all addresses. Also limits how long a request waits
    /// while `max_connections` is reached.
    pub connect_timeout: Duration,
    /// The time limit for probes and authorization requests, and the default `response_timeout` of
    /// routes.
    pub response_timeout: Duration,
    /// Total time limit for a protected request. The request keeps running after
    /// `response_timeout`, up to this limit, so that a slow response can still be stored for
    /// retries.
    pub max_execution: Duration,
    /// HTTP/1.1 connections are reused only after the upstream has been seen to keep an idle one
    /// open for this long (see `http1::pool`). Zero disables their reuse. On HTTP/2, a request that
    /// is not safe to repeat reuses only a connection that has received data within this time, or
    /// within a second if this is zero.
    pub idle_reuse: Duration,
    /// Maximum number of concurrent protected requests.
    pub max_connections: usize,
    /// The `Host` header to send.
    pub host: HostPolicy,
    /// The forwarding headers to add.
    pub forwarded: ForwardedStyle,
    /// The request of the active health check, if there is one.
    pub health_uri: Option<HealthUri>,
    /// How long a protected request waits for an address that is up, from its arrival. It applies
    /// only with `health_uri`.
    pub try_duration: Duration,
    /// Whether each new connection to a host name waits for a DNS resolution that lists its
    /// address. Otherwise, only those after a failed connect do.
    pub confirms_every_address: bool,
}

/// The value of `upstream.health_uri`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthUri {
    /// The path and query to request.
    pub target: PathAndQuery,
    /// Set if the value is a URL. It does not affect where the check connects.
    pub origin: Option<Origin>,
}

/// The start of a URL, as an API's clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The value of `X-Forwarded-Proto`.
    pub scheme: Scheme,
    /// The value of `Host`.
    pub authority: Authority,
}

/// One entry of `upstream.url`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, derive_more::Display)]
pub enum Target {
    /// `http://host:port`.
    #[display("http://{}", self.authority())]
    Tcp {
        /// Host name or IP address, without brackets.
        host: String,
        /// TCP port.
        port: u16,
    },
    /// `https://host:port`
    #[display("https://{}", self.authority())]
    Tls {
        /// Host name or IP address, without brackets.
        host: String,
        /// TCP port.
        port: u16,
    },
    /// `unix:PATH`
    #[display("unix:{}", _0.display())]
    Unix(PathBuf),
}

impl Settings {
    /// Returns these settings with `target` as the only URL.
    pub(crate) fn with_only(&self, target: &Target) -> Self {
        Self {
            targets: vec![target.clone()],
            ..self.clone()
        }
    }

    /// Returns the authority of the first URL. It is sent as the `Host` if a request has none, or
    /// if the policy is [`HostPolicy::Upstream`].
    pub fn authority(&self) -> String {
        self.targets
            .first()
            .map(Target::authority)
            .unwrap_or_default()
    }

    /// Returns the host (or socket path) and port for trace attributes. If there are several URLs,
    /// it returns them joined by commas, and no port.
    pub fn address(&self) -> (String, Option<u16>) {
        match self.targets.as_slice() {
            [Target::Tcp { host, port } | Target::Tls { host, port }] => {
                (host.clone(), Some(*port))
            }
            [Target::Unix(path)] => (path.display().to_string(), None),
            targets => {
                let urls: Vec<_> = targets.iter().map(Target::to_string).collect();
                (urls.join(","), None)
            }
        }
    }
}

impl HealthUri {
    /// Returns the port, if the value is a URL that states one.
    pub(crate) fn port(&self) -> Option<u16> {
        self.origin.as_ref()?.authority.port_u16()
    }
}

impl Target {
    /// Returns the TCP port, or `None` for a Unix socket.
    pub(crate) fn port(&self) -> Option<u16> {
        match self {
            Self::Tcp { port, .. } | Self::Tls { port, .. } => Some(*port),
            Self::Unix(_) => None,
        }
    }

    /// Returns `host[:port]` with a default port omitted, or `localhost` for a Unix socket.
    pub fn authority(&self) -> String {
        match self {
            Self::Tcp { host, port } => format_authority(host, *port, 80),
            Self::Tls { host, port } => format_authority(host, *port, 443),
            Self::Unix(_) => "localhost".to_owned(),
        }
    }
}

fn format_authority(host: &str, port: u16, default_port: u16) -> String {
    let is_ipv6 = host.contains(':');
    let host = if is_ipv6 {
        format!("[{host}]")
    } else {
        host.to_owned()
    };

    if port == default_port {
        host
    } else {
        format!("{host}:{port}")
    }
}

/// The HTTP version for upstream connections (`upstream.http`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum HttpVersion {
    /// Negotiate with ALPN over TLS. Use HTTP/1.1 without TLS.
    Auto,
    /// HTTP/1.1.
    #[strum(serialize = "1.1")]
    Http1,
    /// HTTP/2, with prior knowledge if TLS is not used.
    #[strum(serialize = "2")]
    Http2,
}

/// The `Host` header to send to the upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum HostPolicy {
    /// The value the client sent.
    Preserve,
    /// The authority of `upstream.url`.
    Upstream,
}

/// The forwarding headers to add to upstream requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum ForwardedStyle {
    /// `X-Forwarded-For`, `X-Forwarded-Host` and `X-Forwarded-Proto`.
    XForwarded,
    /// `Forwarded` (RFC 7239).
    Forwarded,
    /// Both styles.
    Both,
    /// Add nothing. Forwarding headers from untrusted peers are still removed.
    None,
}

impl ForwardedStyle {
    pub(super) fn has_x_forwarded(self) -> bool {
        match self {
            Self::XForwarded | Self::Both => true,
            Self::Forwarded | Self::None => false,
        }
    }

    pub(super) fn has_forwarded(self) -> bool {
        match self {
            Self::Forwarded | Self::Both => true,
            Self::XForwarded | Self::None => false,
        }
    }
}
