//! Checks a Redis server's version, role and settings in the output of `INFO`.

use std::cmp::Ordering;

use super::NodeError;
use crate::store::backend::redis::{
    conn::{
        connect::ConnectOptions,
        errors::{self, TopologyKind},
    },
    info::info_field,
    replicas::ReplicaInfo,
    setting_warning::SettingWarning,
};

/// The oldest major version of Redis that supports script flags.
const MIN_MAJOR_VERSION: u32 = 7;

pub(crate) fn check_primary_info(
    info: &str,
    options: &ConnectOptions,
) -> Result<Vec<SettingWarning>, NodeError> {
    check_version_and_mode(info, options)?;
    check_is_primary(info, options)?;

    let mut warnings = check_memory(info, options)?;
    warnings.extend(check_replica_count(info, options));
    Ok(warnings)
}

/// Checks that a replica would be usable after promotion.
pub(crate) fn check_replica_info(
    info: &str,
    options: &ConnectOptions,
) -> Result<Vec<SettingWarning>, NodeError> {
    check_version_and_mode(info, options)?;
    check_memory(info, options)
}

fn check_version_and_mode(info: &str, options: &ConnectOptions) -> Result<(), NodeError> {
    if info_field(info, "loading") == Some("1") {
        let text = "Redis is still loading its data";
        return Err(NodeError::NotReady(text.into()));
    }

    check_version(info)?;
    check_cluster_mode(info, options)
}

fn check_version(info: &str) -> Result<(), NodeError> {
    let Some(version) = info_field(info, "redis_version") else {
        let text = format!("{}: INFO has no redis_version", errors::NOT_REDIS);
        return Err(NodeError::Unusable(text.into()));
    };

    let major = version.split('.').next().unwrap_or_default();
    match major.parse::<u32>() {
        Ok(MIN_MAJOR_VERSION..) => Ok(()),
        Ok(_) | Err(_) => {
            let text =
                format!("Redis {version} is too old: 7.0 or later is required for script flags");
            Err(NodeError::Unusable(text.into()))
        }
    }
}

fn check_cluster_mode(info: &str, options: &ConnectOptions) -> Result<(), NodeError> {
    let is_cluster_node = info_field(info, "cluster_enabled") == Some("1");

    let text = match options.kind {
        TopologyKind::Standalone | TopologyKind::Sentinel if is_cluster_node => {
            errors::UNEXPECTED_CLUSTER_NODE
        }
        TopologyKind::Cluster if !is_cluster_node => {
            "this Redis is not a cluster node: use redis:// in store.url, or rediss:// with TLS"
        }
        TopologyKind::Standalone | TopologyKind::Sentinel | TopologyKind::Cluster => return Ok(()),
    };
    Err(NodeError::Unusable(text.into()))
}

fn check_is_primary(info: &str, options: &ConnectOptions) -> Result<(), NodeError> {
    let role = match info_field(info, "role") {
        Some("master") | None => return Ok(()),
        Some(role) => role,
    };

    match options.kind {
        TopologyKind::Standalone => {
            let text = format!("this Redis is a {role}: point store.url at the primary");
            Err(NodeError::Unusable(text.into()))
        }
        // A failover is in progress, and discovery has not caught up yet.
        TopologyKind::Sentinel | TopologyKind::Cluster => {
            let text = format!("the node is now a {role}, not the primary");
            Err(NodeError::NotReady(text.into()))
        }
    }
}

fn check_memory(info: &str, options: &ConnectOptions) -> Result<Vec<SettingWarning>, NodeError> {
    let mut warnings = Vec::new();

    let policy = eviction_policy(info);
    let may_evict = match policy {
        Some(policy) => policy != "noeviction",
        None => !options.assume_noeviction,
    };
    if may_evict {
        if !options.allow_eviction {
            return Err(eviction_error(policy));
        }
        warnings.push(SettingWarning::Evicting);
    }
    if policy.is_some_and(|policy| policy.starts_with("allkeys-")) {
        warnings.push(SettingWarning::EvictingMetadata);
    }

    if info_field(info, "maxmemory") == Some("0") {
        warnings.push(SettingWarning::Unbounded);
    }
    Ok(warnings)
}

/// Returns `maxmemory-policy`. Some proxies and managed services omit it from `INFO`.
pub(crate) fn eviction_policy(info: &str) -> Option<&str> {
    info_field(info, "maxmemory_policy").filter(|policy| !policy.is_empty())
}

fn eviction_error(policy: Option<&str>) -> NodeError {
    let Some(policy) = policy else {
        let text = "the eviction policy cannot be determined, because INFO does not report \
                    maxmemory-policy. If Redis evicts records, their retries execute again. Check \
                    in your provider's settings that the policy is noeviction, then confirm it \
                    with store.assume_noeviction = true";
        return NodeError::Unusable(text.into());
    };

    let text = format!(
        "maxmemory-policy is {policy}: Redis may evict records, and their retries would execute \
         again. Set maxmemory-policy noeviction (with CONFIG SET and in redis.conf), move to a \
         dedicated Redis with `oncegate migrate`, or accept the risk with \
         store.allow_eviction = true"
    );
    NodeError::Unusable(text.into())
}

fn check_replica_count(info: &str, options: &ConnectOptions) -> Option<SettingWarning> {
    let connected = ReplicaInfo::count(info)?;
    let required = options.wait_replicas;

    match connected.cmp(&required) {
        Ordering::Equal => None,
        Ordering::Less => Some(SettingWarning::FewerReplicas {
            connected,
            required,
        }),
        Ordering::Greater if required == 0 => {
            Some(SettingWarning::ReplicasNotAwaited { connected })
        }
        Ordering::Greater => Some(SettingWarning::MoreReplicas {
            connected,
            required,
        }),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const GOOD_INFO: &str = "\
        # Server\r\n\
        redis_version:7.0.15\r\n\
        # Memory\r\n\
        maxmemory:104857600\r\n\
        maxmemory_policy:noeviction\r\n\
        # Persistence\r\n\
        loading:0\r\n\
        # Replication\r\n\
        role:master\r\n\
        # Cluster\r\n\
        cluster_enabled:0\r\n";

    fn standalone() -> ConnectOptions {
        ConnectOptions::for_redis(&crate::store::tests::settings())
    }

    /// Returns `GOOD_INFO` with the text `from` replaced by `to`.
    fn info_with(from: &str, to: &str) -> String {
        assert!(GOOD_INFO.contains(from));
        GOOD_INFO.replace(from, to)
    }

    #[track_caller]
    fn assert_unusable(info: &str, expected: &str) {
        match check_primary_info(info, &standalone()) {
            Err(NodeError::Unusable(refusal)) => {
                assert!(refusal.message.contains(expected), "{refusal}");
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn recommended_settings_give_no_warnings() {
        assert_eq!(check_primary_info(GOOD_INFO, &standalone()), Ok(Vec::new()));

        let newer = info_with("7.0.15", "8.4.0");
        assert_eq!(check_primary_info(&newer, &standalone()), Ok(Vec::new()));
    }

    #[test]
    fn unusable_server_error_names_the_cause() {
        // The columns are the text in `GOOD_INFO`, its replacement, and a part of the message.
        for (from, to, expected) in [
            ("7.0.15", "6.2.14", "6.2.14"),
            ("7.0.15", "unstable", "unstable"),
            ("role:master", "role:slave", "slave"),
            ("noeviction", "allkeys-lru", "allkeys-lru"),
            ("noeviction", "volatile-ttl", "store.allow_eviction"),
            ("cluster_enabled:0", "cluster_enabled:1", "cluster"),
        ] {
            assert_unusable(&info_with(from, to), expected);
        }
        assert_unusable("", "not Redis");

        // An eviction policy is rejected even without `maxmemory`, because a limit can be set at
        // any time.
        let without_limit = info_with("noeviction", "allkeys-lru").replace("104857600", "0");
        assert_unusable(&without_limit, "allkeys-lru");
    }

    #[test]
    fn risky_settings_give_warnings() {
        let without_limit = info_with("maxmemory:104857600", "maxmemory:0");
        let warnings = check_primary_info(&without_limit, &standalone());
        assert_eq!(warnings, Ok(vec![SettingWarning::Unbounded]));

        let evicting = info_with("noeviction", "allkeys-lru");
        let options = ConnectOptions {
            allow_eviction: true,
            ..standalone()
        };
        let expected = vec![SettingWarning::Evicting, SettingWarning::EvictingMetadata];
        assert_eq!(check_primary_info(&evicting, &options), Ok(expected));
    }

    #[test]
    fn loading_server_is_not_ready() {
        let loading = info_with("loading:0", "loading:1");
        match check_primary_info(&loading, &standalone()) {
            Err(NodeError::NotReady(refusal)) => {
                assert!(refusal.message.contains("loading"), "{refusal}");
            }
            other => panic!("{other:?}"),
        }

        // Loading takes precedence over other problems.
        let loading_and_evicting = loading.replace("noeviction", "allkeys-lru");
        let result = check_primary_info(&loading_and_evicting, &standalone());
        assert_matches!(result, Err(NodeError::NotReady(_)));
    }

    #[test]
    fn info_field_matches_whole_name() {
        assert_eq!(info_field(GOOD_INFO, "maxmemory"), Some("104857600"));
        assert_eq!(info_field(GOOD_INFO, "memory"), None);
        assert_eq!(info_field(GOOD_INFO, "redis_version"), Some("7.0.15"));
    }
}
