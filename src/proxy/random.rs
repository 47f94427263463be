//! The proxy's random values: the tokens that identify claims, its name in `CDN-Loop`, and keys.

use oncegate_core::idempotency::{ClaimToken, record::Resolver};

use crate::upstream::headers::Pseudonym;

/// # Panics
/// Panics if the OS random number generator fails, since claims are unsafe without unique tokens.
pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    // Every call reads from the OS. With buffered randomness, two VMs cloned from one snapshot
    // would generate the same tokens, and each would treat the other's claims as its own.
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the OS provides random bytes");
    bytes
}

pub(super) fn random_token() -> ClaimToken {
    ClaimToken(random_bytes())
}

/// Returns a random token that marks a record as resolved by `resolver`.
pub(super) fn resolution_token(resolver: Resolver) -> ClaimToken {
    let [_, _, _, _, random @ ..] = random_token().0;
    ClaimToken::for_resolver(resolver, random)
}

/// Returns a random name for this process in the `CDN-Loop` header (RFC 8586).
pub(super) fn random_pseudonym() -> Pseudonym {
    const RANDOM_BYTES: usize = 6;

    let suffix = hex::encode(&random_token().0[..RANDOM_BYTES]);
    Pseudonym::new(&format!("oncegate-{suffix}"))
}
