//! The index of unresolved (claimed or unknown) records: one sorted set in each partition.
//!
//! An entry of a set is a *member*: a record ID plus part of a claim's token. Every score is 0, so
//! members sort by their text, and thus by ID. A *listing* reads the members, and then their
//! records.
//!
//! - **Adding.** The pipeline that writes a claim also adds its member. This costs no round trip,
//!   and lists the claim even if its instance dies right after sending it. A failure to add the
//!   member does not fail the claim. It causes a *rebuild*, which scans all records and adds
//!   members for the unresolved ones.
//! - **Removing.** A member is *stale* if its record is completed or gone, or if its claim was not
//!   written because a record existed. Its removal is queued, and sent with a later claim or
//!   listing. A listing also removes each member whose record it finds completed or gone.
//!
//! A removal can thus arrive after the record has been claimed again. That is harmless, because the
//! new claim has another token, and so another member.
//!
//! A set is *complete* if it lists all unresolved records of its partition. One special member, the
//! *marker*, says whether it is.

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

pub(super) struct Index {
    router: Arc<Router>,
    /// By partition, the stale members that are queued for removal.
    removals: [Mutex<Vec<Member>>; PARTITIONS],
    /// Whether this instance has failed to add a member, so that the index must be rebuilt.
    /// Retrying the addition instead would cost every request a round trip while the failure lasts.
    has_missed_claim: AtomicBool,
    /// Whether the last listing fit on one page, and found no set in need of a rebuild. The next
    /// one then tries to read all sets with one command.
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

    fn route<'a>(&'a self, partition: &'a Partition) -> Route<'a> {
        // The index is only advisory, so a denied command must not delay claims.
        Route {
            purpose: Purpose::Listing,
            ..self.router.route(&partition.prefix)
        }
    }

    /// Appends the `ZADD` of `member` to a claim's pipeline, and a `ZREM` if enough removals are
    /// queued.
    pub(super) fn add_commands(
        &self,
        partition: &Partition,
        member: &Member,
        commands: &mut Pipeline,
    ) {
        // Every claim builds this command, so it is allocated at its final size.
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

    /// Makes sure that a claim that was stored is listed, or will be after a rebuild. `reply` is
    /// the reply to the `ZADD` from [`Self::add_commands`].
    pub(super) async fn confirm_addition(&self, key: &RecordKey<'_>, reply: &Value) {
        // The reply is the number of new members, or an error.
        let was_added = *reply == Value::Int(1);
        let was_present = *reply == Value::Int(0);
        if was_added {
            return;
        }

        if was_present {
            // This write is a retry with the same token, and its member may be about to disappear:
            //
            // 1. The first try added the member, but left no record.
            // 2. A listing found the member without a record, and decided to remove it.
            // 3. This try stored the record, and that removal may still arrive.
            //
            // A second member, with a random token, keeps the record in the index.
            Box::pin(self.add(key)).await;
        } else {
            self.has_missed_claim.store(true, Relaxed);
        }
    }

    /// Adds a member for an existing record whose own member may have been removed, for example
    /// while the record was lost. The new member has a random token, so no pending removal affects
    /// it. This takes a round trip of its own, but is rare.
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

    pub(super) fn queue_removal(&self, partition: &Partition, member: Member) {
        let mut removals = self.removals[partition.number].lock();
        if removals.len() < MAX_QUEUED_REMOVALS {
            removals.push(member);
        }
    }
}

async fn add_member(
    route: Route<'_>,
    partition: &Partition,
    id: &RecordId,
) -> Result<(), StoreError> {
    let score = 0;
    let member = Member::random(id);
    scripts::allow_oom(route, "ZADD", &partition.index_key, (score, member)).await
}
