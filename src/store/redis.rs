//! The Redis store, which several instances can share. Supports standalone Redis, Sentinel and Cluster.
//!
//! A record is stored under `<namespace>:<hex record ID>`, with its retention as the TTL. The time since the last write
//! is therefore `retention - PTTL`, so leases depend only on the Redis clock. A new claim is a pipelined `SET NX PX`;
//! other swaps run a Lua script. Indeterminate writes are never retried here; the caller decides whether to retry.
//!
//! - `ops`: commands and scripts that read and write records.
//! - `index`: the advisory index of unresolved records.
//! - `conn`: connections to one node, reconnection and replica acknowledgement.
//! - `topology`: routing to the right node.
//! - `preflight`: checks of server settings and permissions.
//! - `monitor`: detection of data loss and low memory.

mod conn;
mod index;
mod monitor;
mod ops;
mod preflight;
mod topology;

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    runtime::Handle,
    sync::OwnedSemaphorePermit,
    time::{Instant, timeout, timeout_at},
};

use self::{
    conn::node::{MAX_LARGE_WRITE_BYTES, NodeConnections},
    index::Index,
    monitor::Monitor,
    ops::{
        chunked_read::SharedReads,
        claim::SwapFlags,
        purge,
        record::SwapOutcome,
        scripts::{EvalMode, MAX_INLINE_LEN},
        settings, tombstone,
    },
    topology::{Preflight, Topology},
};
pub(super) use self::{
    ops::settings::read_settings,
    preflight::inspect::{check_credentials, inspect},
};
use super::{
    Health, OpenError, RecordEncoder, Settings, Store, StoreError, StoreFuture,
    listing::{Cursor, IndexPage, IndexProgress, Page},
};
use crate::{
    idempotency::{ClaimToken, Expect, Record, RecordId, State, StoredRecord, SwapResult, UnknownReason, Write},
    runtime::memory_budget::MemoryBudget,
    telemetry::timestamp,
};

/// A store backed by standalone Redis, Sentinel or Cluster.
#[derive(Debug)]
pub struct RedisStore {
    topology: Arc<Topology>,
    encoder: RecordEncoder,
    monitor: Monitor,
    index: Index,
    shared_reads: SharedReads,
    /// The memory budget for responses read from Redis.
    budget: MemoryBudget,
    namespace: String,
    timeout: Duration,
}

impl RedisStore {
    /// Starts connecting to Redis, with an additional connection for each runtime in `workers`.
    pub(super) fn start(
        settings: &Settings,
        budget: &MemoryBudget,
        workers: &Arc<[Handle]>,
    ) -> Result<Self, OpenError> {
        let opened_at = std::time::Instant::now();
        let topology = Arc::new(Topology::start(settings, workers)?);
        let monitor = Monitor::new(Arc::clone(&topology), settings, opened_at)
            .map_err(|error| OpenError::Unusable(format!("the OS random number generator failed: {error}")))?;
        Ok(Self {
            index: Index::new(Arc::clone(&topology), settings),
            topology,
            encoder: RecordEncoder::new(&settings.keys),
            monitor,
            shared_reads: SharedReads::default(),
            budget: budget.clone(),
            namespace: settings.namespace.clone(),
            timeout: settings.timeout,
        })
    }

    /// Waits until the first connection attempt has finished.
    ///
    /// # Errors
    /// Returns [`OpenError::Unusable`] if Redis fails the preflight checks. An unreachable server is not an error.
    pub(super) async fn wait_for_first_connect(&self) -> Result<(), OpenError> {
        self.topology.wait_for_first_connect().await.map_err(OpenError::Unusable)
    }

    fn redis_key(&self, id: &RecordId) -> String {
        redis_key_for(&self.namespace, id)
    }

    /// Runs `operation` on the node that serves `redis_key`. Routing and execution share one `store.timeout`.
    async fn run_on_node<T, F>(
        &self,
        redis_key: &str,
        preflight: Preflight,
        operation: impl Fn(NodeConnections) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        self.topology.run(redis_key, preflight, Instant::now() + self.timeout, operation).await
    }

    /// Waits up to `store.timeout` until a large response of `bytes` may be written to the node that serves
    /// `redis_key`. The write gets its own timeout afterwards, because a write that times out has to be sent again.
    async fn acquire_write_permit(&self, redis_key: &str, bytes: usize) -> Result<OwnedSemaphorePermit, StoreError> {
        let get_permits = |conns: NodeConnections| async move { Ok(conns.write_permits()) };
        let permits = self.run_on_node(redis_key, Preflight::NotRequired, get_permits).await?;
        // A response that exceeds the limit is written alone.
        let count = u32::try_from(bytes).unwrap_or(u32::MAX).min(MAX_LARGE_WRITE_BYTES);
        timeout(self.timeout, permits.acquire_many_owned(count)).await.ok().and_then(Result::ok).ok_or(StoreError::Busy)
    }

    async fn purge_record(&self, id: &RecordId, token: ClaimToken) -> Result<bool, StoreError> {
        let redis_key = &*self.redis_key(id);
        let marker_key = &*purge::marker_key(&self.namespace, redis_key, self.topology.is_cluster());
        let delete = |conns| async move { purge::delete(&conns, redis_key, marker_key, token).await };
        self.run_on_node(redis_key, Preflight::NotRequired, delete).await
    }

    /// Returns whether `write` may repeat a completion that was applied and then purged.
    async fn may_be_purged(&self, conns: &NodeConnections, redis_key: &str, write: &Write) -> bool {
        let Write::Complete(record) = write else { return false };
        let marker_key = purge::marker_key(&self.namespace, redis_key, self.topology.is_cluster());
        purge::ran_within(conns, &marker_key, timestamp::now().since(record.started_at)).await
    }

    /// Performs a swap on one node.
    ///
    /// Rare paths are boxed to keep this future small, since it is moved several times per operation.
    async fn swap_on_node(
        &self,
        conns: &NodeConnections,
        (id, redis_key): (&RecordId, &str),
        expect: Expect,
        write: &Write,
        flags: &SwapFlags,
    ) -> Result<SwapOutcome, StoreError> {
        let replica_error = conns.replica_error();
        if let Write::Complete(record) = write {
            self.monitor.recent_claims().complete(id, record.retention);
            // Without a tombstone, the former holder would mistake the end of `key.window` for data loss.
            let expires_early = self.monitor.recent_claims().shortens_takeover(id, record.retention);
            if expires_early {
                Box::pin(tombstone::add(conns, &self.namespace, id, None)).await;
            }
        }
        let outcome = match (expect, write) {
            (Expect::Absent, Write::Claim(record)) if replica_error.is_none() => {
                self.claim(conns, (id, redis_key), write, record, flags).await?
            }
            (Expect::HeldBy(_), Write::Renew(_) | Write::Complete(_)) => {
                ops::record::swap(conns, &self.encoder, id, redis_key, expect, write, EvalMode::ByHash).await?
            }
            _rare => Box::pin(self.swap_slow_path(conns, (id, redis_key), expect, write, replica_error)).await?,
        };
        match (&outcome, write) {
            (SwapOutcome::Done, Write::Complete(_) | Write::Delete) => {
                if let Some(shard) = self.index.shard_of(conns) {
                    shard.queue_removal(redis_key);
                }
            }
            // The entry may have been pruned while the record was missing.
            (SwapOutcome::Recreated, Write::Renew(_) | Write::MarkUnknown(_)) => {
                flags.is_unindexed.store(true, Relaxed)
            }
            _unchanged => {}
        }
        let outcome = match (&outcome, write) {
            (SwapOutcome::Done, _) | (SwapOutcome::Refused(_), Write::Claim(_)) if !conns.waits_for_replicas() => {
                outcome
            }
            _any => Box::pin(self.finish_swap(conns, (id, redis_key), expect, write, outcome)).await?,
        };
        if let (Expect::Absent, Write::Claim(record)) = (expect, write)
            && (matches!(outcome, SwapOutcome::Done) || is_held_by(&outcome, record.token))
        {
            self.monitor.recent_claims().add(id, conns.id(), record.retention);
        }
        Ok(outcome)
    }

    /// Handles the uncommon swaps: takeovers, releases, unknown outcomes, and claims while replicas are missing.
    async fn swap_slow_path(
        &self,
        conns: &NodeConnections,
        (id, redis_key): (&RecordId, &str),
        expect: Expect,
        write: &Write,
        replica_error: Option<String>,
    ) -> Result<SwapOutcome, StoreError> {
        match (write, replica_error) {
            // A new claim could not be replicated, so skip the write. An existing record is still returned.
            (Write::Claim(_), Some(text)) if expect == Expect::Absent => {
                return self.handle_rejected_claim(conns, id, StoreError::Refused(text)).await;
            }
            (Write::Claim(_), Some(text)) => return Err(StoreError::Refused(text)),
            (Write::Claim(record), None) => {
                drop(self.monitor.admit_claim(conns, redis_key).await?);
                // This claim replaces an unknown outcome. Track it before sending, because it may be applied and later
                // released even if the reply is lost.
                self.monitor.recent_claims().add_takeover(id, record.retention);
            }
            // A tombstone marks the deletion as deliberate. Write it first, or the former claim holder could find the
            // record missing and report data loss.
            (Write::Delete, _) => {
                let was_taken_over = self.monitor.recent_claims().release(id);
                // Only operators delete with these two preconditions.
                if let Expect::OutcomeUnknown(token) | Expect::AnyState(token) = expect {
                    tombstone::add(conns, &self.namespace, id, Some(token)).await;
                } else if was_taken_over {
                    tombstone::add(conns, &self.namespace, id, None).await;
                }
            }
            // A forced release marks the record unknown first. A retry could then claim the key before the deletion, so
            // record the release in a tombstone now.
            (Write::MarkUnknown(record), _) if is_forced_release(expect, record) => {
                tombstone::add(conns, &self.namespace, id, Some(record.token)).await;
            }
            (Write::Renew(_) | Write::Complete(_) | Write::MarkUnknown(_) | Write::Restore(_), _) => {}
        }
        ops::record::swap(conns, &self.encoder, id, redis_key, expect, write, EvalMode::ByHash).await
    }

    /// Follows up on a swap: reports data loss if the record was missing, removes the tombstone of a refused release,
    /// and waits for replicas if required.
    async fn finish_swap(
        &self,
        conns: &NodeConnections,
        (id, redis_key): (&RecordId, &str),
        expect: Expect,
        write: &Write,
        outcome: SwapOutcome,
    ) -> Result<SwapOutcome, StoreError> {
        match (&outcome, expect, write) {
            (SwapOutcome::Recreated, _, _) if self.monitor.recent_claims().may_have_expired(id) => {}
            (SwapOutcome::Recreated, Expect::HeldBy(_), _)
                if !tombstone::exists(conns, &self.namespace, id).await
                    && !self.may_be_purged(conns, redis_key, write).await =>
            {
                self.monitor.report_lost_claim(conns, redis_key).await;
            }
            // The release was refused, so undo its tombstone. Do so only if the holder is unchanged, because a
            // concurrent release may have succeeded.
            (SwapOutcome::Refused(_), Expect::OutcomeUnknown(token) | Expect::AnyState(token), Write::Delete)
                if is_held_by(&outcome, token) =>
            {
                tombstone::remove(conns, &self.namespace, id, token).await;
            }
            (SwapOutcome::Refused(_), _, Write::MarkUnknown(record))
                if is_forced_release(expect, record) && is_held_by(&outcome, record.token) =>
            {
                tombstone::remove(conns, &self.namespace, id, record.token).await;
            }
            _ => {}
        }
        if needs_replication(write, &outcome) {
            // The write is on the primary but could be lost in a failover, so a refused wait is indeterminate.
            conns.wait_for_replicas().await.map_err(conn::errors::for_existing_record)?;
        }
        Ok(outcome)
    }
}

/// Returns whether replicas must acknowledge the write before the caller relies on it.
///
/// This applies to outcomes and claims, including a claim won by an earlier attempt. A lost renewal is repeated anyway,
/// and a lost release only leaves a claim whose lease expires.
fn needs_replication(write: &Write, outcome: &SwapOutcome) -> bool {
    match (write, outcome) {
        (Write::Claim(_) | Write::Complete(_) | Write::MarkUnknown(_), SwapOutcome::Done | SwapOutcome::Recreated) => {
            true
        }
        (Write::Claim(record), SwapOutcome::Refused(_)) => is_held_by(outcome, record.token),
        (Write::Renew(_) | Write::Delete | Write::Restore(_), _) | (_, SwapOutcome::Refused(_)) => false,
    }
}

/// Returns whether the swap was refused and the existing record has this claim token.
fn is_held_by(outcome: &SwapOutcome, token: ClaimToken) -> bool {
    outcome.existing().is_some_and(|found| found.token == token)
}

/// Returns whether this is the first step of a forced release. A claim holder never marks its own lease expired, so
/// such a write comes from an operator.
fn is_forced_release(expect: Expect, record: &Record) -> bool {
    matches!((expect, &record.state), (Expect::HeldBy(_), State::Unknown { reason: UnknownReason::LeaseExpired, .. }))
}

/// Returns the Redis key of a record.
fn redis_key_for(namespace: &str, id: &RecordId) -> String {
    format!("{namespace}:{id}")
}

impl Store for RedisStore {
    fn swap<'a>(&'a self, id: &'a RecordId, expect: Expect, write: &'a Write) -> StoreFuture<'a, SwapResult> {
        let preflight = if matches!(write, Write::Claim(_)) { Preflight::Required } else { Preflight::NotRequired };
        Box::pin(async move {
            if expect == Expect::Unreadable {
                return Box::pin(self.release_unreadable(id, write)).await;
            }
            let flags = &SwapFlags::default();
            let redis_key = &*self.redis_key(id);
            let _permit = match write.response_size() {
                ..=MAX_INLINE_LEN => None,
                bytes => Some(Box::pin(self.acquire_write_permit(redis_key, bytes)).await?),
            };
            let operation =
                |conns| async move { self.swap_on_node(&conns, (id, redis_key), expect, write, flags).await };
            let result = self.run_on_node(redis_key, preflight, operation).await;
            // Outside the swap's timeout, so that a slow index write cannot fail the swap.
            if flags.is_unindexed.load(Relaxed) {
                Box::pin(self.index.add(id, redis_key)).await;
            }
            match result.map_err(|error| {
                if flags.record_exists.load(Relaxed) { conn::errors::for_existing_record(error) } else { error }
            })? {
                SwapOutcome::Done => Ok(SwapResult::Applied),
                SwapOutcome::Recreated => Ok(SwapResult::Recreated),
                SwapOutcome::Refused(Some(found)) if write.needs_response(&found.stored.record) => {
                    Ok(SwapResult::Conflict { current: Box::pin(self.load_response(id, found)).await? })
                }
                SwapOutcome::Refused(found) => Ok(SwapResult::Conflict { current: found.map(|found| found.stored) }),
            }
        })
    }

    fn purge<'a>(&'a self, id: &'a RecordId, token: ClaimToken) -> StoreFuture<'a, bool> {
        Box::pin(self.purge_record(id, token))
    }

    fn read<'a>(&'a self, id: &'a RecordId) -> StoreFuture<'a, Option<StoredRecord>> {
        Box::pin(self.read_record(id))
    }

    fn swap_settings<'a>(
        &'a self,
        expected: Option<&'a [u8]>,
        new: Option<&'a [u8]>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        Box::pin(settings::swap(&self.topology, &self.namespace, expected, new, Instant::now() + self.timeout))
    }

    fn health(&self) -> StoreFuture<'_, Health> {
        Box::pin(self.monitor.check())
    }

    fn is_sharded(&self) -> bool {
        self.topology.is_cluster()
    }

    fn data_loss_count(&self) -> u64 {
        self.monitor.data_loss_count()
    }

    fn list<'a>(&'a self, from: &'a Cursor, limit: usize) -> StoreFuture<'a, Option<Page>> {
        let (node, position, pending) = match from {
            Cursor::Start => (0, 0, Vec::new()),
            Cursor::Scan { node, position, pending } => (*node, *position, pending.clone()),
            Cursor::After(_) => return Box::pin(async { Ok(None) }),
        };
        let deadline = Instant::now() + self.timeout;
        Box::pin(async move {
            let Some((conns, is_last_node)) = self.topology.nth_primary(node, deadline).await? else { return Ok(None) };
            // Bypasses `Topology::run`, so that a missing `SCAN` permission does not hold up claims.
            let listed = timeout_at(
                deadline,
                ops::list::page(&conns, &self.encoder, &self.namespace, position, pending, limit, deadline),
            )
            .await;
            let timed_out = |_| StoreError::Indeterminate("no reply within store.timeout".into());
            let Page { records, next } = listed.map_err(timed_out)??;
            let next = match next {
                Some(Cursor::Scan { position, pending, .. }) => Some(Cursor::Scan { node, position, pending }),
                None if !is_last_node => {
                    Some(Cursor::Scan { node: node.saturating_add(1), position: 0, pending: Vec::new() })
                }
                next => next,
            };
            Ok(Some(Page { records, next }))
        })
    }

    fn list_unresolved(&self, after: Option<RecordId>, limit: usize) -> StoreFuture<'_, IndexPage> {
        Box::pin(async move { Ok(self.index.page(&self.encoder, after, limit).await) })
    }

    fn maintain_index(&self) -> StoreFuture<'_, IndexProgress> {
        Box::pin(self.index.maintain())
    }

    fn invalidate_index(&self) -> StoreFuture<'_, bool> {
        Box::pin(async { self.index.invalidate().await.map(|()| true) })
    }

    fn ping(&self) -> StoreFuture<'_, ()> {
        Box::pin(async {
            self.topology.ping(Instant::now() + self.timeout).await?;
            self.monitor.shard_suspension().map_or(Ok(()), |reason| Err(StoreError::Suspended(reason)))
        })
    }
}
