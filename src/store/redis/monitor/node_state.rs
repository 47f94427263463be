//! The state machine that decides whether one primary may have lost data. It performs no I/O and reads no clock.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::data_loss::LossCause;
use crate::store::redis::preflight::{info_field, info_number};

/// If the Redis clock gains more than this between two polls, records are assumed to have expired early.
const MAX_CLOCK_JUMP: Duration = Duration::from_secs(60);

/// A random ID that is replaced after each data loss, and the metadata key that holds it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Epoch {
    pub(super) key: String,
    /// The cluster slot of `key`.
    pub(super) slot: Option<u16>,
    pub(super) id: Vec<u8>,
}

/// Whether the absence of a record on the node proves that its key is new.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Status {
    /// The node must be polled first.
    Unverified,
    /// A claim is valid if it is sent on this connection and reads this epoch.
    Open { epoch: Arc<Epoch>, connection: u64 },
    /// The node lost data, so new claims are suspended.
    Quarantined { until: Instant, cause: LossCause },
}

/// An input to [`NodeState::observe`].
#[derive(Debug)]
pub(super) enum Observation<'a> {
    /// The output of `INFO`, and the local time since boot at which it was requested.
    Info { text: &'a str, sent_at: Duration },
    /// This instance detected a loss that other instances may be unable to detect.
    Loss(LossCause),
    /// Redis holds a quarantine, started by any instance.
    Quarantine { cause: LossCause, left: Duration },
    /// A poll completed every check on `connection`, and stored the `reported` loss for other instances.
    Polled { connection: u64, epoch: Epoch, reported: Option<LossCause> },
    /// A claim found the epoch missing or replaced.
    WrongEpoch(LossCause),
    /// A claim found that the metadata key has moved.
    MetadataChanged,
}

/// What is known about data loss on one primary.
#[derive(Debug, Default)]
pub(super) struct NodeState {
    quarantine_length: Duration,
    allow_eviction: bool,
    /// The connection and epoch of the last complete poll.
    verified: Option<(u64, Arc<Epoch>)>,
    /// The end and cause of the latest quarantine.
    quarantine: Option<(Instant, LossCause)>,
    unreported_loss: Option<LossCause>,
    /// The Redis clock and the local clock at the last poll.
    clocks: Option<(Duration, Duration)>,
    /// `run_id` and `evicted_keys` at the last poll.
    evictions: Option<(String, u64)>,
}

impl NodeState {
    pub(super) fn new(quarantine_length: Duration, allow_eviction: bool) -> Self {
        Self { quarantine_length, allow_eviction, ..Self::default() }
    }

    pub(super) fn observe(&mut self, observation: Observation<'_>, now: Instant) {
        match observation {
            Observation::Info { text, sent_at } => {
                if self.detect_clock_jump(text, sent_at) == Some(true) {
                    self.observe(Observation::Loss(LossCause::ClockJump), now);
                }
                if self.detect_eviction(text) == Some(true) && !self.allow_eviction {
                    self.observe(Observation::Loss(LossCause::Evicted), now);
                }
            }
            Observation::Loss(cause) => {
                self.unreported_loss = Some(cause);
                self.extend_quarantine(now + self.quarantine_length, cause);
            }
            Observation::Quarantine { cause, left } => self.extend_quarantine(now + left, cause),
            Observation::Polled { connection, epoch, reported } => {
                self.verified = Some((connection, Arc::new(epoch)));
                // A different loss, detected during the poll, is left for the next one.
                self.unreported_loss.take_if(|cause| Some(*cause) == reported);
            }
            Observation::WrongEpoch(cause) => {
                self.verified = None;
                // A poll may already have found a more specific cause.
                let cause = self.quarantine(now).map_or(cause, |(_, known)| known);
                self.extend_quarantine(now + self.quarantine_length, cause);
            }
            Observation::MetadataChanged => self.verified = None,
        }
    }

    pub(super) fn status(&self, now: Instant) -> Status {
        match (self.quarantine(now), &self.verified) {
            (Some((until, cause)), _) => Status::Quarantined { until, cause },
            (None, Some((connection, epoch))) => Status::Open { epoch: Arc::clone(epoch), connection: *connection },
            (None, None) => Status::Unverified,
        }
    }

    /// Returns whether a claim on `connection` must wait for a poll. A new connection may lead to a restarted server.
    pub(super) fn needs_poll(&self, connection: u64) -> bool {
        self.verified.as_ref().is_none_or(|(verified, _)| *verified != connection)
    }

    /// Returns the end and cause of the current quarantine.
    pub(super) fn quarantine(&self, now: Instant) -> Option<(Instant, LossCause)> {
        self.quarantine.filter(|(until, _)| now < *until)
    }

    /// Returns the loss that the next poll must store for other instances.
    pub(super) fn unreported_loss(&self) -> Option<LossCause> {
        self.unreported_loss
    }

    fn extend_quarantine(&mut self, until: Instant, cause: LossCause) {
        self.quarantine = Some((self.quarantine.map_or(until, |(current, _)| current.max(until)), cause));
    }

    /// Returns `None` on the first poll, or if `info` lacks the field.
    fn detect_clock_jump(&mut self, info: &str, local: Duration) -> Option<bool> {
        let server = Duration::from_micros(info_number(info, "server_time_usec")?);
        let (server_before, local_before) = self.clocks.replace((server, local))?;
        Some(server.saturating_sub(server_before) > local.saturating_sub(local_before) + MAX_CLOCK_JUMP)
    }

    /// Returns `None` if `info` lacks the count, and on the first poll: evictions from before startup are ignored.
    fn detect_eviction(&mut self, info: &str) -> Option<bool> {
        let (run_id, count) = (info_field(info, "run_id").unwrap_or_default(), info_number(info, "evicted_keys")?);
        let (run_before, before) = self.evictions.replace((run_id.to_owned(), count))?;
        Some(count > if run_before == run_id { before } else { 0 })
    }
}

#[cfg(test)]
mod tests;
