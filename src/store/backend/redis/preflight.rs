//! The *preflight checks*, which verify that a Redis server can safely hold records. They run on
//! every new connection, and periodically afterwards.
//!
//! - [`check_server`] reads the settings from `INFO`, so the `CONFIG` permission is not needed.
//! - [`check_commands`] verifies permissions by running each command on a key that does not exist.

pub(super) mod acl;
mod node_error;
mod settings;

use redis::cmd;

use self::{acl::Need, node_error::missing_permission};
pub(super) use self::{
    node_error::{NodeError, classify_error},
    settings::{SettingWarning, check_primary_info, check_replica_info, eviction_policy},
};
use super::conn::{NodeConnections, connect::ConnectOptions};
use crate::store::StoreError;

pub(super) async fn check_server(
    conns: &NodeConnections,
    options: &ConnectOptions,
) -> Result<Vec<SettingWarning>, NodeError> {
    let mut connection = conns.connection();
    let reply = cmd("INFO").query_async::<String>(&mut connection).await;
    let info = reply.map_err(|error| classify_error(&error, options))?;

    check_primary_info(&info, options)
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
    let permissions = acl::required(options).filter(|permission| permission.need != Need::Listing);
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
