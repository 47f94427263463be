//! The checks of `oncegate doctor` and of a reload. They write nothing, and do not create the
//! schema.

use std::{net::IpAddr, time::Instant};

use super::{
    connect::{ConnectError, Connection, Connector, Schema},
    server::{FAILOVER_REMEDY, FAILOVER_RISK, GUIDE},
};
use crate::{
    store::{OpenError, PostgresAddress, Settings, SslMode, backend::finding::Finding},
    tls::Verification,
};

async fn connect(
    settings: &Settings,
    address: &PostgresAddress,
) -> Result<Connection, ConnectError> {
    Box::pin(Connector::new(settings, address, Schema::Ignore)?.connect()).await
}

/// Checks the server, the schema and replication.
pub(in crate::store) async fn inspect(
    settings: &Settings,
    address: &PostgresAddress,
) -> Vec<Finding> {
    let started = Instant::now();
    let server = match connect(settings, address).await {
        Ok(connection) => connection.server,
        Err(error) if error.is_transient() => {
            let remedy = "check store.url and that PostgreSQL is running; requests with a key get \
                 503 until then";
            return vec![Finding::unreachable("store", error.to_string(), remedy)];
        }
        Err(error) => return vec![Finding::error("store", error.to_string(), "")],
    };
    let millis = started.elapsed().as_secs_f64() * 1000.0;
    let store = match server.write_obstacle() {
        Some(obstacle) => Finding::error("store", obstacle, "new keys get 503 until this ends"),
        None => Finding::ok(
            "store",
            format!(
                "PostgreSQL {}, a primary; connected in {millis:.1} ms",
                server.version
            ),
        ),
    };
    let check = "store schema";
    let schema = match server.schema_refusal() {
        None => Finding::ok(
            check,
            format!("version {}", server.schema_versions().unwrap_or_default().0),
        ),
        // Missing tables make the schema unusable for now, but startup creates them if the role is
        // allowed to.
        Some(_) if !server.has_tables() && server.may_create => {
            Finding::ok(check, "will be created on the first start")
        }
        Some(_) if !server.has_tables() => Finding::error(
            check,
            "missing, and the role cannot create it",
            format!("see {GUIDE}"),
        ),
        Some(refusal) => Finding::error(check, refusal, ""),
    };
    let check = "store replication";
    let replication = if let Some(message) = server.missing_standby() {
        Finding::error(
            check,
            message,
            "start the standby, or correct `synchronous_standby_names`",
        )
    } else if server.has_failover_risk(address.hosts.len()) {
        Finding::warning(check, FAILOVER_RISK, FAILOVER_REMEDY)
    } else if server.is_synchronous() {
        Finding::ok(check, "commits wait for a synchronous standby")
    } else {
        Finding::ok(check, "no standby")
    };
    [store, schema, replication]
        .into_iter()
        .chain(check_tls(settings, address))
        .collect()
}

/// Warns if a server on another machine could be impersonated.
fn check_tls(settings: &Settings, address: &PostgresAddress) -> Option<Finding> {
    let is_local = |host: &str| {
        host.starts_with('/')
            || host == "localhost"
            || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    };
    let (host, _) = address.hosts.iter().find(|(host, _)| !is_local(host))?;
    let verification = settings
        .tls
        .as_ref()
        .map_or(Verification::None, |client| client.settings.verification);
    (address.ssl_mode < Some(SslMode::Require) || verification == Verification::None).then(|| {
        let message = format!(
            "{host} is not verified, so an attacker on the network could read and change records"
        );
        let remedy = "add sslmode=verify-full to store.url, and sslrootcert=FILE for a private CA";
        Finding::warning("store tls", message, remedy)
    })
}

/// Logs in to the primary with the credentials in `settings`.
pub(in crate::store) async fn check_credentials(
    settings: &Settings,
    address: &PostgresAddress,
) -> Result<(), String> {
    connect(settings, address)
        .await
        .map(drop)
        .map_err(|error| error.to_string())
}

/// Returns whether the schema has been created.
pub(in crate::store) async fn has_tables(
    settings: &Settings,
    address: &PostgresAddress,
) -> Result<bool, OpenError> {
    Ok(connect(settings, address)
        .await
        .map_err(|error| OpenError::Unusable(error.to_string()))?
        .server
        .has_tables())
}
