//! One primary's index of unresolved (claimed or unknown) records, and the commands that update its entries.
//!
//! The index is a sorted set. Members start with a hex record ID and have a score of 0, so they sort by ID. One special
//! member, the *marker*, says whether the index is complete. In a cluster, the key is in the primary's highest slot.
//! One key per slot would move with its records, but every listing would read 16,384 keys.

use std::{
    sync::{
        LazyLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Instant,
};

use parking_lot::Mutex;
use redis::{Cmd, Pipeline};
use sha2::{Digest, Sha256};

use crate::{
    idempotency::{ClaimToken, RecordId},
    store::{
        StoreError,
        redis::{
            conn::{NodeConnections, errors::to_store_error},
            router::slots::{Keyspace, hash_tag_for},
            scripts::Script,
        },
    },
};

static UPDATE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("../scripts/update_index.lua")));

/// The length of a record ID in hex.
const ID_LEN: usize = 64;
/// How many members one `ZREM` removes. A claim adds one member, so removals keep up.
const REMOVALS_PER_COMMAND: usize = 32;
/// Further removals are dropped. The next listing of unresolved records prunes their members instead.
const MAX_QUEUED_REMOVALS: usize = 8192;

/// The member for one claim attempt: the record ID and the end of the token, in hex.
#[derive(Debug)]
pub(crate) struct Member([u8; ID_LEN + 16]);

impl Member {
    pub(crate) fn new(id: &RecordId, token: ClaimToken) -> Self {
        let mut digits = [0; ID_LEN + 16];
        let (id_digits, token_digits) = digits.split_at_mut(ID_LEN);
        // These fail only for a buffer of the wrong length.
        let _ = (hex::encode_to_slice(id.0, id_digits), hex::encode_to_slice(&token.0[8..], token_digits));
        Self(digits)
    }
}

/// What [`Shard::update`] does with the entry of a record on another cluster node, whose state its script cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remote {
    Add,
    Remove,
}

/// Members read from one shard, in order. The default stands for a shard that could not be read.
#[derive(Default)]
pub(super) struct Entries {
    /// Each member, and the record that it names.
    pub(super) members: Vec<(RecordId, String)>,
    /// Whether the index was known to contain every unresolved record when it was read.
    pub(super) is_complete: bool,
}

/// The result of [`Shard::read_range`].
pub(super) struct Range {
    pub(super) entries: Entries,
    /// Whether the index has a member or a score that oncegate never writes.
    pub(super) is_corrupt: bool,
}

/// The index for one set of slots, or for all keys outside a cluster.
#[derive(Debug)]
pub(crate) struct Shard {
    pub(super) key: String,
    pub(super) keyspace: Keyspace,
    /// The member that marks the index as complete for exactly these slots.
    pub(super) complete_marker: String,
    /// When this instance saw the slots change. `None` for the slots that it found at startup.
    pub(super) resharded_at: Option<Instant>,
    /// Whether the index may lack one of this instance's claims, even though it is marked complete.
    pub(super) missed_write: AtomicBool,
    /// Members to remove: their claim attempt found an existing record, or their record was completed or released.
    removals: Mutex<Vec<Member>>,
}

impl Shard {
    pub(super) fn new(namespace: &str, keyspace: Keyspace, is_resharded: bool) -> Self {
        let tag = keyspace.slots().last().copied().and_then(hash_tag_for).unwrap_or_else(|| "index".to_owned());
        let slots: Vec<u8> = keyspace.slots().iter().flat_map(|slot| slot.to_be_bytes()).collect();
        Self {
            key: format!("{namespace}:{{{tag}}}:unresolved"),
            keyspace,
            complete_marker: format!("~{}", hex::encode(&Sha256::digest(&slots)[..8])),
            resharded_at: is_resharded.then(Instant::now),
            // Until now, this instance may have indexed claims for these slots under another key.
            missed_write: AtomicBool::new(is_resharded),
            removals: Mutex::default(),
        }
    }

    /// Appends the `ZADD` that follows a claim's `SET`, and a `ZREM` if enough removals are queued.
    pub(crate) fn add_commands(&self, member: &Member, commands: &mut Pipeline) {
        let mut add = Cmd::with_capacity(4, self.key.len() + member.0.len() + 8);
        add.arg("ZADD").arg(&self.key).arg("0").arg(&member.0[..]);
        commands.add_command(add);
        let mut removals = self.removals.lock();
        if let Some(kept) = removals.len().checked_sub(REMOVALS_PER_COMMAND) {
            commands.cmd("ZREM").arg(&self.key);
            for member in removals.drain(kept..) {
                commands.arg(&member.0[..]);
            }
        }
    }

    /// Makes a later claim remove `member`.
    pub(crate) fn queue_removal(&self, member: Member) {
        let mut removals = self.removals.lock();
        if removals.len() < MAX_QUEUED_REMOVALS {
            removals.push(member);
        }
    }

    /// Records that a member could not be added, which causes a rebuild of the index. Retrying the addition instead
    /// would cost every request a round trip while the failure lasts.
    pub(crate) fn report_missed_write(&self) {
        self.missed_write.store(true, Relaxed);
    }

    /// Adds or removes each of `members` according to the state of its record, atomically.
    pub(super) async fn update(
        &self,
        conns: &NodeConnections,
        members: &[String],
        remote: Remote,
    ) -> Result<(), StoreError> {
        if members.is_empty() {
            return Ok(());
        }
        let arguments = (if remote == Remote::Add { "add" } else { "remove" }, members);
        let failure: Option<String> =
            UPDATE.query(&mut conns.connection(), std::slice::from_ref(&self.key), arguments).await?;
        failure.map_or(Ok(()), |text| Err(StoreError::Refused(text)))
    }

    /// Reads up to `limit` members that follow the record `after`, and checks the index in the same round trip.
    pub(super) async fn read_range(
        &self,
        conns: &NodeConnections,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<Range, StoreError> {
        type Members = Vec<Vec<u8>>;
        // `~` sorts after every hex digit, so this skips all members of `after`.
        let from = after.map_or_else(|| "-".to_owned(), |id| format!("({id}~"));
        let mut commands = redis::pipe();
        // The marker is read twice, because the index may be deleted or completed between these commands.
        commands.add_command(self.read_marker());
        commands.add_command(self.zrange("BYLEX", &from, "(~", limit));
        commands.add_command(self.read_marker());
        // `BYLEX` can omit entries unless all scores are equal, so look for a score other than 0.
        commands.add_command(self.zrange("BYSCORE", "-inf", "(0", 1));
        commands.add_command(self.zrange("BYSCORE", "(0", "+inf", 1));
        let (marker_before, members, marker_after, below_zero, above_zero) = commands
            .query_async::<(Members, Members, Members, Members, Members)>(&mut conns.connection())
            .await
            .map_err(to_store_error)?;

        let count = members.len();
        let members: Vec<_> = members.into_iter().filter_map(parse_member).collect();
        let is_corrupt = members.len() != count
            || marker_after.iter().any(|marker| !marker.is_ascii())
            || !below_zero.is_empty()
            || !above_zero.is_empty();
        let is_marked = marker_before == marker_after && marker_after == [self.complete_marker.as_bytes()];
        let is_complete = is_marked && !is_corrupt && !self.missed_write.load(Relaxed);
        Ok(Range { entries: Entries { members, is_complete }, is_corrupt })
    }

    /// Deletes all members, including the marker.
    pub(super) async fn delete(&self, conns: &NodeConnections) -> Result<(), StoreError> {
        redis::cmd("DEL").arg(&self.key).query_async(&mut conns.connection()).await.map_err(to_store_error)
    }

    /// Returns the command that reads the marker. Markers start with `~`, so they sort after all IDs.
    pub(super) fn read_marker(&self) -> Cmd {
        self.zrange("BYLEX", "[~", "+", 1)
    }

    /// Returns the command that reads up to `limit` members between two bounds. `order` is `BYLEX` or `BYSCORE`.
    fn zrange(&self, order: &str, from: &str, to: &str, limit: usize) -> Cmd {
        let mut command = redis::cmd("ZRANGE");
        command.arg(&self.key).arg(from).arg(to).arg(order).arg("LIMIT").arg(0).arg(limit);
        command
    }
}

/// Returns the record that `member` names and the member as text, or `None` if it does not start with a record ID.
fn parse_member(member: Vec<u8>) -> Option<(RecordId, String)> {
    let member = String::from_utf8(member).ok()?;
    Some((member.get(..ID_LEN)?.parse().ok()?, member))
}
