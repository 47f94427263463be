//! Groups and words the recent answers, so that `oncegate report` and the console only print them.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use oncegate_core::idempotency::WallMillis;

use crate::{
    proxy::{recent, reply::problem::cause},
    report::{
        AnswerClass, AnswerGroup, Prediction, RECENT_MINUTES, Repeats, RouteReport, Series,
        Summary, SummaryRow,
    },
};

/// `running` is the number of calls to the upstream that have not ended.
pub(super) fn summarize(
    routes: &[RouteReport],
    running: usize,
    started_at: WallMillis,
    now: WallMillis,
) -> Summary {
    let mut successes = Groups::default();
    let (mut others, mut unprotected) = (Rows::default(), Rows::default());
    let mut has_unfinished = running > 0;
    for route in routes {
        for group in &route.recent {
            if !group.is_protected(route) {
                unprotected.add(route, group);
            } else if group.is_early_repeat() {
                // A double click is no failure, and its original's answer is counted.
                has_unfinished = true;
            } else if group.is_success() {
                successes.0.push(group);
            } else {
                others.add(route, group);
            }
        }
    }

    let window = if recent::covers(started_at, now) {
        format!("{} since it started", duration_text(now.since(started_at)))
    } else {
        format!("last {RECENT_MINUTES} minutes")
    };
    let fact = match (successes.count() + others.count(), unprotected.count()) {
        (0, 0) if has_unfinished => "no request with a key has finished".to_owned(),
        (0, 0) => "no request had a key".to_owned(),
        (0, _) => "no request was protected".to_owned(),
        (protected, _) => successes_text(&successes, protected, now),
    };

    Summary {
        headline: format!("This instance, in the {window}: {fact}."),
        present: Vec::new(),
        repeats: repeats(routes),
        chart: chart(routes),
        others: others.into_sorted(now),
        unprotected: unprotected.into_sorted(now),
        predictions: routes.iter().filter_map(prediction).collect(),
    }
}

fn successes_text(successes: &Groups<'_>, protected: u64, now: WallMillis) -> String {
    let count = successes.count();
    let redirects = successes.0.iter().filter(|group| group.is_form_redirect());
    let redirects: u64 = redirects.map(|group| group.count).sum();

    let noun = if protected == 1 {
        "request"
    } else {
        "requests"
    };
    let answer = match (count - redirects, redirects) {
        (_, 0) => "a 2xx".to_owned(),
        (0, _) => "a form redirect".to_owned(),
        (rest, _) => format!("a 2xx ({rest}) or a form redirect ({redirects})"),
    };

    let mut text = format!("{count} of {protected} protected {noun} got {answer}");
    if count > 0 {
        text += &format!(", the last {} ago", successes.age(now));
    }
    text
}

pub(super) fn duration_text(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..60 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    }
}

fn repeats(routes: &[RouteReport]) -> Repeats {
    let (mut replayed, mut early, mut refused) = (0, 0, 0);
    let groups = routes.iter().flat_map(|route| &route.recent);
    for group in groups.filter(|group| group.repeat) {
        if group.has_outcome("replayed") {
            replayed += group.count;
        } else if group.is_early_repeat() {
            early += group.count;
        } else {
            refused += group.count;
        }
    }

    let parts = [
        (replayed, "got a replay"),
        (early, "came while the first was running"),
        (refused, "had no response to replay"),
    ];
    let parts: Vec<_> = parts
        .iter()
        .filter(|(count, _text)| *count > 0)
        .map(|(count, text)| format!("{count} {text}"))
        .collect();

    Repeats {
        count: replayed + early + refused,
        text: parts.join(", "),
    }
}

fn chart(routes: &[RouteReport]) -> Vec<Series> {
    let mut by_class: BTreeMap<_, [u64; RECENT_MINUTES]> = BTreeMap::new();
    for group in routes.iter().flat_map(|route| &route.recent) {
        let totals = by_class.entry(group.class()).or_default();
        for (total, count) in totals.iter_mut().zip(group.by_minute) {
            *total += count;
        }
    }

    by_class
        .into_iter()
        .map(|(class, by_minute)| Series { class, by_minute })
        .collect()
}

/// Returns what a shadow route would have refused, unless it has had no request to evaluate.
fn prediction(route: &RouteReport) -> Option<Prediction> {
    let stats = route.shadow.as_ref()?;
    let observed = stats.observed();
    if observed == 0 && stats.not_observed == 0 {
        return None;
    }

    let refused: u64 = stats.would_reject.values().sum();
    let mut text = format!("would have refused {refused} of {observed} since the start");

    let mut reasons: Vec<_> = stats.would_reject.keys().map(String::as_str).collect();
    reasons.sort_by_key(|reason| Reverse(stats.would_reject.get(*reason)));
    if !reasons.is_empty() {
        text += &format!(": {}", reasons.join(", "));
    }
    if stats.not_observed > 0 {
        text += &format!(" ({} more could not be evaluated)", stats.not_observed);
    }

    Some(Prediction {
        route: route.name.clone(),
        text,
    })
}

impl AnswerGroup {
    fn has_outcome(&self, outcome: &str) -> bool {
        self.outcome.as_deref() == Some(outcome)
    }

    fn has_problem(&self, problem: &str) -> bool {
        self.problem.as_deref() == Some(problem)
    }

    /// Returns whether these were refused because their original was still running.
    fn is_early_repeat(&self) -> bool {
        self.has_problem("in-progress")
    }

    fn is_server_error(&self) -> bool {
        matches!(self.status, Some(500..))
    }

    fn is_protected(&self, route: &RouteReport) -> bool {
        match self.outcome.as_deref() {
            None | Some("unprotected") => false,
            Some("abandoned") => route.mode == "enforce",
            Some(_) => true,
        }
    }

    fn is_form_redirect(&self) -> bool {
        recent::is_form_redirect(self.status, self.outcome.as_deref())
    }

    /// Returns whether the client got a 2xx or a form redirect.
    fn is_success(&self) -> bool {
        (matches!(self.status, Some(200..300)) || self.is_form_redirect()) && !self.client_closed
    }

    /// Returns whether this is the API's own 4xx. One whose outcome is unknown is no refusal,
    /// because the operation may have executed.
    fn is_refusal(&self) -> bool {
        matches!(self.status, Some(400..500))
            && self.problem.is_none()
            && !self.has_outcome("unknown")
    }

    fn class(&self) -> AnswerClass {
        if self.has_outcome("unknown") || self.has_problem("outcome-unknown") {
            AnswerClass::Unknown
        } else if self.repeat && (self.is_success() || self.problem.is_some()) {
            AnswerClass::Repeat
        } else if self.is_server_error() {
            AnswerClass::ServerError
        } else if !self.is_success() {
            AnswerClass::Other
        } else if self.has_outcome("unprotected") {
            AnswerClass::Unprotected
        } else {
            AnswerClass::Executed
        }
    }

    fn label(&self) -> Label<'_> {
        let Some(status) = self.status else {
            return Label::Text("the client left before the answer".to_owned());
        };
        let cause = self.cause.as_deref();

        if self.is_refusal() {
            let keeps_cause =
                cause == Some(cause::USED_UP_BY_LOOKUP) || self.has_outcome("unprotected");
            return Label::Refusals {
                cause: cause.filter(|_| keeps_cause),
            };
        }

        let name = self.problem.as_ref().or(self.outcome.as_ref());
        let name = name.map_or("", String::as_str);
        let mut text = match cause {
            // A success is listed only because it was not protected, so only the cause matters.
            Some(cause) if self.is_success() => cause.to_owned(),
            Some(cause) => format!("{status} {name}: {cause}"),
            None => format!("{status} {name}"),
        };
        if self.client_closed {
            text += ", but the client had left";
        }
        Label::Text(text)
    }
}

/// What a row says about its requests.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Label<'a> {
    /// For example, `503 store-unavailable: the store is unreachable`.
    Text(String),
    /// The API's own 4xx answers, which share a row whatever their status.
    Refusals { cause: Option<&'a str> },
}

/// Groups that are reported as one figure.
#[derive(Default)]
struct Groups<'a>(Vec<&'a AnswerGroup>);

impl Groups<'_> {
    fn count(&self) -> u64 {
        self.0.iter().map(|group| group.count).sum()
    }

    fn age(&self, now: WallMillis) -> String {
        let times = self
            .0
            .iter()
            .filter_map(|group| WallMillis::from_rfc3339(&group.last_at));
        duration_text(now.since(times.max().unwrap_or(now)))
    }

    /// Returns, for example, `refused by the API (2 with 401 at the login check, 4 with 402)`.
    fn refusals_text(&self, cause: Option<&str>) -> String {
        let mut counts: BTreeMap<String, u64> = BTreeMap::new();
        for group in &self.0 {
            let mut status = group.status.unwrap_or_default().to_string();
            if group.has_outcome("not-executed") {
                status += " at the login check";
            }
            *counts.entry(status).or_default() += group.count;
        }

        let parts: Vec<_> = counts
            .iter()
            .map(|(status, count)| format!("{count} with {status}"))
            .collect();
        let mut text = format!("refused by the API ({})", parts.join(", "));
        if let Some(cause) = cause {
            text += &format!("; {cause}");
        }
        text
    }
}

/// The rows of one list.
#[derive(Default)]
struct Rows<'a>(BTreeMap<RowKey<'a>, Groups<'a>>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RowKey<'a> {
    route: &'a str,
    label: Label<'a>,
    class: AnswerClass,
    is_own_5xx: bool,
}

impl<'a> Rows<'a> {
    fn add(&mut self, route: &'a RouteReport, group: &'a AnswerGroup) {
        let key = RowKey {
            route: &route.name,
            label: group.label(),
            class: group.class(),
            is_own_5xx: group.is_server_error() && group.problem.is_some(),
        };

        self.0.entry(key).or_default().0.push(group);
    }

    fn count(&self) -> u64 {
        self.0.values().map(Groups::count).sum()
    }

    /// Returns oncegate's own 5xx answers first, and otherwise the largest row first.
    fn into_sorted(self, now: WallMillis) -> Vec<SummaryRow> {
        let mut rows = Vec::from_iter(self.0);
        rows.sort_by_key(|(key, groups)| Reverse((key.is_own_5xx, groups.count())));

        rows.into_iter()
            .map(|(key, groups)| SummaryRow {
                count: groups.count(),
                route: key.route.to_owned(),
                class: key.class,
                text: match key.label {
                    Label::Text(text) => text,
                    Label::Refusals { cause } => groups.refusals_text(cause),
                },
                age: groups.age(now),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use oncegate_core::idempotency::shadow::ShadowStats;

    use super::*;
    use crate::telemetry::timestamp;

    /// This is 30 seconds after the start of a minute.
    const NOW: WallMillis = WallMillis(6_030_000);

    fn ago(seconds: u64) -> WallMillis {
        WallMillis(NOW.0 - seconds * 1000)
    }

    fn route(mode: &str, recent: Vec<AnswerGroup>) -> RouteReport {
        RouteReport {
            mode: mode.to_owned(),
            recent,
            ..RouteReport::default()
        }
    }

    fn group(count: u64, status: u16, outcome: &str, last_at: WallMillis) -> AnswerGroup {
        AnswerGroup {
            status: Some(status),
            outcome: Some(outcome.to_owned()),
            problem: None,
            cause: None,
            client_closed: false,
            repeat: outcome == "replayed",
            count,
            last_at: timestamp::rfc3339(last_at),
            by_minute: [0; RECENT_MINUTES],
        }
    }

    fn lines(rows: &[SummaryRow]) -> Vec<String> {
        rows.iter()
            .map(|row| format!("{}, {}, {}", row.count, row.text, row.age))
            .collect()
    }

    #[test]
    fn headline_names_the_start_while_the_counts_reach_back_to_it() {
        for (uptime, window) in [
            (27, "27 s since it started"),
            (870, "14 min since it started"),
            (871, "last 15 minutes"),
        ] {
            let expected = format!("This instance, in the {window}: no request had a key.");

            assert_eq!(summarize(&[], 0, ago(uptime), NOW).headline, expected);
        }
    }

    #[test]
    fn headline_has_the_age_of_the_last_protected_success() {
        let groups = vec![
            group(5, 201, "executed", ago(600)),
            group(3, 303, "replayed", ago(420)),
            group(1, 302, "released", ago(2)),
            group(1, 201, "unprotected", ago(1)),
        ];

        assert_eq!(
            summarize(&[route("enforce", groups)], 0, ago(3600), NOW).headline,
            "This instance, in the last 15 minutes: 8 of 9 protected requests got a 2xx (5) or a \
             form redirect (3), the last 7 min ago."
        );
    }

    #[test]
    fn early_repeats_are_no_failures_whatever_their_status() {
        let refused = |count, status, outcome, problem: &str| AnswerGroup {
            problem: Some(problem.to_owned()),
            repeat: true,
            ..group(count, status, outcome, ago(1))
        };
        let groups = vec![
            group(1, 201, "executed", ago(1)),
            group(2, 500, "replayed", ago(1)),
            refused(50, 504, "in-progress", "in-progress"),
            refused(3, 504, "unknown", "outcome-unknown"),
        ];

        let summary = summarize(&[route("enforce", groups)], 0, ago(3600), NOW);

        assert!(summary.headline.contains(": 1 of 6 protected requests"));
        assert_eq!(summary.repeats.count, 55);
        assert_eq!(
            summary.repeats.text,
            "2 got a replay, 50 came while the first was running, 3 had no response to replay"
        );

        let classes: Vec<_> = summary.others.iter().map(|row| row.class).collect();
        assert_eq!(classes, [AnswerClass::Unknown, AnswerClass::ServerError]);
    }

    #[test]
    fn own_5xx_come_first_and_refusals_share_a_row() {
        let down = AnswerGroup {
            problem: Some("store-unavailable".to_owned()),
            cause: Some("no reply".to_owned()),
            ..group(1, 503, "not-executed", ago(2))
        };
        let groups = vec![
            group(80, 201, "executed", ago(1)),
            group(4, 402, "executed", ago(390)),
            group(1, 402, "replayed", ago(60)),
            group(2, 401, "not-executed", ago(500)),
            group(2, 408, "unknown", ago(4)),
            group(3, 500, "executed", ago(3)),
            down,
        ];

        let summary = summarize(&[route("enforce", groups)], 0, ago(3600), NOW);

        let expected = [
            "1, 503 store-unavailable: no reply, 2 s",
            "7, refused by the API (2 with 401 at the login check, 5 with 402), 1 min",
            "3, 500 executed, 3 s",
            "2, 408 unknown, 4 s",
        ];
        assert_eq!(lines(&summary.others), expected);
    }

    #[test]
    fn unprotected_requests_are_listed_with_their_cause() {
        let off = |count, status| AnswerGroup {
            cause: Some("the route is off".to_owned()),
            ..group(count, status, "unprotected", ago(count))
        };
        let left = AnswerGroup {
            status: None,
            ..group(1, 0, "abandoned", ago(1))
        };
        let groups = vec![off(10, 200), off(2, 302), off(3, 402), off(4, 404), left];

        let summary = summarize(&[route("off", groups)], 0, ago(3600), NOW);

        let expected = [
            "12, the route is off, 2 s",
            "7, refused by the API (3 with 402, 4 with 404); the route is off, 3 s",
            "1, the client left before the answer, 1 s",
        ];
        assert_eq!(lines(&summary.unprotected), expected);
    }

    #[test]
    fn prediction_starts_with_the_most_frequent_reason() {
        let mut route = route("shadow", Vec::new());
        route.shadow = Some(ShadowStats {
            would_execute: 1,
            would_reject: [("a".to_owned(), 2), ("b".to_owned(), 7)].into(),
            not_observed: 5,
            ..ShadowStats::default()
        });

        assert_eq!(
            prediction(&route).unwrap().text,
            "would have refused 9 of 10 since the start: b, a (5 more could not be evaluated)"
        );
    }
}
