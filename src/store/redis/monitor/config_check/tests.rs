//! Tests for combining node configurations.

use super::*;

fn node(digest_index: impl Into<Option<usize>>, generation: u64) -> NodeConfig {
    NodeConfig { digest_index: digest_index.into(), generation, change_pending: false }
}

fn cluster_config(active: impl Into<Option<(usize, u64)>>, mismatch: bool, has_outdated_nodes: bool) -> ClusterConfig {
    ClusterConfig { active: active.into(), mismatch, has_outdated_nodes, change_pending: false }
}

#[test]
fn highest_generation_wins() {
    for (configs, expected) in [
        (vec![], cluster_config(None, false, false)),
        (vec![node(0, 0), node(0, 0)], cluster_config((0, 0), false, false)),
        (vec![node(0, 2), node(0, 1)], cluster_config((0, 2), false, true)),
        (vec![node(None, 1), node(0, 2)], cluster_config((0, 2), false, true)),
        (vec![node(1, 0), node(0, 1)], cluster_config((0, 1), false, true)),
        (vec![node(0, 0), node(1, 1)], cluster_config((1, 1), false, true)),
    ] {
        assert_eq!(combine(&configs), expected, "{configs:?}");
    }
}

#[test]
fn one_conflicting_node_causes_mismatch() {
    for (configs, expected) in [
        (vec![node(None, 0)], cluster_config(None, true, false)),
        (vec![node(0, 0), node(None, 0), node(0, 0)], cluster_config((0, 0), true, false)),
        (vec![node(0, 0), node(None, 1)], cluster_config((0, 0), true, false)),
        // Two digests of the same generation: neither takes precedence.
        (vec![node(1, 0), node(0, 0)], cluster_config((0, 0), true, false)),
        (vec![node(0, 1), node(None, 0), node(None, 2)], cluster_config((0, 1), true, true)),
    ] {
        assert_eq!(combine(&configs), expected, "{configs:?}");
    }
}

#[test]
fn change_is_pending_while_any_node_reports_it() {
    let pending = NodeConfig { digest_index: Some(0), generation: 1, change_pending: true };
    assert!(combine(&[node(0, 1), pending]).change_pending);
    assert!(!combine(&[node(0, 1), node(0, 1)]).change_pending);
    // This instance must not complete a change to a configuration it does not recognize.
    assert!(!combine(&[NodeConfig { digest_index: None, ..pending }]).change_pending);
}
