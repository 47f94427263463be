//! Reads the responses of listed records. A summary lacks even the status, because that is
//! compressed or encrypted with the response.

use std::{collections::HashMap, time::Instant};

use futures_util::future::join_all;
use oncegate_core::idempotency::{Record, RecordId, RecordSummary, StateKind};

use super::{ListedRecord, Store, StoreError, backend::Row};
use crate::telemetry::metrics::StoreOp;

impl Store {
    /// The most entries to pass to [`Self::inspect_completed`]. Their responses compete with
    /// replays for memory.
    pub const MAX_INSPECTED: usize = 16;

    /// Returns the result of `inspect` for the whole record of each of `entries`, in their order.
    /// It is `None` for a record that was not completed, or is found to be gone or replaced.
    ///
    /// A record that the listing has returned whole is not read again. A large response is loaded
    /// on its own, and is dropped once it has been inspected.
    pub async fn inspect_completed<T>(
        &self,
        entries: &[ListedRecord],
        inspect: impl Fn(&Record) -> T,
    ) -> Result<Vec<Result<Option<T>, StoreError>>, StoreError> {
        let heads = self.read_missing_heads(entries).await?;

        let inspections = entries.iter().map(async |entry| {
            let Some(summary) = completed_summary(entry) else {
                return Ok(None);
            };
            let head = match &entry.whole_row {
                Some(bytes) => Some(Row {
                    bytes: bytes.clone(),
                    length: bytes.len(),
                    idle: Ok(summary.idle),
                }),
                None => heads.get(&entry.id).cloned(),
            };

            let stored = self.read_from_head(&entry.id, head).await?;
            let listed = stored.filter(|stored| stored.record.token == summary.token);
            Ok(listed.map(|stored| inspect(&stored.record)))
        });
        Ok(join_all(inspections).await)
    }

    async fn read_missing_heads(
        &self,
        entries: &[ListedRecord],
    ) -> Result<HashMap<RecordId, Row>, StoreError> {
        let ids: Vec<RecordId> = entries
            .iter()
            .filter(|entry| entry.whole_row.is_none() && completed_summary(entry).is_some())
            .map(|entry| entry.id)
            .collect();
        if ids.is_empty() {
            return Ok(HashMap::new());
        }

        let started = Instant::now();
        let result = self.backend()?.read_heads(&ids).await;
        self.record_metrics(StoreOp::Get, started, &result);
        result
    }
}

fn completed_summary(entry: &ListedRecord) -> Option<&RecordSummary> {
    let summary = entry.summary.as_ref().ok()?;
    match summary.state {
        StateKind::Completed => Some(summary),
        StateKind::Claimed | StateKind::Unknown(_) => None,
    }
}
