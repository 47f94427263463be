//! The *position* of the scan that rebuilds the index. It is stored in Redis, so that all instances
//! share one scan, and is advanced by compare-and-swap.
//!
//! The value is empty between rebuilds, and otherwise has the form `{layout}{cursor} {nonce}`:
//!
//! - `layout` is a hash of which Redis server has which partitions. The scan restarts if that
//!   changes, because it could otherwise miss records.
//! - `cursor` identifies the next page of the scan.
//! - `nonce` is a random number. It makes the values of two instances differ even if they have
//!   reached the same page, so that each can tell whether its own value was stored.

use redis::Cmd;

use crate::store::{
    StoreError,
    backend::{
        listing::Cursor,
        redis::{
            index::Index,
            scripts::{self, Expiry, Swapped},
        },
    },
};

/// The scan's position, as it was read from Redis. The value is empty between rebuilds, and
/// otherwise `{layout}{cursor} {nonce}`. The scan restarts if the layout changes, because it could
/// otherwise miss records. The nonce lets two instances that have reached the same page tell whose
/// value was stored.
pub(super) struct Position<'a> {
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
pub(super) enum SwapResult {
    Won,
    /// Another instance has stored a different value.
    Lost,
}

impl<'a> Position<'a> {
    pub(super) async fn read(index: &'a Index) -> Result<Self, StoreError> {
        let layout = index.router.layout().await?;
        let first_partition = &index.router.partitions[0];
        let key = first_partition.key("reindex");
        let value = index.route(first_partition).command(Cmd::get(&key)).await?;

        Ok(Self {
            index,
            key,
            value,
            layout,
        })
    }

    /// Returns the next page of the running scan. Returns `None` if there is no scan to continue,
    /// because the value is missing, empty, malformed or from another layout.
    pub(super) fn cursor(&self) -> Option<Cursor> {
        let text = str::from_utf8(self.value.as_deref()?).ok()?;
        let (cursor, _nonce) = text.strip_prefix(&self.layout)?.split_once(' ')?;
        cursor.parse().ok()
    }

    pub(super) async fn move_to(&self, cursor: &Cursor) -> Result<SwapResult, StoreError> {
        // A missing random number is harmless. At worst, two instances both believe that they have
        // won a swap, and scan the same page.
        let nonce = getrandom::u32().unwrap_or_default();
        let layout = &self.layout;
        let value = format!("{layout}{cursor} {nonce}");
        self.swap(value.as_bytes()).await
    }

    /// Stores that no scan is running.
    pub(super) async fn clear(&self) -> Result<SwapResult, StoreError> {
        self.swap(b"").await
    }

    /// Stores `new` if Redis still holds the value that was read.
    async fn swap(&self, new: &[u8]) -> Result<SwapResult, StoreError> {
        let route = self.index.route(&self.index.router.partitions[0]);
        let expected = self.value.as_deref();
        let swapped: Swapped<Vec<u8>> =
            scripts::swap(route, &self.key, expected, new, Expiry::Never).await?;

        if swapped.stored.as_deref() == Some(new) {
            Ok(SwapResult::Won)
        } else {
            Ok(SwapResult::Lost)
        }
    }
}
