//! Probe settings: how to query the upstream about an unknown outcome.
//!
//! There are two kinds of probe. In a *probe by status*, the status of the response decides the
//! verdict. A *search*, which has `probe.match`, looks for the operation among the *elements* of a
//! JSON body. [`verdict`](crate::idempotency::probe::verdict) has the rules for both.

mod template;

use std::time::Duration;

use http::StatusCode;

pub use self::template::{Placeholder, ProbePath, Template, Values, escape};
use super::StatusPattern;
use crate::idempotency::message::{FieldSource, JsonPointer};

/// A route's `probe` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbePlan {
    /// The URL of the lookup service that gets the requests instead of the API.
    pub upstream: Option<String>,
    /// The target of the `GET` request.
    pub path: ProbePath,
    /// Statuses meaning that the operation was executed or, for a search, that the body has the
    /// results.
    pub executed: Vec<StatusPattern>,
    /// Statuses meaning that the operation was not executed. Empty for a search.
    pub not_executed: Vec<StatusPattern>,
    /// How to read the body, or `None` for a probe by status.
    pub search: Option<Box<Search>>,
    /// The status to replay in place of the probe's own.
    pub status: Option<StatusCode>,
    /// How long an outcome must have been unknown before the verdict "not executed" lets a retry
    /// execute. Until then, the first request may still take effect. If this is `None`, that
    /// verdict never lets a retry execute.
    pub settle: Option<Duration>,
    /// `probe.verify`: whether oncegate tests the probe. "Executed" then counts only if a control
    /// does not get that verdict too, and "not executed" only if the probe has passed its checks
    /// against real traffic.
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
    /// `probe.timestamp`: the member with the time at which an element was created or changed.
    pub timestamp: Option<JsonPointer>,
    /// `probe.total`: the location of the number of elements on all pages.
    pub total: Option<FieldSource>,
    /// `probe.fetch`: the target whose response is replayed instead of the element.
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

    /// Returns `probe.fetch`.
    pub fn fetch(&self) -> Option<&ProbePath> {
        self.search.as_ref()?.fetch.as_ref()
    }

    /// Returns whether `status` is in `probe.executed`.
    pub fn is_executed_status(&self, status: StatusCode) -> bool {
        any_covers(&self.executed, status)
    }

    /// Returns whether `status` is in `probe.not_executed`.
    pub(crate) fn is_not_executed_status(&self, status: StatusCode) -> bool {
        any_covers(&self.not_executed, status)
    }

    /// Returns whether the verdict depends on the upstream's clock, because the probe uses
    /// `probe.timestamp` or `{since}`.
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
