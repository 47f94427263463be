//! The `server.tls`, `upstream.tls` and `store.tls` sections.
//!
//! Certificates and keys are loaded during validation so that errors point at the configuration
//! key. Handshakes are implemented in [`crate::tls`].

use std::path::{Path, PathBuf};

use schemars::{JsonSchema, Schema, json_schema};
use serde::Deserialize;

use super::{
    report::Report,
    value::{FromText, Located, ParseError, Span},
};
use crate::tls::{
    Client, ClientSettings, Setting, SettingsError, Verification,
    server::{self, ClientAuth, Server, ServerSettings},
};

/// The `store.tls` table: TLS for connections to PostgreSQL or Redis.
#[derive(Deserialize, JsonSchema)]
pub(super) struct ClientTls {
    /// PEM file with the CAs that verify the server. Empty uses the system CAs.
    pub(super) ca: Pem,
    /// PEM file with the client certificate chain, for mutual TLS.
    pub(super) cert: Pem,
    /// Private key for `cert`: a PEM file path, or `${file:/run/secrets/key}`.
    pub(super) key: Pem,
    /// Name expected in the server's certificate. Empty uses the host being connected to.
    pub(super) server_name: Located<Option<String>>,
}

/// The `upstream.tls` table: TLS for connections to the upstream.
#[derive(Clone, Deserialize, JsonSchema)]
pub(super) struct UpstreamTls {
    /// PEM file with the CAs that verify the upstream. Empty uses the system CAs.
    pub(super) ca: Pem,
    /// PEM file with the client certificate chain, for mutual TLS.
    pub(super) cert: Pem,
    /// Private key for `cert`: a PEM file path, or `${file:/run/secrets/key}`.
    pub(super) key: Pem,
    /// Name expected in the upstream's certificate. Empty uses the host in `url`.
    pub(super) server_name: Located<Option<String>>,
    /// Verify the upstream's certificate. Disabling this is insecure.
    #[schemars(extend("default" = true))]
    pub(super) verify: Located<bool>,
}

/// The `server.tls` table: TLS for connections from clients.
#[derive(Deserialize, JsonSchema)]
pub(super) struct ServerTls {
    /// PEM file with the server certificate chain. Empty disables TLS.
    pub(super) cert: Pem,
    /// Private key for `cert`: a PEM file path, or `${file:/run/secrets/key}`.
    pub(super) key: Pem,
    /// PEM file with the CAs that verify client certificates.
    pub(super) client_ca: Pem,
    /// Client certificate authentication: `none`, `optional` or `required`.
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

impl UpstreamTls {
    /// Returns the settings that this table has in common with `store.tls`.
    fn common(&self) -> ClientTls {
        let Self {
            ca,
            cert,
            key,
            server_name,
            verify: _,
        } = self.clone();
        ClientTls {
            ca,
            cert,
            key,
            server_name,
        }
    }

    /// Returns `Some` if any setting differs from its default. It holds the first such setting's
    /// span, if that has one.
    pub(super) fn first_set_span(&self) -> Option<Option<Span>> {
        self.common()
            .first_set_span()
            .or_else(|| (!self.verify.value).then(|| self.verify.span.clone()))
    }

    /// Builds the TLS client, or reports an error and returns `None`.
    pub(super) fn build_client(&self, base_dir: &Path, report: &mut Report) -> Option<Client> {
        if !self.verify.value && self.ca.value.is_some() {
            let message = "`upstream.tls.ca` has no effect with `verify = false`";
            report
                .error(self.ca.span.clone(), message)
                .hint("remove either `ca` or `verify = false`");
        }
        let verification = if self.verify.value {
            Verification::Standard
        } else {
            Verification::None
        };
        let base = ClientSettings {
            verification,
            ..Default::default()
        };
        self.common()
            .build_client("upstream.tls", base, base_dir, report)
    }
}

impl ClientTls {
    /// Returns `Some` if any setting differs from its default. It holds the first such setting's
    /// span, if that has one.
    pub(super) fn first_set_span(&self) -> Option<Option<Span>> {
        match [&self.ca, &self.cert, &self.key]
            .into_iter()
            .find(|pem| pem.value.is_some())
        {
            Some(pem) => Some(pem.span.clone()),
            None => self
                .server_name
                .value
                .is_some()
                .then(|| self.server_name.span.clone()),
        }
    }

    /// Builds the TLS client, or reports an error under the name `section` and returns `None`.
    /// `base` has the verification, and a default `ca`.
    pub(super) fn build_client(
        &self,
        section: &str,
        base: ClientSettings,
        base_dir: &Path,
        report: &mut Report,
    ) -> Option<Client> {
        // Load all three before returning, so that each reports its own error.
        let ca = load_pem(&self.ca, section, "ca", base_dir, report);
        let cert = load_pem(&self.cert, section, "cert", base_dir, report);
        let key = load_pem(&self.key, section, "key", base_dir, report);
        let server_name = self.server_name.value.clone();
        let settings = ClientSettings {
            ca: ca.ok()?.or(base.ca),
            cert: cert.ok()?,
            key: key.ok()?,
            server_name,
            ..base
        };
        match Client::new(settings) {
            Ok(client) => Some(client),
            Err(SettingsError { setting, reason }) => {
                // A missing `cert` or `key` has no span, so report the error at another setting in
                // the same table.
                let fallback_span = self.first_set_span().flatten();
                let (name, pem) = match setting {
                    Setting::Ca => ("ca", &self.ca),
                    Setting::Cert => ("cert", &self.cert),
                    Setting::Key => ("key", &self.key),
                    Setting::ServerName => {
                        let message = format!("`{section}.server_name` cannot be used: {reason}");
                        report.error(self.server_name.span.clone().or(fallback_span), message);
                        return None;
                    }
                };
                let message = unusable(section, name, pem, base_dir, &reason);
                report.error(pem.span.clone().or(fallback_span), message);
                None
            }
        }
    }
}

impl ServerTls {
    /// Builds the TLS server. Returns `None` if TLS is not configured, or after reporting an error.
    pub(super) fn build_server(&self, base_dir: &Path, report: &mut Report) -> Option<Server> {
        let pem = |name: &str, pem: &Pem, report: &mut Report| {
            let bytes = load_pem(pem, "server.tls", name, base_dir, report)?;
            let file = file_of(pem, base_dir);
            Ok::<_, ()>(bytes.map(|bytes| server::Pem { bytes, file }))
        };
        let cert = pem("cert", &self.cert, report);
        let key = pem("key", &self.key, report);
        let client_ca = pem("client_ca", &self.client_ca, report);
        let (cert, key, client_ca) = (cert.ok()?, key.ok()?, client_ca.ok()?);
        // If `client_auth` failed to parse, its error is already reported and the checks below
        // would be misleading.
        if report.is_invalid(&self.client_auth) {
            return None;
        }
        let requests_client_cert = self.client_auth.value != ClientAuth::None;
        if client_ca.is_some() && !requests_client_cert {
            let hint =
                "set `client_auth` to `\"required\"` or `\"optional\"`, or remove `client_ca`";
            let message = "`server.tls.client_ca` has no effect with `client_auth = \"none\"`";
            report
                .error(self.client_ca.span.clone(), message)
                .hint(hint);
            return None;
        }
        if client_ca.is_none() && requests_client_cert {
            let hint = "set `client_ca = \"clients-ca.crt\"` to the CA that issues your client \
                 certificates";
            let message = "`server.tls.client_auth` requires `server.tls.client_ca`";
            report
                .error(self.client_auth.span.clone(), message)
                .hint(hint);
            return None;
        }
        let (cert, key) = match (cert, key) {
            (Some(cert), Some(key)) => (cert, key),
            (None, None) if !requests_client_cert => return None,
            (Some(_), None) => {
                let message = "`server.tls.cert` requires `server.tls.key`";
                report.error(self.cert.span.clone(), message);
                return None;
            }
            (None, _) => {
                let span = self
                    .key
                    .span
                    .clone()
                    .or_else(|| self.client_auth.span.clone());
                let hint = "set the server's certificate and private key: `cert = \"tls.crt\"`, \
                     `key = \"tls.key\"`";
                report
                    .error(span, "`server.tls` requires `server.tls.cert`")
                    .hint(hint);
                return None;
            }
        };
        match Server::new(ServerSettings {
            cert,
            key,
            client_ca,
            client_auth: self.client_auth.value,
        }) {
            Ok(server) => Some(server),
            Err(SettingsError { setting, reason }) => {
                let (name, pem) = match setting {
                    Setting::Ca => ("client_ca", &self.client_ca),
                    Setting::Key => ("key", &self.key),
                    Setting::Cert | Setting::ServerName => ("cert", &self.cert),
                };
                report.error(
                    pem.span.clone(),
                    unusable("server.tls", name, pem, base_dir, &reason),
                );
                None
            }
        }
    }
}

/// Returns the path of the file that `pem` names, if it names one.
fn file_of(pem: &Pem, base_dir: &Path) -> Option<PathBuf> {
    if let Some(PemSource::File(path)) = &pem.value {
        Some(base_dir.join(path))
    } else {
        None
    }
}

/// Returns the message for invalid PEM data in `section.name`, including the file path if there is
/// one.
fn unusable(section: &str, name: &str, pem: &Pem, base_dir: &Path, reason: &str) -> String {
    let file = file_of(pem, base_dir)
        .map(|path| format!(" ({})", path.display()))
        .unwrap_or_default();
    format!("`{section}.{name}`{file} cannot be used: {reason}")
}

/// Returns the PEM bytes, or `None` if the setting is empty. `Err` means that an error has been
/// reported.
fn load_pem(
    pem: &Pem,
    section: &str,
    name: &str,
    base_dir: &Path,
    report: &mut Report,
) -> Result<Option<Vec<u8>>, ()> {
    match &pem.value {
        // The setting is empty only because it failed to parse.
        None if report.is_invalid(pem) => Err(()),
        None => Ok(None),
        Some(PemSource::File(path)) => {
            let path = base_dir.join(path);
            std::fs::read(&path).map(Some).map_err(|error| {
                let message = format!(
                    "`{section}.{name}`: cannot read the file {}: {error}",
                    path.display()
                );
                report.error(pem.span.clone(), message);
            })
        }
        Some(PemSource::Inline(text)) => {
            // `report.expanded` has the spans of the strings that came from `${…}`.
            let is_literal = pem
                .span
                .as_ref()
                .is_some_and(|span| !report.expanded.contains_key(span));
            if is_literal && name == "key" {
                let hint = "use the path of the key file, or `${file:PATH}`";
                // Diagnostics quote the source, so keep the key material out of the span.
                let opening_quote = pem.span.as_ref().map(|span| span.start..span.start + 1);
                report
                    .error(
                        opening_quote,
                        "a private key must not be written in the configuration file",
                    )
                    .hint(hint);
                return Err(());
            }
            Ok(Some(text.clone().into_bytes()))
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::config::{Diagnostics, LoadedConfig, parse};

    fn load(store: &str, dir: &std::path::Path) -> Result<LoadedConfig, Diagnostics> {
        let text = format!("[upstream]\nurl = \"http://127.0.0.1:9000\"\n[store]\n{store}\n");
        parse(&text, "t.toml", dir, &|name| {
            (name == "PEM").then(|| cert_and_key().0)
        })
    }

    fn tls_error(store: &str, dir: &std::path::Path) -> (usize, String) {
        let Diagnostics(diagnostics) = load(store, dir).unwrap_err();
        let diagnostic = diagnostics
            .into_iter()
            .find(|diagnostic| diagnostic.message.contains("store.tls"))
            .unwrap();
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
            (
                "{ ca = \"absent.pem\" }",
                ["`store.tls.ca`", "absent.pem: No such file"],
            ),
            (
                "{ ca = \"text\" }",
                [
                    "`store.tls.ca`",
                    "text) cannot be used: no PEM certificate found",
                ],
            ),
            (
                "{ ca = \"c.pem\", cert = \"c.pem\" }",
                ["`store.tls.key`", "`key` is required when `cert` is set"],
            ),
            (
                "{ ca = \"c.pem\", key = \"k.pem\" }",
                ["`store.tls.cert`", "`cert` is required when `key` is set"],
            ),
            (
                "{ ca = \"c.pem\", cert = \"c.pem\", key = \"text\" }",
                ["`store.tls.key`", "text) cannot be used"],
            ),
            (
                "{ ca = \"c.pem\", server_name = \"a b\" }",
                ["`store.tls.server_name`", "cannot be used"],
            ),
        ] {
            let (line, message) =
                tls_error(&format!("url = \"rediss://r\"\ntls = {tls}"), dir.path());
            assert!(
                line == 5 && parts.iter().all(|part| message.contains(part)),
                "{tls}: {line}: {message}"
            );
        }
        let (_, message) = tls_error("url = \"redis://r\"\ntls = { ca = \"c.pem\" }", dir.path());
        assert!(
            message.contains("does not apply to this store"),
            "{message}"
        );
    }

    #[test]
    fn literal_private_key_is_rejected_and_not_printed() {
        let (cert, key) = cert_and_key();
        let store = format!(
            "url = \"rediss://r\"\ntls.ca = \"\"\"{cert}\"\"\"\ntls.cert = \"\"\"{cert}\"\"\"\n\
             tls.key = \"\"\"\n{key}\"\"\""
        );
        let diagnostics = load(&store, std::path::Path::new("")).unwrap_err();
        let output = format!(
            "{}{}",
            diagnostics.render(false),
            crate::config::to_json(&diagnostics.0)
        );
        assert!(
            output.contains("must not be written in the configuration file"),
            "{output}"
        );
        let secret = key.lines().nth(1).unwrap();
        assert!(!output.contains(secret), "{output}");
    }

    fn load_server_tls(tls: &str, dir: &std::path::Path) -> Result<LoadedConfig, Diagnostics> {
        let text = format!("[server]\ntls = {tls}\n[upstream]\nurl = \"http://127.0.0.1:9000\"\n");
        parse(&text, "t.toml", dir, &|name| {
            (name == "KEY").then(|| std::fs::read_to_string(dir.join("k.pem")).unwrap())
        })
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
            "{ cert = \"c.pem\", key = \"k.pem\", client_ca = \"c.pem\", client_auth = \
             \"optional\" }",
        ] {
            let loaded = load_server_tls(tls, dir.path())
                .unwrap_or_else(|diagnostics| panic!("{tls}: {diagnostics}"));
            assert!(loaded.settings.proxy.tls.is_some(), "{tls}");
        }
        assert!(
            load_server_tls("{}", dir.path())
                .unwrap()
                .settings
                .proxy
                .tls
                .is_none()
        );
        for (tls, parts) in [
            (
                "{ cert = \"absent\", key = \"k.pem\" }",
                ["`server.tls.cert`", "absent: No such file"],
            ),
            (
                "{ cert = \"c.pem\" }",
                ["`server.tls.cert` requires `server.tls.key`", ""],
            ),
            (
                "{ key = \"k.pem\" }",
                ["`server.tls` requires `server.tls.cert`", ""],
            ),
            (
                "{ cert = \"c.pem\", key = \"other.pem\" }",
                [
                    "`server.tls.key`",
                    "other.pem) cannot be used: the private key does not match",
                ],
            ),
            (
                "{ cert = \"c.pem\", key = \"k.pem\", client_ca = \"c.pem\" }",
                ["`server.tls.client_ca` has no effect", ""],
            ),
            (
                "{ cert = \"c.pem\", key = \"k.pem\", client_auth = \"required\" }",
                ["requires `server.tls.client_ca`", ""],
            ),
            (
                "{ client_ca = \"c.pem\", client_auth = \"required\" }",
                ["requires `server.tls.cert`", ""],
            ),
            (
                "{ client_auth = \"always\" }",
                ["unknown value `always`", ""],
            ),
        ] {
            let Diagnostics(diagnostics) = load_server_tls(tls, dir.path()).unwrap_err();
            let [diagnostic] = &diagnostics[..] else {
                panic!("{tls}: {diagnostics:?}")
            };
            assert!(
                diagnostic.line == 2 && parts.iter().all(|part| diagnostic.message.contains(part)),
                "{tls}: {diagnostic:?}"
            );
        }
    }
}
