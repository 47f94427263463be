//! The address that was last tried for a request, for the log.

use std::sync::Arc;

use parking_lot::Mutex;

use super::Endpoint;

/// Clones share the address. A call cannot return it instead, because a request may be logged while
/// its call still runs in another task, or after a timeout has dropped the call.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastAddress(Arc<Mutex<Option<Arc<str>>>>);

impl LastAddress {
    /// Returns `IP:PORT` or `unix:PATH`, unless no address has been tried.
    pub(crate) fn get(&self) -> Option<Arc<str>> {
        self.0.lock().clone()
    }

    /// Keeps only the text, because an endpoint would keep its idle connections open.
    pub(super) fn set(&self, endpoint: &Endpoint) {
        *self.0.lock() = Some(Arc::clone(&endpoint.pool.address));
    }
}
