//! The *preflight checks*, which verify that a Redis server can safely hold records. They run on
//! every new connection, and periodically afterwards.
//!
//! - [`check_server`] reads the settings from `INFO`, so the `CONFIG` permission is not needed.
//! - [`check_commands`] verifies permissions by running each command on a key that does not exist.

pub(super) mod acl;
mod settings;

use redis::{ErrorKind, RedisError, cmd};

use self::acl::{RequiredFor, setuser_hint};
pub(super) use self::settings::{check_primary_info, check_replica_info, eviction_policy};
use super::{
    conn::{NodeConnections, connect::ConnectOptions, errors},
    persistence,
    setting_warning::SettingWarning,
};
use crate::{
    store::{
        StoreError,
        error::{Refusal, RefusalCause},
    },
    tls,
};

pub(super) async fn check_server(
    conns: &NodeConnections,
    options: &ConnectOptions,
) -> Result<Vec<SettingWarning>, NodeError> {
    let mut connection = conns.connection();
    let reply = cmd("INFO").query_async::<String>(&mut connection).await;
    let info = reply.map_err(|error| classify_error(&error, options))?;

    let mut warnings = check_primary_info(&info, options)?;
    warnings.extend(persistence::warning(&info));
    Ok(warnings)
}

/// Runs the commands that requests need, to find missing permissions before a request does. It also
/// pings the node's shared connections, and waits once for the replicas.
///
/// Returns a message if Redis is temporarily rejecting writes. That is not an error, because
/// replays still work.
pub(super) async fn check_commands(
    conns: &NodeConnections,
    options: &ConnectOptions,
) -> Result<Option<String>, NodeError> {
    // Requests work without the permissions that only serve to index and list records.
    let permissions =
        acl::required(options).filter(|permission| permission.required_for != RequiredFor::Listing);
    let tested = acl::test(&mut conns.connection(), options, permissions).await;
    let result = tested.map_err(|error| classify_error(&error, options))?;
    if let Some(denial) = result.denied.first() {
        return Err(missing_permission(&denial.refusal, options));
    }

    // The commands above used only the connection for small transfers. The ping also covers the one
    // for large transfers. Even an error reply shows that it works, so only `Indeterminate` counts.
    if let Err(StoreError::Indeterminate(error)) = conns.ping().await {
        return Err(NodeError::Unreachable(error.to_string()));
    }

    // `Refused` means that the permission to wait is missing. Too few replicas give another error,
    // which passes the check because they may return. `conns` remembers that error, so that claims
    // are refused meanwhile, even the first one.
    if let Err(StoreError::Refused(refusal)) = conns.wait_for_replicas().await {
        return Err(missing_permission(&refusal, options));
    }

    Ok(result.write_error)
}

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

    /// Ranks the errors of several servers. The lowest is reported, so that the store counts as
    /// unreachable only if no server has replied.
    pub(crate) fn rank(&self) -> u8 {
        match self {
            Self::Unusable(_) => 0,
            Self::NotReady(_) => 1,
            Self::Unreachable(_) => 2,
        }
    }

    /// Returns the first error with the lowest [rank](Self::rank). If there is no error, no server
    /// was asked, and the result is `Unreachable` with the message `if_empty`.
    pub(crate) fn most_actionable(errors: Vec<Self>, if_empty: &str) -> Self {
        let error = errors.into_iter().min_by_key(Self::rank);
        error.unwrap_or_else(|| Self::Unreachable(if_empty.to_owned()))
    }

    /// Returns the same variant with `context` before the message. A [`Refusal`] is rebuilt from
    /// that text, so it loses its `kind`.
    #[must_use]
    pub(crate) fn context(self, context: &str) -> Self {
        let text = format!("{context}: {self}");
        match self {
            Self::Unreachable(_) => Self::Unreachable(text),
            Self::NotReady(refusal) => Self::NotReady(Refusal::new(refusal.cause, text)),
            Self::Unusable(refusal) => Self::Unusable(Refusal::new(refusal.cause, text)),
        }
    }
}

impl From<NodeError> for StoreError {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Unreachable(text) => Self::Unreachable(text.into()),
            NodeError::NotReady(refusal) => {
                Self::Refused(refusal.with_default_cause(RefusalCause::NotReady))
            }
            NodeError::Unusable(refusal) => {
                Self::Refused(refusal.with_default_cause(RefusalCause::Unusable))
            }
        }
    }
}

pub(crate) fn classify_error(error: &RedisError, options: &ConnectOptions) -> NodeError {
    if let Some(text) = tls::explain_error(error, "store.tls") {
        return NodeError::Unusable(Refusal::new(RefusalCause::Login, text));
    }
    if error.kind() == ErrorKind::InvalidClientConfig
        && let Some(symptom) = error.detail()
    {
        return NodeError::Unusable(format!("{}: {symptom}", errors::NOT_REDIS).into());
    }

    let refusal = errors::to_refusal(error).unwrap_or_else(|| errors::describe(error).into());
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

fn missing_permission(refusal: &Refusal, options: &ConnectOptions) -> NodeError {
    NodeError::Unusable(Refusal {
        kind: refusal.kind,
        cause: refusal.cause,
        message: format!("{refusal}. {}", setuser_hint(options)),
    })
}
