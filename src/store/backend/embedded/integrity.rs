//! Checks that the database and its write-ahead log (WAL) are complete and belong together.
//!
//! A commit is appended to the WAL. A *checkpoint* later copies the WAL into the database file, and
//! a new WAL starts. The latest records are therefore only in the WAL, and SQLite would lose them
//! without an error in three cases:
//!
//! | Fault | What SQLite does | How it is detected |
//! |---|---|---|
//! | The WAL is missing. | Treats it as empty. | The file has the flag `needs_wal`. |
//! | The WAL is from another store or backup. | Applies it. | The checkpoint counts do not match. |
//! | The WAL is damaged. | Stops reading there. | [`wal::check`] |
//!
//! The flag and the count form a [`Generation`], which is stored as SQLite's `user_version`. The
//! flag is set from startup until a clean close. Each WAL begins with a commit of its generation,
//! which reaches the file with the next checkpoint. If the file's count is 7, its own WAL thus has
//! the count 8, or 7 once a checkpoint has begun to copy that WAL.
//!
//! [`check_header`] runs before SQLite opens the files, and [`Header::check_contents`] afterwards.
//! Neither of them writes. <https://www.sqlite.org/fileformat.html> describes both file formats.

pub(super) mod wal;

use std::{fs::File, io, os::unix::fs::FileExt, path::Path};

use rusqlite::Connection;

use super::{
    error::FileError,
    files::is_missing_or_empty,
    generation::{Generation, WalRelation},
};

/// The size of a database page in bytes.
pub(super) const PAGE_SIZE: u64 = 4096;

/// SQLite's `application_id`: a fixed prefix, and a format version. A file with any other version
/// is refused.
pub(super) const APPLICATION_ID: [u8; 4] = [b'o', b'c', b'g', 1];

/// Larger databases are not scanned for damaged pages, because that would delay startup.
const MAX_SCANNED_BYTES: u64 = 64 << 20;

// The header of the database file.
const DATABASE_HEADER_LEN: usize = 100;
const DATABASE_MAGIC: &[u8] = b"SQLite format 3\0";
const PAGE_COUNT_OFFSET: usize = 28;
const USER_VERSION_OFFSET: usize = 60;
const APPLICATION_ID_OFFSET: usize = 68;

/// The state of the database file alone, before SQLite applies the WAL.
pub(super) struct Header {
    file_generation: Generation,
    /// The length of the file in bytes, according to its header.
    expected_len: u64,
    actual_len: u64,
}

/// Checks that `file` is a store in the current format, and that its WAL exists if it is needed.
/// Does not use SQLite.
pub(super) fn check_header(file: &File, wal_path: &Path) -> Result<Header, FileError> {
    let Some(bytes) = read_at::<DATABASE_HEADER_LEN>(file, 0)? else {
        return Err(FileError::NotAStore);
    };
    let field = |at: usize| [bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]];

    let [expected_prefix @ .., supported_version] = APPLICATION_ID;
    let [prefix @ .., version] = field(APPLICATION_ID_OFFSET);
    if !bytes.starts_with(DATABASE_MAGIC) || prefix != expected_prefix {
        return Err(FileError::NotAStore);
    }
    if version != supported_version {
        return Err(FileError::UnknownFormat(version));
    }

    let user_version = i32::from_be_bytes(field(USER_VERSION_OFFSET));
    let page_count = u32::from_be_bytes(field(PAGE_COUNT_OFFSET));
    let header = Header {
        file_generation: Generation::from_user_version(user_version),
        expected_len: u64::from(page_count) * PAGE_SIZE,
        actual_len: file.metadata()?.len(),
    };

    if is_missing_or_empty(wal_path)? {
        if header.file_generation.needs_wal {
            return Err(FileError::MissingWal(wal_path.to_owned()));
        }
        // Without a WAL, every page must be in the file.
        header.check_length()?;
    }
    Ok(header)
}

impl Header {
    /// Checks the database together with its WAL, and returns the current generation.
    pub(super) fn check_contents(
        &self,
        connection: &Connection,
        wal_path: &Path,
    ) -> Result<Generation, FileError> {
        // SQLite reads the latest commit, so this is the WAL's generation if there is a WAL, and
        // otherwise the file's.
        let user_version = connection.pragma_query_one(None, "user_version")?;
        let current = Generation::from_user_version(user_version);

        match self.file_generation.relation_of(current) {
            // The WAL's count is one higher, so the previous WAL has been copied completely. The
            // file must therefore have its full length.
            WalRelation::Next => self.check_length()?,
            // A crash may have interrupted the copying of this WAL. The file may then be shorter
            // than its header says, which is harmless because the WAL still has the missing pages.
            // If there is no WAL, `check_header` has already checked the length.
            WalRelation::Same => {}
            WalRelation::Unrelated => return Err(FileError::WrongWal(wal_path.to_owned())),
        }

        // Without `needs_wal`, the file has every record, so damage to a WAL cannot lose one.
        if self.file_generation.needs_wal {
            wal::check(connection, wal_path)?;
        }
        if self.actual_len <= MAX_SCANNED_BYTES {
            check_pages(connection)?;
        }
        Ok(current)
    }

    /// Fails if the file is shorter than its header says.
    fn check_length(&self) -> Result<(), FileError> {
        if self.actual_len < self.expected_len {
            let damage = format!(
                "truncated to {} of {} bytes",
                self.actual_len, self.expected_len
            );
            return Err(FileError::Damaged(damage));
        }
        Ok(())
    }
}

/// Runs SQLite's own check of every page, up to the first problem.
fn check_pages(connection: &Connection) -> Result<(), FileError> {
    let report: String =
        connection.query_row("PRAGMA integrity_check(1)", [], |columns| columns.get(0))?;
    if report != "ok" {
        // The description of the problem can follow a heading.
        let damage = report.lines().last().unwrap_or_default();
        return Err(FileError::Damaged(damage.to_owned()));
    }
    Ok(())
}

/// Reads `N` bytes at `offset`. Returns `None` if the file is too short.
fn read_at<const N: usize>(file: &File, offset: u64) -> io::Result<Option<[u8; N]>> {
    let mut bytes = [0; N];
    match file.read_exact_at(&mut bytes, offset) {
        Ok(()) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(error),
    }
}
