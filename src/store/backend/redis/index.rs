//! The index of unresolved (claimed or unknown) records: one sorted set in each partition.
//!
//! The pipeline that writes a claim also adds a *member* to the set. The index therefore costs no
//! round trip, and lists a claim even if its instance dies right after sending it.
//!
//! A member is the record ID plus part of the claim's token. Every score is 0, so members sort by
//! their text, and thus by ID. A later claim of the same record has another token, and so another
//! member. The removal of an old member can therefore be delayed, without any risk of removing that
//! of the new claim.
//!
//! A member is *stale* if its record is completed or gone, or if its claim lost to an existing
//! record. Its removal is queued, and sent with a later claim or listing. A *listing* reads the
//! members and then their records, and also removes each member whose record is completed or gone.
//!
//! A set is *complete* if it has a member for every unresolved record of its partition. A special
//! member, the *marker*, says whether it is complete or being rebuilt. Because the marker is in the
//! set, a set that Redis has lost never looks complete. A *rebuild* scans all records, and adds
//! members for the unresolved ones.
//!
//! This file adds and removes members. [`listing`] reads them, and [`rebuild`] completes the sets.

mod listing;
mod member;
mod rebuild;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use oncegate_core::idempotency::{RecordId, RecordPhase, record::codec};
use parking_lot::Mutex;
use redis::{Cmd, Pipeline, Value, cmd};
use tokio::time::Instant;

use self::member::MEMBER_LEN;
pub(super) use self::member::Member;
use super::{
    partition::{PARTITIONS, Partition},
    record::RecordKey,
    router::{Purpose, Route, Router},
    scripts,
};
use crate::store::{StoreError, backend::Row};

/// The marker of a complete set. Markers start with `~`, so they sort after all IDs.
const COMPLETE: &str = "~complete";
/// The marker of a set that a running rebuild will complete.
const BUILDING: &str = "~building";
/// How many queued members a claim's pipeline removes with one `ZREM`. The pipeline adds only one
/// member, so removals keep up with additions.
const REMOVALS_PER_COMMAND: usize = 8;
/// The most removals that are queued for one partition. Any more are dropped, which leaves their
/// members for a listing to remove.
const MAX_QUEUED_REMOVALS: usize = 128;

/// Members and markers as Redis returns them.
type RawMembers = Vec<Vec<u8>>;

/// Updates, lists and rebuilds the index.
pub(super) struct Index {
    router: Arc<Router>,
    /// By partition, the stale members that are queued for removal.
    removals: [Mutex<Vec<Member>>; PARTITIONS],
    /// Whether this instance has failed to add a member, so that a set may be wrongly marked as
    /// complete. That causes a rebuild. Retrying the addition instead would cost every request a
    /// round trip while the failure lasts.
    has_missed_claim: AtomicBool,
    /// Whether the last listing was complete and fit on one page. Only then does the next one read
    /// all sets with a single `ZUNION`, whose reply cannot be limited.
    was_last_listing_small: AtomicBool,
}

impl Index {
    pub(super) fn new(router: Arc<Router>) -> Self {
        Self {
            router,
            removals: std::array::from_fn(|_| Mutex::default()),
            has_missed_claim: AtomicBool::new(false),
            was_last_listing_small: AtomicBool::new(false),
        }
    }

    /// Appends the `ZADD` that follows a claim's `SET`, and a `ZREM` if enough removals are queued.
    pub(super) fn add_commands(
        &self,
        partition: &Partition,
        member: &Member,
        commands: &mut Pipeline,
    ) {
        // Every claim builds this command, so its buffers must not have to grow.
        let argument_count = 4;
        let byte_count = "ZADD".len() + partition.index_key.len() + "0".len() + MEMBER_LEN;
        let mut add = Cmd::with_capacity(argument_count, byte_count);
        add.arg("ZADD")
            .arg(&partition.index_key)
            .arg("0")
            .arg(member);
        commands.add_command(add);

        let mut removals = self.removals[partition.number].lock();
        if removals.len() >= REMOVALS_PER_COMMAND {
            let batch_start = removals.len() - REMOVALS_PER_COMMAND;
            commands.zrem(&partition.index_key, &removals[batch_start..]);
            removals.truncate(batch_start);
        }
    }

    /// Checks the reply to the `ZADD` of a claim that succeeded. The reply is the number of new
    /// members, which is normally 1. An error reply means that the claim is not indexed.
    pub(super) async fn confirm_addition(&self, key: &RecordKey<'_>, reply: &Value) {
        let was_added = *reply == Value::Int(1);
        let was_present = *reply == Value::Int(0);

        if was_present {
            // An earlier attempt with the same token may have added the member. A listing may then
            // have seen it while there was no record, and be about to remove it as stale. A second
            // member keeps the record in the index.
            Box::pin(self.add(key)).await;
        } else if !was_added {
            self.has_missed_claim.store(true, Relaxed);
        }
    }

    /// Adds a member with a random token, in a separate round trip. This is rare. For example, it
    /// follows a write that recreates a lost record, whose old member may have been removed.
    pub(super) async fn add(&self, key: &RecordKey<'_>) {
        // The timeout is short, because a request is waiting and its lease is running.
        let route = Route {
            deadline: Instant::now() + self.router.settings.timeout / 4,
            ..self.route(key.partition)
        };

        let added = add_member(route, key.partition, &key.id).await;
        if added.is_err() {
            self.has_missed_claim.store(true, Relaxed);
        }
    }

    /// Makes a later claim or listing remove `member`.
    pub(super) fn queue_removal(&self, partition: &Partition, member: Member) {
        let mut removals = self.removals[partition.number].lock();
        if removals.len() < MAX_QUEUED_REMOVALS {
            removals.push(member);
        }
    }

    /// Returns `true` if every set is complete, and `false` if one is not or a single command
    /// cannot tell. This saves reading each marker, and some providers charge for each command.
    async fn are_all_complete(&self) -> bool {
        // A record is in only one partition, so the sets can have only a marker in common.
        let common_members = self.combine_sets("ZINTER").await;
        common_members.is_some_and(|members| is_complete_marker(&members))
    }

    /// Runs the command `name`, `ZINTER` or `ZUNION`, on all sets. Returns `None` if it fails, or
    /// in a cluster, where one command cannot cover several slots.
    async fn combine_sets(&self, name: &str) -> Option<RawMembers> {
        if self.router.is_sharded() {
            return None;
        }

        let partitions = &self.router.partitions;
        let mut command = cmd(name);
        command.arg(PARTITIONS);
        for partition in partitions {
            command.arg(&partition.index_key);
        }

        // One server has all partitions here, so the route to any of them will do.
        self.route(&partitions[0]).command(command).await.ok()
    }

    /// Returns a handle that sends commands to the Redis node that has `partition`. This kind of
    /// [`Route`] is unrelated to the routes of the configuration.
    ///
    /// A rejected command can make claims wait while the node's permissions are checked.
    /// `Purpose::Listing` prevents that, because the index needs permissions that requests do not.
    fn route<'a>(&'a self, partition: &'a Partition) -> Route<'a> {
        Route {
            purpose: Purpose::Listing,
            ..self.router.route(&partition.prefix)
        }
    }
}

/// Adds a member with a random token for the record `id`, even if Redis is full.
async fn add_member(
    route: Route<'_>,
    partition: &Partition,
    id: &RecordId,
) -> Result<(), StoreError> {
    let score = 0;
    let member = Member::random(id);
    scripts::allow_oom(route, "ZADD", &partition.index_key, (score, member)).await
}

/// The state of a record, as far as the index depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowState {
    Unresolved,
    Completed,
    /// A rebuild does not add such a record, but a listing keeps one that has a member.
    Unreadable,
}

impl RowState {
    fn of(id: &RecordId, row: &Row) -> Self {
        match codec::decode_header(id, &row.bytes) {
            Ok(header) if header.phase == RecordPhase::Completed => Self::Completed,
            Ok(_) => Self::Unresolved,
            Err(_) => Self::Unreadable,
        }
    }
}

/// Returns whether `reply` consists of the marker of a complete set.
fn is_complete_marker(reply: &[Vec<u8>]) -> bool {
    reply == [COMPLETE.as_bytes()]
}

/// Returns the command that reads a set's marker.
fn read_marker(partition: &Partition) -> Cmd {
    // Only the marker starts with `~`, and nothing sorts after it.
    let from_tilde = "[~";
    let to_end = "+";
    let limit = 1;
    zrange(partition, "BYLEX", from_tilde, to_end, limit)
}

/// Returns the command that reads up to `limit` members between two bounds. `order` is `BYLEX` or
/// `BYSCORE`. A bound that starts with `[` is inclusive, and one that starts with `(` is exclusive.
///
/// With `BYLEX`, the bounds `-` and `+` are the start and the end of the set.
fn zrange(partition: &Partition, order: &str, from: &str, to: &str, limit: usize) -> Cmd {
    let offset = 0;
    let mut command = cmd("ZRANGE");
    command
        .arg(&partition.index_key)
        .arg(from)
        .arg(to)
        .arg(order);
    command.arg("LIMIT").arg(offset).arg(limit);
    command
}
