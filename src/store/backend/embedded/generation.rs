//! The value that links the database file to its write-ahead log (WAL).
//!
//! The latest records are only in the WAL, and SQLite would open the file without them if the WAL
//! were missing or belonged to another backup. This value lets startup detect both cases.
//!
//! A *checkpoint* copies the WAL into the database file, after which a new WAL starts. The first
//! transaction of every WAL writes only a [`Generation`], as SQLite's `user_version`. There are
//! thus two values to compare: the one in the file, and the one that SQLite reads through the WAL.
//!
//! A new value appears in the WAL first, and reaches the file with the next checkpoint. In
//! this example, the count starts at 7, and `*` is the flag `needs_wal`:
//!
//! | Step | File | WAL |
//! |---|---|---|
//! | 1. The store was closed cleanly. | `7` | No WAL |
//! | 2. Startup sets the flag in a new WAL. | `7` | `7*` |
//! | 3. A checkpoint copies the WAL. | `7*` | `7*` |
//! | 4. A new WAL starts with the next count, and takes records. | `7*` | `8*` |
//! | 5. Closing copies the WAL, and clears the flag in a new one. | `8*` | `8` |
//! | 6. Closing copies that WAL too. | `8` | `8` |
//!
//! Steps 3 and 4 repeat while the store is open. A crash can follow any step, but the WAL's count
//! is always the file's count or the next one.

/// A count of checkpoints, and whether the database file is incomplete without its WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Generation {
    /// The count starts at a random number, so that the WAL of another store does not match. It
    /// has 31 bits, and wraps around.
    checkpoints: u32,
    /// This is set from startup until a clean close.
    pub(super) needs_wal: bool,
}

/// How the generation in a WAL relates to that of the database file.
pub(super) enum WalRelation {
    /// The WAL has the next count, as in step 4.
    Next,
    /// Both have the same count, as in every other step. A checkpoint may have been interrupted.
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

    #[must_use]
    pub(super) fn needing_wal(self) -> Self {
        Self {
            needs_wal: true,
            ..self
        }
    }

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
    /// flags need not be equal, because they differ in steps 2 and 5.
    pub(super) fn relation_of(self, wal: Self) -> WalRelation {
        // The count advances only in step 4, when the file already has the flag.
        if self.needs_wal && wal.checkpoints == self.next().checkpoints {
            WalRelation::Next
        } else if wal.checkpoints == self.checkpoints {
            WalRelation::Same
        } else {
            WalRelation::Unrelated
        }
    }
}
