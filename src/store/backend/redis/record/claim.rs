//! Writes a new claim with `SET NX`, and reads the record that prevents it, if there is one.
//!
//! The caller sends the pipeline itself, because it appends commands of its own:
//!
//! 1. [`RecordKey::claim_commands`] starts the pipeline.
//! 2. [`ClaimReplies::split_from`] separates the claim's replies from the others.
//! 3. [`RecordKey::claim_result`] interprets them.
//!
//! Futures on rare paths are boxed, so that they do not enlarge the future of every request.

use oncegate_core::idempotency::record::codec;
use redis::{Cmd, Pipeline, Value};

use super::{RecordKey, to_row};
use crate::store::{
    StoreError,
    backend::{HEAD_LEN, NewRow, Written, redis::conn::errors},
};

/// The capacity of a claim's pipeline. It has room for the commands that the caller appends to
/// update the index and to read the partition's epoch.
const MAX_CLAIM_COMMANDS: usize = 6;

/// The replies to [`RecordKey::claim_commands`].
pub(crate) struct ClaimReplies<'a> {
    /// `OK` if `SET NX` wrote the claim, and nil if the key existed.
    set: &'a Value,
    /// The head of the record that existed after the `SET`.
    head: &'a mut Value,
    pttl: &'a Value,
}

impl<'a> ClaimReplies<'a> {
    /// Splits the replies to a pipeline that starts with the commands of a claim. Also returns the
    /// replies to the commands that follow those.
    pub(crate) fn split_from(values: &'a mut [Value]) -> Result<(Self, &'a [Value]), StoreError> {
        let [set, head, pttl, later @ ..] = values else {
            return Err(errors::unexpected_reply());
        };
        Ok((Self { set, head, pttl }, later))
    }
}

impl RecordKey<'_> {
    /// Returns a pipeline that writes the claim if no record exists, and reads the head and TTL of
    /// whichever record then exists. The caller appends its own commands, and sends it.
    pub(crate) fn claim_commands(&self, NewRow { record, bytes }: &NewRow<'_>) -> Pipeline {
        let mut set = self.command("SET", bytes.len());
        set.arg(&bytes[..])
            .arg("NX")
            .arg("PX")
            .arg(codec::millis(record.retention));

        let no_value_len = 0;
        let mut get_head = self.command("GETRANGE", no_value_len);
        get_head.arg(0).arg(HEAD_LEN - 1);

        let mut commands = Pipeline::with_capacity(MAX_CLAIM_COMMANDS);
        commands
            .add_command(set)
            .add_command(get_head)
            .add_command(self.command("PTTL", no_value_len));
        commands
    }

    /// Starts a command on this key, with room for a value of `value_len` bytes and for the options
    /// of a claim's `SET`, so that building it does not reallocate.
    fn command(&self, name: &str, value_len: usize) -> Cmd {
        const MAX_ARGUMENTS: usize = 6;
        const MAX_NAME_AND_OPTIONS_LEN: usize = 32;

        let max_len = self.name.len() + value_len + MAX_NAME_AND_OPTIONS_LEN;
        let mut command = Cmd::with_capacity(MAX_ARGUMENTS, max_len);
        command.arg(name).arg(&self.name);
        command
    }

    /// Returns the result of a claim. If `replies` do not describe the existing record completely,
    /// this takes another round trip.
    pub(crate) async fn claim_result(
        &self,
        replies: ClaimReplies<'_>,
    ) -> Result<Written, StoreError> {
        let existing = match (replies.set, replies.head, replies.pttl) {
            (Value::Okay, ..) => return Ok(Written::Created),
            // The key existed, and the pipeline has read the head of its record.
            (Value::Nil, Value::BulkString(head), Value::Int(pttl)) if !head.is_empty() => {
                // If `GETRANGE` returned as much as was asked for, the record may be longer.
                let length = match head.len() {
                    HEAD_LEN => Box::pin(self.route().command(Cmd::strlen(&self.name))).await,
                    whole => Ok(whole),
                };
                let head = std::mem::take(head);
                length.map(|length| Some(to_row(&self.id, head, *pttl, length)))
            }
            // The key existed, but it was deleted after the `SET`, or its value is empty or could
            // not be read. A separate read tells which.
            (Value::Nil, ..) => Box::pin(self.read(self.route(), HEAD_LEN)).await,
            _ => Err(errors::unexpected_reply()),
        };

        existing
            .map(Written::Conflict)
            // With `store_down = "bypass"`, `Unreachable` would let the request execute although it
            // has a record. This turns such errors into `Indeterminate`.
            .map_err(StoreError::for_existing_record)
    }
}
