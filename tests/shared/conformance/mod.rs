//! The conformance suite, which every backend must pass. `RecordSlot::swap` is the reference model.
//!
//! A backend that can be shared runs it twice: with one instance, and with two that take turns. The
//! test binary's `store_tests!` macro selects the backends.
//!
//! Redis cannot use a mock clock, so these tests use real time. Leases and retentions are either
//! much longer than a test or short enough to wait for.

mod contention;
mod expiry;
#[allow(dead_code, reason = "each test binary opens only some of the stores")]
pub(crate) mod fixtures;
mod listing;
mod random_swaps;
mod releases;
mod transitions;
mod unresolved;

use self::fixtures::*;
use crate::store::store_tests;

/// Generates a module that runs each listed async function on the store returned by
/// `TestStore::$store`.
macro_rules! tests_on_store {
    ($store:ident: $($test:ident),*) => {
        mod $store {$(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $test() {
                let fixture = $crate::conformance::fixtures::TestStore::$store().await;
                super::$test(fixture.instances.clone()).await;
            }
        )*}
    };
}
pub(crate) use tests_on_store;
