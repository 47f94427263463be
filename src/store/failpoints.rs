//! A backend wrapper that adds failpoints around each write and injects deliberate defects.
//!
//! A failpoint is a place where a test can crash the process. A defect is a bug that a test enables to show that it is
//! detected. Compiled only for unit tests and with the `failpoints` feature.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    Cursor, Health, IndexProgress, StoreError,
    backend::{Backend, BackendFuture, Change, NewRow, Part, Row, RowPage, Selection, When, Written},
};
use crate::{
    failpoint::{self, Defect, Operation, Point, Stage},
    idempotency::{
        Record, RecordId, State, UnknownReason, codec,
        swap::{Condition, Phase},
    },
};

/// How long the `ResponseBeforeRecord` defect delays storing a response. Long enough for the client to receive the
/// response and retry.
const COMPLETION_DELAY: Duration = Duration::from_secs(10);

struct Failpoints(Arc<dyn Backend>);

/// Wraps `backend` with failpoints.
pub(super) fn wrap(backend: Box<dyn Backend>) -> Box<dyn Backend> {
    Box::new(Failpoints(backend.into()))
}

impl Backend for Failpoints {
    fn write<'a>(&'a self, id: &'a RecordId, when: When<'a>, change: &'a Change<'a>) -> BackendFuture<'a, Written> {
        let When::Matches(condition) = when else { return self.0.write(id, when, change) };
        Box::pin(async move {
            let operation = operation(condition, change);
            failpoint::hit(Point::Store(operation, Stage::Before));
            let result = self.write_with_defects(id, operation, *condition, change.clone()).await;
            failpoint::hit(Point::Store(operation, Stage::Sent));
            if let Ok(Written::Created | Written::Changed) = result {
                failpoint::hit(Point::Store(operation, Stage::After));
            }
            result
        })
    }

    fn read<'a>(&'a self, id: &'a RecordId, part: Part<'a>) -> BackendFuture<'a, Option<Row>> {
        self.0.read(id, part)
    }

    fn scan<'a>(&'a self, which: Selection, from: &'a Cursor, limit: usize) -> BackendFuture<'a, Option<RowPage>> {
        self.0.scan(which, from, limit)
    }

    fn swap_settings<'a>(
        &'a self,
        expected: Option<&'a [u8]>,
        new: Option<&'a [u8]>,
    ) -> BackendFuture<'a, Option<Bytes>> {
        self.0.swap_settings(expected, new)
    }

    fn health(&self) -> BackendFuture<'_, Health> {
        self.0.health()
    }

    fn ping(&self) -> BackendFuture<'_, ()> {
        self.0.ping()
    }

    fn rebuild_index(&self, restart: bool) -> BackendFuture<'_, IndexProgress> {
        self.0.rebuild_index(restart)
    }
}

impl Failpoints {
    /// Forwards the write, altered by any enabled defect.
    async fn write_with_defects(
        &self,
        id: &RecordId,
        operation: Operation,
        mut when: Condition,
        change: Change<'_>,
    ) -> Result<Written, StoreError> {
        // `short_lived` is the record that `TtlIsLease` writes. `change` is rebound after it in order to borrow it.
        let (short_lived, mut change) = (change.row.as_ref().map(|row| with_lease_as_ttl(row.record)), change);
        match (operation, &change.row, &short_lived) {
            (Operation::Claim | Operation::Takeover | Operation::Renewal, _, Some(record))
                if failpoint::is_injected(Defect::TtlIsLease) =>
            {
                change.row = Some(NewRow { record, bytes: codec::encode(id, record).into() });
            }
            (Operation::MarkUnknown, Some(row), _)
                if failpoint::is_injected(Defect::ReleaseOnTimeout)
                    && matches!(row.record.state, State::Unknown { reason: UnknownReason::UpstreamTimeout, .. }) =>
            {
                change.row = None;
            }
            (Operation::Completion, ..) if failpoint::is_injected(Defect::UnfencedCompletion) => {
                let phases = &[Phase::Absent, Phase::Running, Phase::LeaseExpired, Phase::Unknown, Phase::Completed];
                when = Condition { phases, token: None, ..when };
            }
            (Operation::Completion, Some(row), _) if failpoint::is_injected(Defect::ResponseBeforeRecord) => {
                let (inner, id, record, bytes) = (Arc::clone(&self.0), *id, row.record.clone(), row.bytes.clone());
                tokio::spawn(async move {
                    tokio::time::sleep(COMPLETION_DELAY).await;
                    let change = Change { row: Some(NewRow { record: &record, bytes }), ..Change::default() };
                    drop(inner.write(&id, When::Matches(&when), &change).await);
                });
                return Ok(Written::Changed);
            }
            _ => {}
        }
        self.0.write(id, When::Matches(&when), &change).await
    }
}

fn with_lease_as_ttl(record: &Record) -> Record {
    Record { retention: record.lease, ..record.clone() }
}

/// Infers the kind of write. A tombstone means that the write ends someone else's claim.
fn operation(when: &Condition, change: &Change<'_>) -> Operation {
    let record = change.row.as_ref().map(|row| row.record);
    let is_by_holder = record.is_some_and(|record| when.token == Some(record.token));
    match (record.map(|record| &record.state), change.tombstone) {
        (Some(State::Claimed), true) => Operation::Takeover,
        (_, true) => Operation::Resolution,
        (Some(State::Claimed), false) if change.is_claim => Operation::Claim,
        (Some(State::Claimed), false) => Operation::Renewal,
        (Some(State::Completed(_)), false) => Operation::Completion,
        (Some(State::Unknown { .. }), false) if when.phases == [Phase::LeaseExpired] => Operation::MarkExpired,
        (Some(State::Unknown { .. }), false) if is_by_holder => Operation::MarkUnknown,
        (Some(State::Unknown { .. }), false) => Operation::Restore,
        (None, false) => Operation::Release,
    }
}
