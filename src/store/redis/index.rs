//! The index of unresolved (claimed or unknown) records: one sorted set, called a *shard*, on each primary.
//!
//! Each claim pipeline adds a member after its `SET`, so the index costs no round trip and contains the claims of an
//! instance that dies. A member is the record ID plus part of the claim's token. Removing it can therefore wait for a
//! later pipeline, without racing with a new claim of the same record.
//!
//! A listing merges the indexes of all primaries in ID order. It checks every member against its record, and removes
//! the stale ones that remain.
//!
//! # Rebuilding
//!
//! An incomplete index is completed by scanning its primary.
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

pub(super) mod shard;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout_at};

use self::shard::{Entries, Range, Remote, Shard};
use super::{
    conn::{NodeConnections, errors::to_store_error},
    redis_key_for,
    router::{Preflight, Primary, Router, supervisor::SupervisedNode},
    scan::{Rows, locate_summaries, scan},
    scripts::Script,
};
use crate::{
    idempotency::{RecordId, codec, swap::Phase},
    store::{
        Settings, StoreError,
        backend::{Row, RowPage},
        listing::{Cursor, IndexProgress, Page},
    },
};

static SWAP_MARKER: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/swap_index_marker.lua")));

/// Keeps each script to a millisecond or two, during which Redis serves no claims.
const KEYS_PER_STEP: usize = 500;
/// Longer than the slot map's polling interval, so that all instances write to the new index before its scan starts.
const DELAY_AFTER_RESHARDING: Duration = Duration::from_secs(3);

/// Tracks which shard belongs to which primary, and lists and rebuilds the shards.
#[derive(Debug)]
pub(super) struct Index {
    topology: Arc<Router>,
    namespace: String,
    timeout: Duration,
    layout: Mutex<Layout>,
}

/// The shards as of one version of the slot map.
#[derive(Clone, Debug, Default)]
struct Layout {
    version: Option<u64>,
    shards: Vec<(Primary, Arc<Shard>)>,
    covers_all_keys: bool,
}

impl Index {
    pub(super) fn new(topology: Arc<Router>, settings: &Settings) -> Self {
        Self { topology, namespace: settings.namespace.clone(), timeout: settings.timeout, layout: Mutex::default() }
    }

    /// Returns the node's shard, or `None` for a cluster node that is not known to serve any slot.
    pub(super) fn shard_of(&self, conns: &NodeConnections) -> Option<Arc<Shard>> {
        let is_node = |primary: &Primary| primary.endpoint.as_ref().is_none_or(|known| known == conns.endpoint());
        self.layout().shards.iter().find(|(primary, _)| is_node(primary)).map(|(_, shard)| Arc::clone(shard))
    }

    /// Adds a member in a separate round trip, for the rare write that no claim pipeline has indexed. On failure, the
    /// shard is rebuilt.
    pub(super) async fn add(&self, id: &RecordId, redis_key: &str) {
        let owner = self.layout().shards.iter().find(|(_, shard)| shard.keyspace.contains(redis_key)).cloned();
        let Some((primary, shard)) = owner else { return };
        let shard = &*shard;
        let update =
            |conns: Arc<NodeConnections>| async move { shard.update(&conns, &[id.to_string()], Remote::Add).await };
        // Use a short timeout, because a request is waiting and its lease is running.
        if on_node(&primary.supervised, Instant::now() + self.timeout / 4, update).await.is_err() {
            shard.report_missed_write();
        }
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.timeout
    }

    /// Returns the layout, after updating it if the slot map has been polled. Shards are matched by their slots, not by
    /// node: the index is replicated, so it survives a failover, but a primary whose slots change gets a new shard.
    fn layout(&self) -> MutexGuard<'_, Layout> {
        let version = Some(self.topology.version());
        let mut layout = self.layout.lock();
        if layout.version != version {
            let (primaries, covers_all_keys) = self.topology.primaries();
            let with_shard = |primary: Primary| {
                let keyspace = self.topology.known_keyspace(primary.endpoint.as_ref());
                let is_resharded = !layout.shards.is_empty();
                let shard = match layout.shards.iter().find(|(_, shard)| shard.keyspace.slots() == keyspace.slots()) {
                    Some((_, shard)) => Arc::clone(shard),
                    None => Arc::new(Shard::new(&self.namespace, keyspace, is_resharded)),
                };
                (primary, shard)
            };
            let shards = primaries.into_iter().map(with_shard).collect();
            *layout = Layout { version, shards, covers_all_keys };
        }
        layout
    }

    /// Returns up to `limit` unresolved records that follow `after`, in ID order. A primary that fails only makes the
    /// page incomplete, so that the records on the others are still counted.
    pub(crate) async fn page(&self, after: Option<RecordId>, limit: usize) -> RowPage {
        let layout = self.layout().clone();
        let mut reads = Vec::new();
        // One more member than needed shows whether there is a next page.
        for (primary, shard) in &layout.shards {
            reads.push(self.read_entries(primary, shard, after, limit + 1));
        }
        let entries = join_all(reads).await;
        let mut is_complete = layout.covers_all_keys && entries.iter().all(|entries| entries.is_complete);
        // The page ends at the `limit`th member. A record can have several, so the page may hold fewer records.
        let mut merged: Vec<RecordId> =
            entries.iter().flat_map(|entries| &entries.members).map(|(id, _)| *id).collect();
        merged.sort_unstable();
        let next = merged.get(limit - 1).copied().filter(|_| merged.len() > limit);

        let mut reads = Vec::new();
        for ((primary, shard), Entries { mut members, .. }) in layout.shards.iter().zip(entries) {
            members.retain(|(id, _)| next.is_none_or(|last| *id <= last));
            if !members.is_empty() {
                reads.push(self.read_and_prune(primary, shard, members));
            }
        }
        // A record whose slot has moved can be in two indexes.
        let mut records = BTreeMap::new();
        for read in join_all(reads).await {
            is_complete &= read.is_ok();
            records.extend(read.unwrap_or_default());
        }
        Page { records: records.into_iter().collect(), next: next.map(Cursor::After), is_complete }
    }

    /// Reads up to `limit` members that follow the record `after`, and deletes the shard's index if it is corrupt.
    async fn read_entries(&self, primary: &Primary, shard: &Shard, after: Option<RecordId>, limit: usize) -> Entries {
        let read = |conns: Arc<NodeConnections>| async move {
            let Range { entries, is_corrupt } = shard.read_range(&conns, after, limit).await?;
            if is_corrupt {
                // A rebuild visits only records, so it would not remove an invalid member. Deleting the index also
                // deletes its marker, which starts the rebuild.
                shard.delete(&conns).await?;
                tracing::warn!(index = shard.key, "the index of unresolved records is corrupt; rebuilding it");
            }
            Ok(entries)
        };
        // An error yields empty, incomplete entries. `maintain` reads the same key, and reports the error.
        on_node(&primary.supervised, self.deadline(), read).await.unwrap_or_default()
    }

    /// Returns the records of `members` that are unresolved or unreadable, and removes the other members.
    async fn read_and_prune(
        &self,
        primary: &Primary,
        shard: &Shard,
        members: Vec<(RecordId, String)>,
    ) -> Result<Rows, StoreError> {
        let mut ids: Vec<RecordId> = members.iter().map(|(id, _)| *id).collect();
        ids.dedup();
        let ids = &ids[..];
        let read = |conns: Arc<NodeConnections>| async move { locate_summaries(&conns, &self.namespace, ids).await };
        let (mut records, moved) = on_node(&primary.supervised, self.deadline(), read).await?;
        let mut reads = Vec::new();
        for id in moved {
            reads.push(self.read_moved(id));
        }
        for read in join_all(reads).await {
            records.extend(read?);
        }
        records
            .retain(|(id, row)| !codec::decode_header(id, &row.bytes).is_ok_and(|head| head.phase == Phase::Completed));

        let live: BTreeSet<RecordId> = records.iter().map(|(id, _)| *id).collect();
        let stale: Vec<_> =
            members.into_iter().filter(|(id, _)| !live.contains(id)).map(|(_, member)| member).collect();
        // `update` checks each record again. `Remote` decides only for records that are on another cluster node.
        let prune = |conns: Arc<NodeConnections>| async move { shard.update(&conns, &stale, Remote::Remove).await };
        // Listing must work while Redis rejects writes.
        if let Err(error) = on_node(&primary.supervised, self.deadline(), prune).await {
            tracing::debug!(%error, "failed to remove stale index entries");
        }
        Ok(records)
    }

    /// Reads a record whose slot has moved or is migrating, following redirects.
    async fn read_moved(&self, id: RecordId) -> Result<Option<(RecordId, Row)>, StoreError> {
        let read = |conns: NodeConnections| async move {
            match locate_summaries(&conns, &self.namespace, &[id]).await {
                Ok((mut records, moved)) if moved.is_empty() => Ok(records.pop()),
                Ok(_) => Err(StoreError::Refused("the record is on another cluster node".to_owned())),
                Err(error) => Err(error),
            }
        };
        self.topology.run(&redis_key_for(&self.namespace, &id), Preflight::NotRequired, self.deadline(), read).await
    }

    /// Runs one rebuild step on each primary. Errors are returned only once no primary makes progress.
    pub(super) async fn maintain(&self) -> Result<IndexProgress, StoreError> {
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
    pub(super) async fn invalidate(&self) -> Result<(), StoreError> {
        let layout = self.layout().clone();
        if !layout.covers_all_keys {
            return Err(StoreError::Unreachable("some cluster slots are not served by any node".into()));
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
        let step = |conns: Arc<NodeConnections>| async move { self.rebuild_step(&conns, shard).await };
        on_node(&primary.supervised, self.deadline(), step).await
    }

    /// Starts a rebuild, or indexes the next batch of keys. Does nothing if the shard is complete.
    async fn rebuild_step(&self, conns: &NodeConnections, shard: &Shard) -> Result<IndexProgress, StoreError> {
        let marker = match shard.read_marker().query_async::<Vec<String>>(&mut conns.connection()).await {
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
            // Start a rebuild. The new nonce makes any step still running for an earlier rebuild lose its swap.
            None => {
                let nonce = getrandom::u32().map_err(|error| StoreError::Unreachable(error.to_string().into()))?;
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

/// Runs `operation` on a node. Bypasses `Router::run`, so that a rejected index command does not hold up claims.
async fn on_node<T, F>(
    node: &SupervisedNode,
    deadline: Instant,
    operation: impl FnOnce(Arc<NodeConnections>) -> F,
) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let conns = node.get(deadline).await?;
    let result = timeout_at(deadline, operation(conns)).await;
    result.unwrap_or_else(|_| Err(StoreError::Indeterminate("no reply within store.timeout".into())))
}

/// Returns the nonce and the `SCAN` cursor of a marker that starts with `prefix`.
fn parse_progress(marker: &str, prefix: &str) -> Option<(u32, u64)> {
    let (nonce, position) = marker.strip_prefix(prefix)?.split_once(':')?;
    Some((nonce.parse().ok()?, position.parse().ok()?))
}

/// Replaces the marker if it is `expected`, and returns whether it did. `""` means no marker, and `"*"` matches any.
async fn swap_marker(conns: &NodeConnections, shard: &Shard, expected: &str, new: &str) -> Result<bool, StoreError> {
    let arguments = vec![expected.to_owned(), new.to_owned()];
    SWAP_MARKER.query(&mut conns.connection(), std::slice::from_ref(&shard.key), arguments).await
}
