//! The Redis backend, which several instances can share. Supports standalone Redis, Sentinel and
//! Cluster.
//!
//! A record is one Redis key, with its retention as the TTL. The time since the last write is
//! `retention - PTTL`, so leases depend only on the Redis clock. A new claim is a pipelined `SET NX
//! PX`; other writes run a Lua script. An indeterminate write is never retried here.
//!
//! Throughout this backend, a key is a Redis key. Futures on rare paths are boxed, so that they do
//! not enlarge the future of every request.
//!
//! # Partitions and nodes
//!
//! Redis holds the records in 64 fixed [partitions](partition), each under one hash tag. A
//! partition's records, index and *epoch*, a random ID that changes after each data loss, share a
//! cluster slot. Resharding therefore never separates them, and a missing epoch means that the
//! partition has lost its keys. Two modules know about nodes:
//!
//! - [`router`] sends a pipeline to the partition's primary. While a slot migrates, it redirects
//!   each command separately.
//! - [`monitor`] polls each primary every second, and before the first claim on a new connection. A
//!   rollback, eviction or clock jump quarantines all partitions of that primary. The backend alone
//!   holds the quarantine, and treats a single primary as a cluster of one.
//!   [`oncegate_core::data_loss`] decides whether a reply shows a loss.
//!
//! A claim is valid only if it is sent on a connection that has been polled, and reads the epoch
//! that the poll found.

mod conn;
mod id_settings;
mod index;
mod info;
mod inspect;
mod monitor;
mod partition;
mod persistence;
mod preflight;
mod record;
mod replicas;
mod router;
mod scan;
mod scripts;
mod setting_warning;
mod status;
mod write;

use std::{collections::BTreeSet, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use oncegate_core::idempotency::RecordId;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

pub(in crate::store) use self::{
    conn::address::comparison,
    inspect::{check_credentials, inspect},
};
use self::{index::Index, monitor::Monitor, record::RecordKey, router::Router};
use super::{
    Backend, Change, HEAD_LEN, MarkCopy, Part, Row, RowPage, Selection, When, Written,
    listing::{Cursor, IndexProgress},
    status::{InstanceId, StatusRead},
};
use crate::store::{
    Health, Location, OpenError, Settings, StoreError,
    checks::{address::AddressCheck, suspension::SuspendReason},
};

pub(in crate::store) struct RedisBackend {
    router: Arc<Router>,
    monitor: Monitor,
    index: Index,
    _address_watch: Option<AbortOnDropHandle<()>>,
}

impl RedisBackend {
    /// Connects to Redis, with an additional connection for each runtime in `workers`.
    ///
    /// # Errors
    /// Returns [`OpenError::Unusable`] if Redis fails the preflight checks or `address_check`. An
    /// unreachable server is not an error.
    pub(in crate::store) async fn open(
        settings: &Settings,
        workers: &Arc<[Handle]>,
        address_check: Option<Arc<AddressCheck>>,
    ) -> Result<Self, OpenError> {
        let mut opened_at = std::time::Instant::now();
        let router = Arc::new(Router::connect(settings, workers, address_check.clone()).await?);

        let mut address_watch = None;
        if let (Some(check), Location::Redis(address)) = (address_check, &settings.location) {
            let started = std::time::Instant::now();
            address_watch = Some(check.start(comparison(settings, address)).await?);
            // The monitor would take a late first poll for an outage.
            opened_at += started.elapsed();
        }

        let monitor = Monitor::new(Arc::clone(&router), opened_at).map_err(|error| {
            OpenError::Unusable(format!("the OS random number generator failed: {error}"))
        })?;

        Ok(Self {
            index: Index::new(Arc::clone(&router)),
            router,
            monitor,
            _address_watch: address_watch,
        })
    }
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
            When::Matches(predicate) if change.kind.starts_execution() => {
                self.start_execution(&key, key.sender(), predicate, change)
                    .await
            }
            When::Matches(predicate) => self.update(&key, key.sender(), predicate, change).await,
            When::HasHead(head) => Box::pin(key.delete_unreadable(head)).await,
        }
    }

    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError> {
        let key = RecordKey::new(&self.router, id);
        match part {
            Part::Head => key.read(key.sender(), HEAD_LEN).await,
            Part::Full(head) => key.read_full(head).await,
        }
    }

    async fn scan(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<RowPage>, StoreError> {
        match which {
            Selection::All => scan::page(&self.router, from, limit).await,
            Selection::Unresolved => {
                let Ok(after) = from.last_id() else {
                    return Ok(None);
                };
                Ok(Some(self.index.page(after, limit).await))
            }
        }
    }

    async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        match new {
            // A read uses no script, so that it also works while Redis refuses writes.
            None => self.router.read_settings().await,
            Some(new) => self.router.swap_settings(expected, new).await,
        }
    }

    async fn read_mark_copy(&self) -> MarkCopy {
        self.router.read_mark_copy().await
    }

    async fn remove_mark_copies(&self) -> Result<(), StoreError> {
        self.router.remove_mark_copies().await
    }

    async fn write_status(&self, id: &InstanceId, status: &[u8]) -> Result<(), StoreError> {
        self.router.write_status(id, status).await
    }

    async fn remove_status(&self, id: &InstanceId) -> Result<(), StoreError> {
        self.router.remove_status(id).await
    }

    async fn read_statuses(&self) -> StatusRead {
        self.router.read_statuses().await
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
        for reason in most_severe_first {
            if self.is_suspended_for(reason) {
                return Err(StoreError::Suspended(reason));
            }
        }
        Ok(())
    }

    fn is_suspended_for(&self, reason: SuspendReason) -> bool {
        self.router
            .partitions
            .iter()
            .any(|partition| self.monitor.suspension(partition) == Some(reason))
    }

    fn durability_risks(&self) -> Vec<String> {
        // The primaries of a cluster usually have the same settings.
        let mut risks = BTreeSet::new();
        for primary in self.router.primaries() {
            let Some(conns) = primary.node.connections_if_up() else {
                continue;
            };
            let warnings = conns.warnings.lock();
            let risky = warnings.iter().filter(|found| found.is_durability_risk());
            risks.extend(risky.map(ToString::to_string));
        }
        Vec::from_iter(risks)
    }

    async fn invalidate_index(&self) -> Result<IndexProgress, StoreError> {
        self.index.invalidate().await?;
        Ok(IndexProgress::Rebuilding)
    }

    async fn rebuild_index(&self) -> Result<IndexProgress, StoreError> {
        self.index.maintain().await
    }
}
