//! Opens a connection to the primary: tries each host and each known password, and checks the
//! server.

use std::{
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
    error::{Severity, SqlState},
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
        matches!(
            self,
            Self::Unreachable(_) | Self::Busy(_) | Self::ReadOnly(_)
        )
    }

    /// Combines the errors of several hosts into one with this `message`.
    fn combine(errors: &[Self], message: String) -> Self {
        let any = |is_kind: fn(&Self) -> bool| errors.iter().any(is_kind);
        if any(|error| matches!(error, Self::Rejected(_))) {
            Self::Rejected(message)
        } else if any(|error| matches!(error, Self::Busy(_))) {
            Self::Busy(message)
        } else if any(|error| matches!(error, Self::Unreachable(_))) {
            // The host that is down may be the primary.
            Self::Unreachable(message)
        } else if any(|error| matches!(error, Self::ReadOnly(_))) {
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
    warning: Warning,
    _task: AbortOnDropHandle<()>,
}

/// The latest warning from the server.
type Warning = Arc<Mutex<Option<String>>>;

/// A client, and the task that drives its connection and saves the server's warnings.
type Login = (Client, AbortOnDropHandle<()>);

impl Connection {
    /// Returns the latest warning since the previous call. A statement's warnings arrive before its
    /// result.
    pub(super) fn take_warning(&self) -> Option<String> {
        self.warning.lock().take()
    }
}

pub(super) struct Connector {
    pub(super) address: PostgresAddress,
    pub(super) tls: Tls,
    /// `store.timeout`.
    pub(super) timeout: Duration,
    /// `store.assume_durable`.
    pub(super) assume_durable: bool,
    credentials: CredentialSource,
    schema: Schema,
    /// Once set, a missing schema means that records were lost, so it is not created again.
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
        let unverified = || {
            tls::Client::new(tls::ClientSettings {
                verification: Verification::None,
                ..Default::default()
            })
        };
        let client = settings
            .tls
            .clone()
            .map_or_else(unverified, Ok)
            .map_err(|error| ConnectError::Unusable(error.reason))?;
        Ok(Self {
            address: address.clone(),
            tls: Tls {
                inner: MakeRustlsConnect::new(Arc::unwrap_or_clone(client.config())),
                server_name: client.settings.server_name.clone(),
            },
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
        let candidates = self
            .credentials
            .candidates(&self.address.credentials, self.timeout)
            .await;
        let limit = self
            .address
            .connect_timeout
            .unwrap_or(CONNECT_TIMEOUT.max(self.timeout));
        let (hosts, first) = (&self.address.hosts, self.primary.load(Relaxed));
        let (mut messages, mut errors) = (Vec::new(), Vec::new());
        for (index, (host, port)) in hosts
            .iter()
            .enumerate()
            .cycle()
            .skip(first)
            .take(hosts.len())
        {
            let timed_out = |_| ConnectError::Unreachable(format!("no reply within {limit:?}"));
            match timeout(limit, self.connect_to(host, *port, &candidates))
                .await
                .map_err(timed_out)
                .flatten()
            {
                Ok(connection) => {
                    self.primary.store(index, Relaxed);
                    return Ok(connection);
                }
                Err(error) => {
                    messages.push(format!("PostgreSQL at {host} port {port}: {error}"));
                    errors.push(error);
                }
            }
        }
        Err(ConnectError::combine(&errors, messages.join(". ")))
    }

    async fn connect_to(
        &self,
        host: &str,
        port: u16,
        candidates: &[Credentials],
    ) -> Result<Connection, ConnectError> {
        let warning = Warning::default();
        let mut login = Err(ConnectError::Rejected("no credentials".to_owned()));
        for credentials in candidates {
            login = self.log_in(host, port, credentials, &warning).await;
            if login.is_ok() {
                // Remembers the credentials for later logins, and warns if the preferred ones were
                // rejected.
                let preferred = &candidates[0];
                self.credentials.record_accepted(credentials, preferred);
            }
            if !matches!(login, Err(ConnectError::Rejected(_))) {
                break;
            }
        }
        let (client, task) = login?;
        let server = self.check(&client).await?;
        Ok(Connection {
            client,
            server,
            warning,
            _task: task,
        })
    }

    /// Logs in. Like libpq, `allow` and `prefer` try the other transport if TLS fails or
    /// `pg_hba.conf` rejects theirs.
    async fn log_in(
        &self,
        host: &str,
        port: u16,
        credentials: &Credentials,
        warning: &Warning,
    ) -> Result<Login, ConnectError> {
        let (first, second) = match self.address.ssl_mode.unwrap_or(SslMode::Prefer) {
            _ if host.starts_with('/') => (Negotiation::Disable, None),
            SslMode::Disable => (Negotiation::Disable, None),
            SslMode::Allow => (Negotiation::Disable, Some(Negotiation::Prefer)),
            SslMode::Prefer => (Negotiation::Prefer, Some(Negotiation::Disable)),
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => {
                (Negotiation::Require, None)
            }
        };
        let mut config = self.config(host, port, credentials);
        let error = match self.open(config.ssl_mode(first), warning).await {
            Ok(login) => return Ok(login),
            Err(error) => error,
        };
        let is_about_transport = tls::find_tls_error(&error).is_some()
            || error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
            // A pooler that insists on TLS uses this code.
            || (first == Negotiation::Disable && error.code() == Some(&SqlState::PROTOCOL_VIOLATION));
        let Some(second) = second.filter(|_| is_about_transport) else {
            return Err(classify(&error));
        };
        self.open(config.ssl_mode(second), warning)
            .await
            .map_err(|second_error| {
                // That the server also rejects plain text would hide why TLS failed.
                let is_first_useful = first == Negotiation::Prefer
                    && second_error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION);
                classify(if is_first_useful {
                    &error
                } else {
                    &second_error
                })
            })
    }

    fn config(&self, host: &str, port: u16, credentials: &Credentials) -> Config {
        let mut config = Config::new();
        config
            .host(host)
            .port(port)
            .application_name(&self.address.application_name);
        // Keeps firewalls from forgetting an idle connection.
        config.keepalives_idle(Duration::from_secs(60));
        if let Some(is_used) = self.address.uses_channel_binding {
            config.channel_binding(if is_used {
                ChannelBinding::Require
            } else {
                ChannelBinding::Disable
            });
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

    async fn open(&self, config: &Config, warning: &Warning) -> Result<Login, Error> {
        let (client, mut connection) = config.connect(self.tls.clone()).await?;
        let warning = Arc::clone(warning);
        let task = tokio::spawn(async move {
            while let Some(Ok(message)) =
                std::future::poll_fn(|context| connection.poll_message(context)).await
            {
                if let AsyncMessage::Notice(notice) = message
                    && notice.parsed_severity() == Some(Severity::Warning)
                {
                    *warning.lock() = Some(notice.message().to_owned());
                }
            }
        });
        Ok((client, AbortOnDropHandle::new(task)))
    }

    async fn check(&self, client: &Client) -> Result<Server, ConnectError> {
        let describe = async || {
            let reply = client
                .simple_query(server::QUERY)
                .await
                .map_err(|error| classify(&error))?;
            Server::decode(&reply).map_err(|error| ConnectError::Unusable(with_sources(&error)))
        };
        let mut server = describe().await?;
        if let Some(refusal) = server.refusal(self.assume_durable) {
            return Err(ConnectError::Unusable(refusal));
        }
        // A read-only server can still serve replays. With several hosts, though, another one may
        // now be the primary.
        let needs_writes =
            self.address.requires_writes || self.address.hosts.len() > 1 || !server.has_tables();
        if server.is_read_only && needs_writes {
            return Err(ConnectError::ReadOnly(
                server.write_obstacle().unwrap_or_default(),
            ));
        }
        if self.schema == Schema::Ignore {
            return Ok(server);
        }
        if !server.has_tables() && !self.has_seen_schema.load(Relaxed) {
            // If instances start together, the catalog's unique indexes let one succeed. The others
            // find its schema.
            let created = client.batch_execute(&server.create_schema()).await;
            if created.is_err() {
                client
                    .batch_execute("ROLLBACK")
                    .await
                    .map_err(|error| classify(&error))?;
            }
            server = describe().await?;
            if let Err(error) = created
                && !server.has_tables()
            {
                let message = format!(
                    "cannot create the schema oncegate: {}; see {GUIDE}",
                    describe_error(&error)
                );
                return Err(ConnectError::Unusable(message));
            }
        }
        if let Some(refusal) = server.schema_refusal() {
            return Err(ConnectError::Unusable(refusal));
        }
        self.has_seen_schema.store(true, Relaxed);
        Ok(server)
    }
}

fn classify(error: &Error) -> ConnectError {
    if let Some(advice) = tls::explain_error(error, "store.tls") {
        return ConnectError::Rejected(advice);
    }
    let is_rejected = match error.as_db_error() {
        // The SQLSTATE classes for authorization, an unknown database and missing privileges.
        // PgBouncer uses one code for all of its errors, so only its message can tell.
        Some(error) => {
            matches!(error.code().code().get(..2), Some("28" | "3D" | "42"))
                || error.message().contains("authentication failed")
        }
        // Anything but a network failure. For example, the server wants a missing password, or does
        // not offer TLS.
        None => {
            !error.is_closed()
                && !std::error::Error::source(error).is_some_and(|source| source.is::<io::Error>())
        }
    };
    let message = describe_error(error);
    if is_rejected {
        ConnectError::Rejected(format!("{message}; check store.url"))
    } else if error.as_db_error().is_some() {
        ConnectError::Busy(message)
    } else {
        ConnectError::Unreachable(message)
    }
}

/// Formats an error without the server's `DETAIL`, which can quote a row.
pub(super) fn describe_error(error: &Error) -> String {
    error
        .as_db_error()
        .map_or_else(|| with_sources(error), |error| error.message().to_owned())
}

/// Applies `store.tls.server_name`, for which tokio-postgres has no option.
#[derive(Clone)]
pub(super) struct Tls {
    inner: MakeRustlsConnect,
    server_name: Option<String>,
}

impl MakeTlsConnect<Socket> for Tls {
    type Stream = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream;
    type TlsConnect = <MakeRustlsConnect as MakeTlsConnect<Socket>>::TlsConnect;
    type Error = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Error;

    fn make_tls_connect(&mut self, host: &str) -> Result<Self::TlsConnect, Self::Error> {
        MakeTlsConnect::<Socket>::make_tls_connect(
            &mut self.inner,
            self.server_name.as_deref().unwrap_or(host),
        )
    }
}
