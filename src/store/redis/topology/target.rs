//! The address to connect to, either fixed or discovered through Sentinel.

use std::{sync::Arc, time::Duration};

use super::sentinel::Sentinels;
use crate::store::{RedisEndpoint, redis::preflight::NodeError};

/// The source of a node's address.
#[derive(Debug)]
pub(crate) enum Target {
    Fixed(RedisEndpoint),
    /// The primary currently reported by the Sentinels.
    Sentinels(Arc<Sentinels>),
}

impl Target {
    /// Resolves the current address.
    pub(crate) async fn endpoint(&self, store_timeout: Duration) -> Result<RedisEndpoint, NodeError> {
        match self {
            Self::Fixed(endpoint) => Ok(endpoint.clone()),
            Self::Sentinels(sentinels) => sentinels.find_primary(store_timeout).await,
        }
    }

    /// Waits until the primary differs from `current`, and returns the reason to reconnect. Never completes for a fixed
    /// address, or if `current` is `None`.
    pub(crate) async fn wait_for_change(&self, current: Option<&RedisEndpoint>) -> NodeError {
        match (self, current) {
            (Self::Sentinels(sentinels), Some(current)) => {
                let primary = sentinels.wait_for_new_primary(current).await;
                NodeError::Unreachable(format!("the Sentinels report a new primary: {}", format_endpoint(&primary)))
            }
            (Self::Fixed(_) | Self::Sentinels(_), _) => std::future::pending().await,
        }
    }

    /// Returns a description for messages, without resolving the address.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Fixed(endpoint) => format!("Redis at {}", format_endpoint(endpoint)),
            Self::Sentinels(sentinels) => sentinels.describe(),
        }
    }
}

/// Formats an endpoint as `host:port` or a socket path.
pub(crate) fn format_endpoint(endpoint: &RedisEndpoint) -> String {
    match endpoint {
        RedisEndpoint::Tcp(host, port) | RedisEndpoint::Tls(host, port) if host.contains(':') => {
            format!("[{host}]:{port}")
        }
        RedisEndpoint::Tcp(host, port) | RedisEndpoint::Tls(host, port) => format!("{host}:{port}"),
        RedisEndpoint::Unix(path) => path.display().to_string(),
    }
}
