//! The row format of the journal and the database: an update timestamp in nanoseconds, then the encoded record.
//!
//! The writer thread decodes only a prefix of a large row. The caller reads the rest through a [`DeferredRead`].

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::tables::{AccessError, Snapshot};
use crate::{
    idempotency::{
        RecordId, RecordSlot, RecordSummary, State, StoreTime, StoredRecord,
        codec::{self, DecodeError},
    },
    store::{RecordEncoder, encoding::compress},
};

const TIME_LEN: usize = 8;

/// A row is large if it exceeds this size, either as stored or after decompression.
pub(super) const LARGE_ROW_BYTES: usize = 16 << 10;

/// Enough bytes to evaluate a swap: the record metadata and the encryption key ID.
pub(super) const PREFIX_LEN: usize = TIME_LEN + codec::SUMMARY_LEN;

/// A fully or partly loaded row.
#[derive(Clone)]
pub(super) enum Row {
    Full(Bytes),
    /// The first [`PREFIX_LEN`] bytes, and where to read the full row.
    Large(Bytes, RowLocation),
}

#[derive(Clone)]
pub(super) enum RowLocation {
    Memory(Bytes),
    File(Arc<Snapshot>),
}

impl Row {
    pub(super) fn from_bytes(row: &Bytes) -> Self {
        let length = row.get(TIME_LEN..).map_or(0, compress::decoded_len);
        if row.len() > LARGE_ROW_BYTES || length > LARGE_ROW_BYTES {
            Self::Large(row.slice(..PREFIX_LEN.min(row.len())), RowLocation::Memory(row.clone()))
        } else {
            Self::Full(row.clone())
        }
    }

    /// Decodes the row, omitting the response if the row is large.
    pub(super) fn to_slot(&self, id: &RecordId, encoder: &RecordEncoder) -> Result<RecordSlot, DecodeError> {
        match self {
            Self::Full(row) => decode(id, row, encoder),
            Self::Large(prefix, _) => {
                let (updated_at, record) = split(prefix)?;
                Ok(RecordSlot::new(encoder.decode_prefix(id, &record)?, updated_at))
            }
        }
    }

    /// Loads the rest of a large row. Blocks on disk I/O.
    pub(super) fn load_full(self, id: &RecordId) -> Result<Self, AccessError> {
        match self {
            Self::Large(_, location) => location.read(id).map(Self::Full),
            full @ Self::Full(_) => Ok(full),
        }
    }
}

impl RowLocation {
    fn read(self, id: &RecordId) -> Result<Bytes, AccessError> {
        match self {
            Self::Memory(row) => Ok(row),
            // The prefix came from the same snapshot, so the row must exist.
            Self::File(snapshot) => {
                Ok(snapshot.large_row(id)?.ok_or(DecodeError::Corrupt("the stored response is missing"))?)
            }
        }
    }
}

/// A large record to be read off the writer thread.
pub(super) struct DeferredRead {
    pub(super) id: RecordId,
    pub(super) location: RowLocation,
    pub(super) encoder: RecordEncoder,
    /// When the writer thread found the row. The record's age and expiry are computed for this time.
    pub(super) now: StoreTime,
}

impl DeferredRead {
    /// Reads and decodes the record. Blocks on disk I/O.
    pub(super) fn read(self) -> Result<Option<StoredRecord>, AccessError> {
        let row = self.location.read(&self.id)?;
        Ok(decode(&self.id, &row, &self.encoder)?.get(self.now))
    }
}

/// Encodes the record in `slot`, or returns `None` if it is empty.
pub(super) fn encode(id: &RecordId, slot: &RecordSlot, encoder: &RecordEncoder) -> Option<Bytes> {
    let (record, updated_at) = slot.entry()?;
    Some(join(updated_at, &encoder.encode(id, record)))
}

fn decode(id: &RecordId, row: &Bytes, encoder: &RecordEncoder) -> Result<RecordSlot, DecodeError> {
    let (updated_at, record) = split(row)?;
    Ok(RecordSlot::new(encoder.decode(id, &record)?, updated_at))
}

/// Returns a row's summary and update time, using only its prefix.
pub(super) fn summarize(id: &RecordId, row: &[u8], now: StoreTime) -> Result<(RecordSummary, StoreTime), DecodeError> {
    let prefix = Bytes::copy_from_slice(row.get(..PREFIX_LEN).unwrap_or(row));
    let (updated_at, record) = split(&prefix)?;
    Ok((codec::decode_summary(id, &record, |_| now.since(updated_at))?, updated_at))
}

/// Converts a claim to an unknown outcome as of `now`. Returns `None` if the row is not a claim, is unreadable or is
/// past its retention.
pub(super) fn expire_claim(id: &RecordId, row: &Bytes, now: StoreTime) -> Option<Bytes> {
    let (updated_at, record) = split(row).ok()?;
    let stored = RecordSlot::new(codec::decode(id, &record).ok()?, updated_at).get(now)?;
    // Neither state contains a response, so no encryption is needed.
    let is_claimed = matches!(stored.record.state, State::Claimed);
    is_claimed.then(|| join(now, &codec::encode(id, &stored.record.with_lease_expired())))
}

fn join(updated_at: StoreTime, record: &[u8]) -> Bytes {
    [nanos(updated_at).to_be_bytes().as_slice(), record].concat().into()
}

/// Splits a row into its timestamp and encoded record.
fn split(row: &Bytes) -> Result<(StoreTime, Bytes), DecodeError> {
    let Some((time, _)) = row.split_first_chunk::<TIME_LEN>() else {
        return Err(DecodeError::Corrupt("the row is too short to contain a timestamp"));
    };
    Ok((StoreTime(Duration::from_nanos(u64::from_be_bytes(*time))), row.slice(TIME_LEN..)))
}

/// Converts to nanoseconds since the Unix epoch, saturating in the year 2554.
pub(super) fn nanos(time: StoreTime) -> u64 {
    u64::try_from(time.0.as_nanos()).unwrap_or(u64::MAX)
}
