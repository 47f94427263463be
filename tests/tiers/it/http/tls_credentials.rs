//! Every setting that takes a certificate and its key reports which of the two is unusable.

use rcgen::KeyPair;

use crate::support::proxy::run_cli_in;

/// Made by `openssl x509 -req` of OpenSSL 3.0, for [`RSA_KEY`].
const VERSION_1: &str = include_str!("../../../fixtures/tls/version_1.crt");
const RSA_KEY: &[u8] = include_bytes!("../../../fixtures/jwt/test_rsa_key.pk8");

/// Returns the errors of `oncegate check` for each table that takes `cert` and `key`.
fn errors(cert: &str, key: &str) -> Vec<(&'static str, String)> {
    let dir = tempfile::tempdir().unwrap();
    let ca = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
    for (file, pem) in [("ca.pem", ca.as_str()), ("c.pem", cert), ("k.pem", key)] {
        std::fs::write(dir.path().join(file), pem).unwrap();
    }

    let plain = "upstream.url = 'http://127.0.0.1:1'";
    let store = |url: &str| format!("{plain}\nstore.url = '{url}'\nstore.tls.ca = 'ca.pem'");
    let upstream = "upstream.url = 'https://127.0.0.1:1'\nupstream.tls.ca = 'ca.pem'";

    [
        ("server.tls", plain.to_owned()),
        ("upstream.tls", upstream.to_owned()),
        ("store.tls", store("rediss://127.0.0.1:1")),
        ("store.tls", store("postgres://user@127.0.0.1:1/db")),
    ]
    .into_iter()
    .map(|(table, base)| {
        let config = format!("{base}\n{table}.cert = 'c.pem'\n{table}.key = 'k.pem'\n");
        std::fs::write(dir.path().join("oncegate.toml"), config).unwrap();

        let output = run_cli_in(dir.path(), &["check", "oncegate.toml"]);
        assert_ne!(output.code, 0, "{table}: {}", output.stdout);
        (table, output.stderr)
    })
    .collect()
}

#[track_caller]
fn assert_blamed(cert: &str, key: &str, setting: &str, reason: &str) {
    for (table, error) in errors(cert, key) {
        let name = format!("`{table}.{setting}`");
        let is_blamed = |line: &str| line.contains(&name) && line.contains(reason);
        assert!(error.lines().any(is_blamed), "{error}");
    }
}

#[test]
fn version_1_certificate_is_blamed_on_cert() {
    let key = KeyPair::try_from(RSA_KEY).unwrap().serialize_pem();

    assert_blamed(VERSION_1, &key, "cert", "must be X.509 version 3");
}

#[test]
fn other_faults_are_blamed_on_their_own_setting() {
    let garbage = |label: &str| format!("-----BEGIN {label}-----\nMAA=\n-----END {label}-----\n");
    let pair = rcgen::generate_simple_self_signed([]).unwrap();
    let (cert, key) = (pair.cert.pem(), pair.signing_key.serialize_pem());
    let other_key = KeyPair::generate().unwrap().serialize_pem();

    assert_blamed(&garbage("CERTIFICATE"), &key, "cert", "cannot be used");
    assert_blamed(&cert, &garbage("PRIVATE KEY"), "key", "cannot be used");
    assert_blamed(&cert, &other_key, "key", "does not match the certificate");
}
