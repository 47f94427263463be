//! The keys in each partition that reveal a loss, and report it to other instances.
//!
//! - `epoch` holds a random ID that is replaced after each loss, followed by the seven before it.
//!   It never expires, so if it is missing, the partition has lost its keys. Only in a new store is
//!   it an empty string at first.
//! - `quarantine` holds the cause of a loss until its quarantine ends. It is written before the new
//!   epoch and read after it, so whoever sees the new epoch also sees the quarantine.
//! - `counter:INSTANCE` is raised by an instance's polls. The epoch survives a rollback, but the
//!   counter goes down.
//!
//! No script covers two of them, because Redis cannot run one while their partition moves to
//! another node.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use oncegate_core::idempotency::record::codec;
use redis::{Cmd, Value, cmd, pipe};
use tokio::time::{Instant, timeout_at};

use super::{Monitor, PartitionState, loss::LossCause};
use crate::{
    runtime::boot_time::BootTime,
    store::{
        StoreError,
        backend::redis::{
            info::info_number,
            partition::Partition,
            router::{Primary, Route},
            scripts,
        },
        checks::suspension::SuspendReason,
    },
};

pub(super) type Epoch = [u8; 16];

const MAX_EPOCHS: usize = 8;
/// How often to read the keys, which other instances may be writing at the same time.
const MAX_READS: usize = 4;
const COUNTER_TTL: Duration = Duration::from_secs(3600);
/// How long after its last write a missing counter indicates a rollback. Shorter than its TTL.
const COUNTER_VALIDITY: Duration = Duration::from_secs(3000);
/// How long to delay claims on an empty store, which may be new or may have lost its data. Only
/// instances that used it earlier can detect a loss, and they need up to two seconds to reconnect
/// and one more to poll.
const EMPTY_STORE_GRACE: Duration = Duration::from_secs(4);
/// A first contact later than this after startup suggests an outage, in which the store may have
/// lost data.
const LATE_CONNECT_THRESHOLD: Duration = Duration::from_secs(1);
/// The smallest `connected_clients` that suggests a second instance. This one opens up to three
/// connections, not counting those for workers and for the discovery of shards.
const SHARED_CLIENT_COUNT: u64 = 4;

/// A counter value that the required replicas acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Counter {
    epoch: Epoch,
    count: u64,
    written_at: BootTime,
}

/// A partition's keys, after any loss has been reported.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    epoch: Epoch,
    count: Option<u64>,
    /// Whether the counter is lower than this instance left it.
    pub(super) is_rolled_back: bool,
}

/// Returns whether `reply`, the value of an `epoch` key, starts with `epoch`.
pub(super) fn is_current(reply: &Value, epoch: Epoch) -> bool {
    matches!(reply, Value::BulkString(epochs) if epochs.starts_with(&epoch))
}

fn lists(epochs: &[u8], epoch: Epoch) -> bool {
    epochs.as_chunks().0.contains(&epoch)
}

/// Returns the loss that no instance has reported yet, given the stored epochs and the one that
/// this instance knows.
fn unreported_loss(
    stored: Option<&[u8]>,
    known: Option<Epoch>,
    has_quarantine: bool,
) -> Option<LossCause> {
    match (stored, known) {
        (None, _) => Some(LossCause::EpochMissing),
        (Some(_), None) => None,
        (Some(epochs), Some(known)) if lists(epochs, known) => None,
        // Many instances reported the same loss, which pushed the known epoch out, or a new
        // instance reported it.
        (Some([_, ..]), Some(_)) if has_quarantine => None,
        // An instance that could not detect the loss has set up the store again.
        (Some(_), Some(_)) => Some(LossCause::EpochReplaced),
    }
}

impl PartitionState {
    /// Returns the reading of a partition whose epoch is unchanged, if its stored `count` is
    /// unchanged too.
    pub(super) fn unchanged_reading(&self, count: Option<u64>) -> Option<Reading> {
        let counter = self
            .counter
            .filter(|counter| (Some(counter.epoch), Some(counter.count)) == (self.epoch, count))?;
        Some(Reading {
            epoch: counter.epoch,
            count,
            is_rolled_back: false,
        })
    }
}

impl Monitor {
    /// Creates the `epoch` keys if the store is new, and returns how long claims must then wait.
    ///
    /// A store is new if no partition has an epoch, so all primaries must reply. The keys are all
    /// created empty before any gets an epoch. Another instance therefore cannot mistake a key that
    /// is not created yet for a loss.
    pub(super) async fn initialize(&self) -> Result<Duration, StoreError> {
        let (router, partitions) = (&*self.router, &self.router.partitions);
        let reads = join_all(partitions.iter().map(|Partition { epoch_key, .. }| {
            router
                .route(epoch_key)
                .command::<Option<Vec<u8>>>(Cmd::get(epoch_key))
        }));
        let stored = reads.await;
        if stored
            .iter()
            .any(|epochs| matches!(epochs, Ok(Some(epochs)) if !epochs.is_empty()))
        {
            return Ok(Duration::ZERO);
        }
        stored.into_iter().try_for_each(|epochs| epochs.map(drop))?;
        let mut may_have_peers = self.opened_at.elapsed() > LATE_CONNECT_THRESHOLD;
        for Primary { node, .. } in router.primaries() {
            let mut replies = router
                .server(&node)
                .send(pipe().add_command(cmd("INFO")))
                .await?;
            let threshold = SHARED_CLIENT_COUNT
                + u64::from(router.is_sharded())
                + replies.conns.worker_connections();
            may_have_peers |= info_number(&replies.take_last::<String>()?, "connected_clients")
                >= Some(threshold);
        }
        let creations = try_join_all(partitions.iter().map(|Partition { epoch_key, .. }| {
            scripts::allow_oom(router.route(epoch_key), "SET", epoch_key, ("", "NX"))
        }));
        creations.await?;
        Ok(if may_have_peers {
            EMPTY_STORE_GRACE
        } else {
            Duration::ZERO
        })
    }

    /// Reads the partition's keys on `connection`. Stores a loss that they reveal or that this
    /// instance has detected, and adopts one that another instance has stored.
    pub(super) async fn check_epoch(
        &self,
        partition: &Partition,
        connection: u64,
    ) -> Result<Reading, StoreError> {
        let quarantine_key = partition.key("quarantine");
        let mut commands = pipe();
        // The counter is read first, so that a flush in between is not taken for a rollback.
        commands
            .get(self.counter_key(partition))
            .get(&partition.epoch_key)
            .get(&quarantine_key)
            .pttl(&quarantine_key);
        for _ in 0..MAX_READS {
            // Copied before the read, because a poll of the partition's previous node may still
            // change it.
            let known = *self.state(partition);
            let (count, stored, cause, left_ms): (
                Option<u64>,
                Option<Vec<u8>>,
                Option<String>,
                i64,
            ) = self.route(partition, connection).query(&commands).await?;
            let quarantine = cause.zip(u64::try_from(left_ms).ok().map(Duration::from_millis));
            let loss = unreported_loss(stored.as_deref(), known.epoch, quarantine.is_some())
                .or(known.unreported_loss);
            let (None, Some(&epoch)) = (
                loss,
                stored.as_ref().and_then(|epochs| epochs.first_chunk()),
            ) else {
                self.start_epoch(partition, connection, stored.as_deref(), known.epoch, loss)
                    .await?;
                continue;
            };
            if known.epoch != Some(epoch) {
                // Stop tracking the earlier claims, so that the same loss is not reported again.
                self.recent_claims()
                    .remove(|id| Partition::number_of(id) == partition.number);
            }
            let mut state = self.state(partition);
            if let Some((cause, left)) = quarantine {
                state.extend_quarantine(cause.parse().unwrap_or(LossCause::EpochReplaced), left);
            }
            state.epoch = Some(epoch);
            // A counter that may have expired or been evicted proves nothing.
            let is_rolled_back = known.counter.is_some_and(|counter| {
                counter.epoch == epoch
                    && count < Some(counter.count)
                    && counter.written_at.elapsed() < COUNTER_VALIDITY
            });
            return Ok(Reading {
                epoch,
                count,
                is_rolled_back: is_rolled_back && !self.router.settings.allow_eviction,
            });
        }
        Err(StoreError::Suspended(SuspendReason::DataUnverified))
    }

    /// Puts a new epoch before the `stored` ones, unless they have changed. With a `loss`, first
    /// stores a quarantine.
    async fn start_epoch(
        &self,
        partition: &Partition,
        connection: u64,
        stored: Option<&[u8]>,
        known: Option<Epoch>,
        loss: Option<LossCause>,
    ) -> Result<(), StoreError> {
        if let Some(cause) = loss {
            self.report_loss(&[partition], cause);
            let arguments = (
                <&str>::from(cause),
                "PX",
                codec::millis(self.router.settings.quarantine),
            );
            scripts::allow_oom(
                self.route(partition, connection),
                "SET",
                &partition.key("quarantine"),
                arguments,
            )
            .await?;
        }
        let mut epochs = vec![0; size_of::<Epoch>()];
        getrandom::fill(&mut epochs).map_err(|error| StoreError::Refused(error.to_string()))?;
        // Listing the lost epoch tells the other instances that its loss has been reported.
        epochs.extend(
            known
                .filter(|known| !lists(stored.unwrap_or_default(), *known))
                .iter()
                .flatten(),
        );
        epochs.extend(stored.unwrap_or_default());
        epochs.truncate(MAX_EPOCHS * size_of::<Epoch>());
        let swap = scripts::swap(
            self.route(partition, connection),
            &partition.epoch_key,
            stored,
            &epochs,
            None,
        );
        let after: Option<Vec<u8>> = swap.await?.take_last()?;
        // If another instance was faster, its epoch will do, unless it knew of no loss.
        let mut state = self.state(partition);
        if state.unreported_loss == loss
            && known.is_none_or(|known| lists(&after.unwrap_or_default(), known))
        {
            state.unreported_loss = None;
        }
        Ok(())
    }

    /// Raises the counter of a `reading`. The swap keeps a delayed write from lowering it.
    pub(super) async fn raise_counter(
        &self,
        partition: &Partition,
        reading: Reading,
    ) -> Result<(), StoreError> {
        let count = reading.count.unwrap_or_default().saturating_add(1);
        let (key, old, new) = (
            self.counter_key(partition),
            reading.count.map(|old| old.to_string()),
            count.to_string(),
        );
        let (route, expected) = (self.router.route(&key), old.as_deref().map(str::as_bytes));
        let mut replies =
            scripts::swap(route, &key, expected, new.as_bytes(), Some(COUNTER_TTL)).await?;
        // A failover can lose an unreplicated value without losing any claims, so rely only on a
        // replicated one.
        let deadline = Instant::now() + self.router.settings.timeout * 3 / 4;
        if replies.take_last::<Option<u64>>()? == Some(count)
            && replies.conns.replica_error().is_none()
            && let Ok(Ok(())) = timeout_at(deadline, replies.conns.wait_for_replicas()).await
        {
            self.state(partition).counter = Some(Counter {
                epoch: reading.epoch,
                count,
                written_at: BootTime::now(),
            });
        }
        Ok(())
    }

    pub(super) fn counter_key(&self, partition: &Partition) -> String {
        partition.key(&format!("counter:{:016x}", self.instance_id))
    }

    /// Returns a route that fails if the partition is no longer served through `connection`.
    pub(super) fn route<'a>(&'a self, partition: &'a Partition, connection: u64) -> Route<'a> {
        Route {
            connection: Some(connection),
            ..self.router.route(&partition.prefix)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{LossCause::*, *};

    #[test]
    fn loss_is_reported_unless_another_instance_has_done_so() {
        let (old, new) = ([1; 16], [2; 16]);
        let both = [new, old].concat();
        for (stored, known, has_quarantine, expected) in [
            (None, None, false, Some(EpochMissing)),
            (None, Some(old), true, Some(EpochMissing)),
            (Some(&[][..]), None, false, None),
            (Some(&[]), Some(old), true, Some(EpochReplaced)),
            (Some(&old), Some(old), false, None),
            (Some(&both), Some(old), false, None),
            (Some(&new), Some(old), false, Some(EpochReplaced)),
            (Some(&new), Some(old), true, None),
        ] {
            assert_eq!(
                unreported_loss(stored, known, has_quarantine),
                expected,
                "{stored:?}, {known:?}"
            );
        }
    }
}
