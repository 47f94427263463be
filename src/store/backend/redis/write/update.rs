//! Changes or deletes an existing record: every conditional write except that of a new claim.
//!
//! The *monitor* of each instance remembers that instance's recent claims, and reports data loss if
//! the record of one disappears. A deliberate deletion must not look like that:
//!
//! - This instance's monitor is told of it directly.
//! - Other instances find evidence in Redis. A write that ends someone else's claim leaves a
//!   tombstone. A purge instead sets the partition's *purge marker*, which holds no record IDs and
//!   only shows when the last purge was.
//!
//! Futures on rare paths are boxed, so that they do not enlarge the future of every request.

use oncegate_core::{
    data_loss::deletion::Completed,
    idempotency::{Record, RecordId, WriteKind, protocol::swap::Predicate},
};

use super::{is_completed, stored::replicate};
use crate::{
    store::{
        StoreError,
        backend::{
            Change, Written,
            redis::{RedisBackend, index::Member, record::RecordKey, router::Route},
        },
    },
    telemetry::timestamp,
};

impl RedisBackend {
    /// Makes any write except a new claim. A deliberate deletion must not look like data loss, so
    /// this instance's monitor is told of it, and other instances find a tombstone or the purge
    /// marker.
    pub(in crate::store::backend::redis) async fn update(
        &self,
        key: &RecordKey<'_>,
        route: Route<'_>,
        when: &Predicate,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let record = change.row.as_ref().map(|row| row.record);
        let leaves_index = record.is_none_or(is_completed);
        let is_purge = change.kind == WriteKind::Purge;

        // The monitor and the purge marker are updated before the write, because Redis may apply it
        // even if no reply arrives.
        self.announce_to_monitor(&key.id, record);
        if is_purge {
            Box::pin(key.mark_purge()).await?;
        }

        let written_on = key.write(route, when, change).await?;

        match written_on.written {
            Written::Changed => {
                // A purged record was completed, so it has left the index already.
                if leaves_index
                    && !is_purge
                    && let Some(replaced_token) = when.token
                {
                    let index_entry = Member::new(&key.id, replaced_token);
                    self.index.queue_removal(key.partition, index_entry);
                }
            }
            // The record was missing, and its holder's write has recreated it.
            Written::Created => {
                if let Some(record) = record {
                    Box::pin(self.report_unexplained_absence(key, record)).await;
                }
                // The index entry may have been removed while the record was missing.
                if !leaves_index {
                    Box::pin(self.index.add(key)).await;
                }
            }
            Written::Conflict(_) => {}
        }

        replicate(key, written_on, change).await
    }

    /// Tells the monitor if the record `id` will be deleted, or completed. A completed record can
    /// have a shorter retention than its claim. `new` is the record that will be written, or `None`
    /// for a deletion.
    fn announce_to_monitor(&self, id: &RecordId, new: Option<&Record>) {
        match new {
            None => self.monitor.expect_deletion(id),
            Some(record) if is_completed(record) => {
                self.monitor.expect_completion(id, record.retention);
            }
            Some(_) => {}
        }
    }

    /// Handles a write of `record` that found nothing under `key`. Reports data loss, unless an
    /// expiry or a deliberate deletion explains that.
    async fn report_unexplained_absence(&self, key: &RecordKey<'_>, record: &Record) {
        // A completion whose reply was lost is sent again. If Redis applied it the first time, the
        // completed record may have expired since.
        if self.monitor.may_have_expired(&key.id) {
            return;
        }

        // The evidence is the record's tombstone and the purge marker. A failed read finds neither.
        let evidence = key.read_deletion(key.route()).await.unwrap_or_default();

        // A purge deletes only completed records, so `explains` must know whether the missing one
        // can have been completed, and when. It can if this write is a completion, of which an
        // earlier try may have been applied at any time since the request started.
        let completed = if is_completed(record) {
            let since_start = timestamp::now().since(record.started_at);
            Completed::Within(since_start)
        } else {
            Completed::Never
        };
        if !evidence.explains(completed) {
            self.monitor.report_missing_record(key.partition).await;
        }
    }
}
