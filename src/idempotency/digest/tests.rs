//! Tests for length-prefixed hashing.

use proptest::prelude::*;

use super::Digest;

fn digest(parts: &[Vec<u8>]) -> [u8; 32] {
    let mut digest = Digest::new("test/v1");
    for part in parts {
        digest.part(part);
    }
    digest.finish()
}

#[test]
fn parts_are_length_prefixed() {
    use sha2::{Digest as _, Sha256};
    let mut expected = Sha256::new();
    expected.update(b"\x07test/v1\x02ab\0\xAC\x02");
    expected.update([7; 300]);
    let expected: [u8; 32] = expected.finalize().into();
    assert_eq!(digest(&[b"ab".to_vec(), Vec::new(), vec![7; 300]]), expected);
}

#[test]
fn absent_part_differs_from_empty_part() {
    let with = |part: Option<&[u8]>| {
        let mut digest = Digest::new("test/v1");
        digest.optional(part);
        digest.finish()
    };
    assert_ne!(with(None), with(Some(b"")));
}

#[test]
fn domain_changes_hash() {
    assert_ne!(Digest::new("a/v1").finish(), Digest::new("a/v2").finish());
}

proptest! {
    #[test]
    fn different_parts_have_different_hashes(
        one in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..4), 0..4),
        two in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..4), 0..4),
    ) {
        prop_assert_eq!(one == two, digest(&one) == digest(&two));
    }

    #[test]
    fn moving_byte_between_parts_changes_hash(left in prop::collection::vec(any::<u8>(), 1..8), right: Vec<u8>) {
        let (moved, rest) = left.split_last().unwrap();
        let mut grown = vec![*moved];
        grown.extend_from_slice(&right);
        prop_assert_ne!(digest(&[left.clone(), right]), digest(&[rest.to_vec(), grown]));
    }
}
