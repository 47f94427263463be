//! Interprets the responses to a probe, which asks the upstream whether an operation was executed.
//!
//! `proxy::protect::probe` sends the requests.

pub mod control;
pub mod decoy;
pub mod verdict;
