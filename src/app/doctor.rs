//! The checks behind `oncegate doctor`. They do not start the proxy or modify records.

mod dns;

use std::{
    collections::BTreeMap,
    error::Error,
    time::{Duration, Instant},
};

use http::HeaderName;
use oncegate_core::idempotency::{
    identity::header_names::is_credential_header,
    policy::{BodyHeader, Mode, ScopeRules},
};

use super::{certificates, fd_limit};
pub(crate) use crate::store::{
    backend::finding::{CheckStatus, Finding},
    checks::unresolved::{MAX_PAUSE, UnknownCount},
};
use crate::{
    admin::token_file::{TokenFile, TokenFileError},
    config::Settings,
    plural::pluralize,
    proxy::protect::forward_auth::stranger::{StrangerLookup, look_up_stranger},
    report::Instances,
    runtime::descriptors,
    store::{
        self, Location,
        checks::{
            encryption,
            id_settings::{self, Peers},
            unresolved,
        },
        open,
    },
    telemetry::{log::with_sources, timestamp},
    tls::{ExpiryStatus, Validity},
    upstream::{self, ConnectError, Upstream},
};

const UNKNOWN_OUTCOMES: &str = "unknown outcomes";
pub(crate) const FIX_STORE: &str =
    "fix any other problems with the store, and run this command again";

/// The result of [`run_checks`].
pub(crate) struct CheckResults {
    pub(crate) findings: Vec<Finding>,
    pub(crate) is_store_reachable: bool,
    /// Whether the store shows that no route has enforced on it yet.
    pub(crate) is_store_new: bool,
}

/// Checks DNS, the upstream, lookup services, the store, the certificates, the file descriptor
/// limit and the admin settings.
pub(crate) async fn run_checks(settings: &Settings) -> CheckResults {
    // The checks run one after another, because they measure latency, and the store's disk sync
    // would distort concurrent measurements.
    let mut findings = dns::check(settings).await;
    findings.push(check_upstream(settings).await);
    findings.extend(check_health_uri(&settings.upstream).await);
    findings.extend(check_forward_auth(settings).await);
    for (url, service) in &settings.proxy.lookup_services {
        findings.push(check_lookup_service(url, service).await);
    }

    let store_findings = open::inspect(&settings.store).await;
    let is_store_reachable = store_findings
        .iter()
        .all(|finding| finding.severity != CheckStatus::Unreachable);
    findings.extend(store_findings);

    let instances = if is_store_reachable && settings.store.location.is_shared() {
        Instances::decode(open::read_statuses(&settings.store).await)
    } else {
        Instances::default()
    };
    let peers = instances.peers(&settings.routes, &settings.store.hash_key);

    let mut is_store_new = false;
    if is_store_reachable && settings.store.location != Location::Memory {
        // `diagnose` reports what a start with these ID settings would do, given the stored ones.
        let own = settings.id_settings();
        let stored = open::read_settings(&settings.store).await;
        is_store_new = matches!(stored, Ok(None));
        findings.extend(id_settings::diagnose(&own, stored, &peers));
        findings.extend(encryption::diagnose(&settings.store).await);
        findings.extend(open::inspect_address(&settings.store).await);
    }
    findings.extend(check_instances(instances, peers));

    for (section, validity) in certificates::configured(settings) {
        findings.push(check_certificate(section, validity));
    }
    findings.push(check_fd_limit(settings));
    findings.push(check_admin(settings));

    CheckResults {
        findings,
        is_store_reachable,
        is_store_new,
    }
}

/// Compares the live instances with each other, and then with the file.
///
/// Nothing here is an error, or `oncegate doctor && oncegate reload` could not end a difference.
fn check_instances(instances: Instances, peers: Peers) -> Vec<Finding> {
    let check = "instances";
    let count = instances.serving_count();
    let mut findings = Vec::new();

    if let Some(found) = instances.disagreement() {
        // This file may be the wrong one, so no instance is blamed for lacking it.
        let message = format!("{} ({})", found.title, found.details.join("; "));
        let remedy = found.remedy.unwrap_or_default();
        findings.push(Finding::warning(check, message, remedy));
    } else if count > 1 {
        // With one instance, other routes only mean that the file is being checked before a reload.
        findings.push(match peers.with_other_settings {
            Some(names) => Finding::warning(
                check,
                format!("other routes than this file's run on {names}"),
                Instances::REMEDY,
            ),
            None => Finding::ok(
                check,
                format!("{count} running, with the routes of this file"),
            ),
        });
    }

    findings.extend(instances.gap.map(|gap| Finding::warning(check, gap, "")));
    findings
}

/// Connects to each URL, and reports the first that is unreachable.
async fn check_upstream(settings: &Settings) -> Finding {
    let check = "upstream";
    let targets = &settings.upstream.targets;
    let started = Instant::now();

    for target in targets {
        let single_target = settings.upstream.with_only(target);
        let Err(error) = upstream::check_connectivity(&single_target).await else {
            continue;
        };

        let message = if targets.len() > 1 {
            format!("{target}: {error}")
        } else {
            error.to_string()
        };
        let remedy = "check upstream.url and that your API is running; clients get 502 while it \
                      is unreachable";
        return Finding::unreachable(check, message, remedy);
    }

    let millis = started.elapsed().as_secs_f64() * 1000.0;
    Finding::ok(check, format!("connected in {millis:.1} ms"))
}

/// Sends the health check to each address, and warns unless it gets a 2xx.
async fn check_health_uri(settings: &upstream::Settings) -> Vec<Finding> {
    let check = "health check";
    let mut findings = Vec::new();

    for target in &settings.targets {
        let results = Upstream::new(settings.with_only(target)).check_once().await;

        for result in &results {
            let message = result.to_string();
            if result.needs_attention(&results) {
                findings.push(Finding::warning(check, message, result.answer.remedy()));
            } else if result.answer.is_success() {
                findings.push(Finding::ok(check, message));
            }
        }
    }

    findings
}

const LOOKUP_REMEDY: &str = "make the endpoint answer 401 to an invalid credential, or choose \
    another request that needs a login and names the user; if there is none, see \
    docs/guides/caller-scope.md#globally-unique-keys";

/// What a lookup without a client has of the headers in `caller_headers.from_body`.
struct MappedHeaders<'s> {
    /// These get the invented credential.
    invented: Vec<&'s HeaderName>,
    /// The first header that is no credential, such as an application ID.
    missing: Option<&'s HeaderName>,
}

impl<'s> MappedHeaders<'s> {
    fn of(scopes: &[&'s ScopeRules]) -> Self {
        let mut invented = Vec::new();
        let mut missing = None;

        for scope in scopes {
            let verified = scope.forward_auth.as_ref().map(|auth| &auth.headers);
            for BodyHeader { name, .. } in &scope.caller_headers.from_body {
                if is_credential_header(name) || verified.is_some_and(|list| list.contains(name)) {
                    invented.push(name);
                } else {
                    missing.get_or_insert(name);
                }
            }
        }
        Self { invented, missing }
    }
}

/// Asks each `forward-auth` endpoint once who holds an invented credential.
async fn check_forward_auth(settings: &Settings) -> Vec<Finding> {
    let check = "forward-auth";

    let health_uri = settings.upstream.health_uri.as_ref();
    let public_origin = health_uri.and_then(|uri| uri.origin.as_ref());

    let mut endpoints = BTreeMap::<_, Vec<_>>::new();
    for route in settings.routes.all() {
        if let Some(auth) = &route.policy.scope.forward_auth
            && route.policy.mode != Mode::Off
        {
            let pattern = route.matcher.expanded_host().map(ToString::to_string);
            let host = pattern
                .filter(|host| !host.starts_with('*'))
                .or_else(|| public_origin.map(|origin| origin.authority.to_string()));
            let body = auth.body.as_ref().map(ToString::to_string);
            let endpoint = (auth.request.to_string(), host.unwrap_or_default(), body);
            endpoints.entry(endpoint).or_default().push((auth, route));
        }
    }

    let mut findings = Vec::new();
    for ((mut name, host, body), routes) in endpoints {
        let (auth, first_route) = routes[0];
        let policies = Vec::from_iter(routes.iter().map(|(_, route)| &route.policy));
        let scopes = Vec::from_iter(policies.iter().map(|policy| &policy.scope));
        let MappedHeaders { invented, missing } = MappedHeaders::of(&scopes);

        let lookup = look_up_stranger(&settings.upstream, &host, auth, &policies, &invented).await;
        // Lookups by POST may differ only in their bodies.
        if body.is_some() {
            name += &format!(" of route `{}`", first_route.name);
        }
        if !host.is_empty() {
            name += &format!(" on {}", settings.routes.expansions.name(host));
        }

        findings.push(match lookup {
            Ok(StrangerLookup::Identified) => Finding::error(
                check,
                format!(
                    "{name} gives an ID to an invented credential; everyone with that ID shares \
                     stored responses, and can get a false `cancelled`"
                ),
                LOOKUP_REMEDY,
            ),
            // The endpoint may refuse the lookup for that header alone, whatever its credential is.
            Ok(StrangerLookup::Refused(_) | StrangerLookup::Inconclusive(_))
                if let Some(header) = missing =>
            {
                Finding::warning(
                    check,
                    format!("cannot test {name}: it may need a real {header}"),
                    "send it that header and an invented credential, and check that it gives no ID",
                )
            }
            Ok(StrangerLookup::Inconclusive(status)) => Finding::warning(
                check,
                format!("cannot test {name}: it answered {}", status.as_u16()),
                format!(
                    "check forward_auth.request; if the API requires its public host, make \
                     upstream.health_uri a URL with that host; otherwise {LOOKUP_REMEDY}"
                ),
            ),
            Ok(StrangerLookup::Failed(answer)) => {
                let message = format!("cannot test {name}: it {answer}");
                Finding::warning(check, message, answer.remedy())
            }
            Ok(StrangerLookup::Refused(status)) => {
                let status = status.as_u16();
                // This is no warning, because nothing that the operator does could end it.
                let message = format!(
                    "{name} gives no ID to an invented credential ({status}), but \
                     forward_auth.identity is not tested: send a request with a real credential, \
                     and run `oncegate report`"
                );
                Finding::ok(check, message)
            }
            Err(error) => Finding::warning(
                check,
                format!("cannot test {name}: {error}"),
                "check forward_auth.request",
            ),
        });
    }
    findings
}

async fn check_lookup_service(url: &str, service: &upstream::Settings) -> Finding {
    let check = "lookup service";
    let Err(error) = upstream::check_connectivity(service).await else {
        return Finding::ok(check, format!("connected to {url}"));
    };

    let message = format!("{url}: {}", describe_lookup_error(&error));
    let remedy = "check probe.upstream and that the service is running; outcomes stay unknown \
         while it is unreachable";
    Finding::unreachable(check, message, remedy)
}

/// Describes a failed connection to a lookup service, whose address is in `probe.upstream`. The
/// errors' own messages for `Resolve` and `Connect` would name `upstream.url` instead.
fn describe_lookup_error(error: &ConnectError) -> String {
    match error {
        ConnectError::Resolve(cause) => {
            format!("cannot resolve the upstream (probe.upstream): {cause}")
        }
        ConnectError::Connect(cause) => {
            format!("cannot connect to the upstream (probe.upstream): {cause}")
        }
        ConnectError::ConnectTimeout
        | ConnectError::NoDescriptor(_)
        | ConnectError::Unlisted
        | ConnectError::Down
        | ConnectError::Handshake(_)
        | ConnectError::Tls(_)
        | ConnectError::NotHttp2 => error.to_string(),
    }
}

fn check_certificate(section: &str, validity: Validity) -> Finding {
    let check = format!("certificate {section}");
    let from = timestamp::format_unix(validity.not_before);
    let until = timestamp::format_unix(validity.not_after);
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
    let Some(allowed) = fd_limit::hard_limit() else {
        return Finding::ok(check, "no limit");
    };

    let needed = fd_limit::needed(settings);
    if allowed < needed {
        let message = format!("limit is {allowed}, but up to {needed} may be needed");
        return Finding::warning(check, message, descriptors::REMEDY);
    }

    Finding::ok(check, format!("limit is {allowed}, up to {needed} needed"))
}

fn check_admin(settings: &Settings) -> Finding {
    let check = "admin";
    let Some(address) = &settings.admin.listen else {
        let message =
            "disabled: no health checks or metrics, and unknown outcomes cannot be resolved";
        return Finding::warning(check, message, "set admin.listen");
    };

    if settings.admin.token.is_some() {
        return Finding::ok(check, format!("{address}, token configured"));
    }
    if let Some(file) = &settings.admin.token_file {
        return check_token_file(address, file);
    }

    let message = "no token: `oncegate keys` and `oncegate drain` will not work";
    let remedy = "set admin.token, for example to \"${file:/run/secrets/oncegate-admin}\"";
    Finding::warning(check, message, remedy)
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
/// instance is running. Returns `None` for an unused database, and for the stores that only the
/// running instance can open.
pub(crate) async fn check_unknown_in_store(
    settings: &store::Settings,
    is_store_new: bool,
) -> Option<Finding> {
    let unusable = |error: &dyn Error| uncounted(&with_sources(error), FIX_STORE);

    match settings.location {
        Location::Memory | Location::File(_) => return None,
        // Opening an unused database would create the schema. A database without stored ID settings
        // has no records to count.
        Location::Postgres(_) => match open::read_settings(settings).await {
            Ok(Some(_)) => {}
            Ok(None) => return None,
            Err(error) => return Some(unusable(&*error)),
        },
        Location::Redis(_) | Location::Sentinel(_) | Location::Cluster(_) => {}
    }

    // Counting needs no replication. The wait for replicas is turned off, because with Redis it
    // would write a key, only to see whether the replicas acknowledge it.
    let without_replicas = store::Settings {
        wait_replicas: 0,
        ..settings.clone()
    };
    let store = match open(&without_replicas).await {
        Ok(store) => store,
        Err(error) => return Some(unusable(&error)),
    };

    Some(match unresolved::try_count(&store).await {
        Ok(counted) => describe_unknown_count(counted, is_store_new),
        Err(error) => Finding::error(
            UNKNOWN_OUTCOMES,
            format!("cannot be counted: {}", with_sources(&error)),
            "look for a lock or a high load in the store, check its disk, or raise store.timeout",
        ),
    })
}

/// Returns the warning that the unknown records cannot be counted, for this `cause`.
pub(crate) fn uncounted(cause: &str, remedy: &str) -> Finding {
    let message = format!("cannot be counted: {cause}");
    Finding::warning(UNKNOWN_OUTCOMES, message, remedy)
}

/// Returns the finding about the unknown records, which is a warning if there are or may be any.
pub(crate) fn describe_unknown_count(counted: UnknownCount, is_store_new: bool) -> Finding {
    let check = UNKNOWN_OUTCOMES;
    let UnknownCount {
        totals,
        unreadable,
        is_complete,
    } = counted;
    let count = totals.count;
    let expiring = totals.expiring;

    if count == 0 && unreadable > 0 {
        let message = format!(
            "none found, but {} cannot be read",
            pluralize(unreadable, "record")
        );
        let remedy = "see `oncegate keys list --state unreadable`";
        return Finding::warning(check, message, remedy);
    }
    // The first instance builds the index, and only a route that enforces leaves unknown records.
    if count == 0 && (is_complete || is_store_new) {
        return Finding::ok(check, "none");
    }
    if count == 0 {
        let message = "none found, but the index is not built yet, too large or unreadable";
        let remedy = "check all records with `oncegate keys list --state unknown`";
        return Finding::warning(check, message, remedy);
    }

    let at_least = counted.qualifier();
    let oldest_age = format_whole_seconds(totals.oldest_age);
    let earliest_expiry = format_whole_seconds(totals.earliest_expiry);
    let message = format!(
        "{at_least}{count} unresolved, {expiring} near the end of retention; the oldest is \
         {oldest_age} old, and the first expires in {earliest_expiry}"
    );
    let remedy = "resolve them before they expire: see `oncegate keys list --state unknown`";
    Finding::warning(check, message, remedy)
}

fn format_whole_seconds(duration: Duration) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_secs(duration.as_secs()))
}
