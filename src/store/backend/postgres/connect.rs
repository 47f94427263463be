//! Opens a connection to the primary.
//!
//! Each host in `store.url` is tried in turn, starting with the one that worked last. On a host,
//! these steps must all succeed:
//!
//! 1. Log in, with each known password in turn for as long as the server rejects them.
//! 2. Check the server's version and settings.
//! 3. Create the schema if it is missing, and check it. Diagnostics skip this step.

mod address;
mod login;

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_postgres::Client;

use self::login::Login;
use super::{
    connect_error::{Cause, ConnectError, classify, describe_error},
    server::{self, GUIDE, Server},
    tls_connector::Tls,
};
use crate::{
    store::{
        CredentialSource, Credentials, PostgresAddress, Settings, checks::address::AddressCheck,
    },
    telemetry::log::with_sources,
};

/// The default `connect_timeout`, unless `store.timeout` is longer. A login takes many round trips
/// and starts a new server process.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How a new connection treats the schema `oncegate`, which holds the store's tables.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Schema {
    Create,
    /// Neither creates nor checks it. Diagnostics use this, because they must change nothing.
    Ignore,
}

/// A connection that has passed the checks.
pub(super) struct Connection {
    /// The address check shares this while it compares two servers.
    pub(super) login: Arc<Login>,
    /// The version, settings and schema that the server had when the connection was opened.
    pub(super) server: Server,
}

impl Connection {
    /// Returns the server's latest `WARNING` notice since the previous call. A commit whose wait
    /// for a standby was cancelled succeeds with such a notice, which arrives before the result.
    pub(super) fn take_warning(&self) -> Option<String> {
        self.login.warning.lock().take()
    }
}

/// Opens connections to the servers in `store.url`.
pub(super) struct Connector {
    pub(super) address: PostgresAddress,
    pub(super) tls: Tls,
    pub(super) timeout: Duration,
    pub(super) assume_durable: bool,
    credentials: CredentialSource,
    namespace: String,
    address_check: Option<Arc<AddressCheck>>,
    /// The pool's connections, each with the ID of a server that it has reached.
    logins: Mutex<Vec<(String, Weak<Login>)>>,
    /// Whether a connection has found the schema. If it is missing after that, records were lost,
    /// so it is not created again.
    has_seen_schema: AtomicBool,
    /// The index of the host that worked last. It is tried first, so a dead host does not delay
    /// every connection.
    last_working_host: AtomicUsize,
}

impl Connector {
    pub(super) fn new(
        settings: &Settings,
        address: &PostgresAddress,
        address_check: Option<Arc<AddressCheck>>,
    ) -> Result<Self, ConnectError> {
        Ok(Self {
            address: address.clone(),
            tls: Tls::new(settings)?,
            timeout: settings.timeout,
            assume_durable: settings.assume_durable,
            credentials: settings.rotation.url.clone(),
            namespace: settings.namespace.clone(),
            address_check,
            logins: Mutex::default(),
            has_seen_schema: AtomicBool::new(false),
            last_working_host: AtomicUsize::new(0),
        })
    }

    pub(super) async fn connect(&self, schema: Schema) -> Result<Connection, ConnectError> {
        let candidates = self
            .credentials
            .candidates(&self.address.credentials, self.timeout)
            .await;
        let default_timeout = CONNECT_TIMEOUT.max(self.timeout);
        let limit = self.address.connect_timeout.unwrap_or(default_timeout);

        let hosts = &self.address.hosts;
        let first = self.last_working_host.load(Relaxed);
        let mut messages = Vec::new();
        let mut causes = Vec::new();
        for offset in 0..hosts.len() {
            let index = (first + offset) % hosts.len();
            let (host, port) = &hosts[index];

            let attempt = timeout(limit, self.connect_to(host, *port, &candidates, schema)).await;
            let error = match attempt {
                Ok(Ok(connection)) => {
                    self.last_working_host.store(index, Relaxed);
                    return Ok(connection);
                }
                Ok(Err(error)) => error,
                Err(_) => {
                    ConnectError::new(Cause::Unreachable, format!("no reply within {limit:?}"))
                }
            };
            messages.push(format!("PostgreSQL at {host} port {port}: {error}"));
            causes.push(error.cause);
        }

        // The message names every host, but the error has only one cause. `Cause` declares its
        // variants in order of precedence, so the minimum is the one to report.
        let cause = causes.into_iter().min().unwrap_or(Cause::Unusable);
        Err(ConnectError::new(cause, messages.join(". ")))
    }

    async fn connect_to(
        &self,
        host: &str,
        port: u16,
        candidates: &[Credentials],
        schema: Schema,
    ) -> Result<Connection, ConnectError> {
        let login = Arc::new(self.log_in_with_any(host, port, candidates).await?);

        let mut server = describe_server(&login.client).await?;
        self.check_server(&server)?;
        if schema == Schema::Create {
            self.report(&server.id, &login);
            server = self.prepare_schema(&login.client, server).await?;
        }

        Ok(Connection { login, server })
    }

    async fn log_in_with_any(
        &self,
        host: &str,
        port: u16,
        candidates: &[Credentials],
    ) -> Result<Login, ConnectError> {
        let mut rejection = ConnectError::new(Cause::Rejected, "no credentials".to_owned());
        for credentials in candidates {
            match self.log_in(host, port, credentials).await {
                Ok(login) => {
                    let preferred = &candidates[0];
                    self.credentials.record_accepted(credentials, preferred);
                    return Ok(login);
                }
                Err(error) if error.cause == Cause::Rejected => rejection = error,
                Err(error) => return Err(error),
            }
        }
        Err(rejection)
    }

    /// Fails if the server cannot be used, whatever its schema contains.
    fn check_server(&self, server: &Server) -> Result<(), ConnectError> {
        if let Some(refusal) = server.refusal(self.assume_durable) {
            return Err(ConnectError::new(Cause::Unusable, refusal));
        }

        // A primary can be read-only too, through `default_transaction_read_only`. It can still
        // serve replays, so it is accepted, with three exceptions: `store.url` demands a writable
        // server, another host may now be the primary, or the tables have yet to be created.
        let has_other_hosts = self.address.hosts.len() > 1;
        let needs_writes = self.address.requires_writes || has_other_hosts || !server.has_tables();
        if server.is_read_only && needs_writes {
            let obstacle = server.write_obstacle().unwrap_or_default();
            return Err(ConnectError::new(Cause::ReadOnly, obstacle));
        }
        Ok(())
    }

    /// Creates the schema if necessary, and checks it. Returns the state of the server afterwards.
    async fn prepare_schema(
        &self,
        client: &Client,
        mut server: Server,
    ) -> Result<Server, ConnectError> {
        if !server.has_tables() && !self.has_seen_schema.load(Relaxed) {
            server = create_schema(client, &server).await?;
        }
        if let Some(refusal) = server.schema_refusal() {
            return Err(ConnectError::new(Cause::Unusable, refusal));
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
    Server::decode(&reply).map_err(|error| ConnectError::new(Cause::Unusable, with_sources(&error)))
}

/// Creates the schema, and returns the state of the server afterwards.
///
/// If several instances start together, the catalog's unique indexes let only one succeed. The
/// others then find its schema, so their failure is ignored.
async fn create_schema(client: &Client, before: &Server) -> Result<Server, ConnectError> {
    let created = client.batch_execute(&before.create_schema_sql()).await;
    if created.is_err() {
        // The failed transaction is still open, and would make the next query fail.
        let rolled_back = client.batch_execute("ROLLBACK").await;
        rolled_back.map_err(|error| classify(&error))?;
    }

    let after = describe_server(client).await?;
    if let Err(error) = created
        && !after.has_tables()
    {
        let cause = describe_error(&error);
        let message = format!("cannot create the schema oncegate: {cause}; see {GUIDE}");
        return Err(ConnectError::new(Cause::Unusable, message));
    }
    Ok(after)
}
