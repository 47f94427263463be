//! Keys that break the encoding rules of RFC 7518, but that PyJWT or Node.js accepts.

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE, URL_SAFE_NO_PAD},
};
use serde_json::{Value, json};

use super::jwt_proxy;
use crate::support::{
    client::Req,
    jwt::{Signer, claims},
    upstream::Upstream,
};

fn decode(member: &Value) -> Vec<u8> {
    URL_SAFE_NO_PAD.decode(member.as_str().unwrap()).unwrap()
}

/// Generates keys until one has an `x` that `is_wanted` accepts.
fn signer_with(generate: fn(&str) -> Signer, is_wanted: fn(&Value) -> bool) -> Signer {
    std::iter::repeat_with(|| generate("k"))
        .find(|signer| is_wanted(&signer.jwk()["x"]))
        .unwrap()
}

/// Asserts that the key verifies its own tokens and no others, with `members` encoded by `encode`.
#[track_caller]
fn assert_key_works(signer: &Signer, members: &[&str], encode: fn(&[u8]) -> String) {
    let mut jwk = signer.jwk();
    for &member in members {
        jwk[member] = json!(encode(&decode(&jwk[member])));
    }
    assert_ne!(jwk, signer.jwk());

    let upstream = Upstream::payments();
    let proxy = jwt_proxy(&upstream, &json!({"keys": [jwk]}).to_string()).start();
    let pay = |token: &str| proxy.send(&Req::pay("k1").auth(token));

    let token = signer.token(&claims("alice"));
    pay(&token).assert_executed(201);
    pay(&signer.token(&claims("alice"))).assert_replayed(201);

    let bobs_token = signer.token(&claims("bob"));
    let (bobs_claims, _) = bobs_token.rsplit_once('.').unwrap();
    let (_, alices_signature) = token.rsplit_once('.').unwrap();
    assert_eq!(
        pay(&format!("{bobs_claims}.{alices_signature}")).status,
        401
    );
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn keys_may_use_any_form_of_base64() {
    let differs_by_alphabet = |x: &Value| x.as_str().unwrap().contains(['-', '_']);
    let keys: [(Signer, &[&str]); 3] = [
        (Signer::rsa("k", "RS256"), &["n", "e"]),
        (signer_with(Signer::es256, differs_by_alphabet), &["x", "y"]),
        (signer_with(Signer::ed25519, differs_by_alphabet), &["x"]),
    ];

    for (signer, members) in &keys {
        assert_key_works(signer, members, |bytes| URL_SAFE.encode(bytes));
        assert_key_works(signer, members, |bytes| STANDARD_NO_PAD.encode(bytes));
        assert_key_works(signer, members, |bytes| URL_SAFE.encode(bytes) + "==");
        // MIME's Base64 has 57 bytes in a line.
        assert_key_works(signer, members, |bytes| {
            let lines = bytes.chunks(57).map(|line| STANDARD.encode(line) + "\r\n");
            lines.collect()
        });
    }
}

#[test]
fn numbers_may_have_leading_zeros() {
    let with_zero = |bytes: &[u8]| URL_SAFE_NO_PAD.encode([&[0], bytes].concat());

    assert_key_works(&Signer::rsa("k", "RS256"), &["e"], with_zero);
    assert_key_works(&Signer::rsa("k", "PS256"), &["n", "e"], with_zero);
    assert_key_works(&Signer::es256("k"), &["x", "y"], with_zero);
    assert_key_works(&Signer::es384("k"), &["x", "y"], with_zero);
}

#[test]
fn coordinate_may_lack_its_leading_zero() {
    let signer = signer_with(Signer::es256, |x| decode(x)[0] == 0);

    assert_key_works(&signer, &["x"], |bytes| URL_SAFE_NO_PAD.encode(&bytes[1..]));
}
