//! Fetches and parses a proxy's `/metrics`.

use std::collections::BTreeMap;

use super::proxy::Proxy;

/// A parsed scrape, mapping each series (name and labels) to its value.
pub struct Scrape(BTreeMap<String, f64>);

impl Scrape {
    pub fn fetch(proxy: &Proxy) -> Self {
        let response = proxy.admin_get("/metrics");
        assert_eq!(response.status, 200);
        let text = response.text();
        let series = text
            .lines()
            .filter(|line| !line.starts_with('#'))
            .map(|line| {
                let (name, value) = line
                    .rsplit_once(' ')
                    .unwrap_or_else(|| panic!("malformed series: {line}"));
                (
                    name.to_owned(),
                    value
                        .parse()
                        .unwrap_or_else(|_| panic!("malformed value: {line}")),
                )
            });
        Self(series.collect())
    }

    #[track_caller]
    pub fn get(&self, series: &str) -> f64 {
        *self
            .0
            .get(series)
            .unwrap_or_else(|| panic!("there is no {series} in {:#?}", self.0))
    }

    /// Returns the sum of a metric over all its labels. Panics if it has no series.
    pub fn sum(&self, name: &str) -> f64 {
        let series = self
            .0
            .iter()
            .filter(|(series, _)| series.split('{').next() == Some(name));
        series
            .map(|(_, value)| *value)
            .reduce(|sum, value| sum + value)
            .unwrap_or_else(|| panic!("no metric {name}"))
    }

    /// Returns the non-zero sums of a metric for each value of `label`.
    pub fn sum_by(&self, name: &str, label: &str) -> BTreeMap<String, f64> {
        let mut sums = BTreeMap::new();
        for (series, &count) in &self.0 {
            if series.split('{').next() == Some(name) && count > 0.0 {
                let (_, rest) = series.split_once(&format!("{label}=\"")).unwrap();
                let (value, _) = rest.split_once('"').unwrap();
                *sums.entry(value.to_owned()).or_default() += count;
            }
        }
        sums
    }

    /// Returns the non-zero request counts of `route` by outcome.
    pub fn requests(&self, route: &str) -> BTreeMap<String, f64> {
        let prefix =
            format!("oncegate_requests_total{{route=\"{route}\",mode=\"enforce\",outcome=\"");
        let counted = self.0.iter().filter(|(_, value)| **value > 0.0);
        counted
            .filter_map(|(name, value)| {
                Some((
                    name.strip_prefix(&prefix)?
                        .trim_end_matches("\"}")
                        .to_owned(),
                    *value,
                ))
            })
            .collect()
    }

    #[track_caller]
    pub fn expect(&self, route: &str, requests: &[(&str, u32)]) {
        let expected = requests
            .iter()
            .map(|(outcome, count)| ((*outcome).to_owned(), f64::from(*count)))
            .collect();
        assert_eq!(self.requests(route), expected);
    }
}

pub fn body_memory(proxy: &Proxy) -> f64 {
    let metrics = proxy.admin_get("/metrics").text();
    let value = metrics
        .lines()
        .find_map(|line| line.strip_prefix("oncegate_body_memory_bytes "));
    value.and_then(|value| value.trim().parse().ok()).unwrap()
}
