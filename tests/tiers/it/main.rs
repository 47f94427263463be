//! End-to-end tests that run the oncegate binary in front of a scripted upstream. They need only
//! the Rust toolchain.
//!
//! The tests are black-box: they check responses, logs and metrics, and count executions at the
//! upstream.

use test_support as support;

/// Selects the stores on which this binary runs `each_store!` and `each_durable_store!` tests.
macro_rules! tier_stores {
    (all, $name:ident => $body:ident) => {
        $crate::support::backend::on_stores!([memory, embedded], $name => $body);
    };
    (durable, $name:ident => $body:ident) => {
        $crate::support::backend::on_stores!([embedded], $name => $body);
    };
}

#[path = "../../shared/all_stores/mod.rs"]
mod all_stores;
#[path = "../../shared/conformance/mod.rs"]
mod conformance;

mod admin;
mod cli;
mod http;
mod idempotency;
mod identity;
mod lifecycle;
mod project;
mod security;
mod store;
mod upstream;
