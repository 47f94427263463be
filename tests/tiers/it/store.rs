//! Store tests that do not need Redis.

mod deleted_records;
mod embedded;
mod frozen;

/// Selects the stores on which this binary runs the conformance tests in `conformance`.
macro_rules! store_tests {
    (cluster: $($test:ident),* $(,)?) => {};
    (encrypted: $($test:ident),* $(,)?) => {
        $crate::conformance::tests_on_store!(embedded_encrypted: $($test),*);
    };
    ($($test:ident),* $(,)?) => {
        $crate::conformance::tests_on_store!(memory: $($test),*);
        $crate::conformance::tests_on_store!(embedded: $($test),*);
    };
}
pub(crate) use store_tests;
