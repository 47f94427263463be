//! Rebuilds the index in three stages:
//!
//! 1. Each set that is not marked [`COMPLETE`] is marked [`BUILDING`].
//! 2. A scan of the whole store adds the unresolved records, one page in each step.
//! 3. Each set that is still marked [`BUILDING`] is marked [`COMPLETE`].
//!
//! All instances share one scan, and each step advances its [`Position`] in Redis by
//! compare-and-swap. If two instances take the same step, the one that loses the swap pauses. If an
//! instance stops, another continues from the stored position.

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
            scripts::{self, Expiry, Script, Swapped},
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
        if self.has_missed_claim.load(Relaxed) {
            self.invalidate().await?;
            self.has_missed_claim.store(false, Relaxed);
            // Without a pause, additions that keep failing would cause continuous scanning.
            return Ok(IndexProgress::Idle);
        }

        let position = Position::read(self).await?;
        let swap = match position.cursor() {
            // No scan is running.
            None => {
                let needs_rebuild = self.mark_incomplete_sets().await?;
                if !needs_rebuild {
                    return Ok(IndexProgress::Idle);
                }
                position.move_to(&Cursor::Start).await?
            }
            Some(cursor) => match self.index_page(&cursor).await? {
                Some(next_page) => position.move_to(&next_page).await?,
                None => self.finish_rebuild(&position).await?,
            },
        };

        match swap {
            SwapResult::Won => Ok(IndexProgress::Rebuilding),
            SwapResult::Lost => Ok(IndexProgress::Idle),
        }
    }

    /// Removes every marker, which causes a rebuild. The other members stay, so their records are
    /// still listed meanwhile.
    pub(crate) async fn invalidate(&self) -> Result<(), StoreError> {
        self.swap_markers(&self.router.partitions, ANY_MARKER, NO_MARKER)
            .await
    }

    async fn mark_incomplete_sets(&self) -> Result<bool, StoreError> {
        // This shortcut takes one command. It returns `false` if it cannot tell, as in a cluster.
        if self.are_all_complete().await {
            return Ok(false);
        }

        let partitions = &self.router.partitions;
        let reads = partitions.iter().map(|partition| {
            let sender = self.sender(partition);
            sender.command::<RawMembers>(read_marker(partition))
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

    /// Adds the unresolved records on one page of a scan, and returns the page to scan next, or
    /// `None` if this one was the last.
    async fn index_page(&self, cursor: &Cursor) -> Result<Option<Cursor>, StoreError> {
        let Some(page) = scan::page(&self.router, cursor, RECORDS_PER_STEP).await? else {
            // The cursor is not valid for this store, so the scan starts again.
            return Ok(Some(Cursor::Start));
        };

        let mut additions = Vec::new();
        for (id, row) in &page.records {
            if RowState::of(id, row) == RowState::Unresolved {
                let partition = self.router.partition_of(id);
                additions.push(add_member(self.sender(partition), partition, id));
            }
        }
        try_join_all(additions).await?;

        Ok(page.next)
    }

    /// Ends the scan and marks the sets as complete, unless another instance has moved `position`.
    async fn finish_rebuild(&self, position: &Position<'_>) -> Result<SwapResult, StoreError> {
        let swap = position.clear().await?;
        if swap == SwapResult::Won {
            // A set that was deleted during the scan may lack records of earlier pages. It has lost
            // its `BUILDING` marker too, so it stays incomplete until the next rebuild.
            self.swap_markers(&self.router.partitions, BUILDING, COMPLETE)
                .await?;
            tracing::info!("built the index of unresolved records");
        }
        Ok(swap)
    }

    async fn swap_markers(
        &self,
        partitions: impl IntoIterator<Item = &Partition>,
        expected: &str,
        new: &str,
    ) -> Result<(), StoreError> {
        let arguments = (expected, new);
        let mut swaps = Vec::new();
        for partition in partitions {
            swaps.push(SWAP_MARKER.run(self.sender(partition), &partition.index_key, &arguments));
        }

        for result in join_all(swaps).await {
            result?;
        }
        Ok(())
    }
}

/// The scan's position, as it was read from Redis. The value is empty between rebuilds, and
/// otherwise `{layout}{cursor} {nonce}`. The scan restarts if the layout changes, because it could
/// otherwise miss records. The nonce lets two instances that have reached the same page tell whose
/// value was stored.
struct Position<'a> {
    index: &'a Index,
    /// The Redis key, which is in the first partition.
    key: String,
    /// The value that was read, or `None` if the key was missing.
    value: Option<Vec<u8>>,
    /// The current layout, which may differ from the one in `value`.
    layout: String,
}

#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SwapResult {
    Won,
    /// Another instance has stored a different value.
    Lost,
}

impl<'a> Position<'a> {
    async fn read(index: &'a Index) -> Result<Self, StoreError> {
        let layout = index.router.layout().await?;
        let first_partition = &index.router.partitions[0];
        let key = first_partition.key("reindex");
        let value = index
            .sender(first_partition)
            .command(Cmd::get(&key))
            .await?;

        Ok(Self {
            index,
            key,
            value,
            layout,
        })
    }

    /// Returns the next page of the running scan. Returns `None` if there is no scan to continue,
    /// because the value is missing, empty, malformed or from another layout.
    fn cursor(&self) -> Option<Cursor> {
        let text = str::from_utf8(self.value.as_deref()?).ok()?;
        let (cursor, _nonce) = text.strip_prefix(&self.layout)?.split_once(' ')?;
        cursor.parse().ok()
    }

    async fn move_to(&self, cursor: &Cursor) -> Result<SwapResult, StoreError> {
        // A missing random number is harmless. At worst, two instances both believe that they have
        // won a swap, and scan the same page.
        let nonce = getrandom::u32().unwrap_or_default();
        let layout = &self.layout;
        let value = format!("{layout}{cursor} {nonce}");
        self.swap(value.as_bytes()).await
    }

    /// Stores that no scan is running.
    async fn clear(&self) -> Result<SwapResult, StoreError> {
        self.swap(b"").await
    }

    /// Stores `new` if Redis still holds the value that was read.
    async fn swap(&self, new: &[u8]) -> Result<SwapResult, StoreError> {
        let sender = self.index.sender(&self.index.router.partitions[0]);
        let expected = self.value.as_deref();
        let swapped: Swapped<Vec<u8>> =
            scripts::swap(sender, &self.key, expected, new, Expiry::Never).await?;

        if swapped.stored.as_deref() == Some(new) {
            Ok(SwapResult::Won)
        } else {
            Ok(SwapResult::Lost)
        }
    }
}
