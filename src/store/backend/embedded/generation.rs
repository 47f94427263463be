//! The value that links the database file to its write-ahead log (WAL).
//!
//! A *checkpoint* copies the WAL into the database file, after which a new WAL starts. The first
//! transaction of every WAL writes only a [`Generation`], as SQLite's `user_version`. There are
//! thus two values to compare: the one in the file, and the one that SQLite reads through the WAL.
//!
//! They change as follows, where N is the count of checkpoints and `*` is the flag `needs_wal`:
//!
//! | After | File | WAL |
//! |---|---|---|
//! | A clean close | N | No WAL |
//! | Startup has started a WAL | N | N `*` |
//! | A checkpoint has copied it | N `*` | N `*` |
//! | The next WAL has started | N `*` | N + 1 `*` |
//! | Closing has made a checkpoint and started a last WAL | N + 1 `*` | N + 1 |
//! | Closing has copied that one too | N + 1 | N + 1 |
//!
//! While the store is open, each checkpoint repeats the third and fourth rows. A crash can leave
//! the files in any row.

/// A count of checkpoints, and whether the database file is incomplete without its WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Generation {
    /// This starts at a random number, so that the WAL of another store does not match. It has 31
    /// bits, and wraps around.
    checkpoints: u32,
    /// This is set from startup until a clean close.
    pub(super) needs_wal: bool,
}

/// How the generation in a WAL relates to that of the database file.
pub(super) enum WalRelation {
    /// The WAL was started after the file's last checkpoint.
    Next,
    /// Both have the same count. A checkpoint may have been interrupted, or there is no WAL.
    Same,
    /// The WAL belongs to another store or backup.
    Unrelated,
}

impl Generation {
    const MAX_CHECKPOINTS: u32 = u32::MAX >> 1;

    /// Decodes a `user_version`. Its lowest bit is the flag, and the other bits are the count.
    pub(super) fn from_user_version(user_version: i32) -> Self {
        let bits = user_version.cast_unsigned();
        Self {
            checkpoints: bits >> 1,
            needs_wal: bits & 1 == 1,
        }
    }

    pub(super) fn to_user_version(self) -> i32 {
        let bits = (self.checkpoints << 1) | u32::from(self.needs_wal);
        bits.cast_signed()
    }

    /// Returns this generation for a file that needs its WAL.
    #[must_use]
    pub(super) fn needing_wal(self) -> Self {
        Self {
            needs_wal: true,
            ..self
        }
    }

    /// Returns this generation for a file that is complete without a WAL.
    #[must_use]
    pub(super) fn self_contained(self) -> Self {
        Self {
            needs_wal: false,
            ..self
        }
    }

    /// Returns the generation after one more checkpoint.
    #[must_use]
    pub(super) fn next(self) -> Self {
        Self {
            checkpoints: (self.checkpoints + 1) & Self::MAX_CHECKPOINTS,
            ..self
        }
    }

    /// Compares this generation, which is the file's, with the one read through the `wal`. The
    /// WAL's flag is ignored, because it changes before the file's does.
    pub(super) fn relation_of(self, wal: Self) -> WalRelation {
        if self.needs_wal && wal.checkpoints == self.next().checkpoints {
            WalRelation::Next
        } else if wal.checkpoints == self.checkpoints {
            WalRelation::Same
        } else {
            WalRelation::Unrelated
        }
    }
}
