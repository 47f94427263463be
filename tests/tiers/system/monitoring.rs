//! Metrics, alert rules and the Grafana dashboard.

mod metrics;
mod outcomes;
mod prometheus;
