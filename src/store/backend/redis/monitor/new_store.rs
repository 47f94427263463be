//! Sets up a store that has no epochs yet. [`oncegate_core::data_loss::new_store`] decides how long
//! claims must then wait.
//!
//! An empty store may be new, or may have lost all its data. Only an instance that used it earlier
//! can tell. Such an instance may exist if Redis has other clients. It may also exist if Redis was
//! reached only some time after startup. In both cases claims wait, so that it has time to report
//! the loss.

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
    /// Creates the `epoch` keys if the store is new, and returns how long claims must wait.
    pub(super) async fn set_up_if_new(&self) -> Result<Duration, StoreError> {
        if self.has_any_epoch().await? {
            return Ok(Duration::ZERO);
        }

        let reached_after = self.opened_at.elapsed();
        let mut clients = Vec::new();
        for primary in self.router.primaries() {
            let primary_clients = self.read_clients(&primary).await?;
            clients.push(primary_clients);
        }

        self.create_empty_epoch_keys().await?;
        Ok(new_store::grace_period(reached_after, &clients))
    }

    /// Returns whether any partition has an epoch.
    ///
    /// # Errors
    /// Fails if none was found and a read failed, because that partition may have one.
    async fn has_any_epoch(&self) -> Result<bool, StoreError> {
        let reads = self.router.partitions.iter().map(|partition| {
            let key = &partition.epoch_key;
            let route = self.router.route(key);
            route.command::<Option<Vec<u8>>>(Cmd::get(key))
        });

        let mut first_error = None;
        for reply in join_all(reads).await {
            match reply {
                Ok(Some(epochs)) if !epochs.is_empty() => return Ok(true),
                Ok(Some(_) | None) => {}
                Err(error) => {
                    first_error.get_or_insert(error);
                }
            }
        }

        match first_error {
            Some(error) => Err(error),
            None => Ok(false),
        }
    }

    /// Returns the primary's number of connections, and how many of them this instance has opened
    /// for its workers and for cluster discovery.
    async fn read_clients(&self, primary: &Primary<'_>) -> Result<Clients, StoreError> {
        let route = self.router.route_to_node(&primary.node);
        let mut replies = route.send(pipe().add_command(cmd("INFO"))).await?;
        let info: String = replies.take_last()?;

        // In a cluster, one more connection to each node polls the slot map.
        let discovery_connections = u64::from(self.router.is_sharded());
        Ok(Clients {
            connected: info_number(&info, "connected_clients"),
            own_extra: discovery_connections + replies.conns.worker_connections(),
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
            scripts::allow_oom(self.router.route(key), "SET", key, ("", "NX"))
        });

        try_join_all(creations).await?;
        Ok(())
    }
}
