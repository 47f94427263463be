//! The index of unresolved (claimed or unknown) records: one sorted set in each partition.
//!
//! Each claim pipeline adds a member after its `SET`, so the index costs no round trip and contains
//! the claims of an instance that dies. A member is the record ID plus part of the claim's token,
//! and has a score of 0, so members sort by ID. No two claims share one. Removing it can therefore
//! wait, without racing with a new claim of the same record. A listing checks every member against
//! its record, and removes the stale ones that remain.
//!
//! One more member, the *marker*, says whether the set is complete, so that both are lost together.
//! If any set is not, one scan of the whole store rebuilds them all. Its progress is stored in
//! Redis and advanced by compare-and-swap. An instance that loses the swap pauses, and any instance
//! can resume the scan of one that stopped.

use std::sync::{
    Arc, LazyLock,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use futures_util::future::{join_all, try_join_all};
use oncegate_core::idempotency::{ClaimToken, RecordId, RecordPhase, record::codec};
use parking_lot::Mutex;
use redis::{Cmd, Pipeline, RedisWrite, ToRedisArgs, Value, cmd, pipe};
use tokio::time::Instant;

use super::{
    conn::errors,
    partition::{PARTITIONS, Partition},
    record::RecordKey,
    router::{Purpose, Route, Router},
    scan,
    scripts::{self, Script},
};
use crate::store::{
    StoreError,
    backend::{
        Row, RowPage,
        listing::{Cursor, IndexProgress, Page},
    },
};

static SWAP_MARKER: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/swap_index_marker.lua")));

/// The markers. They start with `~`, so they sort after all IDs.
const COMPLETE: &str = "~complete";
const BUILDING: &str = "~building";
/// The length of a record ID in hex.
const ID_LEN: usize = 64;
/// How many members one `ZREM` removes. A claim adds one member, so removals keep up.
const REMOVALS_PER_COMMAND: usize = 8;
/// Further removals from a partition are dropped. The next listing prunes their members instead.
const MAX_QUEUED_REMOVALS: usize = 128;
/// How many partitions a listing reads at once. More would save round trips, but read members that
/// fit on no page.
const PARTITIONS_PER_READ: usize = 16;
const RECORDS_PER_REBUILD_STEP: usize = 500;

/// A record ID and eight more bytes, in hex.
#[derive(Debug)]
pub(super) struct Member([u8; ID_LEN + 16]);

impl Member {
    /// Returns the member for one claim attempt.
    pub(super) fn new(id: &RecordId, token: ClaimToken) -> Self {
        let mut digits = [0; ID_LEN + 16];
        let (id_digits, token_digits) = digits.split_at_mut(ID_LEN);
        // These fail only for a buffer of the wrong length.
        let _ = (
            hex::encode_to_slice(id.0, id_digits),
            hex::encode_to_slice(&token.0[8..], token_digits),
        );
        Self(digits)
    }

    /// Returns a member that no listing can be about to remove as stale.
    fn random(id: &RecordId) -> Self {
        let mut token = ClaimToken([0; 16]);
        // A failure only makes the member predictable.
        let _ = getrandom::fill(&mut token.0);
        Self::new(id, token)
    }
}

impl ToRedisArgs for Member {
    fn write_redis_args<W: ?Sized + RedisWrite>(&self, out: &mut W) {
        out.write_arg(&self.0);
    }
}

/// Members that were read in order, each with the record that it names.
type Members = Vec<(RecordId, String)>;

/// Updates, lists and rebuilds the index.
pub(super) struct Index {
    router: Arc<Router>,
    /// By partition, the members whose claim attempt found an existing record, or whose record was
    /// resolved.
    removals: [Mutex<Vec<Member>>; PARTITIONS],
    /// Whether the index may lack one of this instance's claims, even though it is marked complete.
    /// That causes a rebuild. Retrying the addition instead would cost every request a round trip
    /// while the failure lasts.
    missed_write: AtomicBool,
    /// Whether the last listing fit on one page. `ZUNION` has no limit, so it is used only then.
    is_small: AtomicBool,
}

impl Index {
    pub(super) fn new(router: Arc<Router>) -> Self {
        let removals = std::array::from_fn(|_| Mutex::default());
        Self {
            router,
            removals,
            missed_write: AtomicBool::new(false),
            is_small: AtomicBool::new(false),
        }
    }

    /// Appends the `ZADD` that follows a claim's `SET`, and a `ZREM` if enough removals are queued.
    pub(super) fn add_commands(
        &self,
        partition: &Partition,
        member: &Member,
        commands: &mut Pipeline,
    ) {
        let mut add = Cmd::with_capacity(4, partition.index_key.len() + member.0.len() + 8);
        add.arg("ZADD")
            .arg(&partition.index_key)
            .arg("0")
            .arg(member);
        commands.add_command(add);
        let mut removals = self.removals[partition.number].lock();
        if let Some(kept) = removals.len().checked_sub(REMOVALS_PER_COMMAND) {
            commands.zrem(&partition.index_key, &removals[kept..]);
            removals.truncate(kept);
        }
    }

    /// Checks the reply to the `ZADD` of a claim that succeeded.
    pub(super) async fn confirm_addition(&self, key: &RecordKey<'_>, reply: &Value) {
        if *reply == Value::Int(0) {
            // The member was added before the record existed, or by an earlier attempt. It may look
            // stale to a listing.
            Box::pin(self.add(key)).await;
        } else if *reply != Value::Int(1) {
            self.missed_write.store(true, Relaxed);
        }
    }

    /// Adds a member in a separate round trip, for the rare write that no claim pipeline has
    /// indexed.
    pub(super) async fn add(&self, key: &RecordKey<'_>) {
        // Use a short timeout, because a request is waiting and its lease is running.
        let route = Route {
            deadline: Instant::now() + self.router.settings.timeout / 4,
            ..self.route(key.partition)
        };
        if add_member(route, key.partition, &key.id).await.is_err() {
            self.missed_write.store(true, Relaxed);
        }
    }

    /// Makes a later claim or listing remove `member`.
    pub(super) fn queue_removal(&self, partition: &Partition, member: Member) {
        let mut removals = self.removals[partition.number].lock();
        if removals.len() < MAX_QUEUED_REMOVALS {
            removals.push(member);
        }
    }

    /// Returns up to `limit` unresolved records that follow `after`, in ID order. A partition that
    /// fails only makes the page incomplete, so that the records in the others are still counted.
    pub(super) async fn page(&self, after: Option<RecordId>, limit: usize) -> RowPage {
        let mut is_complete = !self.missed_write.load(Relaxed);
        let all = if after.is_none() && self.is_small.load(Relaxed) {
            self.read_all_members().await
        } else {
            None
        };
        let first = if all.is_some() {
            PARTITIONS
        } else {
            after.as_ref().map_or(0, Partition::number_of)
        };
        let mut members = all.unwrap_or_default();
        for partitions in self.router.partitions[first..].chunks(PARTITIONS_PER_READ) {
            // One more member than needed shows whether there is a next page.
            let reads = join_all(
                partitions
                    .iter()
                    .map(|partition| self.read_members(partition, after, limit + 1)),
            );
            // `maintain` reads the same keys, and reports any error.
            for (found, is_whole) in reads.await.into_iter().map(Result::unwrap_or_default) {
                members.extend(found);
                is_complete &= is_whole;
            }
            if members.len() > limit {
                break;
            }
        }
        // The page ends at the `limit`th member. A record can have several, so the page may hold
        // fewer records.
        let last = (members.len() > limit).then(|| members[limit - 1].0);
        self.is_small
            .store(is_complete && after.is_none() && last.is_none(), Relaxed);
        members.retain(|(id, _)| last.is_none_or(|last| *id <= last));
        let groups = members.chunk_by(|(one, _), (other, _)| {
            Partition::number_of(one) == Partition::number_of(other)
        });
        let reads = join_all(groups.map(|members| self.read_and_prune(members)));
        let mut records = Vec::new();
        for read in reads.await {
            is_complete &= read.is_ok();
            records.extend(read.unwrap_or_default());
        }
        Page {
            records,
            next: last.map(Cursor::After),
            is_complete,
        }
    }

    /// Returns the members of all partitions, or `None` unless [all are
    /// complete](Self::are_all_complete) and valid.
    async fn read_all_members(&self) -> Option<Members> {
        self.are_all_complete().await.then_some(())?;
        let mut found = self.combine_sets("ZUNION").await?;
        found.retain(|member| member != COMPLETE.as_bytes());
        found.sort_unstable();
        // A set may have been deleted in between.
        self.are_all_complete()
            .await
            .then(|| found.iter().map(|member| parse_member(member)).collect())?
    }

    /// Returns whether one command shows that every set is complete. Some providers charge for each
    /// command.
    async fn are_all_complete(&self) -> bool {
        self.combine_sets("ZINTER")
            .await
            .is_some_and(|common| common == [COMPLETE.as_bytes()])
    }

    /// Runs the command `name` on all sets. Returns `None` if it fails, or in a cluster, which does
    /// not allow that.
    async fn combine_sets(&self, name: &str) -> Option<Vec<Vec<u8>>> {
        let (mut command, partitions) = (cmd(name), &self.router.partitions);
        command.arg(PARTITIONS).arg(Vec::from_iter(
            partitions.iter().map(|partition| &partition.index_key),
        ));
        if self.router.is_sharded() {
            None
        } else {
            self.route(&partitions[0]).command(command).await.ok()
        }
    }

    /// Returns up to `limit` members that follow the record `after`, and whether the partition's
    /// set is complete.
    async fn read_members(
        &self,
        partition: &Partition,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<(Members, bool), StoreError> {
        type Range = Vec<Vec<u8>>;
        let queued = std::mem::take(&mut *self.removals[partition.number].lock());
        self.remove(partition, &queued).await;
        // `~` sorts after every hex digit, so this skips all members of `after`.
        let from = after.map_or_else(|| "-".to_owned(), |id| format!("({id}~"));
        let mut commands = pipe();
        // The marker is read twice, because the set may be deleted or completed between these
        // commands.
        commands.add_command(read_marker(partition));
        commands.add_command(zrange(partition, "BYLEX", &from, "(~", limit));
        commands.add_command(read_marker(partition));
        // `BYLEX` can omit members unless all scores are equal, so look for a score other than 0.
        commands.add_command(zrange(partition, "BYSCORE", "-inf", "(0", 1));
        commands.add_command(zrange(partition, "BYSCORE", "(0", "+inf", 1));
        let (marker_before, found, marker_after, below_zero, above_zero): (
            Range,
            Range,
            Range,
            Range,
            Range,
        ) = self.route(partition).query(&commands).await?;

        let members = found.iter().filter_map(|member| parse_member(member));
        let members: Members = members
            .filter(|(id, _)| Partition::number_of(id) == partition.number)
            .collect();
        if members.len() != found.len() || !below_zero.is_empty() || !above_zero.is_empty() {
            // A rebuild visits only records, so it would not remove an invalid member.
            self.route(partition)
                .command::<()>(Cmd::del(&partition.index_key))
                .await?;
            tracing::warn!(
                index = partition.index_key,
                "the index of unresolved records is corrupt; rebuilding it"
            );
            return Ok((members, false));
        }
        Ok((
            members,
            marker_before == marker_after && marker_after == [COMPLETE.as_bytes()],
        ))
    }

    /// Returns the records of one partition's `members` that are unresolved or unreadable, and
    /// removes the others.
    async fn read_and_prune(
        &self,
        members: &[(RecordId, String)],
    ) -> Result<Vec<(RecordId, Row)>, StoreError> {
        let mut ids: Vec<RecordId> = members.iter().map(|(id, _)| *id).collect();
        ids.dedup();
        let mut records = scan::read_summaries(&self.router, &ids).await?;
        records.retain(|record| phase(record) != Some(RecordPhase::Completed));
        let is_stale = |id| records.binary_search_by_key(&id, |(id, _)| id).is_err();
        let stale: Vec<&str> = members
            .iter()
            .filter(|(id, _)| is_stale(id))
            .map(|(_, member)| &**member)
            .collect();
        if let Some(id) = ids.first() {
            self.remove(self.router.partition_of(id), &stale).await;
        }
        Ok(records)
    }

    /// Removes `members` if it can. Listing must work while Redis rejects writes.
    async fn remove(&self, partition: &Partition, members: &[impl ToRedisArgs]) {
        if members.is_empty() {
            return;
        }
        let route = self.route(partition);
        if let Err(StoreError::Refused(text)) = route
            .command::<()>(Cmd::zrem(&partition.index_key, members))
            .await
            && errors::is_permission_error(&text)
        {
            // The set would grow without limit.
            let _ = route.command::<()>(Cmd::del(&partition.index_key)).await;
        }
    }

    /// Runs one step of a rebuild, or starts one if the index is incomplete.
    pub(super) async fn maintain(&self) -> Result<IndexProgress, StoreError> {
        if self.missed_write.load(Relaxed) {
            self.invalidate().await?;
            self.missed_write.store(false, Relaxed);
            // Pause, so that a failure that persists does not cause continuous scanning.
            return Ok(IndexProgress::Idle);
        }
        // The progress is the layout for which the scan is valid, a cursor and a random number that
        // shows who won the swap. It is empty between rebuilds.
        let (home, layout) = (&self.router.partitions[0], self.router.layout().await?);
        let key = home.key("reindex");
        let stored: Option<Vec<u8>> = self.route(home).command(Cmd::get(&key)).await?;
        let cursor = stored.as_deref().and_then(|progress| {
            str::from_utf8(progress)
                .ok()?
                .strip_prefix(&layout)?
                .split_once(' ')?
                .0
                .parse::<Cursor>()
                .ok()
        });
        let next = match cursor {
            Some(cursor) => self.index_page(&cursor).await?,
            None if self.mark_incomplete_sets().await? => Some(Cursor::Start),
            None => return Ok(IndexProgress::Idle),
        };
        let nonce = getrandom::u32().unwrap_or_default();
        let progress = next
            .as_ref()
            .map(|cursor| format!("{layout}{cursor} {nonce}"))
            .unwrap_or_default();
        let swap = scripts::swap(
            self.route(home),
            &key,
            stored.as_deref(),
            progress.as_bytes(),
            None,
        );
        if swap
            .await?
            .take_last::<Option<Vec<u8>>>()?
            .is_none_or(|stored| stored != progress.as_bytes())
        {
            return Ok(IndexProgress::Idle);
        }
        if next.is_none() {
            // A set that was deleted during the scan has lost its marker, so it waits for the next
            // rebuild.
            self.swap_markers(&self.router.partitions, BUILDING, COMPLETE)
                .await?;
            tracing::info!("built the index of unresolved records");
        }
        Ok(IndexProgress::Rebuilding)
    }

    /// Marks each set that is not complete as being built, and returns whether there is one.
    async fn mark_incomplete_sets(&self) -> Result<bool, StoreError> {
        if self.are_all_complete().await {
            return Ok(false);
        }
        let partitions = &self.router.partitions;
        let read = |partition| {
            self.route(partition)
                .command::<Vec<Vec<u8>>>(read_marker(partition))
        };
        let markers = join_all(partitions.iter().map(read));
        let mut incomplete = Vec::new();
        for (partition, marker) in partitions.iter().zip(markers.await) {
            match marker {
                Ok(marker) if marker == [COMPLETE.as_bytes()] => {}
                // `Corrupt` means that the key is not a sorted set.
                Ok(_) | Err(StoreError::Corrupt(_)) => incomplete.push(partition),
                Err(error) => return Err(error),
            }
        }
        let is_incomplete = !incomplete.is_empty();
        self.swap_markers(incomplete, "*", BUILDING)
            .await
            .map(|()| is_incomplete)
    }

    /// Adds the unresolved records on one page of a scan, and returns the next page's cursor.
    async fn index_page(&self, cursor: &Cursor) -> Result<Option<Cursor>, StoreError> {
        let Some(page) = scan::page(&self.router, cursor, RECORDS_PER_REBUILD_STEP).await? else {
            return Ok(Some(Cursor::Start));
        };
        let unresolved = page
            .records
            .iter()
            .filter(|record| phase(record).is_some_and(|is| is != RecordPhase::Completed));
        let additions = try_join_all(unresolved.map(|(id, _)| {
            let partition = self.router.partition_of(id);
            add_member(self.route(partition), partition, id)
        }));
        additions.await.map(|_| page.next)
    }

    /// Removes every marker. The members stay, so their records are still counted during the
    /// rebuild.
    pub(super) async fn invalidate(&self) -> Result<(), StoreError> {
        self.swap_markers(&self.router.partitions, "*", "").await
    }

    /// Replaces each marker that is `expected`. `"*"` matches any, and `""` means no marker.
    async fn swap_markers(
        &self,
        partitions: impl IntoIterator<Item = &Partition>,
        expected: &str,
        new: &str,
    ) -> Result<(), StoreError> {
        let (arguments, mut swaps) = ((expected, new), Vec::new());
        for partition in partitions {
            swaps.push(SWAP_MARKER.run(self.route(partition), &partition.index_key, &arguments));
        }
        join_all(swaps)
            .await
            .into_iter()
            .try_for_each(|replies| replies.map(drop))
    }

    fn route<'a>(&'a self, partition: &'a Partition) -> Route<'a> {
        Route {
            purpose: Purpose::Listing,
            ..self.router.route(&partition.prefix)
        }
    }
}

async fn add_member(
    route: Route<'_>,
    partition: &Partition,
    id: &RecordId,
) -> Result<(), StoreError> {
    scripts::allow_oom(route, "ZADD", &partition.index_key, (0, Member::random(id))).await
}

fn parse_member(member: &[u8]) -> Option<(RecordId, String)> {
    let member = str::from_utf8(member).ok()?;
    Some((member.get(..ID_LEN)?.parse().ok()?, member.to_owned()))
}

/// Returns the stored phase, or `None` if the record is unreadable.
fn phase((id, row): &(RecordId, Row)) -> Option<RecordPhase> {
    codec::decode_header(id, &row.bytes)
        .ok()
        .map(|header| header.phase)
}

fn read_marker(partition: &Partition) -> Cmd {
    zrange(partition, "BYLEX", "[~", "+", 1)
}

/// Returns the command that reads up to `limit` members between two bounds. `order` is `BYLEX` or
/// `BYSCORE`.
fn zrange(partition: &Partition, order: &str, from: &str, to: &str, limit: usize) -> Cmd {
    let mut command = cmd("ZRANGE");
    command
        .arg(&partition.index_key)
        .arg(from)
        .arg(to)
        .arg(order)
        .arg("LIMIT")
        .arg(0)
        .arg(limit);
    command
}
