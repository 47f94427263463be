//! Tests for the checks on `INFO` output.

use super::*;

const GOOD_INFO: &str = "# Server\r\nredis_version:7.0.15\r\n# Memory\r\nmaxmemory:104857600\r\nmaxmemory_policy:noeviction\r\n\
                   # Persistence\r\nloading:0\r\naof_enabled:1\r\n# Replication\r\nrole:master\r\n# Cluster\r\n\
                   cluster_enabled:0\r\n";

fn standalone() -> Requirements {
    Requirements {
        namespace: "oncegate".to_owned(),
        allow_eviction: false,
        assume_noeviction: false,
        kind: TopologyKind::Standalone,
        wait_replicas: 0,
    }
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
    assert_eq!(check_primary_info(&info_with("7.0.15", "8.4.0"), &standalone()), Ok(Vec::new()));
}

#[test]
fn unusable_server_error_names_the_cause() {
    assert_unusable(&info_with("7.0.15", "6.2.14"), "6.2.14");
    assert_unusable(&info_with("7.0.15", "unstable"), "unstable");
    assert_unusable(&info_with("role:master", "role:slave"), "slave");
    assert_unusable(&info_with("noeviction", "allkeys-lru"), "allkeys-lru");
    assert_unusable(&info_with("noeviction", "volatile-ttl"), "store.allow_eviction");
    assert_unusable(&info_with("cluster_enabled:0", "cluster_enabled:1"), "cluster");
    assert_unusable("", "not Redis");
    // An eviction policy is rejected even without `maxmemory`, because a limit can be set at any time.
    assert_unusable(&info_with("noeviction", "allkeys-lru").replace("104857600", "0"), "allkeys-lru");
}

#[test]
fn risky_settings_give_warnings() {
    assert_eq!(
        check_primary_info(&info_with("aof_enabled:1", "aof_enabled:0"), &standalone()),
        Ok(vec![SettingWarning::NotDurable])
    );
    assert_eq!(
        check_primary_info(&info_with("maxmemory:104857600", "maxmemory:0"), &standalone()),
        Ok(vec![SettingWarning::Unbounded])
    );
    assert_eq!(
        check_primary_info(
            &info_with("noeviction", "allkeys-lru"),
            &Requirements { allow_eviction: true, ..standalone() }
        ),
        Ok(vec![SettingWarning::Evicting, SettingWarning::EvictingMetadata])
    );
}

#[test]
fn loading_server_is_unreachable() {
    let loading = info_with("loading:0", "loading:1");
    assert!(
        matches!(check_primary_info(&loading, &standalone()), Err(NodeError::Unreachable(text)) if text.contains("loading"))
    );
    // Loading takes precedence over other problems.
    assert!(matches!(
        check_primary_info(&loading.replace("noeviction", "allkeys-lru"), &standalone()),
        Err(NodeError::Unreachable(_))
    ));
}

#[test]
fn info_field_matches_whole_name() {
    assert_eq!(info_field(GOOD_INFO, "maxmemory"), Some("104857600"));
    assert_eq!(info_field(GOOD_INFO, "memory"), None);
    assert_eq!(info_field(GOOD_INFO, "redis_version"), Some("7.0.15"));
}
