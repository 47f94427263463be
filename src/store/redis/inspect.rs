//! Redis diagnostics for `oncegate doctor`: discovers the nodes and inspects each one. Also tests new credentials.

mod node;

use std::{collections::BTreeSet, time::Duration};

use redis::{Cmd, RedisError, Value, aio::MultiplexedConnection, cmd, from_redis_value};

use self::node::{NodeInspector, Role};
use super::{
    conn::{
        connect::{ConnectOptions, Drivers, format_endpoint, open, with_timeout},
        errors::TopologyKind,
    },
    preflight::{self, Requirements},
    router::{discovery::Discovery, sentinel, slots::ClusterView},
};
use crate::store::{
    Location, RedisEndpoint, SentinelAddress, Settings,
    finding::{CheckStatus, Finding},
};

/// Inspects every primary, and every replica that a failover could promote.
pub(in crate::store) async fn inspect(settings: &Settings) -> Vec<Finding> {
    let (endpoints, mut findings, options, requirements) = match discover(settings).await {
        Ok(found) => found,
        Err(findings) => return findings,
    };
    let multi_node = endpoints.len() > 1 || requirements.kind != TopologyKind::Standalone;
    let name = |endpoint: &RedisEndpoint| {
        if multi_node { format!("store {}", format_endpoint(endpoint)) } else { "store".to_owned() }
    };
    let inspector = |endpoint: RedisEndpoint, role| NodeInspector {
        name: name(&endpoint),
        endpoint,
        role,
        options: &options,
        requirements: &requirements,
        store_timeout: settings.timeout,
    };
    let mut replicas = BTreeSet::new();
    for endpoint in endpoints {
        let own_replicas = inspector(endpoint, Role::Primary).inspect(&mut findings).await;
        replicas.extend(own_replicas);
    }
    // Skip the replicas of a standalone server, which are not promoted automatically.
    if requirements.kind != TopologyKind::Standalone {
        for (host, port) in replicas {
            inspector(RedisEndpoint::Tcp(host, port), Role::Replica).inspect(&mut findings).await;
        }
    }
    findings
}

/// Logs in to each primary with the credentials in `settings`, and returns the first failure.
pub(in crate::store) async fn check_credentials(settings: &Settings) -> Result<(), String> {
    let (endpoints, _, options, requirements) = match discover(settings).await {
        Ok(found) => found,
        Err(findings) => return findings.into_iter().next().map_or(Ok(()), |finding| Err(finding.message)),
    };
    for endpoint in endpoints {
        // Holds the task that performs the connection's I/O. Dropping it closes the connection.
        let mut drivers = Drivers::new();
        let ping = async {
            let mut connection = open(&endpoint, &options, settings.timeout, &mut drivers).await?;
            query::<()>(&mut connection, &cmd("PING"), settings.timeout).await
        };
        if let Err(error) = ping.await {
            let (preflight::NodeError::Unreachable(text) | preflight::NodeError::Unusable(text)) =
                preflight::classify_error(&error, &requirements);
            return Err(format!("Redis at {}: {text}", format_endpoint(&endpoint)));
        }
    }
    Ok(())
}

/// The primaries, the findings from discovering them, and the settings to connect to them and to check them against.
type Discovered = (Vec<RedisEndpoint>, Vec<Finding>, ConnectOptions, Requirements);

/// Finds the primaries, or returns the findings that explain why there are none.
async fn discover(settings: &Settings) -> Result<Discovered, Vec<Finding>> {
    let node_options = ConnectOptions::for_redis(settings);
    let requirements = Requirements::new(settings, node_options.kind);
    match &settings.location {
        Location::Redis(address) => Ok((vec![address.endpoint.clone()], Vec::new(), node_options, requirements)),
        Location::Sentinel(address) => {
            match inspect_sentinels(address, ConnectOptions::for_sentinels(settings), settings.timeout).await {
                (Some(primary), finding) => Ok((vec![primary], vec![finding], node_options, requirements)),
                (None, finding) => Err(vec![finding]),
            }
        }
        Location::Cluster(address) => {
            let seeds = address.seeds.iter().map(|(host, port)| RedisEndpoint::Tcp(host.clone(), *port)).collect();
            let (finding, primaries) = inspect_cluster(seeds, &node_options, &requirements, settings.timeout).await;
            if primaries.is_empty() {
                Err(vec![finding])
            } else {
                Ok((primaries, vec![finding], node_options, requirements))
            }
        }
        Location::Memory | Location::File(_) | Location::Postgres(_) => Err(Vec::new()),
    }
}

/// Returns the primary reported by the Sentinels, and a finding on their health.
async fn inspect_sentinels(
    address: &SentinelAddress,
    options: ConnectOptions,
    store_timeout: Duration,
) -> (Option<RedisEndpoint>, Finding) {
    let (check, name) = ("store sentinels", &address.master);
    let endpoints: Vec<_> =
        address.sentinels.iter().map(|(host, port)| RedisEndpoint::Tcp(host.clone(), *port)).collect();
    let mut discovery = Discovery::new(options, store_timeout);
    discovery.set_endpoints(&endpoints);
    let replies = discovery.query_all(&sentinel::primary_query(name)).await;
    let unreachable: Vec<String> = replies
        .iter()
        .filter_map(|(endpoint, reply)| Some(format!("{}: {}", format_endpoint(endpoint), reply.as_ref().err()?)))
        .collect();
    // The second reply, to `SENTINEL MASTER`, alternates field names and values.
    let details = replies.iter().find_map(|(_, reply)| {
        let value = reply.as_ref().ok()?.get(1)?.as_ref().ok()?.clone();
        from_redis_value::<Vec<String>>(value).ok()
    });
    let details = details.unwrap_or_default();
    let detail = |name: &str| {
        details.iter().zip(details.iter().skip(1)).find(|(field, _)| *field == name).map(|(_, value)| value)
    };
    let (quorum, flags) = (detail("quorum").map_or("?", String::as_str), detail("flags").map_or("?", String::as_str));
    let primary = match sentinel::select_primary(name, replies) {
        Ok(primary) => primary,
        Err(error) => return (None, unreachable_finding(check, error)),
    };
    let message = format!(
        "{name} is at {}; {} of {} Sentinels replied; quorum is {quorum}",
        format_endpoint(&primary),
        endpoints.len() - unreachable.len(),
        endpoints.len(),
    );
    let finding = if !unreachable.is_empty() {
        let remedy = format!("restore the unreachable Sentinels, or failover may not work: {}", unreachable.join("; "));
        Finding::problem(CheckStatus::Warning, check, message, remedy)
    } else if flags != "master" {
        let message = format!("{message}; the primary's flags are {flags}");
        let remedy = "check the primary and its network path to the Sentinels";
        Finding::problem(CheckStatus::Warning, check, message, remedy)
    } else {
        Finding::ok(check, message)
    };
    (Some(primary), finding)
}

/// Returns a finding on slot coverage and the primaries, as reported by the first seed that replies.
async fn inspect_cluster(
    seeds: Vec<RedisEndpoint>,
    options: &ConnectOptions,
    requirements: &Requirements,
    store_timeout: Duration,
) -> (Finding, Vec<RedisEndpoint>) {
    let check = "store cluster";
    let mut last_error = preflight::NodeError::Unreachable("store.url lists no nodes".to_owned());
    for seed in seeds {
        let mut drivers = Drivers::new();
        let replies = async {
            let mut connection = open(&seed, options, store_timeout, &mut drivers).await?;
            let slots: Value = query(&mut connection, cmd("CLUSTER").arg("SLOTS"), store_timeout).await?;
            let info: Value = query(&mut connection, cmd("CLUSTER").arg("INFO"), store_timeout).await?;
            Ok::<_, RedisError>((slots, info))
        };
        match replies.await {
            Ok((slots, info)) => {
                let Some(view) = ClusterView::parse(&seed, slots, info) else {
                    last_error = preflight::NodeError::Unusable(format!(
                        "{} returned an invalid slot map",
                        format_endpoint(&seed)
                    ));
                    continue;
                };
                let primaries: BTreeSet<(String, u16)> = view
                    .ranges
                    .iter()
                    .filter_map(|(_, _, endpoint)| match endpoint {
                        RedisEndpoint::Tcp(host, port) | RedisEndpoint::Tls(host, port) => Some((host.clone(), *port)),
                        RedisEndpoint::Unix(_) => None,
                    })
                    .collect();
                let message = format!("{} primaries serve {} of 16384 slots", primaries.len(), view.served_slots());
                let finding = if view.healthy && view.served_slots() == 16_384 {
                    Finding::ok(check, message)
                } else {
                    let remedy = "keys in unserved slots get 503: run redis-cli --cluster check";
                    Finding::problem(CheckStatus::Error, check, message, remedy)
                };
                return (finding, primaries.into_iter().map(|(host, port)| RedisEndpoint::Tcp(host, port)).collect());
            }
            Err(error) => last_error = preflight::classify_error(&error, requirements),
        }
    }
    (unreachable_finding(check, last_error), Vec::new())
}

async fn query<T: redis::FromRedisValue>(
    connection: &mut MultiplexedConnection,
    command: &Cmd,
    store_timeout: Duration,
) -> Result<T, RedisError> {
    with_timeout(store_timeout, command.query_async(connection)).await
}

/// Returns the finding for a node that could not be inspected.
fn unreachable_finding(check: &str, error: preflight::NodeError) -> Finding {
    match error {
        preflight::NodeError::Unreachable(message) => {
            let remedy = "check store.url, the network, and that Redis is running and replies within store.timeout";
            Finding::problem(CheckStatus::Unreachable, check, message, remedy)
        }
        preflight::NodeError::Unusable(message) => {
            Finding::problem(CheckStatus::Unreachable, check, message, "check store.url")
        }
    }
}
