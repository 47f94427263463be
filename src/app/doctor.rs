//! The checks behind `oncegate doctor`. They do not start the proxy, modify records or send
//! requests upstream.

use std::time::{Duration, Instant};

use super::{certificates, fd_limit};
pub(crate) use crate::store::{
    backend::finding::{CheckStatus, Finding},
    checks::unresolved::UnknownTotals,
};
use crate::{
    admin::token_file::{TokenFile, TokenFileError},
    config::Settings,
    store::{
        self, Location,
        checks::{id_settings, unresolved},
        open,
    },
    telemetry::timestamp,
    tls::{ExpiryStatus, Validity},
    upstream,
};

/// Checks the upstream, lookup services, the store, the certificates, the file descriptor limit and
/// the admin settings. Also returns whether the store is reachable.
pub(crate) async fn run_checks(settings: &Settings) -> (Vec<Finding>, bool) {
    // Run sequentially: the checks measure latency, and the store's disk sync would distort
    // concurrent measurements.
    let mut results = vec![check_upstream(settings).await];
    for (url, service) in &settings.proxy.lookup_services {
        results.push(check_lookup_service(url, service).await);
    }
    let store_findings = open::inspect(&settings.store).await;
    let is_reachable = store_findings
        .iter()
        .all(|finding| finding.severity != CheckStatus::Unreachable);
    results.extend(store_findings);
    if is_reachable && settings.store.location != Location::Memory {
        results.extend(id_settings::diagnose(
            &settings.id_settings(),
            open::read_settings(&settings.store).await,
        ));
    }
    results.extend(
        certificates::configured(settings)
            .map(|(section, validity)| check_certificate(section, validity)),
    );
    results.push(check_fd_limit(settings));
    results.push(check_admin(settings));
    (results, is_reachable)
}

/// Connects to each URL, and reports the first that is unreachable.
async fn check_upstream(settings: &Settings) -> Finding {
    let (started, targets) = (Instant::now(), &settings.upstream.targets);
    for target in targets {
        let single_target = upstream::Settings {
            targets: vec![target.clone()],
            ..settings.upstream.clone()
        };
        if let Err(error) = upstream::check_connectivity(&single_target).await {
            let message = if targets.len() > 1 {
                format!("{target}: {error}")
            } else {
                error.to_string()
            };
            let remedy = "check upstream.url and that your API is running; clients get 502 while \
                 it is unreachable";
            return Finding::unreachable("upstream", message, remedy);
        }
    }
    Finding::ok(
        "upstream",
        format!(
            "connected in {:.1} ms",
            started.elapsed().as_secs_f64() * 1000.0
        ),
    )
}

async fn check_lookup_service(url: &str, service: &upstream::Settings) -> Finding {
    let check = "lookup service";
    let Err(error) = upstream::check_connectivity(service).await else {
        return Finding::ok(check, format!("connected to {url}"));
    };
    let message = format!(
        "{url}: {}",
        error.to_string().replace("upstream.url", "probe.upstream")
    );
    let remedy = "check probe.upstream and that the service is running; outcomes stay unknown \
         while it is unreachable";
    Finding::unreachable(check, message, remedy)
}

fn check_certificate(section: &str, validity: Validity) -> Finding {
    let check = format!("certificate {section}");
    let [from, until] = [validity.not_before, validity.not_after].map(timestamp::format_unix);
    let remedy = format!("replace {section}.cert and {section}.key");
    match validity.status_at(timestamp::now_seconds()) {
        ExpiryStatus::Valid => Finding::ok(check, format!("valid until {until}")),
        ExpiryStatus::NotYetValid => {
            Finding::error(check, format!("not valid before {from}"), remedy)
        }
        ExpiryStatus::ExpiringSoon => {
            Finding::warning(check, format!("expires soon, at {until}"), remedy)
        }
        ExpiryStatus::Expired => Finding::error(check, format!("expired at {until}"), remedy),
    }
}

fn check_fd_limit(settings: &Settings) -> Finding {
    let check = "file descriptors";
    let (allowed, needed) = (fd_limit::hard_limit(), fd_limit::needed(settings));
    match allowed {
        Some(allowed) if allowed < needed => {
            let message = format!("limit is {allowed}, but up to {needed} may be needed");
            let remedy = "raise the limit (ulimit -n, or LimitNOFILE for systemd) or lower \
                 server.max_connections";
            Finding::warning(check, message, remedy)
        }
        Some(allowed) => Finding::ok(check, format!("limit is {allowed}, up to {needed} needed")),
        None => Finding::ok(check, "no limit"),
    }
}

fn check_admin(settings: &Settings) -> Finding {
    let check = "admin";
    match (&settings.admin.listen, &settings.admin.token) {
        (None, _) => {
            let message =
                "disabled: no health checks or metrics, and unknown outcomes cannot be resolved";
            Finding::warning(check, message, "set admin.listen")
        }
        (Some(address), None) if let Some(file) = &settings.admin.token_file => {
            check_token_file(address, file)
        }
        (Some(_), None) => {
            let message = "no token: `oncegate keys` and `oncegate drain` will not work";
            let remedy = "set admin.token, for example to \"${file:/run/secrets/oncegate-admin}\"";
            Finding::warning(check, message, remedy)
        }
        (Some(address), Some(_)) => Finding::ok(check, format!("{address}, token configured")),
    }
}

fn check_token_file(address: &str, file: &TokenFile) -> Finding {
    let check = "admin";
    let path = file.path.display();

    match file.read() {
        Ok(_) => Finding::ok(check, format!("{address}, token in {path}")),
        Err(TokenFileError::Io(error))
            if error.kind() == std::io::ErrorKind::NotFound && file.can_create() =>
        {
            let message = format!("{address}, `oncegate run` will write a token to {path}");
            Finding::ok(check, message)
        }
        Err(error) => {
            let message = format!("cannot use {path}: {error}");
            Finding::warning(check, message, "fix admin.token_file, or set admin.token")
        }
    }
}

/// Counts the unknown records in the index of a PostgreSQL or Redis store, which works even if no
/// instance is running. Returns `None` if the server is unusable, and for the stores that only the
/// running instance can open.
pub(crate) async fn check_unknown_in_store(settings: &store::Settings) -> Option<Finding> {
    match settings.location {
        Location::Memory | Location::File(_) => None,
        // Opening an unused database would create the schema. Without stored ID settings, it has no
        // records to count.
        Location::Postgres(_) if !matches!(open::read_settings(settings).await, Ok(Some(_))) => {
            None
        }
        Location::Postgres(_)
        | Location::Redis(_)
        | Location::Sentinel(_)
        | Location::Cluster(_) => {
            // Counting needs no replication, and a wait for replicas would write a dummy key to
            // Redis.
            let store = open(&store::Settings {
                wait_replicas: 0,
                ..settings.clone()
            })
            .await
            .ok()?;
            let (totals, is_complete) = unresolved::count(&store).await;
            Some(describe_unknown_totals(totals, is_complete))
        }
    }
}

/// Describes `totals`. `is_complete` states whether they include every unknown record.
pub(crate) fn describe_unknown_totals(totals: UnknownTotals, is_complete: bool) -> Finding {
    let check = "unknown outcomes";
    match (totals.count, is_complete) {
        (0, true) => Finding::ok(check, "none"),
        // This is the normal state of a store that has never been used.
        (0, false) => Finding::ok(
            check,
            "none indexed, but the index is not built yet; `oncegate keys list --state unknown` \
             checks all records",
        ),
        (count, _) => {
            let format =
                |time: Duration| humantime::format_duration(Duration::from_secs(time.as_secs()));
            let message = format!(
                "{}{count} unresolved, {} near the end of retention; the oldest is {} old, and the \
                 first expires in {}",
                if is_complete { "" } else { "at least " },
                totals.expiring,
                format(totals.oldest_age),
                format(totals.earliest_expiry),
            );
            let remedy =
                "resolve them before they expire: see `oncegate keys list --state unknown`";
            Finding::warning(check, message, remedy)
        }
    }
}
