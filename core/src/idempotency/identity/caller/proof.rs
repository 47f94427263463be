//! What each source of `scope` proves about the sender of a request.

use crate::idempotency::policy::ScopeSource;

/// A row of the table in [`ScopeSource::proof`].
#[derive(Clone, Copy)]
pub struct Proof {
    /// Whether the source tells users apart, whatever its value is. If none does, the caller tag of
    /// a request without a key covers all cookies. This column is frozen.
    pub identifies_user: bool,
    /// Who else can have its value. Unlike `identifies_user`, this is refined by the value itself:
    /// a JWT with a subject is one user's, and [`Sharing::Guests`] needs a guest's ID.
    pub(super) sharing: Sharing,
    /// Whether the proxy must verify it before it knows the caller.
    pub(crate) is_verified: bool,
    pub(super) replaces: Replaces,
}

/// The credential headers that a retry may renew, because a source's ID stays the same.
#[derive(Clone, Copy)]
pub(super) enum Replaces {
    Nothing,
    Authorization,
    /// `Authorization`, or else the request's only credential. A lookup does not say which one it
    /// has verified.
    AuthorizationOrOnlyCredential,
    /// All of them, if a trusted proxy has set the source's header.
    All,
}

impl ScopeSource {
    /// Returns what this source proves.
    #[rustfmt::skip]
    pub fn proof(&self) -> Proof {
        use Replaces::{All, Authorization, AuthorizationOrOnlyCredential, Nothing};
        use Sharing::{Credential, Guests, OneUser};

        let (identifies_user, sharing, is_verified, replaces) = match self {
            Self::Header(_) | Self::Query(_) | Self::Body(_)
                                   => (false, Credential, false, Nothing),
            Self::Cookie(_)        => (true,  OneUser,    false, Nothing),
            Self::ClientCert       => (true,  OneUser,    true,  Nothing),
            Self::Jwt(_)           => (true,  Guests,     true,  Authorization),
            Self::ForwardAuth      => (true,  Guests,     true,  AuthorizationOrOnlyCredential),
            Self::TrustedHeader(_) => (true,  Guests,     false, All),
        };
        Proof { identifies_user, sharing, is_verified, replaces }
    }
}

/// Who may have the same caller ID and tag. Stored hashes depend on this, so a guest beside a tenant
/// still counts as one user here, and `ScopeValue::names_guest` finds them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sharing {
    /// The credential belongs to one user.
    OneUser,
    /// Everyone who has the credential, such as an API key that is built into an app. This also
    /// applies if there is no credential.
    Credential,
    /// All guests, because they are given the same ID.
    Guests,
}

/// Returns whether `id` is one that applications give to every visitor who has not logged in: zero,
/// the nil UUID, a negative number, `guest`, or a name such as `AnonymousUser`.
pub(super) fn is_guest_id(id: &[u8]) -> bool {
    const ANONYMOUS: &[u8] = b"anonymous";

    let is_zero = id.iter().all(|byte| b"0-".contains(byte));
    let is_negative = id
        .strip_prefix(b"-")
        .is_some_and(|digits| digits.iter().all(u8::is_ascii_digit));
    let is_anonymous = id
        .get(..ANONYMOUS.len())
        .is_some_and(|start| start.eq_ignore_ascii_case(ANONYMOUS));

    is_zero || is_negative || is_anonymous || id.eq_ignore_ascii_case(b"guest")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_of_guests_are_recognized() {
        let nil = "00000000-0000-0000-0000-000000000000";
        for id in ["0", "-1", "-25", nil, "guest", "Guest", "AnonymousUser"] {
            assert!(is_guest_id(id.as_bytes()), "{id}");
        }
        for id in ["1", "10", "01", "-a1", "guest-7", "guests", "anon", "alice"] {
            assert!(!is_guest_id(id.as_bytes()), "{id}");
        }
    }
}
