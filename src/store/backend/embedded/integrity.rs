//! Checks that the database and its write-ahead log (WAL) are complete and belong together. A
//! counter that both contain, the [`Generation`], links them.
//!
//! SQLite treats a missing WAL as empty, applies any WAL that it finds, and stops reading one at
//! the first damaged frame. Each of these would silently lose claims. The checks never write. For
//! the offsets they use, see <https://www.sqlite.org/fileformat.html>.

use std::{fs::File, io, os::unix::fs::FileExt, path::Path};

use rusqlite::Connection;

use super::files::{FileError, is_missing_or_empty};

pub(super) const PAGE_SIZE: u64 = 4096;

/// SQLite's `application_id`: a fixed prefix, and the oldest format version that can use the file.
pub(super) const APPLICATION_ID: [u8; 4] = [b'o', b'c', b'g', 1];

/// Larger databases are not scanned for damaged pages, because that would delay startup.
const MAX_SCANNED_BYTES: u64 = 64 << 20;

const WAL_MAGIC: [u8; 3] = [0x37, 0x7F, 0x06];
const WAL_HEADER_LEN: usize = 32;
const FRAME_HEADER_LEN: usize = 24;

/// Links a database to its WAL. Stored as SQLite's `user_version`.
///
/// Every WAL starts with a transaction that writes only the generation. The value in the database
/// file can therefore be compared with the value that SQLite reads through the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Generation(pub(super) i32);

impl Generation {
    /// The lowest bit is set from startup until a clean close.
    fn needs_wal(self) -> bool {
        self.0 & 1 == 1
    }

    pub(super) fn with_needs_wal(self, needs_wal: bool) -> Self {
        Self(self.0 & !1 | i32::from(needs_wal))
    }

    /// The other bits count checkpoints, starting from a random number.
    pub(super) fn next(self) -> Self {
        Self(self.0.wrapping_add(2))
    }
}

/// The state of the database file without its WAL.
pub(super) struct Header {
    generation: Generation,
    expected_len: u64,
    len: u64,
}

/// Checks that `file` is a store in the current format, and that its WAL exists if it is needed.
/// Does not use SQLite.
pub(super) fn check_header(file: &File, wal: &Path) -> Result<Header, FileError> {
    let bytes = read_at::<100>(file, 0)?.ok_or(FileError::NotAStore)?;
    let field = |at: usize| [bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]];
    let (page_count, user_version, application_id) = (field(28), field(60), field(68));
    if !bytes.starts_with(b"SQLite format 3\0") || application_id[..3] != APPLICATION_ID[..3] {
        return Err(FileError::NotAStore);
    }
    if application_id != APPLICATION_ID {
        return Err(FileError::UnknownFormat(application_id[3]));
    }
    let header = Header {
        generation: Generation(i32::from_be_bytes(user_version)),
        expected_len: u64::from(u32::from_be_bytes(page_count)) * PAGE_SIZE,
        len: file.metadata()?.len(),
    };
    if is_missing_or_empty(wal)? {
        if header.generation.needs_wal() {
            return Err(FileError::MissingWal(wal.to_owned()));
        }
        header.check_length()?;
    }
    Ok(header)
}

impl Header {
    /// Checks the database together with its WAL, and returns the current generation.
    pub(super) fn check_contents(
        &self,
        connection: &Connection,
        wal: &Path,
    ) -> Result<Generation, FileError> {
        let current = Generation(connection.pragma_query_one(None, "user_version")?);
        let needs_wal = self.generation.needs_wal();
        // A WAL in use is one generation ahead of the file. The two are also allowed to be equal,
        // as they are during a checkpoint. The length is not checked then, because the checkpoint
        // may not have extended the file yet.
        let is_wal_ahead = needs_wal && current.with_needs_wal(true) == self.generation.next();
        if is_wal_ahead {
            self.check_length()?;
        } else if current.with_needs_wal(needs_wal) != self.generation {
            return Err(FileError::WrongWal(wal.to_owned()));
        }
        if needs_wal && is_wal_damaged(&File::open(wal)?, wal_frames(connection)?)? {
            return Err(FileError::Damaged(format!(
                "its write-ahead log {} is corrupt",
                wal.display()
            )));
        }
        if self.len <= MAX_SCANNED_BYTES {
            let report: String =
                connection.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))?;
            if report != "ok" {
                return Err(FileError::Damaged(
                    report.lines().last().unwrap_or_default().to_owned(),
                ));
            }
        }
        Ok(current)
    }

    fn check_length(&self) -> Result<(), FileError> {
        if self.len < self.expected_len {
            return Err(FileError::Damaged(format!(
                "truncated to {} of {} bytes",
                self.len, self.expected_len
            )));
        }
        Ok(())
    }
}

/// Returns the number of committed frames in the WAL. A frame holds one page.
pub(super) fn wal_frames(connection: &Connection) -> rusqlite::Result<u32> {
    connection
        .prepare_cached("PRAGMA wal_checkpoint(NOOP)")?
        .query_row([], |row| row.get(1))
}

/// Returns whether SQLite discarded acknowledged commits when it accepted only `valid_frames`. One
/// discarded commit can be the unacknowledged result of a power loss. Two cannot, because each is
/// synced before the next begins.
fn is_wal_damaged(wal: &File, valid_frames: u32) -> io::Result<bool> {
    let Some(header) = read_at::<WAL_HEADER_LEN>(wal, 0)?.filter(is_wal_header_valid) else {
        return Ok(true);
    };
    let mut discarded_commits = 0;
    for index in u64::from(valid_frames).. {
        let offset = WAL_HEADER_LEN as u64 + index * (FRAME_HEADER_LEN as u64 + PAGE_SIZE);
        let Some(frame) = read_at::<FRAME_HEADER_LEN>(wal, offset)? else {
            break;
        };
        // Frames from before the last checkpoint have a different salt.
        let (is_commit, has_current_salt) = (frame[4..8] != [0; 4], frame[8..16] == header[16..24]);
        discarded_commits += usize::from(is_commit && has_current_salt);
    }
    Ok(discarded_commits > 1)
}

/// Verifies the magic number and the checksum. SQLite ignores the whole WAL if either is wrong.
fn is_wal_header_valid(header: &[u8; WAL_HEADER_LEN]) -> bool {
    // The last bit of the magic number selects the byte order of the checksummed words.
    let decode = if header[3] & 1 == 1 {
        u32::from_be_bytes
    } else {
        u32::from_le_bytes
    };
    let (words, checksum) = header.as_chunks::<4>().0.split_at(6);
    let (mut first, mut second) = (0_u32, 0_u32);
    for pair in words.chunks_exact(2) {
        first = first.wrapping_add(decode(pair[0])).wrapping_add(second);
        second = second.wrapping_add(decode(pair[1])).wrapping_add(first);
    }
    header.starts_with(&WAL_MAGIC) && checksum == [first.to_be_bytes(), second.to_be_bytes()]
}

/// Returns `None` if the file is too short.
fn read_at<const N: usize>(file: &File, offset: u64) -> io::Result<Option<[u8; N]>> {
    let mut bytes = [0; N];
    match file.read_exact_at(&mut bytes, offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        read => read.map(|()| Some(bytes)),
    }
}
