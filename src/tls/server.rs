//! TLS termination for the listener, with optional client certificates and certificate reloading.
//!
//! HTTP/2 is negotiated with ALPN. Session resumption is disabled when client certificates are
//! enabled, so that every connection's certificate is verified.

use std::{io, path::PathBuf, sync::Arc};

use rustls::{
    ServerConfig,
    server::{
        NoClientAuth, NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier,
    },
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use super::{
    ALPN_H1, ALPN_H2, Setting, SettingsError,
    certificate::{self, Identity, Validity},
    certificates, private_key, provider,
};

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

/// PEM data and its source. It may be a private key, so it must not derive `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub struct Pem {
    /// The PEM text.
    pub bytes: Vec<u8>,
    /// The file to reload from, or `None` if the text is inline in the configuration.
    pub file: Option<PathBuf>,
}

impl Pem {
    fn reload(&self) -> Result<Self, ReloadError> {
        let Some(file) = &self.file else {
            return Ok(self.clone());
        };
        let unreadable = |error| ReloadError {
            file: file.clone(),
            reason: format!("cannot read the file: {error}"),
        };
        Ok(Self {
            bytes: std::fs::read(file).map_err(unreadable)?,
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

/// An error from [`Server::reload`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReloadError {
    /// The file that is unreadable or invalid.
    pub file: PathBuf,
    /// A description of the error for the operator.
    pub reason: String,
}

/// A connection that has completed the TLS handshake.
#[derive(Debug)]
pub struct Accepted<S> {
    /// The TLS stream.
    pub stream: Box<TlsStream<S>>,
    /// Whether ALPN selected HTTP/2.
    pub h2: bool,
    /// The identity in the verified client certificate. `None` if there is no certificate or it has
    /// no name.
    pub identity: Option<Identity>,
}

impl Server {
    /// Creates a server.
    ///
    /// # Errors
    /// Fails if a setting is missing or cannot be parsed, or the key does not match the
    /// certificate.
    pub fn new(settings: ServerSettings) -> Result<Self, SettingsError> {
        let invalid = |setting, reason: String| SettingsError { setting, reason };
        let chain =
            certificates(&settings.cert.bytes).map_err(|reason| invalid(Setting::Cert, reason))?;
        let validity = chain.first().and_then(|leaf| certificate::validity(leaf));
        let key =
            private_key(&settings.key.bytes).map_err(|reason| invalid(Setting::Key, reason))?;
        let verifier = verifier(&settings)?;
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| invalid(Setting::Cert, error.to_string()))?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)
            .map_err(|error| {
                if matches!(error, rustls::Error::InconsistentKeys(_)) {
                    invalid(
                        Setting::Key,
                        "the private key does not match the certificate".to_owned(),
                    )
                } else {
                    invalid(Setting::Cert, error.to_string())
                }
            })?;
        config.alpn_protocols = vec![ALPN_H2.to_vec(), ALPN_H1.to_vec()];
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
        let ServerSettings {
            cert,
            key,
            client_ca,
            client_auth,
        } = &*self.settings;
        let settings = ServerSettings {
            cert: cert.reload()?,
            key: key.reload()?,
            client_ca: client_ca.as_ref().map(Pem::reload).transpose()?,
            client_auth: *client_auth,
        };
        if settings == *self.settings {
            return Ok(None);
        }
        let files = self.settings.clone();
        Self::new(settings)
            .map(Some)
            .map_err(|SettingsError { setting, reason }| {
                let pem = match setting {
                    Setting::Ca => files.client_ca.as_ref(),
                    Setting::Key => Some(&files.key),
                    Setting::Cert | Setting::ServerName => Some(&files.cert),
                };
                // Inline PEM has not changed, so an error in it, such as a key mismatch, is
                // reported for the certificate.
                let file = pem
                    .and_then(|pem| pem.file.clone())
                    .or_else(|| files.cert.file.clone());
                ReloadError {
                    file: file.unwrap_or_default(),
                    reason,
                }
            })
    }

    /// Performs the TLS handshake on `stream`. The caller must apply a timeout.
    ///
    /// # Errors
    /// Returns the handshake error, after sending a TLS alert to the client where possible.
    pub async fn accept<S>(&self, stream: S) -> io::Result<Accepted<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = Box::new(
            TlsAcceptor::from(Arc::clone(&self.config))
                .accept(stream)
                .await?,
        );
        let session = stream.get_ref().1;
        let h2 = session.alpn_protocol() == Some(ALPN_H2);
        let leaf = session.peer_certificates().and_then(|chain| chain.first());
        let identity = leaf.and_then(|leaf| certificate::identity(leaf));
        Ok(Accepted {
            stream,
            h2,
            identity,
        })
    }
}

fn verifier(settings: &ServerSettings) -> Result<Arc<dyn ClientCertVerifier>, SettingsError> {
    let invalid = |reason: String| SettingsError {
        setting: Setting::Ca,
        reason,
    };
    if settings.client_auth == ClientAuth::None {
        return Ok(Arc::new(NoClientAuth));
    }
    let missing = || invalid("`client_ca` is required to verify client certificates".to_owned());
    let ca = settings.client_ca.as_ref().ok_or_else(missing)?;
    let roots = super::roots(Some(&ca.bytes))?;
    let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
    let builder = if settings.client_auth == ClientAuth::Optional {
        builder.allow_unauthenticated()
    } else {
        builder
    };
    builder.build().map_err(|error| invalid(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::Identity;

    fn self_signed(change: impl FnOnce(&mut rcgen::CertificateParams)) -> (Vec<u8>, Vec<u8>) {
        let mut params = rcgen::CertificateParams::new(vec!["api.test".to_owned()]).unwrap();
        change(&mut params);
        let key = rcgen::KeyPair::generate().unwrap();
        (
            params.self_signed(&key).unwrap().pem().into_bytes(),
            key.serialize_pem().into_bytes(),
        )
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

    #[test]
    fn error_identifies_invalid_setting() {
        let (cert, key) = self_signed(|_| {});
        let other = self_signed(|_| {}).1;
        let invalid_setting = |settings| Server::new(settings).unwrap_err().setting;
        Server::new(settings(&cert, &key)).unwrap();
        assert_eq!(invalid_setting(settings(b"hello", &key)), Setting::Cert);
        assert_eq!(invalid_setting(settings(&key, &key)), Setting::Cert);
        assert_eq!(invalid_setting(settings(&cert, &cert)), Setting::Key);
        assert_eq!(invalid_setting(settings(&cert, &other)), Setting::Key);
        for client_auth in [ClientAuth::Optional, ClientAuth::Required] {
            let with = |ca: Option<&[u8]>| ServerSettings {
                client_ca: ca.map(inline),
                client_auth,
                ..settings(&cert, &key)
            };
            Server::new(with(Some(&cert))).unwrap();
            assert_eq!(invalid_setting(with(None)), Setting::Ca);
            assert_eq!(invalid_setting(with(Some(b"hello"))), Setting::Ca);
        }
        assert!(!format!("{:?}", Server::new(settings(&cert, &key))).contains("PRIVATE"));
    }

    #[test]
    fn reload_detects_changes_and_reports_invalid_file() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: &[u8]| {
            let file = dir.path().join(name);
            std::fs::write(&file, bytes).unwrap();
            Pem {
                bytes: bytes.to_vec(),
                file: Some(file),
            }
        };
        let (cert, key) = self_signed(|_| {});
        let server = Server::new(ServerSettings {
            cert: write("c", &cert),
            key: write("k", &key),
            client_ca: Some(write("a", &cert)),
            client_auth: ClientAuth::Optional,
        })
        .unwrap();
        assert_eq!(server.reload(), Ok(None));
        let (cert, key) = self_signed(|_| {});
        write("c", &cert);
        let error = server.reload().unwrap_err();
        assert_eq!(
            (error.file, &*error.reason),
            (
                dir.path().join("k"),
                "the private key does not match the certificate"
            )
        );
        write("k", &key);
        let new = server.reload().unwrap().unwrap();
        assert!(new != server && new.reload() == Ok(None));
        write("a", b"hello");
        assert_eq!(new.reload().unwrap_err().file, dir.path().join("a"));
        std::fs::remove_file(dir.path().join("c")).unwrap();
        assert_eq!(new.reload().unwrap_err().file, dir.path().join("c"));
    }

    fn identity_of(change: impl FnOnce(&mut rcgen::CertificateParams)) -> Option<Identity> {
        certificate::identity(&certificates(&self_signed(change).0).unwrap()[0])
    }

    fn subject(attributes: &[(&str, &str)]) -> Option<Identity> {
        let owned = |(kind, value): &(&str, &str)| ((*kind).to_owned(), value.as_bytes().to_vec());
        Some(Identity::Subject(attributes.iter().map(owned).collect()))
    }

    #[test]
    fn identity_is_first_uri_or_subject() {
        use rcgen::{DistinguishedName, DnType, DnValue, SanType};
        let uri = |text: &str| SanType::URI(text.try_into().unwrap());
        let with_uris = |params: &mut rcgen::CertificateParams| {
            params
                .subject_alt_names
                .extend([uri("spiffe://a/one"), uri("spiffe://a/two")]);
        };
        assert_eq!(
            identity_of(with_uris),
            Some(Identity::Uri("spiffe://a/one".to_owned()))
        );
        let cn = |value: DnValue| {
            move |params: &mut rcgen::CertificateParams| {
                params.distinguished_name = DistinguishedName::new();
                params
                    .distinguished_name
                    .push(DnType::OrganizationName, "Org");
                params.distinguished_name.push(DnType::CommonName, value);
            }
        };
        let expected = subject(&[("2.5.4.10", "Org"), ("2.5.4.3", "me")]);
        assert_eq!(
            identity_of(cn(DnValue::Utf8String("me".to_owned()))),
            expected
        );
        // The ASN.1 string type does not affect the identity.
        assert_eq!(
            identity_of(cn(DnValue::PrintableString("me".try_into().unwrap()))),
            expected
        );
        // A value containing `, CN=` must not be split into two attributes.
        let crafted = identity_of(cn(DnValue::Utf8String("me, CN=you".to_owned())));
        assert_eq!(
            crafted,
            subject(&[("2.5.4.10", "Org"), ("2.5.4.3", "me, CN=you")])
        );
        assert_eq!(
            identity_of(|params| params.distinguished_name = DistinguishedName::new()),
            None
        );
    }

    #[test]
    fn validity_period_is_parsed() {
        let (cert, key) = self_signed(|params| {
            params.not_before = rcgen::date_time_ymd(2020, 1, 1);
            params.not_after = rcgen::date_time_ymd(2021, 1, 1);
        });
        let server = Server::new(settings(&cert, &key)).unwrap();
        assert_eq!(
            server.validity(),
            Some(Validity {
                not_before: 1_577_836_800,
                not_after: 1_609_459_200
            })
        );
    }
}
