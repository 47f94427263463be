//! Registers metrics that are read from other components at scrape time.

use std::sync::Arc;

use crate::{
    proxy::Proxy,
    report,
    server::Server,
    store::{Store, checks::suspension::SuspendReason},
    telemetry::metrics::{Metrics, Sample},
};

/// Registers the store's usage, its count of data losses, and a gauge for each reason why it can
/// temporarily stop accepting new keys.
pub(super) fn register_store(metrics: &Metrics, store: &Arc<Store>) {
    // A strong reference would keep the store open for as long as the metrics exist.
    let store = Arc::downgrade(store);
    metrics.register_sampler(move || match store.upgrade() {
        Some(store) => store_samples(&store),
        None => Vec::new(),
    });
}

fn store_samples(store: &Store) -> Vec<Sample> {
    let mut samples = Vec::new();

    for reason in SuspendReason::ALL {
        let help = "1 if new keys are being rejected for this reason, otherwise 0";
        let value = f64::from(store.is_suspended_for(reason));
        let gauge = Sample::gauge("oncegate_store_claims_suspended", help, value);
        samples.push(gauge.with_label("reason", reason.label()));
    }

    if let Some(ratio) = store.measured_usage() {
        let help = "Fraction of the store's size limit that is in use; in a cluster, on the \
                    fullest primary";
        samples.push(Sample::gauge("oncegate_store_usage_ratio", help, ratio));
    }

    let help = "Times that the store was found to have lost records";
    let losses = store.data_loss_count() as f64;
    samples.push(Sample::counter("oncegate_store_data_loss", help, losses));

    samples
}

/// Registers the store's random ID. The series is absent until the ID is known.
pub(super) fn register_store_id(metrics: &Metrics, store: &Arc<Store>, backend: &'static str) {
    let store = Arc::downgrade(store);
    metrics.register_sampler(move || {
        let Some(id) = store.upgrade().and_then(|store| store.id()) else {
            return Vec::new();
        };

        let help = "Random ID of the store and namespace that this instance uses; always 1";
        let sample = Sample::gauge("oncegate_store_info", help, 1.0)
            .with_label("backend", backend)
            .with_label("id", &id);
        vec![sample]
    });
}

pub(super) fn register_report(metrics: &Metrics, proxy: &Arc<Proxy>) {
    let proxy = Arc::downgrade(proxy);
    metrics.register_sampler(move || match proxy.upgrade() {
        Some(proxy) => report::samples(&proxy),
        None => Vec::new(),
    });
}

/// Registers the proxy's connection, memory and shadow mode metrics.
pub(super) fn register_server(metrics: &Metrics, server: &Arc<Server>) {
    // The server owns the metrics, so a strong reference would form a cycle.
    let server = Arc::downgrade(server);
    metrics.register_sampler(move || match server.upgrade() {
        Some(server) => server.samples(),
        None => Vec::new(),
    });
}
