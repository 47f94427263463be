//! Raises this instance's [counter](oncegate_core::data_loss::counter), which reveals a rollback.

use oncegate_core::data_loss::counter::{COUNTER_TTL, CounterReading, WrittenCounter};
use tokio::time::{Instant, timeout_at};

use super::Monitor;
use crate::{
    runtime::boot_time::since_boot,
    store::{
        StoreError,
        backend::redis::{
            conn::NodeConnections,
            partition::Partition,
            scripts::{self, Expiry},
        },
    },
};

impl Monitor {
    /// Raises the counter in `partition`, and remembers the new value once the required replicas
    /// have it.
    ///
    /// The write applies only if Redis still has the value in `reading`. Otherwise a delayed write
    /// of 5 could arrive after a write of 6, and look like a rollback.
    pub(super) async fn raise_counter(
        &self,
        partition: &Partition,
        reading: CounterReading,
    ) -> Result<(), StoreError> {
        let count = reading.next_count();
        let old_text = reading.count.map(|old| old.to_string());
        let new_text = count.to_string();

        let key = self.counter_key(partition);
        let sender = self.router.sender(&key);
        let expected = old_text.as_deref().map(str::as_bytes);
        let expiry = Expiry::After(COUNTER_TTL);
        let swapped = scripts::swap(sender, &key, expected, new_text.as_bytes(), expiry).await?;

        // `stored` is the counter's value after the swap. If that is not `count`, the counter has
        // changed since the reading, and the swap did not apply. The next poll reads it again.
        if swapped.stored != Some(count) {
            return Ok(());
        }

        // A failover can lose an unreplicated value without losing any claim that was used, because
        // claims wait for the replicas. Only the loss of a replicated value proves a rollback, so
        // no other value is remembered.
        let is_replicated = self.try_wait_for_replicas(&swapped.conns).await;
        if is_replicated {
            self.state(partition).record_counter(WrittenCounter {
                epoch: reading.epoch,
                count,
                written_at: since_boot(),
            });
        }
        Ok(())
    }

    pub(super) fn counter_key(&self, partition: &Partition) -> String {
        partition.key(&format!("counter:{:016x}", self.instance_id))
    }

    /// Returns whether the required replicas have acknowledged all writes so far. It does not wait
    /// for replicas that are known to be missing.
    async fn try_wait_for_replicas(&self, conns: &NodeConnections) -> bool {
        if conns.replica_error().is_some() {
            return false;
        }

        // If a replica is missing, `WAIT` blocks for all of `store.timeout`. This gives up earlier,
        // which only means that this value of the counter is not remembered.
        let deadline = Instant::now() + self.router.settings.timeout * 3 / 4;
        let waited = timeout_at(deadline, conns.wait_for_replicas()).await;
        matches!(waited, Ok(Ok(())))
    }
}
