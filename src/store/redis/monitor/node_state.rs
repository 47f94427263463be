//! The detectable causes of data loss, and the state machine that decides whether one primary may have lost data. It
//! performs no I/O and reads no clock. A `connection` is the ID of a node's connections, which changes on reconnect.
//! A *poll* is one round of the monitor's checks. A *quarantine* is the period after a loss in which no key is claimed.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::store::redis::info::{info_field, info_number};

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
                if self.unreported_loss == reported {
                    self.unreported_loss = None;
                }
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

    /// Returns whether the Redis clock jumped forward, or `None` on the first poll or if `info` lacks the time.
    fn detect_clock_jump(&mut self, info: &str, local: Duration) -> Option<bool> {
        let server = Duration::from_micros(info_number(info, "server_time_usec")?);
        let (server_before, local_before) = self.clocks.replace((server, local))?;
        Some(server.saturating_sub(server_before) > local.saturating_sub(local_before) + MAX_CLOCK_JUMP)
    }

    /// Returns whether keys were evicted since the last poll, or `None` on the first poll or if `info` lacks the count.
    fn detect_eviction(&mut self, info: &str) -> Option<bool> {
        let (run_id, count) = (info_field(info, "run_id").unwrap_or_default(), info_number(info, "evicted_keys")?);
        let (run_before, before) = self.evictions.replace((run_id.to_owned(), count))?;
        // A restart resets the count.
        Some(if run_before == run_id { count > before } else { count > 0 })
    }
}

/// One loss is detected by several checks, nodes and instances. Detections this close together are counted once.
const SAME_LOSS_WINDOW: Duration = Duration::from_secs(5);

/// Counts data losses by the quarantines that they start or extend.
#[derive(Debug, Default)]
pub(super) struct LossCounter {
    pub(super) count: u64,
    /// The end of the quarantine that was counted last.
    counted_until: Option<Instant>,
}

impl LossCounter {
    /// Counts a quarantine as a new loss if it ends sufficiently long after the last one counted. `length` is
    /// `store.quarantine`.
    pub(super) fn record(&mut self, until: Instant, length: Duration) {
        if self.counted_until.is_none_or(|counted| until >= counted + length.min(SAME_LOSS_WINDOW)) {
            self.count += 1;
            self.counted_until = Some(until);
        }
    }
}

/// How data loss was detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LossCause {
    /// The metadata key is missing.
    MetadataMissing,
    /// The random ID that identifies the Redis dataset changed, or another instance reported a loss.
    EpochChanged,
    /// An acknowledged write is missing.
    RolledBack,
    /// Redis evicted keys.
    Evicted,
    /// The Redis clock jumped forward, expiring records early.
    ClockJump,
    /// A claim disappeared while its request was executing.
    RecordMissing,
}

impl LossCause {
    /// Parses a [`script_code`](Self::script_code). An unknown code is still a loss reported by another instance.
    pub(super) fn from_script_code(code: &str) -> Self {
        let specific = [Self::MetadataMissing, Self::RolledBack, Self::Evicted, Self::ClockJump, Self::RecordMissing];
        specific.into_iter().find(|cause| cause.script_code() == code).unwrap_or(Self::EpochChanged)
    }

    /// Returns the code used by `check_epoch.lua` and stored in Redis.
    pub(super) fn script_code(self) -> &'static str {
        match self {
            Self::MetadataMissing => "gone",
            Self::EpochChanged => "replaced",
            Self::RolledBack => "reverted",
            Self::Evicted => "evicted",
            Self::ClockJump => "clock",
            Self::RecordMissing => "vanished",
        }
    }

    /// Returns the cause and remedy, for the log.
    pub(super) fn message(self) -> &'static str {
        match self {
            Self::MetadataMissing => {
                "Redis lost oncegate's metadata: it was flushed or restarted empty, or an allkeys-* policy evicted the \
                 key. Set appendonly yes, use a dedicated Redis with maxmemory-policy noeviction, and fail over only \
                 to replicas that are in sync"
            }
            Self::EpochChanged => {
                "Redis lost data: its dataset was replaced, or another instance reported a loss. Check the other \
                 instances' logs for the cause"
            }
            Self::RolledBack => {
                "Redis rolled back acknowledged writes: an old dump was restored, the append-only file was \
                 truncated, or a lagging replica was promoted. Set appendfsync always (or at least everysec), and \
                 fail over only to replicas that are in sync"
            }
            Self::Evicted => {
                "Redis has evicted keys, possibly including oncegate records: set maxmemory-policy noeviction and \
                 use a dedicated Redis"
            }
            Self::ClockJump => {
                "the Redis clock jumped forward by more than a minute, so records expired early: configure the host \
                 to slew its clock instead of stepping it"
            }
            Self::RecordMissing => {
                "a record was deleted or evicted from Redis before it expired, and others may be missing too: use a \
                 dedicated Redis with maxmemory-policy noeviction"
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{LossCause::*, *};

    const SECOND: Duration = Duration::from_secs(1);
    const LENGTH: Duration = Duration::from_secs(45);

    fn epoch() -> Epoch {
        Epoch { key: "metadata".to_owned(), slot: None, id: vec![1; 16] }
    }

    fn polled(reported: Option<LossCause>) -> Observation<'static> {
        Observation::Polled { connection: 7, epoch: epoch(), reported }
    }

    fn open() -> Status {
        Status::Open { epoch: Arc::new(epoch()), connection: 7 }
    }

    fn start() -> (NodeState, Instant) {
        (NodeState::new(LENGTH, false), Instant::now())
    }

    /// Returns the loss detected in two `INFO` outputs that were requested `interval` apart.
    fn loss_in(outputs: [&str; 2], interval: Duration, allow_eviction: bool) -> Option<LossCause> {
        let mut state = NodeState::new(LENGTH, allow_eviction);
        for (text, sent_at) in outputs.into_iter().zip([SECOND, SECOND + interval]) {
            state.observe(Observation::Info { text, sent_at }, Instant::now());
        }
        state.unreported_loss()
    }

    #[test]
    fn only_a_complete_poll_verifies_a_connection() {
        let (mut state, now) = start();
        state.observe(Observation::Info { text: "", sent_at: SECOND }, now);
        assert_eq!((state.status(now), state.needs_poll(7)), (Status::Unverified, true));
        state.observe(polled(None), now);
        assert_eq!((state.status(now), state.needs_poll(7), state.needs_poll(8)), (open(), false, true));
        state.observe(Observation::MetadataChanged, now);
        assert_eq!(state.status(now), Status::Unverified);
    }

    #[test]
    fn loss_found_by_the_first_poll_starts_a_full_quarantine() {
        let (mut state, now) = start();
        state.observe(Observation::Loss(RolledBack), now);
        state.observe(polled(Some(RolledBack)), now);
        assert_eq!(state.status(now + LENGTH - SECOND), Status::Quarantined { until: now + LENGTH, cause: RolledBack });
        assert_eq!(state.status(now + LENGTH), open());
    }

    #[test]
    fn loss_is_kept_until_a_poll_reports_it() {
        let (mut state, now) = start();
        state.observe(Observation::Loss(RecordMissing), now);
        for reported in [None, Some(Evicted)] {
            state.observe(polled(reported), now);
            assert_eq!(state.unreported_loss(), Some(RecordMissing));
        }
        state.observe(polled(Some(RecordMissing)), now);
        assert_eq!(state.unreported_loss(), None);
    }

    #[test]
    fn stored_quarantine_is_never_shortened_or_reported_again() {
        let (mut state, now) = start();
        for left in [SECOND, 2 * LENGTH, SECOND] {
            state.observe(Observation::Quarantine { cause: Evicted, left }, now);
        }
        state.observe(Observation::WrongEpoch(EpochChanged), now);
        assert_eq!(state.status(now), Status::Quarantined { until: now + 2 * LENGTH, cause: Evicted });
        assert_eq!(state.unreported_loss(), None);
    }

    #[test]
    fn wrong_epoch_requires_a_quarantine_and_a_poll() {
        let (mut state, now) = start();
        state.observe(polled(None), now);
        state.observe(Observation::WrongEpoch(MetadataMissing), now);
        assert_eq!(state.status(now), Status::Quarantined { until: now + LENGTH, cause: MetadataMissing });
        assert_eq!(state.status(now + LENGTH), Status::Unverified);
    }

    #[test]
    fn only_new_evictions_are_data_loss() {
        for (run_id, count, expected) in
            [("a", 5, None), ("a", 6, Some(Evicted)), ("b", 0, None), ("b", 1, Some(Evicted))]
        {
            let second = format!("run_id:{run_id}\nevicted_keys:{count}");
            let outputs = ["run_id:a\nevicted_keys:5", &second];
            assert_eq!(loss_in(outputs, SECOND, false), expected, "{second}");
            assert_eq!(loss_in(outputs, SECOND, true), None, "{second}");
        }
    }

    #[test]
    fn only_a_forward_clock_jump_is_data_loss() {
        for (server, local, expected) in [(161, 1, None), (162, 1, Some(ClockJump)), (700, 600, None), (1, 1, None)] {
            let second = format!("server_time_usec:{server}000000");
            assert_eq!(loss_in(["server_time_usec:100000000", &second], SECOND * local, false), expected, "{second}");
        }
    }
}
