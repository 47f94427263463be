//! Pages and cursors for listing records.
//!
//! A listing is not a snapshot. A record that exists throughout appears exactly once (at least once
//! on Redis). Records created or deleted during the listing may or may not appear.

use std::{fmt, str::FromStr};

use bytes::Bytes;
use oncegate_core::idempotency::{RecordId, RecordSummary, record::codec::DecodeError};

pub(crate) const MAX_PAGE_SIZE: usize = 500;

/// Maximum number of record IDs in a cursor, which has to fit in a URL.
pub(crate) const MAX_PENDING_IDS: usize = 100;

/// A position in a listing. Only the store that returned it can interpret it.
///
/// In its text form, record IDs and Redis cursors are hexadecimal:
///
/// | Cursor | Text |
/// |---|---|
/// | `Start` | The empty string |
/// | `After` | `b<record ID>` |
/// | `Scan` that continues | `s<node>-<cursor>`, then `-<record ID>` for each pending ID |
/// | `Scan` that has ended | `e`, then `-<record ID>` for each pending ID |
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cursor {
    /// The start of the listing.
    Start,
    /// After this record ID, for stores that keep records sorted.
    After(RecordId),
    /// In the middle of a Redis `SCAN`.
    Scan {
        /// Where the scan continues, or `None` if it has ended.
        next: Option<ScanPosition>,
        /// IDs already scanned that did not fit on the previous page.
        pending: Vec<RecordId>,
    },
}

/// A position in a `SCAN` of each Redis primary in turn. The default is the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanPosition {
    /// The index of the primary; 0 outside a cluster.
    pub node: u16,
    /// The cursor on that primary.
    pub cursor: u64,
}

impl Cursor {
    /// Returns the ID after which a listing in ID order continues, or `None` at its start.
    ///
    /// # Errors
    /// Fails if the cursor is from a Redis `SCAN`, which has no such order.
    pub fn last_id(&self) -> Result<Option<RecordId>, InvalidCursor> {
        match self {
            Self::Start => Ok(None),
            Self::After(id) => Ok(Some(*id)),
            Self::Scan { .. } => Err(InvalidCursor),
        }
    }
}

/// One page of records. An empty page does not imply the end of the listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T = ListedRecord> {
    /// The unexpired records.
    pub records: Vec<T>,
    /// The cursor for the next page, or `None` at the end.
    pub next: Option<Cursor>,
    /// False if the page comes from an index that may lack records. Only a full listing finds
    /// those.
    pub is_complete: bool,
}

/// The result of one step of index maintenance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexProgress {
    /// This instance has nothing to do for now.
    Idle,
    /// A rebuild advanced, and the next step can follow.
    Rebuilding,
}

/// One entry of a [`Page`].
#[derive(Clone, derive_more::Debug, PartialEq, Eq)]
pub struct ListedRecord {
    /// The record ID.
    pub id: RecordId,
    /// The record without its response, or the reason it cannot be decoded.
    pub summary: Result<RecordSummary, DecodeError>,
    /// The encoded record, if the scan has returned all of it.
    #[debug(skip)]
    pub(in crate::store) whole_row: Option<Bytes>,
}

/// A [`Cursor`] is malformed, or is from another kind of listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid cursor")]
pub struct InvalidCursor;

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start => Ok(()),
            Self::After(id) => write!(f, "b{id}"),
            Self::Scan { next, pending } => {
                match next {
                    Some(ScanPosition { node, cursor }) => write!(f, "s{node}-{cursor:x}")?,
                    None => f.write_str("e")?,
                }
                for id in pending {
                    write!(f, "-{id}")?;
                }
                Ok(())
            }
        }
    }
}

impl FromStr for Cursor {
    type Err = InvalidCursor;

    /// Accepts only the canonical form produced by `Display`.
    fn from_str(text: &str) -> Result<Self, InvalidCursor> {
        let cursor = match text.split_at_checked(1) {
            None => Self::Start,
            Some(("b", id)) => Self::After(id.parse().map_err(|_| InvalidCursor)?),
            Some(("s", fields)) => {
                let mut fields = fields.split('-');
                let position = parse_position(&mut fields).ok_or(InvalidCursor)?;
                Self::Scan {
                    next: Some(position),
                    pending: parse_pending_ids(fields)?,
                }
            }
            Some(("e", fields)) => Self::Scan {
                next: None,
                // Each ID follows a hyphen, so the first field is empty.
                pending: parse_pending_ids(fields.split('-').skip(1))?,
            },
            Some(_) => return Err(InvalidCursor),
        };

        if cursor.to_string() != text {
            return Err(InvalidCursor);
        }
        Ok(cursor)
    }
}

fn parse_position<'a>(fields: &mut impl Iterator<Item = &'a str>) -> Option<ScanPosition> {
    let node = fields.next()?;
    let cursor = fields.next()?;
    Some(ScanPosition {
        node: node.parse().ok()?,
        cursor: u64::from_str_radix(cursor, 16).ok()?,
    })
}

fn parse_pending_ids<'a>(
    fields: impl Iterator<Item = &'a str>,
) -> Result<Vec<RecordId>, InvalidCursor> {
    let mut ids = Vec::new();
    for field in fields {
        let id = field.parse().map_err(|_| InvalidCursor)?;
        ids.push(id);
    }

    if ids.len() > MAX_PENDING_IDS {
        return Err(InvalidCursor);
    }
    Ok(ids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_round_trips() {
        let cursors = [
            Cursor::Start,
            Cursor::After(RecordId([0xAB; 32])),
            Cursor::Scan {
                next: Some(ScanPosition::default()),
                pending: Vec::new(),
            },
            Cursor::Scan {
                next: None,
                pending: vec![RecordId([1; 32])],
            },
            Cursor::Scan {
                next: Some(ScanPosition {
                    node: u16::MAX,
                    cursor: u64::MAX,
                }),
                pending: vec![RecordId([1; 32]); MAX_PENDING_IDS],
            },
        ];
        let is_url_safe = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';

        for cursor in cursors {
            let text = cursor.to_string();
            assert_eq!(text.parse(), Ok(cursor), "{text}");
            assert!(text.bytes().all(is_url_safe), "{text}");
        }
    }

    #[test]
    fn malformed_cursors_are_rejected() {
        let uppercase = format!("b{}", "AB".repeat(32));
        let long_id = format!("b{}", "ab".repeat(33));
        let pending_id = format!("-{}", "ab".repeat(32));
        let too_many = format!("s0-0{}", pending_id.repeat(MAX_PENDING_IDS + 1));

        for text in [
            "x", "b", "b00", "s", "s0", "s-1", "s0-", "s0-xyz", "s00-1", "s0-01", "s+1-1",
            "s70000-1", "é", "s0-1-", "s0-1-ab", "e0", "e-", &uppercase, &long_id, &too_many,
        ] {
            assert_eq!(text.parse::<Cursor>(), Err(InvalidCursor), "{text}");
        }
    }
}
