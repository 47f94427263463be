//! Finds out why a connection to Redis could not be opened.

use redis::RedisError;

use crate::store::{
    RedisEndpoint,
    backend::redis::{
        conn::{
            connect::{self, ConnectOptions},
            errors::was_dropped,
        },
        preflight::{self, NodeError},
    },
};

pub(super) async fn explain(
    mut error: RedisError,
    endpoint: &RedisEndpoint,
    options: &ConnectOptions,
) -> NodeError {
    // Redis sends its reason, such as `maxclients`, before it drops a connection. `error` does not
    // contain that reason, so a second connection is opened just to read it.
    if was_dropped(&error)
        && let Some(reason) = connect::read_rejection(endpoint, options).await
    {
        error = reason;
    }

    let error = connect::detect_proxy(error, endpoint, options).await;
    match preflight::classify_error(&error, options) {
        NodeError::Unreachable(text) => NodeError::Unreachable(text + hint_for(&error, options)),
        failure @ (NodeError::NotReady(_) | NodeError::Unusable(_)) => failure,
    }
}

/// Returns the likely causes of `error` as a suffix for its message, which may be empty.
fn hint_for(error: &RedisError, options: &ConnectOptions) -> &'static str {
    let uses_tls = options.tls.is_some();

    if uses_tls && error.is_timeout() {
        " (TLS is enabled: check that this is the TLS port)"
    } else if uses_tls && was_dropped(error) {
        " (Redis may have reached maxclients)"
    } else if was_dropped(error) {
        " (Redis may have reached maxclients, or may require TLS: use rediss:// or store.tls)"
    } else {
        ""
    }
}
