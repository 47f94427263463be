//! The entries of the index of claimed and unknown records. The index consists of Redis sorted
//! sets, whose entries Redis calls *members*.
//!
//! A member is a record ID followed by the end of a claim's token, both in hex. Each claim of a
//! record thus has its own member, and a delayed removal of an old one cannot hide a newer claim.

use oncegate_core::idempotency::{ClaimToken, RecordId};
use redis::{RedisWrite, ToRedisArgs};

const ID_DIGITS: usize = 64;
const TOKEN_BYTES: usize = 8;
pub(super) const MEMBER_LEN: usize = ID_DIGITS + 2 * TOKEN_BYTES;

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
    pub(super) fn random(id: &RecordId) -> Self {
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
pub(super) struct StoredMember {
    pub(super) id: RecordId,
    /// The whole member, which is needed to remove it.
    pub(super) text: String,
}

impl StoredMember {
    pub(super) fn parse(member: &[u8]) -> Option<Self> {
        let text = str::from_utf8(member).ok()?;
        let id = text.get(..ID_DIGITS)?.parse().ok()?;
        Some(Self {
            id,
            text: text.to_owned(),
        })
    }
}
