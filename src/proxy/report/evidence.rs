//! Collects what traffic has shown about one route under its current settings, for the report.
//!
//! One *success*, a stored or replayed 2xx or 3xx, shows that the route works. Until then, its
//! requests are counted as *arrivals*, from which the report explains why there has been none.
//!
//! A route that works can still leave some requests unprotected, so two mistakes are counted even
//! after a success:
//!
//! - An *unread key*: a client sends, for example, `X-Idempotency-Key`, but the route reads only
//!   `Idempotency-Key`. The report calls this an ignored key.
//! - An *unprotected method*: a client sends a key with, for example, a `DELETE`, but the route
//!   protects only `POST`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use http::{HeaderName, Method, StatusCode};
use oncegate_core::routes::{Route, near_miss::NearMiss};
use parking_lot::Mutex;

use crate::report::{
    Arrivals, Examples, Finding, IGNORED_KEYS_FOR_PROBLEM, KEY_IGNORED_LOG_TARGET,
    KEY_IGNORED_REMEDY, RouteReport, Shown, requests,
};

/// The evidence for one route. Its size is bounded, because an [`Examples`] keeps only a count and
/// a few values.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    /// Whether a request with a key has got a stored or replayed 2xx or 3xx.
    has_success: AtomicBool,
    /// The number of requests without a key. It is not part of `arrivals`, so that an ordinary
    /// unprotected request takes no lock.
    without_key: AtomicU64,
    /// What has arrived before the first success.
    arrivals: Mutex<Arrivals>,
    /// The header names of unread keys, in requests that the upstream accepted.
    unread_keys: Mutex<Examples>,
    /// The header names of unread keys, in requests that the upstream may or may not have accepted.
    doubtful_keys: Mutex<Examples>,
    /// The unsafe methods of requests that had a key header, but that no route protects.
    unprotected_methods: Mutex<Examples>,
}

impl Evidence {
    /// Records that a request with a key has got a stored or replayed 2xx or 3xx.
    pub(in crate::proxy) fn record_success(&self) {
        // Reading first keeps the worker threads from writing to one cache line for every request.
        if !self.has_success() {
            self.has_success.store(true, Relaxed);
        }
    }

    pub(super) fn has_success(&self) -> bool {
        self.has_success.load(Relaxed)
    }

    /// Calls `update`, unless the route has had a success and so needs no explanation.
    fn record_arrival(&self, update: impl FnOnce(&mut Arrivals)) {
        if !self.has_success() {
            update(&mut self.arrivals.lock());
        }
    }

    /// Records a request that the route protected, observed or rejected, or might have observed.
    pub(super) fn record_candidate(&self) {
        self.record_arrival(|arrivals| arrivals.candidates += 1);
    }

    /// Records a request that had the route's path, but failed another of its conditions or got
    /// another route.
    pub(super) fn record_near_miss(&self, miss: NearMiss<'_>) {
        self.record_arrival(|arrivals| arrivals.add_near_miss(miss));
    }

    /// Records a gRPC request, which is never protected.
    pub(super) fn record_grpc(&self) {
        self.record_arrival(|arrivals| arrivals.grpc += 1);
    }

    /// Records a request in which the route found no key. `unread_header` is the name of the header
    /// with its unread key, if it has one.
    pub(in crate::proxy) fn record_without_key(&self, unread_header: Option<&HeaderName>) {
        if self.has_success() {
            return;
        }

        self.without_key.fetch_add(1, Relaxed);
        if let Some(header) = unread_header {
            self.record_arrival(|arrivals| arrivals.unread_headers.add(header.as_str()));
        }
    }

    /// Records a request that oncegate rejected, or would have rejected in enforce mode.
    pub(in crate::proxy) fn record_rejection(&self, problem_type: &'static str) {
        self.record_arrival(|arrivals| {
            let entry = arrivals.rejected.entry(problem_type.to_owned());
            *entry.or_default() += 1;
        });
    }

    /// Records a request with a key that was forwarded, and stored no success. `status` is `None`
    /// if there was no response. `result` says what became of the request, such as `released`.
    pub(in crate::proxy) fn record_failure(&self, status: Option<StatusCode>, result: &str) {
        self.record_arrival(|arrivals| {
            let response = match &status {
                Some(status) => status.as_str(),
                None => "no response",
            };
            arrivals.unsuccessful.add(&format!("{response} ({result})"));
        });
    }

    /// Records that a request with an unread key in `header` was answered with `status`.
    ///
    /// Only a 2xx counts. Otherwise, anyone could make the report show a problem, by sending
    /// requests that the upstream refuses.
    pub(in crate::proxy) fn record_unread_key(
        &self,
        route: &Route,
        header: &HeaderName,
        status: StatusCode,
    ) {
        if !status.is_success() {
            return;
        }

        let mut unread = self.unread_keys.lock();
        unread.add(header.as_str());

        // The warning is logged once, at the count from which the report shows a problem.
        if unread.count() == IGNORED_KEYS_FOR_PROBLEM {
            tracing::warn!(
                target: KEY_IGNORED_LOG_TARGET, route = %route.name,
                mode = route.policy.mode.as_str(),
                header = %format_args!("{:.64}", header.as_str()),
                "requests succeed unprotected, because their route does not read the header that \
                 seems to have their key; {KEY_IGNORED_REMEDY}"
            );
        }
    }

    /// Records a request with an unread key in `header`, whose 2xx had a body that could not be
    /// tested against `outcome.release_if` and `outcome.unknown_if`.
    ///
    /// Some APIs refuse a request in the body of a 200, so the report shows only a note for this.
    pub(super) fn record_doubtful_key(&self, header: &HeaderName) {
        self.doubtful_keys.lock().add(header.as_str());
    }

    /// Records a request that has a key header, and an unsafe method that no route protects.
    pub(super) fn record_unprotected_method(&self, method: &Method) {
        self.unprotected_methods.lock().add(method.as_str());
    }

    /// Adds the findings about unread keys and unprotected methods to `report`.
    pub(super) fn add_key_findings(&self, report: &mut RouteReport) {
        let unread = self.unread_keys.lock().clone();
        report.add_ignored_keys(unread.count(), &unread);

        let doubtful = self.doubtful_keys.lock().clone();
        if doubtful.count() > 0 {
            let message = format!(
                "{} may have succeeded without a key, despite the header {doubtful}; the response \
                 could not be tested against the route's conditions",
                requests(doubtful.count())
            );
            let note = Finding::new("key-ignored", message).remedy(KEY_IGNORED_REMEDY);
            report.notes.push(note);
        }

        let methods = self.unprotected_methods.lock().clone();
        if methods.count() > 0 {
            let message = format!(
                "{} had a key header, but a method that is not protected: {methods}",
                requests(methods.count())
            );
            let remedy = "if those need protection, add the method to methods";
            let note = Finding::new("unprotected-method", message).remedy(remedy);
            report.notes.push(note);
        }
    }

    /// Returns what traffic has shown: a success, or the reasons why there has been none.
    pub(super) fn shown(&self, route: &Route) -> Shown {
        if self.has_success() {
            return Shown::Success;
        }

        let mut arrivals = self.arrivals.lock().clone();
        arrivals.without_key = self.without_key.load(Relaxed);
        Shown::NoSuccess(arrivals.causes(route))
    }
}
