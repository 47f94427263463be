//! The Redis backend, which several instances can share. Supports standalone Redis, Sentinel and
//! Cluster.
//!
//! A record is one key, with its retention as the TTL. The time since the last write is therefore
//! `retention - PTTL`, so leases depend only on the Redis clock. A new claim is a pipelined
//! `SET NX PX`; other writes run a Lua script. Indeterminate writes are never retried here; the
//! caller decides whether to retry.
//!
//! - `partition`: the names of all keys. Records are spread over 64 partitions, each with its own
//!   epoch and index.
//! - `record`, `scan`, `scripts`: the commands for one record and for listings.
//! - `index`: the advisory index of unresolved records.
//! - `monitor`: detection of data loss and low memory.
//! - `router`: finds the node that serves a partition, and keeps it connected.
//! - `conn`: connections to one node, and replica acknowledgement.
//! - `preflight`, `inspect`: checks of server settings and permissions, when connecting and for
//!   `oncegate doctor`.

mod conn;
mod index;
mod info;
mod inspect;
mod monitor;
mod partition;
mod preflight;
mod record;
mod router;
mod scan;
mod scripts;

use std::{pin::pin, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use oncegate_core::idempotency::{
    ClaimToken, Record, RecordId, State, WriteKind, protocol::swap::Predicate, record::codec,
};
use redis::Cmd;
use tokio::{runtime::Handle, time::Instant};

pub(in crate::store) use self::inspect::{check_credentials, inspect};
use self::{
    conn::{errors, with_deadline},
    index::{Index, Member},
    monitor::{Monitor, Preconditions},
    record::{RecordKey, WrittenOn},
    router::{Purpose, Replies, Route, Router},
};
use super::{
    Backend, Change, HEAD_LEN, NewRow, Part, Row, RowPage, Selection, When, Written,
    listing::{Cursor, IndexProgress},
};
use crate::{
    store::{Health, OpenError, Settings, StoreError, checks::suspension::SuspendReason},
    telemetry::timestamp,
};

/// How often one claim may find that its partition is on a connection that has not been checked for
/// data loss.
const MAX_VERIFICATIONS: usize = 4;

/// A backend on standalone Redis, Sentinel or Cluster.
pub(in crate::store) struct RedisBackend {
    router: Arc<Router>,
    monitor: Monitor,
    index: Index,
}

impl RedisBackend {
    /// Connects to Redis, with an additional connection for each runtime in `workers`.
    ///
    /// # Errors
    /// Returns [`OpenError::Unusable`] if Redis fails the preflight checks. An unreachable server
    /// is not an error.
    pub(in crate::store) async fn open(
        settings: &Settings,
        workers: &Arc<[Handle]>,
    ) -> Result<Self, OpenError> {
        let opened_at = std::time::Instant::now();
        let router = Arc::new(Router::connect(settings, workers).await?);
        let monitor = Monitor::new(Arc::clone(&router), opened_at).map_err(|error| {
            OpenError::Unusable(format!("the OS random number generator failed: {error}"))
        })?;
        Ok(Self {
            index: Index::new(Arc::clone(&router)),
            router,
            monitor,
        })
    }

    /// Writes a claim or a takeover, but only on a connection on which the monitor has ruled out
    /// data loss.
    async fn start_execution(
        &self,
        key: &RecordKey<'_>,
        route: Route<'_>,
        when: &Predicate,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        for _ in 0..MAX_VERIFICATIONS {
            let attempt = async {
                let preconditions = self
                    .monitor
                    .preconditions(key.partition)
                    .map_err(StoreError::Suspended)?;
                let connection = preconditions.map(|preconditions| preconditions.connection);
                let route = Route {
                    purpose: Purpose::Claim,
                    connection,
                    ..route
                };
                let (WriteKind::Claim, Some(row)) = (change.kind, &change.row) else {
                    return Box::pin(self.update(key, route, when, change)).await;
                };
                let written = replicate(
                    key,
                    self.claim(key, route, row, preconditions).await?,
                    change,
                    route.deadline,
                )
                .await?;
                // Track the claim only after replication. From now on, a primary that lacks it has
                // lost data.
                if let Some(connection) =
                    connection.filter(|_| is_held_by(&key.id, &written, row.record.token))
                {
                    self.monitor
                        .recent_claims()
                        .add(&key.id, connection, row.record.retention);
                }
                Ok(written)
            };
            match attempt.await {
                Err(StoreError::Suspended(SuspendReason::DataUnverified)) => {
                    Box::pin(self.monitor.verify(key.partition, route.deadline)).await?;
                }
                // The partition may have lost an earlier record of this key while the claim was
                // being written.
                Ok(written)
                    if self.monitor.preconditions(key.partition)
                        == Err(SuspendReason::DataLoss)
                        && change
                            .row
                            .as_ref()
                            .is_some_and(|row| is_held_by(&key.id, &written, row.record.token)) =>
                {
                    return Err(StoreError::UnsafeClaim(SuspendReason::DataLoss));
                }
                result => return result,
            }
        }
        Err(StoreError::Suspended(SuspendReason::DataUnverified))
    }

    /// Writes the claim if no record exists, and returns the existing record otherwise, in one
    /// round trip. The pipeline also updates the index, on which no decision depends, and ends with
    /// a read of the partition's epoch.
    async fn claim(
        &self,
        key: &RecordKey<'_>,
        route: Route<'_>,
        row: &NewRow<'_>,
        preconditions: Option<Preconditions>,
    ) -> Result<WrittenOn, StoreError> {
        let (partition, member) = (key.partition, Member::new(&key.id, row.record.token));
        let mut commands = key.claim_commands(row);
        // A migration writes completed records in the same way.
        let is_indexed = !matches!(row.record.state, State::Completed(_));
        if is_indexed {
            self.index.add_commands(partition, &member, &mut commands);
        }
        if preconditions.is_some() {
            commands.get(&partition.epoch_key);
        }
        let Replies {
            mut values, conns, ..
        } = match route.send(&commands).await {
            Err(StoreError::Refused(text)) if errors::is_out_of_memory(&text) => {
                return Err(self.monitor.report_full(partition));
            }
            replies => replies?,
        };
        let [set, head, ttl, rest @ ..] = &mut values[..] else {
            return Err(errors::unexpected_reply());
        };
        let written = key.claim_result([set, head, ttl]).await?;
        // A conflict with our own token means that an earlier attempt succeeded and its reply was
        // lost.
        if is_held_by(&key.id, &written, row.record.token) {
            if let Some(indexed) = rest.first().filter(|_| is_indexed) {
                self.index.confirm_addition(key, indexed).await;
            }
            preconditions.map_or(Ok(()), |preconditions| {
                self.monitor
                    .confirm_claim(partition, preconditions, rest.last())
            })?;
            if preconditions.is_some_and(|preconditions| preconditions.is_migrating) {
                Box::pin(self.monitor.check_migrations()).await;
            }
        } else {
            // The pipeline indexed this attempt although it lost to an existing record.
            self.index.queue_removal(partition, member);
        }
        Ok((written, conns))
    }

    /// Makes any write except a new claim, and keeps the monitor and the index up to date.
    async fn update(
        &self,
        key: &RecordKey<'_>,
        route: Route<'_>,
        when: &Predicate,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let record = change.row.as_ref().map(|row| row.record);
        let completed = record.filter(|record| matches!(record.state, State::Completed(_)));
        // Tell the monitors first, or they could take this write for data loss: it may be applied
        // without a reply.
        if let Some(record) = completed {
            self.monitor
                .recent_claims()
                .complete(&key.id, record.retention);
        } else if record.is_none() {
            self.monitor.recent_claims().release(&key.id);
        }
        if change.kind == WriteKind::Purge {
            Box::pin(key.mark_purge()).await?;
        }
        let (written, conns) = key.write(route, when, change).await?;
        let is_resolved = record.is_none() || completed.is_some();
        match (&written, record, when.token) {
            (Written::Changed, _, Some(token))
                if is_resolved && change.kind != WriteKind::Purge =>
            {
                self.index
                    .queue_removal(key.partition, Member::new(&key.id, token));
            }
            (Written::Created, Some(record), _) => {
                Box::pin(self.check_recreated(key, record)).await;
                // The index entry may have been pruned while the record was missing.
                if !is_resolved {
                    Box::pin(self.index.add(key)).await;
                }
            }
            (Written::Created | Written::Changed | Written::Conflict(_), ..) => {}
        }
        replicate(key, (written, conns), change, route.deadline).await
    }

    /// Reports data loss after a holder found its record missing, unless that was deleted
    /// deliberately or has expired.
    async fn check_recreated(&self, key: &RecordKey<'_>, record: &Record) {
        if self.monitor.recent_claims().may_have_expired(&key.id) {
            return;
        }
        let deletion = key.read_deletion(key.route()).await.unwrap_or_default();
        // This may repeat a completion that was applied and then purged.
        let is_completion = matches!(record.state, State::Completed(_));
        if !deletion.explains(is_completion.then(|| timestamp::now().since(record.started_at))) {
            self.monitor.report_missing_record(key.partition).await;
        }
    }
}

/// Waits for the replicas of the node that made a write, if the caller is about to rely on it.
async fn replicate(
    key: &RecordKey<'_>,
    (written, conns): WrittenOn,
    change: &Change<'_>,
    deadline: Instant,
) -> Result<Written, StoreError> {
    if conns.waits_for_replicas()
        && change.kind.needs_replication()
        && change
            .row
            .as_ref()
            .is_some_and(|row| is_held_by(&key.id, &written, row.record.token))
    {
        let waited =
            Box::pin(async { with_deadline(deadline, pin!(conns.wait_for_replicas())).await })
                .await;
        // The write is on the primary but could be lost in a failover, so a refused wait is
        // indeterminate.
        waited
            .ok_or_else(errors::timed_out)?
            .map_err(StoreError::for_existing_record)?;
    }
    Ok(written)
}

/// Returns whether a write with `token` was applied, or found a record that has this token.
fn is_held_by(id: &RecordId, written: &Written, token: ClaimToken) -> bool {
    let Written::Conflict(current) = written else {
        return true;
    };
    current.as_ref().is_some_and(|row| {
        codec::decode_header(id, &row.bytes).is_ok_and(|header| header.token == token)
    })
}

#[async_trait]
impl Backend for RedisBackend {
    async fn write(
        &self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let key = RecordKey::new(&self.router, id);
        match when {
            When::Matches(when) if change.kind.starts_execution() => {
                self.start_execution(&key, key.route(), when, change).await
            }
            When::Matches(when) => self.update(&key, key.route(), when, change).await,
            When::HasHead(head) => Box::pin(key.delete_unreadable(head)).await,
        }
    }

    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError> {
        let key = RecordKey::new(&self.router, id);
        match part {
            Part::Head => key.read(key.route(), HEAD_LEN).await,
            Part::Full(head) => key.read_full(head).await,
        }
    }

    async fn scan(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<RowPage>, StoreError> {
        // `in_id_order` yields the ID to continue after, if any. It is `None` for a `SCAN` cursor.
        match (which, from.in_id_order()) {
            (Selection::All, _) => scan::page(&self.router, from, limit).await,
            (Selection::Unresolved, Some(after)) => Ok(Some(self.index.page(after, limit).await)),
            (Selection::Unresolved, None) => Ok(None),
        }
    }

    async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        // This key is in no partition.
        let key = format!("{}:settings", self.router.settings.namespace);
        let stored: Option<Vec<u8>> = match new {
            // Without a script, so that it also works while Redis refuses writes.
            None => self.router.route(&key).command(Cmd::get(&key)).await?,
            Some(new) => scripts::swap(self.router.route(&key), &key, expected, new, None)
                .await?
                .take_last()?,
        };
        Ok(stored.map(Bytes::from))
    }

    async fn health(&self) -> Result<Health, StoreError> {
        self.monitor.check().await
    }

    async fn ping(&self) -> Result<(), StoreError> {
        self.router.ping().await?;
        let most_severe_first = [
            SuspendReason::DataLoss,
            SuspendReason::DataUnverified,
            SuspendReason::Full,
        ];
        let reason = most_severe_first
            .into_iter()
            .find(|reason| self.is_suspended_for(*reason));
        reason.map_or(Ok(()), |reason| Err(StoreError::Suspended(reason)))
    }

    fn is_suspended_for(&self, reason: SuspendReason) -> bool {
        self.router
            .partitions
            .iter()
            .any(|partition| self.monitor.preconditions(partition) == Err(reason))
    }

    async fn rebuild_index(&self, restart: bool) -> Result<IndexProgress, StoreError> {
        if restart {
            self.index
                .invalidate()
                .await
                .map(|()| IndexProgress::Rebuilding)
        } else {
            self.index.maintain().await
        }
    }
}
