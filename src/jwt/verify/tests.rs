//! Tests for token parsing, JWKS parsing and verification.

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{Ed25519KeyPair, KeyPair as _},
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use proptest::prelude::*;
use serde_json::json;

use super::{ClaimRules, TokenError, unverified_claims, verify};
use crate::jwt::{
    key_set::{KeySet, KeySetError},
    token::Token,
};

const NOW: u64 = 1_800_000_000;

fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Returns a new key pair and a key set containing its public key.
fn generate_keys() -> (Ed25519KeyPair, KeySet) {
    let pkcs8 = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).unwrap();
    let pair = Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).unwrap();
    let set = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "k", "x": encode(pair.public_key().as_ref())}]});
    let keys = KeySet::parse(set.to_string().as_bytes()).unwrap();
    (pair, keys)
}

fn sign(pair: &Ed25519KeyPair, header: &str, claims: &str) -> String {
    let signed = format!("{}.{}", encode(header), encode(claims));
    let signature = pair.sign(signed.as_bytes());
    format!("{signed}.{}", encode(signature.as_ref()))
}

const HEADER: &str = r#"{"alg":"EdDSA","kid":"k"}"#;

#[test]
fn exp_and_nbf_allow_30_seconds_of_skew() {
    let (pair, keys) = generate_keys();
    let check =
        |claims: String| verify(sign(&pair, HEADER, &claims).as_bytes(), &keys, &ClaimRules::default(), NOW).map(drop);
    assert_eq!(check(format!(r#"{{"exp":{}}}"#, NOW - 29)), Ok(()));
    assert_eq!(check(format!(r#"{{"exp":{}}}"#, NOW - 30)), Err(TokenError::Expired));
    assert_eq!(check(format!(r#"{{"exp":{}.5}}"#, NOW - 30)), Ok(()));
    assert_eq!(check(r#"{"exp":1e300}"#.to_owned()), Ok(()));
    assert_eq!(check(r#"{"exp":-1}"#.to_owned()), Err(TokenError::Expired));
    assert_eq!(check("{}".to_owned()), Err(TokenError::Expired));
    assert_eq!(check(r#"{"exp":null}"#.to_owned()), Err(TokenError::Malformed));
    let end = NOW + 9;
    assert_eq!(check(format!(r#"{{"exp":{end},"nbf":{}}}"#, NOW + 30)), Ok(()));
    assert_eq!(check(format!(r#"{{"exp":{end},"nbf":{}}}"#, NOW + 31)), Err(TokenError::NotYetValid));
}

#[test]
fn kid_selects_key_and_unknown_key_needs_refresh() {
    let (pair, keys) = generate_keys();
    let claims = format!(r#"{{"exp":{NOW}}}"#);
    let check = |pair: &Ed25519KeyPair, header: &str| {
        verify(sign(pair, header, &claims).as_bytes(), &keys, &ClaimRules::default(), NOW).map(drop)
    };
    let (untrusted, _) = generate_keys();
    assert_eq!(check(&pair, HEADER), Ok(()));
    assert_eq!(check(&pair, r#"{"alg":"Ed25519","kid":"k"}"#), Ok(()));
    assert_eq!(check(&pair, r#"{"alg":"EdDSA"}"#), Ok(()));
    for (rejection, needs_refresh, header) in [
        (TokenError::UnknownKey, true, r#"{"alg":"EdDSA","kid":"l"}"#),
        (TokenError::UnknownKey, true, r#"{"alg":"ES256"}"#),
        (TokenError::AlgorithmMismatch, false, r#"{"alg":"ES256","kid":"k"}"#),
    ] {
        assert_eq!(check(&pair, header), Err(rejection), "{header}");
        assert_eq!(rejection.needs_key_refresh(), needs_refresh);
    }
    assert_eq!(check(&untrusted, HEADER), Err(TokenError::InvalidSignature));
    assert_eq!(check(&untrusted, r#"{"alg":"EdDSA"}"#), Err(TokenError::NoMatchingKey));
    assert!(TokenError::NoMatchingKey.needs_key_refresh() && !TokenError::InvalidSignature.needs_key_refresh());
}

#[test]
fn key_set_skips_unusable_keys() {
    let good = json!({"kty": "OKP", "crv": "Ed25519", "x": encode([7; 32])});
    let with = |name: &str, value: serde_json::Value| {
        let mut key = good.clone();
        key[name] = value;
        key
    };
    let unusable = [
        with("x", json!(encode([7; 31]))),
        with("x", json!("=")),
        with("crv", json!("X25519")),
        with("kty", json!("oct")),
        with("use", json!("enc")),
        with("use", json!(1)),
        with("key_ops", json!(["sign"])),
        with("key_ops", json!("verify")),
        with("alg", json!("ES256")),
        with("alg", json!("HS256")),
        with("alg", json!(1)),
        with("kid", json!(1)),
        json!({"kty": "EC", "crv": "P-256", "x": encode([1; 32]), "y": encode([1; 31])}),
        json!({"kty": "EC", "crv": "P-384", "x": encode([1; 32]), "y": encode([1; 32])}),
        json!({"kty": "RSA", "n": encode([255; 128]), "e": "AQAB"}),
        json!({"kty": "RSA", "n": encode([255; 1025]), "e": "AQAB"}),
        json!({"kty": "RSA", "n": encode([255; 256])}),
        json!({}),
        json!(7),
    ];
    for key in &unusable {
        let parsed = KeySet::parse(json!({"keys": [key]}).to_string().as_bytes());
        assert_eq!(parsed.map(drop), Err(KeySetError::NoUsableKeys), "{key}");
    }
    let mut all = unusable.to_vec();
    all.extend([
        good.clone(),
        with("use", json!("sig")),
        with("key_ops", json!(["verify"])),
        with("alg", json!("EdDSA")),
    ]);
    all.push(json!({"kty": "RSA", "n": encode([&[0][..], &[255; 256]].concat()), "e": "AQAB"}));
    let keys = KeySet::parse(json!({"keys": all}).to_string().as_bytes()).unwrap();
    assert_eq!((keys.count(), keys.skipped), (5, unusable.len()));
    for document in ["", "[]", "{}", "{\"keys\":{}}", "null"] {
        assert_eq!(KeySet::parse(document.as_bytes()).map(drop), Err(KeySetError::Malformed), "{document}");
    }
    let many = vec![good; 101];
    assert_eq!(KeySet::parse(json!({"keys": many}).to_string().as_bytes()).map(drop), Err(KeySetError::TooManyKeys));
}

/// Generates token-shaped strings with corrupted JSON and separators.
fn token_like() -> impl Strategy<Value = String> {
    let json = r#"\{?("(alg|kid|crit|exp|aud|iss|sub)"|"EdDSA"|"k"|[:,{}"\[\]0-9a-z\\.e-]){0,12}\}?"#;
    (json, json, prop::collection::vec(any::<u8>(), 0..80), "[.=]{0,2}").prop_map(
        |(header, claims, signature, extra)| {
            format!("{}.{}{extra}.{}", encode(header), encode(claims), encode(signature))
        },
    )
}

proptest! {
    #[test]
    fn rejects_arbitrary_bytes(bytes: Vec<u8>) {
        let (_, keys) = generate_keys();
        prop_assert!(verify(&bytes, &keys, &ClaimRules::default(), NOW).is_err());
        let _ = unverified_claims(&bytes);
        let _ = KeySet::parse(&bytes);
    }

    #[test]
    fn rejects_token_like_strings(token in token_like()) {
        let (_, keys) = generate_keys();
        prop_assert!(verify(token.as_bytes(), &keys, &ClaimRules::default(), NOW).is_err());
        let _ = unverified_claims(token.as_bytes());
    }

    #[test]
    fn rejects_token_with_one_byte_changed(index in 0..200usize, replacement in any::<u8>()) {
        let (pair, keys) = generate_keys();
        let claims = format!(r#"{{"exp":{NOW},"sub":"alice"}}"#);
        let mut token = sign(&pair, HEADER, &claims).into_bytes();
        let index = index % token.len();
        prop_assume!(token[index] != replacement);
        token[index] = replacement;
        prop_assert!(verify(&token, &keys, &ClaimRules::default(), NOW).is_err());
    }

    #[test]
    fn key_set_parser_never_panics(text in r#"\{"keys":\[\{("(kty|crv|x|y|n|e|use|alg|kid)":("(EC|RSA|OKP|P-256|Ed25519|sig|AQAB|[A-Za-z0-9_-]{0,50})"|[0-9]),?){0,6}\}\]\}"#) {
        let _ = KeySet::parse(text.as_bytes());
    }
}

#[test]
fn rejects_non_canonical_encoding() {
    let (pair, keys) = generate_keys();
    let good = sign(&pair, HEADER, &format!(r#"{{"exp":{NOW}}}"#));
    assert!(verify(good.as_bytes(), &keys, &ClaimRules::default(), NOW).is_ok());
    for malformed in
        [format!("{good}="), format!(" {good}"), format!("{good}."), format!(".{good}"), format!("{good}\n")]
    {
        assert_eq!(
            verify(malformed.as_bytes(), &keys, &ClaimRules::default(), NOW).map(drop),
            Err(TokenError::Malformed),
            "{malformed:?}"
        );
    }
    assert!(Token::parse(good.as_bytes()).is_ok());
}
