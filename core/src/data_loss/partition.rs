//! What an instance knows about one partition, and the decisions that depend on it.

use std::time::Duration;

use super::{
    ConnectionId, Eviction,
    cause::LossCause,
    counter::{CounterReading, WrittenCounter},
    epoch::{Epoch, EpochList, EpochReply, LossKeys},
    migration::SlotState,
    quarantine::{Quarantine, StoredQuarantine},
};

/// Why a partition accepts no claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The partition is quarantined or split.
    DataLoss,
    /// No poll has ruled out a loss yet.
    Unverified,
    /// The partition's primary is full.
    Full,
}

/// The conditions under which the absence of a record proves that its idempotency key is new.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Preconditions {
    /// The claim must be sent on this connection.
    pub connection: ConnectionId,
    /// The claim must read this epoch.
    pub(crate) epoch: Epoch,
    /// Whether the partition is migrating. If so, the monitor must check after the claim that the
    /// partition has not been split.
    pub is_migrating: bool,
}

/// Whether a claim that was written may be used.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimVerdict {
    /// The partition still has the epoch that was verified.
    Safe,
    /// The partition has lost data, which may include an earlier record of the idempotency key.
    Unsafe(LossCause),
    /// The epoch could not be read.
    Indeterminate,
}

impl Preconditions {
    /// Judges a claim by the `epoch` that it read after it was written.
    pub fn check(self, epoch: EpochReply) -> ClaimVerdict {
        match epoch {
            EpochReply::Current(current) if current == self.epoch => ClaimVerdict::Safe,
            EpochReply::Current(_) | EpochReply::Blank => {
                ClaimVerdict::Unsafe(LossCause::EpochReplaced)
            }
            EpochReply::Missing => ClaimVerdict::Unsafe(LossCause::EpochMissing),
            EpochReply::Redirected | EpochReply::Unreadable => ClaimVerdict::Indeterminate,
        }
    }
}

/// What a poll does after it has read a partition's [`LossKeys`].
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// [Adopt](PartitionState::adopt) this epoch, because every loss has been reported.
    Adopt(Epoch),
    /// Store a quarantine and then a new epoch, and read the keys again.
    ReportLoss(LossCause),
    /// Store the first epoch of a new store, and read the keys again.
    StartFirstEpoch,
}

/// What this instance knows about one partition.
///
/// A claim needs the [`preconditions`](Self::preconditions) before it is written, and must pass
/// their [`check`](Preconditions::check) afterwards. A poll establishes them in these steps:
///
/// 1. It [records a loss](Self::record_loss) that `INFO` shows, and the
///    [free memory](Self::record_capacity).
/// 2. Unless the partition [is unchanged](Self::is_unchanged), it reads the [`LossKeys`], and takes
///    the [`next_step`](Self::next_step) until it can [`adopt`](Self::adopt) an epoch.
/// 3. If the counter [shows a rollback](Self::shows_rollback) or a recent claim is missing, it
///    records that loss and repeats step 2.
/// 4. In a cluster, it [records the state of the slot](Self::record_slot).
/// 5. It [verifies](Self::verify) the partition for claims on its connection.
/// 6. It raises the counter, and [records the value](Self::record_counter) for the next step 3.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionState {
    epoch: Option<Epoch>,
    verified_on: Option<ConnectionId>,
    quarantine: Option<Quarantine>,
    /// A loss that is not yet stored in Redis for other instances.
    unreported_loss: Option<LossCause>,
    /// Only one partition of each primary has a counter.
    counter: Option<WrittenCounter>,
    is_full: bool,
    slot: SlotState,
}

impl PartitionState {
    /// Returns the conditions for a claim. `now` is a function, so that the usual claim, on a
    /// partition that has never had a quarantine, does not pay for reading the clock.
    ///
    /// # Errors
    /// Returns the most severe reason for which the partition accepts no claim.
    pub fn preconditions(&self, now: impl FnOnce() -> Duration) -> Result<Preconditions, Refusal> {
        let is_quarantined = self
            .quarantine
            .is_some_and(|quarantine| quarantine.is_active(now()));
        if is_quarantined {
            return Err(Refusal::DataLoss);
        }
        let is_migrating = match self.slot {
            SlotState::Stable => false,
            SlotState::Moving => true,
            SlotState::Split => return Err(Refusal::DataLoss),
            SlotState::Unchecked => return Err(Refusal::Unverified),
        };
        let (Some(connection), Some(epoch)) = (self.verified_on, self.epoch) else {
            return Err(Refusal::Unverified);
        };
        if self.is_full {
            return Err(Refusal::Full);
        }

        Ok(Preconditions {
            connection,
            epoch,
            is_migrating,
        })
    }

    /// Returns the epoch that was adopted last.
    pub fn known_epoch(&self) -> Option<Epoch> {
        self.epoch
    }

    /// Returns the latest quarantine, which may be over.
    pub fn latest_quarantine(&self) -> Option<Quarantine> {
        self.quarantine
    }

    /// Returns the quarantine, unless it is over.
    pub fn active_quarantine(&self, now: Duration) -> Option<Quarantine> {
        self.quarantine
            .filter(|quarantine| quarantine.is_active(now))
    }

    /// Starts a quarantine, or gives the running one this `cause`. Its end never moves earlier.
    fn extend_quarantine(&mut self, cause: LossCause, until: Duration) {
        let until = match self.quarantine {
            Some(previous) => previous.until.max(until),
            None => until,
        };
        self.quarantine = Some(Quarantine { until, cause });
    }

    /// Starts a quarantine of the given `length`, and has the next poll report the loss.
    pub fn record_loss(&mut self, cause: LossCause, length: Duration, now: Duration) {
        self.extend_quarantine(cause, now + length);
        self.unreported_loss = Some(cause);
    }

    /// Records whether the partition's primary has too little free memory for new claims.
    pub fn record_capacity(&mut self, is_full: bool) {
        self.is_full = is_full;
    }

    /// Starts a quarantine of the given `length` after a claim was [unsafe](ClaimVerdict::Unsafe).
    ///
    /// Unlike `record_loss`, this does not ask for a report. The claim may have read another epoch
    /// because another instance has reported the loss already. The next poll reads the
    /// [`LossKeys`], and reports the loss only if they show no report.
    pub fn record_unsafe_claim(&mut self, cause: LossCause, length: Duration, now: Duration) {
        // A poll may already have found a more specific cause.
        let cause = match self.active_quarantine(now) {
            Some(quarantine) => quarantine.cause,
            None => cause,
        };

        self.extend_quarantine(cause, now + length);
        // This keeps the next poll from skipping the partition as unchanged.
        self.verified_on = None;
    }

    /// Returns whether the whole partition has lost data: it is quarantined, or no longer has the
    /// known epoch. `stored` is the reply to a read of the epoch, or `None` if that read failed.
    ///
    /// The monitor asks this when a record is missing. A lost partition explains that, so only this
    /// partition is quarantined. Otherwise the cause is unknown, and the monitor quarantines all
    /// partitions of the primary.
    #[must_use]
    pub fn is_lost(&self, stored: Option<EpochReply>, now: Duration) -> bool {
        if self.active_quarantine(now).is_some() {
            return true;
        }

        match (stored, self.epoch) {
            (Some(stored), Some(known)) => stored != EpochReply::Current(known),
            (None, _) | (_, None) => false,
        }
    }

    /// Returns whether a poll that read the epoch `stored` on `connection` can skip reading the
    /// [`LossKeys`].
    ///
    /// Whoever stores a quarantine also stores a new epoch. While the epoch is the known one, the
    /// poll therefore need not look for a new quarantine.
    #[must_use]
    pub fn is_unchanged(&self, connection: ConnectionId, stored: EpochReply) -> bool {
        let Some(known) = self.epoch else {
            return false;
        };

        stored == EpochReply::Current(known)
            && self.is_verified_on(connection)
            && self.unreported_loss.is_none()
    }

    /// Returns `stored`, the value of this instance's counter in Redis, if it is the value that
    /// this instance last wrote, and that write was in the known epoch.
    ///
    /// `None` means that a rollback is not ruled out. The poll must then read the [`LossKeys`],
    /// even if the partition [is unchanged](Self::is_unchanged).
    #[must_use]
    pub fn unchanged_counter(&self, stored: Option<u64>) -> Option<CounterReading> {
        let written = self.counter?;
        if self.epoch != Some(written.epoch) || stored != Some(written.count) {
            return None;
        }

        Some(CounterReading {
            epoch: written.epoch,
            count: stored,
        })
    }

    /// Decides what a poll does after it has read `keys`.
    pub fn next_step(&self, keys: &LossKeys) -> NextStep {
        if let Some(cause) = keys.loss_to_report(self.epoch) {
            return NextStep::ReportLoss(cause);
        }
        if let Some(cause) = self.unreported_loss {
            return NextStep::ReportLoss(cause);
        }

        match keys.epochs.as_ref().and_then(EpochList::current) {
            Some(epoch) => NextStep::Adopt(epoch),
            None => NextStep::StartFirstEpoch,
        }
    }

    /// Makes `epoch` the known epoch, and applies any quarantine that an instance has stored with
    /// it.
    pub fn adopt(&mut self, epoch: Epoch, quarantine: Option<StoredQuarantine>, now: Duration) {
        if let Some(StoredQuarantine { cause, remaining }) = quarantine {
            self.extend_quarantine(cause, now + remaining);
        }
        self.epoch = Some(epoch);
    }

    /// Clears `unreported_loss` if a poll's attempt to report `loss` has succeeded. `lost_epoch` is
    /// the known epoch before that attempt, and `stored` is the `epoch` key after it.
    pub fn confirm_report(
        &mut self,
        loss: LossCause,
        lost_epoch: Option<Epoch>,
        stored: &EpochList,
    ) {
        // Another instance may have written the key first, so `stored` may be its list. If the lost
        // epoch is A, then `[B, A]` is a report, whoever wrote it. `[B]` is not, because its writer
        // may have taken the emptied store for a new one. Without a lost epoch, any list will do.
        let is_listed = lost_epoch.is_none_or(|epoch| stored.contains(epoch));

        // If a loss with another cause was detected in the meantime, it needs its own report.
        let is_same_loss = self.unreported_loss == Some(loss);

        if is_listed && is_same_loss {
            self.unreported_loss = None;
        }
    }

    /// Returns whether `reading` shows that the [recorded counter](Self::record_counter) was
    /// [rolled back](WrittenCounter::is_rolled_back). `self` must be older than the reading.
    #[must_use]
    pub fn shows_rollback(
        &self,
        reading: CounterReading,
        since_boot: Duration,
        eviction: Eviction,
    ) -> bool {
        self.counter
            .is_some_and(|written| written.is_rolled_back(reading, since_boot, eviction))
    }

    /// Records the result of a check for migrations.
    pub fn record_slot(&mut self, slot: SlotState) {
        self.slot = slot;
    }

    /// Lets claims use `connection`, on which a poll has completed all its checks.
    pub fn verify(&mut self, connection: ConnectionId) {
        self.verified_on = Some(connection);
    }

    /// Returns whether claims need no further poll to use `connection`.
    #[must_use]
    pub fn is_verified_on(&self, connection: ConnectionId) -> bool {
        self.verified_on == Some(connection)
    }

    /// Records a value of the counter that the required replicas have acknowledged.
    pub fn record_counter(&mut self, written: WrittenCounter) {
        self.counter = Some(written);
    }
}

#[cfg(test)]
mod tests {
    use super::{
        LossCause::{EpochMissing, EpochReplaced, Evicted, RolledBack},
        *,
    };

    const SECOND: Duration = Duration::from_secs(1);
    const MINUTE: Duration = Duration::from_secs(60);
    const NOW: Duration = Duration::from_secs(100);
    const CONNECTION: ConnectionId = 7;
    const KNOWN: Epoch = Epoch([1; 16]);
    const OTHER: Epoch = Epoch([2; 16]);
    const PRECONDITIONS: Preconditions = Preconditions {
        connection: CONNECTION,
        epoch: KNOWN,
        is_migrating: false,
    };
    /// Every reply except the known epoch.
    const OTHER_REPLIES: [EpochReply; 5] = [
        EpochReply::Current(OTHER),
        EpochReply::Blank,
        EpochReply::Missing,
        EpochReply::Redirected,
        EpochReply::Unreadable,
    ];

    fn verified() -> PartitionState {
        PartitionState {
            epoch: Some(KNOWN),
            verified_on: Some(CONNECTION),
            ..PartitionState::default()
        }
    }

    fn list(epochs: &[Epoch]) -> EpochList {
        EpochList(epochs.iter().flat_map(|epoch| epoch.0).collect())
    }

    fn quarantine(cause: LossCause, until: Duration) -> Option<Quarantine> {
        Some(Quarantine { until, cause })
    }

    #[test]
    fn only_a_verified_partition_with_room_and_no_quarantine_admits_claims() {
        let mut state = PartitionState {
            epoch: Some(KNOWN),
            ..PartitionState::default()
        };
        assert_eq!(state.preconditions(|| NOW), Err(Refusal::Unverified));

        state.verify(CONNECTION);
        // A quarantine that is already over refuses nothing.
        state.record_loss(Evicted, Duration::ZERO, NOW);
        assert_eq!(state.preconditions(|| NOW), Ok(PRECONDITIONS));

        state.record_capacity(true);
        assert_eq!(state.preconditions(|| NOW), Err(Refusal::Full));

        // The second loss must not shorten the quarantine.
        for length in [10 * MINUTE, Duration::ZERO] {
            state.record_loss(Evicted, length, NOW);
            assert_eq!(state.preconditions(|| NOW), Err(Refusal::DataLoss));
        }
    }

    #[test]
    fn most_severe_refusal_is_returned() {
        let mut state = verified();
        state.record_capacity(true);

        state.epoch = None;
        assert_eq!(state.preconditions(|| NOW), Err(Refusal::Unverified));

        state.record_slot(SlotState::Split);
        assert_eq!(state.preconditions(|| NOW), Err(Refusal::DataLoss));
    }

    #[test]
    fn migrating_partition_admits_claims_until_it_is_unchecked_or_split() {
        let mut state = verified();

        state.record_slot(SlotState::Moving);
        assert!(state.preconditions(|| NOW).unwrap().is_migrating);

        state.record_slot(SlotState::Unchecked);
        assert_eq!(state.preconditions(|| NOW), Err(Refusal::Unverified));

        state.record_slot(SlotState::Split);
        assert_eq!(state.preconditions(|| NOW), Err(Refusal::DataLoss));
    }

    #[test]
    fn clock_is_not_read_without_a_quarantine() {
        let preconditions = verified().preconditions(|| panic!("the clock was read"));

        assert_eq!(preconditions, Ok(PRECONDITIONS));
    }

    #[test]
    fn loss_starts_a_quarantine_and_waits_to_be_reported() {
        let mut state = verified();
        let end = NOW + MINUTE;

        state.record_loss(Evicted, MINUTE, NOW);

        assert_eq!(state.unreported_loss, Some(Evicted));
        assert_eq!(
            state.active_quarantine(end - SECOND),
            quarantine(Evicted, end)
        );
        assert_eq!(state.active_quarantine(end), None);
        assert_eq!(state.active_quarantine(end + SECOND), None);
    }

    #[test]
    fn claim_is_safe_only_if_it_reads_the_verified_epoch() {
        for (reply, expected) in [
            (EpochReply::Current(KNOWN), ClaimVerdict::Safe),
            (
                EpochReply::Current(OTHER),
                ClaimVerdict::Unsafe(EpochReplaced),
            ),
            (EpochReply::Blank, ClaimVerdict::Unsafe(EpochReplaced)),
            (EpochReply::Missing, ClaimVerdict::Unsafe(EpochMissing)),
            (EpochReply::Redirected, ClaimVerdict::Indeterminate),
            (EpochReply::Unreadable, ClaimVerdict::Indeterminate),
        ] {
            assert_eq!(PRECONDITIONS.check(reply), expected, "{reply:?}");
        }
    }

    #[test]
    fn unsafe_claim_starts_a_quarantine_and_leaves_the_report_to_a_poll() {
        // An earlier quarantine keeps its cause only if it is still running at `NOW`.
        for (earlier, expected_cause) in [
            (None, EpochMissing),
            (quarantine(Evicted, NOW), EpochMissing),
            (quarantine(Evicted, NOW + SECOND), Evicted),
        ] {
            let mut state = verified();
            state.quarantine = earlier;

            state.record_unsafe_claim(EpochMissing, MINUTE, NOW);

            assert_eq!(
                state.latest_quarantine(),
                quarantine(expected_cause, NOW + MINUTE)
            );
            assert_eq!(state.verified_on, None);
            assert_eq!(state.unreported_loss, None);
        }
    }

    #[test]
    fn partition_is_lost_if_it_has_another_epoch_or_a_quarantine() {
        let known = Some(EpochReply::Current(KNOWN));
        let mut state = verified();
        assert!(!state.is_lost(known, NOW));
        assert!(!state.is_lost(None, NOW));

        for reply in OTHER_REPLIES {
            assert!(state.is_lost(Some(reply), NOW), "{reply:?}");
            assert!(!PartitionState::default().is_lost(Some(reply), NOW));
        }

        state.record_loss(Evicted, MINUTE, NOW);
        assert!(state.is_lost(known, NOW));
        assert!(state.is_lost(None, NOW));
        assert!(!state.is_lost(known, NOW + MINUTE));
    }

    #[test]
    fn poll_skips_only_a_verified_partition_with_the_known_epoch_and_nothing_to_report() {
        let known = EpochReply::Current(KNOWN);
        assert!(verified().is_unchanged(CONNECTION, known));

        assert!(!verified().is_unchanged(CONNECTION + 1, known));
        for reply in OTHER_REPLIES {
            assert!(!verified().is_unchanged(CONNECTION, reply), "{reply:?}");
        }

        let mut without_epoch = verified();
        without_epoch.epoch = None;
        assert!(!without_epoch.is_unchanged(CONNECTION, known));

        let mut with_loss = verified();
        with_loss.record_loss(Evicted, MINUTE, NOW);
        assert!(!with_loss.is_unchanged(CONNECTION, known));
    }

    #[test]
    fn counter_is_unchanged_only_with_the_written_value_and_epoch() {
        assert_eq!(verified().unchanged_counter(None), None);
        let unchanged = CounterReading {
            epoch: KNOWN,
            count: Some(5),
        };

        for (written_in, stored, expected) in [
            (KNOWN, Some(5), Some(unchanged)),
            (KNOWN, Some(4), None),
            (KNOWN, Some(6), None),
            (KNOWN, None, None),
            (OTHER, Some(5), None),
        ] {
            let mut state = verified();
            state.record_counter(WrittenCounter {
                epoch: written_in,
                count: 5,
                written_at: NOW,
            });

            assert_eq!(state.unchanged_counter(stored), expected, "{stored:?}");
        }
    }

    #[test]
    fn only_a_recorded_counter_can_show_a_rollback() {
        let reading = CounterReading {
            epoch: KNOWN,
            count: Some(4),
        };
        let mut state = verified();
        assert!(!state.shows_rollback(reading, NOW, Eviction::Forbidden));

        state.record_counter(WrittenCounter {
            epoch: KNOWN,
            count: 5,
            written_at: NOW,
        });
        assert!(state.shows_rollback(reading, NOW, Eviction::Forbidden));
    }

    #[test]
    fn epoch_is_adopted_only_after_every_loss_has_been_reported() {
        use NextStep::{Adopt, ReportLoss, StartFirstEpoch};

        // The first two columns are what the instance knows. The third is the `epoch` key in Redis,
        // or `None` if that key is missing.
        for (epoch, unreported_loss, epochs, expected) in [
            (None, None, Some(list(&[])), StartFirstEpoch),
            (None, None, Some(list(&[OTHER])), Adopt(OTHER)),
            (None, None, None, ReportLoss(EpochMissing)),
            (None, Some(Evicted), Some(list(&[])), ReportLoss(Evicted)),
            (Some(KNOWN), None, Some(list(&[KNOWN])), Adopt(KNOWN)),
            (Some(KNOWN), None, Some(list(&[OTHER, KNOWN])), Adopt(OTHER)),
            (
                Some(KNOWN),
                None,
                Some(list(&[])),
                ReportLoss(EpochReplaced),
            ),
            (
                Some(KNOWN),
                Some(Evicted),
                Some(list(&[KNOWN])),
                ReportLoss(Evicted),
            ),
            (Some(KNOWN), Some(Evicted), None, ReportLoss(EpochMissing)),
        ] {
            let state = PartitionState {
                epoch,
                unreported_loss,
                ..PartitionState::default()
            };
            let keys = LossKeys {
                epochs,
                quarantine: None,
            };

            assert_eq!(state.next_step(&keys), expected, "{state:?}, {keys:?}");
        }
    }

    #[test]
    fn stored_quarantine_is_adopted_without_another_report() {
        let mut state = verified();
        let stored = StoredQuarantine {
            cause: RolledBack,
            remaining: MINUTE,
        };

        state.adopt(OTHER, Some(stored), NOW);
        assert_eq!(state.known_epoch(), Some(OTHER));
        assert_eq!(state.quarantine, quarantine(RolledBack, NOW + MINUTE));
        assert_eq!(state.unreported_loss, None);

        // Deleting the `quarantine` key has no effect on an instance that has read it.
        state.adopt(OTHER, None, NOW);
        assert_eq!(state.quarantine, quarantine(RolledBack, NOW + MINUTE));
    }

    #[test]
    fn loss_stays_unreported_until_its_epoch_is_listed() {
        // The loss that awaits its report is always `Evicted`. The first three columns are the
        // arguments of `confirm_report`.
        for (reported, lost_epoch, stored, still_unreported) in [
            (Evicted, Some(KNOWN), list(&[OTHER, KNOWN]), None),
            (Evicted, None, list(&[OTHER]), None),
            (Evicted, Some(KNOWN), list(&[OTHER]), Some(Evicted)),
            (
                RolledBack,
                Some(KNOWN),
                list(&[OTHER, KNOWN]),
                Some(Evicted),
            ),
        ] {
            let mut state = verified();
            state.record_loss(Evicted, MINUTE, NOW);

            state.confirm_report(reported, lost_epoch, &stored);

            assert_eq!(state.unreported_loss, still_unreported, "{stored:?}");
        }
    }
}
