//! Identifies an operation. The [`key`] and the [`caller`] select its record, the [`fingerprint`]
//! and the [`other_headers`] tell a retry from another request, and the [`stamp`] lets a probe find
//! it in the upstream.

pub mod caller;
pub mod digest;
pub mod echo;
pub mod fingerprint;
pub mod key;
pub mod key_lookup;
pub(crate) mod keyring;
pub mod other_headers;
pub mod parts;
pub mod stamp;
