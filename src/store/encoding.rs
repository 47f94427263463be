//! Encryption and compression of stored responses, applied on top of [`crate::idempotency::codec`].

pub(super) mod compress;
pub(super) mod encrypt;
