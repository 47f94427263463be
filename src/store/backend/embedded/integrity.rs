//! Checks that the database and its write-ahead log (WAL) are complete and belong together.
//!
//! The latest records are only in the WAL, and SQLite would lose them without an error in three
//! cases:
//!
//! | Fault | What SQLite does | How it is detected |
//! |---|---|---|
//! | The WAL is missing. | Treats it as empty. | The file has the flag `needs_wal`. |
//! | The WAL is from another store or backup. | Applies it. | The checkpoint counts do not match. |
//! | The WAL is damaged. | Stops reading there. | [`check_wal`] |
//!
//! [`Generation`] holds the flag and the count.
//!
//! [`check_header`] runs before SQLite opens the files, and [`Header::check_contents`] afterwards.
//! Neither of them writes. <https://www.sqlite.org/fileformat.html> describes both file formats.

use std::{fs::File, io, ops::Range, os::unix::fs::FileExt, path::Path};

use rusqlite::Connection;

use super::{
    error::FileError,
    files::is_missing_or_empty,
    generation::{Generation, WalRelation},
};

/// The size of a database page in bytes.
pub(super) const PAGE_SIZE: u64 = 4096;

/// SQLite's `application_id`: a fixed prefix, and a format version. A file with any other version
/// is rejected.
pub(super) const APPLICATION_ID: [u8; 4] = [b'o', b'c', b'g', 1];

/// Larger databases are not scanned for damaged pages, because that would delay startup.
const MAX_SCANNED_BYTES: u64 = 64 << 20;

// The header of the database file.
const DATABASE_HEADER_LEN: usize = 100;
const DATABASE_MAGIC: &[u8] = b"SQLite format 3\0";
const PAGE_COUNT_OFFSET: usize = 28;
const USER_VERSION_OFFSET: usize = 60;
const APPLICATION_ID_OFFSET: usize = 68;

// The header of the WAL. Its salt is a random value that changes whenever the WAL starts again.
const WAL_HEADER_LEN: usize = 32;
const WAL_MAGIC: [u8; 3] = [0x37, 0x7F, 0x06];
const WAL_SALT: Range<usize> = 16..24;
const WAL_CHECKSUM_OFFSET: usize = 24;

// The header of a frame. Only the last frame of a commit has a database size other than zero.
const FRAME_HEADER_LEN: usize = 24;
const FRAME_DATABASE_SIZE: Range<usize> = 4..8;
const FRAME_SALT: Range<usize> = 8..16;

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
            check_wal(connection, wal_path)?;
        }
        if self.actual_len <= MAX_SCANNED_BYTES {
            check_pages(connection)?;
        }
        Ok(current)
    }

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

/// Fails if SQLite has discarded a part of the WAL that may hold acknowledged commits.
fn check_wal(connection: &Connection, wal_path: &Path) -> Result<(), FileError> {
    let wal = File::open(wal_path)?;
    let accepted = accepted_frames(connection)?;
    if is_wal_damaged(&wal, accepted)? {
        let damage = format!("its write-ahead log {} is corrupt", wal_path.display());
        return Err(FileError::Damaged(damage));
    }
    Ok(())
}

/// Returns the number of committed frames that SQLite has accepted from the WAL.
pub(super) fn accepted_frames(connection: &Connection) -> rusqlite::Result<u32> {
    // This mode makes no checkpoint. The second column of the result is the number of frames.
    connection
        .prepare_cached("PRAGMA wal_checkpoint(NOOP)")?
        .query_row([], |columns| columns.get(1))
}

/// Returns whether the WAL's header is invalid, or SQLite discarded an acknowledged commit by
/// reading only the first `accepted` frames.
///
/// This counts the commits that follow those frames:
///
/// - One is harmless. A power loss can leave the last commit incomplete, but that commit was never
///   acknowledged.
/// - Two or more are damage. Each commit is synced before the next begins, so the first of them was
///   once complete.
fn is_wal_damaged(wal: &File, accepted: u32) -> io::Result<bool> {
    const FRAME_LEN: u64 = FRAME_HEADER_LEN as u64 + PAGE_SIZE;

    let Some(header) = read_at::<WAL_HEADER_LEN>(wal, 0)? else {
        return Ok(true);
    };
    if !is_wal_header_valid(&header) {
        return Ok(true);
    }

    let mut discarded_commits: usize = 0;
    let mut offset = WAL_HEADER_LEN as u64 + u64::from(accepted) * FRAME_LEN;
    while let Some(frame) = read_at::<FRAME_HEADER_LEN>(wal, offset)? {
        let ends_commit = frame[FRAME_DATABASE_SIZE] != [0; 4];
        // Frames from before the last checkpoint have a different salt.
        let is_current = frame[FRAME_SALT] == header[WAL_SALT];
        if ends_commit && is_current {
            discarded_commits += 1;
        }
        offset += FRAME_LEN;
    }
    Ok(discarded_commits > 1)
}

/// Verifies the magic number and the checksum. SQLite ignores the whole WAL if either is wrong.
fn is_wal_header_valid(header: &[u8; WAL_HEADER_LEN]) -> bool {
    if !header.starts_with(&WAL_MAGIC) {
        return false;
    }

    // The lowest bit of the byte after `WAL_MAGIC` selects the byte order of the checksummed words.
    let is_big_endian = header[WAL_MAGIC.len()] & 1 == 1;
    let decode_word = if is_big_endian {
        u32::from_be_bytes
    } else {
        u32::from_le_bytes
    };

    // Section 4.2 of the file format defines the checksum, which consists of two sums.
    let (checksummed, stored_checksum) = header.split_at(WAL_CHECKSUM_OFFSET);
    let (words, _) = checksummed.as_chunks::<4>();
    let mut first: u32 = 0;
    let mut second: u32 = 0;
    for pair in words.as_chunks::<2>().0 {
        first = first
            .wrapping_add(decode_word(pair[0]))
            .wrapping_add(second);
        second = second
            .wrapping_add(decode_word(pair[1]))
            .wrapping_add(first);
    }

    let checksum = [first.to_be_bytes(), second.to_be_bytes()];
    stored_checksum == checksum.as_flattened()
}

/// Runs SQLite's own check of every page, up to the first problem.
fn check_pages(connection: &Connection) -> Result<(), FileError> {
    let result: String =
        connection.query_row("PRAGMA integrity_check(1)", [], |columns| columns.get(0))?;
    if result != "ok" {
        // The description of the problem can follow a heading.
        let damage = result.lines().last().unwrap_or_default();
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
