//! Collects what traffic has shown about one route under its current settings, for the report.
//!
//! One *success*, a stored or replayed 2xx or 3xx, shows that the route works. Until then, its
//! requests are counted in [`Arrivals`], so that the report can say what happened instead: for
//! example, that 4 requests had no key and 2 were rejected.
//!
//! A route that works can still leave some requests unprotected, so two mistakes are counted even
//! after a success:
//!
//! - An *unread key*: a client sends, for example, `X-Idempotency-Key`, but the route reads only
//!   `Idempotency-Key`. Its finding has the kind `key-ignored`, which is why the imported names
//!   say "ignored".
//! - An *unprotected method*: a client sends a key with, for example, a `DELETE`, but the route
//!   protects only `POST`.
//!
//! The report has two levels of findings. A *problem* makes the route count as unhealthy, and a
//! *note* only informs.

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
    /// The number of requests without a key before the first success. It is counted outside
    /// `arrivals`, so that an ordinary unprotected request takes no lock.
    without_key: AtomicU64,
    /// What has arrived before the first success.
    arrivals: Mutex<Arrivals>,
    /// The header names of unread keys, in requests that the upstream accepted.
    unread_keys: Mutex<Examples>,
    /// The header names of unread keys, in requests that the upstream may or may not have accepted.
    doubtful_unread_keys: Mutex<Examples>,
    /// The unprotected methods that were sent with a key header. Safe methods, such as GET, are
    /// omitted.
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

    /// Records a *candidate*: a request that the route might protect, or would in enforce mode. If
    /// nothing more is recorded about the candidates, the report says that they had no result.
    pub(super) fn record_candidate(&self) {
        self.record_arrival(|arrivals| arrivals.candidates += 1);
    }

    /// Records a *near miss*: a request that had the route's path, but had the wrong method, host
    /// or `when` value, or went to another route.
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

    /// Records a request with a key that was neither a success nor rejected. `status` is `None` if
    /// there was no response. `result` says what became of the request, such as `released`.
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

        // The report shows a problem once the count reaches this threshold. Testing for equality
        // logs the warning only once.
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

    /// Records that a request with an unread key in `header` got a 2xx that may be a refusal. The
    /// report shows only a note for this.
    ///
    /// Some APIs refuse a request in the body of a 200. The route's `outcome` conditions recognize
    /// that, but this response's body was too long to be tested, or could not be decoded.
    pub(super) fn record_doubtful_key(&self, header: &HeaderName) {
        self.doubtful_unread_keys.lock().add(header.as_str());
    }

    /// Records a request that has a key header, and an unsafe method that no route protects.
    pub(super) fn record_unprotected_method(&self, method: &Method) {
        self.unprotected_methods.lock().add(method.as_str());
    }

    /// Adds the findings about unread keys and unprotected methods to `report`.
    pub(super) fn add_unprotected_keys(&self, report: &mut RouteReport) {
        // This adds a problem, unless the count is below `IGNORED_KEYS_FOR_PROBLEM`.
        let unread = self.unread_keys.lock().clone();
        report.add_ignored_keys(unread.count(), &unread);

        let doubtful = self.doubtful_unread_keys.lock().clone();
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
    pub(super) fn success_or_causes(&self, route: &Route) -> Shown {
        if self.has_success() {
            return Shown::Success;
        }

        let mut arrivals = self.arrivals.lock().clone();
        arrivals.without_key = self.without_key.load(Relaxed);
        Shown::NoSuccess(arrivals.causes(route))
    }
}
