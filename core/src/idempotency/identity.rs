//! Identifies an operation. The [`key`] and the [`caller`] select its record, the [`fingerprint`]
//! and the [`other_headers`] tell a retry from another request, and the [`stamp`] lets a probe find
//! it in the upstream. [`received`] says which headers are read and forwarded, and [`coverage`]
//! which of them enter which hash.

pub mod caller;
pub mod coverage;
pub mod digest;
pub mod echo;
pub mod fingerprint;
pub mod header_names;
mod header_values;
pub mod key;
pub mod key_lookup;
pub(crate) mod keyring;
pub mod other_headers;
pub mod parts;
pub mod received;
pub mod request;
pub mod selection;
pub mod stamp;
