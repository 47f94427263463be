//! Validates `server.tls`, `upstream.tls` and `store.tls`.
//!
//! Certificates and keys are loaded during validation, so that errors point at the setting.

use std::path::{Path, PathBuf};

use crate::{
    config::{
        file::tls::{ClientTls, ServerTls, UpstreamTls},
        sink::Sink,
        types::{Pem, PemSource},
    },
    file_error, text_file,
    tls::{
        Client, ClientSettings, Setting, SettingsError, Verification,
        server::{self, Server, ServerSettings},
    },
};

/// Builds the TLS client, or reports an error under the name `section` and returns `None`.
///
/// `base` has the settings from outside this table, such as those in a PostgreSQL URL. It says
/// how the server is verified, and its `ca` is used if this table sets none.
pub(super) fn resolve_client(
    table: &ClientTls,
    section: &str,
    base: ClientSettings,
    base_dir: &Path,
    sink: &mut Sink,
) -> Option<Client> {
    let ca_setting = PemSetting::certificates(section, "ca", &table.ca, base_dir);
    let cert_setting = PemSetting::certificates(section, "cert", &table.cert, base_dir);
    let key_setting = PemSetting::private_key(section, &table.key, base_dir);

    // All three are loaded before any failure returns, so that each reports its own error.
    let ca = ca_setting.load(sink);
    let cert = cert_setting.load(sink);
    let key = key_setting.load(sink);
    let (Ok(ca), Ok(cert), Ok(key)) = (ca, cert, key) else {
        return None;
    };

    let settings = ClientSettings {
        ca: ca.or(base.ca),
        cert,
        key,
        server_name: table.server_name.value.clone(),
        ..base
    };
    let SettingsError { setting, reason } = match Client::new(settings) {
        Ok(client) => return Some(client),
        Err(error) => error,
    };

    let (span, message) = match setting {
        Setting::Ca => (&table.ca.span, ca_setting.unusable_message(&reason)),
        Setting::Cert => (&table.cert.span, cert_setting.unusable_message(&reason)),
        Setting::Key => (&table.key.span, key_setting.unusable_message(&reason)),
        Setting::ServerName => {
            let message = format!("`{section}.server_name` cannot be used: {reason}");
            (&table.server_name.span, message)
        }
    };
    // A missing `cert` or `key` has no span, so its error points to another setting in the same
    // table.
    sink.error(span.clone().or(table.span()), message);
    None
}

/// Builds the TLS client, or reports an error and returns `None`.
///
/// A `ca` together with `verify = false` is an error too, but the client is still built.
pub(super) fn resolve_upstream(
    table: &UpstreamTls,
    base_dir: &Path,
    sink: &mut Sink,
) -> Option<Client> {
    if !table.verify.value && table.ca.value.is_some() {
        let message = "`upstream.tls.ca` has no effect with `verify = false`";
        let hint = "remove either `ca` or `verify = false`";
        sink.error(table.ca.span.clone(), message).hint(hint);
    }

    let verification = if table.verify.value {
        Verification::Standard
    } else {
        Verification::None
    };
    let base = ClientSettings {
        verification,
        ..Default::default()
    };
    resolve_client(&table.common(), "upstream.tls", base, base_dir, sink)
}

/// Builds the TLS server. Returns `None` if TLS is not configured, or after reporting an error.
pub(super) fn resolve_server(
    table: &ServerTls,
    base_dir: &Path,
    sink: &mut Sink,
) -> Option<Server> {
    let section = "server.tls";
    let cert_setting = PemSetting::certificates(section, "cert", &table.cert, base_dir);
    let key_setting = PemSetting::private_key(section, &table.key, base_dir);
    let ca_setting = PemSetting::certificates(section, "client_ca", &table.client_ca, base_dir);

    // All three are loaded before any failure returns, so that each reports its own error.
    let cert = cert_setting.load_for_server(sink);
    let key = key_setting.load_for_server(sink);
    let client_ca = ca_setting.load_for_server(sink);
    let (Ok(cert), Ok(key), Ok(client_ca)) = (cert, key, client_ca) else {
        return None;
    };

    check_client_auth(table, sink).ok()?;
    let (Some(cert), Some(key)) = (cert, key) else {
        report_missing_cert_or_key(table, sink);
        return None;
    };

    let settings = ServerSettings {
        cert,
        key,
        client_ca,
        client_auth: table.client_auth.value,
    };
    let SettingsError { setting, reason } = match Server::new(settings) {
        Ok(server) => return Some(server),
        Err(error) => error,
    };

    let invalid = match setting {
        Setting::Ca => ca_setting,
        Setting::Key => key_setting,
        // Only a TLS client has a `ServerName`, so that error does not occur here.
        Setting::Cert | Setting::ServerName => cert_setting,
    };
    sink.error(invalid.pem.span.clone(), invalid.unusable_message(&reason));
    None
}

/// Checks that `client_auth` and `client_ca` are either both set or both unset.
fn check_client_auth(table: &ServerTls, sink: &mut Sink) -> Result<(), Reported> {
    // If `client_auth` failed to parse, it has its default, and the checks would be misleading.
    if sink.is_invalid(&table.client_auth) {
        return Err(Reported);
    }

    let has_client_ca = table.client_ca.value.is_some();
    if has_client_ca && !table.requests_client_cert() {
        let span = table.client_ca.span.clone();
        let message = "`server.tls.client_ca` has no effect with `client_auth = \"none\"`";
        let hint = "set `client_auth` to `\"required\"` or `\"optional\"`, or remove `client_ca`";
        sink.error(span, message).hint(hint);
        return Err(Reported);
    }

    if !has_client_ca && table.requests_client_cert() {
        let span = table.client_auth.span.clone();
        let message = "`server.tls.client_auth` requires `server.tls.client_ca`";
        let hint = "set `client_ca = \"clients-ca.crt\"` to the CA that issues your client \
                    certificates";
        sink.error(span, message).hint(hint);
        return Err(Reported);
    }

    Ok(())
}

/// Reports which of `cert` and `key` is missing, unless no setting asks for TLS.
fn report_missing_cert_or_key(table: &ServerTls, sink: &mut Sink) {
    if table.cert.value.is_some() {
        let message = "`server.tls.cert` requires `server.tls.key`";
        sink.error(table.cert.span.clone(), message);
    } else if table.key.value.is_some() || table.requests_client_cert() {
        let span = table.key.span.as_ref().or(table.client_auth.span.as_ref());
        let message = "`server.tls` requires `server.tls.cert`";
        let hint = "set the server's certificate and private key: `cert = \"tls.crt\"`, \
                    `key = \"tls.key\"`";
        sink.error(span.cloned(), message).hint(hint);
    }
}

/// A failure whose error is already in the [`Sink`].
struct Reported;

/// A setting that holds PEM data, with what is needed to load it and to name it in errors.
struct PemSetting<'a> {
    section: &'a str,
    name: &'a str,
    pem: &'a Pem,
    is_private_key: bool,
    base_dir: &'a Path,
}

impl<'a> PemSetting<'a> {
    fn certificates(section: &'a str, name: &'a str, pem: &'a Pem, base_dir: &'a Path) -> Self {
        Self {
            section,
            name,
            pem,
            is_private_key: false,
            base_dir,
        }
    }

    fn private_key(section: &'a str, pem: &'a Pem, base_dir: &'a Path) -> Self {
        Self {
            section,
            name: "key",
            pem,
            is_private_key: true,
            base_dir,
        }
    }

    /// Returns the PEM bytes, or `None` if the setting is empty.
    fn load(&self, sink: &mut Sink) -> Result<Option<Vec<u8>>, Reported> {
        match &self.pem.value {
            // The setting is empty only because it failed to parse.
            None if sink.is_invalid(self.pem) => Err(Reported),
            None => Ok(None),
            Some(PemSource::File(path)) => self.read_file(path, sink).map(Some),
            Some(PemSource::Inline(text)) => {
                if self.is_private_key {
                    self.reject_literal_key(sink)?;
                }
                Ok(Some(text.clone().into_bytes()))
            }
        }
    }

    /// Like [`Self::load`], but adds the file's path, so that the server can reload the file.
    fn load_for_server(&self, sink: &mut Sink) -> Result<Option<server::Pem>, Reported> {
        let bytes = self.load(sink)?;
        let file = self.file();
        Ok(bytes.map(|bytes| server::Pem { bytes, file }))
    }

    fn read_file(&self, path: &Path, sink: &mut Sink) -> Result<Vec<u8>, Reported> {
        let file = self.base_dir.join(path);
        let error = match text_file::read_keys(&file) {
            Ok(bytes) => return Ok(bytes),
            Err(error) => file_error::describe(&error),
        };

        // A value that names no file may be an encoded key. Base64 and hex have no dot.
        let span = self.pem.span.clone();
        let shown = match span.as_ref().and_then(|span| sink.expanded.get(span)) {
            Some(reference) => format!("named by `{reference}`"),
            None if self.is_private_key && path.extension().is_none() => "that it names".to_owned(),
            None => file.display().to_string(),
        };

        let Self { section, name, .. } = self;
        let message = format!("`{section}.{name}`: cannot read the file {shown}: {error}");
        let hint = "use the path of a readable file, or PEM text that is not encoded again";
        sink.error(span, message).hint(hint);
        Err(Reported)
    }

    /// Fails if the PEM text of a private key is written in the configuration file itself. Text
    /// that comes from a `${…}` reference is allowed.
    fn reject_literal_key(&self, sink: &mut Sink) -> Result<(), Reported> {
        let Some(span) = &self.pem.span else {
            return Ok(());
        };
        if sink.expanded.contains_key(span) {
            return Ok(());
        }

        // Diagnostics quote the source, so the span must not cover the key material.
        let opening_quote = span.start..span.start + 1;
        let message = "a private key must not be written in the configuration file";
        let hint = "use the path of the key file, or `${file:PATH}`";
        sink.error(Some(opening_quote), message).hint(hint);
        Err(Reported)
    }

    fn file(&self) -> Option<PathBuf> {
        match &self.pem.value {
            Some(PemSource::File(path)) => Some(self.base_dir.join(path)),
            Some(PemSource::Inline(_)) | None => None,
        }
    }

    fn unusable_message(&self, reason: &str) -> String {
        let Self { section, name, .. } = self;
        match self.file() {
            Some(path) => {
                let path = path.display();
                format!("`{section}.{name}` ({path}) cannot be used: {reason}")
            }
            None => format!("`{section}.{name}` cannot be used: {reason}"),
        }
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
    fn tls_settings_are_rejected_for_a_store_without_tls() {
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
