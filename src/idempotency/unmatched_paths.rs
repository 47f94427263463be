//! Finds the busiest paths among the requests that match no route, in bounded memory.

use std::{cmp::Reverse, collections::BTreeMap};

const MAX_COUNTED: usize = 1000;
const MAX_LISTED: usize = 20;

/// Request counts by method and path, such as `POST /payments`.
///
/// This is the Misra-Gries summary. It is exact up to 1,000 different paths. Beyond that, a count can be too low by a
/// thousandth of all requests.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct UnmatchedPaths(BTreeMap<String, u64>);

impl UnmatchedPaths {
    /// Counts a request, unless its method is safe (RFC 9110 §9.2.1) and so needs no route. Long values are truncated.
    pub fn add(&mut self, method: &str, path: &str) {
        if method.parse::<http::Method>().is_ok_and(|method| method.is_safe()) {
            return;
        }
        let request = format!("{method:.20} {path:.200}");
        if self.0.len() < MAX_COUNTED || self.0.contains_key(&request) {
            *self.0.entry(request).or_default() += 1;
        } else {
            self.0.retain(|_, count| {
                *count -= 1;
                *count > 0
            });
        }
    }

    /// Returns the 20 highest counts.
    #[must_use]
    pub fn busiest(&self) -> BTreeMap<String, u64> {
        let mut all: Vec<_> = self.0.iter().collect();
        all.sort_by_key(|(_, count)| Reverse(**count));
        all.into_iter().take(MAX_LISTED).map(|(request, count)| (request.clone(), *count)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_path_is_found_among_invented_ones_in_bounded_memory() {
        let mut paths = UnmatchedPaths::default();
        for number in 0..10_000 {
            paths.add("POST", &format!("/{number}/{}", "x".repeat(1000)));
            if number >= 5000 && number % 50 == 0 {
                paths.add("POST", "/pay");
            }
            assert!(paths.0.len() <= MAX_COUNTED);
        }
        let busiest = paths.busiest();
        assert!((90..=100).contains(&busiest["POST /pay"]) && busiest.len() <= MAX_LISTED);
        assert!(paths.0.keys().all(|request| request.len() <= 205));
    }
}
