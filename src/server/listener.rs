//! Accepts client connections, up to `server.max_connections`, and starts a task for each on a
//! worker thread.

use std::{
    fs, io,
    net::IpAddr,
    os::unix::fs::{FileTypeExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::{
    net::{TcpListener, UnixListener, UnixSocket, UnixStream},
    runtime::Handle,
    time::{sleep, timeout},
};

use super::{
    Server,
    activity::Activity,
    activity_io::ActivityIo,
    client::Client,
    connection::Connection,
    negotiate::{Negotiated, negotiate},
    socket::Socket,
};
use crate::{
    proxy::ListenAddress,
    runtime::{descriptors, shutdown::Phase, workers::Workers},
    sys::limit_unsent_bytes,
    telemetry::LogLimiter,
};

/// The requested length of the accept queue. Linux caps it at `net.core.somaxconn`.
const ACCEPT_QUEUE_LENGTH: i32 = 16 * 1024;

/// The permissions of a Unix socket file: only its owner and group can connect.
const UNIX_SOCKET_MODE: u32 = 0o660;

/// How long to wait after `accept` has failed for a reason that is not specific to one connection.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// How often to look for stalled uploads while `server.max_connections` is reached.
const SHED_INTERVAL: Duration = Duration::from_millis(250);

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
            let _ = fs::remove_file(path);
        }
    }
}

/// A connection from which nothing has been read yet.
struct NewConnection {
    socket: Socket,
    /// The client's address, or `None` on a Unix socket.
    peer: Option<IpAddr>,
}

impl Listener {
    /// Binds to `listen`. An existing Unix socket file is replaced only if connecting to it fails.
    ///
    /// # Errors
    /// Fails if the address is in use, is not local, or requires more privileges.
    pub async fn bind(listen: &ListenAddress) -> io::Result<Self> {
        match listen {
            ListenAddress::Tcp(address) => Self::bind_tcp(address.as_str()).await,
            ListenAddress::Unix(path) => Self::bind_unix(path).await,
        }
    }

    async fn bind_tcp(address: &str) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await?;

        // Lengthen tokio's default accept queue, if the OS allows it. A full queue drops SYNs,
        // which clients resend only after a second.
        let _ = rustix::net::listen(&listener, ACCEPT_QUEUE_LENGTH);
        limit_unsent_bytes(&listener);

        let local_address = listener.local_addr()?.to_string();
        Ok(Self {
            acceptor: Acceptor::Tcp(listener),
            local_address,
        })
    }

    async fn bind_unix(path: &Path) -> io::Result<Self> {
        remove_stale_socket(path).await?;
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;

        // Clients on a Unix socket are trusted, so the umask must not decide who can connect.
        // Setting the mode after `bind` is safe, because nobody can connect before `listen`.
        fs::set_permissions(path, fs::Permissions::from_mode(UNIX_SOCKET_MODE))?;
        let listener = socket.listen(ACCEPT_QUEUE_LENGTH.unsigned_abs())?;

        Ok(Self {
            acceptor: Acceptor::Unix(listener, path.to_owned()),
            local_address: format!("unix:{}", path.display()),
        })
    }

    /// Returns the bound address, such as `127.0.0.1:8080` or `unix:/path`.
    pub fn local_address(&self) -> &str {
        &self.local_address
    }

    /// Waits for the next connection.
    ///
    /// The peer's address must come from `accept`, and not from `peer_addr`. That call fails once
    /// the client has reset the connection, although its request is still readable. The peer would
    /// then have no address, like a client on a Unix socket, and such clients are trusted.
    async fn accept(&self) -> io::Result<NewConnection> {
        match &self.acceptor {
            Acceptor::Tcp(listener) => {
                let (stream, address) = listener.accept().await?;
                // Nagle's algorithm would delay small responses. If this fails because the client
                // is gone, the first read fails too.
                let _ = stream.set_nodelay(true);
                Ok(NewConnection {
                    socket: Socket::Tcp(stream),
                    peer: Some(address.ip().to_canonical()),
                })
            }
            Acceptor::Unix(listener, _) => {
                let (stream, _) = listener.accept().await?;
                Ok(NewConnection {
                    socket: Socket::Unix(stream),
                    peer: None,
                })
            }
        }
    }
}

/// Removes `path` if it is a socket file that does not accept connections, as after a crash.
async fn remove_stale_socket(path: &Path) -> io::Result<()> {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    if !is_socket {
        return Ok(());
    }

    let is_in_use = UnixStream::connect(path).await.is_ok();
    if is_in_use {
        return Ok(());
    }
    fs::remove_file(path)
}

impl Server {
    /// Accepts connections and spawns each on a worker, until shutdown reaches [`Phase::Draining`].
    pub(super) async fn accept_loop(self: &Arc<Self>, listener: &Listener, workers: &Workers) {
        let shutdown = &self.proxy.shutdown;
        let error_log = LogLimiter::<60>::new();

        loop {
            tokio::select! {
                () = self.wait_for_capacity() => {}
                () = shutdown.reached(Phase::Draining) => return,
            }
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = shutdown.reached(Phase::Draining) => return,
            };

            match accepted {
                Ok(connection) => Arc::clone(self).spawn_connection(connection, workers),
                // A backoff here would let a client that resets many connections delay all others.
                Err(error) if is_connection_error(&error) => {
                    tracing::debug!(%error, "connection closed before it was accepted");
                }
                // Usually the process is out of file descriptors. The backoff gives other
                // connections time to close.
                Err(error) => {
                    descriptors::observe(&error);
                    if error_log.allow() {
                        tracing::warn!(
                            %error,
                            "failed to accept a connection; {} (logged once per minute)",
                            descriptors::REMEDY
                        );
                    }
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    /// Waits until fewer than `server.max_connections` are open. Only the accept loop adds
    /// connections.
    async fn wait_for_capacity(&self) {
        while self.connections.len() >= self.proxy.config.load().settings.max_connections {
            // Stalled uploads would otherwise keep their connections until `server.body_timeout`.
            self.proxy.memory.shed_stalled_uploads();
            let _ = timeout(SHED_INTERVAL, self.capacity_changed.notified()).await;
        }
    }

    fn spawn_connection(self: Arc<Self>, connection: NewConnection, workers: &Workers) {
        let NewConnection { socket, peer } = connection;
        // The connection counts towards `server.max_connections` until this token is dropped.
        let connection_token = self.connections.token();
        // The connection counts towards the worker's load until `worker` is dropped.
        let worker = workers.assign();
        // A worker without a runtime of its own uses the main runtime, on which this code runs.
        let runtime = worker.runtime.clone().unwrap_or_else(Handle::current);

        // The connection's future is created inside the task, because a future that is moved into
        // an async block is stored twice.
        runtime.spawn(async move {
            // `accept` has registered the socket with the main runtime, which would otherwise keep
            // handling its I/O events.
            let socket = if worker.runtime.is_some() {
                socket.move_to_current_runtime()
            } else {
                Ok(socket)
            };
            match socket {
                Ok(socket) => self.serve_connection(socket, peer).await,
                Err(error) => tracing::warn!(
                    %error,
                    "failed to move a connection to its worker thread; closing it"
                ),
            }

            // The accept loop must not count this connection when it wakes.
            drop(connection_token);
            drop(worker);
            self.capacity_changed.notify_one();
        });
    }

    /// Negotiates TLS and the HTTP version, and then serves requests until the connection closes.
    ///
    /// Each stage is boxed separately, so that an idle connection holds only the memory of its
    /// current stage.
    async fn serve_connection(&self, socket: Socket, peer: Option<IpAddr>) {
        let config = self.proxy.config.load_full();
        let settings = &config.settings;
        let socket = Arc::new(socket);
        let client = Client::new(Arc::clone(&socket), peer);
        let activity = Activity::start(settings.header_timeout, settings.idle_timeout);

        let negotiation = Box::pin(timeout(
            activity.shortest_timeout(),
            negotiate(settings.tls.as_ref(), socket, client),
        ));
        let negotiated = tokio::select! {
            negotiated = negotiation => negotiated,
            // No request has started, so the connection can be closed immediately.
            () = self.proxy.shutdown.reached(Phase::Draining) => return,
        };
        let Ok(Some(Negotiated {
            sniffed,
            is_h2,
            io,
            client,
        })) = negotiated
        else {
            return;
        };

        let io = ActivityIo::new(sniffed, io, Arc::clone(&activity));
        let connection = Connection {
            server: self,
            settings,
            client: Arc::new(client),
            activity,
        };
        let serving = connection.serve(io, is_h2);

        let client = &connection.client;
        tokio::select! {
            // `monitor` must be polled after each poll of `serving`.
            biased;
            () = serving => {}
            () = client.backlogs.monitor(&self.proxy, &connection.activity) => {
                // A normal close would leave the unread output in the kernel's memory.
                client.socket.reset_on_close();
                tracing::debug!("reset a client connection to discard its response");
            }
        }
    }
}

/// Returns whether an error from `accept` concerns only one connection.
fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    matches!(
        error.kind(),
        ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted
    )
}
