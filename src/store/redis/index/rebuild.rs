//! Completes an index by scanning its primary.
//!
//! The state of an index is one of its members, the *marker*, so both are lost together:
//!
//! | Marker | State |
//! |---|---|
//! | `~SLOTS` | Complete. `SLOTS` is a hash of the primary's slots, so resharding invalidates it. |
//! | `~SLOTS:RUN_ID:NONCE:CURSOR` | Being rebuilt. A `SCAN` cursor is valid only in the process that returned it. |
//! | Anything else, or none | Incomplete. |
//!
//! Each step advances the marker by compare-and-swap. An instance that loses the swap pauses, and any instance can
//! resume the scan of one that stopped.

use std::{
    sync::{Arc, LazyLock, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::join_all;

use super::{
    Index, on_node,
    shard::{Remote, Shard},
};
use crate::store::{
    StoreError,
    listing::IndexProgress,
    redis::{
        conn::{errors::to_store_error, node::NodeConnections},
        ops::{list::scan, scripts::Script},
        topology::Primary,
    },
};

static SWAP_MARKER: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../ops/scripts/swap_index_marker.lua")));

/// Keeps each script to a millisecond or two, during which Redis serves no claims.
const KEYS_PER_STEP: usize = 500;
/// Longer than the slot map's polling interval, so that all instances write to the new index before its scan starts.
const DELAY_AFTER_RESHARDING: Duration = Duration::from_secs(3);

impl Index {
    /// Runs one step on each primary. Errors are returned only once no primary makes progress.
    pub(crate) async fn maintain(&self) -> Result<IndexProgress, StoreError> {
        let layout = self.layout().clone();
        let mut steps = Vec::new();
        for (primary, shard) in &layout.shards {
            steps.push(self.maintain_shard(primary, shard));
        }
        let results = join_all(steps).await;
        if results.iter().any(|result| matches!(result, Ok(IndexProgress::Rebuilding))) {
            return Ok(IndexProgress::Rebuilding);
        }
        results.into_iter().find_map(Result::err).map_or(Ok(IndexProgress::Idle), Err)
    }

    /// Removes the marker of every primary. The entries stay, so their records are still counted during the rebuild.
    pub(crate) async fn invalidate(&self) -> Result<(), StoreError> {
        let layout = self.layout().clone();
        if !layout.covers_all_keys {
            return Err(StoreError::NotSent("some cluster slots are not served by any node".into()));
        }
        for (primary, shard) in &layout.shards {
            self.remove_marker(primary, shard).await?;
        }
        Ok(())
    }

    async fn remove_marker(&self, primary: &Primary, shard: &Shard) -> Result<(), StoreError> {
        let remove = |conns: Arc<NodeConnections>| async move { swap_marker(&conns, shard, "*", "").await };
        on_node(&primary.supervised, self.deadline(), remove).await.map(drop)
    }

    async fn maintain_shard(&self, primary: &Primary, shard: &Shard) -> Result<IndexProgress, StoreError> {
        if shard.missed_write.load(Relaxed) {
            self.remove_marker(primary, shard).await?;
            shard.missed_write.store(false, Relaxed);
            // Pause, so that a failure that persists does not cause continuous scanning.
            return Ok(IndexProgress::Idle);
        }
        if shard.resharded_at.is_some_and(|at| at.elapsed() < DELAY_AFTER_RESHARDING) {
            return Ok(IndexProgress::Idle);
        }
        let step = |conns: Arc<NodeConnections>| async move { self.step(&conns, shard).await };
        on_node(&primary.supervised, self.deadline(), step).await
    }

    async fn step(&self, conns: &NodeConnections, shard: &Shard) -> Result<IndexProgress, StoreError> {
        let marker = match shard.read_marker().query_async::<Vec<String>>(&mut conns.connection(false)).await {
            Ok(mut markers) => markers.pop().unwrap_or_default(),
            Err(error) if error.code() == Some("WRONGTYPE") => String::new(),
            Err(error) => return Err(to_store_error(error)),
        };
        if marker == shard.complete_marker {
            return Ok(IndexProgress::Idle);
        }
        let prefix = format!("{}:{}:", shard.complete_marker, conns.run_id());
        let next = match parse_progress(&marker, &prefix) {
            Some((nonce, position)) => {
                let (position, ids) = scan(conns, &self.namespace, position, KEYS_PER_STEP).await?;
                shard.update(conns, &Vec::from_iter(ids.iter().map(ToString::to_string)), Remote::Add).await?;
                if position == 0 { shard.complete_marker.clone() } else { format!("{prefix}{nonce}:{position}") }
            }
            // The nonce prevents a step from being counted for an index that was deleted and restarted during it.
            None => {
                let nonce = getrandom::u32().map_err(|error| StoreError::NotSent(error.to_string().into()))?;
                format!("{prefix}{nonce}:0")
            }
        };
        let is_advanced = swap_marker(conns, shard, &marker, &next).await?;
        if is_advanced && next == shard.complete_marker {
            tracing::info!(index = shard.key, "built the index of unresolved records");
        }
        Ok(if is_advanced { IndexProgress::Rebuilding } else { IndexProgress::Idle })
    }
}

/// Returns the nonce and the `SCAN` cursor of a marker that starts with `prefix`.
fn parse_progress(marker: &str, prefix: &str) -> Option<(u32, u64)> {
    let (nonce, position) = marker.strip_prefix(prefix)?.split_once(':')?;
    Some((nonce.parse().ok()?, position.parse().ok()?))
}

async fn swap_marker(conns: &NodeConnections, shard: &Shard, expected: &str, new: &str) -> Result<bool, StoreError> {
    let arguments = vec![expected.to_owned(), new.to_owned()];
    SWAP_MARKER.query(&mut conns.connection(false), std::slice::from_ref(&shard.key), arguments).await
}
