//! The log lines about a request's upstream call.

use std::sync::Arc;

use oncegate_core::{idempotency::RecordId, routes::Route};

use crate::upstream::LastAddress;

/// The fields that name a call. They are copied from the access log, which the call can outlive.
#[derive(Clone, Default)]
pub(in crate::proxy) struct CallLog {
    pub(super) route: Option<Arc<Route>>,
    pub(super) record_id: Option<RecordId>,
    pub(super) address: Option<LastAddress>,
}

impl CallLog {
    /// Writes the one warning of a failed call. `message` says what became of it, and `error` why.
    pub(in crate::proxy) fn warn(&self, message: &str, error: &str) {
        tracing::warn!(
            route = self.route.as_ref().map(|route| &*route.name.0),
            upstream = self.address.as_ref().and_then(LastAddress::get).as_deref(),
            record_id = self.record_id.map(tracing::field::display),
            error,
            "{message}"
        );
    }
}
