//! Times the resolution of each configured host name. Every timeout on connecting includes DNS, so
//! a slow name server otherwise looks like an unreachable host.

use std::{collections::BTreeSet, io, time::Duration};

use futures_util::future::join_all;
use tokio::{
    net::lookup_host,
    time::{Instant, timeout},
};

use super::Finding;
use crate::{
    config::Settings,
    host_port::is_host_name,
    jwt::{self, JwksSource, Trust},
    store::{self, Location, RedisEndpoint},
    telemetry::otlp::Tracer,
    upstream::{self, Target},
};

/// How long to wait beyond a host's limit, to show how slow DNS is. By default, glibc asks the
/// second name server after 5 seconds.
const EXTRA_WAIT: Duration = Duration::from_secs(6);

const SLOW_REMEDY: &str = "check that each name server in /etc/resolv.conf answers; see \
                           docs/troubleshooting.md#dns-is-slow";

/// Returns one finding for each host name. A problem is only a warning, because the host may be one
/// of several, and other checks fail if the upstream or the store is unreachable.
pub(super) async fn check(settings: &Settings) -> Vec<Finding> {
    let hosts = configured_hosts(settings);
    let names = hosts.iter().filter(|host| is_host_name(&host.name));

    join_all(names.map(|host| host.check(lookup_host((host.name.as_str(), 0))))).await
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Host {
    name: String,
    limit: Duration,
    /// What a message calls `limit`.
    limit_name: &'static str,
}

impl Host {
    fn new(name: &str, limit: Duration, limit_name: &'static str) -> Self {
        Self {
            name: name.to_owned(),
            limit,
            limit_name,
        }
    }

    async fn check<T>(&self, resolving: impl Future<Output = io::Result<T>>) -> Finding {
        let check = "dns";
        let Self {
            name,
            limit,
            limit_name,
        } = self;

        let started = Instant::now();
        let result = timeout(limit.saturating_add(EXTRA_WAIT), resolving).await;
        let elapsed = started.elapsed();

        let message = match &result {
            Ok(Ok(_)) => format!(
                "{name} resolved in {:.1} ms",
                elapsed.as_secs_f64() * 1000.0
            ),
            Ok(Err(error)) => format!("{name} cannot be resolved: {error}"),
            Err(_) => format!("{name} is still not resolved after {elapsed:.0?}"),
        };

        if elapsed > *limit {
            let message = format!("{message}; DNS takes longer than {limit_name} ({limit:?})");
            return Finding::warning(check, message, SLOW_REMEDY);
        }
        match result {
            Ok(Ok(_)) => Finding::ok(check, message),
            Ok(Err(_)) | Err(_) => {
                Finding::warning(check, message, "check the name and /etc/resolv.conf")
            }
        }
    }
}

fn configured_hosts(settings: &Settings) -> BTreeSet<Host> {
    let mut hosts = BTreeSet::from_iter(upstream_hosts(&settings.upstream));
    for service in settings.proxy.lookup_services.values() {
        hosts.extend(upstream_hosts(service));
    }
    hosts.extend(store_hosts(&settings.store));

    if let Some(jwt) = &settings.jwt
        && let Trust::Jwks(JwksSource::Url(url)) = &jwt.trust
    {
        let limit_name = "the timeout for jwt.jwks";
        hosts.insert(Host::new(&url.host, jwt::FETCH_TIMEOUT, limit_name));
    }

    if let Some(collector) = Tracer::collector(&settings.telemetry) {
        let limit_name = "the timeout for trace export";
        hosts.insert(Host::new(&collector.host, collector.timeout, limit_name));
    }
    hosts
}

fn upstream_hosts(settings: &upstream::Settings) -> impl Iterator<Item = Host> {
    let limit = settings.connect_timeout;

    settings
        .targets
        .iter()
        .filter_map(move |target| match target {
            Target::Tcp { host, .. } | Target::Tls { host, .. } => {
                Some(Host::new(host, limit, "upstream.connect_timeout"))
            }
            Target::Unix(_) => None,
        })
}

fn store_hosts(settings: &store::Settings) -> Vec<Host> {
    let redis = |name: &str| Host::new(name, settings.timeout, "store.timeout");

    match &settings.location {
        Location::Memory | Location::File(_) => Vec::new(),
        Location::Postgres(url) => {
            let limit = url.time_to_connect(settings.timeout);
            let postgres = |name: &str| Host::new(name, limit, "connect_timeout in store.url");
            url.hosts.iter().map(|(name, _)| postgres(name)).collect()
        }
        Location::Redis(url) => match &url.endpoint {
            RedisEndpoint::Tcp(name, _) | RedisEndpoint::Tls(name, _) => vec![redis(name)],
            RedisEndpoint::Unix(_) => Vec::new(),
        },
        Location::Sentinel(url) => url.sentinels.iter().map(|(name, _)| redis(name)).collect(),
        Location::Cluster(url) => url.seeds.iter().map(|(name, _)| redis(name)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::app::doctor::CheckStatus;

    async fn check_answer_after(millis: u64, answer: io::Result<()>) -> Finding {
        let resolving = async {
            sleep(Duration::from_millis(millis)).await;
            answer
        };
        let host = Host::new("redis", Duration::from_secs(1), "store.timeout");
        host.check(resolving).await
    }

    #[tokio::test(start_paused = true)]
    async fn answer_is_ok_only_within_the_limit() {
        let in_time = check_answer_after(900, Ok(())).await;
        assert_eq!(in_time, Finding::ok("dns", "redis resolved in 900.0 ms"));

        let late = check_answer_after(5000, Ok(())).await;
        let message = "redis resolved in 5000.0 ms; DNS takes longer than store.timeout (1s)";
        assert_eq!(late, Finding::warning("dns", message, SLOW_REMEDY));
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_name_is_not_called_slow() {
        let finding = check_answer_after(1, Err(io::Error::other("unknown name"))).await;

        assert_eq!(finding.severity, CheckStatus::Warning);
        assert_eq!(finding.message, "redis cannot be resolved: unknown name");
    }
}
