//! Redis diagnostics for `oncegate doctor`: discovers the nodes and inspects each one. Also tests
//! new credentials.

mod node;

use std::collections::BTreeSet;

use redis::{cmd, from_redis_value};

use self::node::{NodeInspector, Role};
use super::{
    conn::{
        connect::{ConnectOptions, Drivers, open, query},
        errors::TopologyKind,
    },
    preflight::{self, NodeError},
    router::{cluster, discovery::Discovery, sentinel, slots::SLOTS},
};
use crate::store::{Location, RedisEndpoint, SentinelAddress, Settings, backend::finding::Finding};

/// Inspects every primary, and every replica that a failover could promote.
pub(in crate::store) async fn inspect(settings: &Settings) -> Vec<Finding> {
    let options = ConnectOptions::for_redis(settings);
    let (endpoints, mut findings) = match discover(settings).await {
        Ok(found) => found,
        Err(findings) => return findings,
    };
    let multi_node = endpoints.len() > 1 || options.kind != TopologyKind::Standalone;
    let name = |endpoint: &RedisEndpoint| {
        if multi_node {
            format!("store {endpoint}")
        } else {
            "store".to_owned()
        }
    };
    let inspector = |endpoint: RedisEndpoint, role| NodeInspector {
        name: name(&endpoint),
        endpoint,
        role,
        options: &options,
    };
    let mut replicas = BTreeSet::new();
    for endpoint in endpoints {
        replicas.extend(
            inspector(endpoint, Role::Primary)
                .inspect(&mut findings)
                .await,
        );
    }
    // Skip the replicas of a standalone server, which are not promoted automatically.
    if options.kind != TopologyKind::Standalone {
        for (host, port) in replicas {
            inspector(RedisEndpoint::Tcp(host, port), Role::Replica)
                .inspect(&mut findings)
                .await;
        }
    }
    findings
}

/// Logs in to each primary with the credentials in `settings`, and returns the first failure.
pub(in crate::store) async fn check_credentials(settings: &Settings) -> Result<(), String> {
    let options = ConnectOptions::for_redis(settings);
    let (endpoints, _) = match discover(settings).await {
        Ok(found) => found,
        Err(findings) => {
            return findings
                .into_iter()
                .next()
                .map_or(Ok(()), |finding| Err(finding.message));
        }
    };
    for endpoint in endpoints {
        // Holds the task that performs the connection's I/O. Dropping it closes the connection.
        let mut drivers = Drivers::new();
        let ping = async {
            query::<()>(
                &open(&endpoint, &options, &mut drivers).await?,
                &cmd("PING"),
                &options,
            )
            .await
        };
        if let Err(error) = ping.await {
            let text = preflight::classify_error(&error, &options);
            return Err(format!("Redis at {endpoint}: {text}"));
        }
    }
    Ok(())
}

/// Returns the primaries and any finding from discovering them, or the findings that explain why
/// there are none.
async fn discover(settings: &Settings) -> Result<(Vec<RedisEndpoint>, Vec<Finding>), Vec<Finding>> {
    let (primaries, finding) = match &settings.location {
        Location::Redis(address) => return Ok((vec![address.endpoint.clone()], Vec::new())),
        Location::Sentinel(address) => {
            inspect_sentinels(address, ConnectOptions::for_sentinels(settings)).await
        }
        Location::Cluster(address) => {
            inspect_cluster(&address.seeds, ConnectOptions::for_redis(settings)).await
        }
        Location::Memory | Location::File(_) | Location::Postgres(_) => return Err(Vec::new()),
    };
    if primaries.is_empty() {
        Err(vec![finding])
    } else {
        Ok((primaries, vec![finding]))
    }
}

/// Returns the primary reported by the Sentinels, if any, and a finding on their health.
async fn inspect_sentinels(
    address: &SentinelAddress,
    options: ConnectOptions,
) -> (Vec<RedisEndpoint>, Finding) {
    let (check, name) = ("store sentinels", &address.master);
    let replies = Discovery::new(&address.sentinels, options)
        .query_all(&sentinel::primary_query(name))
        .await;
    let unreachable: Vec<String> = replies
        .iter()
        .filter_map(|(endpoint, reply)| Some(format!("{endpoint}: {}", reply.as_ref().err()?)))
        .collect();
    // The second reply is to `SENTINEL MASTER`.
    let details = replies.iter().find_map(|(_, reply)| {
        let value = reply.as_ref().ok()?.get(1)?.as_ref().ok()?.clone();
        from_redis_value::<Vec<String>>(value).ok()
    });
    let details = details.unwrap_or_default();
    let [quorum, flags] =
        ["quorum", "flags"].map(|name| sentinel::detail(&details, name).unwrap_or("?"));
    let primary = match sentinel::select_primary(name, replies) {
        Ok(primary) => primary,
        Err(error) => return (Vec::new(), unreachable_finding(check, error)),
    };
    let message = format!(
        "{name} is at {primary}; {} of {} Sentinels replied; quorum is {quorum}",
        address.sentinels.len() - unreachable.len(),
        address.sentinels.len(),
    );
    let finding = if !unreachable.is_empty() {
        let remedy = format!(
            "restore the unreachable Sentinels, or failover may not work: {}",
            unreachable.join("; ")
        );
        Finding::warning(check, message, remedy)
    } else if flags != "master" {
        let message = format!("{message}; the primary's flags are {flags}");
        let remedy = "check the primary and its network path to the Sentinels";
        Finding::warning(check, message, remedy)
    } else {
        Finding::ok(check, message)
    };
    (vec![primary], finding)
}

/// Returns the primaries and a finding on slot coverage, as reported by the first seed that
/// replies.
async fn inspect_cluster(
    seeds: &[(String, u16)],
    options: ConnectOptions,
) -> (Vec<RedisEndpoint>, Finding) {
    let check = "store cluster";
    let replies = Discovery::new(seeds, options.clone())
        .query_all(&cluster::view_query())
        .await;
    let views = replies
        .into_iter()
        .map(|(seed, reply)| cluster::parse_view(&seed, reply, &options));
    let no_seeds = || {
        Err(NodeError::Unreachable(
            "store.url lists no nodes".to_owned(),
        ))
    };
    let view = match views.reduce(Result::or).unwrap_or_else(no_seeds) {
        Ok(view) => view,
        Err(error) => return (Vec::new(), unreachable_finding(check, error)),
    };
    let mut primaries: Vec<_> = view
        .ranges
        .iter()
        .map(|(_, _, primary)| primary.clone())
        .collect();
    primaries.sort_by_key(RedisEndpoint::to_string);
    primaries.dedup();
    let message = format!(
        "{} primaries serve {} of {SLOTS} slots",
        primaries.len(),
        view.served_slots()
    );
    if view.healthy && view.served_slots() == usize::from(SLOTS) {
        return (primaries, Finding::ok(check, message));
    }
    let remedy = "keys in unserved slots get 503: run redis-cli --cluster check";
    (primaries, Finding::error(check, message, remedy))
}

/// Returns the finding for a node that could not be inspected.
fn unreachable_finding(check: &str, error: NodeError) -> Finding {
    match error {
        NodeError::Unreachable(message) | NodeError::NotReady(message) => {
            let remedy = "check store.url, the network, and that Redis is running and replies \
                 within store.timeout";
            Finding::unreachable(check, message, remedy)
        }
        NodeError::Unusable(message) => Finding::unreachable(check, message, "check store.url"),
    }
}
