//! Ties the lifetime of a guard to that of a buffer.

use bytes::Bytes;

struct GuardedBytes<G> {
    bytes: Bytes,
    _guard: G,
}

impl<G> AsRef<[u8]> for GuardedBytes<G> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns `bytes` with a `guard` attached, such as their reservation. The guard is dropped with
/// the last clone or slice of the result.
pub(crate) fn with_guard(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    Bytes::from_owner(GuardedBytes {
        bytes,
        _guard: guard,
    })
}
