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
//! A failure to add a member does not fail the claim. It causes a *rebuild*, which scans all
//! records and adds members for the unresolved ones.
//!
//! This file adds members and queues removals. [`listing`] and [`rebuild`] do the rest, and share
//! [`sets`] and [`row_state`].

mod listing;
mod member;
mod rebuild;
mod row_state;
mod sets;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use oncegate_core::idempotency::RecordId;
use parking_lot::Mutex;
use redis::{Cmd, Pipeline, Value};
use tokio::time::Instant;

use self::member::MEMBER_LEN;
pub(super) use self::member::Member;
use super::{
    partition::{PARTITIONS, Partition},
    record::RecordKey,
    router::{Purpose, Route, Router},
    scripts,
};
use crate::store::StoreError;

/// How many queued members a claim's pipeline removes with one `ZREM`. The pipeline adds only one
/// member, so removals keep up with additions.
const REMOVALS_PER_COMMAND: usize = 8;
/// The most removals that are queued for one partition. Any more are dropped, which leaves their
/// members for a listing to remove.
const MAX_QUEUED_REMOVALS: usize = 128;

/// Updates, lists and rebuilds the index.
pub(super) struct Index {
    router: Arc<Router>,
    /// By partition, the stale members that are queued for removal.
    removals: [Mutex<Vec<Member>>; PARTITIONS],
    /// Whether this instance has failed to add a member, so that the index must be rebuilt.
    /// Retrying the addition instead would cost every request a round trip while the failure lasts.
    has_missed_claim: AtomicBool,
    /// Whether the last listing found the index complete and fit on one page. The next one then
    /// tries to read all sets with one command.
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

    /// Returns a handle that sends commands to the Redis node that has `partition`. This kind of
    /// [`Route`] is unrelated to the routes of the configuration.
    ///
    /// A rejected command can make claims wait while the node's permissions are checked.
    /// `Purpose::Listing` prevents that, because the index needs permissions that requests do not.
    /// Despite its name, it is for every command that the index sends on its own.
    fn route<'a>(&'a self, partition: &'a Partition) -> Route<'a> {
        Route {
            purpose: Purpose::Listing,
            ..self.router.route(&partition.prefix)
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

    /// Checks the reply to the `ZADD` of a claim that succeeded.
    pub(super) async fn confirm_addition(&self, key: &RecordKey<'_>, reply: &Value) {
        // The reply is the number of new members, or an error.
        let was_added = *reply == Value::Int(1);
        let was_present = *reply == Value::Int(0);
        if was_added {
            return;
        }

        if was_present {
            // An earlier try of this claim, with the same token, has added the member. A listing
            // may then have seen it while there was no record, and be about to remove it as stale.
            // A second member, with another token, keeps the record in the index.
            Box::pin(self.add(key)).await;
        } else {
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
