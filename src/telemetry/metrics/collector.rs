//! A Prometheus collector that obtains its values from a callback at scrape time.

use std::fmt;

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
};

/// The current value of one series.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// The metric name, without `_total`. Samples with the same name must be adjacent.
    pub name: &'static str,
    /// The help text. If several samples have the same name, the first one's text is used.
    pub help: &'static str,
    /// Whether the metric is a counter rather than a gauge.
    pub is_counter: bool,
    /// Label names and values. Values must be fixed strings or route names.
    pub labels: Vec<(&'static str, String)>,
    /// The current value.
    pub value: f64,
}

impl Sample {
    /// Creates a counter sample without labels.
    #[must_use]
    pub fn counter(name: &'static str, help: &'static str, value: f64) -> Self {
        Self { is_counter: true, ..Self::gauge(name, help, value) }
    }

    /// Creates a gauge sample without labels.
    #[must_use]
    pub fn gauge(name: &'static str, help: &'static str, value: f64) -> Self {
        Self { name, help, is_counter: false, labels: Vec::new(), value }
    }

    /// Adds a label.
    #[must_use]
    pub fn with_label(mut self, name: &'static str, value: &str) -> Self {
        self.labels.push((name, value.to_owned()));
        self
    }
}

/// Calls the wrapped function on each scrape.
pub(super) struct Sampler<F>(pub(super) F);

impl<F> fmt::Debug for Sampler<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sampler(…)")
    }
}

impl<F: Fn() -> Vec<Sample> + Send + Sync + 'static> Collector for Sampler<F> {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        for family in (self.0)().chunk_by(|one, other| one.name == other.name) {
            let first = &family[0];
            let kind = if first.is_counter { MetricType::Counter } else { MetricType::Gauge };
            let mut metric = encoder.encode_descriptor(first.name, first.help, None, kind)?;
            for Sample { is_counter, labels, value, .. } in family {
                let series = metric.encode_family(labels)?;
                if *is_counter {
                    ConstCounter::new(*value).encode(series)?;
                } else {
                    ConstGauge::new(*value).encode(series)?;
                }
            }
        }
        Ok(())
    }
}
