//! Decides what the response to a probe proves. `docs/reference/probes.md` has the same rules as
//! tables, with examples.
//!
//! There are two kinds of probe:
//!
//! - A *probe by status*, such as `GET /payments/{key}`, is decided by the response's status.
//! - A *search*, such as `GET /payments?reference={stamp}`, has the setting `probe.match`. It looks
//!   for the operation among the *elements* of a JSON body: those of the array at `probe.results`,
//!   or else the body itself. Error messages call the elements "results".
//!
//! An element *matches* if it has every value that `probe.match` lists. It *nearly matches* if each
//! value that it lacks is unreadable, or is the same number in another format (`10.50` for `10.5`).
//!
//! A value without a placeholder, as in `"/status" = "paid"`, is a *constant*. An element that
//! lacks only constants may be the operation's in another *state*, such as declined or pending. An
//! element with the stamp is the operation's, whatever else it lacks.
//!
//! `probe.timestamp` names the member with an element's time. An element is *recent* if the
//! operation's first attempt may have created or changed it, and *old* if it certainly predates
//! that attempt. It is neither if its time does not show which. Without `probe.timestamp`, every
//! element is recent.
//!
//! A probe *depends on time* if it has `probe.timestamp` or uses the placeholder `{since}`.
//!
//! The first of these rules that applies decides:
//!
//! | Rule | Response | Verdict |
//! |---|---|---|
//! | 1 | Its status is in neither `probe.executed` nor `probe.not_executed`. | None |
//! | 2 | The probe depends on time, and `Date` does not show that the clocks agree. | None |
//! | 3 | The probe is by status. | That of the status |
//! | 4 | Its elements cannot be read, or a matching one is neither recent nor old. | None |
//! | 5 | Exactly one element matches and is recent. | Executed |
//! | 6 | Several match and are recent, or another may be the operation's and is not old. | None |
//! | 7 | It shows that the operation has no element ([`Search::prove_absence`]). | Not executed |
//! | 8 | Anything else. | None |
//!
//! Times are compared in whole seconds, which is the resolution of `Date` and of many APIs.

use http::{HeaderMap, StatusCode, header};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::idempotency::{
    WallMillis,
    message::{FieldSource, JsonPointer, Message, RawJson},
    policy::probe_plan::{Placeholder, ProbePlan, Search, Template, Values},
};

/// How far the upstream's clock may differ from ours, in seconds.
const MAX_SKEW: i64 = 2;

/// How much older than the first attempt the operation's own element can appear, in seconds.
///
/// The upstream's clock gave the element its time, and another instance's clock may have timed the
/// attempt. Each can differ from ours by [`MAX_SKEW`], and rounding adds one second.
const MAX_BACKDATING: i64 = 2 * MAX_SKEW + 1;

/// The response to `probe.path`.
#[derive(Clone, Copy, Debug)]
pub struct ProbeResponse<'b> {
    /// The status.
    pub status: StatusCode,
    /// The headers, including `Date`.
    pub headers: &'b HeaderMap,
    /// The complete body, or `None` if it was not read.
    pub body: Option<&'b [u8]>,
    /// When the status and headers arrived, by this instance's clock.
    pub received_at: WallMillis,
}

/// A conclusive result of a probe.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub enum Verdict<'b> {
    /// The operation was executed. For a search, this holds the operation's element.
    Executed(Option<RawJson<'b>>),
    /// The operation has not been executed so far.
    NotExecuted,
}

/// Why the `Date` of a response does not show that the upstream's clock agrees with ours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DateError {
    /// The header is missing or malformed.
    #[error("the response has no valid Date header")]
    Missing,
    /// The clocks differ by this many seconds, which exceeds [`MAX_SKEW`].
    #[error("the response's Date is {0} s from this host's clock")]
    Skewed(u64),
}

/// How many elements a search has returned, and how many of them could be the operation's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{recent_matches} of {elements} results are recent and satisfy probe.match")]
pub struct MatchCounts {
    recent_matches: usize,
    elements: usize,
}

/// Why a response proves nothing. The messages quote no data from a request or response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InconclusiveReason {
    /// The status is in neither `probe.executed` nor `probe.not_executed`.
    #[error("probe.path: status {} is not in probe.executed", .0.as_u16())]
    UnlistedStatus(StatusCode),
    /// A lookup service has found the operation in another state than that of a success.
    #[error("the lookup service answered 409, so the operation exists but has not succeeded")]
    NotSucceeded,
    /// The status of a probe by status says "executed", but the probe depends on time and the
    /// response's `Date` is unusable. Unlike other reasons, this one keeps a control from passing.
    #[error(transparent)]
    ExecutedWithoutDate(DateError),
    /// In any other response to a probe that depends on time, the `Date` is unusable.
    #[error(transparent)]
    Date(#[from] DateError),
    /// The body of a search was too large to be read.
    #[error("the search results exceed max_response_body")]
    BodyTooLarge,
    /// A placeholder in `probe.match` has no usable value. The text names the placeholder.
    #[error("{0}")]
    UnusablePlaceholder(String),
    /// The body of a search is not JSON.
    #[error("the response is not JSON")]
    NotJson,
    /// The body should be the only element, but is not an object.
    #[error("the response is not an object, and probe.results is not set")]
    NotAnObject,
    /// The body lacks the array of elements.
    #[error("the response has no array at probe.results")]
    NoArray,
    /// An element matches, but its time does not show whether it is the operation's.
    #[error("the probe.timestamp of a matching result is neither recent nor old")]
    UnclearAge,
    /// Several recent elements match.
    #[error("{0}")]
    SeveralMatches(MatchCounts),
    /// No recent element matches, but one that is not old nearly matches.
    #[error("a result differs from probe.match only in the format of a number or member")]
    NearMatch,
    /// No recent element matches, but one that is not old only has other values for constants.
    #[error("a result has another state than the constant in probe.match")]
    OtherState,
    /// No recent element matches, but one that is not old may still be the operation's.
    #[error("a result may be the operation's, but lacks a value in probe.match")]
    PartialMatch,
    /// No recent element matches, but the other elements do not prove absence.
    #[error("{0}")]
    AbsenceUnproven(MatchCounts),
    /// No recent element matches, and `probe.total` shows that this page is not the whole list.
    #[error("{counts}, but probe.total is {total}")]
    TotalDiffers {
        /// The elements on this page.
        counts: MatchCounts,
        /// The number of elements on all pages.
        total: usize,
    },
    /// No recent element matches, and the list may have further pages.
    #[error("{0}, but probe.total is missing or not a number")]
    TotalUnreadable(MatchCounts),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Age {
    Recent,
    Old,
    /// The time is unreadable, in the future, or so shortly before the attempt that clock skew
    /// could explain it.
    Unclear,
}

struct AgeRule<'s> {
    timestamp: Option<&'s JsonPointer>,
    /// When the first attempt arrived, in Unix seconds.
    attempt: i64,
    /// The response's `Date` in Unix seconds, if the probe depends on time. It always does if
    /// it has a `timestamp`.
    date: Option<i64>,
}

impl AgeRule<'_> {
    fn age(&self, element: RawJson<'_>) -> Age {
        // Without `probe.timestamp`, any element can be the operation's.
        let (Some(timestamp), Some(date)) = (self.timestamp, self.date) else {
            return Age::Recent;
        };
        let text = timestamp.scalar(element);
        let Some(time) = text.as_deref().and_then(parse_time) else {
            return Age::Unclear;
        };

        // An element cannot have changed after the response was sent, except by clock skew. With an
        // attempt at 1000 and a `Date` of 1100, the times 1000 to 1102 are recent, those before 995
        // are old, and all others are unclear.
        let latest_possible = date + MAX_SKEW;
        let recent_times = self.attempt..=latest_possible;
        if recent_times.contains(&time) {
            Age::Recent
        } else if time < self.attempt - MAX_BACKDATING {
            Age::Old
        } else {
            Age::Unclear
        }
    }
}

/// Returns the value of the placeholder `{since}`, with which a probe asks only for new elements.
/// It is the earliest time that the element of an attempt made at `started_at` can have.
pub fn since(started_at: WallMillis) -> WallMillis {
    let backdating_millis = MAX_BACKDATING.unsigned_abs() * 1000;
    WallMillis(started_at.0.saturating_sub(backdating_millis))
}

/// Converts a time to whole Unix seconds. `text` is either in RFC 3339 format, which has an offset,
/// or in Unix seconds with an optional fraction.
pub fn parse_time(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let mut bytes = whole.bytes().chain(fraction.bytes());
    let is_number = bytes.all(|byte| byte.is_ascii_digit());
    if is_number {
        return whole.parse().ok();
    }

    let time = OffsetDateTime::parse(text, &Rfc3339).ok()?;
    Some(time.unix_timestamp())
}

/// What a value in `probe.match` says about an element.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// A constant. The operation's element can have another value, before or instead of this one.
    State,
    /// No other operation's element has this value.
    Stamp,
    /// Another operation's element can have this value too. That includes a key, which can be used
    /// again after its record has expired.
    Request,
}

impl Role {
    fn of(template: &Template) -> Self {
        if template.is_constant() {
            Self::State
        } else if template
            .placeholders()
            .any(|one| *one == Placeholder::Stamp)
        {
            Self::Stamp
        } else {
            Self::Request
        }
    }
}

struct ExpectedMember<'s> {
    /// What is printed in place of a `value` that has a part from `${…}`.
    written: Option<&'s str>,
    pointer: &'s JsonPointer,
    role: Role,
    value: String,
    /// `value` as a number. A client can make it long, so it is not parsed again for each element.
    number: Option<Number>,
}

impl ExpectedMember<'_> {
    fn is_in(&self, element: RawJson<'_>) -> bool {
        self.pointer.scalar(element).as_ref() == Some(&self.value)
    }

    fn has_other_state(&self, element: RawJson<'_>) -> bool {
        self.role == Role::State && matches!(self.pointer.select(element), Ok(Some(_)))
    }

    /// Returns whether the member is repeated or unreadable in `element`, or is the expected number
    /// in another format, such as `10.50` for `10.5`.
    fn may_be_in(&self, element: RawJson<'_>) -> bool {
        if self.pointer.select(element).is_err() {
            return true;
        }

        let found = self.pointer.scalar(element);
        let numbers = found.as_deref().and_then(Number::parse).zip(self.number);
        numbers.is_some_and(|(found, expected)| found.is_same_as(expected))
    }
}

#[derive(Clone, Copy)]
struct Number {
    integer: Option<i128>,
    float: f64,
}

impl Number {
    fn parse(text: &str) -> Option<Self> {
        Some(Self {
            integer: text.parse().ok(),
            float: text.parse().ok()?,
        })
    }

    fn is_same_as(self, other: Self) -> bool {
        match self.integer.zip(other.integer) {
            // Integers are compared exactly, because `f64` rounds large ones.
            Some((one, other)) => one == other,
            None => self.float == other.float,
        }
    }
}

/// `probe.match`, with the values of one operation in place of its placeholders.
struct Expected<'s> {
    members: Vec<ExpectedMember<'s>>,
}

impl<'s> Expected<'s> {
    fn matches(&self, element: RawJson<'_>) -> bool {
        self.members.iter().all(|member| member.is_in(element))
    }

    /// Fails if `element`, which does not match, may still be the operation's.
    fn rule_out(&self, element: RawJson<'_>) -> Result<(), InconclusiveReason> {
        let (equal, different): (Vec<_>, Vec<_>) = self
            .members
            .iter()
            .partition(|member| member.is_in(element));

        if different.iter().all(|member| member.may_be_in(element)) {
            return Err(InconclusiveReason::NearMatch);
        }
        if different
            .iter()
            .all(|member| member.has_other_state(element))
        {
            return Err(InconclusiveReason::OtherState);
        }

        let has_stamp = equal.iter().any(|member| member.role == Role::Stamp);
        let is_of_other_request = different
            .iter()
            .any(|member| member.role != Role::State && !member.may_be_in(element));
        if has_stamp || !is_of_other_request {
            return Err(InconclusiveReason::PartialMatch);
        }
        Ok(())
    }

    fn differences(&self, element: RawJson<'_>) -> impl Iterator<Item = &ExpectedMember<'s>> {
        self.members
            .iter()
            .filter(move |member| !member.is_in(element))
    }
}

impl ProbePlan {
    /// Returns what `response` proves about the operation whose first attempt arrived at
    /// `started_at`. `values` returns that operation's value for each placeholder, such as `{key}`.
    ///
    /// # Errors
    /// Fails if the response proves nothing.
    pub fn verdict<'b>(
        &self,
        started_at: WallMillis,
        values: Values<'_>,
        response: &ProbeResponse<'b>,
    ) -> Result<Verdict<'b>, InconclusiveReason> {
        let status = response.status;
        let is_executed_status = self.is_executed_status(status);
        if !is_executed_status && !self.is_not_executed_status(status) {
            if self.upstream.is_some() && status == StatusCode::CONFLICT {
                return Err(InconclusiveReason::NotSucceeded);
            }
            return Err(InconclusiveReason::UnlistedStatus(status));
        }

        // In a search, a listed status only means that the body can be examined.
        let status_says_executed = self.search.is_none() && is_executed_status;
        let date = match self.date_if_needed(response) {
            Ok(date) => date,
            Err(error) if status_says_executed => {
                return Err(InconclusiveReason::ExecutedWithoutDate(error));
            }
            Err(error) => return Err(InconclusiveReason::Date(error)),
        };

        match &self.search {
            None if is_executed_status => Ok(Verdict::Executed(None)),
            None => Ok(Verdict::NotExecuted),
            Some(search) => {
                let age_rule = AgeRule {
                    timestamp: search.timestamp.as_ref(),
                    attempt: unix_seconds(started_at),
                    date,
                };
                search.verdict(&age_rule, values, response)
            }
        }
    }

    /// Returns the response's `Date` in Unix seconds, or `None` if the probe does not depend on
    /// time.
    fn date_if_needed(&self, response: &ProbeResponse<'_>) -> Result<Option<i64>, DateError> {
        if !self.depends_on_time() {
            return Ok(None);
        }

        let date = parse_date(response.headers).ok_or(DateError::Missing)?;
        let skew = date.abs_diff(unix_seconds(response.received_at));
        if skew > MAX_SKEW.unsigned_abs() {
            return Err(DateError::Skewed(skew));
        }
        Ok(Some(date))
    }
}

fn parse_date(headers: &HeaderMap) -> Option<i64> {
    let text = headers.get(header::DATE)?.to_str().ok()?;
    let date = httpdate::parse_http_date(text).ok()?;
    Some(OffsetDateTime::from(date).unix_timestamp())
}

fn unix_seconds(time: WallMillis) -> i64 {
    (time.0 / 1000).cast_signed()
}

impl Search {
    fn verdict<'b>(
        &self,
        age_rule: &AgeRule<'_>,
        values: Values<'_>,
        response: &ProbeResponse<'b>,
    ) -> Result<Verdict<'b>, InconclusiveReason> {
        let body = response.body.ok_or(InconclusiveReason::BodyTooLarge)?;
        let expected = self.expected(values)?;
        let elements = self.elements(body)?;

        let recent_matches = recent_matches(&elements, &expected, age_rule)?;
        let counts = MatchCounts {
            recent_matches: recent_matches.len(),
            elements: elements.len(),
        };
        match recent_matches[..] {
            [element] => return Ok(Verdict::Executed(Some(element))),
            [_, _, ..] => return Err(InconclusiveReason::SeveralMatches(counts)),
            [] => {}
        }

        // Neither verdict is safe while an element may still be the operation's.
        for &element in &elements {
            if age_rule.age(element) != Age::Old {
                expected.rule_out(element)?;
            }
        }

        let message = Message {
            headers: response.headers,
            query: "",
            body,
        };
        self.prove_absence(&elements, counts, age_rule, &message)?;
        Ok(Verdict::NotExecuted)
    }

    fn expected(&self, values: Values<'_>) -> Result<Expected<'_>, InconclusiveReason> {
        let mut members = Vec::new();

        for condition in &self.conditions {
            let value = condition
                .value
                .expanded()
                .text(values)
                .map_err(InconclusiveReason::UnusablePlaceholder)?;
            members.push(ExpectedMember {
                pointer: &condition.pointer,
                role: Role::of(condition.value.expanded()),
                written: condition.value.text(),
                number: Number::parse(&value),
                value,
            });
        }
        Ok(Expected { members })
    }

    fn elements<'b>(&self, body: &'b [u8]) -> Result<Vec<RawJson<'b>>, InconclusiveReason> {
        let document = RawJson::from_bytes(body).ok_or(InconclusiveReason::NotJson)?;

        let Some(results) = &self.results else {
            if !document.text().starts_with('{') {
                return Err(InconclusiveReason::NotAnObject);
            }
            return Ok(vec![document]);
        };

        let Ok(Some(array)) = results.select(document) else {
            return Err(InconclusiveReason::NoArray);
        };
        let elements = array.elements().ok_or(InconclusiveReason::NoArray)?;
        Ok(elements.collect())
    }

    /// Checks that the operation has no element at all, given that none of `elements` is its own.
    fn prove_absence(
        &self,
        elements: &[RawJson<'_>],
        counts: MatchCounts,
        age_rule: &AgeRule<'_>,
        response: &Message<'_>,
    ) -> Result<(), InconclusiveReason> {
        // Without `probe.results`, the body is the one object that the operation would change. It
        // shows that the operation did not run only if its last change predates the attempt.
        if self.results.is_none() {
            let is_old = |&object| age_rule.age(object) == Age::Old;
            if elements.iter().all(is_old) {
                return Ok(());
            }
            return Err(InconclusiveReason::AbsenceUnproven(counts));
        }

        // A list proves absence only if it is complete.
        if let Some(total_field) = &self.total {
            return check_total(total_field, response, counts);
        }

        // Without a total, only an empty array proves absence. If it has other elements, the API
        // may have ignored the probe's query, and the operation's element may be on a later page.
        if elements.is_empty() {
            return Ok(());
        }
        Err(InconclusiveReason::AbsenceUnproven(counts))
    }

    /// Finds the element with the fewest differences from `probe.match`. Returns a line for each
    /// difference, and one with the element's `probe.timestamp`. The lines quote the request and
    /// the response, so they must not be logged.
    pub fn describe_closest(&self, body: &[u8], values: Values<'_>) -> Vec<String> {
        let (Ok(expected), Ok(elements)) = (self.expected(values), self.elements(body)) else {
            return Vec::new();
        };
        let closest = elements
            .into_iter()
            .min_by_key(|&element| expected.differences(element).count());
        let Some(element) = closest else {
            return Vec::new();
        };

        let mut lines = Vec::new();
        for member in expected.differences(element) {
            let found = describe_member(member.pointer, element);
            let shown = member.written.unwrap_or(&member.value);
            lines.push(format!("{found}, expected {shown:?}"));
        }
        if let Some(timestamp) = &self.timestamp {
            lines.push(describe_member(timestamp, element));
        }
        lines
    }
}

fn recent_matches<'b>(
    elements: &[RawJson<'b>],
    expected: &Expected<'_>,
    age_rule: &AgeRule<'_>,
) -> Result<Vec<RawJson<'b>>, InconclusiveReason> {
    let mut recent = Vec::new();

    for &element in elements {
        if !expected.matches(element) {
            continue;
        }
        match age_rule.age(element) {
            Age::Recent => recent.push(element),
            Age::Old => {}
            Age::Unclear => return Err(InconclusiveReason::UnclearAge),
        }
    }
    Ok(recent)
}

fn check_total(
    field: &FieldSource,
    response: &Message<'_>,
    counts: MatchCounts,
) -> Result<(), InconclusiveReason> {
    let Ok(Some(text)) = field.extract(response) else {
        return Err(InconclusiveReason::TotalUnreadable(counts));
    };
    let Ok(total) = text.parse::<usize>() else {
        return Err(InconclusiveReason::TotalUnreadable(counts));
    };

    if total != counts.elements {
        return Err(InconclusiveReason::TotalDiffers { counts, total });
    }
    Ok(())
}

fn describe_member(pointer: &JsonPointer, element: RawJson<'_>) -> String {
    let found = match pointer.select(element) {
        Ok(Some(value)) => value.text(),
        Ok(None) | Err(_) => "missing",
    };
    format!("{} is {found}", pointer.as_str())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use self::{
        Conclusion::{Executed, Inconclusive, NotExecuted},
        Setting::{Results, Since, Timestamp, Total},
    };
    use super::*;
    use crate::idempotency::{
        policy::probe_plan::{MatchCondition, ProbePath},
        samples,
    };

    /// The attempt arrives at 1000.7 s.
    const ATTEMPT: WallMillis = WallMillis(1_000_700);

    /// The probe's response arrives at 1100.3 s, which is in this second.
    const NOW: u64 = 1100;

    /// Every placeholder has this value: a number that `f64` cannot tell from its successor.
    const VALUES: Values<'static> = &|_| Some("12345678901234567890123".to_owned());
    // The member `/r` of the operation's element, and that of another operation's element.
    const MATCHING_MEMBER: &str = r#""r":12345678901234567890123"#;
    const OTHER_MEMBER: &str = r#""r":12345678901234567890124"#;

    #[derive(Debug, PartialEq)]
    enum Setting {
        /// The body is an array of elements.
        Results,
        /// The member `/t` has an element's time.
        Timestamp,
        /// The header `Total` has the number of elements.
        Total,
        /// The path has `{since}`.
        Since,
    }

    #[derive(Debug, PartialEq)]
    enum Conclusion {
        Executed,
        NotExecuted,
        Inconclusive,
    }

    fn by_status(settings: &[Setting]) -> ProbePlan {
        let mut plan = samples::probe_plan(None);
        if settings.contains(&Since) {
            plan.path = ProbePath::parse("/p/{since}").unwrap().into();
        }
        plan
    }

    /// Returns a search for an element that has the stamp at `/r`.
    fn search(settings: &[Setting]) -> ProbePlan {
        let pointer = |text| JsonPointer::parse(text).unwrap();
        let has_stamp = MatchCondition {
            pointer: pointer("/r"),
            value: Template::parse("{stamp}").unwrap().into(),
        };
        let total = "header:total".parse().unwrap();

        let search = Search {
            response: None,
            results: settings.contains(&Results).then(|| pointer("")),
            conditions: vec![has_stamp],
            timestamp: settings.contains(&Timestamp).then(|| pointer("/t")),
            total: settings.contains(&Total).then_some(total),
            fetch: None,
        };
        ProbePlan {
            search: Some(search.into()),
            not_executed: Vec::new(),
            ..by_status(settings)
        }
    }

    #[derive(Debug)]
    struct Response<'a> {
        status: u16,
        /// The `Date` header, in Unix seconds.
        date: Option<u64>,
        total: &'a str,
        /// JSON in which `M` stands for [`MATCHING_MEMBER`], and `X` for [`OTHER_MEMBER`].
        body: &'a str,
    }

    impl<'a> Response<'a> {
        /// Returns a 200 with an accurate `Date`. An empty `total` is not a number, so it gives no
        /// total.
        fn ok(total: &'a str, body: &'a str) -> Self {
            Self {
                status: 200,
                date: Some(NOW),
                total,
                body,
            }
        }

        fn verdict(&self, plan: &ProbePlan) -> Result<Conclusion, InconclusiveReason> {
            let mut headers = HeaderMap::new();
            headers.insert("total", self.total.parse().unwrap());
            if let Some(seconds) = self.date {
                let date = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(seconds));
                headers.insert(header::DATE, date.parse().unwrap());
            }

            let body = self.body.replace('M', MATCHING_MEMBER);
            let body = body.replace('X', OTHER_MEMBER);
            let response = ProbeResponse {
                status: StatusCode::from_u16(self.status).unwrap(),
                headers: &headers,
                body: Some(body.as_bytes()),
                received_at: WallMillis(NOW * 1000 + 300),
            };

            match plan.verdict(ATTEMPT, VALUES, &response)? {
                Verdict::Executed(_) => Ok(Executed),
                Verdict::NotExecuted => Ok(NotExecuted),
            }
        }
    }

    #[track_caller]
    fn assert_conclusion(plan: &ProbePlan, response: &Response<'_>, expected: Conclusion) {
        let actual = response.verdict(plan).unwrap_or(Inconclusive);
        assert_eq!(actual, expected, "{response:?}");
    }

    #[test]
    fn verdict_by_body() {
        // In the tables, `{M}` is an element that matches and `{X}` one that does not. `total` is
        // the `Total` header, which this plan does not read.
        let plan = search(&[Results]);

        for (total, body, expected) in [
            ("", "[{X}, {M}, 1, null]", Executed),
            ("", "[{M}, {M}]", Inconclusive),
            ("", "[{M, M}]", Inconclusive),
            ("1", "[{X}]", Inconclusive),
            ("", " [ ] ", NotExecuted),
            ("", "{}", Inconclusive),
            ("", "\"[]\"", Inconclusive),
            ("", "", Inconclusive),
        ] {
            assert_conclusion(&plan, &Response::ok(total, body), expected);
        }
    }

    #[test]
    fn verdict_by_list_with_a_total() {
        let plan = search(&[Results, Total]);

        for (total, body, expected) in [
            ("9", "[{M}]", Executed),
            ("2", "[{X}, {X}]", NotExecuted),
            ("1", r#"[{"r": "text"}]"#, NotExecuted),
            ("1", r#"[{"r": 1.5}]"#, NotExecuted),
            ("0", "[]", NotExecuted),
            ("3", "[{X}, {X}]", Inconclusive),
            ("1", "[]", Inconclusive),
            ("", "[]", Inconclusive),
            ("2", "[{M}, {M}]", Inconclusive),
        ] {
            assert_conclusion(&plan, &Response::ok(total, body), expected);
        }
    }

    #[test]
    fn element_that_nearly_matches_proves_nothing() {
        let plan = search(&[Results, Total]);

        for body in [
            r#"[{"r": "12345678901234567890123.00"}]"#,
            r#"[{"r": 12345678901234567890123e0}]"#,
            r#"[{"r": "012345678901234567890123"}]"#,
            "[{M, M}]",
            // A lone surrogate makes the names of the members unreadable.
            r#"[{"\ud800": 1, M}]"#,
        ] {
            let verdict = Response::ok("1", body).verdict(&plan);
            assert_eq!(verdict, Err(InconclusiveReason::NearMatch), "{body}");
        }
    }

    /// Returns a search for an element that has `identifier` at `/r`, and "paid" at `/s`.
    fn search_with_state(identifier: &str, settings: &[Setting]) -> ProbePlan {
        let mut plan = search(settings);
        plan.search.as_mut().unwrap().conditions = [("/r", identifier), ("/s", "paid")]
            .map(|(pointer, value)| MatchCondition {
                pointer: JsonPointer::parse(pointer).unwrap(),
                value: Template::parse(value).unwrap().into(),
            })
            .to_vec();
        plan
    }

    #[test]
    fn element_in_another_state_proves_nothing() {
        use InconclusiveReason::{OtherState, PartialMatch};

        for identifier in ["{stamp}", "{key}"] {
            let plan = search_with_state(identifier, &[Results, Total]);

            for (total, body, expected) in [
                ("1", r#"[{M, "s": "paid"}]"#, Ok(Executed)),
                ("2", r#"[{M, "s": "no"}, {M, "s": "paid"}]"#, Ok(Executed)),
                ("1", r#"[{M, "s": "no"}]"#, Err(OtherState)),
                ("1", r#"[{M, "s": null}]"#, Err(OtherState)),
                ("1", "[{M}]", Err(PartialMatch)),
                ("1", r#"[{M, M, "s": "no"}]"#, Err(PartialMatch)),
                (
                    "2",
                    r#"[{X, "s": "no"}, {X, "s": "paid"}]"#,
                    Ok(NotExecuted),
                ),
            ] {
                assert_eq!(Response::ok(total, body).verdict(&plan), expected, "{body}");
            }
        }
    }

    #[test]
    fn old_element_in_another_state_is_not_the_operations() {
        let plan = search_with_state("{key}", &[Results, Total, Timestamp]);

        for (time, expected) in [(1, NotExecuted), (999, Inconclusive), (1000, Inconclusive)] {
            let body = format!(r#"[{{M, "s": "no", "t": {time}}}]"#);
            assert_conclusion(&plan, &Response::ok("1", &body), expected);
        }
    }

    #[test]
    fn other_value_rules_out_an_element_with_the_key_but_not_with_the_stamp() {
        for (identifier, expected) in [("{key}", NotExecuted), ("{stamp}", Inconclusive)] {
            let mut plan = search_with_state(identifier, &[Results, Total]);
            plan.search.as_mut().unwrap().conditions[1].value =
                Template::parse("{json:/amount}").unwrap().into();

            assert_conclusion(&plan, &Response::ok("1", r#"[{M, "s": 1}]"#), expected);
        }
    }

    #[test]
    fn verdict_by_list_with_timestamps() {
        let without_total = search(&[Results, Timestamp]);
        for (body, expected) in [
            (r#"[{M, "t": 1}, {M, "t": 1000}, {X}]"#, Executed),
            (r#"[{M, "t": 999}, {M, "t": 1000}]"#, Inconclusive),
            (r#"[{M, "t": 1}]"#, Inconclusive),
        ] {
            assert_conclusion(&without_total, &Response::ok("", body), expected);
        }

        let with_total = search(&[Results, Timestamp, Total]);
        for (total, body, expected) in [
            ("2", r#"[{M, "t": 1}, {X, "t": 999}]"#, NotExecuted),
            ("1", "[{M}]", Inconclusive),
        ] {
            assert_conclusion(&with_total, &Response::ok(total, body), expected);
        }
    }

    #[test]
    fn verdict_by_single_object() {
        for (plan, body, expected) in [
            (search(&[]), "{M}", Executed),
            (search(&[]), "{X}", Inconclusive),
            (search(&[]), "[]", Inconclusive),
            (search(&[Timestamp]), r#"{X, "t": 1}"#, NotExecuted),
            (search(&[Timestamp]), r#"{X, "t": 1000}"#, Inconclusive),
            (search(&[Timestamp]), "{X}", Inconclusive),
        ] {
            assert_conclusion(&plan, &Response::ok("", body), expected);
        }
    }

    #[test]
    fn verdict_by_time_of_the_element() {
        let plan = search(&[Timestamp]);

        // The attempt is in second 1000, which is 00:16:40 UTC. A time is old before second 995
        // (`MAX_BACKDATING`), and recent from 1000 to 1102 (`NOW` plus `MAX_SKEW`).
        for (time, expected) in [
            ("994.999", NotExecuted),
            ("995", Inconclusive),
            ("999.9", Inconclusive),
            ("1000", Executed),
            ("\"1102.9\"", Executed),
            ("1103", Inconclusive),
            ("1000000", Inconclusive),
            ("\"1970-01-01T00:16:40Z\"", Executed),
            ("\"1970-01-01T02:16:40.123456+02:00\"", Executed),
            ("\"1970-01-01T00:16:40+00:01\"", NotExecuted),
            ("\"1970-01-01T00:16:40\"", Inconclusive),
            ("\"1970-01-01\"", Inconclusive),
            ("\"\"", Inconclusive),
            ("1e3", Inconclusive),
            ("null", Inconclusive),
        ] {
            let body = format!(r#"{{M, "t": {time}}}"#);
            assert_conclusion(&plan, &Response::ok("", &body), expected);
        }
    }

    #[test]
    fn verdict_by_status_and_date() {
        let with_since = || search(&[Results, Since]);
        let with_timestamp = || search(&[Results, Timestamp]);

        for (plan, status, date, expected) in [
            (by_status(&[]), 200, None, Executed),
            (by_status(&[]), 404, None, NotExecuted),
            (by_status(&[]), 500, None, Inconclusive),
            (by_status(&[Since]), 404, None, Inconclusive),
            (search(&[Results]), 404, None, Inconclusive),
            (with_since(), 200, None, Inconclusive),
            (with_timestamp(), 200, None, Inconclusive),
            (with_since(), 200, Some(NOW - 3), Inconclusive),
            (with_since(), 200, Some(NOW - 2), NotExecuted),
            (with_timestamp(), 200, Some(NOW + 2), NotExecuted),
            (with_timestamp(), 200, Some(NOW + 3), Inconclusive),
        ] {
            let response = Response {
                status,
                date,
                total: "",
                body: "[]",
            };
            assert_conclusion(&plan, &response, expected);
        }
    }

    #[test]
    fn missing_date_has_its_own_reason_if_the_status_says_executed() {
        use InconclusiveReason::{Date, ExecutedWithoutDate};
        let missing = DateError::Missing;

        for (plan, status, expected) in [
            (by_status(&[Since]), 200, ExecutedWithoutDate(missing)),
            (by_status(&[Since]), 404, Date(missing)),
            (search(&[Results, Since]), 200, Date(missing)),
        ] {
            let response = Response {
                status,
                date: None,
                total: "",
                body: "[]",
            };
            assert_eq!(response.verdict(&plan), Err(expected));
        }
    }

    #[test]
    fn reason_counts_the_elements() {
        let plan = search(&[Results, Total]);

        let reason = Response::ok("3", "[{X}, {X}]").verdict(&plan).unwrap_err();
        assert_eq!(
            reason.to_string(),
            "0 of 2 results are recent and satisfy probe.match, but probe.total is 3"
        );
    }

    #[test]
    fn since_includes_every_element_that_is_not_old() {
        // This is `MAX_BACKDATING`, or 5 s, before the attempt.
        assert_eq!(since(ATTEMPT), WallMillis(995_700));
    }

    #[test]
    fn closest_element_is_described() {
        let search = search(&[Results, Timestamp]).search.unwrap();
        let body = br#"[{"r": "1.0", "t": 5}]"#;

        let lines = search.describe_closest(body, &|_| Some("1".to_owned()));
        assert_eq!(lines, [r#"/r is "1.0", expected "1""#, "/t is 5"]);
    }
}
