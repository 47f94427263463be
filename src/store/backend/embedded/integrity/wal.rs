//! Detects damage in the write-ahead log (WAL).
//!
//! The WAL has a header and then *frames*, each a copy of one page. A commit appends one or more
//! frames. SQLite silently discards the first damaged frame and all that follow it.

use std::{fs::File, io, ops::Range, path::Path};

use rusqlite::Connection;

use super::{PAGE_SIZE, read_at};
use crate::store::backend::embedded::error::FileError;

// The header of the WAL. Its salt is a random value that changes whenever the WAL starts again.
const WAL_HEADER_LEN: usize = 32;
const WAL_MAGIC: [u8; 3] = [0x37, 0x7F, 0x06];
const WAL_SALT: Range<usize> = 16..24;
const WAL_CHECKSUM_OFFSET: usize = 24;

// The header of a frame. Only the last frame of a commit has a database size other than zero.
const FRAME_HEADER_LEN: usize = 24;
const FRAME_DATABASE_SIZE: Range<usize> = 4..8;
const FRAME_SALT: Range<usize> = 8..16;

/// Fails if SQLite has discarded a part of the WAL that may hold acknowledged commits.
pub(super) fn check(connection: &Connection, wal_path: &Path) -> Result<(), FileError> {
    let wal = File::open(wal_path)?;
    let accepted = accepted_frames(connection)?;
    if is_damaged(&wal, accepted)? {
        let damage = format!("its write-ahead log {} is corrupt", wal_path.display());
        return Err(FileError::Damaged(damage));
    }
    Ok(())
}

/// Returns the number of committed frames that SQLite has accepted from the WAL.
pub(in crate::store::backend::embedded) fn accepted_frames(
    connection: &Connection,
) -> rusqlite::Result<u32> {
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
fn is_damaged(wal: &File, accepted: u32) -> io::Result<bool> {
    const FRAME_LEN: u64 = FRAME_HEADER_LEN as u64 + PAGE_SIZE;

    let Some(header) = read_at::<WAL_HEADER_LEN>(wal, 0)? else {
        return Ok(true);
    };
    if !is_header_valid(&header) {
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
fn is_header_valid(header: &[u8; WAL_HEADER_LEN]) -> bool {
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
    for pair in words.chunks_exact(2) {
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
