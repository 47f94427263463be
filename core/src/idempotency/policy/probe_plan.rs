//! Probe settings: how to query the upstream about an unknown outcome.

mod template;

use std::time::Duration;

use http::StatusCode;

pub use self::template::{Placeholder, ProbePath, Template, Values, escape};
use super::StatusPattern;
use crate::idempotency::message::{FieldSource, JsonPointer};

/// A route's `probe` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbePlan {
    /// The URL of a lookup service that receives the probes, or `None` to probe the upstream.
    pub upstream: Option<String>,
    /// The path and query of the `GET` request.
    pub path: ProbePath,
    /// In a probe by status, the statuses that mean "executed". In a search, the statuses of a
    /// response whose body can be searched.
    pub executed: Vec<StatusPattern>,
    /// In a probe by status, the statuses that mean "not executed". Empty for a search.
    pub not_executed: Vec<StatusPattern>,
    /// How to read the body, or `None` for a probe by status.
    pub search: Option<Box<Search>>,
    /// After the verdict "executed", what the probe found is replayed to retries. This is the
    /// status of that replay, such as 201, in place of the status of the probe's response.
    pub status: Option<StatusCode>,
    /// How long an outcome must have been unknown before the verdict "not executed" lets a retry
    /// execute. Until then, the first request may still take effect. If this is `None`, that
    /// verdict never lets a retry execute.
    pub settle: Option<Duration>,
    /// Whether oncegate verifies the probe before it trusts a verdict:
    ///
    /// - "Executed" counts only if the same probe does not also find an invented operation.
    /// - "Not executed" lets a retry execute only if the probe finds operations that are known to
    ///   have succeeded. oncegate tries that in the background.
    pub verify: bool,
}

/// How to find an operation in a JSON response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Search {
    /// `probe.results`: the location of the array of elements, or `None` if the body is the only
    /// element.
    pub results: Option<JsonPointer>,
    /// `probe.match`: the members that the operation's element has, and their values.
    pub conditions: Vec<MatchCondition>,
    /// `probe.timestamp`: the member with the time at which an element was created or changed. An
    /// element that predates the operation's first attempt is not the operation's.
    pub timestamp: Option<JsonPointer>,
    /// `probe.total`: where the response states the number of elements on all pages. That shows
    /// whether the operation could be on another page.
    pub total: Option<FieldSource>,
    /// `probe.fetch`: the path and query of a second request. Its response is replayed instead of
    /// the element that was found.
    pub fetch: Option<ProbePath>,
}

/// An entry of `probe.match`, such as `"/reference" = "{stamp}"`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MatchCondition {
    /// The location of a member in an element.
    pub pointer: JsonPointer,
    /// The value that the member must have.
    pub value: Template,
}

impl ProbePlan {
    /// Returns the placeholders that the verdict depends on: those of `probe.match` and
    /// `probe.path`.
    pub fn placeholders(&self) -> impl Iterator<Item = &Placeholder> {
        let conditions = self.search.iter().flat_map(|search| &search.conditions);
        let in_match = conditions.flat_map(|condition| condition.value.placeholders());
        let in_path = self.path.0.placeholders();

        in_match.chain(in_path)
    }

    /// Returns the placeholders of `probe.match`, `probe.path` and `probe.fetch`.
    pub fn all_placeholders(&self) -> impl Iterator<Item = &Placeholder> {
        let in_fetch = self
            .fetch()
            .into_iter()
            .flat_map(|fetch| fetch.0.placeholders());
        self.placeholders().chain(in_fetch)
    }

    /// Returns `probe.fetch`.
    pub fn fetch(&self) -> Option<&ProbePath> {
        self.search.as_ref()?.fetch.as_ref()
    }

    /// Returns whether `status` is in `probe.executed`.
    pub fn is_executed_status(&self, status: StatusCode) -> bool {
        any_covers(&self.executed, status)
    }

    pub(crate) fn is_not_executed_status(&self, status: StatusCode) -> bool {
        any_covers(&self.not_executed, status)
    }

    /// Returns whether the verdict depends on the upstream's clock, because the probe uses
    /// `probe.timestamp` or `{since}`, a time shortly before the operation's first attempt.
    pub(crate) fn depends_on_time(&self) -> bool {
        if let Some(search) = &self.search
            && search.timestamp.is_some()
        {
            return true;
        }

        self.placeholders()
            .any(|placeholder| *placeholder == Placeholder::Since)
    }
}

fn any_covers(patterns: &[StatusPattern], status: StatusCode) -> bool {
    patterns
        .iter()
        .any(|pattern| pattern.covers(status.as_u16()))
}
