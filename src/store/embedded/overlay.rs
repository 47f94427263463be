//! A read view that combines the database with journaled rows not yet merged into it.
//!
//! Lookups try the newest layer first: recent rows, then segments pending a merge, then the database snapshot. All
//! layers are durable.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    sync::Arc,
};

use bytes::Bytes;

use super::{
    row::{PREFIX_LEN, Row, summarize},
    space,
    tables::{AccessError, Snapshot},
};
use crate::{
    idempotency::{RecordId, StoreTime},
    store::listing::{Cursor, ListedRecord, MAX_PAGE_SIZE, Page},
};

/// Changed rows by record ID. `None` is a deletion.
#[derive(Default)]
pub(super) struct Rows {
    rows: BTreeMap<RecordId, Option<Bytes>>,
    size: u64,
}

impl Rows {
    pub(super) fn get(&self, id: &RecordId) -> Option<&Option<Bytes>> {
        self.rows.get(id)
    }

    pub(super) fn put(&mut self, id: RecordId, row: Option<Bytes>) {
        let size = |row: &Option<Bytes>| space::stored_size(row.as_ref().map(Bytes::len));
        self.size += size(&row);
        if let Some(previous) = self.rows.insert(id, row) {
            self.size -= size(&previous);
        }
    }

    pub(super) fn extend(&mut self, newer: Self) {
        newer.rows.into_iter().for_each(|(id, row)| self.put(id, row));
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&RecordId, Option<&Bytes>)> {
        self.rows.iter().map(|(id, row)| (id, row.as_ref()))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the estimated bytes these rows add to the database, assuming they replace nothing.
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Returns the first bytes of each row whose ID is greater than `after`, for at most one page plus one row.
    fn page(&self, after: Option<&RecordId>) -> Vec<(RecordId, Option<Bytes>)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let prefix = |row: &Bytes| Bytes::copy_from_slice(row.get(..PREFIX_LEN).unwrap_or(row));
        let rows = self.rows.range((from, Bound::Unbounded)).take(MAX_PAGE_SIZE + 1);
        rows.map(|(id, row)| (*id, row.as_ref().map(prefix))).collect()
    }
}

pub(super) struct Overlay {
    pub(super) recent: Rows,
    /// Oldest first.
    pub(super) pending: VecDeque<Arc<Rows>>,
    pub(super) snapshot: Arc<Snapshot>,
}

impl Overlay {
    pub(super) fn row(&self, id: &RecordId) -> Result<Option<Row>, AccessError> {
        let pending = || self.pending.iter().rev().find_map(|rows| rows.get(id));
        match self.recent.get(id).or_else(pending) {
            Some(row) => Ok(row.as_ref().map(Row::from_bytes)),
            None => self.snapshot.row(id),
        }
    }

    /// Captures the data needed to list the records after `after`.
    pub(super) fn listing(&self, after: Option<RecordId>, limit: usize, now: StoreTime) -> DeferredListing {
        let layers = self.pending.iter().map(|rows| &**rows).chain([&self.recent]);
        let layers = layers.map(|rows| rows.page(after.as_ref())).collect();
        let limit = limit.clamp(1, MAX_PAGE_SIZE);
        DeferredListing { snapshot: Arc::clone(&self.snapshot), layers, after, limit, now }
    }
}

/// The inputs for a listing page, which is assembled off the writer thread.
pub(super) struct DeferredListing {
    snapshot: Arc<Snapshot>,
    /// Unmerged rows, oldest layer first.
    layers: Vec<Vec<(RecordId, Option<Bytes>)>>,
    after: Option<RecordId>,
    limit: usize,
    now: StoreTime,
}

impl DeferredListing {
    /// Returns up to `limit` record summaries in ID order. Blocks on disk I/O.
    pub(super) fn read(self) -> Result<Page, AccessError> {
        let mut stored = Vec::with_capacity(self.limit + 1);
        for row in self.snapshot.rows(self.after.as_ref())?.take(self.limit + 1) {
            let (id, row) = row?;
            stored.push((id, Some(row)));
        }
        // Each layer supplies a limited number of rows. End the page at the lowest ID where a layer reached its limit,
        // because that layer's later rows were not fetched.
        let mut rows = BTreeMap::new();
        let mut end: Option<RecordId> = None;
        let layers = self.layers.into_iter().map(|layer| (layer, MAX_PAGE_SIZE));
        for (mut layer, limit) in [(stored, self.limit)].into_iter().chain(layers) {
            if layer.len() > limit {
                layer.truncate(limit);
                let last = layer.last().map(|(id, _)| *id);
                end = end.min(last).or(last);
            }
            rows.extend(layer);
        }
        let mut page = Page { records: Vec::new(), next: end.map(Cursor::After) };
        let mut last = None;
        for (id, row) in rows {
            if end.is_some_and(|end| id > end) {
                break;
            }
            if page.records.len() == self.limit {
                page.next = last.map(Cursor::After);
                break;
            }
            last = Some(id);
            let Some(row) = row else { continue };
            let summary = summarize(&id, &row, self.now).map(|(summary, _)| summary);
            if !matches!(&summary, Ok(summary) if summary.idle >= summary.retention) {
                page.records.push(ListedRecord { id, summary });
            }
        }
        Ok(page)
    }
}
