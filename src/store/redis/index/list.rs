//! Lists unresolved records by merging the indexes of all primaries in ID order.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::Relaxed},
};

use futures_util::future::join_all;

use super::{
    Index, on_node,
    shard::{ID_LEN, Remote, Shard},
};
use crate::{
    idempotency::{RecordId, codec, swap::Phase},
    store::{
        StoreError,
        backend::{Row, RowPage},
        listing::{Cursor, Page},
        redis::{
            conn::{errors::to_store_error, node::NodeConnections},
            ops::list::{Rows, locate_summaries},
            redis_key_for,
            topology::{Preflight, Primary},
        },
    },
};

/// The reply to `ZRANGE`.
type Members = Vec<Vec<u8>>;

/// Members read from one shard, in order. The default stands for a shard that could not be read.
#[derive(Default)]
struct Entries {
    members: Vec<(RecordId, String)>,
    is_complete: bool,
}

impl Index {
    /// See [`Selection::Unresolved`](crate::store::backend::Selection). A primary that fails makes the page
    /// incomplete, so that the records on the others are still counted.
    pub(crate) async fn page(&self, after: Option<RecordId>, limit: usize) -> RowPage {
        let layout = self.layout().clone();
        let mut reads = Vec::new();
        for (primary, shard) in &layout.shards {
            reads.push(self.read_entries(primary, shard, after, limit + 1));
        }
        let entries = join_all(reads).await;
        let mut is_complete = layout.covers_all_keys && entries.iter().all(|entries| entries.is_complete);
        // A record can have several members, so a page may hold fewer records than `limit`.
        let mut merged: Vec<RecordId> =
            entries.iter().flat_map(|entries| &entries.members).map(|(id, _)| *id).collect();
        merged.sort_unstable();
        let next = merged.get(limit - 1).copied().filter(|_| merged.len() > limit);

        let mut reads = Vec::new();
        for ((primary, shard), Entries { mut members, .. }) in layout.shards.iter().zip(entries) {
            members.retain(|(id, _)| next.is_none_or(|last| *id <= last));
            if !members.is_empty() {
                reads.push(self.read_and_prune(primary, shard, members));
            }
        }
        // A record whose slot has moved can be in two indexes.
        let mut records = BTreeMap::new();
        for read in join_all(reads).await {
            is_complete &= read.is_ok();
            records.extend(read.unwrap_or_default());
        }
        Page { records: records.into_iter().collect(), next: next.map(Cursor::After), is_complete }
    }

    async fn read_entries(&self, primary: &Primary, shard: &Shard, after: Option<RecordId>, limit: usize) -> Entries {
        // `~` sorts after every suffix.
        let from = after.map_or_else(|| "-".to_owned(), |id| format!("({id}~"));
        let mut commands = redis::pipe();
        // The marker is read twice, because the index may be deleted or completed between these commands.
        commands.add_command(shard.read_marker());
        commands.add_command(shard.read_range(&from, "(~", limit));
        commands.add_command(shard.read_marker());
        // `BYLEX` can omit entries unless all scores are equal.
        for scores in [["-inf", "(0"], ["(0", "+inf"]] {
            commands.cmd("ZRANGE").arg(&shard.key).arg(&scores[..]).arg("BYSCORE").arg("LIMIT").arg(0).arg(1);
        }
        let read = |conns: Arc<NodeConnections>| async move {
            let mut connection = conns.connection(false);
            let reply = commands.query_async::<(Members, Members, Members, Members, Members)>(&mut connection).await;
            let (before, members, marker, negative, positive) = reply.map_err(to_store_error)?;
            let count = members.len();
            let parse = |member| {
                let member = String::from_utf8(member).ok()?;
                Some((member.get(..ID_LEN)?.parse().ok()?, member))
            };
            let members: Vec<_> = members.into_iter().filter_map(parse).collect();
            let is_valid = members.len() == count
                && marker.iter().all(|marker| marker.is_ascii())
                && negative.is_empty()
                && positive.is_empty();
            if !is_valid {
                // A rebuild visits only records, so it would not remove an invalid member.
                redis::cmd("DEL").arg(&shard.key).query_async::<()>(&mut connection).await.map_err(to_store_error)?;
                tracing::warn!(index = shard.key, "the index of unresolved records is corrupt; rebuilding it");
            }
            let is_marked =
                before == marker && marker.first().map(Vec::as_slice) == Some(shard.complete_marker.as_bytes());
            Ok::<_, StoreError>(Entries {
                members,
                is_complete: is_valid && is_marked && !shard.missed_write.load(Relaxed),
            })
        };
        // Maintenance reads the same key, and reports the error.
        on_node(&primary.supervised, self.deadline(), read).await.unwrap_or_default()
    }

    /// Returns the records of `members` that are unresolved or unreadable, and removes the other members.
    async fn read_and_prune(
        &self,
        primary: &Primary,
        shard: &Shard,
        members: Vec<(RecordId, String)>,
    ) -> Result<Rows, StoreError> {
        let mut ids: Vec<RecordId> = members.iter().map(|(id, _)| *id).collect();
        ids.dedup();
        let ids = &ids[..];
        let read = |conns: Arc<NodeConnections>| async move { locate_summaries(&conns, &self.namespace, ids).await };
        let (mut records, moved) = on_node(&primary.supervised, self.deadline(), read).await?;
        let mut reads = Vec::new();
        for id in moved {
            reads.push(self.read_moved(id));
        }
        for read in join_all(reads).await {
            records.extend(read?);
        }
        records
            .retain(|(id, row)| !codec::decode_header(id, &row.bytes).is_ok_and(|head| head.phase == Phase::Completed));

        let live: BTreeSet<RecordId> = records.iter().map(|(id, _)| *id).collect();
        let stale: Vec<_> =
            members.into_iter().filter(|(id, _)| !live.contains(id)).map(|(_, member)| member).collect();
        let prune = |conns: Arc<NodeConnections>| async move { shard.update(&conns, &stale, Remote::Remove).await };
        // Listing must work while Redis rejects writes.
        if let Err(error) = on_node(&primary.supervised, self.deadline(), prune).await {
            tracing::debug!(%error, "failed to remove stale index entries");
        }
        Ok(records)
    }

    /// Reads a record whose slot has moved or is migrating, following redirects.
    async fn read_moved(&self, id: RecordId) -> Result<Option<(RecordId, Row)>, StoreError> {
        let read = |conns: NodeConnections| async move {
            match locate_summaries(&conns, &self.namespace, &[id]).await {
                Ok((mut records, moved)) if moved.is_empty() => Ok(records.pop()),
                Ok(_) => Err(StoreError::Refused("the record is on another cluster node".to_owned())),
                Err(error) => Err(error),
            }
        };
        self.topology.run(&redis_key_for(&self.namespace, &id), Preflight::NotRequired, self.deadline(), read).await
    }
}
