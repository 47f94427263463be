//! Warnings about a store that can lose records, or that keeps responses unencrypted on another
//! machine.

use super::is_loopback;
use crate::{
    config::{Settings, file::ConfigFile, interpolate::Env, report::Report},
    store::{Location, RedisEndpoint},
};

/// Reports the warnings about the store, all at `store.url`.
pub(super) fn check(file: &ConfigFile, settings: &Settings, env: Env<'_>, report: &mut Report) {
    let span = &file.store.url.span;
    let location = &settings.store.location;

    match location {
        Location::Memory => {
            let message = "the `memory:` store is for development and tests only";
            let hint = "records are lost on exit, so retries execute again; use `file:PATH` for a \
                        durable store";
            report.warning(span.clone(), message).hint(hint);
        }
        Location::File(_) => {
            if env("KUBERNETES_SERVICE_HOST").is_some() {
                let message = "the embedded store cannot be shared between Kubernetes pods";
                let hint = "use a persistent volume with one replica and `strategy: Recreate`, or \
                            use PostgreSQL or Redis";
                report.warning(span.clone(), message).hint(hint);
            }
        }
        Location::Sentinel(_) | Location::Cluster(_) => {
            if file.store.wait_replicas.value.0 == Some(0) {
                let message = "a Redis failover can lose unreplicated records, and their retries \
                               would execute again";
                let hint = "set `wait_replicas` to the number of replicas per primary, so that \
                            they store each idempotency key before its request is executed";
                report.warning(span.clone(), message).hint(hint);
            }
        }
        Location::Postgres(_) | Location::Redis(_) => {}
    }

    // The primary key is the one that encrypts new responses.
    let is_encrypted = settings.store.keys.primary().is_some();
    if is_remote(location) && !is_encrypted {
        let message = "responses are stored unencrypted in a remote store";
        let hint = "generate two keys with `openssl rand -base64 32`, and set `hash_key` and \
                    `encryption_key = \"${file:/run/secrets/oncegate.key}\"`";
        report.warning(span.clone(), message).hint(hint);
    }
}

/// Returns whether the store may be on another machine.
fn is_remote(location: &Location) -> bool {
    match location {
        Location::Memory | Location::File(_) => false,
        Location::Redis(address) => match &address.endpoint {
            RedisEndpoint::Tcp(host, _) | RedisEndpoint::Tls(host, _) => !is_loopback(host),
            RedisEndpoint::Unix(_) => false,
        },
        Location::Postgres(address) => has_remote_host(&address.hosts),
        Location::Sentinel(address) => has_remote_host(&address.sentinels),
        Location::Cluster(address) => has_remote_host(&address.seeds),
    }
}

fn has_remote_host(addresses: &[(String, u16)]) -> bool {
    // A PostgreSQL host that starts with `/` is the directory of a Unix socket.
    addresses
        .iter()
        .any(|(host, _)| !host.starts_with('/') && !is_loopback(host))
}
