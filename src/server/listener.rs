//! Accepts client connections, up to `server.max_connections`, and starts a task for each on a
//! worker thread.
//!
//! The task performs the TLS handshake, detects the HTTP version, and passes the connection to
//! `connection`.

use std::{
    io,
    net::IpAddr,
    os::unix::fs::{FileTypeExt, PermissionsExt},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, UnixListener, UnixSocket},
    runtime::Handle,
};

use super::{
    Server,
    client::{Client, Socket, SocketIo, Transport},
    connection::{Connection, serve_http1, serve_http2},
    lingering_close,
    timeouts::{Activity, ActivityIo},
};
use crate::{
    proxy::ListenAddress,
    runtime::{shutdown::Phase, workers::Workers},
    telemetry::LogLimiter,
    tls::{self, server::Accepted},
    upstream::limit_unsent_bytes,
};

/// A bound TCP or Unix socket listener.
#[derive(Debug)]
pub struct Listener {
    acceptor: Acceptor,
    local_address: String,
}

#[derive(Debug)]
enum Acceptor {
    Tcp(TcpListener),
    Unix(UnixListener, PathBuf),
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        if let Self::Unix(_, path) = self {
            // The file may already have been removed.
            let _ = std::fs::remove_file(path);
        }
    }
}

impl Listener {
    /// Binds to `listen`. An existing Unix socket file is replaced only if connecting to it fails.
    ///
    /// # Errors
    /// Fails if the address is in use, is not local, or requires more privileges.
    pub async fn bind(listen: &ListenAddress) -> io::Result<Self> {
        match listen {
            ListenAddress::Tcp(address) => {
                let listener = TcpListener::bind(address.as_str()).await?;
                // Lengthen tokio's default accept queue, if the OS allows it. A full queue drops
                // SYNs, which clients resend only after a second.
                let _ = rustix::net::listen(&listener, ACCEPT_QUEUE_LENGTH);
                limit_unsent_bytes(&listener);
                let local_address = listener.local_addr()?.to_string();
                Ok(Self {
                    acceptor: Acceptor::Tcp(listener),
                    local_address,
                })
            }
            ListenAddress::Unix(path) => {
                let is_socket = std::fs::symlink_metadata(path)
                    .is_ok_and(|found| found.file_type().is_socket());
                if is_socket && tokio::net::UnixStream::connect(path).await.is_err() {
                    std::fs::remove_file(path)?;
                }
                let socket = UnixSocket::new_stream()?;
                socket.bind(path)?;
                // Peers are trusted, so the umask must not decide who can connect. Nobody can
                // before `listen`.
                std::fs::set_permissions(path, PermissionsExt::from_mode(0o660))?;
                let listener = socket.listen(ACCEPT_QUEUE_LENGTH.unsigned_abs())?;
                let local_address = format!("unix:{}", path.display());
                Ok(Self {
                    acceptor: Acceptor::Unix(listener, path.clone()),
                    local_address,
                })
            }
        }
    }

    /// Returns the bound address, such as `127.0.0.1:8080` or `unix:/path`.
    pub fn local_address(&self) -> &str {
        &self.local_address
    }

    /// Returns a connection and, on TCP, its peer's address.
    ///
    /// The address must come from `accept`. `peer_addr` fails once the client has reset the
    /// connection, although its request is still readable, and a peer without an address would be
    /// trusted as a Unix socket client.
    async fn accept(&self) -> io::Result<(Socket, Option<IpAddr>)> {
        match &self.acceptor {
            Acceptor::Tcp(listener) => {
                let (stream, peer) = listener.accept().await?;
                // Nagle's algorithm would delay small responses. If this fails because the client
                // is gone, the first read fails too.
                let _ = stream.set_nodelay(true);
                Ok((Socket::Tcp(stream), Some(peer.ip().to_canonical())))
            }
            Acceptor::Unix(listener, _) => Ok((Socket::Unix(listener.accept().await?.0), None)),
        }
    }
}

/// How often to look for stalled uploads while `server.max_connections` is reached.
const SHED_INTERVAL: Duration = Duration::from_millis(250);

/// Requested length of the accept queue. Linux caps it at `net.core.somaxconn`.
const ACCEPT_QUEUE_LENGTH: i32 = 16 * 1024;

/// Accepts connections and spawns each on a worker, until draining starts.
pub(super) async fn accept_loop(server: &Arc<Server>, listener: &Listener, workers: &Workers) {
    let error_log = LogLimiter::<60>::new();
    loop {
        tokio::select! {
            () = wait_for_capacity(server) => {}
            () = server.proxy.shutdown.reached(Phase::Draining) => return,
        }
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = server.proxy.shutdown.reached(Phase::Draining) => return,
        };
        match accepted {
            Ok((socket, peer)) => {
                let (server, token, worker) = (
                    Arc::clone(server),
                    server.connections.token(),
                    workers.assign(),
                );
                // `None` selects the main runtime, where the socket is already registered.
                let runtime = worker.runtime.clone().unwrap_or_else(Handle::current);
                // Create the connection future inside the task. A future moved into an async block
                // is stored twice.
                runtime.spawn(async move {
                    let socket = if worker.runtime.is_some() { socket.move_to_current_runtime() } else { Ok(socket) };
                    match socket {
                        Ok(socket) => serve_connection(&server, socket, peer).await,
                        Err(error) => {
                            tracing::warn!(%error, "failed to move a connection to its worker thread; closing it")
                        }
                    }
                    drop((token, worker));
                    server.capacity_changed.notify_one();
                });
            }
            // No backoff here, or a client that resets many connections could delay all others.
            Err(error) if is_connection_error(&error) => {
                tracing::debug!(%error, "connection closed before it was accepted")
            }
            Err(error) => {
                // Usually the process is out of file descriptors. Back off so that other
                // connections can close.
                if error_log.allow() {
                    tracing::warn!(
                        %error,
                        "failed to accept a connection; raise the open file limit or lower \
                         server.max_connections (logged once per minute)"
                    );
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Waits until fewer than `server.max_connections` are open. Only the accept loop adds connections.
async fn wait_for_capacity(server: &Server) {
    while server.connections.len() >= server.proxy.config.load().settings.max_connections {
        // Stalled uploads would otherwise keep their connections until `server.body_timeout`.
        server.proxy.memory.shed_stalled_uploads();
        let _ = tokio::time::timeout(SHED_INTERVAL, server.capacity_changed.notified()).await;
    }
}

fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    matches!(
        error.kind(),
        ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted
    )
}

const H2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

async fn serve_connection(server: &Server, socket: Socket, peer: Option<IpAddr>) {
    let config = server.proxy.config.load_full();
    let settings = &config.settings;
    let socket = Arc::new(socket);
    let client = Client::new(Arc::clone(&socket), peer);
    let activity = Activity::start(settings.header_timeout, settings.idle_timeout);
    let timeout = activity.shortest_timeout();
    // Each stage is boxed separately, so that an idle connection holds only the memory of its
    // current stage.
    let negotiation = Box::pin(tokio::time::timeout(
        timeout,
        negotiate(settings.tls.as_ref(), socket, client),
    ));
    let negotiated = tokio::select! {
        negotiated = negotiation => negotiated,
        // No request has started, so the connection can be closed immediately.
        () = server.proxy.shutdown.reached(Phase::Draining) => return,
    };
    let Ok(Some(Negotiated {
        sniffed,
        h2,
        io,
        client,
    })) = negotiated
    else {
        return;
    };
    let io = ActivityIo::new(sniffed, io, Arc::clone(&activity));
    let connection = Connection {
        server,
        settings,
        client: Arc::new(client),
        activity,
    };
    let Connection {
        client, activity, ..
    } = &connection;
    let serving = if h2 {
        activity.set_h2();
        serve_http2(&connection, io).boxed()
    } else {
        serve_http1(&connection, io).boxed()
    };
    tokio::select! {
        biased;
        () = serving => {}
        // Completes if the memory budget aborts an unread response that only closing the connection
        // can free.
        () = client.backlogs.monitor(&server.proxy, activity) => {
            // A normal close would leave the unread output in the kernel's memory.
            client.socket.reset_on_close();
            tracing::debug!("reset a client connection to free the memory of an unread response");
        }
    }
}

/// A connection whose transport and HTTP version are known.
struct Negotiated {
    /// Bytes already read to detect the HTTP version.
    sniffed: Bytes,
    h2: bool,
    io: Transport,
    client: Client,
}

/// Performs the TLS handshake, if configured, and detects the HTTP version. Returns `None` if
/// either fails.
async fn negotiate(
    tls: Option<&tls::server::Server>,
    socket: Arc<Socket>,
    client: Client,
) -> Option<Negotiated> {
    let Some(tls) = tls else {
        let mut io = SocketIo(socket);
        let sniffed = sniff(&mut io).await.ok()?;
        return Some(Negotiated {
            h2: sniffed == H2_PREFACE,
            sniffed,
            io: Transport::Left(io),
            client,
        });
    };
    let first = socket.peek_first_byte().await.ok()??;
    // An HTTP request starts with a method name, and a TLS handshake with the byte 0x16.
    if first.is_ascii_uppercase() {
        reject_plaintext(socket).await;
        return None;
    }
    let Accepted {
        mut stream,
        h2,
        identity,
    } = match tls.accept(SocketIo(socket)).await {
        Ok(accepted) => accepted,
        Err(error) => {
            tracing::debug!(
                %error, peer = client.peer.map(tracing::field::display),
                "TLS handshake with a client failed"
            );
            return None;
        }
    };
    let sniffed = sniff(&mut stream).await.ok()?;
    Some(Negotiated {
        sniffed,
        h2,
        io: Transport::Right(stream),
        client: client.with_tls(identity.as_ref()),
    })
}

/// Sends a plaintext 400 to a client that used HTTP on the HTTPS port.
async fn reject_plaintext(socket: Arc<Socket>) {
    const RESPONSE: &[u8] =
        b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 33\r\n\
        Connection: close\r\n\r\nThis port speaks HTTPS, not HTTP\n";
    let mut io = SocketIo(socket);
    if io.write_all(RESPONSE).await.is_ok() {
        lingering_close::close(io).await;
    }
}

/// Reads enough bytes to distinguish the HTTP/2 preface from an HTTP/1 request line.
async fn sniff(io: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let mut first = BytesMut::with_capacity(H2_PREFACE.len());
    while H2_PREFACE.starts_with(&first) && first.len() < H2_PREFACE.len() {
        let mut limited = io.take(u64::try_from(H2_PREFACE.len() - first.len()).unwrap_or(0));
        if limited.read_buf(&mut first).await? == 0 {
            break;
        }
    }
    Ok(first.freeze())
}
