//! Tests for the names and placement of metadata keys.

use super::*;
use crate::store::redis::topology::slots::slot;

#[test]
fn standalone_key_names_are_stable() {
    let keys = MetadataKeys::new("oncegate", None);
    let name = |suffix| format!("oncegate:{{agreement}}:{suffix}");
    assert_eq!(keys.for_epoch(0xab), ["record", "loss", "gate:00000000000000ab"].map(name));
}

#[test]
fn node_uses_highest_and_lowest_slots() {
    let keyspace = Keyspace::Slots((10..20).chain(300..303).collect());
    assert_eq!(metadata_slots(&keyspace, &[]), [Some(302), Some(10)]);
    assert_eq!(metadata_slots(&keyspace, &[302, 10]), [Some(301), Some(11)]);
    assert_eq!(metadata_slots(&Keyspace::Slots(vec![7]), &[]), [Some(7)]);
    assert_eq!(metadata_slots(&Keyspace::Slots(vec![7]), &[7]), []);
    assert_eq!(metadata_slots(&Keyspace::All, &[7]), [None]);
}

#[test]
fn all_keys_hash_to_their_slot() {
    let keys = MetadataKeys::new("oncegate", Some(5460));
    for name in keys.for_epoch(1) {
        assert_eq!(slot(&name), 5460, "{name}");
    }
}
