//! Constructs futures directly on the heap.

use std::pin::Pin;

/// Allocates memory, then calls `make` to construct a future in it. Create the future inside the closure.
///
/// `Box::pin` builds the future on the stack and then copies it, because it must be able to drop the future if
/// allocation fails. Most request futures take one or two kilobytes, nearly all uninitialized before the first poll, so
/// that copy is wasted.
#[inline(always)]
pub fn boxed<F>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}
