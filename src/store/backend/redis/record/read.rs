//! Reads a record: first its head, and then the rest if the record is longer than that.
//!
//! A record's *summary* is its first [`codec::SUMMARY_LEN`] bytes, or all of a shorter record. It
//! has everything that precedes the stored response, including the state and the token.

use oncegate_core::idempotency::record::codec;
use redis::pipe;

use super::{PTTL_MISSING, RecordKey, to_row};
use crate::store::{
    StoreError,
    backend::{
        Row,
        redis::{conn::Size, router::Route},
    },
};

/// Bytes per read of a large record. Each read must finish within `store.timeout`, so it is small:
/// a chunk takes about 65 ms on a 1 MB/s link, which concurrent readers share.
const CHUNK_SIZE: isize = 64 << 10;

impl RecordKey<'_> {
    /// Reads up to `max_len` bytes of the record, and the time since its last write, which is
    /// derived from the TTL. Returns `None` if there is no record.
    ///
    /// A pipeline is not atomic, so the TTL can belong to a write that followed the read of the
    /// bytes. That is safe, because every action that depends on that time is a write whose
    /// condition Redis evaluates again.
    pub(crate) async fn read(
        &self,
        route: Route<'_>,
        max_len: usize,
    ) -> Result<Option<Row>, StoreError> {
        let mut commands = pipe();
        commands
            .getrange(&self.name, 0, max_len.cast_signed() - 1)
            .pttl(&self.name)
            .strlen(&self.name);

        let (head, pttl, strlen): (Vec<u8>, i64, usize) = match route.query(&commands).await {
            Ok(replies) => replies,
            // Redis replied `WRONGTYPE`, so the key holds something other than a string. That is an
            // unreadable row, and not an absent one.
            Err(StoreError::Corrupt(error)) => {
                return Ok(Some(Row {
                    bytes: bytes::Bytes::new(),
                    length: 0,
                    idle: Err(error),
                }));
            }
            Err(error) => return Err(error),
        };

        // `GETRANGE` returns an empty string both for a missing key and for an empty value, which
        // is an unreadable row. The later commands tell them apart. The key was missing if it still
        // is, or if it is not empty now, because a record was then written between the commands.
        let is_still_missing = pttl == PTTL_MISSING;
        let has_value_now = strlen > 0;
        if head.is_empty() && (is_still_missing || has_value_now) {
            return Ok(None);
        }
        Ok(Some(to_row(&self.id, head, pttl, strlen)))
    }

    /// Reads the rest of the record that starts with `head`. It is read in chunks over a separate
    /// connection, so that it does not delay claims. Each chunk has its own timeout.
    ///
    /// Returns `None` if the record was deleted meanwhile. If it was replaced, the result has only
    /// the summary of the new record.
    ///
    /// A record can change between chunks, so its summary is read again after each chunk. If the
    /// summary is the same, the chunk belongs to the same record. It cannot have changed and then
    /// changed back, because a stored outcome is final and a token is never reused after deletion.
    pub(crate) async fn read_full(&self, head: &Row) -> Result<Option<Row>, StoreError> {
        let summary = &head.bytes[..head.bytes.len().min(codec::SUMMARY_LEN)];
        let mut bytes = Vec::with_capacity(head.length);
        bytes.extend_from_slice(&head.bytes);

        while bytes.len() < head.length {
            let offset = bytes.len().cast_signed();
            let mut commands = pipe();
            commands
                .getrange(&self.name, offset, offset + CHUNK_SIZE - 1)
                .getrange(&self.name, 0, summary.len().cast_signed() - 1)
                .strlen(&self.name);

            let route = Route {
                size: Size::Large,
                ..self.route()
            };
            let (chunk, new_summary, length): (Vec<u8>, Vec<u8>, usize) =
                route.query(&commands).await?;

            let has_changed = new_summary != summary || length != head.length || chunk.is_empty();
            if has_changed {
                let was_deleted = new_summary.is_empty();
                if was_deleted {
                    return Ok(None);
                }
                return Ok(Some(Row {
                    bytes: new_summary.into(),
                    length,
                    idle: head.idle,
                }));
            }
            bytes.extend_from_slice(&chunk);
        }

        Ok(Some(Row {
            bytes: bytes.into(),
            length: head.length,
            idle: head.idle,
        }))
    }
}
