//! Registers metrics that are read from other components at scrape time.

use std::sync::Arc;

use crate::{
    idempotency::shadow::NOT_OBSERVED,
    server::Server,
    store::{Store, suspension::SuspendReason},
    telemetry::{
        metrics::{Metrics, Sample},
        shadow_stats::ShadowRegistry,
    },
};

/// Registers the store's usage, its count of data losses, and a gauge for each reason why it can temporarily stop
/// accepting new keys.
pub(super) fn store(metrics: &Metrics, store: &Arc<Store>) {
    // A strong reference would keep the store open for as long as the metrics exist.
    let store = Arc::downgrade(store);
    metrics.register_sampler(move || {
        let Some(store) = store.upgrade() else { return Vec::new() };
        let sample = |reason: SuspendReason| {
            let suspended = if store.suspensions().is_suspended_for(reason) { 1.0 } else { 0.0 };
            let help = "1 if new keys are being rejected for this reason, otherwise 0";
            Sample::gauge("oncegate_store_claims_suspended", help, suspended).with_label("reason", reason.label())
        };
        let help = "Fraction of the store's size limit that is in use; in a cluster, on the fullest primary";
        let usage = store.measured_usage().map(|ratio| Sample::gauge("oncegate_store_usage_ratio", help, ratio));
        let help = "Times that the store was found to have lost records";
        let losses = Sample::counter("oncegate_store_data_loss", help, store.data_loss_count() as f64);
        SuspendReason::ALL.into_iter().map(sample).chain(usage).chain([losses]).collect()
    });
}

/// Registers the proxy's connection and memory metrics.
pub(super) fn server(metrics: &Metrics, server: &Arc<Server>) {
    // The server owns the metrics, so a strong reference would form a cycle.
    let server = Arc::downgrade(server);
    metrics.register_sampler(move || server.upgrade().map(|server| server.samples()).unwrap_or_default());
}

/// Registers the shadow mode counters.
pub(super) fn shadow_stats(metrics: &Arc<Metrics>, shadow_stats: &Arc<ShadowRegistry>) {
    let (stats, weak_metrics) = (Arc::clone(shadow_stats), Arc::downgrade(metrics));
    metrics.register_sampler(move || {
        let Some(metrics) = weak_metrics.upgrade() else { return Vec::new() };
        let (_, by_route) = stats.snapshot();
        let samples = metrics.shadow_routes().into_iter().flat_map(|route| {
            let route_stats = by_route.get(&*route).cloned().unwrap_or_default();
            let sums = [
                ("would_execute", route_stats.would_execute),
                ("would_replay", route_stats.would_replay),
                ("would_block", route_stats.would_block),
                ("would_reject", route_stats.would_reject.values().sum()),
                (NOT_OBSERVED, route_stats.not_observed),
            ];
            sums.map(|(verdict, sum)| {
                let help = "Requests on shadow routes, by the action that enforce mode would have taken";
                Sample::counter("oncegate_shadow_verdicts", help, sum as f64)
                    .with_label("route", &route)
                    .with_label("verdict", verdict)
            })
        });
        samples.collect()
    });
}
