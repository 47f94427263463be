//! Validates the `[cors]` section.

use http::HeaderName;

use crate::{
    config::{file::Cors, sink::Sink},
    proxy::reply::cors,
};

/// Validates the section and builds its settings. `key_headers` are the request headers that
/// carry an idempotency key or a cancellation, which the allowed origins may send.
pub(super) fn resolve(
    section: &Cors,
    key_headers: Vec<HeaderName>,
    sink: &mut Sink,
) -> cors::Settings {
    // An invalid list is empty too, but it has its own error.
    let has_no_origins =
        section.allow_origins.value.is_empty() && !sink.is_invalid(&section.allow_origins);
    if section.allow_credentials.value && has_no_origins {
        let span = section.allow_credentials.span.clone();
        let message = "`allow_credentials` requires `allow_origins`";
        let hint = "list the origins of your pages: `allow_origins = [\"https://shop.example\"]`";
        sink.error(span, message).hint(hint);
    }

    let origins = section.allow_origins.value.iter();
    cors::Settings {
        allow_origins: origins.map(|origin| origin.value.0.clone()).collect(),
        allow_credentials: section.allow_credentials.value,
        key_headers,
    }
}
