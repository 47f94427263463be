//! Puts together the report and the status of this instance.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use oncegate_core::{idempotency::record::codec, routes::RouteDigests};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Instance,
    checks::Checks,
    document::Report,
    findings::{ByRoute, Finding},
    instances::Instances,
    status::{RouteStatus, Status, word},
};
use crate::{
    proxy::{Proxy, random::random_bytes},
    runtime::shutdown::Phase,
    store::backend::status::{InstanceId, StatusRead},
    telemetry::timestamp,
};

pub(crate) struct Reporter {
    proxy: Arc<Proxy>,
    pub(crate) id: InstanceId,
    host: String,
    address: String,
    /// The digest of the enforcing routes, and since when it has had that value.
    enforcing: Mutex<(String, Instant)>,
}

impl Reporter {
    /// `address` is the one on which `proxy` listens.
    pub(crate) fn new(proxy: Arc<Proxy>, address: &str) -> Arc<Self> {
        let host = word(&rustix::system::uname().nodename().to_string_lossy());
        Arc::new(Self {
            proxy,
            id: random_bytes(),
            host: if host.is_empty() { "?".into() } else { host },
            address: word(address),
            enforcing: Mutex::new((String::new(), Instant::now())),
        })
    }

    /// Decodes the `stored` statuses, except for this instance's.
    pub(crate) fn others(&self, stored: StatusRead) -> Instances {
        let (mut instances, id) = (Instances::decode(stored), hex::encode(self.id));
        instances.statuses.retain(|status| status.id != id);
        instances
    }

    pub(crate) fn digests(&self) -> RouteDigests {
        let config = self.proxy.config.load();
        config.digests(&self.proxy.hash_key).clone()
    }

    pub(crate) fn report(&self, checks: Checks, stored: StatusRead) -> Report {
        let others = self.others(stored);
        let (proxy, config) = (&*self.proxy, self.proxy.config.load());
        let instance = Instance::new(proxy, &config, checks, &others.statuses);

        let own_findings = instance.findings();
        let by_route = ByRoute::new(&own_findings);
        let routes = instance.route_reports(&by_route);
        let status = self.status(&instance, &own_findings);

        let mut findings = Vec::from_iter(own_findings.iter().map(|one| one.report(instance.now)));
        findings.extend(others.findings(&status));
        findings.sort_by_key(|finding| Reverse(finding.severity));

        Report {
            since: timestamp::rfc3339(proxy.metrics.started_at),
            now: timestamp::rfc3339(instance.now),
            findings,
            summary: instance.summary(&by_route, &routes),
            instances: others
                .with(&status)
                .map(|one| one.report(&status))
                .collect(),
            store_id: proxy.store.id(),
            unknown_records: instance.checks.unknown.totals.count,
            routes,
            unmatched: proxy.observations.busiest_unmatched(),
        }
    }

    pub(crate) fn encoded_status(&self, checks: Checks) -> Vec<u8> {
        let config = self.proxy.config.load_full();
        let instance = Instance::new(&self.proxy, &config, checks, &[]);
        self.status(&instance, &instance.findings()).encode()
    }

    fn status(&self, instance: &Instance<'_>, findings: &[Finding<'_>]) -> Status {
        let config = instance.config;
        let digests = config.digests(&self.proxy.hash_key);
        let routes = config.routes.all().map(|route| {
            let mode = config.compared_mode(route);
            let counts = instance.counts[route.index].clone();
            (route.name.to_string(), RouteStatus { mode, counts })
        });
        let errors = findings.iter().filter(|finding| finding.fails_check());
        let commit = option_env!("ONCEGATE_COMMIT").map_or_default(|commit| format!("+{commit}"));

        Status {
            id: hex::encode(self.id),
            host: self.host.clone(),
            address: self.address.clone(),
            build: word(&format!("{}{commit}", env!("CARGO_PKG_VERSION"))),
            draining: self.proxy.shutdown.phase() > Phase::Running,
            mode_age_ms: codec::millis(self.mode_age(digests)),
            errors: errors.map(|finding| finding.name().to_owned()).collect(),
            digests: digests.clone(),
            default_mode: config.default_mode,
            omitted_routes: 0,
            routes: routes.collect(),
            age: Duration::ZERO,
        }
    }

    /// Returns how long the same routes have enforced. Each reload calls this, through its status.
    fn mode_age(&self, digests: &RouteDigests) -> Duration {
        let (digest, since) = &mut *self.enforcing.lock();
        if *digest != digests.enforcing_digest {
            (*digest, *since) = (digests.enforcing_digest.clone(), Instant::now());
        }
        since.elapsed()
    }
}
