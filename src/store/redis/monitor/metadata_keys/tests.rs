//! Tests for the names and placement of metadata keys.

use super::*;

#[test]
fn standalone_key_names_are_stable() {
    let metadata_keys = MetadataKeys::new("oncegate", 0xab, None);
    assert_eq!(metadata_keys.names.metadata, "oncegate:{agreement}:record");
    assert_eq!(metadata_keys.names.counter, "oncegate:{agreement}:gate:00000000000000ab");
    assert_eq!(metadata_keys.names.generation, None);
}

#[test]
fn node_uses_highest_and_lowest_slots() {
    let keyspace = Keyspace::Slots((10..20).chain(300..303).collect());
    assert_eq!(keyspace.metadata_slots(&[]), [Some(302), Some(10)]);
    assert_eq!(keyspace.metadata_slots(&[302, 10]), [Some(301), Some(11)]);
    assert_eq!(Keyspace::Slots(vec![7]).metadata_slots(&[]), [Some(7)]);
    assert_eq!(Keyspace::Slots(vec![7]).metadata_slots(&[7]), []);
    assert_eq!(Keyspace::All.metadata_slots(&[7]), [None]);
}

#[test]
fn all_keys_hash_to_their_slot() {
    let metadata_keys = MetadataKeys::new("oncegate", 1, Some(5460));
    let KeyNames { metadata, config_change, quarantine, counter, generation } = &*metadata_keys.names;
    for name in [metadata, config_change, quarantine, counter, generation.as_ref().unwrap()] {
        assert_eq!(slot(name), 5460, "{name}");
    }
}
