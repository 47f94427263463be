//! Sets up a store that has no epochs yet, and determines how long claims must then wait.
//!
//! Each partition has a Redis key named `epoch`, which is in one of three states:
//!
//! - It lists epochs, newest first, if the partition is in use.
//! - It is an empty string between this setup and the monitor's first poll, which stores an epoch.
//! - It is missing if the store is new, or if the partition has lost its data.
//!
//! If no partition has an epoch, only an instance that used the store earlier can tell whether it
//! is new or has lost everything, because that instance remembers the epochs. It then starts a
//! quarantine for all instances. Claims wait for a *grace period* to give it time, in two cases:
//!
//! - Redis has other clients, which may be such instances.
//! - This instance did not reach Redis soon after startup. That suggests an outage, after which the
//!   other instances may still be reconnecting.
//!
//! [`oncegate_core::data_loss::new_store`] has the thresholds.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use oncegate_core::data_loss::new_store::{self, Clients};
use redis::{Cmd, cmd, pipe};

use super::Monitor;
use crate::store::{
    StoreError,
    backend::redis::{info::info_number, router::Primary, scripts},
};

impl Monitor {
    /// Creates the `epoch` keys if no partition has an epoch, and returns the grace period.
    pub(super) async fn set_up_if_new(&self) -> Result<Duration, StoreError> {
        if self.has_any_epoch().await? {
            return Ok(Duration::ZERO);
        }

        let reached_after = self.opened_at.elapsed();
        let mut clients = Vec::new();
        for primary in self.router.primaries() {
            clients.push(self.read_clients(&primary).await?);
        }

        self.create_empty_epoch_keys().await?;

        let timeout = self.router.settings.timeout;
        Ok(new_store::grace_period(reached_after, &clients, timeout))
    }

    /// Returns whether any partition has an epoch.
    ///
    /// # Errors
    /// Fails if none was found and a read failed, because that partition may have one.
    async fn has_any_epoch(&self) -> Result<bool, StoreError> {
        let reads = self.router.partitions.iter().map(|partition| {
            let key = &partition.epoch_key;
            let sender = self.router.sender(key);
            sender.command::<Option<Vec<u8>>>(Cmd::get(key))
        });

        let mut first_error = None;
        for reply in join_all(reads).await {
            match reply {
                Ok(Some(epoch_list)) if !epoch_list.is_empty() => return Ok(true),
                Ok(Some(_) | None) => {}
                Err(error) => {
                    first_error.get_or_insert(error);
                }
            }
        }

        first_error.map_or(Ok(false), Err)
    }

    async fn read_clients(&self, primary: &Primary<'_>) -> Result<Clients, StoreError> {
        let sender = self.router.sender_to_node(&primary.node);
        let mut replies = sender.send(pipe().add_command(cmd("INFO"))).await?;
        let info: String = replies.take_last()?;

        // In a cluster, one more connection to each node polls the slot map.
        let discovery_connections = u64::from(self.router.is_sharded());
        Ok(Clients {
            connected: info_number(&info, "connected_clients"),
            own: discovery_connections + replies.conns.max_count(),
        })
    }

    /// Creates each missing `epoch` key with an empty value, which means "new, and nothing lost".
    ///
    /// An instance that finds an epoch in any partition skips the setup, and takes a missing
    /// `epoch` key for a loss. All keys are therefore created before a poll gives any of them an
    /// epoch.
    async fn create_empty_epoch_keys(&self) -> Result<(), StoreError> {
        let creations = self.router.partitions.iter().map(|partition| {
            let key = &partition.epoch_key;
            scripts::allow_oom(self.router.sender(key), "SET", key, ("", "NX"))
        });

        try_join_all(creations).await?;
        Ok(())
    }
}
