//! Detects that a partition has lost its keys, and tells whether an instance has reported that.
//!
//! An *epoch* is a random ID. Each partition has a Redis key, `epoch`, that lists its current epoch
//! and up to seven earlier ones. The key never expires, so if it is missing, the partition has lost
//! its keys. In a new store, it is an empty string until the first epoch is stored.
//!
//! An instance reports a loss to the others through Redis. It writes the partition's `quarantine`
//! key, which suspends new claims until it expires, and then starts a new epoch.
//!
//! Each instance remembers the epoch that it read last, the *known* epoch. For example, two
//! instances know the epoch A, and Redis loses its data. The first finds the key missing, reports
//! the loss, and writes the list `[B, A]`. The second finds A still listed, and so need not report
//! the loss again.

use super::{cause::LossCause, quarantine::StoredQuarantine};

const MAX_EPOCHS: usize = 8;

/// A random ID for the period between two losses in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Epoch(pub [u8; 16]);

/// The value of an `epoch` key: the concatenated epochs, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EpochList(pub Vec<u8>);

impl EpochList {
    pub(crate) fn current(&self) -> Option<Epoch> {
        self.0.first_chunk().copied().map(Epoch)
    }

    pub(crate) fn contains(&self, epoch: Epoch) -> bool {
        let (epochs, _remainder) = self.0.as_chunks();
        epochs.contains(&epoch.0)
    }

    /// Returns the list that replaces this one when the epoch `new` starts.
    #[must_use]
    pub fn with_new_epoch(&self, new: Epoch, known: Option<Epoch>) -> Self {
        let mut epochs = new.0.to_vec();

        // Listing the lost epoch tells the other instances that its loss has been reported.
        if let Some(known) = known
            && !self.contains(known)
        {
            epochs.extend(known.0);
        }

        epochs.extend(&self.0);
        epochs.truncate(MAX_EPOCHS * size_of::<Epoch>());
        Self(epochs)
    }
}

/// The reply to a read of an `epoch` key, for a reader that needs only the current epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EpochReply {
    /// The key starts with this epoch.
    Current(Epoch),
    /// The key is too short to hold an epoch, as in a new store.
    Blank,
    /// The key does not exist.
    Missing,
    /// The primary is moving the partition to another node and does not have the key, so it
    /// replied `ASK`.
    Redirected,
    /// The reply is another error, or has an unexpected type.
    Unreadable,
}

/// What a primary replied when it was asked for the epoch of one of its partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PolledEpoch {
    /// The number of the partition.
    pub partition: usize,
    /// The epoch that this instance read last.
    pub known: Option<Epoch>,
    /// The primary's reply.
    pub reply: EpochReply,
}

/// Returns the numbers of the partitions that a primary may have lost while it was exporting them.
///
/// A primary *exports* a partition by moving its keys, a few at a time, to another node. If the
/// primary loses its data halfway, the `epoch` key may already be safe on the other node, while
/// records that had not moved yet are gone. The partition's own epoch then does not reveal the
/// loss.
///
/// The primary's other partitions do reveal it. If one of them had an epoch and now has no `epoch`
/// key, every partition that the primary is exporting counts as lost too.
#[must_use]
pub fn lost_during_export(polled: &[PolledEpoch]) -> Vec<usize> {
    let has_lost_an_epoch = polled
        .iter()
        .any(|epoch| epoch.known.is_some() && epoch.reply == EpochReply::Missing);
    if !has_lost_an_epoch {
        return Vec::new();
    }

    polled
        .iter()
        .filter(|epoch| epoch.reply == EpochReply::Redirected)
        .map(|epoch| epoch.partition)
        .collect()
}

/// The keys in which a partition records its losses, as they were read from Redis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LossKeys {
    /// The value of the `epoch` key, or `None` if it is missing.
    pub epochs: Option<EpochList>,
    /// The `quarantine` key, or `None` if it is missing or has no TTL.
    pub quarantine: Option<StoredQuarantine>,
}

impl LossKeys {
    /// Returns the loss that the keys reveal, unless an instance has reported it already.
    #[must_use]
    pub(crate) fn loss_to_report(&self, known: Option<Epoch>) -> Option<LossCause> {
        let Some(epochs) = &self.epochs else {
            return Some(LossCause::EpochMissing);
        };

        // An instance that has read no epoch yet has nothing to compare.
        let known = known?;
        if epochs.contains(known) {
            return None;
        }

        // A report does not always leave the known epoch in the list. Many reports push it out, and
        // an instance that has just started cannot list an epoch that it never read. Another epoch
        // together with a running quarantine therefore also counts as a report.
        let has_other_epoch = !epochs.0.is_empty();
        if has_other_epoch && self.quarantine.is_some() {
            return None;
        }

        // The known epoch is gone without a report. This happens if an instance starts just after
        // the loss, takes the empty store for a new one, and creates the `epoch` key again.
        Some(LossCause::EpochReplaced)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const OLD: Epoch = Epoch([1; 16]);
    const NEW: Epoch = Epoch([2; 16]);

    fn list(epochs: &[Epoch]) -> EpochList {
        EpochList(epochs.iter().flat_map(|epoch| epoch.0).collect())
    }

    #[test]
    fn loss_is_reported_unless_another_instance_has_done_so() {
        use LossCause::{EpochMissing, EpochReplaced};
        let running = Some(StoredQuarantine {
            cause: EpochMissing,
            remaining: Duration::from_secs(1),
        });

        // The columns are the `epoch` key, the epoch that this instance read last, the `quarantine`
        // key, and the loss that this instance must report.
        for (epochs, known, quarantine, expected) in [
            (None, None, None, Some(EpochMissing)),
            (None, Some(OLD), running, Some(EpochMissing)),
            (Some(list(&[])), None, None, None),
            (Some(list(&[NEW])), None, None, None),
            // The store was emptied and set up again.
            (Some(list(&[])), Some(OLD), None, Some(EpochReplaced)),
            (Some(list(&[])), Some(OLD), running, Some(EpochReplaced)),
            (Some(list(&[OLD])), Some(OLD), None, None),
            (Some(list(&[NEW, OLD])), Some(OLD), None, None),
            // The known epoch is not listed, so only a running quarantine shows a report.
            (Some(list(&[NEW])), Some(OLD), None, Some(EpochReplaced)),
            (Some(list(&[NEW])), Some(OLD), running, None),
        ] {
            let keys = LossKeys { epochs, quarantine };

            assert_eq!(keys.loss_to_report(known), expected, "{keys:?}, {known:?}");
        }
    }

    #[test]
    fn current_epoch_is_the_first_whole_one() {
        assert_eq!(list(&[NEW, OLD]).current(), Some(NEW));
        assert_eq!(list(&[]).current(), None);
        assert_eq!(EpochList(vec![1; 15]).current(), None);
    }

    #[test]
    fn epoch_is_not_found_across_two_entries() {
        // The 16 bytes of `OLD` are the second half of one entry and the first half of the next.
        let straddling = EpochList([&[0; 8][..], &OLD.0, &[0; 8]].concat());

        assert!(!straddling.contains(OLD));
    }

    #[test]
    fn new_list_names_the_known_epoch_once() {
        let other = Epoch([3; 16]);

        for (stored, known, expected) in [
            (list(&[]), None, list(&[NEW])),
            (list(&[]), Some(OLD), list(&[NEW, OLD])),
            (list(&[OLD]), Some(OLD), list(&[NEW, OLD])),
            (list(&[other]), Some(OLD), list(&[NEW, OLD, other])),
            (list(&[other, OLD]), Some(OLD), list(&[NEW, other, OLD])),
        ] {
            assert_eq!(stored.with_new_epoch(NEW, known), expected, "{stored:?}");
        }
    }

    #[test]
    fn new_list_keeps_the_newest_eight_epochs() {
        let epochs: Vec<Epoch> = (0..9).map(|byte| Epoch([byte; 16])).collect();
        let full = list(&epochs[1..]);

        assert_eq!(full.with_new_epoch(epochs[0], None), list(&epochs[..8]));
    }

    #[test]
    fn exported_partition_is_lost_only_together_with_a_known_epoch() {
        let exported = PolledEpoch {
            partition: 7,
            known: Some(OLD),
            reply: EpochReply::Redirected,
        };

        // The columns describe another partition of the same primary.
        for (known, reply, expected) in [
            (Some(OLD), EpochReply::Missing, vec![7]),
            (None, EpochReply::Missing, vec![]),
            (Some(OLD), EpochReply::Current(OLD), vec![]),
            (Some(OLD), EpochReply::Current(NEW), vec![]),
            (Some(OLD), EpochReply::Blank, vec![]),
            (Some(OLD), EpochReply::Redirected, vec![]),
            (Some(OLD), EpochReply::Unreadable, vec![]),
        ] {
            let other = PolledEpoch {
                partition: 8,
                known,
                reply,
            };

            assert_eq!(
                lost_during_export(&[exported, other]),
                expected,
                "{other:?}"
            );
        }
    }
}
