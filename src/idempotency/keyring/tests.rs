//! Tests for key derivation and the keyring.

use super::*;
use crate::idempotency::samples;

fn key(seed: u8) -> StoreKey {
    StoreKey::new([seed; 32])
}

/// The expected values were computed independently: HMAC-SHA-256 over the domain and message, each prefixed with an
/// 8-byte length.
#[test]
fn derived_keys_are_stable_across_versions() {
    let bytes: Vec<u8> = (0..32).collect();
    let key = StoreKey::new(bytes.try_into().unwrap());
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    assert_eq!(key.id().to_string(), "c5211bf8d94a91b6");
    assert_eq!(hex(&key.encryption_key()), "5077b2826182e04eeffb40819a1f627613510fa3cc839ffbdd36d6a73ffb7721");
    let hash_key = key.hash_key();
    assert_eq!(
        RecordId([0x11; 32]).keyed(&hash_key).to_string(),
        "5179ff3a5733a377718a6bbb4d9760673235b0952beb83f7ae3b4b5dcc2634e4"
    );
    assert_eq!(
        hex(&Fingerprint([0x11; 32]).keyed(&hash_key).0),
        "7f03478f827bde9c14254f31c645cc1a5758d98313622f55dfb98e645e29391e"
    );
    assert_eq!(
        hex(&CallerTag([0x11; 32]).keyed(&hash_key).0),
        "d82e3bd9793fa5381484314c00eda2a75913cbac0ded4cdd646734ad03487a3f"
    );
}

#[test]
fn plain_key_leaves_hashes_unchanged() {
    let request = samples::claim_request(&samples::policy());
    assert_eq!(request.clone().keyed(&HashKey::PLAIN), request);
    assert_eq!(HashKey::PLAIN.id(), None);
}

#[test]
fn keying_changes_only_id_fingerprint_and_tag() {
    let request = samples::claim_request(&samples::policy());
    let keyed = request.clone().keyed(&key(1).hash_key());
    assert_ne!(keyed.id, request.id);
    assert_ne!(keyed.fingerprint, request.fingerprint);
    assert_ne!(keyed.caller, request.caller);
    assert_eq!(
        ClaimRequest { id: request.id, fingerprint: request.fingerprint, caller: request.caller, ..keyed.clone() },
        request
    );
    let other = request.keyed(&key(2).hash_key());
    assert!(other.id != keyed.id && other.fingerprint != keyed.fingerprint && other.caller != keyed.caller);
}

#[test]
fn debug_output_shows_only_key_id() {
    let secret = StoreKey::new([0xAB; 32]);
    let id = secret.id().to_string();
    assert_eq!(format!("{secret:?}"), format!("StoreKey({id})"));
    assert_eq!(format!("{:?}", secret.hash_key()), format!("HashKey({id})"));
    assert_eq!(format!("{:?}", Keyring::new([Some(secret)])), format!("Keyring([Some(StoreKey({id}))])"));
    assert_ne!(key(1).id(), key(2).id());
}

#[test]
fn keyring_is_ordered_deduplicated_and_non_empty() {
    assert!(Keyring::none().allows_plaintext() && Keyring::none().primary().is_none());
    let ring = Keyring::new([Some(key(2)), None, Some(key(1)), Some(key(2)), None]);
    assert_eq!(ring.primary(), Some(&key(2)));
    assert!(ring.allows_plaintext());
    assert_eq!(ring.secrets().collect::<Vec<_>>(), [&key(2), &key(1)]);
    assert_eq!(Keyring::new([None, Some(key(1))]).primary(), None, "a leading plaintext entry disables encryption");
    assert!(!Keyring::new([Some(key(1))]).allows_plaintext());
}
