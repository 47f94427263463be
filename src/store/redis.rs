//! The Redis backend, which several instances can share. Supports standalone Redis, Sentinel and Cluster.
//!
//! A record is stored under `<namespace>:<hex record ID>`, with its retention as the TTL. The time since the last write
//! is therefore `retention - PTTL`, so leases depend only on the Redis clock. A new claim is a pipelined `SET NX PX`;
//! other writes run a Lua script. Indeterminate writes are never retried here; the caller decides whether to retry.
//!
//! - `record`, `scan`, `id_settings`: the commands for one record, for listings and for the ID settings.
//! - `scripts`: the Lua scripts.
//! - `index`: the advisory index of unresolved records.
//! - `conn`: connections to one node, and replica acknowledgement.
//! - `router`: routing to the right node, and reconnection.
//! - `preflight`, `inspect`: checks of server settings and permissions, when connecting and for `oncegate doctor`.
//! - `monitor`: detection of data loss and low memory.

mod conn;
mod id_settings;
mod index;
mod info;
mod inspect;
mod monitor;
mod preflight;
mod record;
mod router;
mod scan;
mod scripts;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use redis::{Cmd, Pipeline, RedisError, Value, pipe};
use tokio::{
    runtime::Handle,
    time::{Instant, timeout_at},
};

use self::{
    conn::{
        NodeConnections,
        errors::{self, to_store_error},
    },
    index::{Index, shard::Member},
    monitor::Monitor,
    record::{CHUNK_SIZE, ConditionalWrite, MISSING, non_string_row, query, to_row},
    router::{Preflight, Router},
    scripts::EvalMode,
};
pub(super) use self::{
    id_settings::read_settings,
    inspect::{check_credentials, inspect},
};
use super::{
    Health, OpenError, Settings, StoreError,
    backend::{Backend, Change, HEAD_LEN, NewRow, Part, Row, RowPage, Selection, When, Written},
    listing::{Cursor, IndexProgress, Page},
    suspension::SuspendReason,
};
use crate::{
    idempotency::{
        ClaimToken, Record, RecordId, State, codec,
        swap::{Condition, WriteKind},
    },
    telemetry::timestamp,
};

/// A backend on standalone Redis, Sentinel or Cluster.
#[derive(Debug)]
pub struct RedisBackend {
    topology: Arc<Router>,
    monitor: Monitor,
    index: Index,
    namespace: String,
    timeout: Duration,
}

impl RedisBackend {
    /// Connects to Redis, with an additional connection for each runtime in `workers`.
    ///
    /// # Errors
    /// Returns [`OpenError::Unusable`] if Redis fails the preflight checks. An unreachable server is not an error.
    pub(super) async fn open(settings: &Settings, workers: &Arc<[Handle]>) -> Result<Self, OpenError> {
        let opened_at = std::time::Instant::now();
        let topology = Arc::new(Router::start(settings, workers)?);
        let monitor = Monitor::new(Arc::clone(&topology), settings, opened_at)
            .map_err(|error| OpenError::Unusable(format!("the OS random number generator failed: {error}")))?;
        topology.wait_for_first_connect().await.map_err(OpenError::Unusable)?;
        let index = Index::new(Arc::clone(&topology), settings);
        Ok(Self { index, topology, monitor, namespace: settings.namespace.clone(), timeout: settings.timeout })
    }

    /// Runs `operation` on the node that serves `redis_key`. Routing and execution share one `store.timeout`.
    fn run_on_node<T, F>(
        &self,
        redis_key: &str,
        preflight: Preflight,
        operation: impl Fn(NodeConnections) -> F,
    ) -> impl Future<Output = Result<T, StoreError>>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        self.topology.run(redis_key, preflight, Instant::now() + self.timeout, operation)
    }

    /// Makes a conditional write and, if its kind requires it, waits for the replicas.
    async fn write_on_node(
        &self,
        conns: &NodeConnections,
        (id, redis_key): (&RecordId, &str),
        when: &Condition,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        // The last wait for replicas failed, so do not write a claim that could not be replicated.
        if change.kind.starts_execution()
            && let Some(text) = conns.replica_error()
        {
            return Err(StoreError::Refused(text));
        }
        let new_claim = change.row.as_ref().filter(|_| change.kind == WriteKind::Claim);
        let written = match new_claim {
            Some(row) => self.claim(conns, id, redis_key, row).await?,
            None => self.write_by_script(conns, (id, redis_key), when, change).await?,
        };
        if change.kind.needs_replication()
            && change.row.as_ref().is_some_and(|row| is_held_by(id, &written, row.record.token))
        {
            if conns.waits_for_replicas() {
                // The write is on the primary but could be lost in a failover, so a refused wait is indeterminate.
                Box::pin(conns.wait_for_replicas()).await.map_err(StoreError::for_existing_record)?;
            }
            // Track the claim only after replication. From now on, a primary that lacks it has lost data.
            if let Some(row) = new_claim {
                self.monitor.recent_claims().add(id, conns.id(), row.record.retention);
            }
        }
        Ok(written)
    }

    /// Runs `write.lua`, and keeps the monitor and the index up to date.
    async fn write_by_script(
        &self,
        conns: &NodeConnections,
        (id, redis_key): (&RecordId, &str),
        when: &Condition,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let record = change.row.as_ref().map(|row| row.record);
        // Tell the monitor first, or it could take this write for data loss: it may be applied without a reply.
        match record {
            None => self.monitor.recent_claims().release(id),
            Some(Record { state: State::Completed(_), retention, .. }) => {
                self.monitor.recent_claims().complete(id, *retention);
            }
            // A takeover starts an execution, so it is suspended like a new claim.
            Some(_) if change.kind == WriteKind::Takeover => {
                drop(Box::pin(self.monitor.admit_claim(conns, redis_key)).await?)
            }
            Some(_) => {}
        }
        // A purge leaves no tombstone. It rewrites a shared marker key instead, whose TTL dates the latest purge.
        let is_purge = change.kind == WriteKind::Purge;
        let purge_marker = is_purge.then(|| self.purge_marker_key(redis_key));
        let written =
            ConditionalWrite { id, redis_key, when, change, purge_marker }.run(conns, EvalMode::ByHash).await?;
        let is_resolved = record.is_none_or(|record| matches!(record.state, State::Completed(_)));
        match (&written, record, when.token) {
            (Written::Changed, _, Some(token)) if is_resolved && !is_purge => {
                if let Some(shard) = self.index.shard_of(conns) {
                    shard.queue_removal(Member::new(id, token));
                }
            }
            (Written::Created, Some(record), _) => {
                Box::pin(self.check_recreated(conns, (id, redis_key), record)).await;
                // The index entry may have been pruned while the record was missing.
                if !is_resolved {
                    Box::pin(self.index.add(id, redis_key)).await;
                }
            }
            (Written::Created | Written::Changed | Written::Conflict(_), ..) => {}
        }
        Ok(written)
    }

    /// Reports data loss after a holder found its record missing, unless that was deleted deliberately or has expired.
    async fn check_recreated(&self, conns: &NodeConnections, (id, redis_key): (&RecordId, &str), record: &Record) {
        if self.monitor.recent_claims().may_have_expired(id) {
            return;
        }
        let ttl = async |key: String| Cmd::pttl(key).query_async(&mut conns.connection()).await.unwrap_or(MISSING);
        if ttl(record::tombstone_key(redis_key)).await != MISSING {
            return;
        }
        // This may repeat a completion that was applied and then purged.
        if let State::Completed(_) = record.state {
            let marker_ms = ttl(self.purge_marker_key(redis_key)).await;
            if record::is_purged_within(marker_ms, timestamp::now().since(record.started_at)) {
                return;
            }
        }
        self.monitor.report_lost_claim(conns, redis_key).await;
    }

    fn purge_marker_key(&self, redis_key: &str) -> String {
        record::purge_marker_key(&self.namespace, redis_key, self.topology.is_cluster())
    }

    /// Lists the records of each primary in turn.
    async fn scan_all(&self, from: &Cursor, limit: usize) -> Result<Option<RowPage>, StoreError> {
        let (node, position, pending) = match from {
            Cursor::Start => (0, 0, Vec::new()),
            Cursor::Scan { node, position, pending } => (*node, *position, pending.clone()),
            Cursor::After(_) => return Ok(None),
        };
        let deadline = Instant::now() + self.timeout;
        let Some((conns, is_last_node)) = self.topology.nth_primary(node, deadline).await? else { return Ok(None) };
        // Bypasses `Router::run`, so that a missing `SCAN` permission does not hold up claims.
        let listed = timeout_at(deadline, scan::page(&conns, &self.namespace, position, pending, limit, deadline));
        let timed_out = |_| StoreError::Indeterminate("no reply within store.timeout".into());
        let (records, rest) = listed.await.map_err(timed_out)??;
        let next = match rest {
            Some(scan::Remainder { position, pending }) => Some(Cursor::Scan { node, position, pending }),
            None if is_last_node => None,
            None => Some(Cursor::Scan { node: node.saturating_add(1), position: 0, pending: Vec::new() }),
        };
        Ok(Some(Page { records, next, is_complete: true }))
    }

    /// Reads the rest of the record that starts with `head`, or the first bytes of its replacement. It is read in
    /// chunks over a separate connection, so that it does not delay claims. Each chunk has its own timeout.
    ///
    /// A record can change between chunks, so its first bytes are read again *after* each chunk. An outcome is final
    /// and a token is never reused after deletion, so unchanged bytes prove that the chunk belongs to the same record.
    async fn read_full(&self, redis_key: &str, head: &Row) -> Result<Option<Row>, StoreError> {
        let start = &head.bytes[..head.bytes.len().min(codec::summary_len(&head.bytes))];
        let mut bytes = Vec::with_capacity(head.length);
        bytes.extend_from_slice(&head.bytes);
        while bytes.len() < head.length {
            let offset = bytes.len().cast_signed();
            let read_chunk = |conns: NodeConnections| async move {
                let mut commands = pipe();
                commands.getrange(redis_key, offset, offset + CHUNK_SIZE.cast_signed() - 1);
                commands.getrange(redis_key, 0, start.len().cast_signed() - 1).strlen(redis_key);
                query::<(Vec<u8>, Vec<u8>, usize)>(conns.large_connection(), commands).await
            };
            let (chunk, new_start, length) = self.run_on_node(redis_key, Preflight::NotRequired, read_chunk).await?;
            if new_start != start || length != head.length || chunk.is_empty() {
                return Ok((!new_start.is_empty()).then(|| Row { bytes: new_start.into(), length, idle: head.idle }));
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(Some(Row { bytes: bytes.into(), length: head.length, idle: head.idle }))
    }

    /// Writes the claim if no record exists, and returns the existing record otherwise, in one round trip.
    ///
    /// The pipeline sends `SET NX PX`, reads the head and TTL of whichever record then exists, and reads the metadata
    /// that shows data loss. It ends with an update of the index, on which no decision depends.
    async fn claim(
        &self,
        conns: &NodeConnections,
        id: &RecordId,
        redis_key: &str,
        NewRow { record, bytes }: &NewRow<'_>,
    ) -> Result<Written, StoreError> {
        // Fails if claims are suspended. `expected` is the metadata that must be read back to rule out data loss.
        let expected = self.monitor.admit_claim(conns, redis_key).await?;
        let mut commands = Pipeline::with_capacity(8);
        // Sized for `SET`'s six arguments, so that building a command does not reallocate.
        let command = |name: &str, value_len| {
            let mut command = Cmd::with_capacity(6, redis_key.len() + value_len + 32);
            command.arg(name).arg(redis_key);
            command
        };
        let (mut set, mut get_head, get_ttl) =
            (command("SET", bytes.len()), command("GETRANGE", 0), command("PTTL", 0));
        set.arg(&bytes[..]).arg("NX").arg("PX").arg(codec::millis(record.retention));
        get_head.arg(0).arg(HEAD_LEN - 1);
        commands.add_command(set).add_command(get_head).add_command(get_ttl);
        if let Some(expected) = &expected {
            expected.add_reads(&mut commands);
        }
        let first_index_command = commands.len();
        let (shard, member) = (self.index.shard_of(conns), Member::new(id, record.token));
        if let Some(shard) = &shard {
            shard.add_commands(&member, &mut commands);
        }
        // Only a redirect of the `SET` reroutes the claim. The metadata and the index are in other slots.
        let mut connection = conns.connection().with_routed_commands(1);
        let mut replies: Vec<Reply> =
            commands.ignore_errors().query_async(&mut connection).await.map_err(to_store_error)?;
        let Some(([set, head, ttl, metadata @ ..], index)) = replies.split_at_mut_checked(first_index_command) else {
            return Err(unexpected_reply());
        };

        let written = match set {
            Ok(Value::Okay) => Ok(Written::Created),
            Ok(Value::Nil) => {
                let existing = existing_row(conns, id, redis_key, head, ttl).await;
                existing.map(Written::Conflict).map_err(StoreError::for_existing_record)
            }
            Ok(_) => Err(unexpected_reply()),
            Err(error) => {
                let error = to_store_error(error.clone());
                let is_full = matches!(&error, StoreError::Refused(text) if errors::is_out_of_memory(text));
                Err(if is_full { self.monitor.report_full(conns) } else { error })
            }
        };
        // A conflict with our own token means that an earlier attempt succeeded and its reply was lost.
        let holds_claim = written.as_ref().is_ok_and(|written| is_held_by(id, written, record.token));
        if !holds_claim {
            // The pipeline indexed this attempt although it lost to an existing record.
            if let (Some(shard), Ok(_)) = (&shard, &written) {
                shard.queue_removal(member);
            }
            return written;
        }
        if let Some(shard) = &shard
            && !matches!(index.first(), Some(Ok(Value::Int(_))))
        {
            shard.report_missed_write();
        }
        if let Some(expected) = expected.filter(|expected| !expected.is_unchanged(metadata)) {
            match Box::pin(self.monitor.verify_claim(conns, redis_key, &expected, metadata)).await {
                Ok(()) => {}
                Err(StoreError::Suspended(reason)) => return Err(StoreError::UnsafeClaim(reason)),
                Err(error) => return Err(error.for_existing_record()),
            }
        }
        // The node was not known to serve any slot, so the pipeline had no index update.
        if shard.is_none() {
            Box::pin(self.index.add(id, redis_key)).await;
        }
        written
    }
}

/// Returns whether a write with `token` was applied, or found a record that has this token.
fn is_held_by(id: &RecordId, written: &Written, token: ClaimToken) -> bool {
    let Written::Conflict(current) = written else { return true };
    current.as_ref().is_some_and(|row| codec::decode_header(id, &row.bytes).is_ok_and(|header| header.token == token))
}

/// Returns the Redis key of a record.
fn redis_key_for(namespace: &str, id: &RecordId) -> String {
    format!("{namespace}:{id}")
}

#[async_trait]
impl Backend for RedisBackend {
    async fn write(&self, id: &RecordId, when: When<'_>, change: &Change<'_>) -> Result<Written, StoreError> {
        let preflight = if change.kind.starts_execution() { Preflight::Required } else { Preflight::NotRequired };
        let redis_key = &*redis_key_for(&self.namespace, id);
        let operation = |conns| async move {
            match when {
                When::Matches(condition) => self.write_on_node(&conns, (id, redis_key), condition, change).await,
                When::HasHead(head) => Box::pin(record::delete_unreadable(&conns, id, redis_key, head)).await,
            }
        };
        self.run_on_node(redis_key, preflight, operation).await
    }

    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError> {
        let redis_key = &*redis_key_for(&self.namespace, id);
        let read_head = |conns| async move { record::head(&conns, id, redis_key).await };
        match part {
            Part::Head => self.run_on_node(redis_key, Preflight::NotRequired, read_head).await,
            Part::Full(head) => self.read_full(redis_key, head).await,
        }
    }

    async fn scan(&self, which: Selection, from: &Cursor, limit: usize) -> Result<Option<RowPage>, StoreError> {
        // `in_id_order` yields the ID to continue after, if any. It is `None` for a `SCAN` cursor.
        match (which, from.in_id_order()) {
            (Selection::All, _) => self.scan_all(from, limit).await,
            (Selection::Unresolved, Some(after)) => Ok(Some(self.index.page(after, limit).await)),
            (Selection::Unresolved, None) => Ok(None),
        }
    }

    async fn swap_settings(&self, expected: Option<&[u8]>, new: Option<&[u8]>) -> Result<Option<Bytes>, StoreError> {
        id_settings::swap(&self.topology, &self.namespace, expected, new, Instant::now() + self.timeout).await
    }

    async fn health(&self) -> Result<Health, StoreError> {
        self.monitor.check().await
    }

    async fn ping(&self) -> Result<(), StoreError> {
        self.topology.ping(Instant::now() + self.timeout).await?;
        self.monitor.shard_suspension().map_or(Ok(()), |reason| Err(StoreError::Suspended(reason)))
    }

    fn has_quarantined_shard(&self) -> bool {
        self.monitor.shard_suspension() == Some(SuspendReason::DataLoss)
    }

    async fn rebuild_index(&self, restart: bool) -> Result<IndexProgress, StoreError> {
        if restart {
            self.index.invalidate().await.map(|()| IndexProgress::Rebuilding)
        } else {
            self.index.maintain().await
        }
    }
}

type Reply = Result<Value, RedisError>;

/// Returns the record that blocked a claim, given the replies to `GETRANGE` and `PTTL`.
async fn existing_row(
    conns: &NodeConnections,
    id: &RecordId,
    redis_key: &str,
    head: &mut Reply,
    ttl: &Reply,
) -> Result<Option<Row>, StoreError> {
    match (head, ttl) {
        // The key was deleted after the `SET`, or holds an empty string.
        (Ok(Value::BulkString(head)), _) if head.is_empty() => Box::pin(record::head(conns, id, redis_key)).await,
        (Ok(Value::BulkString(head)), Ok(Value::Int(pttl))) => {
            let mut length = head.len();
            // `GETRANGE` returned as much as was asked for, so the record may be longer.
            if length == HEAD_LEN {
                let (command, mut connection) = (Cmd::strlen(redis_key), conns.connection());
                length = Box::pin(command.query_async(&mut connection)).await.map_err(to_store_error)?;
            }
            Ok(Some(to_row(id, std::mem::take(head), *pttl, length)))
        }
        (Err(error), _) if error.code() == Some("WRONGTYPE") => Ok(Some(non_string_row())),
        (Err(error), _) => Err(to_store_error(error.clone())),
        (_, Err(error)) => Err(to_store_error(error.clone())),
        (Ok(_), Ok(_)) => Err(unexpected_reply()),
    }
}

fn unexpected_reply() -> StoreError {
    StoreError::Indeterminate("unexpected Redis reply to claim pipeline".into())
}
