//! Writes a record, together with what the monitor, the index and the replicas require.
//!
//! A claim or a takeover starts an execution, so it must not be used if Redis may have lost an
//! earlier record of the operation. [`RedisBackend::start_execution`] takes these steps:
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
//! Every other write, and steps 2 and 3 of a takeover, are made by [`RedisBackend::update`].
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
const MAX_VERIFICATIONS: usize = 4;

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
        for _ in 0..MAX_VERIFICATIONS {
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
        let route = Route {
            purpose: Purpose::Claim,
            required_connection: preconditions.map(|preconditions| preconditions.connection),
            ..*route
        };

        let (WriteKind::Claim, Some(row)) = (change.kind, &change.row) else {
            // A takeover replaces a record, so it needs a script.
            return Box::pin(self.update(key, route, when, change)).await;
        };
        let written_on = self.claim(key, route, row, preconditions).await?;
        let written = replicate(key, written_on, change, route.deadline).await?;

        // The monitor remembers a *tracked* claim, and reports data loss if that claim disappears.
        // Tracking therefore starts only after replication. Before that, a failover may lose the
        // claim harmlessly, because its request has not been sent.
        if let Some(connection) = route.required_connection
            && is_row_stored(&key.id, &written, row)
        {
            self.monitor
                .track_claim(&key.id, connection, row.record.retention);
        }
        Ok(written)
    }

    /// Writes the claim if no record exists, and returns the existing record otherwise, in one
    /// round trip. The pipeline also updates the index, on which no decision depends, and ends with
    /// a read of the partition's epoch. Without `preconditions`, the epoch is neither read nor
    /// checked.
    async fn claim(
        &self,
        key: &RecordKey<'_>,
        route: Route<'_>,
        row: &NewRow<'_>,
        preconditions: Option<Preconditions>,
    ) -> Result<WrittenOn, StoreError> {
        let partition = key.partition;
        let member = Member::new(&key.id, row.record.token);
        // `oncegate migrate` writes completed records in the same way.
        let is_indexed = !is_completed(row.record);

        let mut commands = key.claim_commands(row);
        if is_indexed {
            self.index.add_commands(partition, &member, &mut commands);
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
            self.index.queue_removal(partition, member);
            return Ok(WrittenOn { written, conns });
        }

        // The first command after those of the claim adds it to the index.
        if is_indexed && let Some(addition) = later_replies.first() {
            self.index.confirm_addition(key, addition).await;
        }

        if let Some(preconditions) = preconditions {
            // The last command reads the epoch. Unless it is the one that the poll found, the claim
            // fails, and a different or missing epoch also quarantines the partition.
            let epoch = later_replies.last();
            self.monitor
                .confirm_claim(partition, preconditions, epoch)?;

            // If the slot's migration was interrupted, an earlier record may be on a node that the
            // claim did not reach. The refresh then suspends the partition, and `start_execution`
            // rejects the claim.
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
        let is_purge = change.kind == WriteKind::Purge;

        // A monitor could mistake a record for a lost one if it was deleted, or if it expired early
        // after its completion. The write may be applied even if no reply arrives, so it is
        // announced first: to this instance's monitor, and for a purge also to all others.
        self.announce_to_monitor(&key.id, record);
        if is_purge {
            Box::pin(key.mark_purge()).await?;
        }

        let written_on = key.write(route, when, change).await?;

        match written_on.written {
            Written::Changed => {
                // A purged record was completed, so it has left the index already.
                if is_resolved
                    && !is_purge
                    && let Some(token) = when.token
                {
                    let member = Member::new(&key.id, token);
                    self.index.queue_removal(key.partition, member);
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

    /// Reports data loss after a holder found its record missing, unless the record was deleted
    /// deliberately or has expired.
    async fn report_unexplained_absence(&self, key: &RecordKey<'_>, record: &Record) {
        if self.monitor.may_have_expired(&key.id) {
            return;
        }

        // A failed read yields no evidence of a deletion.
        let deletion = key.read_deletion(key.route()).await.unwrap_or_default();

        // `deletion` explains the missing record if it shows a tombstone, or a purge that came
        // after the record was completed. The latter is possible if this write repeats a completion
        // that was applied and then purged. A completion follows the start of its execution.
        let completed = if is_completed(record) {
            Completed::Within(timestamp::now().since(record.started_at))
        } else {
            Completed::Never
        };
        if !deletion.explains(completed) {
            self.monitor.report_missing_record(key.partition).await;
        }
    }
}

/// Waits for the replicas of the node that made a write, if the caller is about to rely on it.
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
        // The write is on the primary but could be lost in a failover. A `Refused` error would say
        // that nothing was written, so it becomes `Indeterminate`.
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
