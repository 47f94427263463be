//! Test certificates and blocking TLS sockets for clients and servers.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpStream},
    path::PathBuf,
    sync::Arc,
};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::{
    ClientConfig, ClientConnection, ConnectionCommon, RootCertStore, ServerConfig,
    ServerConnection, SideData, StreamOwned, SupportedProtocolVersion,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    server::WebPkiClientVerifier,
};
use tempfile::TempDir;

use super::{
    client::{Client, HOST, Req, Response},
    http1::{Address, DEADLINE, Socket, TlsStream},
    proxy::{Proxy, ProxyBuilder},
    upstream::Upstream,
};

/// A certificate authority that writes `ca.crt` and the certificates it issues to a temporary
/// directory.
pub struct TestCa {
    dir: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl TestCa {
    pub fn new() -> Self {
        Self::named("test CA")
    }

    pub fn named(name: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        std::fs::write(
            dir.path().join("ca.crt"),
            params.self_signed(&key).unwrap().pem(),
        )
        .unwrap();
        Self {
            dir,
            issuer: Issuer::new(params, key),
        }
    }

    /// Issues a certificate for `name` and writes `{file}.crt` and `{file}.key`.
    pub fn issue(&self, file: &str, name: &str) {
        self.issue_with(file, name, |_| {});
    }

    /// Like `issue`, but `customize` can change the parameters before signing.
    pub fn issue_with(
        &self,
        file: &str,
        name: &str,
        customize: impl FnOnce(&mut CertificateParams),
    ) {
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        customize(&mut params);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        std::fs::write(self.path(&format!("{file}.crt")), certificate.pem()).unwrap();
        std::fs::write(self.path(&format!("{file}.key")), key.serialize_pem()).unwrap();
    }

    pub fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_file(self.path("ca.crt")).unwrap())
            .unwrap();
        roots
    }

    fn cert_and_key(&self, file: &str) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let cert = CertificateDer::from_pem_file(self.path(&format!("{file}.crt"))).unwrap();
        (
            vec![cert],
            PrivateKeyDer::from_pem_file(self.path(&format!("{file}.key"))).unwrap(),
        )
    }

    /// Returns a server config that presents `{file}.crt` and optionally requires client
    /// certificates from this CA.
    pub fn server_config(
        &self,
        file: &str,
        alpn: &[&str],
        require_client_cert: bool,
    ) -> Arc<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap();
        let builder = if require_client_cert {
            let roots = Arc::new(self.roots());
            builder.with_client_cert_verifier(
                WebPkiClientVerifier::builder_with_provider(roots, provider())
                    .build()
                    .unwrap(),
            )
        } else {
            builder.with_no_client_auth()
        };
        let (chain, key) = self.cert_and_key(file);
        let mut config = builder.with_single_cert(chain, key).unwrap();
        config.alpn_protocols = protocols(alpn);
        Arc::new(config)
    }
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

fn protocols(alpn: &[&str]) -> Vec<Vec<u8>> {
    alpn.iter()
        .map(|protocol| protocol.as_bytes().to_vec())
        .collect()
}

/// Configures a TLS listener with a certificate from `ca`. `extra_settings` is appended to the
/// `server.tls` table.
pub fn tls_proxy(ca: &TestCa, upstream: &Upstream, extra_settings: &str) -> ProxyBuilder {
    ca.issue("server", HOST);
    let builder = Proxy::builder(upstream);
    install_cert(ca, "server", &builder);
    std::fs::copy(ca.path("ca.crt"), builder.dir().join("ca.crt")).unwrap();
    builder.set(
        "server",
        &format!("tls = {{ cert = \"tls.crt\", key = \"tls.key\"{extra_settings} }}"),
    )
}

/// Copies `{file}.crt` and `{file}.key` to the proxy's configured paths.
pub fn install_cert(ca: &TestCa, file: &str, builder: &ProxyBuilder) {
    for extension in ["crt", "key"] {
        // Rename, so that the proxy never reads a partial file.
        let new = builder.dir().join(format!("new.{extension}"));
        std::fs::copy(ca.path(&format!("{file}.{extension}")), &new).unwrap();
        std::fs::rename(new, builder.dir().join(format!("tls.{extension}"))).unwrap();
    }
}

/// TLS settings for connecting to the proxy.
#[derive(Clone)]
pub struct TlsClient {
    config: ClientConfig,
    name: ServerName<'static>,
}

impl TlsClient {
    /// Creates a client that trusts `ca` and expects a certificate for [`HOST`].
    pub fn trusting(ca: &TestCa) -> Self {
        Self::build(ca, None, rustls::ALL_VERSIONS)
    }

    /// Creates a client restricted to one TLS version.
    pub fn with_version(ca: &TestCa, version: &'static SupportedProtocolVersion) -> Self {
        Self::build(ca, None, &[version])
    }

    /// Creates a client that presents `{file}.crt`, issued by `signer`.
    pub fn with_client_cert(ca: &TestCa, signer: &TestCa, file: &str) -> Self {
        Self::build(ca, Some((signer, file)), rustls::ALL_VERSIONS)
    }

    /// Creates a client that presents `{file}.crt`, issued by `ca`, with only one TLS version.
    pub fn with_client_cert_and_version(
        ca: &TestCa,
        file: &str,
        version: &'static SupportedProtocolVersion,
    ) -> Self {
        Self::build(ca, Some((ca, file)), &[version])
    }

    fn build(
        ca: &TestCa,
        client_cert: Option<(&TestCa, &str)>,
        versions: &[&'static SupportedProtocolVersion],
    ) -> Self {
        let builder = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(versions)
            .unwrap()
            .with_root_certificates(ca.roots());
        let config = match client_cert {
            Some((signer, file)) => {
                let (chain, key) = signer.cert_and_key(file);
                builder.with_client_auth_cert(chain, key).unwrap()
            }
            None => builder.with_no_client_auth(),
        };
        Self {
            config,
            name: HOST.try_into().unwrap(),
        }
    }

    /// Sets the protocols offered through ALPN.
    pub fn alpn(mut self, protocols_offered: &[&str]) -> Self {
        self.config.alpn_protocols = protocols(protocols_offered);
        self
    }

    /// Offers early data (0-RTT) whenever a session ticket allows it.
    pub fn offer_early_data(mut self) -> Self {
        self.config.enable_early_data = true;
        self
    }

    pub fn into_parts(self) -> (Arc<ClientConfig>, ServerName<'static>) {
        (Arc::new(self.config), self.name)
    }

    /// Connects and completes the client side of the handshake.
    pub fn try_connect(&self, address: &Address) -> io::Result<Socket> {
        let Socket::Tcp(mut tcp) = address.connect()? else {
            panic!("TLS needs a TCP address");
        };
        let (config, name) = self.clone().into_parts();
        let mut session = ClientConnection::new(config, name).map_err(io::Error::other)?;
        while session.is_handshaking() {
            session.complete_io(&mut tcp)?;
        }
        Ok(Socket::Tls(Box::new(StreamOwned::new(session, tcp))))
    }

    pub fn connect(&self, address: &Address) -> Client {
        Client::from_socket(
            self.try_connect(address)
                .unwrap_or_else(|error| panic!("TLS handshake failed: {error}")),
        )
    }

    /// Sends a request on a new connection and reads the response.
    pub fn send(&self, address: &Address, request: &Req) -> Response {
        let mut client = self.connect(address);
        client.send(&request.bytes());
        client.response()
    }

    /// Returns whether a request gets a response. In TLS 1.3, a rejected client certificate is only
    /// reported after the client's handshake has completed.
    pub fn is_served(&self, address: &Address) -> bool {
        let Ok(socket) = self.try_connect(address) else {
            return false;
        };
        let mut client = Client::from_socket(socket);
        client.send(&Req::get("/").bytes());
        client.try_response_to("GET").is_some()
    }

    /// Sends `GET /` on a new connection, and returns its TLS state after the response. By then the
    /// client has any session tickets, which TLS 1.3 sends after the handshake.
    pub fn session_after_request(&self, address: &Address) -> ClientConnection {
        let tcp = TcpStream::connect_timeout(&address.tcp(), DEADLINE).unwrap();
        tcp.set_read_timeout(Some(DEADLINE)).unwrap();
        let (config, name) = self.clone().into_parts();
        let mut stream = StreamOwned::new(ClientConnection::new(config, name).unwrap(), tcp);

        let request = Req::get("/").header("Connection", "close");
        stream.write_all(&request.bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 2"), "{response}");

        stream.conn
    }

    /// Returns the leaf certificate that the server presents.
    pub fn server_cert(&self, address: &Address) -> CertificateDer<'static> {
        let mut tcp = TcpStream::connect_timeout(&address.tcp(), DEADLINE).unwrap();
        let (config, name) = self.clone().into_parts();
        let mut session = ClientConnection::new(config, name).unwrap();
        while session.is_handshaking() {
            session.complete_io(&mut tcp).unwrap();
        }
        session.peer_certificates().unwrap()[0].clone().into_owned()
    }
}

/// Performs the server side of the handshake.
pub fn accept(config: &Arc<ServerConfig>, mut tcp: TcpStream) -> io::Result<Socket> {
    tcp.set_read_timeout(Some(DEADLINE))?;
    let mut session = ServerConnection::new(Arc::clone(config)).map_err(io::Error::other)?;
    while session.is_handshaking() {
        session.complete_io(&mut tcp)?;
    }
    // Flush post-handshake messages such as session tickets.
    while session.wants_write() {
        session.write_tls(&mut tcp)?;
    }
    Ok(Socket::Tls(Box::new(StreamOwned::new(session, tcp))))
}

impl<C, S> TlsStream for StreamOwned<C, TcpStream>
where
    C: std::ops::DerefMut<Target = ConnectionCommon<S>> + Send + std::fmt::Debug,
    S: SideData,
{
    fn tcp(&self) -> &TcpStream {
        &self.sock
    }

    fn close_notify(&mut self) {
        self.conn.send_close_notify();
        // The peer may already have disconnected.
        let _ = self.conn.write_tls(&mut self.sock);
        let _ = self.sock.shutdown(Shutdown::Write);
    }
}
