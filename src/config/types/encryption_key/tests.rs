//! Tests for parsing `store.encryption_key`.

use std::path::Path;

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};

use super::*;
use crate::config::{parse, render};

/// A key whose base64 encoding contains `+`, `/` and padding.
const BYTES: [u8; 32] = [0xFB; 32];

fn keyring(value: &str) -> Keyring {
    let text = format!(
        "[upstream]\nurl = \"http://127.0.0.1:9000\"\n[store]\nencryption_key = {value}\nhash_key = \"{}\"\n",
        "E".repeat(43)
    );
    let loaded = parse(&text, "a", Path::new(""), &|_| None).unwrap_or_else(|diagnostics| panic!("{diagnostics}"));
    loaded.settings.store.keys
}

fn rendered_error(value: &str, env: &dyn Fn(&str) -> Option<String>) -> String {
    let text = format!(
        "[upstream]\nurl = \"http://127.0.0.1:9000\"\n[store]\nencryption_key = {value}\nhash_key = \"{}\"\n",
        "E".repeat(43)
    );
    render(&parse(&text, "a", Path::new(""), env).unwrap_err().0, false)
}

#[test]
fn accepts_both_base64_alphabets_with_optional_padding() {
    let expected = Keyring::new([Some(StoreKey::new(BYTES))]);
    let standard = BASE64_STANDARD.encode(BYTES);
    assert!(standard.contains(['+', '/']) && standard.ends_with('='));
    for text in [
        standard.clone(),
        standard.trim_end_matches('=').to_owned(),
        BASE64_URL_SAFE_NO_PAD.encode(BYTES),
        format!(" {standard}\\n"),
    ] {
        assert_eq!(keyring(&format!("\"{text}\"")), expected, "{text}");
    }
}

#[test]
fn list_preserves_order_and_empty_entries() {
    assert_eq!(keyring("\"\""), Keyring::none());
    assert_eq!(keyring("[]"), Keyring::none());
    let (one, other) = ([1; 32], [2; 32]);
    let list = format!("[\"{}\", \"{}\", \"\"]", BASE64_STANDARD.encode(one), BASE64_STANDARD.encode(other));
    assert_eq!(keyring(&list), Keyring::new([Some(StoreKey::new(one)), Some(StoreKey::new(other)), None]));
}

#[test]
fn invalid_key_is_reported_without_its_value() {
    let short = BASE64_STANDARD.encode([0xFB; 31]);
    let output = rendered_error(&format!("\"{short}\""), &|_| None);
    assert!(output.contains("a:4:18") && output.contains("the key must be 32 bytes, found 31"), "{output}");
    assert!(!output.contains(&short), "{output}");
    let output = rendered_error("[\"\", \"hunter2 is no base64\"]", &|_| None);
    assert!(output.contains("a:4:23") && output.contains("the key is not valid base64"), "{output}");
    assert!(!output.contains("hunter2"), "{output}");
    let output = rendered_error("[\"${KEY}\"]", &|_| Some("hunter2".to_owned()));
    assert!(output.contains("invalid value from `${KEY}`") && !output.contains("hunter2"), "{output}");
    let output = rendered_error("32", &|_| None);
    assert!(output.contains("expected a base64-encoded 32-byte key, or a list of keys"), "{output}");
}
