//! TLS termination for the listener, with optional client certificates and certificate reloading.

use std::{io, path::PathBuf, sync::Arc};

use oncegate_core::idempotency::identity::caller::ClientCertificate;
use rustls::{
    ServerConfig,
    server::{
        NoClientAuth, NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier,
    },
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use super::{
    ALPN_H1, ALPN_H2, Credentials, Setting, SettingsError,
    certificate::{self, Validity},
    credentials_error, provider, roots,
};
use crate::{file_error, text_file};

/// Whether clients must present a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum ClientAuth {
    /// No certificate is requested.
    None,
    /// Clients without a certificate are accepted. Clients with an invalid one are rejected.
    Optional,
    /// Only clients with a valid certificate are accepted.
    Required,
}

/// An error from [`Server::reload`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReloadError {
    /// The file that is unreadable or invalid.
    pub file: PathBuf,
    /// A description of the error for the operator.
    pub reason: String,
}

/// PEM data and its source. It may be a private key, so it must not derive `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub struct Pem {
    /// The PEM text.
    pub bytes: Vec<u8>,
    /// The file to reload from, or `None` if the text is inline in the configuration.
    pub file: Option<PathBuf>,
}

impl Pem {
    /// Reads the file again. Inline text is returned unchanged.
    fn reload(&self) -> Result<Self, ReloadError> {
        let Some(file) = &self.file else {
            return Ok(self.clone());
        };

        let bytes = text_file::read_keys(file).map_err(|error| ReloadError {
            file: file.clone(),
            reason: format!("cannot read the file: {}", file_error::describe(&error)),
        })?;
        Ok(Self {
            bytes,
            file: Some(file.clone()),
        })
    }
}

/// Unvalidated settings for a TLS [`Server`].
#[derive(Clone, PartialEq, Eq)]
pub struct ServerSettings {
    /// The server certificate, followed by its chain.
    pub cert: Pem,
    /// The server's private key.
    pub key: Pem,
    /// CA certificates for verifying clients. Required unless `client_auth` is `None`.
    pub client_ca: Option<Pem>,
    /// Whether clients must present a certificate.
    pub client_auth: ClientAuth,
}

impl ServerSettings {
    /// Returns these settings with the current contents of their files.
    fn reload(&self) -> Result<Self, ReloadError> {
        Ok(Self {
            cert: self.cert.reload()?,
            key: self.key.reload()?,
            client_ca: self.client_ca.as_ref().map(Pem::reload).transpose()?,
            client_auth: self.client_auth,
        })
    }

    fn client_verifier(&self) -> Result<Arc<dyn ClientCertVerifier>, SettingsError> {
        let is_optional = match self.client_auth {
            ClientAuth::None => return Ok(Arc::new(NoClientAuth)),
            ClientAuth::Optional => true,
            ClientAuth::Required => false,
        };
        let Some(ca) = &self.client_ca else {
            let reason = "`client_ca` is required to verify client certificates";
            return Err(SettingsError::new(Setting::Ca, reason));
        };

        let roots = Arc::new(roots(&ca.bytes)?);
        let mut builder = WebPkiClientVerifier::builder_with_provider(roots, provider());
        if is_optional {
            builder = builder.allow_unauthenticated();
        }
        builder
            .build()
            .map_err(|error| SettingsError::new(Setting::Ca, error))
    }

    /// Returns the file to report if `setting` is invalid after a reload.
    fn file_of(&self, setting: Setting) -> PathBuf {
        let pem = match setting {
            Setting::Ca => self.client_ca.as_ref(),
            Setting::Key => Some(&self.key),
            // Only a client has `ServerName`, so it does not occur here.
            Setting::Cert | Setting::ServerName => Some(&self.cert),
        };
        if let Some(pem) = pem
            && let Some(file) = &pem.file
        {
            return file.clone();
        }

        // The setting is inline PEM, which a reload cannot change. It can only have become invalid
        // as a key that no longer matches the certificate, so the certificate's file is reported.
        self.cert.file.clone().unwrap_or_default()
    }
}

/// A connection that has completed the TLS handshake.
#[derive(Debug)]
pub struct Accepted<S> {
    /// The TLS stream.
    pub stream: Box<TlsStream<S>>,
    /// Whether ALPN selected HTTP/2.
    pub is_h2: bool,
    /// The identity in the verified client certificate.
    pub identity: Option<ClientCertificate>,
}

/// A validated TLS server configuration, cheap to clone. Two servers are equal if their settings
/// are. `Debug` omits the settings, which include the private key.
#[derive(Clone, derive_more::Debug)]
#[debug("Server {{ validity: {validity:?}, .. }}")]
pub struct Server {
    settings: Arc<ServerSettings>,
    validity: Option<Validity>,
    config: Arc<ServerConfig>,
}

impl PartialEq for Server {
    fn eq(&self, other: &Self) -> bool {
        self.settings == other.settings
    }
}

impl Eq for Server {}

impl Server {
    /// Creates a server.
    ///
    /// # Errors
    /// Fails if a setting is missing or cannot be parsed, or the key does not match the
    /// certificate.
    pub fn new(settings: ServerSettings) -> Result<Self, SettingsError> {
        let credentials = Credentials::parse(&settings.cert.bytes, &settings.key.bytes)?;
        let validity = credentials.validity();
        let verifier = settings.client_verifier()?;

        // Choosing the versions fails only if the provider does not support them, and this provider
        // does. No setting is at fault, so the `Setting` in that error is arbitrary.
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| SettingsError::new(Setting::Cert, error))?
            .with_client_cert_verifier(verifier)
            .with_single_cert(credentials.chain, credentials.key)
            .map_err(credentials_error)?;
        config.alpn_protocols = vec![ALPN_H2.to_vec(), ALPN_H1.to_vec()];

        // A resumed session would skip the verification of the client's certificate.
        if settings.client_auth != ClientAuth::None {
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }

        Ok(Self {
            settings: Arc::new(settings),
            validity,
            config: Arc::new(config),
        })
    }

    /// Returns the certificate's validity period, or `None` if it cannot be parsed.
    pub fn validity(&self) -> Option<Validity> {
        self.validity
    }

    /// Rereads the PEM files with blocking I/O. Returns a new server, or `None` if they are
    /// unchanged.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or the key does not match the certificate.
    pub fn reload(&self) -> Result<Option<Self>, ReloadError> {
        let settings = self.settings.reload()?;
        if settings == *self.settings {
            return Ok(None);
        }

        match Self::new(settings) {
            Ok(server) => Ok(Some(server)),
            Err(error) => Err(ReloadError {
                file: self.settings.file_of(error.setting),
                reason: error.reason,
            }),
        }
    }

    /// Performs the TLS handshake on `stream`. The caller must apply a timeout.
    ///
    /// # Errors
    /// Returns the handshake error, after sending a TLS alert to the client where possible.
    pub async fn accept<S>(&self, stream: S) -> io::Result<Accepted<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.config));
        let stream = Box::new(acceptor.accept(stream).await?);

        let (_, session) = stream.get_ref();
        let is_h2 = session.alpn_protocol() == Some(ALPN_H2);
        let identity = match session.peer_certificates() {
            Some([leaf, ..]) => Some(certificate::identity(leaf)),
            Some([]) | None => None,
        };
        Ok(Accepted {
            stream,
            is_h2,
            identity,
        })
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn params() -> CertificateParams {
        CertificateParams::new(vec!["api.test".to_owned()]).unwrap()
    }

    /// Returns a certificate and its private key, as PEM.
    fn self_signed(params: CertificateParams) -> (Vec<u8>, Vec<u8>) {
        let key = KeyPair::generate().unwrap();
        let cert = params.self_signed(&key).unwrap();
        (cert.pem().into_bytes(), key.serialize_pem().into_bytes())
    }

    fn inline(bytes: &[u8]) -> Pem {
        Pem {
            bytes: bytes.to_vec(),
            file: None,
        }
    }

    fn settings(cert: &[u8], key: &[u8]) -> ServerSettings {
        ServerSettings {
            cert: inline(cert),
            key: inline(key),
            client_ca: None,
            client_auth: ClientAuth::None,
        }
    }

    fn invalid_setting(settings: ServerSettings) -> Setting {
        Server::new(settings).unwrap_err().setting
    }

    #[test]
    fn error_identifies_invalid_setting() {
        let (cert, key) = self_signed(params());
        let (_, other_key) = self_signed(params());

        Server::new(settings(&cert, &key)).unwrap();
        assert_eq!(invalid_setting(settings(b"hello", &key)), Setting::Cert);
        assert_eq!(invalid_setting(settings(&key, &key)), Setting::Cert);
        assert_eq!(invalid_setting(settings(&cert, &cert)), Setting::Key);
        assert_eq!(invalid_setting(settings(&cert, &other_key)), Setting::Key);

        for client_auth in [ClientAuth::Optional, ClientAuth::Required] {
            let with_ca = |ca: Option<&[u8]>| ServerSettings {
                client_ca: ca.map(inline),
                client_auth,
                ..settings(&cert, &key)
            };
            Server::new(with_ca(Some(&cert))).unwrap();
            assert_eq!(invalid_setting(with_ca(None)), Setting::Ca);
            assert_eq!(invalid_setting(with_ca(Some(b"hello"))), Setting::Ca);
        }
    }

    #[test]
    fn debug_output_redacts_private_key() {
        let (cert, key) = self_signed(params());
        let server = Server::new(settings(&cert, &key)).unwrap();

        assert!(!format!("{server:?}").contains("PRIVATE"));
    }

    #[test]
    fn reload_detects_changes_and_reports_invalid_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let write = |name: &str, bytes: &[u8]| {
            std::fs::write(path(name), bytes).unwrap();
            Pem {
                bytes: bytes.to_vec(),
                file: Some(path(name)),
            }
        };

        let (cert, key) = self_signed(params());
        let settings = ServerSettings {
            cert: write("cert", &cert),
            key: write("key", &key),
            client_ca: Some(write("ca", &cert)),
            client_auth: ClientAuth::Optional,
        };
        let server = Server::new(settings).unwrap();
        assert_eq!(server.reload(), Ok(None));

        // The certificate is replaced before its key.
        let (new_cert, new_key) = self_signed(params());
        write("cert", &new_cert);
        let error = server.reload().unwrap_err();
        assert_eq!(error.file, path("key"));
        assert_eq!(
            error.reason,
            "the private key does not match the certificate"
        );

        write("key", &new_key);
        let reloaded = server.reload().unwrap().unwrap();
        assert_ne!(reloaded, server);
        assert_eq!(reloaded.reload(), Ok(None));

        write("ca", b"hello");
        assert_eq!(reloaded.reload().unwrap_err().file, path("ca"));

        std::fs::remove_file(path("cert")).unwrap();
        assert_eq!(reloaded.reload().unwrap_err().file, path("cert"));
    }

    #[test]
    fn validity_period_is_parsed() {
        let mut params = params();
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(2021, 1, 1);
        let (cert, key) = self_signed(params);

        let server = Server::new(settings(&cert, &key)).unwrap();

        let expected = Validity {
            not_before: 1_577_836_800,
            not_after: 1_609_459_200,
        };
        assert_eq!(server.validity(), Some(expected));
    }
}
