//! Declares the `server.tls`, `upstream.tls` and `store.tls` sections. The doc comments of their
//! fields are also user documentation.
//!
//! The submodules load the certificates and keys during validation, so that errors point at the
//! setting. Handshakes are implemented in [`crate::tls`].

mod client;
mod listener;
mod pem;

use std::path::PathBuf;

use schemars::{JsonSchema, Schema, json_schema};
use serde::Deserialize;

use super::value::{FromText, Located, ParseError};
use crate::tls::server::ClientAuth;

/// The `store.tls` table: TLS for connections to PostgreSQL or Redis.
#[derive(Deserialize, JsonSchema)]
pub(super) struct ClientTls {
    /// This PEM file holds the CAs that verify the server. An empty value selects the system's CAs.
    pub(super) ca: Pem,
    /// This PEM file holds the client certificate chain, for mutual TLS.
    pub(super) cert: Pem,
    /// This is the private key for `cert`: the path of a PEM file, or `${file:/run/secrets/key}`.
    pub(super) key: Pem,
    /// The server's certificate must have this name. An empty value selects the host that oncegate
    /// connects to.
    pub(super) server_name: Located<Option<String>>,
}

/// The `upstream.tls` table: TLS for connections to the upstream.
#[derive(Clone, Deserialize, JsonSchema)]
pub(super) struct UpstreamTls {
    /// This PEM file holds the CAs that verify the upstream. An empty value selects the system's
    /// CAs.
    pub(super) ca: Pem,
    /// This PEM file holds the client certificate chain, for mutual TLS.
    pub(super) cert: Pem,
    /// This is the private key for `cert`: the path of a PEM file, or `${file:/run/secrets/key}`.
    pub(super) key: Pem,
    /// The upstream's certificate must have this name. An empty value selects the host in `url`.
    pub(super) server_name: Located<Option<String>>,
    /// With `true`, oncegate verifies the upstream's certificate. `false` is insecure.
    #[schemars(extend("default" = true))]
    pub(super) verify: Located<bool>,
}

/// The `server.tls` table: TLS for connections from clients.
#[derive(Deserialize, JsonSchema)]
pub(super) struct ServerTls {
    /// This PEM file holds the server's certificate chain. An empty value disables TLS.
    pub(super) cert: Pem,
    /// This is the private key for `cert`: the path of a PEM file, or `${file:/run/secrets/key}`.
    pub(super) key: Pem,
    /// This PEM file holds the CAs that verify client certificates.
    pub(super) client_ca: Pem,
    /// This selects whether clients authenticate with a certificate: `none`, `optional` or
    /// `required`.
    #[schemars(extend("default" = "none"))]
    pub(super) client_auth: Located<ClientAuth>,
}

/// A setting that holds PEM data, or is empty.
pub(super) type Pem = Located<Option<PemSource>>;

/// PEM data, configured as a file path or as text.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum PemSource {
    File(PathBuf),
    /// PEM text, usually expanded from `${file:…}` or `${VAR}`.
    Inline(String),
}

impl FromText for PemSource {
    const EXPECTED: &'static str = "the path of a PEM file";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        if text.contains("-----BEGIN ") {
            Ok(Self::Inline(text.to_owned()))
        } else if text.contains(['\n', '\0']) {
            Err(ParseError::new("expected a file path or PEM data")
                .hint("PEM data starts with a line like `-----BEGIN CERTIFICATE-----`"))
        } else {
            Ok(Self::File(text.into()))
        }
    }

    fn schema() -> Schema {
        json_schema!({ "type": "string", "x-type": "PEM" })
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use tempfile::TempDir;

    use crate::config::{Diagnostic, Diagnostics, LoadedConfig, parse, to_json};

    const UPSTREAM: &str = "[upstream]\nurl = 'http://127.0.0.1:9000'\n";

    /// A self-signed certificate and its private key, as PEM text.
    struct Identity {
        cert: String,
        key: String,
    }

    fn generate_identity() -> Identity {
        let generated = rcgen::generate_simple_self_signed(["redis.test".to_owned()]).unwrap();
        Identity {
            cert: generated.cert.pem(),
            key: generated.signing_key.serialize_pem(),
        }
    }

    /// Returns a directory with the certificate `c.pem`, its key `k.pem`, the unrelated key
    /// `other.pem`, and the file `text`, which is not PEM.
    fn pem_files() -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        let identity = generate_identity();

        fs::write(dir.path().join("c.pem"), identity.cert).unwrap();
        fs::write(dir.path().join("k.pem"), identity.key).unwrap();
        fs::write(dir.path().join("other.pem"), generate_identity().key).unwrap();
        fs::write(dir.path().join("text"), "hello").unwrap();
        dir
    }

    /// Loads `text` as a file in `dir`. `${CERT}` and `${KEY}` hold `c.pem` and `k.pem`.
    fn load(text: &str, dir: &Path) -> Result<LoadedConfig, Diagnostics> {
        let env = |name: &str| match name {
            "CERT" => fs::read_to_string(dir.join("c.pem")).ok(),
            "KEY" => fs::read_to_string(dir.join("k.pem")).ok(),
            _ => None,
        };
        parse(text, "t.toml", dir, &env)
    }

    /// Loads a file that sets `store.url`, and `store.tls` on line 5.
    fn load_store_tls(url: &str, tls: &str, dir: &Path) -> Result<LoadedConfig, Diagnostics> {
        let text = format!("{UPSTREAM}[store]\nurl = '{url}'\ntls = {tls}\n");
        load(&text, dir)
    }

    /// Loads a file that sets `server.tls` on line 2.
    fn load_server_tls(tls: &str, dir: &Path) -> Result<LoadedConfig, Diagnostics> {
        load(&format!("[server]\ntls = {tls}\n{UPSTREAM}"), dir)
    }

    /// Returns the first diagnostic that names `store.tls`, from a file that must be invalid.
    fn store_tls_error(url: &str, tls: &str, dir: &Path) -> Diagnostic {
        let Diagnostics(diagnostics) = load_store_tls(url, tls, dir).unwrap_err();
        diagnostics
            .into_iter()
            .find(|diagnostic| diagnostic.message.contains("store.tls"))
            .unwrap()
    }

    #[test]
    fn pem_paths_resolve_against_config_directory() {
        let dir = pem_files();

        for tls in [
            "{ ca = 'c.pem' }",
            "{ ca = 'c.pem', cert = 'c.pem', key = 'k.pem', server_name = 'redis.test' }",
            "{ ca = '${file:c.pem}', cert = 'c.pem', key = '${file:k.pem}' }",
            "{ ca = '${CERT}' }",
        ] {
            let loaded = load_store_tls("rediss://r", tls, dir.path()).unwrap();
            assert!(loaded.settings.store.tls.is_some(), "{tls}");
        }
    }

    #[test]
    fn errors_name_config_key_and_file() {
        let dir = pem_files();

        for (tls, key, reason) in [
            (
                "{ ca = 'absent.pem' }",
                "`store.tls.ca`",
                "absent.pem: No such file",
            ),
            (
                "{ ca = 'text' }",
                "`store.tls.ca`",
                "text) cannot be used: no PEM certificate found",
            ),
            (
                "{ ca = 'c.pem', cert = 'c.pem' }",
                "`store.tls.key`",
                "`key` is required when `cert` is set",
            ),
            (
                "{ ca = 'c.pem', key = 'k.pem' }",
                "`store.tls.cert`",
                "`cert` is required when `key` is set",
            ),
            (
                "{ ca = 'c.pem', cert = 'c.pem', key = 'text' }",
                "`store.tls.key`",
                "text) cannot be used",
            ),
            (
                "{ ca = 'c.pem', server_name = 'a b' }",
                "`store.tls.server_name`",
                "cannot be used",
            ),
        ] {
            let error = store_tls_error("rediss://r", tls, dir.path());

            assert_eq!(error.line, 5, "{tls}: {error}");
            assert!(error.message.contains(key), "{tls}: {error}");
            assert!(error.message.contains(reason), "{tls}: {error}");
        }
    }

    #[test]
    fn tls_settings_are_refused_for_a_store_without_tls() {
        let dir = pem_files();

        let error = store_tls_error("redis://r", "{ ca = 'c.pem' }", dir.path());

        assert!(
            error.message.contains("does not apply to this store"),
            "{error}"
        );
    }

    #[test]
    fn literal_private_key_is_rejected_and_not_printed() {
        let Identity { cert, key } = generate_identity();
        let text = format!(
            "{UPSTREAM}[store]\n\
             url = 'rediss://r'\n\
             tls.ca = \"\"\"{cert}\"\"\"\n\
             tls.cert = \"\"\"{cert}\"\"\"\n\
             tls.key = \"\"\"\n{key}\"\"\"\n"
        );

        let diagnostics = load(&text, Path::new("")).unwrap_err();
        let output = format!("{}{}", diagnostics.render(false), to_json(&diagnostics.0));

        let key_material = key.lines().nth(1).unwrap();
        assert!(
            output.contains("must not be written in the configuration file"),
            "{output}"
        );
        assert!(!output.contains(key_material), "{output}");
    }

    #[test]
    fn server_tls_is_enabled_by_a_cert_and_its_key() {
        let dir = pem_files();

        for tls in [
            "{ cert = 'c.pem', key = 'k.pem' }",
            "{ cert = '${file:c.pem}', key = '${KEY}' }",
            "{ cert = 'c.pem', key = 'k.pem', client_ca = 'c.pem', client_auth = 'optional' }",
        ] {
            let loaded = load_server_tls(tls, dir.path())
                .unwrap_or_else(|diagnostics| panic!("{tls}: {diagnostics}"));
            assert!(loaded.settings.proxy.tls.is_some(), "{tls}");
        }

        let without_tls = load_server_tls("{}", dir.path()).unwrap();
        assert!(without_tls.settings.proxy.tls.is_none());
    }

    #[test]
    fn server_tls_requires_matching_cert_and_key() {
        let dir = pem_files();
        // Each row has the table, and the parts of its one error message.
        let cases: [(&str, &[&str]); _] = [
            (
                "{ cert = 'absent', key = 'k.pem' }",
                &["`server.tls.cert`", "absent: No such file"],
            ),
            (
                "{ cert = 'c.pem' }",
                &["`server.tls.cert` requires `server.tls.key`"],
            ),
            (
                "{ key = 'k.pem' }",
                &["`server.tls` requires `server.tls.cert`"],
            ),
            (
                "{ cert = 'c.pem', key = 'other.pem' }",
                &[
                    "`server.tls.key`",
                    "other.pem) cannot be used: the private key does not match",
                ],
            ),
            (
                "{ cert = 'c.pem', key = 'k.pem', client_ca = 'c.pem' }",
                &["`server.tls.client_ca` has no effect"],
            ),
            (
                "{ cert = 'c.pem', key = 'k.pem', client_auth = 'required' }",
                &["requires `server.tls.client_ca`"],
            ),
            (
                "{ client_ca = 'c.pem', client_auth = 'required' }",
                &["requires `server.tls.cert`"],
            ),
            ("{ client_auth = 'always' }", &["unknown value `always`"]),
        ];

        for (tls, parts) in cases {
            let Diagnostics(diagnostics) = load_server_tls(tls, dir.path()).unwrap_err();
            let [error] = &diagnostics[..] else {
                panic!("{tls}: {diagnostics:?}")
            };

            assert_eq!(error.line, 2, "{tls}: {error}");
            for part in parts {
                assert!(error.message.contains(part), "{tls}: {error}");
            }
        }
    }
}
