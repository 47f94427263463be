//! The start of the report: what requests with a key have got, and what shadow routes would refuse.
//!
//! `src/admin/console/recent.js` shows the same in the console.

use std::{cmp::Reverse, collections::BTreeMap};

use oncegate_core::idempotency::{WallMillis, shadow::ShadowStats};

use crate::{
    cli::output::pluralize,
    report::{AnswerGroup, RECENT_MINUTES, Report, RouteReport},
};

pub(super) fn render(report: &Report) -> String {
    let (mut protected, mut unprotected) = (Rows::default(), Rows::default());
    let mut successes = 0;
    for route in &report.routes {
        for group in &route.recent {
            if !is_protected(route, group) {
                unprotected.add(route, group);
            } else if is_success(group) {
                successes += group.count;
            } else {
                protected.add(route, group);
            }
        }
    }

    let total = successes + protected.total();
    let fact = match (total, unprotected.total()) {
        (0, 0) => "no request had a key".to_owned(),
        (0, _) => "no request was protected".to_owned(),
        _ => {
            let requests = pluralize(total, "protected request");
            format!("{successes} of {requests} got a 2xx")
        }
    };

    let now = WallMillis::from_rfc3339(&report.now);
    let mut text = format!("In the last {RECENT_MINUTES} minutes, {fact}.");
    if protected.total() > 0 {
        text += " The others:";
    }
    text += &format!("\n{}", protected.render(now));

    if unprotected.total() > 0 {
        text += "Not protected, although they had a key:\n";
        text += &unprotected.render(now);
    }

    for route in &report.routes {
        if let Some(stats) = &route.shadow {
            text += &refusals_text(&route.name, stats);
        }
    }
    text
}

fn is_protected(route: &RouteReport, group: &AnswerGroup) -> bool {
    match group.outcome.as_deref() {
        None | Some("unprotected") => false,
        Some("abandoned") => route.mode == "enforce",
        Some(_) => true,
    }
}

/// Returns whether the client got a 2xx.
fn is_success(group: &AnswerGroup) -> bool {
    matches!(group.status, Some(200..300)) && !group.client_closed
}

/// Describes a group as, for example, `503 store-unavailable: the store is unreachable`.
fn describe(group: &AnswerGroup) -> String {
    let Some(status) = group.status else {
        return "the client left before the answer".to_owned();
    };

    let name = group.problem.as_ref().or(group.outcome.as_ref());
    let name = name.map_or("", String::as_str);
    let mut text = match &group.cause {
        // A 2xx is listed only because it was not protected, so only the cause matters.
        Some(cause) if is_success(group) => cause.clone(),
        Some(cause) => format!("{status} {name}: {cause}"),
        None => format!("{status} {name}"),
    };

    if group.client_closed {
        text += ", but the client had left";
    }
    text
}

/// The lines of one list, by route and description.
#[derive(Default)]
struct Rows(BTreeMap<(String, String), Row>);

#[derive(Default)]
struct Row {
    count: u64,
    last_at: Option<WallMillis>,
}

impl Rows {
    fn add(&mut self, route: &RouteReport, group: &AnswerGroup) {
        let key = (route.name.escape_debug().to_string(), describe(group));

        let row = self.0.entry(key).or_default();
        row.count += group.count;
        row.last_at = row.last_at.max(WallMillis::from_rfc3339(&group.last_at));
    }

    fn total(&self) -> u64 {
        self.0.values().map(|row| row.count).sum()
    }

    fn render(&self, now: Option<WallMillis>) -> String {
        let (mut route_width, mut answer_width) = (0, 0);
        for (route, answer) in self.0.keys() {
            route_width = route_width.max(route.chars().count());
            answer_width = answer_width.max(answer.chars().count());
        }

        let mut largest_first: Vec<_> = self.0.iter().collect();
        largest_first.sort_by_key(|(_, row)| Reverse(row.count));

        let mut text = String::new();
        for ((route, answer), Row { count, last_at }) in largest_first {
            text += &format!("{count:>6}  {route:route_width$}  {answer:answer_width$}");
            if let (Some(now), Some(last_at)) = (now, last_at) {
                text += &match now.since(*last_at).as_secs() {
                    seconds @ ..60 => format!("  last {seconds} s ago"),
                    seconds => format!("  last {} min ago", seconds / 60),
                };
            }
            text.push('\n');
        }
        text
    }
}

/// Returns the line of a shadow route, or nothing if it has had no request to evaluate.
fn refusals_text(route: &str, stats: &ShadowStats) -> String {
    if stats.observed() == 0 && stats.not_observed == 0 {
        return String::new();
    }

    let refused: u64 = stats.would_reject.values().sum();
    let mut text = format!(
        "Enforcing {} would have refused {refused} of {} since the start",
        route.escape_debug(),
        stats.observed()
    );

    let mut reasons: Vec<_> = stats.would_reject.keys().map(String::as_str).collect();
    reasons.sort_by_key(|reason| Reverse(stats.would_reject.get(*reason)));
    if !reasons.is_empty() {
        text += &format!(": {}", reasons.join(", "));
    }

    if stats.not_observed > 0 {
        text += &format!(" ({} more could not be evaluated)", stats.not_observed);
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn route(name: &str, mode: &str, groups: &[Value]) -> RouteReport {
        let recent = groups.iter().cloned().map(|mut group| {
            group["by_minute"] = json!(vec![0; RECENT_MINUTES]);
            group["client_closed"] = json!(group["status"].is_null());
            serde_json::from_value(group).unwrap()
        });

        RouteReport {
            name: name.to_owned(),
            mode: mode.to_owned(),
            recent: recent.collect(),
            ..RouteReport::default()
        }
    }

    fn group(count: u64, status: Option<u16>, outcome: &str, time: &str) -> Value {
        let last_at = format!("2026-01-15T09:{time}.000Z");
        json!({ "count": count, "status": status, "outcome": outcome, "last_at": last_at })
    }

    #[test]
    fn largest_groups_come_first_without_the_protected_2xx() {
        let mut down = group(30, Some(503), "not-executed", "29:58");
        down["problem"] = json!("store-unavailable");
        down["cause"] = json!("no reply");
        let payments = [
            group(80, Some(201), "executed", "20:00"),
            group(4, Some(201), "replayed", "20:00"),
            group(4, Some(402), "executed", "23:30"),
            down,
        ];

        let mut others = [
            group(10, Some(200), "unprotected", "29:59"),
            group(2, Some(201), "unprotected", "29:00"),
            group(1, None, "abandoned", "29:00"),
        ];
        others[0]["cause"] = json!("the route is off");
        others[1]["cause"] = json!("the route is off");

        let mut refunds = route("refund", "shadow", &[]);
        refunds.shadow = Some(ShadowStats {
            would_execute: 1,
            would_reject: [("a".to_owned(), 2), ("b".to_owned(), 7)].into(),
            not_observed: 5,
            ..ShadowStats::default()
        });

        let report = Report {
            now: "2026-01-15T09:30:00.000Z".to_owned(),
            routes: vec![
                route("pay", "enforce", &payments),
                route("rest", "off", &others),
                refunds,
            ],
            ..Report::default()
        };

        let expected = "In the last 15 minutes, 84 of 118 protected requests got a 2xx. The others:
    30  pay  503 store-unavailable: no reply  last 2 s ago
     4  pay  402 executed                     last 6 min ago
Not protected, although they had a key:
    12  rest  the route is off                   last 1 s ago
     1  rest  the client left before the answer  last 1 min ago
Enforcing refund would have refused 9 of 10 since the start: b, a (5 more could not be evaluated)
";
        assert_eq!(render(&report), expected);
    }
}
