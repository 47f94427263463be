//! A backend wrapper that adds failpoints around each write and injects deliberate defects.
//!
//! A failpoint is a place where a test can crash the process. A defect is a bug that a test enables
//! to show that it is detected. Compiled only for unit tests and with the `failpoints` feature.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use oncegate_core::idempotency::{
    Record, RecordId, RecordPhase, State, UnknownReason, WriteKind, protocol::swap::Predicate,
    record::codec,
};

use super::{Backend, Change, NewRow, Part, Row, RowPage, Selection, When, Written};
use crate::{
    failpoint::{self, Defect, Point, Stage},
    store::{Cursor, Health, IndexProgress, StoreError, checks::suspension::SuspendReason},
};

/// How long the `ResponseBeforeRecord` defect delays storing a response. Long enough for the client
/// to receive the response and retry.
const COMPLETION_DELAY: Duration = Duration::from_secs(10);

struct Failpoints(Arc<dyn Backend>);

/// Wraps `backend` with failpoints.
pub(in crate::store) fn wrap(backend: Box<dyn Backend>) -> Box<dyn Backend> {
    Box::new(Failpoints(backend.into()))
}

#[async_trait]
impl Backend for Failpoints {
    async fn write(
        &self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let When::Matches(predicate) = when else {
            return self.0.write(id, when, change).await;
        };
        // An operator's decision has the same failpoints whether it stores a response or deletes
        // the record.
        let kind = if change.kind == WriteKind::OperatorRelease {
            WriteKind::Resolution
        } else {
            change.kind
        };
        failpoint::hit(Point::Store(kind, Stage::Before));
        let result = self.write_with_defects(id, *predicate, change).await;
        failpoint::hit(Point::Store(kind, Stage::Sent));
        if let Ok(Written::Created | Written::Changed) = result {
            failpoint::hit(Point::Store(kind, Stage::After));
        }
        result
    }

    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError> {
        self.0.read(id, part).await
    }

    async fn scan(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<RowPage>, StoreError> {
        self.0.scan(which, from, limit).await
    }

    async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        self.0.swap_settings(expected, new).await
    }

    async fn health(&self) -> Result<Health, StoreError> {
        self.0.health().await
    }

    async fn ping(&self) -> Result<(), StoreError> {
        self.0.ping().await
    }

    fn is_suspended_for(&self, reason: SuspendReason) -> bool {
        self.0.is_suspended_for(reason)
    }

    async fn rebuild_index(&self, restart: bool) -> Result<IndexProgress, StoreError> {
        self.0.rebuild_index(restart).await
    }
}

impl Failpoints {
    /// Forwards the write, altered by any enabled defect.
    async fn write_with_defects(
        &self,
        id: &RecordId,
        when: Predicate,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let forward = async |when: Predicate, row: Option<NewRow<'_>>| {
            self.0
                .write(
                    id,
                    When::Matches(&when),
                    &Change {
                        kind: change.kind,
                        row,
                    },
                )
                .await
        };
        match (change.kind, &change.row) {
            (WriteKind::Claim | WriteKind::Takeover | WriteKind::Renewal, Some(row))
                if failpoint::is_injected(Defect::TtlIsLease) =>
            {
                let record = &Record {
                    retention: row.record.lease,
                    ..row.record.clone()
                };
                forward(
                    when,
                    Some(NewRow {
                        record,
                        bytes: codec::encode(id, record).into(),
                    }),
                )
                .await
            }
            (WriteKind::MarkUnknown, Some(row))
                if failpoint::is_injected(Defect::ReleaseOnTimeout)
                    && matches!(
                        row.record.state,
                        State::Unknown {
                            reason: UnknownReason::UpstreamTimeout,
                            ..
                        }
                    ) =>
            {
                forward(when, None).await
            }
            (WriteKind::Completion, row) if failpoint::is_injected(Defect::UnfencedCompletion) => {
                let phases = &[
                    RecordPhase::Absent,
                    RecordPhase::Running,
                    RecordPhase::LeaseExpired,
                    RecordPhase::Unknown,
                    RecordPhase::Completed,
                ];
                forward(
                    Predicate {
                        phases,
                        token: None,
                        ..when
                    },
                    row.clone(),
                )
                .await
            }
            (kind @ WriteKind::Completion, Some(row))
                if failpoint::is_injected(Defect::ResponseBeforeRecord) =>
            {
                let (inner, id, record, bytes) = (
                    Arc::clone(&self.0),
                    *id,
                    row.record.clone(),
                    row.bytes.clone(),
                );
                tokio::spawn(async move {
                    tokio::time::sleep(COMPLETION_DELAY).await;
                    let change = Change {
                        kind,
                        row: Some(NewRow {
                            record: &record,
                            bytes,
                        }),
                    };
                    drop(inner.write(&id, When::Matches(&when), &change).await);
                });
                Ok(Written::Changed)
            }
            (_, row) => forward(when, row.clone()).await,
        }
    }
}
