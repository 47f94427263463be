//! Rebuilds the index of unresolved records, which has one sorted set in each partition.
//!
//! A set has a member for each claimed or unknown record of its partition, and is *complete* if
//! none is missing. One special member, the *marker*, says whether it is complete. A rebuild has
//! three stages:
//!
//! 1. Each set that is not marked [`COMPLETE`] is marked [`BUILDING`].
//! 2. A scan of the whole store adds the unresolved records, one page in each step.
//! 3. Each set that is still marked [`BUILDING`] is marked [`COMPLETE`].
//!
//! All instances share one scan. Its *position* is stored in Redis, and each step advances it by
//! compare-and-swap. If two instances take the same step, the one that loses the swap pauses. If an
//! instance stops, another continues from the stored position.
//!
//! The position is empty between rebuilds, and otherwise has the form `{layout}{cursor} {nonce}`:
//!
//! - `layout` is a hash of which Redis server has which partitions. The scan restarts if that
//!   changes, because it could otherwise miss records.
//! - `cursor` identifies the next page of the scan.
//! - `nonce` is a random number. It makes the values of two instances differ even if they have
//!   reached the same page, so that each can tell whether its own value was stored.

use std::sync::{LazyLock, atomic::Ordering::Relaxed};

use futures_util::future::{join_all, try_join_all};
use redis::Cmd;

use super::{
    BUILDING, COMPLETE, Index, RawMembers, RowState, add_member, is_complete_marker, read_marker,
};
use crate::store::{
    StoreError,
    backend::{
        listing::{Cursor, IndexProgress},
        redis::{
            partition::Partition,
            scan,
            scripts::{self, Expiry, Script},
        },
    },
};

static SWAP_MARKER: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../scripts/swap_index_marker.lua")));

/// In `swap_index_marker.lua`, this matches any marker, and a set without one.
const ANY_MARKER: &str = "*";
/// In `swap_index_marker.lua`, this stands for no marker.
const NO_MARKER: &str = "";

const RECORDS_PER_STEP: usize = 500;

impl Index {
    /// Runs one step of a rebuild, or starts one if the index is incomplete.
    ///
    /// The result `Rebuilding` asks the caller to run the next step soon. `Idle` asks it to pause,
    /// even if the index is still incomplete.
    pub(crate) async fn maintain(&self) -> Result<IndexProgress, StoreError> {
        // This flag is set if this instance has failed to add a claim to the index. A set that is
        // marked complete may then not be, so all sets must be rebuilt.
        if self.has_missed_claim.load(Relaxed) {
            self.invalidate().await?;
            self.has_missed_claim.store(false, Relaxed);
            // Without a pause, additions that keep failing would cause continuous scanning.
            return Ok(IndexProgress::Idle);
        }

        // There is one position for the whole store, which the first partition holds.
        let layout = self.router.layout().await?;
        let first_partition = &self.router.partitions[0];
        let key = first_partition.key("reindex");
        let stored: Option<Vec<u8>> = self.route(first_partition).command(Cmd::get(&key)).await?;

        let next_position = match Position::parse(stored.as_deref(), &layout) {
            Position::At(cursor) => self.index_page(&cursor).await?,
            Position::NotScanning => {
                let needs_rebuild = self.mark_incomplete_sets().await?;
                if !needs_rebuild {
                    return Ok(IndexProgress::Idle);
                }
                Position::At(Cursor::Start)
            }
        };

        // The swap replaces the position only if it is still the one that was read above. It
        // returns the value that Redis holds afterwards.
        let encoded = next_position.encode(&layout).into_bytes();
        let route = self.route(first_partition);
        let swapped =
            scripts::swap(route, &key, stored.as_deref(), &encoded, Expiry::Never).await?;
        let has_won_swap = swapped.stored == Some(encoded);
        if !has_won_swap {
            return Ok(IndexProgress::Idle);
        }

        // Only `index_page` can have led to `NotScanning` here, by indexing the last page.
        let has_scan_ended = next_position == Position::NotScanning;
        if has_scan_ended {
            // A set that was deleted during the scan may lack records of earlier pages. It has lost
            // its `BUILDING` marker too, so it stays incomplete until the next rebuild.
            self.swap_markers(&self.router.partitions, BUILDING, COMPLETE)
                .await?;
            tracing::info!("built the index of unresolved records");
        }
        Ok(IndexProgress::Rebuilding)
    }

    /// Removes every marker, which causes a rebuild. The other members stay, so their records are
    /// still listed meanwhile.
    pub(crate) async fn invalidate(&self) -> Result<(), StoreError> {
        self.swap_markers(&self.router.partitions, ANY_MARKER, NO_MARKER)
            .await
    }

    /// Marks each set that is not complete as [`BUILDING`], and returns whether there is one.
    async fn mark_incomplete_sets(&self) -> Result<bool, StoreError> {
        // This shortcut takes one command. It returns `false` if it cannot tell, as in a cluster.
        if self.are_all_complete().await {
            return Ok(false);
        }

        let partitions = &self.router.partitions;
        let reads = partitions.iter().map(|partition| {
            let route = self.route(partition);
            route.command::<RawMembers>(read_marker(partition))
        });
        let markers = join_all(reads).await;

        let mut incomplete = Vec::new();
        for (partition, marker) in partitions.iter().zip(markers) {
            match marker {
                Ok(marker) if is_complete_marker(&marker) => {}
                // `Corrupt` means that the key is not a sorted set. Marking it replaces it.
                Ok(_) | Err(StoreError::Corrupt(_)) => incomplete.push(partition),
                Err(error) => return Err(error),
            }
        }
        if incomplete.is_empty() {
            return Ok(false);
        }

        self.swap_markers(incomplete, ANY_MARKER, BUILDING).await?;
        Ok(true)
    }

    /// Adds the unresolved records on one page of a scan, and returns the position after it.
    async fn index_page(&self, cursor: &Cursor) -> Result<Position, StoreError> {
        let Some(page) = scan::page(&self.router, cursor, RECORDS_PER_STEP).await? else {
            // The cursor is not from this store.
            return Ok(Position::At(Cursor::Start));
        };

        let mut additions = Vec::new();
        for (id, row) in &page.records {
            if RowState::of(id, row) == RowState::Unresolved {
                let partition = self.router.partition_of(id);
                additions.push(add_member(self.route(partition), partition, id));
            }
        }
        try_join_all(additions).await?;

        Ok(page.next.map_or(Position::NotScanning, Position::At))
    }

    /// Sets the marker to `new` in each of the `partitions` whose marker matches `expected`.
    async fn swap_markers(
        &self,
        partitions: impl IntoIterator<Item = &Partition>,
        expected: &str,
        new: &str,
    ) -> Result<(), StoreError> {
        let arguments = (expected, new);
        let mut swaps = Vec::new();
        for partition in partitions {
            swaps.push(SWAP_MARKER.run(self.route(partition), &partition.index_key, &arguments));
        }

        for result in join_all(swaps).await {
            result?;
        }
        Ok(())
    }
}

/// How far the scan of a rebuild has got.
#[derive(Debug, PartialEq, Eq)]
enum Position {
    /// No scan is running, or the scan has just ended.
    NotScanning,
    /// The scan continues at this page.
    At(Cursor),
}

impl Position {
    /// Parses the `stored` position. One that is malformed, or from another `layout`, counts as
    /// `NotScanning`.
    fn parse(stored: Option<&[u8]>, layout: &str) -> Self {
        let cursor = stored.and_then(|bytes| parse_cursor(bytes, layout));
        cursor.map_or(Self::NotScanning, Self::At)
    }

    /// Returns the value to store, with a new nonce.
    fn encode(&self, layout: &str) -> String {
        let Self::At(cursor) = self else {
            return String::new();
        };

        // A missing random number is harmless. At worst, two instances both believe that they have
        // won a swap, and scan the same page.
        let nonce = getrandom::u32().unwrap_or_default();
        format!("{layout}{cursor} {nonce}")
    }
}

fn parse_cursor(position: &[u8], layout: &str) -> Option<Cursor> {
    let position = str::from_utf8(position).ok()?;
    let (cursor, _nonce) = position.strip_prefix(layout)?.split_once(' ')?;
    cursor.parse().ok()
}
