//! Lists the unresolved (claimed or unknown) records from the index.
//!
//! Partitions divide the IDs into ranges, so reading the sets in order yields the IDs in order. A
//! page is complete if it comes from complete sets, and no read failed.

use std::{mem, sync::atomic::Ordering::Relaxed};

use futures_util::future::join_all;
use oncegate_core::idempotency::RecordId;
use redis::{Cmd, ToRedisArgs, pipe};

use super::{
    COMPLETE, Index, RawMembers, RowState, StoredMember, is_complete_marker, read_marker, zrange,
};
use crate::store::{
    StoreError,
    backend::{
        Row, RowPage,
        listing::{Cursor, Page},
        redis::{partition::Partition, scan},
    },
};

/// How many partitions a listing reads at once. More would save round trips, but read members that
/// fit on no page.
const PARTITIONS_PER_READ: usize = 16;

struct Found {
    /// The members in ID order.
    members: Vec<StoredMember>,
    /// Whether each of those sets could be read, and was complete.
    is_complete: bool,
}

impl Found {
    /// Drops the members that belong on later pages, and returns the cursor of the next page if
    /// there are more than `limit` members.
    fn cut_off_at(&mut self, limit: usize) -> Option<Cursor> {
        if self.members.len() <= limit {
            return None;
        }

        // All members of the last record stay, because the next page starts after that record.
        let last_id = self.members[limit - 1].id;
        self.members.retain(|member| member.id <= last_id);
        Some(Cursor::After(last_id))
    }
}

struct SetContents {
    /// The requested range of members, which has not been validated.
    raw_members: RawMembers,
    /// Whether the set was marked as complete both before and after that range was read.
    is_complete: bool,
    /// Whether any member's score is not 0. The range may then lack members.
    has_nonzero_score: bool,
}

impl Index {
    /// Returns up to `limit` unresolved records that follow `after`, in ID order. A partition that
    /// fails only makes the page incomplete, so that the records in the others are still counted.
    pub(crate) async fn page(&self, after: Option<RecordId>, limit: usize) -> RowPage {
        let has_missed_claim = self.has_missed_claim.load(Relaxed);
        let mut found = self.find_members(after, limit).await;
        let is_index_complete = found.is_complete && !has_missed_claim;

        let next = found.cut_off_at(limit);
        let is_only_page = after.is_none() && next.is_none();
        self.was_last_listing_small
            .store(is_index_complete && is_only_page, Relaxed);

        let by_partition = found.members.chunk_by(|one, other| {
            Partition::number_of(&one.id) == Partition::number_of(&other.id)
        });
        let reads = by_partition.map(|members| self.read_and_prune(members));
        let mut records = Vec::new();
        let mut has_failed_read = false;
        for read in join_all(reads).await {
            match read {
                Ok(unresolved) => records.extend(unresolved),
                Err(_) => has_failed_read = true,
            }
        }

        Page {
            records,
            next,
            is_complete: is_index_complete && !has_failed_read,
        }
    }

    /// Returns the members that follow `after`: either all of them, or more than `limit`, which
    /// shows that there is a next page.
    async fn find_members(&self, after: Option<RecordId>, limit: usize) -> Found {
        // One command can read all sets, but the size of its reply cannot be limited. It is
        // therefore used only if the previous listing was complete and fit on one page.
        let may_read_all = after.is_none() && self.was_last_listing_small.load(Relaxed);
        if may_read_all && let Some(members) = self.read_all_sets_at_once().await {
            return Found {
                members,
                is_complete: true,
            };
        }

        self.read_sets_in_order(after, limit).await
    }

    /// Returns the members of all sets with one `ZUNION`. Returns `None` if that fails, as it does
    /// in a cluster, or if a set is incomplete or has an invalid member.
    async fn read_all_sets_at_once(&self) -> Option<Vec<StoredMember>> {
        if !self.are_all_complete().await {
            return None;
        }

        let mut members = self.combine_sets("ZUNION").await?;
        let marker = COMPLETE.as_bytes();
        members.retain(|member| member != marker);
        members.sort_unstable();

        // A set that was deleted since the first check would have contributed no members.
        if !self.are_all_complete().await {
            return None;
        }
        members
            .iter()
            .map(|member| StoredMember::parse(member))
            .collect()
    }

    /// Reads the sets from the partition of `after` on, until it has more than `limit` members.
    async fn read_sets_in_order(&self, after: Option<RecordId>, limit: usize) -> Found {
        let mut members = Vec::new();
        let mut is_complete = true;
        let first_partition = after.as_ref().map_or(0, Partition::number_of);

        for partitions in self.router.partitions[first_partition..].chunks(PARTITIONS_PER_READ) {
            let reads = partitions
                .iter()
                .map(|partition| self.read_valid_members(partition, after, limit + 1));
            for read in join_all(reads).await {
                match read {
                    Ok(found) => {
                        members.extend(found.members);
                        is_complete &= found.is_complete;
                    }
                    // The error is dropped here. The periodic check for a rebuild,
                    // `Index::maintain`, reads the same keys and reports it.
                    Err(_) => is_complete = false,
                }
            }

            if members.len() > limit {
                break;
            }
        }

        Found {
            members,
            is_complete,
        }
    }

    /// Returns up to `limit` of the partition's members that follow the record `after`. Deletes the
    /// set if it is *corrupt*: a member is malformed, belongs to another partition, or has a score
    /// other than 0.
    async fn read_valid_members(
        &self,
        partition: &Partition,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<Found, StoreError> {
        // To save a round trip, a write that makes a member stale only queues its removal. These
        // members are removed first, so that they do not fill the page.
        let queued = mem::take(&mut *self.removals[partition.number].lock());
        self.remove_stale_members(partition, &queued).await;

        let contents = self.read_set(partition, after, limit).await?;
        let members: Vec<_> = contents
            .raw_members
            .iter()
            .filter_map(|member| StoredMember::parse(member))
            .filter(|member| Partition::number_of(&member.id) == partition.number)
            .collect();

        let has_invalid_member = members.len() != contents.raw_members.len();
        let is_corrupt = has_invalid_member || contents.has_nonzero_score;
        if is_corrupt {
            self.delete_corrupt_set(partition).await?;
        }

        Ok(Found {
            members,
            is_complete: contents.is_complete && !is_corrupt,
        })
    }

    /// Removes `members` and ignores a failure, because listing must work while Redis rejects
    /// writes. If the failure is a missing permission, it deletes the whole set instead.
    async fn remove_stale_members(&self, partition: &Partition, members: &[impl ToRedisArgs]) {
        if members.is_empty() {
            return;
        }

        let sender = self.sender(partition);
        let removal = Cmd::zrem(&partition.index_key, members);
        let removed = sender.command::<()>(removal).await;

        if let Err(StoreError::Refused(refusal)) = removed
            && refusal.is_permission_error()
        {
            // Without the permission to remove members, the set would grow without limit.
            let _ = sender.command::<()>(Cmd::del(&partition.index_key)).await;
        }
    }

    async fn read_set(
        &self,
        partition: &Partition,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<SetContents, StoreError> {
        // A `BYLEX` range selects members by their text. `(` makes a bound exclusive, and `-` is
        // the lowest bound. `~` sorts after every hex digit, so `{id}~` follows all members of the
        // record `id`, and the marker follows all IDs.
        let from = match after {
            Some(id) => format!("({id}~"),
            None => "-".to_owned(),
        };
        let before_marker = "(~";

        let mut commands = pipe();
        // The marker is read twice, because the set may be deleted, or its rebuild may finish,
        // between these commands.
        commands.add_command(read_marker(partition));
        commands.add_command(zrange(partition, "BYLEX", &from, before_marker, limit));
        commands.add_command(read_marker(partition));
        // oncegate gives every member the score 0, and `BYLEX` can omit members unless all scores
        // are equal. These commands look for one member with a lower or a higher score.
        commands.add_command(zrange(partition, "BYSCORE", "-inf", "(0", 1));
        commands.add_command(zrange(partition, "BYSCORE", "(0", "+inf", 1));

        let replies: (RawMembers, RawMembers, RawMembers, RawMembers, RawMembers) =
            self.sender(partition).query(&commands).await?;
        let (marker_before, raw_members, marker_after, below_zero, above_zero) = replies;

        Ok(SetContents {
            raw_members,
            is_complete: is_complete_marker(&marker_before) && is_complete_marker(&marker_after),
            has_nonzero_score: !below_zero.is_empty() || !above_zero.is_empty(),
        })
    }

    /// Deletes a set, so that it is rebuilt from nothing. A rebuild only adds the members of
    /// records, and would leave an invalid member in place.
    async fn delete_corrupt_set(&self, partition: &Partition) -> Result<(), StoreError> {
        let delete = Cmd::del(&partition.index_key);
        self.sender(partition).command::<()>(delete).await?;

        tracing::warn!(
            index = partition.index_key,
            "the index of unresolved records is corrupt; rebuilding it"
        );
        Ok(())
    }

    /// Returns the records of one partition's `members` that are unresolved or unreadable, and
    /// removes the other members.
    async fn read_and_prune(
        &self,
        members: &[StoredMember],
    ) -> Result<Vec<(RecordId, Row)>, StoreError> {
        let mut ids: Vec<RecordId> = members.iter().map(|member| member.id).collect();
        ids.dedup();

        let mut records = scan::read_summaries(&self.router, &ids).await?;
        records.retain(|(id, row)| RowState::of(id, row) != RowState::Completed);

        let mut stale = Vec::new();
        for member in members {
            let position = records.binary_search_by_key(&member.id, |(id, _)| *id);
            if position.is_err() {
                stale.push(member.text.as_str());
            }
        }
        if let Some(id) = ids.first() {
            self.remove_stale_members(self.router.partition_of(id), &stale)
                .await;
        }

        Ok(records)
    }
}
