//! Validates the `[cors]` section.

use http::HeaderName;

use crate::{
    config::{file::Cors, sink::Sink, types::Origin, value::List},
    proxy::reply::cors::{self, AllowedOrigins},
};

/// Validates the section and builds its settings. `key_headers` are the request headers that
/// carry an idempotency key or a cancellation, which the allowed origins may send.
pub(super) fn resolve(
    section: &Cors,
    key_headers: Vec<HeaderName>,
    sink: &mut Sink,
) -> cors::Settings {
    let allow_origins = allowed_origins(&section.allow_origins, sink);

    // An invalid list has its own error.
    if section.allow_credentials.value && !sink.is_invalid(&section.allow_origins) {
        let error = match allow_origins {
            AllowedOrigins::None => Some("`allow_credentials` requires `allow_origins`"),
            AllowedOrigins::Any => Some(
                "`allow_credentials` cannot be combined with `allow_origins = [\"*\"]`, \
                 because browsers refuse `*` for a request with credentials",
            ),
            AllowedOrigins::Listed(_) => None,
        };
        if let Some(message) = error {
            let span = section.allow_credentials.span.clone();
            let hint = "list the origins of your pages: \
                        `allow_origins = [\"https://shop.example\"]`";
            sink.error(span, message).hint(hint);
        }
    }

    cors::Settings {
        allow_origins,
        allow_credentials: section.allow_credentials.value,
        key_headers,
    }
}

fn allowed_origins(entries: &List<Origin>, sink: &mut Sink) -> AllowedOrigins {
    let mut listed = Vec::new();
    for entry in &entries.value {
        match &entry.value {
            Origin::Exact(origin) => listed.push(origin.clone()),
            Origin::Any if entries.value.len() == 1 => return AllowedOrigins::Any,
            Origin::Any => {
                let message = "`*` must be the only entry of `allow_origins`";
                let hint = "remove `*`, or the other entries";
                sink.error(entry.span.clone(), message).hint(hint);
            }
        }
    }

    if listed.is_empty() {
        AllowedOrigins::None
    } else {
        AllowedOrigins::Listed(listed)
    }
}
