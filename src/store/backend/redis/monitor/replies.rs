//! Parses the monitor's replies into the types of [`oncegate_core::data_loss`].

use std::time::Duration;

use oncegate_core::data_loss::{
    cause::LossCause,
    epoch::{Epoch, EpochList, EpochReply, LossKeys},
    quarantine::StoredQuarantine,
    server::{EvictionCount, ServerInfo},
};
use redis::Value;

use crate::store::{
    StoreError,
    backend::redis::{
        conn::errors,
        info::{info_field, info_number},
    },
};

/// The replies to the first round trip of a poll.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PollReply {
    pub(super) info: String,
    /// This instance's counter, or `None` if it is missing or could not be read.
    pub(super) count: Option<u64>,
    /// The epoch of each of the primary's partitions.
    pub(super) epochs: Vec<EpochReply>,
}

impl PollReply {
    /// Parses the replies to `INFO` and to the reads of the counter and the epochs. The reads are
    /// either one `MGET` or a `GET` each.
    pub(super) fn parse(values: Vec<Value>, partition_count: usize) -> Result<Self, StoreError> {
        let mut values = values.into_iter();
        let info = errors::convert(values.next().unwrap_or(Value::Nil))?;

        let reads = match values.as_slice() {
            [Value::Array(mget)] => mget.as_slice(),
            gets => gets,
        };
        let mut reads = reads.iter();
        let count = reads
            .next()
            .and_then(|value| errors::convert(value.clone()).ok());

        // A failed `MGET` is a single error in place of all values, so the epochs are padded with
        // `Missing`. The poll then reads each partition's keys, and that read reports the error.
        let mut epochs: Vec<_> = reads.map(parse_epoch).collect();
        epochs.resize(partition_count, EpochReply::Missing);

        Ok(Self {
            info,
            count,
            epochs,
        })
    }
}

/// The replies to a read of all the monitor's keys in one partition.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PartitionReply {
    /// This instance's counter, or `None` if it is missing.
    pub(super) count: Option<u64>,
    pub(super) keys: LossKeys,
}

impl PartitionReply {
    /// Parses an array with the values of `counter`, `epoch` and `quarantine`, and the `PTTL` of
    /// `quarantine`.
    pub(super) fn parse(values: Value) -> Result<Self, StoreError> {
        let (count, epochs, cause_name, pttl): (_, Option<Vec<u8>>, Option<String>, i64) =
            errors::convert(values)?;

        // `PTTL` is negative if the key has just expired, or has no TTL.
        let quarantine = match (cause_name, u64::try_from(pttl)) {
            (Some(name), Ok(remaining_ms)) => Some(StoredQuarantine {
                cause: LossCause::from_stored_name(&name),
                remaining: Duration::from_millis(remaining_ms),
            }),
            (None, _) | (_, Err(_)) => None,
        };

        let keys = LossKeys {
            epochs: epochs.map(EpochList),
            quarantine,
        };
        Ok(Self { count, keys })
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "every other kind of reply is unreadable"
)]
pub(super) fn parse_epoch(reply: &Value) -> EpochReply {
    match reply {
        Value::BulkString(epochs) => match epochs.first_chunk() {
            Some(current) => EpochReply::Current(Epoch(*current)),
            // The value is too short for an epoch, as in a new store.
            None => EpochReply::Blank,
        },
        Value::Nil => EpochReply::Missing,
        // The primary is moving the partition to another node, and does not have the key.
        Value::ServerError(error) if error.code() == "ASK" => EpochReply::Redirected,
        _ => EpochReply::Unreadable,
    }
}

/// Parses the output of `INFO`. A field that is not a number counts as omitted.
pub(super) fn parse_server_info(info: &str) -> ServerInfo {
    let run_id = info_field(info, "run_id").unwrap_or_default().to_owned();
    ServerInfo {
        clock: info_number(info, "server_time_usec").map(Duration::from_micros),
        evictions: info_number(info, "evicted_keys").map(|keys| EvictionCount { run_id, keys }),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const EPOCH: Epoch = Epoch([1; 16]);
    /// The `PTTL` of a key that never expires.
    const PTTL_NO_EXPIRY: i64 = -1;
    /// The `PTTL` of a key that does not exist.
    const PTTL_MISSING: i64 = -2;

    fn text(text: &str) -> Value {
        Value::BulkString(text.into())
    }

    fn error(message: &str) -> Value {
        redis::parse_redis_value(format!("-{message}\r\n").as_bytes()).unwrap()
    }

    fn epoch() -> Value {
        Value::BulkString(EPOCH.0.to_vec())
    }

    #[test]
    fn epoch_replies_are_classified() {
        let two_epochs = Value::BulkString([EPOCH.0, [2; 16]].concat());

        for (reply, expected) in [
            (epoch(), EpochReply::Current(EPOCH)),
            (two_epochs, EpochReply::Current(EPOCH)),
            (text(""), EpochReply::Blank),
            // This value is one byte shorter than an epoch.
            (Value::BulkString(vec![1; 15]), EpochReply::Blank),
            (Value::Nil, EpochReply::Missing),
            (error("ASK 128 10.0.0.2:7000"), EpochReply::Redirected),
            (error("MOVED 128 10.0.0.2:7000"), EpochReply::Unreadable),
            (error("WRONGTYPE not a string"), EpochReply::Unreadable),
            (Value::Okay, EpochReply::Unreadable),
            (Value::Int(1), EpochReply::Unreadable),
        ] {
            assert_eq!(parse_epoch(&reply), expected, "{reply:?}");
        }
    }

    #[test]
    fn mget_and_single_reads_are_parsed_alike() {
        // The reads are the counter and the epochs of two partitions.
        let reads = vec![text("5"), epoch(), Value::Nil];
        let with_mget = vec![text("info"), Value::Array(reads.clone())];
        let with_gets = [vec![text("info")], reads].concat();
        let expected = PollReply {
            info: "info".to_owned(),
            count: Some(5),
            epochs: vec![EpochReply::Current(EPOCH), EpochReply::Missing],
        };

        assert_eq!(PollReply::parse(with_mget, 2).unwrap(), expected);
        assert_eq!(PollReply::parse(with_gets, 2).unwrap(), expected);
    }

    #[test]
    fn failed_mget_yields_no_count_and_no_epoch() {
        for mget in [error("NOPERM denied"), Value::Array(Vec::new()), Value::Nil] {
            let reply = PollReply::parse(vec![text("info"), mget], 2).unwrap();

            assert_eq!(reply.count, None);
            assert_eq!(reply.epochs, [EpochReply::Missing; 2]);
        }
    }

    #[test]
    fn unreadable_counter_does_not_hide_the_epochs() {
        for counter in [Value::Nil, text("five"), error("WRONGTYPE not a string")] {
            let reply = PollReply::parse(vec![text("info"), counter, epoch()], 1).unwrap();

            assert_eq!(reply.count, None);
            assert_eq!(reply.epochs, [EpochReply::Current(EPOCH)]);
        }
    }

    #[test]
    fn poll_without_info_is_indeterminate() {
        for values in [vec![], vec![Value::Nil, text("5"), epoch()]] {
            let parsed = PollReply::parse(values, 1);

            assert_matches!(parsed, Err(StoreError::Indeterminate(_)));
        }
    }

    #[test]
    fn partition_keys_are_parsed() {
        // The values are the counter, the epochs, the quarantine's cause and its `PTTL`.
        let values = vec![text("5"), epoch(), text("evicted"), Value::Int(1500)];

        let reply = PartitionReply::parse(Value::Array(values)).unwrap();

        let quarantine = StoredQuarantine {
            cause: LossCause::Evicted,
            remaining: Duration::from_millis(1500),
        };
        assert_eq!(reply.count, Some(5));
        assert_eq!(reply.keys.epochs, Some(EpochList(EPOCH.0.to_vec())));
        assert_eq!(reply.keys.quarantine, Some(quarantine));
    }

    #[test]
    fn empty_epoch_key_differs_from_a_missing_one() {
        for (epochs, expected) in [(text(""), Some(EpochList::default())), (Value::Nil, None)] {
            let values = vec![Value::Nil, epochs, Value::Nil, Value::Int(PTTL_MISSING)];

            let reply = PartitionReply::parse(Value::Array(values)).unwrap();

            assert_eq!(reply.count, None);
            assert_eq!(reply.keys.epochs, expected);
        }
    }

    #[test]
    fn quarantine_needs_a_value_and_a_ttl() {
        for (cause, pttl, is_quarantined) in [
            (text("evicted"), 0, true),
            (text("unknown_cause"), 1, true),
            (text("evicted"), PTTL_NO_EXPIRY, false),
            (text("evicted"), PTTL_MISSING, false),
            (Value::Nil, 1, false),
        ] {
            let values = vec![Value::Nil, epoch(), cause, Value::Int(pttl)];

            let reply = PartitionReply::parse(Value::Array(values)).unwrap();

            assert_eq!(reply.keys.quarantine.is_some(), is_quarantined, "{pttl}");
        }
    }

    #[test]
    fn malformed_partition_keys_are_indeterminate() {
        for values in [
            // The counter is not a number.
            vec![text("five"), epoch(), Value::Nil, Value::Int(PTTL_MISSING)],
            // The `PTTL` is not a number.
            vec![Value::Nil, epoch(), Value::Nil, Value::Nil],
            // The `PTTL` is absent.
            vec![Value::Nil, epoch(), Value::Nil],
        ] {
            let parsed = PartitionReply::parse(Value::Array(values));

            assert_matches!(parsed, Err(StoreError::Indeterminate(_)));
        }
    }

    #[test]
    fn server_info_is_parsed() {
        let info = parse_server_info("run_id:a\r\nserver_time_usec:1500000\r\nevicted_keys:5\r\n");

        let evictions = EvictionCount {
            run_id: "a".to_owned(),
            keys: 5,
        };
        assert_eq!(info.clock, Some(Duration::from_millis(1500)));
        assert_eq!(info.evictions, Some(evictions));
    }

    #[test]
    fn evictions_are_counted_without_a_run_id() {
        let evictions = parse_server_info("evicted_keys:5").evictions.unwrap();

        assert_eq!(evictions.run_id, "");
        assert_eq!(evictions.keys, 5);
    }

    #[test]
    fn malformed_info_fields_count_as_omitted() {
        for info in [
            "",
            "run_id:a\r\nserver_time_usec:soon\r\nevicted_keys:-1\r\n",
        ] {
            assert_eq!(parse_server_info(info), ServerInfo::default(), "{info}");
        }
    }
}
