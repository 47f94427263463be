//! Writes a record, together with what the monitor, the index and the replicas require.
//!
//! A *new claim* is written where no record exists, and a takeover replaces an unknown outcome.
//! Both start an execution, so neither may be used if Redis may have lost an earlier record of the
//! operation. [`RedisBackend::start_execution`] writes both, in these steps:
//!
//! 1. It asks the monitor for the partition's [`Preconditions`]. They name the *verified*
//!    connection, on which the monitor has polled the server for signs of data loss, and the epoch
//!    that the poll found. If the current connection is not verified, it is polled first.
//! 2. It writes on that connection. A new claim also reads the epoch, which must be unchanged.
//! 3. It waits for the replicas.
//! 4. It rejects the claim if the monitor has detected a loss in the meantime.
//!
//! A command-line tool may not have started the monitor. There are then no preconditions, and only
//! the write and the wait remain.
//!
//! [`RedisBackend::update`] makes all other writes, and also steps 2 and 3 of a takeover.
//!
//! The monitor *tracks* this instance's recent claims, and reports data loss if the record of one
//! disappears. It must therefore be told of every write that removes a record on purpose.
//!
//! A [`Route`] here is not a route of the configuration. It says where commands are sent in Redis,
//! and by which deadline.
//!
//! Futures on rare paths are boxed with `Box::pin`, so that they do not enlarge the future of every
//! request.

use std::pin::pin;

use oncegate_core::{
    data_loss::{deletion::Completed, partition::Preconditions},
    idempotency::{Record, RecordId, State, WriteKind, protocol::swap::Predicate, record::codec},
};
use tokio::time::Instant;

use super::{
    RedisBackend,
    conn::{errors, with_deadline},
    index::Member,
    record::{ClaimReplies, RecordKey, WrittenOn},
    router::{Purpose, Replies, Route},
};
use crate::{
    store::{
        StoreError,
        backend::{Change, NewRow, Written},
        checks::suspension::SuspendReason,
        refusal::RefusalKind,
    },
    telemetry::timestamp,
};

/// The most attempts to write one claim. An attempt is repeated only if it found its connection
/// unverified, and so wrote nothing.
const MAX_CLAIM_ATTEMPTS: usize = 4;

impl RedisBackend {
    /// Writes a claim or a takeover, but only on a verified connection. If the connection is not
    /// verified yet, this function asks the monitor to poll it, and then tries again.
    pub(super) async fn start_execution(
        &self,
        key: &RecordKey<'_>,
        route: Route<'_>,
        when: &Predicate,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        for _ in 0..MAX_CLAIM_ATTEMPTS {
            match self.write_if_verified(key, &route, when, change).await {
                Ok(written) => {
                    // The monitor may have detected a loss while the claim was being written. The
                    // lost data could include an earlier record of the same operation, so the claim
                    // must not be used.
                    let has_lost_data =
                        self.monitor.suspension(key.partition) == Some(SuspendReason::DataLoss);
                    if has_lost_data && is_change_stored(&key.id, &written, change) {
                        return Err(StoreError::UnsafeClaim(SuspendReason::DataLoss));
                    }
                    return Ok(written);
                }
                Err(StoreError::Suspended(SuspendReason::DataUnverified)) => {
                    Box::pin(self.monitor.poll_for_claim(key.partition, route.deadline)).await?;
                }
                Err(error) => return Err(error),
            }
        }

        Err(StoreError::Suspended(SuspendReason::DataUnverified))
    }

    /// Makes one attempt to write a claim or a takeover.
    ///
    /// # Errors
    /// Returns `Suspended(DataUnverified)`, and writes nothing, unless the monitor has verified the
    /// partition's current connection.
    async fn write_if_verified(
        &self,
        key: &RecordKey<'_>,
        route: &Route<'_>,
        when: &Predicate,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let preconditions = self
            .monitor
            .preconditions(key.partition)
            .map_err(StoreError::Suspended)?;

        // With `required_connection`, the router sends nothing on any other connection.
        let route = Route {
            purpose: Purpose::Claim,
            required_connection: preconditions.map(|preconditions| preconditions.connection),
            ..*route
        };

        let (WriteKind::Claim, Some(row)) = (change.kind, &change.row) else {
            // This is a takeover. It replaces a record, which the `SET NX` of a new claim cannot.
            return Box::pin(self.update(key, route, when, change)).await;
        };
        let written_on = self.write_new_claim(key, route, row, preconditions).await?;
        let written = replicate(key, written_on, change, route.deadline).await?;

        // Tracking starts only after replication. Before that, a failover may lose the claim
        // harmlessly, because its request has not been sent.
        if let Some(connection) = route.required_connection
            && is_row_stored(&key.id, &written, row)
        {
            self.monitor
                .track_claim(&key.id, connection, row.record.retention);
        }
        Ok(written)
    }

    /// Writes a new claim if no record exists, and returns the existing record otherwise. The
    /// result includes the connections to the node that replied, for [`replicate`].
    ///
    /// One pipeline holds these commands, in this order:
    ///
    /// 1. The `SET NX` of the claim, and a read of the record that exists afterwards.
    /// 2. The addition to the index of unresolved records, unless `row` is completed.
    /// 3. A read of the partition's epoch, if there are `preconditions`.
    async fn write_new_claim(
        &self,
        key: &RecordKey<'_>,
        route: Route<'_>,
        row: &NewRow<'_>,
        preconditions: Option<Preconditions>,
    ) -> Result<WrittenOn, StoreError> {
        let partition = key.partition;
        let index_entry = Member::new(&key.id, row.record.token);
        // `row` is completed only for `oncegate migrate`, which copies records as new claims.
        let is_indexed = !is_completed(row.record);

        let mut commands = key.claim_commands(row);
        if is_indexed {
            self.index
                .add_commands(partition, &index_entry, &mut commands);
        }
        if preconditions.is_some() {
            commands.get(&partition.epoch_key);
        }

        let Replies {
            mut values, conns, ..
        } = match route.send(&commands).await {
            Ok(replies) => replies,
            Err(StoreError::Refused(refusal)) if refusal.kind == RefusalKind::OutOfMemory => {
                self.monitor.report_full(partition);
                return Err(StoreError::Suspended(SuspendReason::Full));
            }
            Err(error) => return Err(error),
        };
        let (claim_replies, later_replies) = ClaimReplies::split_from(&mut values)?;

        let written = key.claim_result(claim_replies).await?;
        if !is_row_stored(&key.id, &written, row) {
            // The pipeline indexed this attempt although it lost to an existing record.
            self.index.queue_removal(partition, index_entry);
            return Ok(WrittenOn { written, conns });
        }

        // `later_replies` belongs to parts 2 and 3 of the pipeline.
        if is_indexed && let Some(addition) = later_replies.first() {
            self.index.confirm_addition(key, addition).await;
        }

        if let Some(preconditions) = preconditions {
            // The claim fails unless it has read the epoch that the poll found. A different or
            // missing epoch also quarantines the partition.
            let epoch = later_replies.last();
            self.monitor
                .confirm_claim(partition, preconditions, epoch)?;

            // Redis Cluster is moving the partition to another node. If that move was interrupted,
            // an earlier record may be on a node that the claim did not reach. The refresh then
            // suspends the partition, and `start_execution` rejects the claim.
            if preconditions.is_migrating {
                Box::pin(self.monitor.refresh_migrations()).await;
            }
        }
        Ok(WrittenOn { written, conns })
    }

    /// Makes any write except a new claim, and keeps the monitor and the index up to date.
    pub(super) async fn update(
        &self,
        key: &RecordKey<'_>,
        route: Route<'_>,
        when: &Predicate,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let record = change.row.as_ref().map(|row| row.record);
        // A record that is completed or deleted no longer belongs in the index.
        let is_resolved = record.is_none_or(is_completed);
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
                if is_resolved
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
                if !is_resolved {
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

/// Waits for the replicas of the node that made a write, if the write was stored and must survive
/// a failover. Renewals, releases and purges need not survive one.
async fn replicate(
    key: &RecordKey<'_>,
    WrittenOn { written, conns }: WrittenOn,
    change: &Change<'_>,
    deadline: Instant,
) -> Result<Written, StoreError> {
    let must_wait = conns.waits_for_replicas()
        && change.kind.needs_replication()
        && is_change_stored(&key.id, &written, change);
    if !must_wait {
        return Ok(written);
    }

    let wait = Box::pin(async { with_deadline(deadline, pin!(conns.wait_for_replicas())).await });
    match wait.await {
        Some(Ok(())) => Ok(written),
        // The write is on the primary but could be lost in a failover. An error such as `Refused`
        // would say that nothing was written, so `for_existing_record` makes it `Indeterminate`.
        Some(Err(error)) => Err(error.for_existing_record()),
        None => Err(errors::timed_out()),
    }
}

/// Returns whether `change` has a row, and that row [is stored](is_row_stored).
fn is_change_stored(id: &RecordId, written: &Written, change: &Change<'_>) -> bool {
    let row = change.row.as_ref();
    row.is_some_and(|row| is_row_stored(id, written, row))
}

/// Returns whether the write of `row` was applied, or found a record with the same token. The
/// latter means that an earlier attempt succeeded, and that its reply was lost.
fn is_row_stored(id: &RecordId, written: &Written, row: &NewRow<'_>) -> bool {
    match written {
        Written::Created | Written::Changed => true,
        Written::Conflict(Some(current)) => {
            let header = codec::decode_header(id, &current.bytes);
            header.is_ok_and(|header| header.token == row.record.token)
        }
        Written::Conflict(None) => false,
    }
}

fn is_completed(record: &Record) -> bool {
    match record.state {
        State::Completed(_) => true,
        State::Claimed | State::Unknown { .. } => false,
    }
}
