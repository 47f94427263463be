//! Tests for node diagnostics based on `INFO` output.

use std::sync::Arc;

use super::*;
use crate::store::redis::monitor::capacity;

#[test]
fn doctor_and_monitor_use_same_memory_threshold() {
    let requirements = Requirements {
        namespace: "oncegate".to_owned(),
        allow_eviction: false,
        assume_noeviction: false,
        kind: TopologyKind::Standalone,
        wait_replicas: 0,
    };
    let options = ConnectOptions {
        credentials: Default::default(),
        credential_source: Default::default(),
        database: 0,
        tls: None,
        wait_replicas: 0,
        namespace: "oncegate".to_owned(),
        kind: TopologyKind::Standalone,
        workers: Arc::default(),
    };
    let inspector = NodeInspector {
        name: "store".to_owned(),
        endpoint: RedisEndpoint::Tcp("redis.test".to_owned(), 6379),
        role: Role::Primary,
        options: &options,
        requirements: &requirements,
        store_timeout: Duration::from_millis(250),
    };
    for (used, uncounted, max, severity) in [
        (80 << 20, 0, 100 << 20, CheckStatus::Warning),
        (86 << 20, 0, 100 << 20, CheckStatus::Error),
        // Replication and AOF buffers do not count towards `maxmemory`.
        (86 << 20, 30 << 20, 100 << 20, CheckStatus::Ok),
        (186 << 20, 100 << 20, 100 << 20, CheckStatus::Error),
        (186 << 20, 0, 0, CheckStatus::Ok),
    ] {
        let info = format!("used_memory:{used}\r\nmem_not_counted_for_evict:{uncounted}\r\nmaxmemory:{max}\r\n");
        let finding = inspector.memory(&info);
        assert_eq!(finding.severity, severity, "{finding:?}");
        let full = capacity::check(capacity::measure(&info, false), false).is_some();
        assert_eq!(full, severity == CheckStatus::Error, "{info}");
    }
}

#[test]
fn replica_line_is_parsed() {
    let info = "connected_slaves:1\r\nslave0:ip=10.0.0.8,port=6380,state=online,offset=14,lag=1\r\n";
    let replica = ReplicaInfo::find(info, 0).unwrap();
    assert_eq!(
        (replica.get("ip"), replica.get("port"), replica.get("lag")),
        (Some("10.0.0.8"), Some("6380"), Some("1"))
    );
    assert_eq!(replica.get("p"), None);
    assert!(ReplicaInfo::find(info, 1).is_none());
}

#[test]
fn valkey_is_named_with_its_own_version() {
    assert_eq!(product("redis_version:7.2.4\r\nserver_name:valkey\r\nvalkey_version:8.1.3\r\n"), "Valkey 8.1.3");
    assert_eq!(product("redis_version:7.0.15\r\n"), "Redis 7.0.15");
}
