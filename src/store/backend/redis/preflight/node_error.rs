//! Why a Redis node cannot be used, and the classification of the client library's errors.

use redis::{ErrorKind, RedisError};

use super::acl::setuser_hint;
use crate::{
    store::{
        StoreError,
        backend::redis::conn::{connect::ConnectOptions, errors},
        refusal::Refusal,
    },
    tls,
};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NodeError {
    /// The node did not reply. Only this error lets a request bypass the store.
    #[error("{0}")]
    Unreachable(String),
    /// The node replies, but is loading, demoted, paused or at `maxclients`. Retrying may help.
    #[error("{0}")]
    NotReady(Refusal),
    /// The node is reachable but misconfigured. The message names the setting to change.
    #[error("{0}")]
    Unusable(Refusal),
}

impl NodeError {
    pub(crate) fn is_unusable(&self) -> bool {
        match self {
            Self::Unusable(_) => true,
            Self::Unreachable(_) | Self::NotReady(_) => false,
        }
    }

    /// Returns the same variant with `context` before the message. A [`Refusal`] is rebuilt from
    /// that text, so it loses its `kind`.
    #[must_use]
    pub(crate) fn context(self, context: &str) -> Self {
        let text = format!("{context}: {self}");
        match self {
            Self::Unreachable(_) => Self::Unreachable(text),
            Self::NotReady(_) => Self::NotReady(text.into()),
            Self::Unusable(_) => Self::Unusable(text.into()),
        }
    }
}

impl From<NodeError> for StoreError {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Unreachable(text) => Self::Unreachable(text.into()),
            NodeError::NotReady(refusal) | NodeError::Unusable(refusal) => Self::Refused(refusal),
        }
    }
}

pub(crate) fn classify_error(error: &RedisError, options: &ConnectOptions) -> NodeError {
    if let Some(text) = tls::explain_error(error, "store.tls") {
        return NodeError::Unusable(text.into());
    }
    if error.kind() == ErrorKind::InvalidClientConfig
        && let Some(symptom) = error.detail()
    {
        return NodeError::Unusable(format!("{}: {symptom}", errors::NOT_REDIS).into());
    }

    let refusal = errors::to_refusal(error).unwrap_or_else(|| error.to_string().into());
    if error.code() == Some("NOPERM") {
        missing_permission(&refusal, options)
    } else if errors::is_misconfiguration(error) {
        NodeError::Unusable(refusal)
    } else if error.code().is_some() || error.kind() == ErrorKind::Client {
        // Redis has replied, with an error code or with something that this client rejected.
        NodeError::NotReady(refusal)
    } else {
        NodeError::Unreachable(refusal.message)
    }
}

pub(super) fn missing_permission(refusal: &Refusal, options: &ConnectOptions) -> NodeError {
    NodeError::Unusable(Refusal {
        kind: refusal.kind,
        message: format!("{refusal}. {}", setuser_hint(options)),
    })
}
