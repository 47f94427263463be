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
mod rebuild;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use oncegate_core::idempotency::{ClaimToken, RecordId, RecordPhase, record::codec};
use parking_lot::Mutex;
use redis::{Cmd, Pipeline, RedisWrite, ToRedisArgs, Value, cmd};
use tokio::time::Instant;

use super::{
    partition::{PARTITIONS, Partition},
    record::RecordKey,
    router::{CommandPurpose, CommandSender, Router},
    scripts,
};
use crate::store::{StoreError, backend::Row};

/// How many queued members a claim's pipeline removes with one `ZREM`. The pipeline adds only one
/// member, so removals keep up with additions.
const REMOVALS_PER_COMMAND: usize = 8;
/// The most removals that are queued for one partition. Any more are dropped, which leaves their
/// members for a listing to remove.
const MAX_QUEUED_REMOVALS: usize = 128;

const ID_DIGITS: usize = 64;
const TOKEN_BYTES: usize = 8;
const MEMBER_LEN: usize = ID_DIGITS + 2 * TOKEN_BYTES;

/// The marker of a complete set. Markers start with `~`, so they sort after all IDs.
const COMPLETE: &str = "~complete";
/// The marker of a set that a running rebuild will complete.
const BUILDING: &str = "~building";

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

    fn sender<'a>(&'a self, partition: &'a Partition) -> CommandSender<'a> {
        // The index is only advisory, so a denied command must not delay claims.
        CommandSender {
            purpose: CommandPurpose::Listing,
            ..self.router.sender(&partition.prefix)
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
        let sender = CommandSender {
            deadline: Instant::now() + self.router.settings.timeout / 4,
            ..self.sender(key.partition)
        };

        let added = add_member(sender, key.partition, &key.id).await;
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

    /// Returns whether every set is complete, using one command because some providers charge for
    /// each. It also returns `false` if that command fails or cannot be used, as in a cluster.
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

        // One server has all partitions here, so the sender for any of them will do.
        self.sender(&partitions[0]).command(command).await.ok()
    }
}

async fn add_member(
    sender: CommandSender<'_>,
    partition: &Partition,
    id: &RecordId,
) -> Result<(), StoreError> {
    let score = 0;
    let member = Member::random(id);
    scripts::allow_oom(sender, "ZADD", &partition.index_key, (score, member)).await
}

/// A record ID and the end of a claim's token, in hex.
#[derive(Debug)]
pub(crate) struct Member([u8; MEMBER_LEN]);

impl Member {
    pub(crate) fn new(id: &RecordId, token: ClaimToken) -> Self {
        let token_end = &token.0[token.0.len() - TOKEN_BYTES..];
        let mut digits = [0; MEMBER_LEN];
        let (id_digits, token_digits) = digits.split_at_mut(ID_DIGITS);

        // These calls fail only for a buffer of the wrong length.
        let _ = hex::encode_to_slice(id.0, id_digits);
        let _ = hex::encode_to_slice(token_end, token_digits);
        Self(digits)
    }

    /// Returns a member with a random token, to add a record that already exists to the index.
    ///
    /// The record's real token would give the member that its claim had. Whoever reads the index
    /// removes the members of records that it finds absent or completed, and such a removal of that
    /// member may still be under way. It cannot affect a random member.
    fn random(id: &RecordId) -> Self {
        let mut token = ClaimToken([0; 16]);
        // If this fails, the zeros give a member that is valid, although no longer unique.
        let _ = getrandom::fill(&mut token.0);
        Self::new(id, token)
    }
}

impl ToRedisArgs for Member {
    fn write_redis_args<W: ?Sized + RedisWrite>(&self, out: &mut W) {
        out.write_arg(&self.0);
    }
}

/// A member that was read from a set.
#[derive(Debug)]
struct StoredMember {
    id: RecordId,
    /// The whole member, which is needed to remove it.
    text: String,
}

impl StoredMember {
    fn parse(member: &[u8]) -> Option<Self> {
        let text = str::from_utf8(member).ok()?;
        let id = text.get(..ID_DIGITS)?.parse().ok()?;
        Some(Self {
            id,
            text: text.to_owned(),
        })
    }
}

type RawMembers = Vec<Vec<u8>>;

/// Returns the command that reads up to `limit` members between two bounds. `order` is `BYLEX` or
/// `BYSCORE`. A bound that starts with `[` is inclusive, and one that starts with `(` is exclusive.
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

fn read_marker(partition: &Partition) -> Cmd {
    // Only the marker starts with `~`, and nothing sorts after it.
    let from_tilde = "[~";
    let to_end = "+";
    let limit = 1;
    zrange(partition, "BYLEX", from_tilde, to_end, limit)
}

fn is_complete_marker(reply: &[Vec<u8>]) -> bool {
    reply == [COMPLETE.as_bytes()]
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowState {
    Unresolved,
    Completed,
    /// A rebuild does not add such a record, but a listing keeps one that has a member.
    Unreadable,
}

impl RowState {
    fn of(id: &RecordId, row: &Row) -> Self {
        let Ok(header) = codec::decode_header(id, &row.bytes) else {
            return Self::Unreadable;
        };

        match header.phase {
            RecordPhase::Completed => Self::Completed,
            RecordPhase::Running | RecordPhase::LeaseExpired | RecordPhase::Unknown => {
                Self::Unresolved
            }
            // No stored record has these phases.
            RecordPhase::Absent | RecordPhase::Released => Self::Unresolved,
        }
    }
}
