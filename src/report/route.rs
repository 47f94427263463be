//! Words the counts of one route, and what a retry on it gets after no answer from the API.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use oncegate_core::{
    idempotency::{
        Policy, ProbePlan,
        policy::{Mode, OnUnknown},
        shadow::duplicate::{Assessment, Doubts},
    },
    routes::Route,
};

use super::{
    Instance,
    counts::Counts,
    document::{
        AnswerClass::{self, *},
        AnswerGroup, Card, Count, LostResponse, Recovery, Requests, RouteReport, RouteTotals,
        ShadowCounts,
    },
    findings::{ByRoute, MIN_INCONCLUSIVE},
    traffic::Traffic,
};
use crate::{
    answer::{Answer, ProblemType},
    plural::pluralize,
    proxy::{
        observe::{
            shadow::{StatusPair, Unlisted},
            tally::{RECENT_MINUTES, Tally},
        },
        protect::probe::verification::{Absence, History},
    },
    runtime::boot_time::BootTime,
    telemetry::timestamp,
};

impl Instance<'_> {
    pub(super) fn route_reports(&self, findings: &ByRoute<'_>) -> Vec<RouteReport> {
        let table = &self.config.routes;
        let routes = table.routes.iter().chain([&table.defaults]);
        routes.map(|one| self.route_report(one, findings)).collect()
    }

    fn route_report(&self, route: &Arc<Route>, findings: &ByRoute<'_>) -> RouteReport {
        let traffic = &self.traffic[route.index];
        let observations = self.config.observations(route);
        let key_like_headers = observations.counts().key_like_headers.0;

        // A reload may have removed the lookup.
        let lookup = route.policy.scope.forward_auth.as_ref();
        let median_lookup = lookup.and_then(|_| observations.lookups.median(self.now));

        let (mode, own) = (route.policy.mode, &self.counts[route.index]);
        let all_instances = RouteTotals {
            requests: self.total(route, Mode::Enforce).map(Counts::requests),
            shadow: self.total(route, Mode::Shadow).map(Counts::shadow),
        };
        let mut card = all_instances.card(&route.policy);

        let is_idle = card.counts.is_empty() && card.predictions.is_empty();
        let lost_response = self.lost_response(route, traffic.mode);
        let facts = &mut card.facts;
        if is_idle && traffic.unused_since.is_some() && traffic.answers.is_empty() {
            facts.push("this route has had no request".to_owned());
        }
        if let Some(median) = median_lookup {
            facts.push(format!(
                "{} takes about {} (this instance's median in the last {RECENT_MINUTES} minutes)",
                traffic.lookup_text(None),
                millis_text(median)
            ));
        }
        for header in &key_like_headers {
            facts.push(format!("requests without a key had the header `{header}`"));
        }
        // These two are the defaults of their modes.
        if ![Recovery::Operator, Recovery::Unprotected].contains(&lost_response.kind) {
            let message = &lost_response.message;
            facts.push(format!("if the API does not answer: {message}"));
            facts.extend(lost_response.remedy.clone());
        }

        let is_active = traffic.mode != Mode::Off && (route.template().is_some() || !is_idle);
        let has_own_finding = findings.of(traffic.route).any(|one| one.party().is_none());
        RouteReport {
            name: route.name.to_string(),
            mode: traffic.mode,
            differs_on: Vec::new(),
            listed: is_active || has_own_finding,
            card,
            recent: traffic.groups(),
            requests: (mode == Mode::Enforce).then(|| own.requests()),
            shadow: (mode == Mode::Shadow).then(|| own.shadow()),
            all_instances,
            median_lookup_seconds: median_lookup.as_ref().map(Duration::as_secs_f64),
            key_like_headers,
            lost_response,
        }
    }

    fn lost_response(&self, route: &Arc<Route>, mode: Mode) -> LostResponse {
        if mode != Mode::Enforce {
            return Recovery::Unprotected.says("every retry is forwarded, and may execute again");
        }

        match &route.policy.unknown {
            OnUnknown::Hold => Recovery::Operator.says(format!(
                "an operator decides, and retries get {} until then",
                route.policy.conflict_status.as_u16()
            )),
            OnUnknown::Retry => {
                Recovery::ExecutesAgain.says("a retry executes again, because unknown = 'retry'")
            }
            OnUnknown::Probe(plan) => with_probe(plan, &self.proxy.verifications.history(route)),
        }
    }
}

/// Recovery is *automatic* if the probe's "not executed" lets the retry execute. Otherwise the
/// probe *only confirms* the operations that did execute. Either way it needs a client's request,
/// because oncegate stores no credentials.
fn with_probe(plan: &ProbePlan, history: &History) -> LostResponse {
    let confirms_only = |cause| {
        let message =
            format!("a retry runs the probe, which only confirms executions, because {cause}");
        Recovery::ConfirmsOnly.says(message)
    };
    let decides = |caveat| LostResponse {
        remedy: Some(
            "resolve the outcomes that no client retries; `oncegate keys list --state unknown` \
             lists them"
                .into(),
        ),
        ..Recovery::Automatic.says(format!(
            "the probe decides, but runs only for a retry{caveat}"
        ))
    };

    let now = BootTime::now();
    if history.has_failed_control(now) || history.inconclusive_in_a_row >= MIN_INCONCLUSIVE {
        return Recovery::Operator.says("an operator decides, because the probe fails its checks");
    }
    if history.recent_miss(now).is_some() {
        return confirms_only("a check has missed");
    }
    if plan.verify && !history.has_found {
        return Recovery::Unchecked
            .says("the probe is not checked yet, so no retry executes again");
    }
    if plan.verify && !history.has_confirmed {
        return Recovery::Unchecked
            .says("checks have found operations, but none in the state of a success");
    }

    match (plan.settle, history.absence) {
        (None, Absence::NotShown) => {
            confirms_only("probe.settle is not set, and its control cannot show absence")
        }
        (None, Absence::Shown | Absence::Untested) => confirms_only("probe.settle is not set"),
        (Some(_), Absence::NotShown) => LostResponse {
            remedy: Some(
                "set probe.total for a list, or probe.not_executed for a probe by status".into(),
            ),
            ..confirms_only("its control cannot show absence")
        },
        (Some(_), Absence::Shown) => decides(""),
        // A control would have followed the successful verification, so this probe has none.
        (Some(_), Absence::Untested) if plan.verify => decides(
            "; test that it says \"not executed\" for a request that you never sent, because \
             oncegate cannot test that for a probe by time (docs/reference/probes.md#the-control)",
        ),
        (Some(_), Absence::Untested) => {
            decides("; it is never checked, because probe.verify = false")
        }
    }
}

impl Recovery {
    fn says(self, message: impl Into<String>) -> LostResponse {
        LostResponse {
            kind: self,
            message: message.into(),
            remedy: None,
        }
    }
}

impl Traffic<'_> {
    /// Returns the report's `recent`, with the largest group first.
    fn groups(&self) -> Vec<AnswerGroup> {
        // Answers with equal access lines are one group.
        let mut merged: BTreeMap<Answer, Tally> = BTreeMap::new();
        for &(mut answer, tally) in &self.answers {
            if let Some(cause) = &mut answer.cause {
                cause.fault = None;
            }
            answer.has_no_caller = false;
            answer.is_protected = false;
            *merged.entry(answer).or_default() += tally;
        }

        let mut groups = Vec::from_iter(merged.iter().map(|(answer, tally)| AnswerGroup {
            status: answer.status.map(u16::from),
            outcome: answer.logged_outcome().to_owned(),
            problem: answer.logged_problem().map(str::to_owned),
            cause: answer.cause.map(|cause| cause.text().into_owned()),
            client_closed: answer.client_closed,
            repeat: answer.repeat,
            count: tally.count(),
            last_at: timestamp::rfc3339(tally.last_at),
            by_minute: tally.by_minute,
        }));
        groups.sort_by_key(|group| Reverse(group.count));
        groups
    }
}

impl RouteTotals {
    /// The card shows this instance's mode, so the rows of another mode say where they come from.
    fn card(&self, policy: &Policy) -> Card {
        let shadow = self.shadow.as_ref();
        let mut card = shadow.map_or_default(|shadow| shadow.card(policy));
        if policy.mode != Mode::Shadow {
            let lists = [
                &mut card.counts,
                &mut card.predictions,
                &mut card.duplicates,
            ];
            for row in lists.into_iter().flatten() {
                row.label += " on instances in shadow mode";
            }
        }

        for mut row in self.requests.iter().flat_map(Requests::rows) {
            if policy.mode != Mode::Enforce {
                row.label += " on enforcing instances";
            }
            card.counts.push(row);
        }
        card
    }
}

impl Requests {
    fn rows(&self) -> Vec<Count> {
        let stored_error = "with a stored server error";
        let mut counts = vec![
            row(self.executed, "executed", Executed, None),
            row(self.server_errors, stored_error, ServerError, None),
            row(self.replayed, "replayed", Repeat, None),
            row(self.released, "released", Other, None),
            row(self.unknown, "unknown", Unknown, None),
            row(self.cancelled, "cancelled", Other, None),
            row(self.without_key, "without a key", Unprotected, None),
        ];

        for (name, &count) in &self.rejected {
            let class = name.parse().map_or(Other, ProblemType::class);
            counts.push(row(count, &format!("rejected with {name}"), class, None));
        }
        counts.into_iter().flatten().collect()
    }
}

impl ShadowCounts {
    fn card(&self, policy: &Policy) -> Card {
        let counts = [
            row(self.without_key, "without a key", Unprotected, None),
            row(self.not_observed, "not evaluated", Unprotected, None),
        ];

        let predict = |count, verdict: &str, class, hint| {
            row(count, &format!("would have been {verdict}"), class, hint)
        };
        let (first_use, running) = ("first use of the key", "original still in progress");
        let mut predictions = vec![
            predict(self.would_execute, "executed", Executed, Some(first_use)),
            predict(self.would_replay, "replayed", Repeat, None),
            predict(self.would_block, "blocked", Repeat, Some(running)),
        ];
        for (name, &count) in &self.would_reject {
            // A later build may have more types.
            let problem = name.parse().ok();
            let class = problem.map_or(Other, ProblemType::class);
            let hint = problem.and_then(ProblemType::hint);
            predictions.push(predict(count, &format!("rejected: {name}"), class, hint));
        }

        let doubts = Doubts {
            is_keyless: self.repeated_hashes > 0,
            outcome_reads_body: policy.outcome_reads_body(),
        };
        let duplicates = self.duplicates.iter().filter_map(|(label, &count)| {
            let assessment = match StatusPair::parse(label)? {
                StatusPair::Answered(original, status) => Assessment::of(original, Some(status)),
                StatusPair::Unanswered(_) | StatusPair::Other => Assessment::Unclear,
            };

            let hint = Some(assessment.text(doubts));
            match assessment {
                Assessment::ExecutedTwice => row(count, label, ExecutedTwice, hint),
                Assessment::SucceededAfterError => row(count, label, Other, hint),
                Assessment::Unclear => row(count, label, Other, None),
            }
        });

        let unlisted = self.unlisted.iter().map(|(reason, &count)| {
            // A later build may have more reasons.
            let reason = reason.parse().map(Unlisted::text).unwrap_or(reason);
            let repeats = pluralize(count, "repeat");
            format!("the list of duplicates leaves out {repeats}, because {reason}")
        });

        Card {
            counts: counts.into_iter().flatten().collect(),
            predictions: predictions.into_iter().flatten().collect(),
            duplicates: duplicates.collect(),
            facts: unlisted.collect(),
        }
    }

    /// Says what enforcing would have refused, unless no request has been evaluated.
    pub(super) fn prediction(&self) -> Option<String> {
        let refused: u64 = self.would_reject.values().sum();
        let evaluated = self.would_execute + self.would_replay + self.would_block + refused;
        if evaluated == 0 {
            return None;
        }

        let mut reasons = Vec::from_iter(&self.would_reject);
        reasons.sort_by_key(|(_, count)| Reverse(**count));
        let reasons = Vec::from_iter(reasons.iter().map(|(problem, _)| problem.as_str()));

        let mut text = format!("would have refused {refused} of {evaluated} since the start");
        if !reasons.is_empty() {
            text += &format!(": {}", reasons.join(", "));
        }
        if self.not_observed > 0 {
            text += &format!(" ({} more could not be evaluated)", self.not_observed);
        }
        Some(text)
    }
}

impl Unlisted {
    fn text(self) -> &'static str {
        match self {
            Self::Refused => "the API answered with a 4xx",
            Self::NotSent => "the API could not be reached",
            Self::Limit => "it has at most ten for one operation",
            Self::StoreHalfFull => "the store was half full",
            Self::StoreSuspended => "the store was suspended",
            Self::StoreFailed => "the store failed",
        }
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "few types are special")]
impl ProblemType {
    fn class(self) -> AnswerClass {
        let (status, _) = self.status_and_title();
        match self {
            Self::OutcomeUnknown => Unknown,
            Self::InProgress | Self::ResponseNotStored => Repeat,
            _ if status.is_server_error() => ServerError,
            _ => Other,
        }
    }

    /// Says what the type means for somebody who is about to enforce.
    fn hint(self) -> Option<&'static str> {
        Some(match self {
            Self::KeyReused => "same key, different request",
            Self::KeyMissing => "key.required; see docs/guides/without-keys.md",
            Self::CallerUnknown => "no credential listed in `scope`, or an invalid token",
            Self::CallerChanged => "key first used with a different credential or tenant header",
            Self::OutcomeUnknown => "the original may or may not have executed",
            Self::RequestTooLarge => "max_request_body",
            _ => return None,
        })
    }
}

fn millis_text(duration: Duration) -> String {
    let millis = duration.as_secs_f64() * 1000.0;
    let decimals = usize::from(millis < 10.0);
    format!("{millis:.decimals$} ms")
}

/// Returns `None` for a count of zero.
fn row(count: u64, label: &str, class: AnswerClass, hint: Option<&str>) -> Option<Count> {
    (count > 0).then(|| Count {
        count,
        label: label.to_owned(),
        class,
        hint: hint.map(str::to_owned),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prediction_starts_with_the_most_frequent_reason() {
        let counts = ShadowCounts {
            would_execute: 1,
            would_reject: [("key-missing".into(), 2), ("key-reused".into(), 7)].into(),
            not_observed: 5,
            ..ShadowCounts::default()
        };

        assert_eq!(
            counts.prediction().unwrap(),
            "would have refused 9 of 10 since the start: key-reused, key-missing (5 more could \
             not be evaluated)"
        );
    }
}
