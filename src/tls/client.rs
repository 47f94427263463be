//! The TLS client for connections to the upstream, the store and other servers.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use rustls::{
    ClientConfig, ClientConnection, ConfigBuilder, IoState, ProtocolVersion, RootCertStore,
    SignatureScheme,
    client::{ResolvesClientCert, WantsClientCert},
    pki_types::{InvalidDnsNameError, ServerName},
    sign::CertifiedKey,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    time::{Instant, timeout},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    Credentials, Setting, SettingsError, Validity, Verification, credentials_error, provider,
    roots, verifier::Verifier,
};

/// Minimum time to wait for a TLS 1.3 server to accept or reject the client certificate.
const MIN_CERT_ACCEPTANCE_WAIT: Duration = Duration::from_millis(100);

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

impl ClientSettings {
    fn configure_verification(
        &self,
    ) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, SettingsError> {
        // Choosing the versions fails only if the provider does not support them, and this provider
        // does. No setting is at fault, so the `Setting` in that error is arbitrary.
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| SettingsError::new(Setting::Ca, error))?;

        let ca = self.ca.as_deref();
        match self.verification {
            Verification::Standard => {
                let roots = match ca {
                    Some(ca) => roots(ca)?,
                    None => system_roots()?,
                };
                Ok(builder.with_root_certificates(roots))
            }
            Verification::Issuer | Verification::IssuerAndName | Verification::None => {
                let verifier = Arc::new(Verifier::new(self.verification, ca)?);
                Ok(builder
                    .dangerous()
                    .with_custom_certificate_verifier(verifier))
            }
        }
    }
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
        let builder = settings.configure_verification()?;

        let mut validity = None;
        let mut config = match (&settings.cert, &settings.key) {
            (None, None) => builder.with_no_client_auth(),
            (Some(cert), Some(key)) => {
                let credentials = Credentials::parse(cert, key)?;
                validity = credentials.validity();
                builder
                    .with_client_auth_cert(credentials.chain, credentials.key)
                    .map_err(credentials_error)?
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
    /// certificate. If a request were sent at once, a rejection would look like no answer,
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
            // A rejection arrives after one round trip, which is about the duration of the
            // handshake.
            let wait = MIN_CERT_ACCEPTANCE_WAIT.max(started.elapsed().saturating_mul(2));
            let answer = timeout(wait, wait_for_acceptance(&mut stream)).await;

            // A timeout is not an error, because a server that accepts may send nothing.
            if let Ok(Err(rejection)) = answer {
                return Err(rejection);
            }
        }
        Ok(stream)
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

/// Wraps a certificate resolver to record that a server requested a client certificate.
#[derive(Debug)]
struct RecordingResolver {
    resolver: Arc<dyn ResolvesClientCert>,
    cert_requested: Arc<AtomicBool>,
}

impl ResolvesClientCert for RecordingResolver {
    fn resolve(&self, hints: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.cert_requested.store(true, Relaxed);
        self.resolver.resolve(hints, schemes)
    }

    fn has_certs(&self) -> bool {
        self.resolver.has_certs()
    }
}

/// Whether the server has requested a client certificate in any handshake so far. rustls tells
/// this only to the resolver, which all connections with the same configuration share.
#[derive(Clone, Debug)]
struct CertRequests(Arc<AtomicBool>);

impl CertRequests {
    /// Makes every handshake that uses `config` record such a request.
    fn watch(config: &mut ClientConfig) -> Self {
        let cert_requested = Arc::new(AtomicBool::new(false));
        config.client_auth_cert_resolver = Arc::new(RecordingResolver {
            resolver: Arc::clone(&config.client_auth_cert_resolver),
            cert_requested: Arc::clone(&cert_requested),
        });
        Self(cert_requested)
    }

    /// Returns whether the server may still reject the certificate, although the handshake of
    /// `session` has finished.
    fn may_still_reject(&self, session: &ClientConnection) -> bool {
        let is_tls13 = session.protocol_version() == Some(ProtocolVersion::TLSv1_3);
        is_tls13 && self.0.load(Relaxed)
    }
}

/// Waits for a session ticket or application data, either of which implies that the server accepted
/// the client certificate. Passes TLS records to the session directly, so that application data
/// stays unread for the caller.
async fn wait_for_acceptance<S: AsyncRead + Unpin>(stream: &mut TlsStream<S>) -> io::Result<()> {
    let (io, session) = stream.get_mut();
    let mut buffer = [0; 4096];
    loop {
        let state = process_records(session)?;
        if state.plaintext_bytes_to_read() > 0 || session.tls13_tickets_received() > 0 {
            return Ok(());
        }

        let length = io.read(&mut buffer).await?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let mut input = &buffer[..length];
        while !input.is_empty() {
            session.read_tls(&mut input)?;
            process_records(session)?;
        }
    }
}

/// Processes the TLS records that `session` has received. Fails if one is a fatal alert or invalid.
fn process_records(session: &mut ClientConnection) -> io::Result<IoState> {
    session
        .process_new_packets()
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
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
