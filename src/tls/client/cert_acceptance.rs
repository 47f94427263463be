//! Finds out whether a TLS 1.3 server has accepted the client's certificate.
//!
//! In TLS 1.3, the client finishes its handshake before the server has checked that certificate, so
//! a rejection arrives only afterwards.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use rustls::{
    ClientConfig, ClientConnection, IoState, ProtocolVersion, SignatureScheme,
    client::ResolvesClientCert, sign::CertifiedKey,
};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio_rustls::client::TlsStream;

/// Minimum time to wait for a TLS 1.3 server to accept or reject the client certificate. If the
/// server sends nothing, the certificate is assumed to be accepted.
const MIN_CERT_ACCEPTANCE_WAIT: Duration = Duration::from_millis(100);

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
pub(super) struct CertRequests(Arc<AtomicBool>);

impl CertRequests {
    /// Makes every handshake that uses `config` record such a request.
    pub(super) fn watch(config: &mut ClientConfig) -> Self {
        let cert_requested = Arc::new(AtomicBool::new(false));
        config.client_auth_cert_resolver = Arc::new(RecordingResolver {
            resolver: Arc::clone(&config.client_auth_cert_resolver),
            cert_requested: Arc::clone(&cert_requested),
        });
        Self(cert_requested)
    }

    /// Returns whether the server may still reject the certificate, although the handshake of
    /// `session` has finished.
    pub(super) fn may_still_reject(&self, session: &ClientConnection) -> bool {
        let is_tls13 = session.protocol_version() == Some(ProtocolVersion::TLSv1_3);
        is_tls13 && self.0.load(Relaxed)
    }
}

/// Returns how long to wait for the server's answer. A rejection arrives after one round trip,
/// which is about the duration of the `handshake`, and this allows twice that.
pub(super) fn acceptance_timeout(handshake: Duration) -> Duration {
    MIN_CERT_ACCEPTANCE_WAIT.max(handshake.saturating_mul(2))
}

/// Waits for a session ticket or application data, either of which implies that the server accepted
/// the client certificate. Passes TLS records to the session directly, so that application data
/// stays unread for the caller.
pub(super) async fn wait_for_acceptance<S: AsyncRead + Unpin>(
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
