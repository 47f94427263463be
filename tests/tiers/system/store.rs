//! Store tests that need Redis or are slow.

mod capacity;
mod chunked_reads;
mod config_check;
mod failed_sync;
mod index;
mod redis;
mod rolling_deploy;
mod store_id;
mod topologies;
mod two_stores;

/// Selects the stores on which this binary runs the conformance tests in `conformance`.
macro_rules! store_tests {
    (cluster: $($test:ident),* $(,)?) => {
        $crate::conformance::tests_on_store!(redis_cluster_shared: $($test),*);
    };
    (encrypted: $($test:ident),* $(,)?) => {
        $crate::conformance::tests_on_store!(redis_encrypted: $($test),*);
        $crate::conformance::tests_on_store!(postgres_encrypted: $($test),*);
    };
    ($($test:ident),* $(,)?) => {
        $crate::conformance::tests_on_store!(redis: $($test),*);
        $crate::conformance::tests_on_store!(redis_shared: $($test),*);
        $crate::conformance::tests_on_store!(postgres: $($test),*);
        $crate::conformance::tests_on_store!(postgres_shared: $($test),*);
    };
}
pub(crate) use store_tests;
