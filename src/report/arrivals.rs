//! Counts what has arrived for a route that has not protected a request yet, so that the report can
//! say why.
//!
//! A *near miss* is a request for the route's path that the route did not get, because of its
//! method, its host, a `when` condition or another route.

use std::collections::BTreeMap;

use oncegate_core::{
    idempotency::policy::Mode,
    routes::{Route, near_miss::NearMiss},
};

use super::{Examples, Finding, requests};

/// Advice that several remedies share.
const EXPLAIN: &str = "try a real request with `oncegate explain`";

/// Counts of one route's requests, and of its near misses.
#[derive(Clone, Debug, Default)]
pub(crate) struct Arrivals {
    /// The requests that the route might have protected: they had a key, or were not known to lack
    /// one.
    pub(crate) candidates: u64,
    pub(crate) without_key: u64,
    /// The requests without a key that had a header whose name suggests one.
    pub(crate) unread_headers: Examples,
    /// The gRPC requests, which are never protected.
    pub(crate) grpc: u64,
    /// The requests that oncegate rejected, or would have rejected, by problem type.
    pub(crate) rejected: BTreeMap<String, u64>,
    /// The forwarded requests with a key that did not end in a stored 2xx or 3xx. Each value says
    /// what happened instead, such as `401 released`.
    pub(crate) unsuccessful: Examples,

    // The remaining fields count the near misses of each kind.
    other_methods: Examples,
    other_hosts: Examples,
    other_when: u64,
    other_routes: Examples,
}

impl Arrivals {
    pub(crate) fn add_near_miss(&mut self, miss: NearMiss<'_>) {
        match miss {
            NearMiss::Method(method) => self.other_methods.add(method),
            NearMiss::Host(host) => self.other_hosts.add(host),
            NearMiss::When => self.other_when += 1,
            NearMiss::OtherRoute(name) => self.other_routes.add(name),
        }
    }

    /// Returns the reasons why `route` has not protected a request, by describing what has arrived
    /// instead. The list is never empty.
    pub(crate) fn causes(&self, route: &Route) -> Vec<Finding> {
        let mut causes = Vec::new();
        causes.extend(self.missing_keys(route));
        causes.extend(rejections(&self.rejected, route.policy.mode));
        causes.extend(self.failures());

        // Requests arrived that the route might have protected, but none of the causes above
        // applies.
        if causes.is_empty() && self.candidates > 0 {
            let message = format!("{} had no stored result", requests(self.candidates));
            let remedy = "they are still running, their clients left, or shadow mode could not \
                 evaluate them";
            causes.push(Finding::new("no-result", message).remedy(remedy));
        }

        if self.grpc > 0 {
            let message = format!("{} used gRPC, which is not supported", requests(self.grpc));
            causes.push(Finding::new("grpc", message));
        }
        causes.extend(self.near_misses(route));

        if causes.is_empty() {
            causes.push(no_requests(route));
        }
        causes
    }

    fn missing_keys(&self, route: &Route) -> Option<Finding> {
        if self.without_key == 0 {
            return None;
        }

        let sources = route.policy.key.describe(|field| format!("`{field}`"));
        let mut message = format!("{} had no key in {sources}", requests(self.without_key));
        let count = self.unread_headers.count();
        if count > 0 {
            message = format!("{message}; {count} had the header {}", self.unread_headers);
        }

        let remedy = format!("correct key.sources or the clients, and {EXPLAIN}");
        Some(Finding::new("no-key", message).remedy(&remedy))
    }

    fn failures(&self) -> Option<Finding> {
        let count = self.unsuccessful.count();
        if count == 0 {
            return None;
        }

        let message = format!(
            "{} with a key got no stored 2xx or 3xx, but {}",
            requests(count),
            self.unsuccessful
        );
        let remedy = "send a request that the API accepts, and check the route's outcome settings";
        Some(Finding::new("no-success", message).remedy(remedy))
    }

    fn near_misses(&self, route: &Route) -> Vec<Finding> {
        let mut causes = Vec::new();
        let mut add = |kind: &str, count: u64, difference: String, remedy: &str| {
            if count > 0 {
                let message = format!("{} for its path {difference}", requests(count));
                causes.push(Finding::new(kind, message).remedy(remedy));
            }
        };

        add(
            "other-method",
            self.other_methods.count(),
            format!("had another method: {}", self.other_methods),
            "if those need protection, add the method to methods",
        );
        add(
            "other-host",
            self.other_hosts.count(),
            format!("had another host: {}", self.other_hosts),
            "correct host, or make the load balancer pass on the Host header",
        );

        add(
            "other-when",
            self.other_when,
            format!("had another `when` value than {}", when_conditions(route)),
            EXPLAIN,
        );
        add(
            "other-route",
            self.other_routes.count(),
            format!("went to another route: {}", self.other_routes),
            EXPLAIN,
        );

        causes
    }
}

/// Lists the `when` conditions of `route`, each in backticks.
fn when_conditions(route: &Route) -> String {
    let conditions = route.matcher.when.iter();
    let quoted: Vec<String> = conditions
        .map(|condition| format!("`{condition}`"))
        .collect();
    quoted.join(" and ")
}

/// Describes the requests in `rejected`, which has a count for each problem type.
pub(crate) fn rejections(rejected: &BTreeMap<String, u64>, mode: Mode) -> Vec<Finding> {
    let (verb, remedy) = match mode {
        Mode::Shadow => (
            "would have got",
            "see docs/guides/shadow-rollout.md#3-fix-the-rejections",
        ),
        Mode::Enforce | Mode::Off => ("got", "see docs/troubleshooting.md#a-client-gets-an-error"),
    };

    let mut findings = Vec::new();
    for (problem_type, count) in rejected {
        let message = format!(
            "{} {verb} the error `{}` from oncegate",
            requests(*count),
            problem_type.escape_debug()
        );
        findings.push(Finding::new("rejected", message).remedy(remedy));
    }
    findings
}

fn no_requests(route: &Route) -> Finding {
    // `[defaults]` has no path.
    let Some(template) = route.template() else {
        return Finding::new(
            "no-requests",
            "no request that it would protect has arrived",
        );
    };

    let message = format!("no request has arrived for the path `{template}`");
    let remedy = "check that clients go through oncegate, and set log.path = true to list the \
         paths that match no route";
    Finding::new("no-requests", message).remedy(remedy)
}

#[cfg(test)]
mod tests {
    use http::Method;
    use oncegate_core::routes::samples::route;

    use super::*;

    fn causes(arrivals: &Arrivals) -> Vec<String> {
        let mut pay = route("pay", "/pay", &[Method::POST]);
        pay.matcher.when = vec!["json:/op=pay".parse().unwrap()];

        let describe = |cause: Finding| format!("{}: {}", cause.kind, cause.message);
        arrivals.causes(&pay).into_iter().map(describe).collect()
    }

    #[test]
    fn route_without_traffic_says_so() {
        assert_eq!(
            causes(&Arrivals::default()),
            ["no-requests: no request has arrived for the path `/pay`"]
        );
    }

    #[test]
    fn requests_without_any_result_are_not_called_absent() {
        let arrivals = Arrivals {
            candidates: 2,
            ..Arrivals::default()
        };

        assert_eq!(
            causes(&arrivals),
            ["no-result: 2 requests had no stored result"]
        );
    }

    #[test]
    fn every_kind_of_request_is_described() {
        let mut arrivals = Arrivals {
            candidates: 3,
            without_key: 4,
            grpc: 1,
            rejected: BTreeMap::from([("caller-unknown".to_owned(), 2)]),
            ..Arrivals::default()
        };
        arrivals.unread_headers.add("x-idempotency-key");
        arrivals.unsuccessful.add("401 released");
        arrivals.add_near_miss(NearMiss::Method("PUT"));
        arrivals.add_near_miss(NearMiss::Host("localhost"));
        arrivals.add_near_miss(NearMiss::When);
        arrivals.add_near_miss(NearMiss::OtherRoute("batch"));

        assert_eq!(
            causes(&arrivals),
            [
                "no-key: 4 requests had no key in `header:idempotency-key`; 1 had the header \
                 `x-idempotency-key`",
                "rejected: 2 requests got the error `caller-unknown` from oncegate",
                "no-success: 1 request with a key got no stored 2xx or 3xx, but `401 released`",
                "grpc: 1 request used gRPC, which is not supported",
                "other-method: 1 request for its path had another method: `PUT`",
                "other-host: 1 request for its path had another host: `localhost`",
                "other-when: 1 request for its path had another `when` value than `json:/op=pay`",
                "other-route: 1 request for its path went to another route: `batch`",
            ]
        );
    }
}
