//! Writes a record, together with what the monitor, the index and the replicas require.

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
    record::{RecordKey, WrittenOn},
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
                        self.monitor.preconditions(key.partition) == Err(SuspendReason::DataLoss);
                    if has_lost_data && is_change_stored(&key.id, &written, change) {
                        return Err(StoreError::UnsafeClaim(SuspendReason::DataLoss));
                    }
                    return Ok(written);
                }
                Err(StoreError::Suspended(SuspendReason::DataUnverified)) => {
                    Box::pin(self.monitor.verify(key.partition, route.deadline)).await?;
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
            connection: preconditions.map(|preconditions| preconditions.connection),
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
        if let Some(connection) = route.connection
            && is_row_stored(&key.id, &written, row)
        {
            self.monitor
                .track_claim(&key.id, connection, row.record.retention);
        }
        Ok(written)
    }

    /// Writes the claim if no record exists, and returns the existing record otherwise, in one
    /// round trip. The pipeline also updates the index, on which no decision depends, and ends with
    /// a read of the partition's epoch.
    ///
    /// `preconditions` holds what the monitor's last poll found: the verified connection, the
    /// epoch, and whether the partition's slot is migrating. It is `None` if the monitor has not
    /// started, as in a command-line tool. The epoch is then neither read nor checked.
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
        // The first three replies are those to `claim_commands`: the `SET NX`, and the first bytes
        // and TTL of the record that then exists. They are followed by the replies to the index
        // commands, if any, and last by the epoch, if it was read.
        let [set, head, pttl, index_and_epoch @ ..] = &mut values[..] else {
            return Err(errors::unexpected_reply());
        };

        let written = key.claim_result(set, head, pttl).await?;
        if !is_row_stored(&key.id, &written, row) {
            // The pipeline indexed this attempt although it lost to an existing record.
            self.index.queue_removal(partition, member);
            return Ok(WrittenOn { written, conns });
        }

        if is_indexed && let Some(addition) = index_and_epoch.first() {
            self.index.confirm_addition(key, addition).await;
        }
        if let Some(preconditions) = preconditions {
            // `confirm_claim` fails unless this is the epoch that the poll found. A different or
            // missing epoch also quarantines the partition.
            let epoch = index_and_epoch.last();
            self.monitor
                .confirm_claim(partition, preconditions, epoch)?;
            // If the slot's migration was interrupted, an earlier record may be on a node that the
            // claim did not reach. This check then suspends the partition, and `start_execution`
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
        let is_resolved = record.is_none_or(is_completed);
        let is_purge = change.kind == WriteKind::Purge;

        // A monitor could mistake a record for a lost one if it was deleted, or if it expired early
        // after its completion. The write may be applied even if no reply arrives, so it is
        // announced first. This instance's monitor is told in memory. A purge also leaves a marker
        // in Redis, for the monitors of other instances.
        match record {
            None => self.monitor.expect_deletion(&key.id),
            Some(record) if is_completed(record) => {
                self.monitor.expect_completion(&key.id, record.retention);
            }
            Some(_) => {}
        }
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
                    Box::pin(self.check_recreated(key, record)).await;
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

    /// Reports data loss after a holder found its record missing, unless the record was deleted
    /// deliberately or has expired.
    async fn check_recreated(&self, key: &RecordKey<'_>, record: &Record) {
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
