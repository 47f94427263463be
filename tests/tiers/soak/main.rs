//! Soak tests: check the at-most-once guarantee under sustained load and random faults. They need
//! Redis.
//!
//! `tests/run soak` runs a short version, and `tests/tiers/soak/run` runs them at full scale.

use test_support as support;

mod checker_tests;
mod contended_keys;
mod random_faults;
#[path = "../../shared/simulation/mod.rs"]
mod simulation;
