//! The TLS client for connections to the upstream, the store and other servers.

mod cert_acceptance;

use std::{io, sync::Arc};

use rustls::{
    ClientConfig, ConfigBuilder, RootCertStore,
    client::WantsClientCert,
    pki_types::{InvalidDnsNameError, ServerName},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, timeout},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use self::cert_acceptance::{CertRequests, acceptance_timeout, wait_for_acceptance};
use super::{
    Credentials, Setting, SettingsError, Validity, Verification, provider, roots,
    verifier::Verifier,
};

/// Unvalidated settings for a TLS [`Client`]. Certificates and keys are PEM. The type has no
/// `Debug`, which would print the private key.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ClientSettings {
    /// Trusted CA certificates, or `None` for the system trust store.
    pub ca: Option<Vec<u8>>,
    /// The client certificate, followed by its chain.
    pub cert: Option<Vec<u8>>,
    /// The client's private key.
    pub key: Option<Vec<u8>>,
    /// The name expected in the server's certificate. Defaults to the host being connected to.
    pub server_name: Option<String>,
    /// How the server's certificate is verified.
    pub verification: Verification,
}

/// A validated TLS client configuration. Two clients are equal if their settings are. `Debug` omits
/// the settings, which include the private key.
#[derive(Clone, derive_more::Debug)]
#[debug("Client {{ name: {name:?}, .. }}")]
pub struct Client {
    pub(crate) settings: ClientSettings,
    /// The validity period of the client certificate, if there is one.
    validity: Option<Validity>,
    /// The parsed [`ClientSettings::server_name`].
    name: Option<ServerName<'static>>,
    config: Arc<ClientConfig>,
    /// Remembers whether the server asks for a client certificate.
    cert_requests: CertRequests,
}

impl PartialEq for Client {
    fn eq(&self, other: &Self) -> bool {
        self.settings == other.settings
    }
}

impl Eq for Client {}

impl Client {
    /// Creates a client.
    ///
    /// # Errors
    /// Fails if a setting cannot be parsed, or the certificate and key do not form a pair.
    pub fn new(settings: ClientSettings) -> Result<Self, SettingsError> {
        let builder = configure_verification(&settings)?;

        let mut validity = None;
        let mut config = match (&settings.cert, &settings.key) {
            (None, None) => builder.with_no_client_auth(),
            (Some(cert), Some(key)) => {
                let credentials = Credentials::parse(cert, key)?;
                validity = credentials.validity();
                builder
                    .with_client_auth_cert(credentials.chain, credentials.key)
                    .map_err(|error| SettingsError::new(Setting::Key, error))?
            }
            (Some(_), None) => {
                let reason = "`key` is required when `cert` is set";
                return Err(SettingsError::new(Setting::Key, reason));
            }
            (None, Some(_)) => {
                let reason = "`cert` is required when `key` is set";
                return Err(SettingsError::new(Setting::Cert, reason));
            }
        };

        let name = settings
            .server_name
            .as_deref()
            .map(server_name)
            .transpose()
            .map_err(|error| SettingsError::new(Setting::ServerName, error))?;

        let cert_requests = CertRequests::watch(&mut config);

        Ok(Self {
            settings,
            validity,
            name,
            config: Arc::new(config),
            cert_requests,
        })
    }

    /// Returns the validity period of the client certificate, or `None` if it is absent or cannot
    /// be parsed.
    pub fn validity(&self) -> Option<Validity> {
        self.validity
    }

    /// Returns the rustls configuration, which does not include [`ClientSettings::server_name`].
    pub(crate) fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.config)
    }

    /// Performs a TLS handshake with `host` over `stream`, offering the protocols in `alpn`.
    ///
    /// In TLS 1.3, the client finishes its handshake before the server has checked the client's
    /// certificate. If a request were sent at once, a rejection would look like a lost response,
    /// and the outcome would be unknown. If the server asks for certificates, this function
    /// therefore waits briefly for its answer. A server need not confirm that it accepts a
    /// certificate, so silence counts as acceptance.
    ///
    /// # Errors
    /// Returns the handshake error. [`super::explain_error`] turns it into advice.
    pub async fn connect<S>(
        &self,
        host: &str,
        stream: S,
        alpn: &[&[u8]],
    ) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = match &self.name {
            Some(name) => name.clone(),
            None => server_name(host).map_err(io::Error::other)?,
        };
        let connector = TlsConnector::from(Arc::clone(&self.config));
        let protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();

        let started = Instant::now();
        let mut stream = connector.with_alpn(protocols).connect(name, stream).await?;

        let (_, session) = stream.get_ref();
        if self.cert_requests.may_still_reject(session) {
            let wait = acceptance_timeout(started.elapsed());
            let answer = timeout(wait, wait_for_acceptance(&mut stream)).await;

            // A timeout is not an error, because a server that accepts may send nothing.
            if let Ok(Err(rejection)) = answer {
                return Err(rejection);
            }
        }
        Ok(stream)
    }
}

/// Starts a client configuration that verifies servers as `settings` require.
fn configure_verification(
    settings: &ClientSettings,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, SettingsError> {
    // Choosing the versions fails only if the provider does not support them, and this provider
    // does. No setting is at fault, so the `Setting` in that error is arbitrary.
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| SettingsError::new(Setting::Ca, error))?;

    let ca = settings.ca.as_deref();
    match settings.verification {
        Verification::Standard => {
            let roots = match ca {
                Some(ca) => roots(ca)?,
                None => system_roots()?,
            };
            Ok(builder.with_root_certificates(roots))
        }
        Verification::Issuer | Verification::IssuerAndName | Verification::None => {
            let verifier = Arc::new(Verifier::new(settings.verification, ca)?);
            Ok(builder
                .dangerous()
                .with_custom_certificate_verifier(verifier))
        }
    }
}

/// Returns the system's CA certificates. Skips unparsable ones, which could not verify any server.
fn system_roots() -> Result<RootCertStore, SettingsError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);

    if roots.is_empty() {
        let reason = "no system CA certificates found; install them or configure a CA certificate";
        return Err(SettingsError::new(Setting::Ca, reason));
    }
    Ok(roots)
}

fn server_name(text: &str) -> Result<ServerName<'static>, InvalidDnsNameError> {
    ServerName::try_from(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a certificate and its private key, as PEM.
    fn self_signed() -> (Vec<u8>, Vec<u8>) {
        let generated = rcgen::generate_simple_self_signed(["redis.test".to_owned()]).unwrap();
        let cert = generated.cert.pem();
        let key = generated.signing_key.serialize_pem();
        (cert.into_bytes(), key.into_bytes())
    }

    fn settings(ca: &[u8], cert: Option<&[u8]>, key: Option<&[u8]>) -> ClientSettings {
        ClientSettings {
            ca: Some(ca.to_vec()),
            cert: cert.map(<[u8]>::to_vec),
            key: key.map(<[u8]>::to_vec),
            server_name: None,
            verification: Verification::Standard,
        }
    }

    fn invalid_setting(settings: ClientSettings) -> Setting {
        Client::new(settings).unwrap_err().setting
    }

    #[test]
    fn error_identifies_invalid_setting() {
        let (cert, key) = self_signed();
        let (_, other_key) = self_signed();
        let ca = cert.clone();

        Client::new(settings(&ca, Some(&cert), Some(&key))).unwrap();
        Client::new(settings(&ca, None, None)).unwrap();

        let invalid_name = ClientSettings {
            server_name: Some("not a name".to_owned()),
            ..settings(&ca, None, None)
        };
        // Each row has the settings (CA, certificate and key), and the one that is invalid.
        let cases = [
            (settings(b"hello", None, None), Setting::Ca),
            (settings(&key, None, None), Setting::Ca),
            (settings(&ca, Some(&cert), None), Setting::Key),
            (settings(&ca, None, Some(&key)), Setting::Cert),
            (settings(&ca, Some(&key), Some(&key)), Setting::Cert),
            (settings(&ca, Some(&cert), Some(&cert)), Setting::Key),
            (settings(&ca, Some(&cert), Some(&other_key)), Setting::Key),
            (invalid_name, Setting::ServerName),
        ];
        for (row, (settings, expected)) in cases.into_iter().enumerate() {
            assert_eq!(invalid_setting(settings), expected, "row {row}");
        }
    }

    #[test]
    fn debug_output_redacts_private_key() {
        let (cert, key) = self_signed();
        let client = Client::new(settings(&cert, Some(&cert), Some(&key))).unwrap();

        assert!(!format!("{client:?}").contains("PRIVATE"), "{client:?}");
    }
}
