//! Interprets the responses to a probe, which asks the upstream whether an operation was executed.
//!
//! - [`verdict`] decides what a response proves.
//! - [`control`] tests that the probe does not find an operation that does not exist.
//! - [`decoy`] makes up the values that identify such an operation.
//! - [`shape`] compares the response that a probe would replay with the real one.
//!
//! `proxy::protect::probe` sends the requests.

pub mod control;
pub mod decoy;
pub mod shape;
pub mod verdict;
