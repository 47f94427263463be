//! Crash tests: check the at-most-once guarantee when the proxy is killed or panics at each step of
//! a request.
//!
//! These tests need Redis and a binary built with the `failpoints` feature. `tests/run` provides
//! both.

use test_support as support;

/// Selects the stores on which this binary runs `each_store!` and `each_durable_store!` tests.
macro_rules! tier_stores {
    (all, $name:ident => $body:ident) => {
        $crate::support::backend::on_stores!([memory, embedded, redis], $name => $body);
    };
    (durable, $name:ident => $body:ident) => {
        $crate::support::backend::on_stores!([embedded, redis], $name => $body);
    };
}

#[path = "../../shared/simulation/mod.rs"]
#[expect(
    dead_code,
    unused_imports,
    reason = "the crash tests use only part of the simulation"
)]
mod simulation;

mod cancel;
mod failpoint_setup;
mod fixtures;
mod injected_defects;
mod kill;
mod panic;
mod refusing_gateway;
mod scenario;
