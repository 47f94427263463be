//! Reads an instance's count of unknown records from `/metrics`, which needs no token.

use std::{collections::HashSet, time::Duration};

use http::StatusCode;

use crate::{
    app::doctor::{UnknownCount, UnknownTotals},
    cli::admin_client,
    http_client::Limits,
};

/// The response has about 4 KiB for each route that the instance has had since its start.
const LIMITS: Limits = Limits {
    timeout: Duration::from_mins(1),
    max_body_bytes: 1 << 30,
};

/// # Errors
/// Returns a message for the operator.
pub(super) async fn fetch(address: &str) -> Result<UnknownCount, String> {
    match admin_client::get(address, "/metrics", LIMITS).await {
        Ok((StatusCode::OK, text)) => Ok(Gauges::parse(&text).count()),
        Ok((status, _)) => Err(format!("{address} answered /metrics with {status}")),
        Err(error) => Err(admin_client::describe_error(address, &error)),
    }
}

/// The samples whose names start with `oncegate_unknown_`.
struct Gauges<'a>(Vec<Sample<'a>>);

/// One line, such as `oncegate_unknown_records{route="pay"} 2`.
struct Sample<'a> {
    /// The rest of the name, such as `records`.
    name: &'a str,
    /// The text between the name and the value, which names the route.
    labels: &'a str,
    value: f64,
}

impl<'a> Gauges<'a> {
    /// Parses `text`, which is in the Prometheus text format.
    fn parse(text: &'a str) -> Self {
        let samples = text.lines().filter_map(|line| {
            let (series, value) = line.strip_prefix("oncegate_unknown_")?.rsplit_once(' ')?;
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            let value = value.parse().ok()?;
            Some(Sample {
                name,
                labels,
                value,
            })
        });
        Self(samples.collect())
    }

    fn count(&self) -> UnknownCount {
        // The times of a route without unknown records have no meaning.
        let with_records = self.samples("records").filter(|sample| sample.value > 0.0);
        let routes: HashSet<_> = with_records.map(|sample| sample.labels).collect();
        let durations = |name| {
            self.samples(name)
                .filter(|sample| routes.contains(sample.labels))
                .filter_map(|sample| Duration::try_from_secs_f64(sample.value).ok())
        };

        let totals = UnknownTotals {
            count: self.sum("records"),
            expiring: self.sum("expiring_records"),
            oldest_age: durations("oldest_age_seconds").max().unwrap_or_default(),
            earliest_expiry: durations("earliest_expiry_seconds")
                .min()
                .unwrap_or_default(),
        };
        UnknownCount {
            totals,
            unreadable: self.sum("unreadable_records"),
            is_complete: self.sum("index_complete") > 0,
        }
    }

    fn sum(&self, name: &str) -> u32 {
        self.samples(name).map(|sample| sample.value).sum::<f64>() as u32
    }

    fn samples(&self, name: &str) -> impl Iterator<Item = &Sample<'a>> {
        self.0.iter().filter(move |sample| sample.name == name)
    }
}
