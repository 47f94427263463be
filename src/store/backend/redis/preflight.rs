//! Checks that a Redis server can safely hold records. Runs on every new connection and
//! periodically afterwards.
//!
//! Settings are read from `INFO`, so the `CONFIG` permission is not needed. Permissions are
//! verified by running each command on a key that does not exist.

pub(super) mod acl;

use redis::{RedisError, cmd};

use self::acl::{Need, setuser_hint};
use super::{
    conn::{
        NodeConnections,
        connect::ConnectOptions,
        errors::{self, TopologyKind},
    },
    info::info_field,
};
use crate::{store::StoreError, tls};

/// Why a Redis node is unavailable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NodeError {
    /// The node did not reply. Only this error lets a request bypass the store.
    #[error("{0}")]
    Unreachable(String),
    /// The node replies, but is loading, demoted, paused or at `maxclients`. Retrying may help.
    #[error("{0}")]
    NotReady(String),
    /// The node is reachable but misconfigured. The message names the setting to change.
    #[error("{0}")]
    Unusable(String),
}

impl NodeError {
    /// Puts `context` before the message.
    pub(super) fn context(mut self, context: &str) -> Self {
        let (Self::Unreachable(text) | Self::NotReady(text) | Self::Unusable(text)) = &mut self;
        *text = format!("{context}: {text}");
        self
    }
}

impl From<NodeError> for StoreError {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Unreachable(text) => Self::Unreachable(text.into()),
            NodeError::NotReady(text) | NodeError::Unusable(text) => Self::Refused(text),
        }
    }
}

/// Classifies an error from connecting to a node or querying its settings.
pub(super) fn classify_error(error: &RedisError, options: &ConnectOptions) -> NodeError {
    if let Some(text) = tls::explain_error(error, "store.tls") {
        return NodeError::Unusable(text);
    }
    let text = errors::rejection_message(error).unwrap_or_else(|| error.to_string());
    if error.code() == Some("NOPERM") {
        NodeError::Unusable(format!("{text}. {}", setuser_hint(options)))
    } else if errors::is_misconfiguration(error) {
        NodeError::Unusable(text)
    } else if error.code().is_some() {
        NodeError::NotReady(text)
    } else {
        NodeError::Unreachable(text)
    }
}

/// A server setting that is allowed but risky. The message names the risk and its remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SettingWarning {
    /// No append-only file.
    #[error(
        "a Redis restart can lose all records, and retries would execute again: set appendonly yes"
    )]
    NotDurable,
    /// The eviction policy is not known to be `noeviction`, and `store.allow_eviction` permits it.
    #[error(
        "Redis may evict records (store.allow_eviction), and their retries would execute again"
    )]
    Evicting,
    /// The eviction policy also applies to keys without a TTL.
    #[error(
        "an allkeys-* policy can evict oncegate's metadata, which counts as data loss and suspends \
         new keys for store.quarantine: use a volatile-* policy"
    )]
    EvictingMetadata,
    #[error(
        "Redis has no maxmemory and may be killed when the host runs out of memory: set maxmemory, \
         with maxmemory-policy noeviction"
    )]
    Unbounded,
    #[error(
        "{connected} replicas are connected and store.wait_replicas is 0: a failover can lose \
         recent records, and their retries would execute again; set store.wait_replicas to \
         {connected}"
    )]
    ReplicasNotAwaited { connected: u32 },
    #[error(
        "{connected} replicas are connected and store.wait_replicas is {required}: new keys are \
         rejected until enough replicas connect"
    )]
    FewerReplicas { connected: u32, required: u32 },
    #[error(
        "{connected} replicas are connected and store.wait_replicas is {required}: after a network \
         partition, two primaries could both accept claims; set store.wait_replicas to {connected}"
    )]
    MoreReplicas { connected: u32, required: u32 },
}

impl SettingWarning {
    /// Returns where the setting is changed.
    pub(super) fn remedy(self) -> &'static str {
        match self {
            Self::NotDurable | Self::Evicting | Self::EvictingMetadata | Self::Unbounded => {
                "edit redis.conf"
            }
            Self::ReplicasNotAwaited { .. }
            | Self::FewerReplicas { .. }
            | Self::MoreReplicas { .. } => {
                "make store.wait_replicas equal to the number of replicas per primary"
            }
        }
    }
}

/// Fetches `INFO` and checks it with [`check_primary_info`].
pub(super) async fn check_server(
    conns: &NodeConnections,
    options: &ConnectOptions,
) -> Result<Vec<SettingWarning>, NodeError> {
    let info = cmd("INFO")
        .query_async::<String>(&mut conns.connection())
        .await;
    check_primary_info(
        &info.map_err(|error| classify_error(&error, options))?,
        options,
    )
}

/// Checks a primary's version, role, durability settings and replica count.
pub(super) fn check_primary_info(
    info: &str,
    options: &ConnectOptions,
) -> Result<Vec<SettingWarning>, NodeError> {
    check_version_and_mode(info, options)?;
    if let Some(role) = info_field(info, "role").filter(|role| *role != "master") {
        return Err(match options.kind {
            TopologyKind::Standalone => NodeError::Unusable(format!(
                "this Redis is a {role}: point store.url at the primary"
            )),
            // A failover is in progress, and discovery has not caught up yet.
            TopologyKind::Sentinel | TopologyKind::Cluster => {
                NodeError::NotReady(format!("the node is now a {role}, not the primary"))
            }
        });
    }
    let mut warnings = check_durability(info, options)?;
    let connected =
        info_field(info, "connected_slaves").and_then(|count| count.parse::<u32>().ok());
    let required = options.wait_replicas;
    warnings.extend(
        connected
            .filter(|connected| *connected != required)
            .map(|connected| match required {
                0 => SettingWarning::ReplicasNotAwaited { connected },
                _ if connected < required => SettingWarning::FewerReplicas {
                    connected,
                    required,
                },
                _ => SettingWarning::MoreReplicas {
                    connected,
                    required,
                },
            }),
    );
    Ok(warnings)
}

/// Checks that a replica would be usable after promotion.
pub(super) fn check_replica_info(
    info: &str,
    options: &ConnectOptions,
) -> Result<Vec<SettingWarning>, NodeError> {
    check_version_and_mode(info, options)?;
    check_durability(info, options)
}

/// Checks that the server has finished loading, is Redis 7 or later, and has the expected cluster
/// mode.
fn check_version_and_mode(info: &str, options: &ConnectOptions) -> Result<(), NodeError> {
    let unusable = |text: String| Err(NodeError::Unusable(text));
    if info_field(info, "loading") == Some("1") {
        return Err(NodeError::NotReady(
            "Redis is still loading its data".to_owned(),
        ));
    }
    let Some(version) = info_field(info, "redis_version") else {
        return unusable("the server is not Redis: INFO has no redis_version".to_owned());
    };
    let major = version
        .split('.')
        .next()
        .and_then(|major| major.parse::<u32>().ok());
    if major.is_none_or(|major| major < 7) {
        return unusable(format!(
            "Redis {version} is too old: 7.0 or later is required for script flags"
        ));
    }
    match (
        options.kind,
        info_field(info, "cluster_enabled") == Some("1"),
    ) {
        (TopologyKind::Standalone | TopologyKind::Sentinel, true) => {
            unusable(errors::UNEXPECTED_CLUSTER_NODE.to_owned())
        }
        (TopologyKind::Cluster, false) => unusable(
            "this Redis is not a cluster node: use redis:// in store.url, or rediss:// with TLS"
                .to_owned(),
        ),
        (TopologyKind::Standalone | TopologyKind::Sentinel, false)
        | (TopologyKind::Cluster, true) => Ok(()),
    }
}

/// Checks the eviction policy, memory limit and persistence.
fn check_durability(
    info: &str,
    options: &ConnectOptions,
) -> Result<Vec<SettingWarning>, NodeError> {
    let mut warnings = Vec::new();
    match eviction_policy(info) {
        Some("noeviction") => {}
        None if options.assume_noeviction => {}
        Some(_) | None if options.allow_eviction => warnings.push(SettingWarning::Evicting),
        None => {
            let text = "the eviction policy cannot be determined, because INFO does not report \
                 maxmemory-policy. If Redis evicts records, their retries execute again. Check in \
                 your provider's settings that the policy is noeviction, then confirm it with \
                 store.assume_noeviction = true";
            return Err(NodeError::Unusable(text.to_owned()));
        }
        Some(policy) => {
            return Err(NodeError::Unusable(format!(
                "maxmemory-policy is {policy}: Redis may evict records, and their retries would \
                 execute again. Set maxmemory-policy noeviction (with CONFIG SET and in \
                 redis.conf), use a dedicated Redis, or accept the risk with store.allow_eviction \
                 = true"
            )));
        }
    }
    if eviction_policy(info).is_some_and(|policy| policy.starts_with("allkeys-")) {
        warnings.push(SettingWarning::EvictingMetadata);
    }
    if info_field(info, "maxmemory") == Some("0") {
        warnings.push(SettingWarning::Unbounded);
    }
    if info_field(info, "aof_enabled") == Some("0") {
        warnings.push(SettingWarning::NotDurable);
    }
    Ok(warnings)
}

/// Returns `maxmemory-policy`. Some proxies and managed services omit it from `INFO`.
pub(super) fn eviction_policy(info: &str) -> Option<&str> {
    info_field(info, "maxmemory_policy").filter(|policy| !policy.is_empty())
}

/// Runs the commands that requests need, to find missing permissions before a request does.
///
/// Returns a message if Redis is temporarily rejecting writes. That is not an error, because
/// replays still work.
pub(super) async fn check_commands(
    conns: &NodeConnections,
    options: &ConnectOptions,
) -> Result<Option<String>, NodeError> {
    let forbidden = |text: &str| NodeError::Unusable(format!("{text}. {}", setuser_hint(options)));
    let permissions = acl::required(options).filter(|permission| permission.need != Need::Listing);
    let tested = acl::test(&mut conns.connection(), options, permissions).await;
    let acl::TestResult {
        denied,
        write_error,
    } = tested.map_err(|error| classify_error(&error, options))?;
    if let Some((_, text)) = denied.first() {
        return Err(forbidden(text));
    }
    // The second connection must work too, and the first claim must know whether replicas are
    // missing.
    if let Err(StoreError::Indeterminate(error)) = conns.ping().await {
        return Err(NodeError::Unreachable(error.to_string()));
    }
    match conns.wait_for_replicas().await {
        Err(StoreError::Refused(text)) => Err(forbidden(&text)),
        // Too few replicas may have acknowledged. That is transient and is logged separately.
        Ok(()) | Err(_) => Ok(write_error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD_INFO: &str = "# Server\r\nredis_version:7.0.15\r\n# Memory\r\n\
         maxmemory:104857600\r\nmaxmemory_policy:noeviction\r\n# Persistence\r\nloading:0\r\n\
         aof_enabled:1\r\n# Replication\r\nrole:master\r\n# Cluster\r\ncluster_enabled:0\r\n";

    fn standalone() -> ConnectOptions {
        ConnectOptions::for_redis(&crate::store::tests::settings())
    }

    fn info_with(from: &str, to: &str) -> String {
        assert!(GOOD_INFO.contains(from));
        GOOD_INFO.replace(from, to)
    }

    #[track_caller]
    fn assert_unusable(info: &str, expected: &str) {
        match check_primary_info(info, &standalone()) {
            Err(NodeError::Unusable(text)) => assert!(text.contains(expected), "{text}"),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn recommended_settings_give_no_warnings() {
        assert_eq!(check_primary_info(GOOD_INFO, &standalone()), Ok(Vec::new()));
        assert_eq!(
            check_primary_info(&info_with("7.0.15", "8.4.0"), &standalone()),
            Ok(Vec::new())
        );
    }

    #[test]
    fn unusable_server_error_names_the_cause() {
        assert_unusable(&info_with("7.0.15", "6.2.14"), "6.2.14");
        assert_unusable(&info_with("7.0.15", "unstable"), "unstable");
        assert_unusable(&info_with("role:master", "role:slave"), "slave");
        assert_unusable(&info_with("noeviction", "allkeys-lru"), "allkeys-lru");
        assert_unusable(
            &info_with("noeviction", "volatile-ttl"),
            "store.allow_eviction",
        );
        assert_unusable(
            &info_with("cluster_enabled:0", "cluster_enabled:1"),
            "cluster",
        );
        assert_unusable("", "not Redis");
        // An eviction policy is rejected even without `maxmemory`, because a limit can be set at
        // any time.
        assert_unusable(
            &info_with("noeviction", "allkeys-lru").replace("104857600", "0"),
            "allkeys-lru",
        );
    }

    #[test]
    fn risky_settings_give_warnings() {
        assert_eq!(
            check_primary_info(&info_with("aof_enabled:1", "aof_enabled:0"), &standalone()),
            Ok(vec![SettingWarning::NotDurable])
        );
        assert_eq!(
            check_primary_info(
                &info_with("maxmemory:104857600", "maxmemory:0"),
                &standalone()
            ),
            Ok(vec![SettingWarning::Unbounded])
        );
        assert_eq!(
            check_primary_info(
                &info_with("noeviction", "allkeys-lru"),
                &ConnectOptions {
                    allow_eviction: true,
                    ..standalone()
                }
            ),
            Ok(vec![
                SettingWarning::Evicting,
                SettingWarning::EvictingMetadata
            ])
        );
    }

    #[test]
    fn loading_server_is_unreachable() {
        let loading = info_with("loading:0", "loading:1");
        assert!(
            matches!(check_primary_info(&loading, &standalone()), Err(NodeError::NotReady(text)) if text.contains("loading"))
        );
        // Loading takes precedence over other problems.
        assert!(matches!(
            check_primary_info(&loading.replace("noeviction", "allkeys-lru"), &standalone()),
            Err(NodeError::NotReady(_))
        ));
    }

    #[test]
    fn info_field_matches_whole_name() {
        assert_eq!(info_field(GOOD_INFO, "maxmemory"), Some("104857600"));
        assert_eq!(info_field(GOOD_INFO, "memory"), None);
        assert_eq!(info_field(GOOD_INFO, "redis_version"), Some("7.0.15"));
    }
}
