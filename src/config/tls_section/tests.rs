//! Tests for loading and validating the TLS sections.

use crate::config::{Diagnostics, LoadedConfig, parse};

fn load(store: &str, dir: &std::path::Path) -> Result<LoadedConfig, Diagnostics> {
    let text = format!("[upstream]\nurl = \"http://127.0.0.1:9000\"\n[store]\n{store}\n");
    parse(&text, "t.toml", dir, &|name| (name == "PEM").then(|| cert_and_key().0))
}

fn tls_error(store: &str, dir: &std::path::Path) -> (usize, String) {
    let Diagnostics(diagnostics) = load(store, dir).unwrap_err();
    let diagnostic = diagnostics.into_iter().find(|diagnostic| diagnostic.message.contains("store.tls")).unwrap();
    (diagnostic.line, diagnostic.message)
}

fn cert_and_key() -> (String, String) {
    let generated = rcgen::generate_simple_self_signed(["redis.test".to_owned()]).unwrap();
    (generated.cert.pem(), generated.signing_key.serialize_pem())
}

#[test]
fn pem_paths_resolve_against_config_directory() {
    let dir = tempfile::tempdir().unwrap();
    let (cert, key) = cert_and_key();
    std::fs::write(dir.path().join("c.pem"), cert).unwrap();
    std::fs::write(dir.path().join("k.pem"), key).unwrap();
    for tls in [
        "{ ca = \"c.pem\" }",
        "{ ca = \"c.pem\", cert = \"c.pem\", key = \"k.pem\", server_name = \"redis.test\" }",
        "{ ca = \"${file:c.pem}\", cert = \"c.pem\", key = \"${file:k.pem}\" }",
        "{ ca = \"${PEM}\" }",
    ] {
        let loaded = load(&format!("url = \"rediss://r\"\ntls = {tls}"), dir.path());
        assert!(loaded.unwrap().settings.store.tls.is_some(), "{tls}");
    }
}

#[test]
fn errors_name_config_key_and_file() {
    let dir = tempfile::tempdir().unwrap();
    let (cert, key) = cert_and_key();
    std::fs::write(dir.path().join("c.pem"), &cert).unwrap();
    std::fs::write(dir.path().join("k.pem"), key).unwrap();
    std::fs::write(dir.path().join("text"), "hello").unwrap();
    for (tls, parts) in [
        ("{ ca = \"absent.pem\" }", ["`store.tls.ca`", "absent.pem: No such file"]),
        ("{ ca = \"text\" }", ["`store.tls.ca`", "text) cannot be used: no PEM certificate found"]),
        ("{ ca = \"c.pem\", cert = \"c.pem\" }", ["`store.tls.key`", "`key` is required when `cert` is set"]),
        ("{ ca = \"c.pem\", key = \"k.pem\" }", ["`store.tls.cert`", "`cert` is required when `key` is set"]),
        ("{ ca = \"c.pem\", cert = \"c.pem\", key = \"text\" }", ["`store.tls.key`", "text) cannot be used"]),
        ("{ ca = \"c.pem\", server_name = \"a b\" }", ["`store.tls.server_name`", "cannot be used"]),
    ] {
        let (line, message) = tls_error(&format!("url = \"rediss://r\"\ntls = {tls}"), dir.path());
        assert!(line == 5 && parts.iter().all(|part| message.contains(part)), "{tls}: {line}: {message}");
    }
    let (_, message) = tls_error("url = \"redis://r\"\ntls = { ca = \"c.pem\" }", dir.path());
    assert!(message.contains("does not apply to this store"), "{message}");
}

#[test]
fn literal_private_key_is_rejected_and_not_printed() {
    let (cert, key) = cert_and_key();
    let store = format!(
        "url = \"rediss://r\"\ntls.ca = \"\"\"{cert}\"\"\"\ntls.cert = \"\"\"{cert}\"\"\"\ntls.key = \"\"\"\n{key}\"\"\""
    );
    let diagnostics = load(&store, std::path::Path::new("")).unwrap_err();
    let output = format!("{}{}", diagnostics.render(false), diagnostics.to_json());
    assert!(output.contains("must not be written in the configuration file"), "{output}");
    let secret = key.lines().nth(1).unwrap();
    assert!(!output.contains(secret), "{output}");
}

fn load_server_tls(tls: &str, dir: &std::path::Path) -> Result<LoadedConfig, Diagnostics> {
    let text = format!("[server]\ntls = {tls}\n[upstream]\nurl = \"http://127.0.0.1:9000\"\n");
    parse(&text, "t.toml", dir, &|name| (name == "KEY").then(|| std::fs::read_to_string(dir.join("k.pem")).unwrap()))
}

#[test]
fn server_tls_requires_matching_cert_and_key() {
    let dir = tempfile::tempdir().unwrap();
    let (cert, key) = cert_and_key();
    std::fs::write(dir.path().join("c.pem"), cert).unwrap();
    std::fs::write(dir.path().join("k.pem"), key).unwrap();
    std::fs::write(dir.path().join("other.pem"), cert_and_key().1).unwrap();
    for tls in [
        "{ cert = \"c.pem\", key = \"k.pem\" }",
        "{ cert = \"${file:c.pem}\", key = \"${KEY}\" }",
        "{ cert = \"c.pem\", key = \"k.pem\", client_ca = \"c.pem\", client_auth = \"optional\" }",
    ] {
        let loaded = load_server_tls(tls, dir.path()).unwrap_or_else(|diagnostics| panic!("{tls}: {diagnostics}"));
        assert!(loaded.settings.proxy.tls.is_some(), "{tls}");
    }
    assert!(load_server_tls("{}", dir.path()).unwrap().settings.proxy.tls.is_none());
    for (tls, parts) in [
        ("{ cert = \"absent\", key = \"k.pem\" }", ["`server.tls.cert`", "absent: No such file"]),
        ("{ cert = \"c.pem\" }", ["`server.tls.cert` requires `server.tls.key`", ""]),
        ("{ key = \"k.pem\" }", ["`server.tls` requires `server.tls.cert`", ""]),
        (
            "{ cert = \"c.pem\", key = \"other.pem\" }",
            ["`server.tls.key`", "other.pem) cannot be used: the private key does not match"],
        ),
        ("{ cert = \"c.pem\", key = \"k.pem\", client_ca = \"c.pem\" }", ["`server.tls.client_ca` has no effect", ""]),
        ("{ cert = \"c.pem\", key = \"k.pem\", client_auth = \"required\" }", ["requires `server.tls.client_ca`", ""]),
        ("{ client_ca = \"c.pem\", client_auth = \"required\" }", ["requires `server.tls.cert`", ""]),
        ("{ client_auth = \"always\" }", ["unknown value `always`", ""]),
    ] {
        let Diagnostics(diagnostics) = load_server_tls(tls, dir.path()).unwrap_err();
        let [diagnostic] = &diagnostics[..] else { panic!("{tls}: {diagnostics:?}") };
        assert!(
            diagnostic.line == 2 && parts.iter().all(|part| diagnostic.message.contains(part)),
            "{tls}: {diagnostic:?}"
        );
    }
}
