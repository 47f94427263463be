//! Finds the busiest paths that match no route, so that the report can show where one is missing.

use std::{cmp::Reverse, collections::BTreeMap};

use http::Method;

const MAX_COUNTED: usize = 1000;

const MAX_LISTED: usize = 20;

// The client chooses the method and the path, so longer ones are truncated.
const MAX_METHOD_CHARACTERS: usize = 20;
const MAX_PATH_CHARACTERS: usize = 200;

/// Counts the requests that match no route, by method and path, such as `POST /payments`.
///
/// The counts are a Misra-Gries summary, which finds frequent items in bounded memory. They are
/// exact up to 1,000 different paths. Beyond that, a count can be too low by a thousandth of all
/// requests.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct UnmatchedPaths {
    counts: BTreeMap<String, u64>,
}

impl UnmatchedPaths {
    /// Counts a request, unless its method is safe (RFC 9110 §9.2.1) and so needs no route.
    pub fn add(&mut self, method: &str, path: &str) {
        let is_safe = method.parse().is_ok_and(|method: Method| method.is_safe());
        if is_safe {
            return;
        }

        let request = format!("{method:.MAX_METHOD_CHARACTERS$} {path:.MAX_PATH_CHARACTERS$}");
        if self.counts.len() < MAX_COUNTED || self.counts.contains_key(&request) {
            *self.counts.entry(request).or_default() += 1;
            return;
        }

        // The map is full. This request is not counted, and every count goes down by one. That
        // removes the rare paths, and makes room for others.
        self.counts.retain(|_, count| {
            *count -= 1;
            *count > 0
        });
    }

    /// Returns the 20 highest counts.
    pub fn busiest(&self) -> BTreeMap<String, u64> {
        let mut by_count: Vec<_> = self.counts.iter().collect();
        by_count.sort_by_key(|(_, count)| Reverse(**count));

        by_count
            .into_iter()
            .take(MAX_LISTED)
            .map(|(request, count)| (request.clone(), *count))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_path_is_found_among_invented_ones_in_bounded_memory() {
        let mut paths = UnmatchedPaths::default();
        let long_segment = "x".repeat(1000);

        for number in 0..10_000 {
            paths.add("POST", &format!("/{number}/{long_segment}"));
            // The busy path gets 100 requests, and only after the map has filled up.
            if number >= 5000 && number % 50 == 0 {
                paths.add("POST", "/pay");
            }
            assert!(paths.counts.len() <= MAX_COUNTED);
        }

        let busiest = paths.busiest();
        // The count can be too low by a thousandth of the 10,100 requests.
        assert!((90..=100).contains(&busiest["POST /pay"]));
        assert!(busiest.len() <= MAX_LISTED);

        let max_length = "POST ".len() + 200;
        assert!(
            paths
                .counts
                .keys()
                .all(|request| request.len() <= max_length)
        );
    }
}
