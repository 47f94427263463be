//! Forced release of records that cannot be decoded.
//!
//! Such a record has no usable token, so the deletion is conditional on its prefix and length. This avoids sending a
//! large value back to Redis.

use super::{
    record::{self, SwapOutcome},
    tombstone,
};
use crate::{
    idempotency::{RecordId, SwapResult, Write},
    store::{
        StoreError,
        redis::{RedisStore, topology::Preflight},
    },
};

impl RedisStore {
    /// Deletes the record only if it cannot be decoded.
    pub(crate) async fn release_unreadable(&self, id: &RecordId, write: &Write) -> Result<SwapResult, StoreError> {
        let redis_key = &self.redis_key(id);
        let read_prefix = |conns| async move {
            let prefix = record::read_prefix(&conns, redis_key).await?;
            Ok(prefix.map(|prefix| (prefix.clone(), record::decode_found(&conns, &self.encoder, id, prefix))))
        };
        let (seen, error) = match self.run_on_node(redis_key, Preflight::NotRequired, read_prefix).await {
            Ok(None) => return Ok(SwapResult::Conflict { current: None }),
            Ok(Some((prefix, found))) => {
                // The header can be valid while the response is corrupt.
                let read = match found {
                    Ok(found) => self.load_response(id, found).await,
                    Err(error) => Err(error),
                };
                match read {
                    Ok(stored @ Some(_)) => return Ok(SwapResult::Conflict { current: stored }),
                    Ok(None) => {
                        return Err(StoreError::Indeterminate("the record changed while it was being read".into()));
                    }
                    Err(error) => (Some(prefix), error),
                }
            }
            // A `Corrupt` error here means that the value is not a string.
            Err(error) => (None, error),
        };
        if !matches!((&error, write), (StoreError::Corrupt(_), Write::Delete)) {
            return Err(error);
        }
        let seen = seen.as_ref();
        let clear = |conns| async move {
            if self.monitor.recent_claims().release(id) {
                tombstone::add(&conns, &self.namespace, id, None).await;
            }
            let outcome = record::clear_unreadable(&conns, redis_key, seen).await?;
            if let SwapOutcome::Done = outcome {
                tombstone::add(&conns, &self.namespace, id, None).await;
            }
            Ok(outcome)
        };
        match self.run_on_node(redis_key, Preflight::NotRequired, clear).await? {
            SwapOutcome::Done | SwapOutcome::Recreated => Ok(SwapResult::Applied),
            SwapOutcome::Refused(_) => Ok(SwapResult::Conflict { current: None }),
        }
    }
}
