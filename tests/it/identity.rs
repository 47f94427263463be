//! Identifying callers and authorizing replays.

mod jwks;
mod jwt;
mod replay_authorization;
mod scope;
mod trusted_header;
