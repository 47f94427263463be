//! Puts together the report and the status of this instance.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use oncegate_core::idempotency::{Keyring, policy::Mode, record::codec};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Instance,
    checks::Checks,
    document::Report,
    findings::{ByRoute, Finding},
    instances::Instances,
    status::{Cause, RouteStatus, Status, host_name, word},
};
use crate::{
    proxy::{ConfigSnapshot, Proxy, random::random_bytes},
    runtime::shutdown::Phase,
    store::backend::status::{InstanceId, StatusRead},
    telemetry::timestamp,
};

pub(crate) struct Reporter {
    proxy: Arc<Proxy>,
    pub(crate) id: InstanceId,
    host: String,
    address: String,
    encryption_keys: Vec<String>,
    started: Instant,
    compared: Mutex<Compared>,
}

/// The values that instances compare, apart from those that need a restart.
struct Compared {
    /// These are empty until the first status.
    values: Vec<String>,
    /// When a reload last changed them.
    changed_at: Option<Instant>,
}

impl Reporter {
    /// `address` is the one on which `proxy` listens.
    pub(crate) fn new(proxy: Arc<Proxy>, address: &str, keys: &Keyring) -> Arc<Self> {
        let key_ids = keys.ids().map(|id| id.map_or_default(|id| id.to_string()));
        Arc::new(Self {
            proxy,
            id: random_bytes(),
            host: host_name(),
            address: word(address),
            encryption_keys: key_ids.collect(),
            started: Instant::now(),
            compared: Mutex::new(Compared {
                values: Vec::new(),
                changed_at: None,
            }),
        })
    }

    /// Decodes the statuses whose read began at `read_at`, except for this instance's.
    pub(crate) fn others(&self, stored: StatusRead, read_at: Instant) -> Instances {
        let (mut instances, id) = (Instances::decode(stored), hex::encode(self.id));

        // A process that was killed leaves its status behind. One that is written later is that of
        // a live instance with the same name, as on a cloned machine.
        let uptime = read_at.duration_since(self.started);
        let is_from_earlier_start = |status: &Status| {
            status.host == self.host && status.address == self.address && status.age >= uptime
        };

        let statuses = &mut instances.statuses;
        statuses.retain(|status| status.id != id && !is_from_earlier_start(status));
        instances
    }

    /// Returns the names of those of `others` that run other routes than this instance.
    pub(crate) fn with_other_routes(&self, others: &Instances) -> Vec<String> {
        let (config, key) = (self.proxy.config.load(), &self.proxy.hash_key);
        others.without_routes(config.digests(key), Some(&config.protection(key).table))
    }

    pub(crate) fn report(&self, checks: Checks, stored: StatusRead, read_at: Instant) -> Report {
        let others = self.others(stored, read_at);
        let (proxy, config) = (&*self.proxy, self.proxy.config.load());
        let instance = Instance::new(proxy, &config, checks, &others.statuses);

        let own_findings = instance.findings();
        let by_route = ByRoute::new(&own_findings);
        let status = self.status(&instance, &own_findings);
        let mut routes = instance.route_reports(&by_route);
        others.mark_routes(&status, &mut routes);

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
        let (config, key) = (instance.config, &self.proxy.hash_key);
        let protection = config.protection(key);
        let routes = config.routes.all().map(|route| {
            let status = RouteStatus {
                mode: config.compared_mode(route),
                counts: instance.counts[route.index].clone(),
                protection: protection.routes[route.index].clone(),
            };
            (route.name.to_string(), status)
        });

        let causes = causes(findings);
        let changed_at = self.changed_at(config);
        let commit = option_env!("ONCEGATE_COMMIT").map_or_default(|commit| format!("+{commit}"));

        Status {
            id: hex::encode(self.id),
            host: self.host.clone(),
            address: self.address.clone(),
            build: word(&format!("{}{commit}", env!("CARGO_PKG_VERSION"))),
            draining: self.proxy.shutdown.phase() > Phase::Running,
            unchanged_ms: codec::millis(changed_at.unwrap_or(self.started).elapsed()),
            has_changed: changed_at.is_some(),
            errors: causes.keys().cloned().collect(),
            causes,
            digests: config.digests(key).clone(),
            protection: Some(protection.table.clone()),
            encryption_keys: self.encryption_keys.clone(),
            default_mode: config.default_mode,
            omitted_routes: 0,
            routes: routes.collect(),
            age: Duration::ZERO,
        }
    }

    /// Returns when a reload last changed a value that instances compare. Each reload calls this,
    /// through its status.
    fn changed_at(&self, config: &ConfigSnapshot) -> Option<Instant> {
        let key = &self.proxy.hash_key;
        let protection = config.protection(key);

        let mut values = vec![
            config.digests(key).enforcing_digest.clone(),
            protection.table.digest.clone(),
        ];
        for route in config.routes.all() {
            if route.policy.mode == Mode::Shadow {
                values.extend(protection.routes[route.index].ids.clone());
            }
        }

        let mut compared = self.compared.lock();
        if !compared.values.is_empty() && compared.values != values {
            compared.changed_at = Some(Instant::now());
        }
        compared.values = values;
        compared.changed_at
    }
}

/// Returns the kinds of the `findings` that fail `--check`, each with its cause.
fn causes(findings: &[Finding<'_>]) -> BTreeMap<String, Cause> {
    let mut causes = BTreeMap::new();
    for finding in findings.iter().filter(|finding| finding.fails_check()) {
        let cause = causes.entry(finding.name().to_owned()).or_insert(Cause {
            party: finding.party().map(|party| party.to_string()),
            has_ended: true,
        });
        cause.has_ended &= finding.has_ended();
    }
    causes
}
