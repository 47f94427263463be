//! Store tests that do not need Redis.

mod embedded;

/// Selects the stores on which this binary runs the conformance tests in `all_stores::store`.
macro_rules! store_tests {
    (encrypted: $($test:ident),* $(,)?) => {
        $crate::all_stores::store::tests_on_store!(embedded_encrypted: $($test),*);
    };
    ($($test:ident),* $(,)?) => {
        $crate::all_stores::store::tests_on_store!(memory: $($test),*);
        $crate::all_stores::store::tests_on_store!(embedded: $($test),*);
    };
}
pub(crate) use store_tests;
