//! Helpers for registering metric families, holding their series, and collecting values at scrape
//! time.

use std::{fmt, marker::PhantomData};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{
        MetricType,
        counter::{ConstCounter, Counter},
        family::Family,
        gauge::{ConstGauge, Gauge},
        histogram::Histogram,
    },
    registry::{Metric, Registry},
};
use strum::VariantArray;

pub(super) type Labels = Vec<(&'static str, String)>;

pub(super) fn labels(pairs: &[(&'static str, &str)]) -> Labels {
    pairs
        .iter()
        .map(|(name, value)| (*name, (*value).to_owned()))
        .collect()
}

/// Returns the series of `family` that has the given labels, creating it at zero if necessary.
pub(super) fn series<M: Clone>(family: &Family<Labels, M>, pairs: &[(&'static str, &str)]) -> M {
    family.get_or_create_owned(&labels(pairs))
}

pub(super) fn register<M: Metric + Clone + Default>(
    registry: &mut Registry,
    name: &str,
    help: &str,
) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

pub(super) fn register_histogram(
    registry: &mut Registry,
    name: &str,
    help: &str,
    constructor: fn() -> Histogram,
) -> Family<Labels, Histogram> {
    let family = Family::new_with_constructor(constructor);
    registry.register(name, help, family.clone());
    family
}

/// Returns a histogram for total request or upstream latency, in seconds.
pub(super) fn request_histogram() -> Histogram {
    Histogram::new([
        0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0,
        60.0,
    ])
}

/// Returns a histogram for proxy overhead or store latency, in seconds.
pub(super) fn overhead_histogram() -> Histogram {
    Histogram::new([
        0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0,
    ])
}

/// One series `M` for each variant of the label enum `L`.
#[derive(Debug)]
pub(crate) struct PerLabel<L, M>(Vec<M>, PhantomData<L>);

impl<L: VariantArray + Copy + PartialEq + Into<&'static str>, M> PerLabel<L, M> {
    /// Calls `make` with each label value.
    pub(super) fn new(make: impl Fn(&'static str) -> M) -> Self {
        Self::from_variants(|label| make(label.into()))
    }

    pub(super) fn from_variants(make: impl FnMut(L) -> M) -> Self {
        Self(L::VARIANTS.iter().copied().map(make).collect(), PhantomData)
    }

    pub(crate) fn get(&self, label: L) -> &M {
        // The series are in the order of the variants, so the index is the number of variants that
        // precede `label`.
        let index = L::VARIANTS
            .iter()
            .take_while(|&&variant| variant != label)
            .count();
        &self.0[index]
    }
}

impl<L: VariantArray + Copy + PartialEq + Into<&'static str>> PerLabel<L, Counter> {
    pub(crate) fn inc(&self, label: impl Into<L>) {
        self.get(label.into()).inc();
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.iter().map(Counter::get).sum()
    }
}

/// Increments a gauge on creation and decrements it on drop.
#[derive(Debug)]
pub(crate) struct GaugeGuard(Gauge);

impl GaugeGuard {
    #[must_use]
    pub(crate) fn increment(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// The current value of one series that is computed at scrape time instead of being kept in the
/// registry.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// The metric name, without `_total`.
    pub name: &'static str,
    /// The help text. If several samples have the same name, the first one's text is used.
    pub help: &'static str,
    /// Whether the metric is a counter rather than a gauge.
    pub is_counter: bool,
    /// Label names and values. Values must be fixed strings, route names or the store's ID.
    pub labels: Vec<(&'static str, String)>,
    /// The current value.
    pub value: f64,
}

impl Sample {
    /// Creates a counter sample without labels.
    pub fn counter(name: &'static str, help: &'static str, value: f64) -> Self {
        Self {
            is_counter: true,
            ..Self::gauge(name, help, value)
        }
    }

    /// Creates a gauge sample without labels.
    pub fn gauge(name: &'static str, help: &'static str, value: f64) -> Self {
        Self {
            name,
            help,
            is_counter: false,
            labels: Vec::new(),
            value,
        }
    }

    /// Adds a label.
    #[must_use]
    pub fn with_label(mut self, name: &'static str, value: &str) -> Self {
        self.labels.push((name, value.to_owned()));
        self
    }
}

/// Calls the wrapped function on each scrape.
#[derive(derive_more::Debug)]
#[debug("Sampler(…)")]
pub(super) struct Sampler<F>(pub(super) F);

impl<F: Fn() -> Vec<Sample> + Send + Sync + 'static> Collector for Sampler<F> {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let Self(take_samples) = self;

        // The format requires the samples of one family to be adjacent.
        let mut samples = take_samples();
        samples.sort_by_key(|sample| sample.name);

        for family in samples.chunk_by(|one, other| one.name == other.name) {
            let first = &family[0];
            let kind = if first.is_counter {
                MetricType::Counter
            } else {
                MetricType::Gauge
            };
            let mut family_encoder =
                encoder.encode_descriptor(first.name, first.help, None, kind)?;

            for sample in family {
                let series_encoder = family_encoder.encode_family(&sample.labels)?;
                if sample.is_counter {
                    ConstCounter::new(sample.value).encode(series_encoder)?;
                } else {
                    ConstGauge::new(sample.value).encode(series_encoder)?;
                }
            }
        }

        Ok(())
    }
}
