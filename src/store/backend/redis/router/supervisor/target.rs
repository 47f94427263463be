//! Where a supervisor gets the address of its node.

use std::time::Duration;

use crate::store::{
    RedisEndpoint,
    backend::redis::{preflight::NodeError, router::sentinel::Sentinels},
};

pub(crate) enum Target {
    Fixed(RedisEndpoint),
    Sentinels(Sentinels),
}

impl Target {
    pub(crate) async fn endpoint(
        &self,
        store_timeout: Duration,
    ) -> Result<RedisEndpoint, NodeError> {
        match self {
            Self::Fixed(endpoint) => Ok(endpoint.clone()),
            Self::Sentinels(sentinels) => sentinels.find_primary(store_timeout).await,
        }
    }

    /// Waits until the primary differs from `current`, and returns the reason to reconnect. Never
    /// completes for a fixed address.
    pub(super) async fn wait_for_new_address(&self, current: &RedisEndpoint) -> NodeError {
        let Self::Sentinels(sentinels) = self else {
            return std::future::pending().await;
        };

        let primary = sentinels.wait_for_new_primary(current).await;
        NodeError::Unreachable(format!("the Sentinels report a new primary: {primary}"))
    }

    /// Returns a description for messages, without resolving the address.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Fixed(endpoint) => format!("Redis at {endpoint}"),
            Self::Sentinels(sentinels) => {
                format!("Redis primary {} (via Sentinel)", sentinels.master)
            }
        }
    }
}
