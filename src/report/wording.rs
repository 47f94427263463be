//! Puts the findings into words.
//!
//! A remedy must be safe on a system in use: none may lose records, or send requests past oncegate.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use oncegate_core::idempotency::{
    RouteName, WallMillis, policy::response_conditions::ReleaseCause,
};

use super::{
    checks::FailedCheck,
    document::{FindingReport, Severity},
    evidence::Evidence,
    findings::{Finding, Kind},
    traffic::Traffic,
    untrusted_proxy::UntrustedProxy,
};
use crate::{
    answer::{Answer, IdempotencyStatus::NotExecuted},
    fault::{Cause, Fault, LookupKind},
    plural::pluralize,
    proxy::{
        cause::USED_UP_BY_LOOKUP,
        observe::{
            route::{ChangedHeaders, DUPLICATE_REMEDY, FieldCount},
            tally::Tally,
        },
    },
    runtime::descriptors,
    telemetry::timestamp,
    upstream::{CheckAnswer, headers::PLACEHOLDER_ADDRESS},
};

impl Finding<'_> {
    pub(super) fn report(&self, now: WallMillis) -> FindingReport {
        let remedy = (!self.has_ended()).then(|| self.kind.remedy());

        FindingReport {
            kind: self.name().to_owned(),
            severity: self.severity,
            party: self.party(),
            routes: self.routes.iter().map(ToString::to_string).collect(),
            has_ended: self.has_ended(),
            fails_check: self.fails_check(),
            title: self.kind.title(),
            details: self.details(now),
            remedy: remedy.map(str::to_owned),
        }
    }

    fn details(&self, now: WallMillis) -> Vec<String> {
        if let Kind::Fault(fault, evidence) = &self.kind {
            self.fault_details(*fault, evidence, now)
        } else if let Kind::ApiRefusing(routes) = &self.kind {
            self.refusal_details(routes, now)
        } else if let Kind::ProbeMissed(id) = &self.kind {
            vec![format!(
                "`oncegate keys show {id}` shows its record until that expires"
            )]
        } else {
            Vec::new()
        }
    }

    fn fault_details(&self, fault: Fault, evidence: &Evidence<'_>, now: WallMillis) -> Vec<String> {
        let mut details = Vec::from_iter(evidence.check.and_then(FailedCheck::text));
        if is_general(fault) && !self.has_ended() {
            let causes = evidence.causes.iter();
            let phrases = causes.filter_map(|&(route, cause)| Some(route.cause_text(cause?)));
            details.extend(BTreeSet::from_iter(phrases));
            details.dedup();
        }

        let effect = if fault == Fault::Unrouted {
            "forwarded unprotected"
        } else if evidence.answers.count() == 0 {
            "not evaluated in shadow mode"
        } else if evidence.may_have_executed {
            "affected"
        } else {
            "not executed"
        };
        details.extend(self.requests_text(evidence.requests(), effect, now));
        details.extend(self.requests_text(evidence.replays, "given a replay of the error", now));

        if fault == Fault::Unrouted && !self.has_ended() {
            details.push("retries of such requests execute again".to_owned());
        }
        if self.fails_check() && self.severity != Severity::Error {
            details.push("`--check` fails for a few more minutes".to_owned());
        }
        details
    }

    fn refusal_details(&self, routes: &[&Traffic<'_>], now: WallMillis) -> Vec<String> {
        let (mut refusals, mut hint) = (Group::default(), None);
        for route in routes {
            for (answer, tally) in route.relevant().filter(|(one, _)| one.is_general_refusal()) {
                refusals.add(route, answer, *tally);
                if answer.cause == Some(USED_UP_BY_LOOKUP) {
                    hint = Some(route.cause_text(USED_UP_BY_LOOKUP));
                }
            }
        }

        let effect = format!("refused ({})", refusals.statuses_text());
        let requests = self.requests_text(refusals.total, &effect, now);
        requests.into_iter().chain(hint).collect()
    }

    /// Returns, for example, `7 requests on 3 routes were not executed, most recently 2 s ago`.
    fn requests_text(&self, tally: Tally, effect: &str, now: WallMillis) -> Option<String> {
        let routes = match Vec::from_iter(self.routes.iter().copied())[..] {
            _ if matches!(self.kind, Kind::Fault(Fault::Unrouted, _)) => {
                " with a key and no route".to_owned()
            }
            [RouteName::DEFAULTS] => String::new(),
            [route] => format!(" on `{route}`"),
            _ => format!(" on {} routes", self.routes.len()),
        };
        let age = duration_text(now.since(tally.last_at));

        Some(match tally.count() {
            0 => return None,
            1 => format!("1 request{routes} was {effect} {age} ago"),
            count => format!("{count} requests{routes} were {effect}, most recently {age} ago"),
        })
    }
}

impl Kind<'_> {
    fn title(&self) -> String {
        let requests = |count: &u64, text| format!("{} {text}", pluralize(count, "request"));
        let missing = |setting, field, count: &FieldCount| {
            let total = count.succeeded + count.doubtful;
            format!("none of {total} successful requests could supply the {setting} `{field}`")
        };

        match self {
            Self::Fault(fault, evidence) => fault_title(*fault, evidence),
            Self::ApiRefusing(_) => "has refused the latest requests".to_owned(),
            Self::DataLoss { detected_at } => {
                let time = timestamp::rfc3339_seconds(*detected_at);
                format!("was found to have lost records at {time}")
            }
            Self::Bypassed(count) => requests(count, "bypassed the store in the last 24 hours"),
            Self::ReloadFailed => "refused a reload, and may be unable to restart".to_owned(),
            Self::Unresolved(unknown) => {
                let outcomes = pluralize(unknown.totals.count, "unknown outcome");
                format!("{}{outcomes} to resolve", unknown.qualifier())
            }
            Self::Uncounted => "cannot tell whether any outcome is unknown".to_owned(),
            Self::LongUnresolved(unknown) => {
                let bound = unknown.qualifier();
                let outcomes = match unknown.totals.count {
                    1 => "1 outcome is".to_owned(),
                    count => format!("{count} outcomes are"),
                };
                let seconds = unknown.totals.oldest_age.as_secs();
                let age = humantime::format_duration(Duration::from_secs(seconds));
                format!("{bound}{outcomes} unknown, and the oldest is {age} old")
            }
            Self::HealthCheck(result) => result.to_string(),
            Self::StoreNotDurable(risk) => risk.clone(),
            Self::AllOff(cause) => cause.to_string(),
            Self::UnparsableRequests(count) => {
                requests(count, "could not be parsed, and did not reach the API")
            }
            Self::UntrustedProxy(UntrustedProxy { peer, .. }) => format!(
                "{peer} sent forwarding headers but is not trusted, so the API saw its clients as \
                 {PLACEHOLDER_ADDRESS}"
            ),

            Self::Risk(risk) => risk.to_string(),
            Self::ShadowDuplicates { count, .. } => {
                requests(count, "repeated an earlier one and reached the API")
            }
            Self::SuspectedDuplicates(count) => requests(
                count,
                "may have executed again with the same key, under another credential",
            ),
            Self::ChangedHeader(changed) => changed_header_title(changed),
            Self::ReplayedOtherBody(count) => {
                requests(count, "got a replay although the body differed")
            }
            Self::UndecidedRequests(count) => requests(
                count,
                "without a key had a `when` field that could not be read",
            ),
            Self::MissedWhen { count, fields } => format!(
                "{} with a key missed this route only by its `when`, at `{}`",
                pluralize(count, "request"),
                Vec::from_iter(fields.iter().map(String::as_str)).join("` or `")
            ),
            Self::UnprotectedMethod(methods) => format!(
                "requests had a key, but a method that was not protected: {}",
                methods.join(", ")
            ),
            Self::ReferenceMissing(field, count) => missing("reference", field, count),
            Self::StampMissing(field, count) => missing("stamp", field, count),
            Self::ProbeMissed(_) => "in the last hour, the probe did not find an operation that \
                 the API had just confirmed"
                .to_owned(),
            Self::ProbeControl => "in the last hour, the probe's control said \"executed\" for an \
                 operation that does not exist"
                .to_owned(),
            Self::ProbeInconclusive(count) => {
                format!("the last {count} checks of the probe were inconclusive")
            }
            Self::ReleasedButExecuted(cause) => format!(
                "{cause} released the key of an operation that had executed, so a retry executes \
                 again"
            ),
        }
    }

    fn remedy(&self) -> &str {
        match self {
            Self::Fault(fault, _) => fault_remedy(*fault),
            Self::ApiRefusing(_) => {
                "find the cause in the API's log; if the API refuses after it has made a change, \
                 each retry can repeat that change (docs/guarantee.md#errors-that-follow-a-change)"
            }
            Self::DataLoss { .. } => {
                "retries of earlier requests execute again, so check the API for duplicates"
            }
            Self::Bypassed(_) => "those left no record, so check the API for duplicates",
            Self::ReloadFailed => {
                "correct or restore the file, and run `oncegate reload`, which shows any error"
            }
            Self::Uncounted => "run `oncegate doctor`, which names the cause",
            Self::Unresolved(_) | Self::LongUnresolved(_) => {
                "use the console, or start with `oncegate keys list --state unknown` \
                 (docs/guides/unknown-outcomes.md)"
            }
            Self::HealthCheck(result) => result.answer.remedy(),
            Self::StoreNotDurable(_) => "correct this before you go live",
            Self::AllOff(cause) => cause.remedy(),
            Self::UnparsableRequests(_) => {
                "the log has the causes and clients (docs/reference/http.md#unparsable-requests)"
            }
            Self::UntrustedProxy(proxy) => &proxy.remedy,

            Self::Risk(risk) => risk.remedy(),
            Self::ShadowDuplicates { has_hashes, .. } if *has_hashes => {
                "`oncegate keys duplicates` lists them; identical requests may also be two \
                 intended orders, of which enforcing would make one, so check the API first \
                 (docs/guides/without-keys.md, or for a form docs/guides/html-forms.md)"
            }
            Self::ShadowDuplicates { .. } => {
                "`oncegate keys duplicates` lists them; check in the API whether these were \
                 repeats, or separate operations that share a key, which enforcing would drop; if \
                 they were repeats, set mode = 'enforce' (docs/guides/shadow-rollout.md)"
            }
            Self::SuspectedDuplicates(_) => DUPLICATE_REMEDY,
            Self::ChangedHeader(_) => {
                "if a client or hop changes such a header in each attempt, these were retries that \
                 executed again, so list it in `caller_headers.exclude`; do not list one that \
                 tells two operations apart (docs/reference/other-headers.md)"
            }
            Self::ReplayedOtherBody(_) => {
                "if these were other events with the same key, they were lost; look for them in \
                 the sender's log, and see docs/troubleshooting.md#webhook-events-are-missing"
            }
            Self::UndecidedRequests(_) => {
                "these were forwarded unprotected; with a key, an enforcing route would reject them"
            }
            Self::MissedWhen { .. } => {
                "if those were meant for this route, try one with `oncegate explain`; before you \
                 change `when`, read docs/guides/configuration-changes.md"
            }
            Self::UnprotectedMethod(_) => "if those need protection, add the method to `methods`",
            Self::ReferenceMissing(..) | Self::StampMissing(..) => {
                "correct the setting, and try it on a real request with `oncegate explain`"
            }
            Self::ProbeMissed(_) => {
                "look for the operation in the API's database; if it is there, correct probe.path \
                 and probe.match, and use a query that reads committed rows; if not, the API has \
                 lost the write, or has reported a failure inside a 2xx, which belongs in \
                 outcome.unknown_if"
            }
            Self::ProbeControl => {
                "correct probe.path, or set probe.match so that the body decides instead of the \
                 status"
            }
            Self::ProbeInconclusive(_) => {
                "find the cause in the log, under \"check of the probe was inconclusive\", and \
                 correct the probe"
            }
            Self::ReleasedButExecuted(cause) => match cause {
                ReleaseCause::Status(_) => "list that status in outcome.unknown or outcome.store",
                ReleaseCause::Condition(_) => "move that condition to outcome.unknown_if",
            },
        }
    }
}

fn changed_header_title(ChangedHeaders { requests, names }: &ChangedHeaders) -> String {
    let requests = pluralize(requests, "request");
    let headers = if names.0.is_empty() {
        "a header that only the earlier one had".to_owned()
    } else {
        names.0.join(", ")
    };

    format!("{requests} without a key repeated an earlier one, except for {headers}")
}

/// Returns the words that follow the name of the fault's party.
fn fault_title(fault: Fault, evidence: &Evidence<'_>) -> String {
    let causes = evidence.causes.iter();
    let lookups = BTreeSet::from_iter(causes.map(|&(route, cause)| route.lookup_text(cause)));
    let lookup = Vec::from_iter(lookups).join(" or ");

    let tense = |present, past| if evidence.has_stopped { past } else { present };
    let (was, are) = (tense("", "was "), tense("are", "were"));
    let (answers, gets) = (tense("answers", "answered"), tense("gets", "got"));
    let (fails, finds) = (tense("fails", "failed"), tense("finds", "found"));

    match fault {
        Fault::KeyMissing => format!("requests without a key {are} refused"),
        Fault::KeyReused => format!("keys {are} reused for other requests"),
        Fault::CallerUnknown => format!("requests without a login {are} refused"),
        Fault::CallerChanged => format!("retries with another credential {are} refused"),
        Fault::InvalidRequest => format!("invalid requests {are} refused"),
        Fault::RequestTooLarge => format!("requests {are} too large"),
        Fault::UploadStalled => format!("uploads {are} too slow"),
        Fault::TooManyNewKeys => format!("new keys {are} sent too quickly"),

        Fault::Unrouted => unrouted_title(evidence),
        Fault::LookupMisconfigured(status) if status.is_success() => {
            format!("{finds} no ID in the response to {lookup}")
        }
        Fault::LookupMisconfigured(status) => {
            format!("{gets} a {} for {lookup}", status.as_str())
        }
        Fault::WrongEncryptionKey => format!("{fails} to decrypt records"),
        Fault::Loop => format!("{gets} its own requests back, in a loop"),
        Fault::OutOfMemory => format!("{was}out of memory for bodies"),
        Fault::OutOfDescriptors => "ran out of file descriptors".to_owned(),
        Fault::Interrupted => format!("executions {are} interrupted"),

        Fault::StoreUnreachable | Fault::ApiUnreachable => format!("{was}unreachable"),
        Fault::StoreSlow | Fault::ApiSlow => format!("{was}slow to answer"),
        Fault::StoreFilling => format!("{was}filling up"),
        Fault::StoreFull => format!("{was}full"),
        Fault::StoreSuspended => format!("new keys {are} suspended"),
        Fault::StoreError => format!("{fails} to read or write records"),
        Fault::Unrecorded => format!("{fails} to store outcomes in time"),

        Fault::ResponseLost => format!("{fails} to finish its answers"),
        Fault::StoredServerError(status) => {
            format!("{answers} {}, and these are stored", status.as_str())
        }
        Fault::ServerError(status) => format!("{answers} {}", status.as_str()),
        Fault::LookupFailed(status) if status.is_success() => {
            format!(
                "{answers} {lookup} with an error inside a {}",
                status.as_str()
            )
        }
        Fault::LookupFailed(status) => format!("{answers} {} to {lookup}", status.as_str()),
        Fault::LookupUnanswered => format!("{fails} to answer {lookup}"),
        Fault::NoSigningKeys => format!("its JWT keys {are} unavailable"),
    }
}

/// An unused route comes first, because only the reader knows whether it should have had requests.
fn unrouted_title(evidence: &Evidence<'_>) -> String {
    if evidence.has_stopped {
        return "requests had a key, and no route protected their path".to_owned();
    }

    let unused = &evidence.unused_routes;
    let Some(since) = unused.iter().filter_map(|route| route.unused_since).max() else {
        return "requests had a key, and no route protects their path".to_owned();
    };

    let names = Vec::from_iter(unused.iter().map(|route| route.route)).join("` or `");
    let since = timestamp::rfc3339_seconds(since);
    format!("no request has matched `{names}` since {since}")
}

/// Returns whether the title covers several causes, so that the log's phrase adds to it.
fn is_general(fault: Fault) -> bool {
    matches!(
        fault,
        Fault::CallerUnknown
            | Fault::InvalidRequest
            | Fault::Interrupted
            | Fault::StoreSlow
            | Fault::StoreSuspended
            | Fault::StoreError
            | Fault::ApiSlow
            | Fault::ResponseLost
    )
}

fn fault_remedy(fault: Fault) -> &'static str {
    match fault {
        Fault::KeyMissing => {
            "have them send a key where `key.sources` reads it (docs/guides/write-a-client.md); if \
             they cannot, see docs/guides/without-keys.md"
        }
        Fault::KeyReused => {
            "have them make one key for each operation, and repeat its request unchanged"
        }
        Fault::CallerUnknown => {
            "if these users are logged in, see docs/troubleshooting.md#caller-unknown"
        }
        Fault::CallerChanged => "see docs/troubleshooting.md#caller-changed",
        Fault::InvalidRequest | Fault::UploadStalled => "find these clients in the access log",
        Fault::RequestTooLarge => "if these requests are legitimate, raise `max_request_body`",
        Fault::TooManyNewKeys => {
            "if this traffic is legitimate, raise `limits.new_keys_per_caller`"
        }

        Fault::Unrouted => {
            "if those requests need protection, check each route's `path`, `methods` and `when`; \
             if paths have no secrets, `log.path = true` logs them"
        }
        Fault::LookupMisconfigured(status) if status.is_success() => {
            "in oncegate's file, correct `forward_auth.identity`; on a route that has records, \
             read docs/guides/configuration-changes.md first"
        }
        Fault::LookupMisconfigured(_) => {
            "in oncegate's file, correct the path of `forward_auth.request` or `replay.authorize`; \
             on a route that has records, read docs/guides/configuration-changes.md first"
        }
        Fault::WrongEncryptionKey => {
            "give every instance the same keys, including the old ones (docs/guides/encryption.md)"
        }
        Fault::Loop => CheckAnswer::Loop.remedy(),
        Fault::OutOfMemory => {
            "raise `limits.body_memory` if there is memory to spare (docs/reference/limits.md)"
        }
        Fault::OutOfDescriptors => descriptors::REMEDY,
        Fault::Interrupted => "see oncegate's log, and resolve the unknown outcomes",

        Fault::StoreUnreachable => {
            "see the store's log, and run `oncegate doctor`; it must come back with its data"
        }
        Fault::StoreSlow | Fault::Unrecorded => {
            "check the store's disk and load, and run `oncegate doctor`"
        }
        Fault::StoreFilling | Fault::StoreFull => {
            "for Redis, raise `maxmemory` with `CONFIG SET` and in its configuration; otherwise, \
             raise `store.max_size` or add disk space"
        }
        Fault::StoreSuspended | Fault::StoreError => {
            "run `oncegate doctor`, and see docs/troubleshooting.md#store-unavailable"
        }

        Fault::ApiUnreachable => {
            "see the API's log, or run `oncegate doctor` to test `upstream.url`"
        }
        Fault::ApiSlow => "find out what the API waits for, such as its database",
        Fault::StoredServerError(_) => {
            "see the API's log; a retry gets the same error until its record expires or you clear \
             it; `oncegate keys list --state completed --status 5xx` shows the records \
             (docs/guides/unknown-outcomes.md)"
        }
        Fault::ResponseLost | Fault::ServerError(_) => "see the API's log",
        Fault::LookupFailed(_) | Fault::LookupUnanswered => {
            "see the API's log for this endpoint, which tells oncegate who the caller is"
        }
        Fault::NoSigningKeys => "check the server behind `jwt.jwks`; oncegate's log has the error",
    }
}

impl FailedCheck {
    fn text(&self) -> Option<String> {
        Some(match self {
            Self::Readiness(_) => return None,
            Self::WhileNotEnforcing(check) => {
                let effect = "no route enforces, so requests are still forwarded";
                match check.text() {
                    Some(text) => format!("{text}; {effect}"),
                    None => effect.to_owned(),
                }
            }
            Self::Suspended(reason) => reason.logged_cause().phrase.to_owned(),
            Self::StoreUsage { ratio } => format!(
                "it is {:.0}% full, and new keys will be refused before it reaches its limit",
                ratio * 100.0
            ),
            Self::Descriptors { age } => format!(
                "it could not accept or open connections {} ago, and its limit is {}",
                duration_text(*age),
                descriptors::limit().map_or("that of the system".to_owned(), |max| max.to_string())
            ),
            Self::Loop(result) => result.to_string(),
            Self::ApiConnection => "the latest attempt to connect to the API failed".to_owned(),
            Self::ApiDown {
                result, waiters, ..
            } => {
                let result = result.as_ref();
                let cause = result.map_or("the API is down".to_owned(), ToString::to_string);
                match waiters {
                    0 => cause,
                    _ => format!("{cause}; {} waiting", pluralize(waiters, "request")),
                }
            }
            Self::ApiWasDown { age } => {
                format!("its health check failed until {} ago", duration_text(*age))
            }
            Self::SlowCalls {
                count,
                oldest,
                waiters,
            } => {
                let age = duration_text(*oldest);
                let running = match count {
                    1 => format!("1 request has been running at the API for {age}"),
                    _ => format!("{count} requests are running at the API, the oldest for {age}"),
                };
                match waiters {
                    0 => running,
                    _ => format!("{running}; {waiters} more waiting"),
                }
            }
        })
    }
}

impl Traffic<'_> {
    /// Names the lookup that `cause` is about, such as `GET /me`. Its query may contain a secret.
    pub(super) fn lookup_text(&self, cause: Option<Cause>) -> String {
        let forward_auth = self.policy.scope.forward_auth.as_ref();
        let request = match cause.and_then(|cause| cause.lookup) {
            Some(LookupKind::ForwardAuth) | None => forward_auth.map(|lookup| &lookup.request),
            Some(LookupKind::ReplayAuthorize) => self.policy.replay.authorize.as_ref(),
        };

        match request {
            Some(request) => {
                let text = request.to_string();
                format!("`{}`", text.split('?').next().unwrap_or_default())
            }
            None => "a lookup that a reload has removed".to_owned(),
        }
    }

    /// Returns the access log's phrase, with the configured lookup in place of its setting.
    pub(super) fn cause_text(&self, cause: Cause) -> String {
        match cause.lookup {
            Some(_) => format!("{} {}", self.lookup_text(Some(cause)), cause.phrase),
            None => cause.phrase.to_owned(),
        }
    }
}

/// Answers that are shown as one line.
#[derive(Default)]
pub(super) struct Group {
    pub(super) total: Tally,
    by_status: BTreeMap<String, u64>,
}

impl Group {
    pub(super) fn add(&mut self, route: &Traffic<'_>, answer: &Answer, tally: Tally) {
        let mut status = answer.status.map_or(0, u16::from).to_string();
        if answer.is(NotExecuted) {
            status += &format!(" from {}", route.lookup_text(answer.cause));
        }

        *self.by_status.entry(status).or_default() += tally.count();
        self.total += tally;
    }

    /// Returns, for example, `2 with 401 from GET /me, 4 with 402`.
    pub(super) fn statuses_text(&self) -> String {
        let counts = self.by_status.iter();
        Vec::from_iter(counts.map(|(status, count)| format!("{count} with {status}"))).join(", ")
    }
}

/// Keeps the seconds, because a reader may search the records or the log for that period.
pub(super) fn duration_text(duration: Duration) -> String {
    let total = duration.as_secs().max(1);
    match (total / 60, total % 60) {
        (0, seconds) => format!("{seconds} s"),
        (minutes, 0) => format!("{minutes} min"),
        (minutes, seconds) => format!("{minutes} min {seconds} s"),
    }
}
