//! Changes or deletes an existing record: every conditional write except that of a new claim.
//!
//! The *monitor* reports data loss if the record of one of this instance's recent claims
//! disappears. It must therefore be told of every write that removes a record on purpose.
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
    /// Makes any write except a new claim, and keeps the monitor and the index up to date. `route`
    /// says where the commands are sent in Redis, and by which deadline.
    pub(in crate::store::backend::redis) async fn update(
        &self,
        key: &RecordKey<'_>,
        route: Route<'_>,
        when: &Predicate,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let record = change.row.as_ref().map(|row| row.record);
        // A record that is completed or deleted no longer belongs in the index.
        let leaves_index = record.is_none_or(is_completed);
        // A purge is an operator's bulk deletion of completed records.
        let is_purge = change.kind == WriteKind::Purge;

        // A deletion removes the record, and a completion may shorten its retention. Neither must
        // look like data loss. The write may be applied even if no reply arrives, so it is
        // announced first.
        self.announce_to_monitor(&key.id, record);
        if is_purge {
            // This leaves the time of the purge in Redis, for the monitors of other instances.
            Box::pin(key.mark_purge()).await?;
        }

        let written_on = key.write(route, when, change).await?;

        match written_on.written {
            Written::Changed => {
                // A purged record was completed, so it has left the index already.
                // `when.token` is the token of the record that was replaced.
                if leaves_index
                    && !is_purge
                    && let Some(token) = when.token
                {
                    let index_entry = Member::new(&key.id, token);
                    self.index.queue_removal(key.partition, index_entry);
                }
            }
            // The record was missing, and its holder's write has recreated it.
            Written::Created => {
                if let Some(record) = record {
                    Box::pin(self.report_unexplained_absence(key, record)).await;
                }
                // The index entry may have been pruned while the record was missing.
                if !leaves_index {
                    Box::pin(self.index.add(key)).await;
                }
            }
            Written::Conflict(_) => {}
        }

        replicate(key, written_on, change, route.deadline).await
    }

    /// Tells the monitor of a write that may end the record `id` early. `new` is the record that
    /// will be written, or `None` for a deletion.
    fn announce_to_monitor(&self, id: &RecordId, new: Option<&Record>) {
        match new {
            None => self.monitor.expect_deletion(id),
            Some(record) if is_completed(record) => {
                self.monitor.expect_completion(id, record.retention);
            }
            Some(_) => {}
        }
    }

    /// Reports data loss after the write of `record` found the stored record missing, unless that
    /// has an explanation.
    ///
    /// An operator may have deleted the record. Or this write may repeat a completion whose reply
    /// was lost, and the completed record has expired or been purged since.
    async fn report_unexplained_absence(&self, key: &RecordKey<'_>, record: &Record) {
        if self.monitor.may_have_expired(&key.id) {
            return;
        }

        // This reads whether the record has a tombstone, and when its partition was last purged. A
        // failed read counts as no evidence of a deletion.
        let deletion = key.read_deletion(key.route()).await.unwrap_or_default();

        // A tombstone always explains the absence. A purge does so only if the record may have been
        // completed by then, which is at the earliest when its execution started.
        let completed = if is_completed(record) {
            let since_start = timestamp::now().since(record.started_at);
            Completed::Within(since_start)
        } else {
            Completed::Never
        };
        if !deletion.explains(completed) {
            self.monitor.report_missing_record(key.partition).await;
        }
    }
}
