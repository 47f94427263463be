//! One round of checks on one primary, for all the partitions that it serves.
//!
//! A poll stops at the first error, and a claim that waits for one may cancel it. Its connection
//! then stays unverified. No detected loss is discarded, because each is recorded before the next
//! round trip.

use futures_util::future::join_all;
use redis::{Cmd, Value, cmd, pipe};

use super::{
    Monitor,
    capacity::{self, Capacity},
    epoch::{self, Reading},
    loss::{InfoHistory, LossCause},
};
use crate::{
    runtime::boot_time::since_boot,
    store::{
        StoreError,
        backend::redis::{
            conn::errors,
            partition::{PARTITIONS, Partition},
            record::{MISSING, RecordKey},
            router::{Primary, Replies},
        },
        checks::suspension::{SuspendReason, Suspensions},
    },
};

/// How many deliberately deleted claims a poll skips to find one that must exist.
const MAX_CLAIMS_PER_POLL: usize = 24;

/// The monitor's state for one primary.
#[derive(Debug, Default)]
pub(super) struct Server {
    /// Locked for the whole of a poll, so that waiting claims share one.
    pub(super) history: tokio::sync::Mutex<History>,
    /// Logs the suspensions of its partitions. Claims do not read it.
    log: Suspensions,
}

/// What a poll needs to know from the previous one.
#[derive(Debug, Default)]
pub(super) struct History {
    info: InfoHistory,
    capacity: Capacity,
}

impl Monitor {
    /// Runs the periodic poll, which also raises the counter and logs suspensions.
    pub(super) async fn check_primary(
        &self,
        primary: &Primary<'_>,
    ) -> Result<Capacity, StoreError> {
        let server = self.server(primary);
        let mut history = server.history.lock().await;
        let polled = self.poll(primary, &mut history).await;
        let capacity = history.capacity.clone();
        drop(history);
        self.log_suspensions(primary, &server.log, &capacity);
        let (partition, reading) = polled?;
        self.raise_counter(partition, reading)
            .await
            .map(|()| capacity)
    }

    /// Runs every check once. Returns the reading of the partition that holds the primary's
    /// counter. One counter is enough, because a server rolls back as a whole.
    pub(super) async fn poll<'a>(
        &self,
        Primary { node, partitions }: &Primary<'a>,
        history: &mut History,
    ) -> Result<(&'a Partition, Reading), StoreError> {
        let (first, settings) = (
            *partitions.first().ok_or_else(errors::unexpected_reply)?,
            &self.router.settings,
        );
        let (mut commands, sent_at) = (pipe(), since_boot());
        commands.add_command(cmd("INFO"));
        let counter_key = self.counter_key(first);
        let keys = [&counter_key]
            .into_iter()
            .chain(partitions.iter().map(|partition| &partition.epoch_key));
        // Some providers charge for each command, but a cluster allows only one slot in each.
        if self.router.is_sharded() {
            keys.for_each(|key| _ = commands.get(key));
        } else {
            commands.cmd("MGET").arg(Vec::from_iter(keys));
        }
        let Replies {
            mut values, conns, ..
        } = self.router.server(node).send(&commands).await?;
        let (info, connection): (String, _) = (errors::convert(values.remove(0))?, conns.id);
        if let Some(cause) = history
            .info
            .detect_loss(&info, sent_at, settings.allow_eviction)
        {
            self.report_loss(partitions, cause);
        }
        if let [Value::Array(each)] = &mut values[..] {
            values = std::mem::take(each);
        }
        // After a failed `MGET`, each partition counts as changed, and reading it again reports the
        // error.
        values.resize(1 + partitions.len(), Value::Nil);
        let count = errors::convert::<u64>(values.remove(0)).ok();
        // A migrating partition may have its epoch on the importing node already, and records that
        // were lost here.
        let stored = || partitions.iter().zip(&values);
        if stored()
            .any(|(partition, epoch)| *epoch == Value::Nil && self.state(partition).epoch.is_some())
        {
            stored()
                .filter(|(_, epoch)| matches!(epoch, Value::ServerError(error) if error.code() == "ASK"))
                .for_each(|(partition, _)| self.report_loss(&[partition], LossCause::EpochMissing));
        }
        history.capacity = capacity::check(&self.router, first, &info, &history.capacity).await?;

        // Every quarantine starts with a new epoch, so an unchanged one needs no further reads.
        let (mut changed, mut unchanged) = (Vec::new(), None);
        for (partition, stored) in stored() {
            let mut state = self.state(partition);
            state.is_full = history.capacity.low.is_some();
            let is_unchanged = state.verified_on == Some(connection)
                && state.unreported_loss.is_none()
                && state
                    .epoch
                    .is_some_and(|known| epoch::is_current(stored, known));
            if is_unchanged && *partition == first {
                unchanged = state.unchanged_reading(count);
            }
            changed.extend(
                (!is_unchanged || (*partition == first && unchanged.is_none()))
                    .then_some(*partition),
            );
        }
        let mut readings = Vec::from_iter(unchanged);
        readings.extend(self.check_epochs(&changed, connection).await?);
        // This follows the epochs, which explain a claim that was lost with only its own partition.
        if readings.iter().any(|reading| reading.is_rolled_back)
            || self.has_lost_claim(partitions, connection).await?
        {
            self.report_loss(partitions, LossCause::RolledBack);
            readings = self.check_epochs(partitions, connection).await?;
        }
        // A promoted replica may not know that its primary was exporting a slot.
        if partitions
            .iter()
            .any(|partition| self.state(partition).verified_on != Some(connection))
        {
            self.check_migrations().await;
        }
        for partition in partitions {
            self.state(partition).verified_on = Some(connection);
        }
        Ok((first, readings[0]))
    }

    async fn check_epochs(
        &self,
        partitions: &[&Partition],
        connection: u64,
    ) -> Result<Vec<Reading>, StoreError> {
        // One partition that fails must not keep the loss of another from being reported.
        let checks = join_all(
            partitions
                .iter()
                .map(|partition| self.check_epoch(partition, connection)),
        );
        checks.await.into_iter().collect()
    }

    /// Checks the latest claim that was written to `partitions` through an earlier connection. This
    /// detects a rollback that lost only writes made since the last poll.
    async fn has_lost_claim(
        &self,
        partitions: &[&Partition],
        connection: u64,
    ) -> Result<bool, StoreError> {
        if self.router.settings.allow_eviction {
            return Ok(false);
        }
        let mut candidates = self.recent_claims().unverified(connection);
        candidates.retain(|id| {
            partitions
                .iter()
                .any(|partition| partition.number == Partition::number_of(id))
        });
        for (index, id) in candidates.iter().enumerate().take(MAX_CLAIMS_PER_POLL) {
            let key = RecordKey::new(&self.router, id);
            if self
                .route(key.partition, connection)
                .command::<i64>(Cmd::pttl(&key.name))
                .await?
                != MISSING
            {
                // Redis loses the newest writes first, so the older claims exist too.
                self.recent_claims()
                    .set_verified(&candidates[index..], connection);
                break;
            }
            let deletion = key
                .read_deletion(self.route(key.partition, connection))
                .await?;
            let mut claims = self.recent_claims();
            // The claim has no age if this instance has released it during the reads.
            if claims
                .age(id, connection)
                .is_some_and(|age| !deletion.explains(Some(age)))
            {
                return Ok(true);
            }
            claims.release(id);
        }
        Ok(false)
    }

    fn log_suspensions(
        &self,
        Primary { node, partitions }: &Primary<'_>,
        log: &Suspensions,
        capacity: &Capacity,
    ) {
        let node = &node.description;
        let lost: Vec<_> = partitions
            .iter()
            .filter_map(|partition| self.state(partition).active_quarantine())
            .collect();
        match lost.first().map(|quarantine| quarantine.cause) {
            Some(cause) => {
                let message = format!(
                    "{node} has {} of {PARTITIONS} partitions that lost data: {cause}",
                    lost.len()
                );
                log.suspend(SuspendReason::DataLoss, &message);
            }
            None => log.resume(SuspendReason::DataLoss),
        }
        match &capacity.low {
            Some(low) => log.suspend(SuspendReason::Full, &format!("{node}: {}", low.message)),
            None => log.resume(SuspendReason::Full),
        }
    }
}
