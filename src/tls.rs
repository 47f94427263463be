//! The TLS client, PEM parsing and handshake diagnostics. The listener side is in [`server`].
//!
//! All connections use rustls with the aws-lc-rs provider, and TLS 1.2 or 1.3. Early data (0-RTT)
//! is disabled because it can be replayed, which could execute a request twice.

mod certificate;
pub(crate) mod server;
mod verifier;

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use memchr::memmem;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, ClientConnection, ConfigBuilder, Error,
    IoState, ProtocolVersion, RootCertStore, SignatureScheme,
    client::{ResolvesClientCert, WantsClientCert},
    crypto::CryptoProvider,
    pki_types::{CertificateDer, InvalidDnsNameError, PrivateKeyDer, ServerName, pem::PemObject},
    sign::CertifiedKey,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    time::Instant,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use self::verifier::Verifier;
pub(crate) use self::{
    certificate::{ExpiryStatus, Identity, Validity},
    verifier::Verification,
};

/// The ALPN protocol ID of HTTP/2.
pub(crate) const ALPN_H2: &[u8] = b"h2";
/// The ALPN protocol ID of HTTP/1.1.
pub(crate) const ALPN_H1: &[u8] = b"http/1.1";

/// Unvalidated settings for a TLS [`Client`]. Certificates and keys are PEM, so it must not derive
/// `Debug`.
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

/// An invalid value in [`ClientSettings`] or [`server::ServerSettings`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingsError {
    /// The setting that is invalid.
    pub setting: Setting,
    /// A description of the error for the operator.
    pub reason: String,
}

impl SettingsError {
    fn new(setting: Setting, reason: impl ToString) -> Self {
        Self {
            setting,
            reason: reason.to_string(),
        }
    }
}

/// Identifies the setting that a [`SettingsError`] refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// The trusted CA certificates.
    Ca,
    /// The local certificate chain.
    Cert,
    /// The local private key.
    Key,
    /// The expected server name.
    ServerName,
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
    /// Whether the server has requested a client certificate in any handshake so far.
    cert_requested: Arc<AtomicBool>,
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

        let cert_requested = Arc::new(AtomicBool::new(false));
        config.client_auth_cert_resolver = Arc::new(RecordingResolver {
            resolver: Arc::clone(&config.client_auth_cert_resolver),
            cert_requested: Arc::clone(&cert_requested),
        });

        Ok(Self {
            settings,
            validity,
            name,
            config: Arc::new(config),
            cert_requested,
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
    /// Returns the handshake error. [`explain_error`] turns it into advice.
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
        let is_tls13 = session.protocol_version() == Some(ProtocolVersion::TLSv1_3);
        if is_tls13 && self.cert_requested.load(Relaxed) {
            // A certificate rejection arrives after one round trip, about the duration of the
            // handshake. Allow twice that.
            let wait = MIN_CERT_ACCEPTANCE_WAIT.max(started.elapsed().saturating_mul(2));
            let answer = tokio::time::timeout(wait, wait_for_cert_acceptance(&mut stream)).await;

            // A timeout is not an error, because only a rejection is certain to be sent.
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

/// Minimum time to wait for a TLS 1.3 server to accept or reject the client certificate. If the
/// server sends nothing, the certificate is assumed to be accepted.
const MIN_CERT_ACCEPTANCE_WAIT: Duration = Duration::from_millis(100);

/// Waits for a session ticket or application data, either of which implies that the server accepted
/// the client certificate. Passes TLS records to the session directly, so that application data
/// stays unread for the caller.
async fn wait_for_cert_acceptance<S: AsyncRead + Unpin>(
    stream: &mut TlsStream<S>,
) -> io::Result<()> {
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

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

fn server_name(text: &str) -> Result<ServerName<'static>, InvalidDnsNameError> {
    ServerName::try_from(text.to_owned())
}

/// A certificate chain and its private key, which have not been checked against each other.
struct Credentials {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Credentials {
    /// Parses the PEM text of the `cert` and `key` settings.
    fn parse(cert: &[u8], key: &[u8]) -> Result<Self, SettingsError> {
        let chain =
            certificates(cert).map_err(|reason| SettingsError::new(Setting::Cert, reason))?;
        let key = private_key(key).map_err(|reason| SettingsError::new(Setting::Key, reason))?;
        Ok(Self { chain, key })
    }

    /// Returns the validity period of the first certificate, or `None` if it cannot be parsed.
    fn validity(&self) -> Option<Validity> {
        certificate::validity(self.chain.first()?)
    }
}

/// Returns the CA certificates in the PEM text `ca`.
fn roots(ca: &[u8]) -> Result<RootCertStore, SettingsError> {
    let trusted = certificates(ca).map_err(|reason| SettingsError::new(Setting::Ca, reason))?;

    let mut roots = RootCertStore::empty();
    for certificate in trusted {
        roots
            .add(certificate)
            .map_err(|error| SettingsError::new(Setting::Ca, error))?;
    }
    Ok(roots)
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

/// Returns the certificates in `pem`. Fails with a message if it is malformed or has none.
fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(|error| format!("invalid PEM: {error}"))?;
    if certificates.is_empty() {
        return Err("no PEM certificate found".to_owned());
    }
    Ok(certificates)
}

/// Returns the first private key in `pem`. Fails with a message if it has no unencrypted one.
fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    const ENCRYPTED: &str = "the private key is protected by a passphrase, which is not \
        supported; decrypt it with `openssl pkey`";

    match PrivateKeyDer::from_pem_slice(pem) {
        Ok(key) => Ok(key),
        Err(_) if memmem::find(pem, b"ENCRYPTED").is_some() => Err(ENCRYPTED.to_owned()),
        Err(error) => Err(format!("no PEM private key found: {error}")),
    }
}

/// Returns the identity that a [`server::Server`] would derive from the first certificate in `pem`,
/// without verifying it. Returns `None` if the certificate has neither a URI nor a subject.
///
/// # Errors
/// Fails if `pem` contains no parsable certificate.
pub(crate) fn identity(pem: &[u8]) -> Result<Option<Identity>, String> {
    let certificates = certificates(pem)?;

    // `certificate::identity` returns `None` both for a certificate without a name and for an
    // unparsable one. `certificate::validity` returns `None` only for the latter, so it tells the
    // two apart.
    match certificates.first() {
        Some(leaf) if certificate::validity(leaf).is_some() => Ok(certificate::identity(leaf)),
        Some(_) | None => Err("the PEM data is not a valid X.509 certificate".to_owned()),
    }
}

/// Describes a failed handshake and how to fix it. Returns `None` if `error` is not a TLS error.
///
/// `config_table` is the table to mention in the advice, such as `store.tls`.
pub(crate) fn explain_error(
    error: &(dyn std::error::Error + 'static),
    config_table: &str,
) -> Option<String> {
    let error = find_tls_error(error)?;
    let advice = advice(error, config_table);
    Some(format!("{advice} ({error})"))
}

/// Returns the likely cause of `error` and what to change.
fn advice(error: &Error, config_table: &str) -> String {
    const OLD_SERVER: &str = "the server may have only old cipher suites or TLS versions; enable \
         TLS 1.3 on it, or TLS 1.2 with ECDHE and AES-GCM or ChaCha20";

    if let Error::InvalidCertificate(reason) = error {
        return certificate_advice(reason, config_table);
    }

    // A server sends this alert if it shares no cipher suite with the client. In TLS 1.2, it also
    // stands for a missing client certificate (RFC 5246 §7.4.1.3, §7.4.6).
    if *error == Error::AlertReceived(AlertDescription::HandshakeFailure) {
        return format!("{OLD_SERVER}. If it has those, it may require {config_table}.cert");
    }
    if is_incompatible(error) {
        return OLD_SERVER.to_owned();
    }

    if let Error::AlertReceived(alert) = error
        && is_client_cert_alert(*alert)
    {
        return format!(
            "the server requires a client certificate that it trusts; check {config_table}.cert \
             and {config_table}.key"
        );
    }

    if matches!(error, Error::InvalidMessage(_)) {
        return "the server did not respond with TLS; check that this is its TLS port".to_owned();
    }
    "the TLS handshake failed".to_owned()
}

/// Returns what to change after the client has rejected the server's certificate.
fn certificate_advice(reason: &CertificateError, config_table: &str) -> String {
    use CertificateError::{BadSignature, NotValidForName, NotValidForNameContext, UnknownIssuer};

    if matches!(reason, UnknownIssuer | BadSignature) {
        return format!(
            "the server's certificate is not trusted; set {config_table}.ca to the CA certificate \
             that signed it"
        );
    }

    if matches!(reason, NotValidForName | NotValidForNameContext { .. }) {
        return format!(
            "the server's certificate does not match the host name; set \
             {config_table}.server_name to a name in the certificate"
        );
    }

    "the server's certificate is invalid; check its validity period and key usage, and that it is \
     an X.509 v3 server certificate rather than a CA certificate"
        .to_owned()
}

/// Returns whether the two sides have no TLS version or algorithm in common.
fn is_incompatible(error: &Error) -> bool {
    matches!(
        error,
        Error::PeerIncompatible(_)
            | Error::AlertReceived(
                AlertDescription::ProtocolVersion | AlertDescription::InsufficientSecurity
            )
    )
}

/// Returns whether a server sends `alert` to reject a missing or invalid client certificate.
fn is_client_cert_alert(alert: AlertDescription) -> bool {
    matches!(
        alert,
        AlertDescription::CertificateRequired
            | AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnknownCA
            | AlertDescription::DecryptError
            | AlertDescription::AccessDenied
    )
}

/// Finds a rustls error in the chain of error sources.
pub(crate) fn find_tls_error<'e>(
    mut error: &'e (dyn std::error::Error + 'static),
) -> Option<&'e Error> {
    loop {
        if let Some(found) = error.downcast_ref::<Error>() {
            return Some(found);
        }
        error = inner_error(error)?;
    }
}

/// Returns the error that `error` wraps or was caused by. `source()` alone skips the error inside
/// an `Arc` or an `io::Error`.
fn inner_error<'e>(
    error: &'e (dyn std::error::Error + 'static),
) -> Option<&'e (dyn std::error::Error + 'static)> {
    if let Some(shared) = error.downcast_ref::<Arc<dyn std::error::Error + Send + Sync>>() {
        return Some(&**shared);
    }
    if let Some(io_error) = error.downcast_ref::<io::Error>()
        && let Some(inner) = io_error.get_ref()
    {
        return Some(inner);
    }
    error.source()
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
    fn encrypted_key_and_missing_key_have_distinct_errors() {
        for encrypted in [
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIHs\n-----END ENCRYPTED PRIVATE KEY-----\n",
            "-----BEGIN EC PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\nMIHs\n\
             -----END EC PRIVATE KEY-----\n",
        ] {
            let error = private_key(encrypted.as_bytes()).unwrap_err();
            assert!(error.contains("passphrase"));
        }

        let error = private_key(b"hello").unwrap_err();
        assert!(error.contains("no PEM private key found"));
    }

    #[test]
    fn debug_output_redacts_private_key() {
        let (cert, key) = self_signed();
        let client = Client::new(settings(&cert, Some(&cert), Some(&key))).unwrap();

        assert!(!format!("{client:?}").contains("PRIVATE"), "{client:?}");
    }

    #[test]
    fn advice_tells_old_servers_from_missing_client_certificates() {
        // Each row has the server's alert, whether the advice mentions cipher suites, and whether
        // it mentions the client certificate.
        for (alert, names_suites, names_certificate) in [
            (AlertDescription::HandshakeFailure, true, true),
            (AlertDescription::ProtocolVersion, true, false),
            (AlertDescription::InsufficientSecurity, true, false),
            (AlertDescription::CertificateRequired, false, true),
        ] {
            let advice = advice(&Error::AlertReceived(alert), "store.tls");

            assert_eq!(advice.contains("cipher suites"), names_suites, "{advice}");
            assert_eq!(
                advice.contains("store.tls.cert"),
                names_certificate,
                "{advice}"
            );
        }
    }

    #[test]
    fn wrapped_tls_error_is_explained() {
        let tls_error = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let wrapped_once = io::Error::new(io::ErrorKind::InvalidData, tls_error);
        let wrapped_twice = io::Error::other(wrapped_once);
        let explanation = explain_error(&wrapped_twice, "store.tls").unwrap();
        assert!(explanation.contains("store.tls.ca"));

        let unrelated = io::Error::other("else");
        assert_eq!(explain_error(&unrelated, "store.tls"), None);
    }
}
