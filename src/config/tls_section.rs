//! The `server.tls`, `upstream.tls` and `store.tls` sections.
//!
//! Certificates and keys are loaded during validation so that errors point at the configuration key. Handshakes are
//! implemented in [`crate::tls`].

use std::path::{Path, PathBuf};

use super::{
    de::{FromText, Located, ParseError, Reader, Span, table},
    types::strings::AnyString,
};
use crate::tls::{
    Client, ClientSettings, Setting, SettingsError,
    server::{self, ClientAuth, Server, ServerSettings},
};

table! {
    /// The `store.tls` table: TLS for connections to Redis.
    ClientTls {
        /// PEM file with the CAs that verify the server, relative to this file. Empty uses the system CAs.
        ca: Located<PemSource> = "\"\"";
        /// PEM file with the client certificate chain, for mutual TLS.
        cert: Located<PemSource> = "\"\"";
        /// Private key for `cert`: a PEM file path, or `${file:/run/secrets/key}`.
        key: Located<PemSource> = "\"\"";
        /// Name expected in the server's certificate. Empty uses the host being connected to.
        server_name: Located<AnyString> = "\"\"";
    }
}

table! {
    /// The `upstream.tls` table: TLS for connections to the upstream.
    UpstreamTls {
        /// PEM file with the CAs that verify the upstream, relative to this file. Empty uses the system CAs.
        ca: Located<PemSource> = "\"\"";
        /// PEM file with the client certificate chain, for mutual TLS.
        cert: Located<PemSource> = "\"\"";
        /// Private key for `cert`: a PEM file path, or `${file:/run/secrets/key}`.
        key: Located<PemSource> = "\"\"";
        /// Name expected in the upstream's certificate. Empty uses the host in `url`.
        server_name: Located<AnyString> = "\"\"";
        /// Verify the upstream's certificate. Disabling this is insecure.
        verify: Located<bool> = "true";
    }
}

table! {
    /// The `server.tls` table: TLS for connections from clients.
    ServerTls {
        /// PEM file with the server certificate chain, relative to this file. Empty disables TLS.
        cert: Located<PemSource> = "\"\"";
        /// Private key for `cert`: a PEM file path, or `${file:/run/secrets/key}`.
        key: Located<PemSource> = "\"\"";
        /// PEM file with the CAs that verify client certificates.
        client_ca: Located<PemSource> = "\"\"";
        /// Client certificate authentication: `none`, `optional` or `required`.
        client_auth: Located<ClientAuth> = "\"none\"";
    }
}

/// PEM data, configured as a file path or as text.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum PemSource {
    None,
    File(PathBuf),
    /// PEM text, usually expanded from `${file:…}` or `${VAR}`.
    Inline(String),
}

impl FromText for PemSource {
    const EXPECTED: &'static str = "the path of a PEM file";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        if text.is_empty() {
            Ok(Self::None)
        } else if text.contains("-----BEGIN ") {
            Ok(Self::Inline(text.to_owned()))
        } else if text.contains(['\n', '\0']) {
            Err(ParseError::new("expected a file path or PEM data")
                .hint("PEM data starts with a line like `-----BEGIN CERTIFICATE-----`"))
        } else {
            Ok(Self::File(text.into()))
        }
    }
}

/// The options common to `upstream.tls` and `store.tls`.
struct ClientOptions<'t> {
    ca: &'t Located<PemSource>,
    cert: &'t Located<PemSource>,
    key: &'t Located<PemSource>,
    server_name: &'t Located<AnyString>,
    skip_verify: bool,
}

impl ClientTls {
    fn options(&self) -> ClientOptions<'_> {
        let Self { ca, cert, key, server_name } = self;
        ClientOptions { ca, cert, key, server_name, skip_verify: false }
    }

    /// Returns the span of the first non-default key, or `None` if the section is unused.
    pub(super) fn first_set_span(&self) -> Option<Option<Span>> {
        self.options().first_set_span()
    }

    /// Builds the TLS client, or reports an error under the name `section` and returns `None`.
    pub(super) fn build_client(&self, section: &str, base_dir: &Path, reader: &mut Reader<'_>) -> Option<Client> {
        self.options().build_client(section, base_dir, reader)
    }
}

impl UpstreamTls {
    fn options(&self) -> ClientOptions<'_> {
        let Self { ca, cert, key, server_name, verify } = self;
        ClientOptions { ca, cert, key, server_name, skip_verify: !verify.value }
    }

    /// Returns the span of the first non-default key, or `None` if the section is unused.
    pub(super) fn first_set_span(&self) -> Option<Option<Span>> {
        self.options().first_set_span().or_else(|| (!self.verify.value).then(|| self.verify.span.clone()))
    }

    /// Builds the TLS client, or reports an error under the name `section` and returns `None`.
    pub(super) fn build_client(&self, section: &str, base_dir: &Path, reader: &mut Reader<'_>) -> Option<Client> {
        if let (false, Some(ca)) = (self.verify.value, self.options().ca.span.clone())
            && self.ca.value != PemSource::None
        {
            let message = format!("`{section}.ca` has no effect with `verify = false`");
            reader.error(ca, message, Some("remove either `ca` or `verify = false`".to_owned()));
        }
        self.options().build_client(section, base_dir, reader)
    }
}

impl ClientOptions<'_> {
    fn first_set_span(&self) -> Option<Option<Span>> {
        let pem = [self.ca, self.cert, self.key].into_iter().find(|pem| pem.value != PemSource::None);
        let name = (!self.server_name.value.0.is_empty()).then(|| self.server_name.span.clone());
        pem.map(|pem| pem.span.clone()).or(name)
    }

    fn build_client(&self, section: &str, base_dir: &Path, reader: &mut Reader<'_>) -> Option<Client> {
        let ca = load_pem(self.ca, section, "ca", base_dir, reader);
        let cert = load_pem(self.cert, section, "cert", base_dir, reader);
        let key = load_pem(self.key, section, "key", base_dir, reader);
        let server_name = Some(self.server_name.value.0.clone()).filter(|name| !name.is_empty());
        let settings = ClientSettings {
            ca: ca.ok()?,
            cert: cert.ok()?,
            key: key.ok()?,
            server_name,
            unverified: self.skip_verify,
        };
        match Client::new(settings) {
            Ok(client) => Some(client),
            Err(SettingsError { setting, reason }) => {
                // A missing `cert` or `key` has no span, so report the error at another setting in the same table.
                let fallback_span = self.first_set_span().flatten();
                let (name, pem) = match setting {
                    Setting::Ca => ("ca", self.ca),
                    Setting::Cert => ("cert", self.cert),
                    Setting::Key => ("key", self.key),
                    Setting::ServerName => {
                        let message = format!("`{section}.server_name` cannot be used: {reason}");
                        reader.error(self.server_name.span.clone().or(fallback_span), message, None);
                        return None;
                    }
                };
                report_unusable(section, name, pem, base_dir, &reason, fallback_span, reader);
                None
            }
        }
    }
}

impl ServerTls {
    /// Builds the TLS server. Returns `None` if TLS is not configured, or after reporting an error.
    pub(super) fn build_server(&self, base_dir: &Path, reader: &mut Reader<'_>) -> Option<Server> {
        let pem = |name: &str, pem: &Located<PemSource>, reader: &mut Reader<'_>| {
            let bytes = load_pem(pem, "server.tls", name, base_dir, reader)?;
            let file = if let PemSource::File(path) = &pem.value { Some(base_dir.join(path)) } else { None };
            Ok::<_, ()>(bytes.map(|bytes| server::Pem { bytes, file }))
        };
        let cert = pem("cert", &self.cert, reader);
        let key = pem("key", &self.key, reader);
        let client_ca = pem("client_ca", &self.client_ca, reader);
        let (cert, key, client_ca) = (cert.ok()?, key.ok()?, client_ca.ok()?);
        if reader.is_invalid(&self.client_auth) {
            return None;
        }
        let requests_client_cert = self.client_auth.value != ClientAuth::None;
        if client_ca.is_some() && !requests_client_cert {
            let hint = "set `client_auth` to `\"required\"` or `\"optional\"`, or remove `client_ca`";
            let message = "`server.tls.client_ca` has no effect with `client_auth = \"none\"`";
            reader.error(self.client_ca.span.clone(), message, Some(hint.to_owned()));
            return None;
        }
        if client_ca.is_none() && requests_client_cert {
            let hint = "set `client_ca = \"clients-ca.crt\"` to the CA that issues your client certificates";
            let message = "`server.tls.client_auth` requires `server.tls.client_ca`";
            reader.error(self.client_auth.span.clone(), message, Some(hint.to_owned()));
            return None;
        }
        let (cert, key) = match (cert, key) {
            (Some(cert), Some(key)) => (cert, key),
            (None, None) if !requests_client_cert => return None,
            (Some(_), None) => {
                let message = "`server.tls.cert` requires `server.tls.key`";
                reader.error(self.cert.span.clone(), message, None);
                return None;
            }
            (None, _) => {
                let span = self.key.span.clone().or_else(|| self.client_auth.span.clone());
                let hint = "set the server's certificate and private key: `cert = \"tls.crt\"`, `key = \"tls.key\"`";
                reader.error(span, "`server.tls` requires `server.tls.cert`", Some(hint.to_owned()));
                return None;
            }
        };
        match Server::new(ServerSettings { cert, key, client_ca, client_auth: self.client_auth.value }) {
            Ok(server) => Some(server),
            Err(SettingsError { setting, reason }) => {
                let (name, pem) = match setting {
                    Setting::Ca => ("client_ca", &self.client_ca),
                    Setting::Key => ("key", &self.key),
                    Setting::Cert | Setting::ServerName => ("cert", &self.cert),
                };
                report_unusable("server.tls", name, pem, base_dir, &reason, None, reader);
                None
            }
        }
    }
}

/// Reports invalid PEM data for `section.name`, including the file path if there is one.
fn report_unusable(
    section: &str,
    name: &str,
    pem: &Located<PemSource>,
    base_dir: &Path,
    reason: &str,
    fallback_span: Option<Span>,
    reader: &mut Reader<'_>,
) {
    let file = match &pem.value {
        PemSource::File(path) => format!(" ({})", base_dir.join(path).display()),
        PemSource::Inline(_) | PemSource::None => String::new(),
    };
    let span = pem.span.clone().or(fallback_span);
    reader.error(span, format!("`{section}.{name}`{file} cannot be used: {reason}"), None);
}

/// Returns the PEM bytes, or `None` if the setting is empty. `Err` means that an error has been reported.
fn load_pem(
    pem: &Located<PemSource>,
    section: &str,
    name: &str,
    base_dir: &Path,
    reader: &mut Reader<'_>,
) -> Result<Option<Vec<u8>>, ()> {
    match &pem.value {
        PemSource::None if reader.is_invalid(pem) => Err(()),
        PemSource::None => Ok(None),
        PemSource::File(path) => {
            let path = base_dir.join(path);
            std::fs::read(&path).map(Some).map_err(|error| {
                let message = format!("`{section}.{name}`: cannot read the file {}: {error}", path.display());
                reader.error(pem.span.clone(), message, None);
            })
        }
        PemSource::Inline(text) => {
            let is_literal = pem.span.as_ref().is_some_and(|span| reader.interpolation(span).is_none());
            if is_literal && name == "key" {
                let hint = "use the path of the key file, or `${file:PATH}`";
                // Diagnostics quote the source, so keep the key material out of the span.
                let opening_quote = pem.span.as_ref().map(|span| span.start..span.start + 1);
                reader.error(
                    opening_quote,
                    "a private key must not be written in the configuration file",
                    Some(hint.to_owned()),
                );
                return Err(());
            }
            Ok(Some(text.clone().into_bytes()))
        }
    }
}

#[cfg(test)]
mod tests;
