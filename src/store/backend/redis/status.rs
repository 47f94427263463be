//! Keeps each status in the key `NAMESPACE:{status}:ID`, and their IDs in the sorted set
//! `NAMESPACE:{status}:all`. No partition has that slot.

use std::time::Duration;

use oncegate_core::idempotency::record::codec;
use redis::{Cmd, cmd, from_redis_value_ref, pipe};

use super::{
    info::info_number,
    router::{CommandPurpose, CommandSender, Router},
    scripts::allow_oom,
};
use crate::{
    store::{
        StoreError,
        backend::status::{
            InstanceId, MAX_STATUS_LEN, READ_LIMIT, STATUS_LIFETIME, StatusRead, StoredStatus,
        },
    },
    telemetry::timestamp,
};

const INDEX: &str = "all";

/// How many statuses are read at once. They share a connection with claims.
const BATCH_SIZE: usize = 50;

/// The reply to `PTTL` for a key that does not exist.
const ABSENT: i64 = -2;

impl Router {
    pub(super) async fn write_status(
        &self,
        id: &InstanceId,
        status: &[u8],
    ) -> Result<(), StoreError> {
        let id = hex::encode(id);
        let (index, key) = (self.status_key(INDEX), self.status_key(&id));
        let sender = self.status_sender(&index);

        let expiry = ("PX", codec::millis(STATUS_LIFETIME));
        allow_oom(sender, "SET", &key, (status, expiry)).await?;

        // The score moves the IDs of dead instances to the front. The user may not run `TIME`.
        let info: String = sender.command(cmd("INFO").arg("server").clone()).await?;
        let now = info_number(&info, "server_time_usec");
        let now = now.map_or(timestamp::now().0, |micros| micros / 1000);
        allow_oom(sender, "ZADD", &index, (now, &id)).await?;

        // A start adds one ID, so removing at most one with each write keeps the set small.
        let sender = sender.renewed();
        let oldest: Vec<Vec<u8>> = sender.command(Cmd::zrange(&index, 0, 0)).await?;
        for id in oldest {
            let key = self.status_key(&String::from_utf8_lossy(&id));
            let ttl: i64 = sender.command(Cmd::pttl(key)).await?;
            if ttl == ABSENT {
                sender.command::<()>(Cmd::zrem(&index, &id)).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn remove_status(&self, id: &InstanceId) -> Result<(), StoreError> {
        let id = hex::encode(id);
        let (index, key) = (self.status_key(INDEX), self.status_key(&id));

        let sender = self.status_sender(&index);
        sender.query(pipe().del(&key).zrem(&index, &id)).await
    }

    pub(super) async fn read_statuses(&self) -> StatusRead {
        let index = self.status_key(INDEX);
        let sender = self.status_sender(&index);

        let mut newest = cmd("ZRANGE");
        newest.arg(&index).arg(0).arg(READ_LIMIT - 1).arg("REV");
        let ids: Vec<Vec<u8>> = match sender.command(newest).await {
            // That error's own message would blame a record.
            Err(StoreError::Corrupt(_)) => {
                let text = format!("the Redis key {index} is not a sorted set; delete it");
                return Err(StoreError::Refused(text.as_str().into()));
            }
            reply => reply?,
        };

        let mut statuses = Vec::new();
        for batch in ids.chunks(BATCH_SIZE) {
            let mut reads = pipe();
            for id in batch {
                let key = self.status_key(&String::from_utf8_lossy(id));
                reads.pttl(&key);
                reads.cmd("GETRANGE").arg(&key).arg(0).arg(MAX_STATUS_LEN);
            }

            // A key of another type fails only its own `GETRANGE`, and so is unreadable.
            let replies = sender.renewed().send(&reads).await?.values;
            for [ttl, value] in replies.as_chunks().0 {
                let bytes = from_redis_value_ref::<Vec<u8>>(value);
                if bytes.as_ref().is_ok_and(Vec::is_empty) {
                    continue;
                }

                let ttl = from_redis_value_ref::<i64>(ttl).ok();
                let ttl = ttl
                    .and_then(|millis| millis.try_into().ok())
                    .map(Duration::from_millis);
                statuses.push(StoredStatus {
                    bytes: bytes.unwrap_or_default().into(),
                    age: ttl.and_then(|ttl| STATUS_LIFETIME.checked_sub(ttl)),
                });
            }
        }
        Ok(statuses)
    }

    fn status_key(&self, name: &str) -> String {
        format!("{}:{{status}}:{name}", self.settings.namespace)
    }

    /// Returns a sender whose refusals do not delay claims.
    fn status_sender<'a>(&'a self, key: &'a str) -> CommandSender<'a> {
        CommandSender {
            purpose: CommandPurpose::Listing,
            ..self.sender(key)
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::store::backend::redis::{
        partition::{PARTITIONS, Partition},
        router::slots::slot,
    };

    /// The monitor counts the keys in a partition's slot while that slot moves.
    #[test]
    fn no_partition_shares_the_slot() {
        for number in 0..PARTITIONS {
            let partition = Partition::new("oncegate", number);

            assert_ne!(slot(&partition.epoch_key), slot("oncegate:{status}:all"));
        }
    }
}
