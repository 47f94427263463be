//! Tests that need external programs (PostgreSQL, Redis, Prometheus, Python), or are too slow or
//! heavy for plain `cargo test`.
//!
//! `tests/run --install` installs the dependencies and runs these tests.

use test_support as support;

/// Selects the stores on which this binary runs `each_store!` and `each_durable_store!` tests.
macro_rules! tier_stores {
    (all, $name:ident => $body:ident) => {
        $crate::support::backend::on_stores!([postgres, redis], $name => $body);
    };
    (durable, $name:ident => $body:ident) => { tier_stores!(all, $name => $body); };
}

#[path = "../../shared/all_stores/mod.rs"]
mod all_stores;
#[path = "../../shared/conformance/mod.rs"]
mod conformance;

mod drill;
mod guides;
mod http;
mod instances;
mod load;
mod log_overflow;
mod migrate;
mod monitoring;
mod openapi_validation;
mod postgres;
mod progress;
mod races;
mod recent_answers;
mod redis;
mod security;
mod soap_guide;
mod store;
mod stored_errors;
mod topologies;
mod xml_comparison;
