//! Checks that key parsing never panics, and that every accepted key round-trips through its quoted
//! form.
#![no_main]

use libfuzzer_sys::fuzz_target;
use oncegate_core::idempotency::{IdempotencyKey, policy::KeyRules};

fuzz_target!(|value: &[u8]| {
    let rules = KeyRules::default();
    let Ok(key) = IdempotencyKey::parse(value, &rules) else {
        return;
    };
    let text = key.as_str();
    assert!(!text.is_empty() && text.len() <= 255, "{text:?}");
    assert!(
        text.bytes().all(|byte| (b' '..=b'~').contains(&byte)),
        "{text:?}"
    );
    let quoted = format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
    let again = IdempotencyKey::parse(quoted.as_bytes(), &rules)
        .expect("a valid key is still valid when quoted");
    assert_eq!(again.as_str(), text);
});
