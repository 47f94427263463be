//! A backend wrapper that adds failpoints around each write and injects deliberate defects.
//!
//! A defect is a bug that a test enables to show that it is detected.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use oncegate_core::idempotency::{
    Record, RecordId, RecordPhase, State, UnknownReason, WriteKind, protocol::swap::Predicate,
    record::codec,
};

use super::{
    Backend, Change, MarkCopy, NewRow, Part, Row, RowPage, Selection, When, Written,
    status::{InstanceId, StatusRead},
};
use crate::{
    failpoint::{self, Defect, Point, Stage},
    store::{Cursor, Health, IndexProgress, StoreError, checks::suspension::SuspendReason},
};

/// How long the `ResponseBeforeRecord` defect delays storing a response. The client has time to
/// receive the response and retry.
const COMPLETION_DELAY: Duration = Duration::from_secs(10);

/// The precondition of the `UnfencedCompletion` defect accepts a record in any phase.
const ALL_PHASES: &[RecordPhase] = &[
    RecordPhase::Absent,
    RecordPhase::Running,
    RecordPhase::LeaseExpired,
    RecordPhase::Unknown,
    RecordPhase::Completed,
];

struct Failpoints {
    inner: Arc<dyn Backend>,
}

pub(in crate::store) fn wrap(backend: Box<dyn Backend>) -> Box<dyn Backend> {
    Box::new(Failpoints {
        inner: backend.into(),
    })
}

#[async_trait]
impl Backend for Failpoints {
    async fn write(
        &self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        // `When::HasHead` is used only to delete an unreadable row, which has no failpoints.
        let When::Matches(predicate) = when else {
            return self.inner.write(id, when, change).await;
        };

        // An operator's decision has the same failpoints whether it stores a response or deletes
        // the record.
        let kind = if change.kind == WriteKind::OperatorRelease {
            WriteKind::Resolution
        } else {
            change.kind
        };

        // Both `Sent` and `After` come after the write, and before the caller sees its result.
        // `Sent` is reached whatever that result is, and `After` only if the write was applied.
        failpoint::hit(Point::Store(kind, Stage::Before));
        let result = self.write_with_defects(id, *predicate, change).await;
        failpoint::hit(Point::Store(kind, Stage::Sent));
        if let Ok(Written::Created | Written::Changed) = result {
            failpoint::hit(Point::Store(kind, Stage::After));
        }
        result
    }

    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError> {
        self.inner.read(id, part).await
    }

    async fn scan(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<RowPage>, StoreError> {
        self.inner.scan(which, from, limit).await
    }

    async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        self.inner.swap_settings(expected, new).await
    }

    async fn read_mark_copy(&self) -> MarkCopy {
        self.inner.read_mark_copy().await
    }

    async fn remove_mark_copies(&self) -> Result<(), StoreError> {
        self.inner.remove_mark_copies().await
    }

    async fn swap_settings_read_write(
        &self,
        expected: Option<&[u8]>,
        new: &[u8],
    ) -> Result<Option<Bytes>, StoreError> {
        self.inner.swap_settings_read_write(expected, new).await
    }

    async fn write_status(&self, id: &InstanceId, status: &[u8]) -> Result<(), StoreError> {
        self.inner.write_status(id, status).await
    }

    async fn remove_status(&self, id: &InstanceId) -> Result<(), StoreError> {
        self.inner.remove_status(id).await
    }

    async fn read_statuses(&self) -> StatusRead {
        self.inner.read_statuses().await
    }

    async fn health(&self) -> Result<Health, StoreError> {
        self.inner.health().await
    }

    async fn ping(&self) -> Result<(), StoreError> {
        self.inner.ping().await
    }

    fn is_suspended_for(&self, reason: SuspendReason) -> bool {
        self.inner.is_suspended_for(reason)
    }

    fn durability_risks(&self) -> Vec<String> {
        self.inner.durability_risks()
    }

    async fn rebuild_index(&self) -> Result<IndexProgress, StoreError> {
        self.inner.rebuild_index().await
    }

    async fn invalidate_index(&self) -> Result<IndexProgress, StoreError> {
        self.inner.invalidate_index().await
    }
}

impl Failpoints {
    async fn write_with_defects(
        &self,
        id: &RecordId,
        mut predicate: Predicate,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let kind = change.kind;
        let Some(row) = &change.row else {
            return self.forward(id, predicate, kind, None).await;
        };

        // The record expires with its lease, like a lock with a TTL.
        let writes_claim =
            [WriteKind::Claim, WriteKind::Takeover, WriteKind::Renewal].contains(&kind);
        if writes_claim && failpoint::is_injected(Defect::TtlIsLease) {
            let record = Record {
                retention: row.record.lease,
                ..row.record.clone()
            };
            let short_lived = NewRow {
                record: &record,
                bytes: codec::encode(id, &record).into(),
            };
            return self.forward(id, predicate, kind, Some(short_lived)).await;
        }

        // The record is deleted instead of being marked as unknown.
        if kind == WriteKind::MarkUnknown
            && failpoint::is_injected(Defect::ReleaseOnTimeout)
            && is_upstream_timeout(row.record)
        {
            return self.forward(id, predicate, kind, None).await;
        }

        if kind == WriteKind::Completion {
            if failpoint::is_injected(Defect::UnfencedCompletion) {
                // The response overwrites any record, whoever holds it.
                predicate.phases = ALL_PHASES;
                predicate.token = None;
            } else if failpoint::is_injected(Defect::ResponseBeforeRecord) {
                // The write is acknowledged before it has been made.
                self.complete_later(*id, predicate, row);
                return Ok(Written::Changed);
            }
        }

        self.forward(id, predicate, kind, Some(row.clone())).await
    }

    async fn forward(
        &self,
        id: &RecordId,
        predicate: Predicate,
        kind: WriteKind,
        row: Option<NewRow<'_>>,
    ) -> Result<Written, StoreError> {
        let change = Change { kind, row };
        self.inner
            .write(id, When::Matches(&predicate), &change)
            .await
    }

    fn complete_later(&self, id: RecordId, predicate: Predicate, row: &NewRow<'_>) {
        let inner = Arc::clone(&self.inner);
        let record = row.record.clone();
        let bytes = row.bytes.clone();

        tokio::spawn(async move {
            tokio::time::sleep(COMPLETION_DELAY).await;

            let change = Change {
                kind: WriteKind::Completion,
                row: Some(NewRow {
                    record: &record,
                    bytes,
                }),
            };
            let _ = inner.write(&id, When::Matches(&predicate), &change).await;
        });
    }
}

fn is_upstream_timeout(record: &Record) -> bool {
    match record.state {
        State::Unknown { reason, .. } => reason == UnknownReason::UpstreamTimeout,
        State::Claimed | State::Completed(_) => false,
    }
}
