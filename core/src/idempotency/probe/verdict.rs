//! What the response to a probe proves. `docs/reference/probes.md` has the same rules as a table.
//!
//! Times are compared in whole seconds, which is the resolution of `Date` and of many APIs.

use http::{HeaderMap, StatusCode, header};
use serde_json::value::RawValue;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::idempotency::{
    WallMillis,
    message::{JsonPointer, Message},
    policy::probe_plan::{ProbePlan, Search, Values},
};

/// How far the upstream's clock may differ from ours, in seconds.
const MAX_SKEW: i64 = 2;

/// The operation's own element is at most this many seconds older than its attempt: [`MAX_SKEW`]
/// between the upstream and this instance, as much between instances, and one second of rounding.
const MAX_BACKDATING: i64 = 5;

/// Returns the value of `{since}`: the earliest time that the element of an attempt made at
/// `started_at` can have.
pub fn since(started_at: WallMillis) -> WallMillis {
    WallMillis(
        started_at
            .0
            .saturating_sub(MAX_BACKDATING.unsigned_abs() * 1000),
    )
}

/// The response to `probe.path`.
#[derive(Clone, Copy, Debug)]
pub struct ProbeResponse<'b> {
    /// The status.
    pub status: StatusCode,
    /// The headers, including `Date`.
    pub headers: &'b HeaderMap,
    /// The complete body, or `None` if it was not read.
    pub body: Option<&'b [u8]>,
    /// When the head arrived, by this instance's clock.
    pub received_at: WallMillis,
}

/// A conclusive result of a probe.
#[derive(Clone, Copy, Debug)]
pub enum Verdict<'b> {
    /// The operation was executed. Holds the element that satisfies `probe.match`, if that is set.
    Executed(Option<&'b RawValue>),
    /// The operation has not been executed so far.
    NotExecuted,
}

/// The time of an element, compared with that of the attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Age {
    /// The attempt may have created or changed the element.
    Recent,
    /// The attempt cannot have.
    Old,
    /// The time is unreadable, in the future, or so shortly before the attempt that clock skew
    /// could explain it.
    Unclear,
}

impl ProbePlan {
    /// Returns what `response` proves about the operation whose first attempt arrived at
    /// `started_at`.
    ///
    /// # Errors
    /// Returns the reason, which quotes no data, if the response proves nothing.
    pub fn verdict<'b>(
        &self,
        started_at: WallMillis,
        values: Values<'_>,
        response: &ProbeResponse<'b>,
    ) -> Result<Verdict<'b>, String> {
        let (status, is_executed) = (
            response.status.as_u16(),
            self.is_executed_status(response.status),
        );
        if !is_executed
            && !self
                .not_executed
                .iter()
                .any(|pattern| pattern.covers(status))
        {
            return Err(format!(
                "probe.path: status {status} is not in probe.executed"
            ));
        }
        let date = if self.depends_on_time() {
            Some(checked_date(response)?)
        } else {
            None
        };
        let Some(search) = &self.search else {
            return Ok(if is_executed {
                Verdict::Executed(None)
            } else {
                Verdict::NotExecuted
            });
        };
        let age = |element: &RawValue| {
            let (Some(pointer), Some(date)) = (&search.timestamp, date) else {
                return Age::Recent;
            };
            match pointer.scalar(element).as_deref().and_then(parse_time) {
                Some(time) if (seconds(started_at)..=date + MAX_SKEW).contains(&time) => {
                    Age::Recent
                }
                Some(time) if time < seconds(started_at) - MAX_BACKDATING => Age::Old,
                Some(_) | None => Age::Unclear,
            }
        };
        let body = response
            .body
            .ok_or("the search results exceed max_response_body")?;
        let (expected, elements) = (search.expected(values)?, search.elements(body)?);
        let mut recent_matches = Vec::new();
        for element in elements
            .iter()
            .filter(|element| differences(&expected, element).next().is_none())
        {
            match age(element) {
                Age::Recent => recent_matches.push(*element),
                Age::Old => {}
                Age::Unclear => {
                    return Err(
                        "the probe.timestamp of a matching result is neither recent nor old".into(),
                    );
                }
            }
        }
        let counts = format!(
            "{} of {} results are recent and satisfy probe.match",
            recent_matches.len(),
            elements.len()
        );
        let may_match = |element: &&RawValue| {
            let is_equal = |(at, text): &(&JsonPointer, String)| {
                at.select(element).is_err()
                    || at
                        .scalar(element)
                        .is_some_and(|found| is_same_number(&found, text))
            };
            age(element) != Age::Old && differences(&expected, element).all(is_equal)
        };
        let is_absent = match (&recent_matches[..], &search.results, &search.total) {
            ([element], ..) => return Ok(Verdict::Executed(Some(element))),
            ([_, _, ..], ..) => false,
            // Neither verdict is safe for an element that may be the operation's: it has `10.50` in
            // place of `10.5`, or a member that is repeated or unreadable.
            ([], ..) if elements.iter().any(may_match) => {
                return Err(
                    "a result differs from probe.match only in the format of a number or member"
                        .to_owned(),
                );
            }
            ([], None, _) => elements.iter().all(|object| age(object) == Age::Old),
            // Without a total, the array may be one page of a list whose filter the API ignored.
            ([], Some(_), None) => elements.is_empty(),
            ([], Some(_), Some(total)) => {
                let total = total
                    .extract(&Message {
                        headers: response.headers,
                        query: "",
                        body,
                    })
                    .ok()
                    .flatten();
                match total.and_then(|total| total.parse::<usize>().ok()) {
                    Some(total) if total == elements.len() => true,
                    Some(total) => return Err(format!("{counts}, but probe.total is {total}")),
                    None => {
                        return Err(format!(
                            "{counts}, but probe.total is missing or not a number"
                        ));
                    }
                }
            }
        };
        if is_absent {
            Ok(Verdict::NotExecuted)
        } else {
            Err(counts)
        }
    }
}

/// The members that an element must have, and their values.
type Expected<'s> = [(&'s JsonPointer, String)];

impl Search {
    /// Describes how the element that is closest to satisfying `probe.match` differs from it, and
    /// its time. The lines quote the request and the response, so they must not be logged.
    pub fn describe_closest(&self, body: &[u8], values: Values<'_>) -> Vec<String> {
        let (Ok(expected), Ok(elements)) = (self.expected(values), self.elements(body)) else {
            return Vec::new();
        };
        let closest = elements
            .into_iter()
            .min_by_key(|element| differences(&expected, element).count());
        let Some(element) = closest else {
            return Vec::new();
        };
        let describe = |pointer: &JsonPointer| {
            let found = pointer
                .select(element)
                .ok()
                .flatten()
                .map_or("missing", RawValue::get);
            format!("{} is {found}", pointer.as_str())
        };
        let differing = differences(&expected, element)
            .map(|(at, text)| format!("{}, expected {text:?}", describe(at)));
        differing
            .chain(self.timestamp.iter().map(describe))
            .collect()
    }

    fn expected(&self, values: Values<'_>) -> Result<Vec<(&JsonPointer, String)>, String> {
        self.conditions
            .iter()
            .map(|(pointer, template)| Ok((pointer, template.text(values)?)))
            .collect()
    }

    /// Returns the elements of the array at `probe.results`, or else the single object that is the
    /// body.
    fn elements<'b>(&self, body: &'b [u8]) -> Result<Vec<&'b RawValue>, &'static str> {
        let document: &RawValue =
            serde_json::from_slice(body).map_err(|_| "the response is not JSON")?;
        let Some(results) = &self.results else {
            let is_object = document.get().starts_with('{');
            return is_object
                .then(|| vec![document])
                .ok_or("the response is not an object, and probe.results is not set");
        };
        let array = results.select(document).ok().flatten();
        array
            .and_then(|array| serde_json::from_str(array.get()).ok())
            .ok_or("the response has no array at probe.results")
    }
}

fn differences<'a, 's>(
    expected: &'a Expected<'s>,
    element: &RawValue,
) -> impl Iterator<Item = &'a (&'s JsonPointer, String)> {
    expected
        .iter()
        .filter(move |(pointer, text)| pointer.scalar(element).as_ref() != Some(text))
}

fn is_same_number(one: &str, other: &str) -> bool {
    // Integers are compared exactly, because `f64` rounds large ones.
    let integers = one.parse::<i128>().ok().zip(other.parse::<i128>().ok());
    integers.map_or_else(
        || {
            one.parse::<f64>()
                .is_ok_and(|number| other.parse() == Ok(number))
        },
        |(a, b)| a == b,
    )
}

/// Returns the response's `Date` (RFC 9110 §6.6.1) in Unix seconds, if it shows that the upstream's
/// clock is like ours.
fn checked_date(response: &ProbeResponse<'_>) -> Result<i64, String> {
    let date = response
        .headers
        .get(header::DATE)
        .and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
    let date =
        OffsetDateTime::from(date.ok_or("the response has no valid Date header")?).unix_timestamp();
    match date.abs_diff(seconds(response.received_at)) {
        skew if skew > MAX_SKEW.unsigned_abs() => Err(format!(
            "the response's Date is {skew} s from this host's clock"
        )),
        _ => Ok(date),
    }
}

fn seconds(time: WallMillis) -> i64 {
    (time.0 / 1000).cast_signed()
}

/// Converts an RFC 3339 time, which has an offset, or Unix seconds with an optional fraction, to
/// whole Unix seconds.
pub fn parse_time(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if whole
        .bytes()
        .chain(fraction.bytes())
        .all(|byte| byte.is_ascii_digit())
    {
        return whole.parse().ok();
    }
    OffsetDateTime::parse(text, &Rfc3339)
        .ok()
        .map(OffsetDateTime::unix_timestamp)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;
    use crate::idempotency::{
        policy::probe_plan::{ProbePath, Template},
        samples,
    };

    /// The attempt arrives at 1000.7 s, and the probe's response at 1100.3 s.
    const ATTEMPT: WallMillis = WallMillis(1_000_700);
    const NOW: u64 = 1100;
    const VALUES: Values<'static> = &|_| Some("12345678901234567890123".to_owned());

    /// Returns a plan that matches `/r`, and has each of `results`, `timestamp`, `total` and
    /// `since` that is named.
    fn plan(features: &str) -> ProbePlan {
        let pointer = |name, text| {
            features
                .contains(name)
                .then(|| JsonPointer::parse(text).unwrap())
        };
        let search = Search {
            results: pointer("results", ""),
            conditions: vec![(
                JsonPointer::parse("/r").unwrap(),
                Template::parse("{stamp}").unwrap(),
            )],
            timestamp: pointer("timestamp", "/t"),
            total: features
                .contains("total")
                .then(|| "header:total".parse().unwrap()),
            fetch: None,
        };
        let path = ProbePath::parse(if features.contains("since") {
            "/p/{since}"
        } else {
            "/p"
        })
        .unwrap();
        match features.strip_prefix("status") {
            Some(_) => ProbePlan {
                path,
                ..samples::probe_plan(None)
            },
            None => ProbePlan {
                path,
                search: Some(search.into()),
                not_executed: vec![],
                ..samples::probe_plan(None)
            },
        }
    }

    /// In `body`, `M` is a member that matches and `X` one that does not.
    fn verdict(
        features: &str,
        status: u16,
        date: Option<u64>,
        total: &str,
        body: &str,
    ) -> &'static str {
        let mut headers = HeaderMap::new();
        headers.insert("total", total.parse().unwrap());
        let date = date.map(|date| httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(date)));
        headers.extend(date.map(|date| (header::DATE, date.parse().unwrap())));
        let body = body
            .replace('M', r#""r":12345678901234567890123"#)
            .replace('X', r#""r":12345678901234567890124"#);
        let response = ProbeResponse {
            status: StatusCode::from_u16(status).unwrap(),
            headers: &headers,
            body: Some(body.as_bytes()),
            received_at: WallMillis(NOW * 1000 + 300),
        };
        match plan(features).verdict(ATTEMPT, VALUES, &response) {
            Ok(Verdict::Executed(_)) => "executed",
            Ok(Verdict::NotExecuted) => "not executed",
            Err(_) => "inconclusive",
        }
    }

    #[test]
    fn verdict_by_body() {
        for (features, total, body, expected) in [
            ("results", "", "[{X}, {M}, 1, null]", "executed"),
            ("results", "", "[{M}, {M}]", "inconclusive"),
            ("results", "", "[{M, M}]", "inconclusive"),
            ("results", "1", "[{X}]", "inconclusive"),
            ("results", "", " [ ] ", "not executed"),
            ("results", "", "{}", "inconclusive"),
            ("results", "", "\"[]\"", "inconclusive"),
            ("results", "", "", "inconclusive"),
            ("results total", "9", "[{M}]", "executed"),
            ("results total", "2", "[{X}, {X}]", "not executed"),
            (
                "results total",
                "1",
                r#"[{"r": "12345678901234567890123.00"}]"#,
                "inconclusive",
            ),
            (
                "results total",
                "1",
                r#"[{"r": 12345678901234567890123e0}]"#,
                "inconclusive",
            ),
            (
                "results total",
                "1",
                r#"[{"r": "012345678901234567890123"}]"#,
                "inconclusive",
            ),
            ("results total", "1", "[{M, M}]", "inconclusive"),
            (
                "results total",
                "1",
                r#"[{"\ud800": 1, M}]"#,
                "inconclusive",
            ),
            ("results total", "0", "[]", "not executed"),
            ("results total", "3", "[{X}, {X}]", "inconclusive"),
            ("results total", "1", "[]", "inconclusive"),
            ("results total", "", "[]", "inconclusive"),
            ("results total", "2", "[{M}, {M}]", "inconclusive"),
            (
                "results timestamp",
                "",
                r#"[{M, "t": 1}, {M, "t": 1000}, {X}]"#,
                "executed",
            ),
            (
                "results timestamp",
                "",
                r#"[{M, "t": 999}, {M, "t": 1000}]"#,
                "inconclusive",
            ),
            ("results timestamp", "", r#"[{M, "t": 1}]"#, "inconclusive"),
            (
                "results timestamp total",
                "2",
                r#"[{M, "t": 1}, {X, "t": 999}]"#,
                "not executed",
            ),
            ("results timestamp total", "1", "[{M}]", "inconclusive"),
            ("", "", "{M}", "executed"),
            ("", "", "{X}", "inconclusive"),
            ("", "", "[]", "inconclusive"),
            ("timestamp", "", r#"{X, "t": 1}"#, "not executed"),
            ("timestamp", "", r#"{X, "t": 1000}"#, "inconclusive"),
            ("timestamp", "", "{X}", "inconclusive"),
        ] {
            assert_eq!(
                verdict(features, 200, Some(NOW), total, body),
                expected,
                "{features}: {total} {body}"
            );
        }
    }

    #[test]
    fn verdict_by_time_of_the_element() {
        for (time, expected) in [
            ("994.999", "not executed"),
            ("995", "inconclusive"),
            ("999.9", "inconclusive"),
            ("1000", "executed"),
            ("\"1102.9\"", "executed"),
            ("1103", "inconclusive"),
            ("1000000", "inconclusive"),
            ("\"1970-01-01T00:16:40Z\"", "executed"),
            ("\"1970-01-01T02:16:40.123456+02:00\"", "executed"),
            ("\"1970-01-01T00:16:40+00:01\"", "not executed"),
            ("\"1970-01-01T00:16:40\"", "inconclusive"),
            ("\"1970-01-01\"", "inconclusive"),
            ("\"\"", "inconclusive"),
            ("1e3", "inconclusive"),
            ("null", "inconclusive"),
        ] {
            assert_eq!(
                verdict(
                    "timestamp",
                    200,
                    Some(NOW),
                    "",
                    &format!("{{M, \"t\": {time}}}")
                ),
                expected,
                "{time}"
            );
        }
    }

    #[test]
    fn verdict_by_status_and_date() {
        for (features, status, date, expected) in [
            ("status", 200, None, "executed"),
            ("status", 404, None, "not executed"),
            ("status", 500, None, "inconclusive"),
            ("status since", 404, None, "inconclusive"),
            ("results", 404, None, "inconclusive"),
            ("results since", 200, None, "inconclusive"),
            ("results timestamp", 200, None, "inconclusive"),
            ("results since", 200, Some(NOW - 3), "inconclusive"),
            ("results since", 200, Some(NOW - 2), "not executed"),
            ("results timestamp", 200, Some(NOW + 2), "not executed"),
            ("results timestamp", 200, Some(NOW + 3), "inconclusive"),
        ] {
            assert_eq!(
                verdict(features, status, date, "", "[]"),
                expected,
                "{features}: {status} {date:?}"
            );
        }
    }

    #[test]
    fn since_includes_every_element_that_is_not_old() {
        assert_eq!(since(ATTEMPT), WallMillis(995_700));
    }

    #[test]
    fn closest_element_is_described() {
        let search = plan("results timestamp").search.unwrap();
        let lines =
            search.describe_closest(br#"[{"r": "1.0", "t": 5}]"#, &|_| Some("1".to_owned()));
        assert_eq!(lines, [r#"/r is "1.0", expected "1""#, "/t is 5"]);
    }
}
