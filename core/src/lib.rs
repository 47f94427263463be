//! The rules of oncegate, as pure data types and functions.
//!
//! - [`idempotency`] identifies an operation, defines its record, and decides what happens to each
//!   request.
//! - [`routes`] selects the policy for a request.
//! - [`data_loss`] decides whether Redis has lost records.
//!
//! This crate performs no I/O, and has no access to clocks or randomness. Callers pass in the
//! current time and random claim tokens, which lets the model checker run the same rules as the
//! proxy.
//!
//! It exports only what oncegate, its tests and its fuzzers use. That is not a stable API.

// `.clippy.toml` lists the clocks, random sources, I/O and locks that these lints forbid.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
#![allow(
    rustdoc::private_intra_doc_links,
    reason = "the documentation is built with the private items"
)]

pub mod data_loss;
pub mod idempotency;
pub mod routes;
