//! Tests trace export against a mock OTLP collector.
//!
//! These tests need a binary built with the `otlp` feature. `tests/run` builds one.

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

mod collector;
mod collector_failures;
mod configuration;
mod privacy;
mod replays;
mod spans;
