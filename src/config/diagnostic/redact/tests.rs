//! Tests for secret redaction.

use proptest::prelude::*;

use super::*;
use crate::config::schema::all_keys;

#[test]
fn redacts_literal_secrets() {
    for (text, masked) in [
        ("token = \"abc\"", "token = \"***\""),
        ("token='abc' # x", "token='***'****"),
        ("\"token\" = \"abc\"", "\"token\" = \"***\""),
        ("token = \"abc", "token = \"***"),
        ("token = \"a\\\"c\"", "token = \"****\""),
        ("token = \"abc\"def\" # x", "token = \"***\"********"),
        ("token = abc", "token = ***"),
        ("token abc", "token ***"),
        ("token: \"abc\"", "token: \"***\""),
        ("admin = { listen = \"off\", token = \"abc\" }", "admin = { listen = \"off\", token = \"***\" }"),
        ("admin.token = \"hé€🔑\"\r\n", "admin.token = \"*·•🞄\"\r\n"),
        ("# token = \"abc\"", "# token = \"***\""),
        ("encryption_key = [\"abc\", 'def']", "encryption_key = [\"***\", '***']"),
        ("sentinel_auth = \"user:abc\"", "sentinel_auth = \"********\""),
        ("token = \"\"\"abc\ndef\"\"\"\nx = \"y\"", "token = \"\"\"***\n***\"\"\"\nx = \"y\""),
    ] {
        assert_eq!(redact(text), masked);
    }
}

#[test]
fn redacts_misspelled_secret_keys() {
    for key in ["tokn", "tokens", "Token", "my_token", "admin-token", "pasword", "secrets", "client_secret", "pass"] {
        assert_eq!(redact(&format!("{key} = \"abc\"")), format!("{key} = \"***\""));
    }
    for key in ["encription_key", "encryption-key", "encryptionkey", "redis_password", "passphrase", "credentials"] {
        assert_eq!(redact(&format!("x = {{ {key} = \"abc\" }}")), format!("x = {{ {key} = \"***\" }}"));
    }
}

#[test]
fn ordinary_keys_are_not_treated_as_secret() {
    for (table, key) in all_keys() {
        assert_eq!(
            is_secret(key),
            ["token", "encryption_key", "hash_key", "sentinel_auth"].contains(&key),
            "{table} {key}"
        );
        assert!(!is_admin_table(key), "{table} {key}");
        let table = table.trim_matches(['[', ']']);
        assert_eq!(is_admin_table(table), table == "admin", "{table}");
    }
}

#[test]
fn redacts_admin_table_except_listen() {
    for (text, masked) in [
        ("[admin]\nlisten = \"off\"\nx = \"abc\"\n", "[admin]\nlisten = \"off\"\nx = \"***\"\n"),
        ("[admn]\nbearer = \"abc\"\n", "[admn]\nbearer = \"***\"\n"),
        ("[admin]\nabc\n[server]\nlisten = \"x\"\n", "[admin]\n***\n[server]\nlisten = \"x\"\n"),
        (
            "[admin]\nx = [\n  [\"abc\"],\n]\n[log]\nlevel = \"x\"",
            "[admin]\nx = [\n  [\"***\"],\n]\n[log]\nlevel = \"x\"",
        ),
        ("admin.x = \"abc\"", "admin.x = \"***\""),
        ("admin = { listen = \"off\", x = \"abc\" }", "admin = { listen = \"off\", x = \"***\" }"),
        ("[admin]\nlisten = \"off\" # token = \"abc\"", "[admin]\nlisten = \"off\" # token = \"***\""),
    ] {
        assert_eq!(redact(text), masked);
    }
}

#[test]
fn redacts_nested_secret_values() {
    for (text, masked) in [
        ("token = [\"abc\"]", "token = [\"***\"]"),
        ("token = [\n  \"abc\", # one\n  'def',\n]\nx = \"y\"", "token = [\n  \"***\", # one\n  '***',\n]\nx = \"y\""),
        ("token = { env = \"abc\", x = [\"d\"] }", "token = { env = \"***\", x = [\"*\"] }"),
        ("token = [abc, 123]", "token = [***, ***]"),
        ("token = [\"abc\"", "token = [\"***\""),
    ] {
        assert_eq!(redact(text), masked);
    }
}

#[test]
fn redacts_url_credentials_and_query() {
    for (text, masked) in [
        ("url = \"redis://:abc@h:1/0\"", "url = \"redis://:***@h:1/0\""),
        ("url = \"redis://user:a@c@h\"", "url = \"redis://****:***@h\""),
        ("url = \"redis://abc@h\"", "url = \"redis://***@h\""),
        ("url = \"redis://u:a c'd@h\"", "url = \"redis://*:*****@h\""),
        ("url = \"redis://u:abc@h:1/0?x=abc\"", "url = \"redis://*:***@h:1/0?*****\""),
        ("url = \"http://h/p#abc\"", "url = \"http://h/p#***\""),
        ("url = \"redis+unix:/x?db=1&pass=abc\"", "url = \"redis+unix:/x?*************\""),
        ("x = [\"a\", \"http://h/?abc\"]", "x = [\"a\", \"http://h/?***\"]"),
    ] {
        assert_eq!(redact(text), masked);
    }
}

#[test]
fn keeps_references_and_ordinary_values() {
    for text in [
        "token = \"${ONCEGATE_TOKEN}\"",
        "token = \"${file:/run/secrets/t}\"",
        "[admin]\ntoken = \"${ONCEGATE_TOKEN}\"",
        "url = \"redis://:${PASSWORD}@h\"",
        "url = \"http://127.0.0.1:9000\"",
        "# see https://example.com/a and me@example.com",
        "key = { header = \"Idempotency-Key\", pattern = \"\" }",
        "scope = [\"header:Authorization\", \"cookie:__Host-Session\"]",
        "problem_base = \"urn:oncegate:problem:\"",
        "path = \"/files/{*rest}\"",
    ] {
        assert_eq!(redact(text), text);
    }
    assert_eq!(redact("token = \"${T:-abc}\""), "token = \"${T:-***}\"");
    assert_eq!(redact("token = \"${T}abc\""), "token = \"${T}***\"");
    assert_eq!(redact("token = \"$${T}\""), "token = \"*****\"");
}

proptest! {
    #[test]
    fn redaction_preserves_offsets(
        text in "[a-z\"'=:/@{}$\n\r é🔑]{0,60}|(token|pass|admin|listen| = |\"|'|\"\"\"|x://|:|@|\\?|\\[|\\]|\\{|\\}|#|,|\\$\\{|é|🔑|\\\\|\n|\r){0,20}"
    ) {
        let masked = redact(&text);
        prop_assert_eq!(masked.len(), text.len());
        for ((a, one), (b, other)) in masked.char_indices().zip(text.char_indices()) {
            prop_assert_eq!(a, b);
            prop_assert_eq!(one == '\n', other == '\n');
        }
    }

    #[test]
    fn redacts_token_with_arbitrary_content(token in "[a-z \"'=:/@{}#\\[\\],é?&-]{0,20}") {
        let canary = "CANARY";
        for text in [
            format!("token = \"{canary}{token}\"\n"),
            format!("token = \"{token}{canary}\"\n"),
            format!("[admin]\ntokn = \"{token}{canary}\"\n"),
            format!("[admin]\ntoken = ['{canary}', '{token}']\n"),
        ] {
            prop_assert!(!redact(&text).contains(canary), "{}", redact(&text));
        }
    }
}
