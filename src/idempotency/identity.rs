//! Identifies an operation. The [`key`] and the [`caller`] select its record, the [`fingerprint`]
//! tells a retry from another request, and the [`stamp`] marks it in the upstream's data.

pub(crate) mod caller;
pub(crate) mod digest;
pub(crate) mod echo;
pub(crate) mod fingerprint;
pub(crate) mod key;
pub(crate) mod key_lookup;
pub(crate) mod keyring;
pub(crate) mod stamp;
