//! Opens a single Redis connection, including TLS and authentication.
//!
//! The socket is opened here instead of by the `redis` crate, to control socket options and to
//! detect a closed connection immediately.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use futures_util::TryFutureExt;
use redis::{
    AsyncConnectionConfig, Cmd, ErrorKind, FromRedisValue, RedisConnectionInfo, RedisError, Value,
    aio::MultiplexedConnection, cmd,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::{TcpStream, UnixStream},
    runtime::Handle,
    task::JoinSet,
    time::timeout,
};

use super::errors::{
    TopologyKind, is_misconfiguration, not_redis, was_dropped, without_login_reply,
};
use crate::{
    host_port::dns_note,
    runtime::descriptors,
    store::{
        CredentialSource, Credentials, Location, RedisEndpoint, Settings,
        checks::address::AddressCheck,
    },
    sys, tls,
};

const PIPELINE_BUFFER_SIZE: usize = 1024;

/// Closes a connection whose data stays unacknowledged this long, so that a command that has timed
/// out is not delivered when a network partition heals.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(2);

/// A TLS handshake may take this multiple of `store.timeout`, for its round trips and cryptography.
/// So may the first reply, before which a proxy that ends TLS has to connect to Redis.
const TLS_TIMEOUT_FACTOR: u32 = 4;

/// The most bytes to read of a one-line reply that is read without the `redis` crate. The error for
/// protected mode has over 1,000.
const MAX_LINE_LEN: u64 = 4096;

/// How long [`first_reply`] listens at first. The wait is short, because the search for a new
/// primary includes it.
const REJECTION_WAIT: Duration = Duration::from_millis(10);

/// How to connect to any node, and what to require of it.
#[derive(Clone)]
pub(crate) struct ConnectOptions {
    /// The credentials at startup.
    pub(crate) credentials: Credentials,
    /// Supplies newer credentials, from a reload or from a changed secret file.
    pub(crate) credential_source: CredentialSource,
    pub(crate) database: u32,
    /// Ignored for Unix sockets.
    pub(crate) tls: Option<tls::Client>,
    pub(crate) wait_replicas: u32,
    pub(crate) namespace: String,
    pub(crate) kind: TopologyKind,
    /// `store.timeout`, which applies separately to connecting, logging in and each command.
    pub(crate) timeout: Duration,
    pub(crate) allow_eviction: bool,
    pub(crate) assume_noeviction: bool,
    /// The worker runtimes, each of which gets its own connection.
    pub(crate) workers: Arc<[Handle]>,
    /// Set only for an instance on a standalone server.
    pub(crate) address_check: Option<Arc<AddressCheck>>,
    /// The address to use instead of resolving the host.
    pub(crate) ip: Option<IpAddr>,
}

impl ConnectOptions {
    /// Returns the options for the servers that hold records. `workers` is left empty.
    pub(crate) fn for_redis(settings: &Settings) -> Self {
        let (kind, database) = match &settings.location {
            Location::Redis(address) => (TopologyKind::Standalone, address.database),
            Location::Sentinel(address) => (TopologyKind::Sentinel, address.database),
            Location::Cluster(_) => (TopologyKind::Cluster, 0),
            // These stores never connect to Redis, so the values are arbitrary.
            Location::Memory | Location::File(_) | Location::Postgres(_) => {
                (TopologyKind::Standalone, 0)
            }
        };

        Self {
            credentials: settings.location.credentials(),
            credential_source: settings.rotation.url.clone(),
            database,
            tls: settings.tls.clone(),
            wait_replicas: settings.wait_replicas,
            namespace: settings.namespace.clone(),
            kind,
            timeout: settings.timeout,
            allow_eviction: settings.allow_eviction,
            assume_noeviction: settings.assume_noeviction,
            workers: Arc::default(),
            address_check: None,
            ip: None,
        }
    }

    /// Returns the options for the Sentinels, which have their own credentials.
    pub(crate) fn for_sentinels(settings: &Settings) -> Self {
        Self {
            credentials: settings.sentinel_auth.clone().unwrap_or_default(),
            credential_source: settings.rotation.sentinel.clone(),
            database: 0,
            ..Self::for_redis(settings)
        }
    }
}

/// The tasks behind some connections, which do their I/O, send heartbeats and wait for replicas.
/// Dropping the set closes the connections.
pub(crate) type Drivers = JoinSet<()>;

/// Connects, authenticates and selects the database.
pub(crate) async fn open(
    endpoint: &RedisEndpoint,
    options: &ConnectOptions,
    drivers: &mut Drivers,
) -> Result<MultiplexedConnection, RedisError> {
    let connection = log_in(endpoint, options, drivers).await?;

    if options.database != 0 {
        // The `redis` crate could select the database, but its error does not distinguish a missing
        // permission from a missing database.
        let mut select = cmd("SELECT");
        select.arg(options.database);
        query::<()>(&connection, &select, options).await?;
    }
    Ok(connection)
}

/// Connects with the first credentials that the server accepts. During a password rotation, it may
/// accept only the old or only the new ones.
async fn log_in(
    endpoint: &RedisEndpoint,
    options: &ConnectOptions,
    drivers: &mut Drivers,
) -> Result<MultiplexedConnection, RedisError> {
    let source = &options.credential_source;
    let candidates = source
        .candidates(&options.credentials, options.timeout)
        .await;
    let mut untried = candidates.iter();
    let preferred = untried.next().unwrap_or(&options.credentials);

    let mut credentials = preferred;
    let connection = loop {
        // The future is boxed. Otherwise its TLS handshake state would enlarge the future of every
        // caller.
        let attempt = Box::pin(open_as(credentials, endpoint, options, drivers));
        let rejection = match attempt.await {
            Ok(connection) => break connection,
            // Other credentials may help after an error such as `WRONGPASS`, but not after a
            // network failure.
            Err(error) if is_misconfiguration(&error) => error,
            Err(error) => return Err(error),
        };

        let Some(next) = untried.next() else {
            return Err(rejection);
        };
        credentials = next;
    };

    source.record_accepted(credentials, preferred);
    Ok(connection)
}

/// Connects and authenticates with `credentials`. Adds a driver only on success.
async fn open_as(
    credentials: &Credentials,
    endpoint: &RedisEndpoint,
    options: &ConnectOptions,
    drivers: &mut Drivers,
) -> Result<MultiplexedConnection, RedisError> {
    let mut stream = dial(endpoint, options).await?;
    if options.tls.is_some() {
        let limit = options.timeout * TLS_TIMEOUT_FACTOR;
        with_timeout(limit, confirm_tls_accepted(&mut stream)).await?;
    }

    let mut info = RedisConnectionInfo::default().set_skip_set_lib_name();
    if let Some(username) = &credentials.username {
        info = info.set_username(username);
    }
    if let Some(password) = &credentials.password {
        info = info.set_password(password);
    }

    // Callers apply their own deadlines, so the `redis` crate's timers would be redundant.
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(PIPELINE_BUFFER_SIZE);

    let setup =
        MultiplexedConnection::new_with_config(&info, stream, config).map_err(without_login_reply);
    let (connection, driver) = with_timeout(options.timeout, setup).await?;
    drivers.spawn(driver);
    Ok(connection)
}

trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

/// Opens a socket and completes any TLS handshake. Sends no command.
async fn dial(
    endpoint: &RedisEndpoint,
    options: &ConnectOptions,
) -> Result<Box<dyn Socket>, RedisError> {
    let (host, port) = match endpoint {
        RedisEndpoint::Tcp(host, port) | RedisEndpoint::Tls(host, port) => (host.as_str(), *port),
        RedisEndpoint::Unix(path) => {
            let stream = open_socket(options, None, UnixStream::connect(path)).await?;
            return Ok(Box::new(stream));
        }
    };

    let stream = match options.ip {
        Some(ip) => open_socket(options, None, TcpStream::connect((ip, port))).await?,
        None => open_socket(options, Some(host), TcpStream::connect((host, port))).await?,
    };
    set_socket_options(&stream)?;
    let Some(tls) = &options.tls else {
        return Ok(Box::new(stream));
    };

    // The empty list offers no application protocol (ALPN).
    let handshake = tls.connect(host, stream, &[]);
    let encrypted = with_timeout(options.timeout * TLS_TIMEOUT_FACTOR, handshake).await?;
    Ok(Box::new(encrypted))
}

/// The error for a late connection is not a timeout, which is kept for a server that is slow.
async fn open_socket<S>(
    options: &ConnectOptions,
    host_to_resolve: Option<&str>,
    connecting: impl Future<Output = io::Result<S>>,
) -> Result<S, RedisError> {
    let limit = options.timeout;
    let Ok(connected) = timeout(limit, connecting.inspect_err(descriptors::observe)).await else {
        let note = host_to_resolve.map_or("", dns_note);
        let text = format!("no connection within {limit:?}{note}");
        return Err(io::Error::new(io::ErrorKind::HostUnreachable, text).into());
    };

    Ok(connected?)
}

fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    // Closing then resets the connection, so buffered commands cannot arrive late.
    stream.set_zero_linger()?;
    sys::set_tcp_user_timeout(stream, TCP_USER_TIMEOUT)
}

/// Exchanges a `PING` to surface TLS errors. A TLS 1.3 server rejects a client certificate only
/// after the handshake.
async fn confirm_tls_accepted(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<()> {
    // A failed write is reported only after the read, because a TLS alert has the real cause.
    let sent = send_ping(stream).await;

    // Any reply shows that the TLS session works. After a rejection the server closes the
    // connection, and `explain_drop` finds the cause. The reply is read without a buffer, so that
    // nothing after its line is taken from the stream.
    for _ in 0..MAX_LINE_LEN {
        let mut byte = [0];
        let read_len = stream.read(&mut byte).await?;
        if read_len == 0 {
            sent?;
            let text = "the server closed the connection after the TLS handshake; it may require \
                        a client certificate (store.tls.cert and store.tls.key)";
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, text));
        }
        if byte == *b"\n" {
            break;
        }
    }
    Ok(())
}

/// If `error` is a dropped connection, asks the server for the cause on a new connection. Returns
/// `error` itself if it is of another kind, or if the server gives no reply.
///
/// A server that replies must not count as unreachable, because requests could then bypass it.
pub(crate) async fn explain_drop(
    error: RedisError,
    endpoint: &RedisEndpoint,
    options: &ConnectOptions,
) -> RedisError {
    if !was_dropped(&error) {
        return error;
    }
    let Ok(reply) = Box::pin(first_reply(endpoint, options)).await else {
        return error;
    };

    // These are the codes for `maxclients` and for protected mode.
    if let Err(rejection) = reply.extract_error()
        && matches!(rejection.code(), Some("ERR" | "DENIED"))
    {
        return rejection;
    }

    // A proxy such as twemproxy closes the connection after any command that it does not know. The
    // symptom must repeat, because a Redis that is shutting down can show it once.
    for _ in 0..2 {
        if !Box::pin(closes_after_info(endpoint, options)).await {
            let text = "the server replies, but has closed a connection; it may be near maxclients";
            return (ErrorKind::Client, text).into();
        }
    }
    let symptom = "it answers PING, but closes the connection after INFO, as twemproxy does. \
                   Point store.url at Redis itself";
    not_redis(symptom.to_owned())
}

/// Returns the error with which the server rejects a new connection, or else its reply to `PING`.
/// The `redis` crate can lose that error, because it answers no command.
///
/// If Redis closes a socket with an unread command, it sends a TCP reset, after which a proxy such
/// as stunnel discards the error. This function therefore listens before it sends anything.
async fn first_reply(
    endpoint: &RedisEndpoint,
    options: &ConnectOptions,
) -> Result<Value, RedisError> {
    match listen_then_ping(REJECTION_WAIT, endpoint, options).await {
        // A busy server may have rejected the connection only after the `PING` had arrived.
        Err(error) if was_dropped(&error) => {
            listen_then_ping(options.timeout, endpoint, options).await
        }
        reply => reply,
    }
}

/// Returns the first line on a new connection. Sends `PING` if none has begun within `wait`.
async fn listen_then_ping(
    wait: Duration,
    endpoint: &RedisEndpoint,
    options: &ConnectOptions,
) -> Result<Value, RedisError> {
    let mut socket = BufReader::new(dial(endpoint, options).await?);
    let mut line = Vec::new();

    let exchange = async {
        let is_silent = timeout(wait, socket.fill_buf()).await.is_err();
        if is_silent {
            // A rejection may still be readable after a failed write.
            let _ = send_ping(&mut socket).await;
        }
        socket.take(MAX_LINE_LEN).read_until(b'\n', &mut line).await
    };
    with_timeout(wait + options.timeout, exchange).await?;

    redis::parse_redis_value(&line)
}

async fn send_ping(stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    stream.write_all(&cmd("PING").get_packed_command()).await?;
    stream.flush().await
}

async fn closes_after_info(endpoint: &RedisEndpoint, options: &ConnectOptions) -> bool {
    // twemproxy also closes the connection after `SELECT`, and after `AUTH` with a username.
    let anonymous = Credentials::default();
    let mut drivers = Drivers::new();
    let Ok(connection) = open_as(&anonymous, endpoint, options, &mut drivers).await else {
        return false;
    };

    let ping = query::<()>(&connection, &cmd("PING"), options).await;
    if ping.is_err_and(|error| error.code() != Some("NOAUTH")) {
        return false;
    }
    let info = query::<()>(&connection, &cmd("INFO"), options).await;
    info.is_err_and(|error| was_dropped(&error))
}

pub(crate) async fn query<T: FromRedisValue>(
    connection: &MultiplexedConnection,
    command: &Cmd,
    options: &ConnectOptions,
) -> Result<T, RedisError> {
    let mut connection = connection.clone();
    with_timeout(options.timeout, command.query_async(&mut connection)).await
}

pub(crate) async fn with_timeout<T, E: Into<RedisError>>(
    limit: Duration,
    step: impl Future<Output = Result<T, E>>,
) -> Result<T, RedisError> {
    match timeout(limit, step).await {
        Ok(result) => result.map_err(Into::into),
        Err(_) => {
            let text = format!("no reply within {limit:?}");
            Err(io::Error::new(io::ErrorKind::TimedOut, text).into())
        }
    }
}
