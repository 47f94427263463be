//! Tests for combining node configurations.

use super::*;

fn node(digest_index: impl Into<Option<usize>>, generation: u64) -> NodeConfig {
    NodeConfig { digest_index: digest_index.into(), generation, change_pending: false }
}

fn combined(active: impl Into<Option<(usize, u64)>>, mismatch: bool, has_outdated_nodes: bool) -> CombinedConfig {
    CombinedConfig { active: active.into(), mismatch, has_outdated_nodes, change_pending: false }
}

#[test]
fn highest_generation_wins() {
    for (configs, expected) in [
        (vec![], combined(None, false, false)),
        (vec![node(0, 0), node(0, 0)], combined((0, 0), false, false)),
        (vec![node(0, 2), node(0, 1)], combined((0, 2), false, true)),
        (vec![node(None, 1), node(0, 2)], combined((0, 2), false, true)),
        (vec![node(1, 0), node(0, 1)], combined((0, 1), false, true)),
        (vec![node(0, 0), node(1, 1)], combined((1, 1), false, true)),
    ] {
        assert_eq!(combine(&configs), expected, "{configs:?}");
    }
}

#[test]
fn one_conflicting_node_causes_mismatch() {
    for (configs, expected) in [
        (vec![node(None, 0)], combined(None, true, false)),
        (vec![node(0, 0), node(None, 0), node(0, 0)], combined((0, 0), true, false)),
        (vec![node(0, 0), node(None, 1)], combined((0, 0), true, false)),
        // Two digests of the same generation: neither takes precedence.
        (vec![node(1, 0), node(0, 0)], combined((0, 0), true, false)),
        (vec![node(0, 1), node(None, 0), node(None, 2)], combined((0, 1), true, true)),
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

#[test]
fn change_is_completed_only_after_every_node_has_it() {
    let pending = Some(NodeConfig { change_pending: true, ..node(0, 1) });
    for (other, expected) in [
        (None, Some(ConfigAction::Propagate)),
        (Some(node(None, 0)), Some(ConfigAction::Propagate)),
        (pending, Some(ConfigAction::Complete)),
        (Some(node(None, 1)), None),
    ] {
        assert_eq!(StoreConfig::default().update(&[pending, other], false), expected, "{other:?}");
    }
}

#[test]
fn mismatch_outlasts_a_lost_digest_until_the_quarantine_ends() {
    let mut config = StoreConfig::default();
    config.update(&[Some(node(None, 0))], false);
    assert_eq!((config.update(&[None], true), config.result()), (None, Some(ConfigMatch::Mismatch)));
    assert_eq!((config.update(&[None], false), config.result()), (Some(ConfigAction::Propagate), None));
}

#[test]
fn claims_require_the_active_configuration_on_their_node() {
    let digests = vec![NamingDigest([1; 32]), NamingDigest([2; 32])];
    let mut config = StoreConfig { digests, ..StoreConfig::default() };
    let active = Some(node(1, 0));
    config.update(&[active], false);
    assert_eq!(config.digest_for(&[active]), Ok(NamingDigest([2; 32])));
    for other in [None, Some(node(0, 1)), Some(node(None, 1))] {
        assert_eq!(config.digest_for(&[active, other]), Err(SuspendReason::ConfigUnverified));
    }
}
