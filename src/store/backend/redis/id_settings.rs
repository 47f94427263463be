//! The key with the ID settings, and a cluster's copies of the mark of a moved store.
//!
//! Every claim depends on a recent read that found no mark. So that no single primary is needed for
//! that, marked settings are copied to each partition. `oncegate migrate` goes on only once all
//! copies are written, so the absence of any one proves that it has not.

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use redis::Cmd;

use super::{
    partition::Partition,
    router::Router,
    scripts::{self, Expiry},
};
use crate::{
    store::{StoreError, backend::MarkCopy, checks::identity::Identity},
    telemetry::log::with_sources,
};

/// The name of the copy within a partition. An empty value counts as no copy.
const COPY: &str = "moved";

impl Router {
    pub(super) async fn read_settings(&self) -> Result<Option<Bytes>, StoreError> {
        self.get(&self.settings_key()).await
    }

    pub(super) async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: &[u8],
    ) -> Result<Option<Bytes>, StoreError> {
        let key = self.settings_key();
        let swapped = scripts::swap(self.sender(&key), &key, expected, new, Expiry::Never).await?;
        let stored: Option<Vec<u8>> = swapped.stored;

        let is_marked = Identity::of(Some(new)).is_some_and(|identity| identity.moved.is_some());
        if self.is_sharded() && is_marked && stored.as_deref() == Some(new) {
            self.copy_mark(new).await?;
        }
        Ok(stored.map(Bytes::from))
    }

    async fn copy_mark(&self, settings: &[u8]) -> Result<(), StoreError> {
        let writes = self.partitions.iter().map(|partition| async move {
            let key = partition.key(COPY);
            scripts::allow_oom(self.sender(&key), "SET", &key, settings).await
        });

        try_join_all(writes).await.map(drop).map_err(|error| {
            let cause = with_sources(&error);
            let text = format!("it is marked as moved, but not on every primary: {cause}");
            StoreError::Indeterminate(text.into())
        })
    }

    /// Asks each connected primary, because one of them may have lost its copies.
    pub(super) async fn read_mark_copy(&self) -> MarkCopy {
        if !self.is_sharded() {
            return MarkCopy::Unavailable;
        }

        let mut reads = Vec::new();
        for primary in self.primaries() {
            if let Some(partition) = primary.partitions.first()
                && primary.node.connections_if_up().is_some()
            {
                reads.push(self.read_copy(partition));
            }
        }

        let mut result = MarkCopy::Unavailable;
        for reply in join_all(reads).await {
            match reply {
                Ok(Some(copy)) => return MarkCopy::Found(copy),
                Ok(None) => result = MarkCopy::Absent,
                Err(_) => {}
            }
        }
        result
    }

    pub(super) async fn remove_mark_copies(&self) -> Result<(), StoreError> {
        if !self.is_sharded() {
            return Ok(());
        }

        let removals = self
            .partitions
            .iter()
            .map(|partition| self.remove_copy(partition));
        join_all(removals).await.into_iter().collect()
    }

    /// Removes a copy that was read before the settings were found unmarked. A move that starts
    /// meanwhile keeps its copy, because each mark is unique.
    async fn remove_copy(&self, partition: &Partition) -> Result<(), StoreError> {
        let Some(copy) = self.read_copy(partition).await? else {
            return Ok(());
        };

        let settings = self.read_settings().await?;
        if Identity::of(settings.as_deref()).is_some_and(|identity| identity.moved.is_none()) {
            let key = partition.key(COPY);
            scripts::swap::<()>(self.sender(&key), &key, Some(&copy), b"", Expiry::Never).await?;
        }
        Ok(())
    }

    async fn read_copy(&self, partition: &Partition) -> Result<Option<Bytes>, StoreError> {
        let copy = self.get(&partition.key(COPY)).await?;
        Ok(copy.filter(|copy| !copy.is_empty()))
    }

    async fn get(&self, key: &str) -> Result<Option<Bytes>, StoreError> {
        let value: Option<Vec<u8>> = self.sender(key).command(Cmd::get(key)).await?;
        Ok(value.map(Bytes::from))
    }

    fn settings_key(&self) -> String {
        format!("{}:settings", self.settings.namespace)
    }
}
