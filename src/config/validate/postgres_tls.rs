//! Decides whether a PostgreSQL connection uses TLS, and how it verifies the server.
//!
//! The rules are those of libpq: the URL's `sslmode` and `sslrootcert` take precedence over the
//! variables `PGSSLMODE` and `PGSSLROOTCERT`. In addition, setting any key of `[store.tls]` makes
//! TLS mandatory.
//!
//! `SslMode` is ordered from the least to the most strict: `disable`, `allow`, `prefer`, `require`,
//! `verify-ca` and `verify-full`. From `require` on, a connection always uses TLS.
//!
//! A *private CA* is one that the configuration names, as opposed to the system's public CAs.

use std::path::{Path, PathBuf};

use crate::{
    config::{file, interpolate::Env, types::store_url::SSL_MODE_HINT, value::ParseError},
    file_error,
    store::{PostgresAddress, SslMode},
    text_file,
    tls::{self, ClientSettings, Verification},
};

pub(super) enum PostgresTls {
    /// The URL has `sslmode=disable`, or names only Unix sockets.
    RuledOutByUrl,
    /// `PGSSLMODE` is `disable`, and neither the URL nor `[store.tls]` overrides it.
    DisabledByVariable,
    Enabled {
        mode: SslMode,
        /// The verification, and any CA from `sslrootcert` or `PGSSLROOTCERT`. The caller adds the
        /// keys of `[store.tls]`.
        settings: ClientSettings,
    },
}

/// The CAs that `sslrootcert` or `PGSSLROOTCERT` selects.
enum RootCert {
    /// The value `system`, which selects the public CAs.
    System,
    File {
        /// The name of the parameter or variable, for messages.
        setting: &'static str,
        path: PathBuf,
    },
}

impl RootCert {
    fn new(setting: &'static str, value: &str, directory: &Path) -> Self {
        if value == "system" {
            return Self::System;
        }

        Self::File {
            setting,
            path: directory.join(value),
        }
    }
}

/// Decides how the connections to `address` use TLS.
///
/// # Errors
/// Fails if the settings contradict each other, or if a variable or a file of CAs is invalid.
pub(super) fn resolve(
    store: &file::Store,
    address: &PostgresAddress,
    base_dir: &Path,
    env: Env<'_>,
) -> Result<PostgresTls, ParseError> {
    // A host that starts with `/` is the directory of a Unix socket.
    let has_tcp_host = address.hosts.iter().any(|(host, _)| !host.starts_with('/'));
    if !has_tcp_host || address.ssl_mode == Some(SslMode::Disable) {
        return Ok(PostgresTls::RuledOutByUrl);
    }

    let root_cert = find_root_cert(store, address, base_dir, env)?;
    let mode = choose_mode(store, address, root_cert.as_ref(), env)?;
    if mode == SslMode::Disable {
        return Ok(PostgresTls::DisabledByVariable);
    }

    let mut settings = match &root_cert {
        Some(RootCert::File { setting, path }) => load_ca(setting, path)?,
        Some(RootCert::System) | None => ClientSettings::default(),
    };
    settings.verification = choose_verification(store, mode, root_cert.as_ref())?;
    Ok(PostgresTls::Enabled { mode, settings })
}

/// Returns the CAs that the URL selects, or else those of `PGSSLROOTCERT`. Returns `None` if
/// neither is set, or if `store.tls.ca` is set, which is loaded later with the rest of
/// `[store.tls]`.
fn find_root_cert(
    store: &file::Store,
    address: &PostgresAddress,
    base_dir: &Path,
    env: Env<'_>,
) -> Result<Option<RootCert>, ParseError> {
    if store.tls.ca.value.is_some() {
        if address.root_cert.is_some() {
            let message = "both `sslrootcert` and `store.tls.ca` are set";
            return Err(ParseError::new(message).hint("remove one"));
        }
        return Ok(None);
    }

    if let Some(value) = &address.root_cert {
        return Ok(Some(RootCert::new("sslrootcert", value, base_dir)));
    }
    if let Some(value) = read_variable("PGSSLROOTCERT", env) {
        let working_dir = Path::new("");
        return Ok(Some(RootCert::new("PGSSLROOTCERT", &value, working_dir)));
    }
    Ok(None)
}

/// Returns the first of these that applies:
///
/// 1. The URL's `sslmode`, raised to at least `require` if `[store.tls]` is set.
/// 2. `verify-full`, if `[store.tls]` is set.
/// 3. `PGSSLMODE`.
/// 4. `verify-full` with the root certificate `system`, and otherwise `prefer`.
fn choose_mode(
    store: &file::Store,
    address: &PostgresAddress,
    root_cert: Option<&RootCert>,
    env: Env<'_>,
) -> Result<SslMode, ParseError> {
    if let Some(url_mode) = address.ssl_mode {
        if store.tls.is_set() {
            // This raises `allow` and `prefer`, and keeps the stricter modes. `resolve` has
            // already handled `disable`.
            return Ok(url_mode.max(SslMode::Require));
        }
        return Ok(url_mode);
    }

    // An invalid value is an error even if `[store.tls]` overrides it.
    let variable_mode = mode_from_variable(env)?;

    // The variable may be meant for another program, so it cannot weaken `[store.tls]`.
    if store.tls.is_set() {
        return Ok(SslMode::VerifyFull);
    }

    let default_mode = match root_cert {
        Some(RootCert::System) => SslMode::VerifyFull,
        Some(RootCert::File { .. }) | None => SslMode::Prefer,
    };
    Ok(variable_mode.unwrap_or(default_mode))
}

fn mode_from_variable(env: Env<'_>) -> Result<Option<SslMode>, ParseError> {
    let Some(value) = read_variable("PGSSLMODE", env) else {
        return Ok(None);
    };

    match value.parse() {
        Ok(mode) => Ok(Some(mode)),
        Err(_) => Err(ParseError::new("invalid `PGSSLMODE`").hint(SSL_MODE_HINT)),
    }
}

fn read_variable(name: &str, env: Env<'_>) -> Option<String> {
    env(name).filter(|value| !value.is_empty())
}

fn load_ca(setting: &str, path: &Path) -> Result<ClientSettings, ParseError> {
    let unusable = |reason: String| {
        let message = format!("`{setting}` ({}) cannot be used: {reason}", path.display());
        ParseError::new(message).hint("name a PEM file")
    };

    // libpq skips the verification if the file is missing, which would hide a typing error.
    let pem = text_file::read_keys(path).map_err(|error| unusable(file_error::describe(&error)))?;
    let settings = ClientSettings {
        ca: Some(pem),
        ..ClientSettings::default()
    };

    // Building a client shows whether the file holds certificates.
    tls::Client::new(settings.clone()).map_err(|error| unusable(error.reason))?;
    Ok(settings)
}

/// Returns how the server's certificate is verified. A private CA is always checked as its issuer,
/// in any mode. The name is checked with `verify-full`, or if `store.tls.server_name` is set.
///
/// # Errors
/// Fails if the settings ask for the issuer alone to be checked against the public CAs.
fn choose_verification(
    store: &file::Store,
    mode: SslMode,
    root_cert: Option<&RootCert>,
) -> Result<Verification, ParseError> {
    let uses_system_cas = matches!(root_cert, Some(RootCert::System));
    let has_private_ca =
        store.tls.ca.value.is_some() || matches!(root_cert, Some(RootCert::File { .. }));
    let checks_name = mode == SslMode::VerifyFull || store.tls.server_name.value.is_some();

    // `Standard` checks the name and uses the public CAs. `None` accepts any certificate.
    match (has_private_ca, checks_name) {
        (true, true) => Ok(Verification::IssuerAndName),
        (true, false) => Ok(Verification::Issuer),
        (false, true) => Ok(Verification::Standard),
        // Anyone can get a certificate from a public CA, so its signature alone proves nothing.
        (false, false) if mode == SslMode::VerifyCa || uses_system_cas => {
            let message =
                "`verify-ca` and other modes that do not check the name need a private CA";
            let hint = "set `sslrootcert` or `store.tls.ca` to the CA's file, or use \
                        `sslmode=verify-full`";
            Err(ParseError::new(message).hint(hint))
        }
        (false, false) => Ok(Verification::None),
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::{
        config::{self, Diagnostics},
        store::{Location, Settings},
    };

    const TLS_CA: &str = "tls.ca = 'ca.crt'";

    /// The places that configure TLS. An empty string is not set.
    #[derive(Debug, Default)]
    struct Inputs<'t> {
        /// The query of `store.url`.
        query: &'t str,
        /// A further line in `[store]`.
        line: &'t str,
        pgsslmode: &'t str,
        pgsslrootcert: &'t str,
    }

    impl<'t> Inputs<'t> {
        fn query(query: &'t str) -> Self {
            Self {
                query,
                ..Self::default()
            }
        }

        fn line(self, line: &'t str) -> Self {
            Self { line, ..self }
        }

        fn pgsslmode(self, pgsslmode: &'t str) -> Self {
            Self { pgsslmode, ..self }
        }

        fn pgsslrootcert(self, pgsslrootcert: &'t str) -> Self {
            Self {
                pgsslrootcert,
                ..self
            }
        }

        fn load(&self, dir: &TempDir) -> Result<Settings, Diagnostics> {
            let text = format!(
                "upstream.url = 'http://h'\n[store]\nurl = 'postgres://db/x?{}'\n{}",
                self.query, self.line
            );
            let env = |name: &str| match name {
                "PGSSLMODE" => Some(self.pgsslmode.to_owned()),
                "PGSSLROOTCERT" => Some(self.pgsslrootcert.to_owned()),
                _ => None,
            };

            let loaded = config::parse(&text, "", dir.path(), &env)?;
            Ok(loaded.settings.store)
        }
    }

    /// What a connection is expected to use.
    #[derive(Debug, PartialEq)]
    enum Transport {
        Plain,
        Tls(Verification),
    }

    /// Returns a directory that holds a certificate in `ca.crt`.
    fn dir_with_ca() -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        let ca = rcgen::generate_simple_self_signed([]).unwrap();
        std::fs::write(dir.path().join("ca.crt"), ca.cert.pem()).unwrap();
        dir
    }

    #[test]
    fn postgres_tls_comes_from_the_url_then_the_variables() {
        use SslMode::{Disable, Prefer, Require, VerifyFull};
        use Transport::{Plain, Tls};
        use Verification::{Issuer, IssuerAndName};

        let dir = dir_with_ca();
        let ca_path = dir.path().join("ca.crt").display().to_string();
        let plain_url = Inputs::default;
        let require = || Inputs::query("sslmode=require");

        // The values `missing` and `nonsense` would be errors if they were used.
        for (inputs, expected_mode, expected_transport) in [
            (plain_url(), Prefer, Tls(Verification::None)),
            (
                plain_url().pgsslmode("disable").pgsslrootcert("missing"),
                Disable,
                Plain,
            ),
            (
                Inputs::query("sslmode=disable").pgsslmode("verify-full"),
                Disable,
                Plain,
            ),
            (
                require().pgsslmode("nonsense"),
                Require,
                Tls(Verification::None),
            ),
            (require().pgsslrootcert(&ca_path), Require, Tls(Issuer)),
            (
                Inputs::query("sslrootcert=ca.crt")
                    .pgsslmode("verify-full")
                    .pgsslrootcert("missing"),
                VerifyFull,
                Tls(IssuerAndName),
            ),
            (
                plain_url()
                    .line(TLS_CA)
                    .pgsslmode("disable")
                    .pgsslrootcert("missing"),
                VerifyFull,
                Tls(IssuerAndName),
            ),
            (
                plain_url().line(TLS_CA).pgsslmode("require"),
                VerifyFull,
                Tls(IssuerAndName),
            ),
            (
                Inputs::query("sslmode=prefer").line(TLS_CA),
                Require,
                Tls(Issuer),
            ),
            (
                require()
                    .line("tls.server_name = 'db'")
                    .pgsslrootcert(&ca_path),
                Require,
                Tls(IssuerAndName),
            ),
        ] {
            let store = inputs.load(&dir).unwrap();

            let Location::Postgres(address) = store.location else {
                panic!("{inputs:?}")
            };
            let transport = match store.tls {
                Some(client) => Tls(client.settings.verification),
                None => Plain,
            };
            assert_eq!(address.ssl_mode, Some(expected_mode), "{inputs:?}");
            assert_eq!(transport, expected_transport, "{inputs:?}");
        }
    }

    #[test]
    fn unusable_postgres_tls_settings_are_rejected() {
        let dir = dir_with_ca();

        for (inputs, expected) in [
            (Inputs::default().pgsslmode("verify_full"), "PGSSLMODE"),
            (Inputs::default().pgsslrootcert("missing"), "PGSSLROOTCERT"),
            (Inputs::query("sslrootcert=/dev/null"), "sslrootcert"),
            (Inputs::query("sslrootcert=ca.crt").line(TLS_CA), "both"),
            (Inputs::query("sslmode=verify-ca"), "need a private CA"),
            (
                Inputs::query("sslmode=require&sslrootcert=system"),
                "need a private CA",
            ),
            // This error comes from `store_section`, which rejects `[store.tls]` if the URL rules
            // out TLS.
            (
                Inputs::query("sslmode=disable").line(TLS_CA),
                "does not apply",
            ),
        ] {
            let errors = inputs.load(&dir).unwrap_err();

            let is_reported = errors
                .0
                .iter()
                .any(|error| error.message.contains(expected));
            assert!(is_reported, "{inputs:?}: {errors}");
        }
    }
}
