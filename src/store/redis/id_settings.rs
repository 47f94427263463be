//! Stores the ID settings, which determine record IDs and must be the same on all instances. Here they are opaque
//! bytes in one key without a TTL. `store::id_settings` encodes and compares them.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use redis::cmd;
use tokio::time::Instant;

use super::{
    conn::{NodeConnections, errors::to_store_error},
    router::{Preflight, Router},
    scripts::Script,
};
use crate::{
    BoxError,
    store::{Settings, StoreError},
};

static SWAP_SETTINGS: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/swap_settings.lua")));

/// Stores `new`, if given, provided that the stored value equals `expected`. Returns the value stored afterwards.
pub(super) async fn swap(
    topology: &Router,
    namespace: &str,
    expected: Option<&[u8]>,
    new: Option<&[u8]>,
    deadline: Instant,
) -> Result<Option<Bytes>, StoreError> {
    let keys = &[format!("{namespace}:settings")];
    let operation = |conns: NodeConnections| async move {
        let mut connection = conns.connection();
        let stored: Option<Vec<u8>> = match new {
            // Without a script, so that it also works while Redis refuses writes.
            None => cmd("GET").arg(&keys[0]).query_async(&mut connection).await.map_err(to_store_error)?,
            Some(new) => SWAP_SETTINGS.query(&mut connection, keys, (new, expected)).await?,
        };
        Ok(stored.map(Bytes::from))
    };
    // Only claims must wait for the preflight check of the node's role and permissions.
    topology.run(&keys[0], Preflight::NotRequired, deadline, operation).await
}

/// Connects to Redis and returns the stored ID settings, without writing anything.
pub(in crate::store) async fn read_settings(settings: &Settings) -> Result<Option<Bytes>, BoxError> {
    let no_workers = Arc::default();
    // Waiting for replicas writes a key, and reads do not need it.
    let topology = Router::start(&Settings { wait_replicas: 0, ..settings.clone() }, &no_workers)?;
    topology.wait_for_first_connect().await?;
    let (expected, new) = (None, None);
    Ok(swap(&topology, &settings.namespace, expected, new, Instant::now() + settings.timeout).await?)
}
