//! Identifying callers and authorizing replays.

mod caller_headers;
mod changing_credentials;
mod client_cert;
mod digest_challenge;
mod forged_subject;
mod forward_auth;
mod jwks;
mod jwt;
mod query_scope;
mod replay_authorization;
mod scope;
mod suspected_duplicates;
mod trusted_header;
