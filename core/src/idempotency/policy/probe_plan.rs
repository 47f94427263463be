//! Probe settings: how to query the upstream about an unknown outcome.

mod template;

use std::{collections::HashSet, time::Duration};

use http::StatusCode;

pub use self::template::{ProbePath, Template, Values, escape};
pub use super::placeholder::Placeholder;
use super::{
    StatusPattern, Written,
    json_template::{JsonTemplate, Slot, json_string},
};
use crate::idempotency::message::{FieldSource, JsonPointer, RawJson};

/// A route's `probe` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbePlan {
    /// The URL of a lookup service that receives the probes, or `None` to probe the upstream.
    pub upstream: Option<String>,
    /// The path and query of the request.
    pub path: Written<ProbePath>,
    /// The body with which the request is a `POST`, or `None` for a `GET`.
    pub body: Option<Box<Written<JsonTemplate>>>,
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
    pub fetch: Option<Written<ProbePath>>,
    /// `probe.response`: what is replayed instead of the element, with values from it.
    pub response: Option<Written<JsonTemplate>>,
}

/// One request of a probe.
#[derive(Debug, PartialEq, Eq)]
pub struct ProbeRequest {
    /// The path and query.
    pub target: Written<String>,
    /// The JSON body of a `POST`, or `None` for a `GET`.
    pub body: Option<Written<String>>,
}

/// An entry of `probe.match`, such as `"/reference" = "{stamp}"`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MatchCondition {
    /// The location of a member in an element.
    pub pointer: JsonPointer,
    /// The value that the member must have.
    pub value: Written<Template>,
}

impl ProbePlan {
    /// Returns the request that asks about an operation. The placeholders in `literals` stand for a
    /// JSON number or boolean, which keeps its type in the body.
    ///
    /// # Errors
    /// Returns a message, which quotes no request data, if a value is missing or unusable.
    pub fn request(
        &self,
        values: Values<'_>,
        literals: &HashSet<Placeholder>,
    ) -> Result<ProbeRequest, String> {
        let value_of = |slot: &Slot| {
            let value = template::usable_value(values, &slot.name, &slot.placeholder)?;

            // The decoy of a number may not be one.
            let is_literal = literals.contains(&slot.placeholder) && RawJson::parse(&value).is_ok();
            Ok::<_, String>(if is_literal {
                value
            } else {
                json_string(&value)
            })
        };
        let fill = |body: &Written<JsonTemplate>| {
            let replacements = body.expanded().slots().iter().filter_map(|slot| {
                let name = json_string(&format!("{{{}}}", slot.name));
                Some((name, value_of(slot).ok()?))
            });
            let document = body.expanded().fill(value_of);
            document.map(|document| body.filled(document, replacements))
        };

        Ok(ProbeRequest {
            target: self.path.fill(values)?,
            body: self.body.as_deref().map(fill).transpose()?,
        })
    }

    /// Returns the placeholders that the verdict depends on: those of `probe.match`, `probe.path`
    /// and `probe.body`.
    pub fn placeholders(&self) -> impl Iterator<Item = &Placeholder> {
        let conditions = self.search.iter().flat_map(|search| &search.conditions);
        let in_match = conditions.flat_map(|condition| condition.value.expanded().placeholders());
        let in_path = self.path.expanded().0.placeholders();
        let slots = self.body.iter().flat_map(|body| body.expanded().slots());

        in_match
            .chain(in_path)
            .chain(slots.map(|slot| &slot.placeholder))
    }

    /// Returns those and the placeholders of `probe.fetch`.
    pub fn all_placeholders(&self) -> impl Iterator<Item = &Placeholder> {
        let in_fetch = self
            .fetch()
            .into_iter()
            .flat_map(|fetch| fetch.0.placeholders());
        self.placeholders().chain(in_fetch)
    }

    /// Returns `probe.fetch`.
    pub fn fetch(&self) -> Option<&ProbePath> {
        self.search.as_ref()?.fetch.as_ref().map(Written::expanded)
    }

    /// Returns whether "executed" means that the operation has succeeded, and not only that the API
    /// has saved it. A lookup service must make that distinction, and a constant in `probe.match`
    /// stands for the state of a success.
    pub fn tests_state(&self) -> bool {
        let mut conditions = self.search.iter().flat_map(|search| &search.conditions);
        self.upstream.is_some()
            || conditions.any(|condition| condition.value.expanded().is_constant())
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

impl JsonTemplate {
    /// Fills `probe.response` from the `element` that a search has found. Each value is copied as it
    /// is written.
    ///
    /// # Errors
    /// Returns a message, which quotes no data, if a value is missing or repeated.
    pub fn fill_from_element(&self, element: RawJson<'_>) -> Result<String, String> {
        self.fill(|slot| {
            if let Placeholder::Result(pointer) = &slot.placeholder
                && let Ok(Some(value)) = pointer.select(element)
            {
                return Ok(value.text().to_owned());
            }
            Err(format!(
                "probe.response: {{{}}} is missing or repeated",
                slot.name
            ))
        })
    }
}

fn any_covers(patterns: &[StatusPattern], status: StatusCode) -> bool {
    patterns
        .iter()
        .any(|pattern| pattern.covers(status.as_u16()))
}
