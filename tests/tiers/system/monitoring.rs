//! Metrics, alert rules and the Grafana dashboard.

mod metrics;
mod prometheus;
