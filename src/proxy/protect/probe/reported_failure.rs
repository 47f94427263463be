//! Tells from a record whether the API has reported that its operation failed.
//!
//! An API may save a declined payment, and answer with an error in `outcome.unknown_if`. A probe
//! that tests no state finds that payment, and would replace the error with a success.
//!
//! Only the latest attempt counts. A retry takes over only after a probe has shown that the earlier
//! attempts saved nothing, and a retry that is not executed restores their record.

use std::sync::Arc;

use http::HeaderMap;
use oncegate_core::{
    idempotency::{
        Record, State, StoredBody, UnknownReason, policy::response_conditions::ResponseFields,
    },
    routes::Route,
};

use crate::proxy::{matching::Queue, reply::content_coding};

/// Returns whether `record` is unknown after a response that may match `outcome.unknown_if`.
pub(super) async fn may_be_in(record: &Record, route: &Arc<Route>) -> bool {
    let State::Unknown {
        reason: UnknownReason::UpstreamStatus(status),
        response: Some(response),
    } = &record.state
    else {
        return false;
    };

    let mut headers = HeaderMap::new();
    for (name, value) in &response.headers {
        let Ok(_) = headers.try_append(name, value.clone()) else {
            return true;
        };
    }

    let content = match &response.body {
        StoredBody::Full { bytes, .. } => content_coding::decode_small(&headers, bytes),
        StoredBody::NotStored(_) | StoredBody::NotLoaded => None,
    };

    let (route, status) = (Arc::clone(route), *status);
    let may_match = move || {
        let fields = ResponseFields {
            headers: &headers,
            content: content.as_deref(),
        };
        route.policy.may_have_reported_failure(status, fields)
    };
    Queue::Worker.run(may_match).await.unwrap_or(true)
}
