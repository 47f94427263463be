//! What traffic has shown about whether one route protects anything, under its current settings.
//!
//! One *success*, a stored or replayed 2xx or 3xx, shows that it does. Until then, the route
//! collects *arrivals*: counts of what its requests were and how they ended, from which the report
//! explains why there has been no success.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use http::{HeaderName, Method, StatusCode};
use oncegate_core::routes::Route;
use parking_lot::Mutex;

use crate::report::{
    Arrivals, Examples, Finding, IGNORED_KEYS_FOR_PROBLEM, KEY_IGNORED_LOG_TARGET,
    KEY_IGNORED_REMEDY, RouteReport, Shown, requests,
};

/// The evidence for one route. Its size is bounded. After the first success, only `ignored_keys`,
/// `doubtful_keys` and `unprotected_methods` are still updated.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    /// Whether a request with a key has got a stored or replayed 2xx or 3xx.
    has_success: AtomicBool,
    /// The number of requests without a key. It is not part of `arrivals`, so that an ordinary
    /// unprotected request takes no lock.
    without_key: AtomicU64,
    /// What has arrived before the first success.
    arrivals: Mutex<Arrivals>,
    /// The names of headers that seem to carry a key, but that the route does not read. Only
    /// requests that the API accepted are counted.
    ignored_keys: Mutex<Examples>,
    /// The same for requests whose 2xx could not be read, and so may be a refusal.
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
    pub(super) fn record_arrival(&self, update: impl FnOnce(&mut Arrivals)) {
        if !self.has_success() {
            update(&mut self.arrivals.lock());
        }
    }

    /// Records a request without a key. `unread_header` is a header in which it seems to have one.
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
    /// if there was no response, and `result` is a word such as `released`.
    pub(in crate::proxy) fn record_failure(&self, status: Option<StatusCode>, result: &str) {
        self.record_arrival(|arrivals| {
            let response = match &status {
                Some(status) => status.as_str(),
                None => "no response",
            };
            arrivals.unsuccessful.add(&format!("{response} ({result})"));
        });
    }

    /// Records the response to a request without a key that seems to have had one in `header`. Only
    /// a 2xx counts, so that a stranger whom the API refuses cannot cause a problem.
    pub(in crate::proxy) fn record_unread_key(
        &self,
        route: &Route,
        header: &HeaderName,
        status: StatusCode,
    ) {
        if !status.is_success() {
            return;
        }

        let mut ignored = self.ignored_keys.lock();
        ignored.add(header.as_str());

        // The warning is logged once, when the count becomes a problem.
        if ignored.count() == IGNORED_KEYS_FOR_PROBLEM {
            tracing::warn!(
                target: KEY_IGNORED_LOG_TARGET, route = %route.name,
                mode = route.policy.mode.as_str(),
                header = %format_args!("{:.64}", header.as_str()),
                "requests succeed unprotected, because their route does not read the header that \
                 seems to have their key; {KEY_IGNORED_REMEDY}"
            );
        }
    }

    /// Like [`record_unread_key`](Self::record_unread_key), for a 2xx that may be a refusal.
    pub(super) fn record_doubtful_key(&self, header: &HeaderName) {
        self.doubtful_keys.lock().add(header.as_str());
    }

    /// Records a request that has a key header, and an unsafe method that no route protects.
    pub(super) fn record_unprotected_method(&self, method: &Method) {
        self.unprotected_methods.lock().add(method.as_str());
    }

    /// Adds the findings about ignored keys and unprotected methods to `report`.
    pub(super) fn add_key_findings(&self, report: &mut RouteReport) {
        let ignored = self.ignored_keys.lock().clone();
        report.add_ignored_keys(ignored.count(), &ignored);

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
