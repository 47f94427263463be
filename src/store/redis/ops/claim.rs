//! Claims a new key in one round trip.
//!
//! The pipeline sends `SET NX PX`, reads the start and TTL of any existing record, and reads the metadata key. If the
//! metadata shows data loss, the claim is released before it is used.
//! The TTL comes from the script that updates the index of unresolved records. No decision depends on its reply.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use redis::{Pipeline, RedisError, Value};

use super::{
    record::{self, FoundRecord, SwapOutcome},
    scripts::{EvalMode, MAX_INLINE_LEN},
};
use crate::{
    idempotency::{Expect, Record, RecordId, State, StoredRecord, Write, codec},
    store::{
        StoreError,
        redis::{
            RedisStore,
            conn::{
                errors::{self, to_store_error},
                node::NodeConnections,
            },
            is_held_by,
            monitor::ExpectedMetadata,
        },
        suspension::SuspendReason,
    },
    telemetry::timestamp,
};

/// Facts about a swap that remain known if a later step fails or times out.
#[derive(Debug, Default)]
pub(crate) struct SwapFlags {
    /// A claim found an existing record.
    pub(crate) record_exists: AtomicBool,
    /// The record may be unresolved and missing from the index.
    pub(crate) is_unindexed: AtomicBool,
}

impl RedisStore {
    /// Writes the claim if no record exists, and returns the existing record otherwise.
    pub(crate) async fn claim(
        &self,
        conns: &NodeConnections,
        (id, redis_key): (&RecordId, &str),
        write: &Write,
        record: &Record,
        SwapFlags { record_exists, is_unindexed }: &SwapFlags,
    ) -> Result<SwapOutcome, StoreError> {
        let expected = self.monitor.admit_claim(conns, redis_key).await?;
        let bytes = self.encoder.encode(id, record);
        let mut commands = Pipeline::with_capacity(6);
        commands.cmd("SET").arg(redis_key).arg(&bytes).arg("NX").arg("PX").arg(codec::millis(record.retention));
        commands.cmd("GETRANGE").arg(redis_key).arg(0).arg(MAX_INLINE_LEN - 1);
        let shard = self.index.shard_of(conns);
        match &shard {
            Some(shard) => commands.add_command(shard.claim_command(conns, redis_key)),
            None => commands.cmd("PTTL").arg(redis_key),
        };
        if let Some(expected) = &expected {
            expected.add_reads(&mut commands);
        }
        let mut connection = conns.connection(bytes.len() > MAX_INLINE_LEN).with_routed_commands(2);
        let replies: Replies = commands.ignore_errors().query_async(&mut connection).await.map_err(to_store_error)?;
        if let [Ok(_), _, indexed, ..] = &replies[..] {
            is_unindexed.store(shard.is_none_or(|shard| shard.check_claim_reply(conns, indexed)), Relaxed);
        }
        if let ([Ok(Value::Okay), _, _, metadata @ ..], Some(expected)) = (&replies[..], &expected)
            && expected.is_unchanged(metadata)
        {
            return Ok(SwapOutcome::Done);
        }
        Box::pin(self.interpret_claim_replies(conns, (id, write), record, record_exists, replies, expected)).await
    }

    /// Handles a claim that found a record, was rejected, or needs further data loss checks.
    async fn interpret_claim_replies(
        &self,
        conns: &NodeConnections,
        (id, write): (&RecordId, &Write),
        record: &Record,
        record_exists: &AtomicBool,
        replies: Replies,
        expected: Option<ExpectedMetadata>,
    ) -> Result<SwapOutcome, StoreError> {
        let mut replies = replies.into_iter();
        let (set, existing, ttl) = (replies.next(), replies.next(), replies.next());
        let unexpected_reply = || StoreError::Indeterminate("unexpected Redis reply to claim pipeline".into());
        let outcome = match set {
            Some(Ok(Value::Okay)) => SwapOutcome::Done,
            Some(Ok(Value::Nil)) => {
                record_exists.store(true, Relaxed);
                let outcome = match existing {
                    Some(Ok(Value::BulkString(prefix))) => {
                        self.read_existing(conns, id, write, prefix, parse_ttl(ttl)).await?
                    }
                    Some(Err(error)) => return Err(to_store_error(error)),
                    Some(Ok(_)) | None => return Err(unexpected_reply()),
                };
                // If the token is ours, an earlier attempt succeeded but its reply was lost. It still needs the
                // metadata checks below.
                if !is_held_by(&outcome, record.token) {
                    return Ok(outcome);
                }
                outcome
            }
            Some(Err(error)) => return self.handle_rejected_claim(conns, id, to_store_error(error)).await,
            Some(Ok(_)) | None => return Err(unexpected_reply()),
        };
        let Some(expected) = expected else { return Ok(outcome) };
        match self.monitor.verify_claim(conns, &self.redis_key(id), &expected, replies.as_slice()).await {
            Ok(()) => Ok(outcome),
            Err(StoreError::Suspended(reason)) => self.release_unused_claim(conns, id, write, reason).await,
            Err(error) => Err(errors::for_existing_record(error)),
        }
    }

    /// Decodes the record that blocked a claim, given its prefix and TTL.
    ///
    /// The pipeline is not atomic, so `ttl` may belong to a later write. If the decision depends on the age, the record
    /// is read again atomically.
    async fn read_existing(
        &self,
        conns: &NodeConnections,
        id: &RecordId,
        write: &Write,
        prefix: Vec<u8>,
        ttl: Option<Duration>,
    ) -> Result<SwapOutcome, StoreError> {
        let read =
            || async { record::read(conns, &self.encoder, id, &self.redis_key(id)).await.map(SwapOutcome::Refused) };
        // The key was deleted after the `SET`, or holds an empty string.
        if prefix.is_empty() {
            return read().await;
        }
        let is_complete = prefix.len() < MAX_INLINE_LEN;
        let (record, partial) = record::decode(conns, &self.encoder, id, prefix.into(), is_complete)?;
        match record.state {
            // A completed record is final, so its age is only logged.
            State::Completed(_)
                if partial.as_ref().is_none_or(|partial| partial.is_complete) || !write.needs_response(&record) =>
            {
                let idle = ttl.map_or(Duration::ZERO, |ttl| record.retention.saturating_sub(ttl));
                return Ok(SwapOutcome::Refused(Some(FoundRecord { stored: StoredRecord { record, idle }, partial })));
            }
            State::Completed(_) | State::Claimed | State::Unknown { .. } => {}
        }
        let found = read().await?;
        // If the record has disappeared, rule out normal expiry. `ttl` is not reliable, so estimate it from the
        // claim's wall-clock timestamp.
        if found.existing().is_none() && record.has_recorded_outcome() && is_far_from_expiry(&record) {
            return Err(StoreError::Disappeared);
        }
        Ok(found)
    }

    /// Releases a claim that was written after data loss.
    async fn release_unused_claim(
        &self,
        conns: &NodeConnections,
        id: &RecordId,
        write: &Write,
        reason: SuspendReason,
    ) -> Result<SwapOutcome, StoreError> {
        let Some(record) = write.record() else { return Err(StoreError::Suspended(reason)) };
        let holder = Expect::HeldBy(record.token);
        match record::swap(conns, &self.encoder, id, &self.redis_key(id), holder, &Write::Delete, EvalMode::ByHash)
            .await
        {
            Ok(_) => Err(StoreError::Suspended(reason)),
            Err(_) => Err(StoreError::Indeterminate(format!("failed to release an unused claim ({reason})").into())),
        }
    }

    /// Falls back to a read when Redis rejects writes (out of memory, read-only, disk error), so that replays still
    /// work.
    pub(crate) async fn handle_rejected_claim(
        &self,
        conns: &NodeConnections,
        id: &RecordId,
        error: StoreError,
    ) -> Result<SwapOutcome, StoreError> {
        if let StoreError::Refused(_) = &error {
            match record::read(conns, &self.encoder, id, &self.redis_key(id)).await {
                Ok(found @ Some(_)) => return Ok(SwapOutcome::Refused(found)),
                // There is no record, or Redis also rejects reads. Report the original error.
                Ok(None) | Err(StoreError::Refused(_)) => {}
                Err(read_error @ (StoreError::Corrupt(_) | StoreError::MemoryLimit | StoreError::Disappeared)) => {
                    return Err(read_error);
                }
                // A record may exist, so the request must not be forwarded under `store_down = "bypass"`.
                Err(
                    read_error @ (StoreError::NotSent(_)
                    | StoreError::Suspended(_)
                    | StoreError::Frozen(_)
                    | StoreError::Busy
                    | StoreError::Indeterminate(_)),
                ) => return Err(StoreError::Indeterminate(read_error.into())),
            }
        }
        if matches!(&error, StoreError::Refused(text) if errors::is_out_of_memory(text)) {
            return Err(self.monitor.report_full(conns));
        }
        Err(error)
    }
}

/// One reply per command of the claim pipeline.
type Replies = Vec<Result<Value, RedisError>>;

/// Converts the reply of `PTTL` or the index script. Returns `None` if it failed, or the key is missing or has no TTL.
fn parse_ttl(reply: Option<Result<Value, RedisError>>) -> Option<Duration> {
    let reply = reply?.ok()?;
    let reply = if let Value::Array(items) = reply { items.into_iter().next()? } else { reply };
    let Value::Int(millis) = reply else { return None };
    u64::try_from(millis).ok().map(Duration::from_millis)
}

/// Returns whether more than a minute of retention remains, counted from the start of the claim.
fn is_far_from_expiry(record: &Record) -> bool {
    timestamp::now().since(record.started_at) + Duration::from_secs(60) < record.retention
}
