//! Opens a connection to the primary: tries each host and each known password, and checks the
//! server.

use std::{
    error::Error as _,
    future::poll_fn,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_postgres::{
    AsyncMessage, Client, Config, Error, Socket,
    config::{ChannelBinding, SslMode as Negotiation},
    error::{DbError, Severity, SqlState},
    tls::MakeTlsConnect,
};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

use super::server::{self, GUIDE, Server};
use crate::{
    store::{CredentialSource, Credentials, PostgresAddress, Settings, SslMode},
    telemetry::log::with_sources,
    tls::{self, Verification},
};

/// The default `connect_timeout`, unless `store.timeout` is longer. A login takes many round trips
/// and a new process.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The idle time before a TCP keepalive is sent, so that firewalls do not drop the connection.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// Why no connection was opened. The messages contain no secrets.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    /// The server did not reply.
    #[error("{0}")]
    Unreachable(String),
    /// The server takes no connections for now, for example because it has too many.
    #[error("{0}")]
    Busy(String),
    /// The server is read-only, and another one may be or become the primary.
    #[error("{0}")]
    ReadOnly(String),
    /// The server rejected the login or the TLS handshake.
    #[error("{0}")]
    Rejected(String),
    /// The server or its schema failed a check.
    #[error("{0}")]
    Unusable(String),
}

impl ConnectError {
    /// Returns whether the failure may end without a change of configuration.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable(_) | Self::Busy(_) | Self::ReadOnly(_) => true,
            Self::Rejected(_) | Self::Unusable(_) => false,
        }
    }

    /// Combines the errors of several hosts into one with this `message`. Its kind is the first of
    /// these that any host had: `Rejected`, `Busy`, `Unreachable`, `ReadOnly`, `Unusable`.
    fn combine(errors: &[Self], message: String) -> Self {
        if errors
            .iter()
            .any(|error| matches!(error, Self::Rejected(_)))
        {
            Self::Rejected(message)
        } else if errors.iter().any(|error| matches!(error, Self::Busy(_))) {
            Self::Busy(message)
        } else if errors
            .iter()
            .any(|error| matches!(error, Self::Unreachable(_)))
        {
            // This outranks the kinds below, which a standby also causes. The host that is down may
            // be the primary, and may come back.
            Self::Unreachable(message)
        } else if errors
            .iter()
            .any(|error| matches!(error, Self::ReadOnly(_)))
        {
            Self::ReadOnly(message)
        } else {
            Self::Unusable(message)
        }
    }
}

/// How a new connection treats the schema.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Schema {
    /// Create it if it is missing, and check it.
    Create,
    /// Leave it to the caller.
    Ignore,
}

/// An open connection. Dropping it closes the socket, even if a statement is running.
pub(super) struct Connection {
    pub(super) client: Client,
    /// The state of the server when the connection was opened.
    pub(super) server: Server,
    warning: LatestWarning,
    _task: AbortOnDropHandle<()>,
}

/// The latest warning from the server.
type LatestWarning = Arc<Mutex<Option<String>>>;

/// A connection whose server has accepted the login, but has not been checked.
struct Login {
    client: Client,
    /// The task that drives the connection and saves the server's warnings.
    task: AbortOnDropHandle<()>,
}

impl Connection {
    /// Returns the latest warning since the previous call. A statement's warnings arrive before its
    /// result.
    pub(super) fn take_warning(&self) -> Option<String> {
        self.warning.lock().take()
    }
}

/// Opens connections to the servers in `store.url`.
pub(super) struct Connector {
    pub(super) address: PostgresAddress,
    pub(super) tls: Tls,
    /// `store.timeout`.
    pub(super) timeout: Duration,
    /// `store.assume_durable`.
    pub(super) assume_durable: bool,
    credentials: CredentialSource,
    schema: Schema,
    /// Whether a connection has found the schema. If it is missing after that, records were lost,
    /// so it is not created again.
    has_seen_schema: AtomicBool,
    /// The index of the host that worked last. It is tried first, so a dead host does not delay
    /// every connection.
    primary: AtomicUsize,
}

impl Connector {
    pub(super) fn new(
        settings: &Settings,
        address: &PostgresAddress,
        schema: Schema,
    ) -> Result<Self, ConnectError> {
        Ok(Self {
            address: address.clone(),
            tls: Tls::new(settings)?,
            timeout: settings.timeout,
            assume_durable: settings.assume_durable,
            credentials: settings.rotation.url.clone(),
            schema,
            has_seen_schema: AtomicBool::new(false),
            primary: AtomicUsize::new(0),
        })
    }

    /// Connects to the first host that passes the checks.
    pub(super) async fn connect(&self) -> Result<Connection, ConnectError> {
        // During a password rotation, there can be several credentials. The preferred ones are
        // first.
        let candidates = self
            .credentials
            .candidates(&self.address.credentials, self.timeout)
            .await;
        let default_limit = CONNECT_TIMEOUT.max(self.timeout);
        let limit = self.address.connect_timeout.unwrap_or(default_limit);

        let hosts = &self.address.hosts;
        let first = self.primary.load(Relaxed);
        let mut messages = Vec::new();
        let mut errors = Vec::new();
        for offset in 0..hosts.len() {
            let index = (first + offset) % hosts.len();
            let (host, port) = &hosts[index];

            let attempt = timeout(limit, self.connect_to(host, *port, &candidates)).await;
            let error = match attempt {
                Ok(Ok(connection)) => {
                    self.primary.store(index, Relaxed);
                    return Ok(connection);
                }
                Ok(Err(error)) => error,
                Err(_) => ConnectError::Unreachable(format!("no reply within {limit:?}")),
            };
            messages.push(format!("PostgreSQL at {host} port {port}: {error}"));
            errors.push(error);
        }

        Err(ConnectError::combine(&errors, messages.join(". ")))
    }

    /// Logs in to one host, and checks it.
    async fn connect_to(
        &self,
        host: &str,
        port: u16,
        candidates: &[Credentials],
    ) -> Result<Connection, ConnectError> {
        let warning = LatestWarning::default();
        let Login { client, task } = self
            .log_in_with_any(host, port, candidates, &warning)
            .await?;

        let server = self.check(&client).await?;
        Ok(Connection {
            client,
            server,
            warning,
            _task: task,
        })
    }

    /// Logs in with the first of the `candidates` that the server does not reject.
    async fn log_in_with_any(
        &self,
        host: &str,
        port: u16,
        candidates: &[Credentials],
        warning: &LatestWarning,
    ) -> Result<Login, ConnectError> {
        let mut rejection = ConnectError::Rejected("no credentials".to_owned());
        for credentials in candidates {
            match self.log_in(host, port, credentials, warning).await {
                Ok(login) => {
                    // This remembers the credentials for later logins, and warns if the preferred
                    // ones were rejected.
                    let preferred = &candidates[0];
                    self.credentials.record_accepted(credentials, preferred);
                    return Ok(login);
                }
                Err(error @ ConnectError::Rejected(_)) => rejection = error,
                Err(error) => return Err(error),
            }
        }
        Err(rejection)
    }

    /// Logs in. As in libpq, the modes `allow` and `prefer` try the other transport if TLS fails or
    /// `pg_hba.conf` rejects their first choice.
    async fn log_in(
        &self,
        host: &str,
        port: u16,
        credentials: &Credentials,
        warning: &LatestWarning,
    ) -> Result<Login, ConnectError> {
        let transports = Transports::new(host, self.address.ssl_mode);
        let mut config = self.config(host, port, credentials);

        config.ssl_mode(transports.first);
        let first_error = match self.open(&config, warning).await {
            Ok(login) => return Ok(login),
            Err(error) => error,
        };

        let Some(fallback) = transports.fallback else {
            return Err(classify(&first_error));
        };
        if !is_transport_error(&first_error, transports.first) {
            return Err(classify(&first_error));
        }

        config.ssl_mode(fallback);
        let second_error = match self.open(&config, warning).await {
            Ok(login) => return Ok(login),
            Err(error) => error,
        };

        // Reporting that the server also rejects plain text would hide why TLS failed.
        if transports.first == Negotiation::Prefer && is_rejected_by_pg_hba(&second_error) {
            return Err(classify(&first_error));
        }
        Err(classify(&second_error))
    }

    fn config(&self, host: &str, port: u16, credentials: &Credentials) -> Config {
        let mut config = Config::new();
        config
            .host(host)
            .port(port)
            .application_name(&self.address.application_name)
            .keepalives_idle(KEEPALIVE_IDLE);

        // If `store.url` neither requires nor disables channel binding, the library's default
        // applies.
        if let Some(uses_channel_binding) = self.address.uses_channel_binding {
            let channel_binding = if uses_channel_binding {
                ChannelBinding::Require
            } else {
                ChannelBinding::Disable
            };
            config.channel_binding(channel_binding);
        }
        if let Some(database) = &self.address.database {
            config.dbname(database);
        }
        if let Some(user) = &credentials.username {
            config.user(user);
        }
        if let Some(password) = &credentials.password {
            config.password(password);
        }
        config
    }

    /// Makes one attempt to log in, and spawns the task that drives the connection.
    async fn open(&self, config: &Config, warning: &LatestWarning) -> Result<Login, Error> {
        let (client, mut connection) = config.connect(self.tls.clone()).await?;

        let warning = Arc::clone(warning);
        let task = tokio::spawn(async move {
            while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await
            {
                if let AsyncMessage::Notice(notice) = message
                    && notice.parsed_severity() == Some(Severity::Warning)
                {
                    *warning.lock() = Some(notice.message().to_owned());
                }
            }
        });

        Ok(Login {
            client,
            task: AbortOnDropHandle::new(task),
        })
    }

    /// Checks the server. With [`Schema::Create`], it then creates the schema if necessary, and
    /// checks that too.
    async fn check(&self, client: &Client) -> Result<Server, ConnectError> {
        let mut server = describe_server(client).await?;
        // A refusal is a reason not to use the server at all: it is too old, is a standby, or does
        // not sync its commits.
        if let Some(refusal) = server.refusal(self.assume_durable) {
            return Err(ConnectError::Unusable(refusal));
        }

        // A read-only server can still serve replays, so it is accepted, with three exceptions:
        // `store.url` demands a writable server, another host may now be the primary, or the tables
        // have yet to be created.
        let has_other_hosts = self.address.hosts.len() > 1;
        let needs_writes = self.address.requires_writes || has_other_hosts || !server.has_tables();
        if server.is_read_only && needs_writes {
            let obstacle = server.write_obstacle().unwrap_or_default();
            return Err(ConnectError::ReadOnly(obstacle));
        }

        if self.schema == Schema::Ignore {
            return Ok(server);
        }

        if !server.has_tables() && !self.has_seen_schema.load(Relaxed) {
            server = create_schema(client, &server).await?;
        }
        if let Some(refusal) = server.schema_refusal() {
            return Err(ConnectError::Unusable(refusal));
        }
        self.has_seen_schema.store(true, Relaxed);
        Ok(server)
    }
}

async fn describe_server(client: &Client) -> Result<Server, ConnectError> {
    let reply = client
        .simple_query(server::QUERY)
        .await
        .map_err(|error| classify(&error))?;
    Server::decode(&reply).map_err(|error| ConnectError::Unusable(with_sources(&error)))
}

/// Creates the schema, and returns the state of the server afterwards.
///
/// If several instances start together, the catalog's unique indexes let only one succeed. The
/// others then find its schema, so their failure is ignored.
async fn create_schema(client: &Client, before: &Server) -> Result<Server, ConnectError> {
    let created = client.batch_execute(&before.create_schema_sql()).await;
    if created.is_err() {
        let rolled_back = client.batch_execute("ROLLBACK").await;
        rolled_back.map_err(|error| classify(&error))?;
    }

    let after = describe_server(client).await?;
    if let Err(error) = created
        && !after.has_tables()
    {
        let cause = describe_error(&error);
        let message = format!("cannot create the schema oncegate: {cause}; see {GUIDE}");
        return Err(ConnectError::Unusable(message));
    }
    Ok(after)
}

/// Whether the first attempt to log in uses TLS, and what a second attempt would use.
///
/// `SslMode` is the `sslmode` in `store.url`. `Negotiation` is what the client library does in one
/// attempt: `Disable` uses no TLS, `Prefer` uses TLS if the server offers it, and `Require` fails
/// without it. Certificates are verified by [`Tls`], so the verifying modes need no negotiation of
/// their own.
struct Transports {
    first: Negotiation,
    fallback: Option<Negotiation>,
}

impl Transports {
    fn new(host: &str, ssl_mode: Option<SslMode>) -> Self {
        let is_unix_socket = host.starts_with('/');
        let ssl_mode = if is_unix_socket {
            SslMode::Disable
        } else {
            ssl_mode.unwrap_or(SslMode::Prefer)
        };

        match ssl_mode {
            SslMode::Disable => Self {
                first: Negotiation::Disable,
                fallback: None,
            },
            SslMode::Allow => Self {
                first: Negotiation::Disable,
                fallback: Some(Negotiation::Prefer),
            },
            SslMode::Prefer => Self {
                first: Negotiation::Prefer,
                fallback: Some(Negotiation::Disable),
            },
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => Self {
                first: Negotiation::Require,
                fallback: None,
            },
        }
    }
}

/// Returns whether a login that failed with `transport` might succeed with the other one.
fn is_transport_error(error: &Error, transport: Negotiation) -> bool {
    // A pooler that insists on TLS reports a protocol violation.
    let pooler_requires_tls =
        transport == Negotiation::Disable && error.code() == Some(&SqlState::PROTOCOL_VIOLATION);
    tls::find_tls_error(error).is_some() || is_rejected_by_pg_hba(error) || pooler_requires_tls
}

fn is_rejected_by_pg_hba(error: &Error) -> bool {
    error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
}

/// Decides what an error during the login or the checks says about the server.
fn classify(error: &Error) -> ConnectError {
    if let Some(advice) = tls::explain_error(error, "store.tls") {
        return ConnectError::Rejected(advice);
    }

    let message = describe_error(error);
    match error.as_db_error() {
        Some(reply) if !is_rejection(reply) => ConnectError::Busy(message),
        None if is_network_failure(error) => ConnectError::Unreachable(message),
        // The client can also give up by itself. For example, the server may ask for a password
        // that is not configured, or may not offer TLS.
        Some(_) | None => ConnectError::Rejected(format!("{message}; check store.url")),
    }
}

/// Returns whether the server's `reply` rejects the role or the database.
fn is_rejection(reply: &DbError) -> bool {
    const INVALID_AUTHORIZATION: &str = "28";
    const UNKNOWN_DATABASE: &str = "3D";
    const MISSING_PRIVILEGE: &str = "42";

    // The first two characters of an SQLSTATE code are its class.
    let class = reply.code().code().get(..2);
    if let Some(INVALID_AUTHORIZATION | UNKNOWN_DATABASE | MISSING_PRIVILEGE) = class {
        return true;
    }

    // PgBouncer uses one code for all of its errors, so only its message can tell.
    reply.message().contains("authentication failed")
}

fn is_network_failure(error: &Error) -> bool {
    error.is_closed()
        || error
            .source()
            .is_some_and(|source| source.is::<io::Error>())
}

/// Formats an error without the server's `DETAIL`, which can quote a row.
pub(super) fn describe_error(error: &Error) -> String {
    match error.as_db_error() {
        Some(reply) => reply.message().to_owned(),
        None => with_sources(error),
    }
}

/// A TLS connector that applies `store.tls.server_name`, for which tokio-postgres has no option.
#[derive(Clone)]
pub(super) struct Tls {
    inner: MakeRustlsConnect,
    server_name: Option<String>,
}

impl Tls {
    /// Uses the store's TLS client if one is configured. Otherwise it accepts any certificate, as
    /// libpq does unless it is asked to verify them.
    fn new(settings: &Settings) -> Result<Self, ConnectError> {
        let client = match &settings.tls {
            Some(client) => client.clone(),
            None => {
                let unverified = tls::ClientSettings {
                    verification: Verification::None,
                    ..Default::default()
                };
                tls::Client::new(unverified)
                    .map_err(|error| ConnectError::Unusable(error.reason))?
            }
        };

        let config = Arc::unwrap_or_clone(client.config());
        Ok(Self {
            inner: MakeRustlsConnect::new(config),
            server_name: client.settings.server_name.clone(),
        })
    }
}

impl MakeTlsConnect<Socket> for Tls {
    type Stream = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream;
    type TlsConnect = <MakeRustlsConnect as MakeTlsConnect<Socket>>::TlsConnect;
    type Error = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Error;

    fn make_tls_connect(&mut self, host: &str) -> Result<Self::TlsConnect, Self::Error> {
        let server_name = self.server_name.as_deref().unwrap_or(host);
        MakeTlsConnect::<Socket>::make_tls_connect(&mut self.inner, server_name)
    }
}
