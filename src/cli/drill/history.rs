//! The writes that a drill has relayed, and the rules that judge them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Range,
    time::Instant,
};

use http::Response;
use oncegate_core::idempotency::policy::STATUS_HEADER;

use super::fields::Fields;
use crate::plural::pluralize;

/// What the client gets in place of a success.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Fault {
    /// A broken connection
    LostResponse,
    /// The target's own `outcome-unknown` errors. Needs --operations 1 and a command
    Unknown,
}

/// A request that the drill judges: its method is not GET, HEAD or OPTIONS, and no `--ignore`
/// matches it.
pub(super) struct Write {
    /// The method and the canonical path, such as `POST /payments`.
    pub(super) endpoint: String,
    pub(super) fields: Fields,
    pub(super) answer: ObservedResponse,
    /// From when the relay had the request until it had the answer.
    pub(super) period: Range<Instant>,
}

impl Write {
    /// Returns whether `self` can have got `in-progress` because `execution` was running.
    ///
    /// The drill does not know where the key is, so it compares the requests. Headers such as a
    /// request ID often change between attempts, and count only if `self` may have timed out.
    fn is_concurrent_retry_of(&self, execution: &Self, may_be_timeout: bool) -> bool {
        let overlaps =
            self.period.start < execution.period.end && execution.period.start < self.period.end;

        let is_ignored = |name: &&str| !may_be_timeout && name.starts_with("header:");
        overlaps
            && self
                .fields
                .differences(&execution.fields)
                .iter()
                .all(is_ignored)
    }
}

pub(super) struct ObservedResponse {
    /// The status code and `Idempotency-Status`, such as `201 executed`.
    pub(super) text: String,
    /// `None` if the answer is not a success.
    pub(super) success: Option<Success>,
    doubt: Doubt,
}

/// Whether an answer may hide an execution.
#[derive(Clone, Copy)]
enum Doubt {
    None,
    /// A request with this key was still running. After a 504, it may be this one.
    InProgress {
        may_be_timeout: bool,
    },
    Inconclusive,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Success {
    Executed,
    Replayed,
    NoRecord,
}

impl ObservedResponse {
    pub(super) fn of<B>(response: &Response<B>) -> Self {
        let status = response.status().as_u16();
        let mark = response.headers().get(STATUS_HEADER);
        let mark = mark.and_then(|value| value.to_str().ok());

        // A form is answered with 302 or 303 after it has run. Other redirects precede that, except
        // for a 307 or 308 that the route stores.
        let is_stored = matches!(mark, Some("executed" | "replayed"));
        let is_success =
            matches!(status, 200..=299 | 302 | 303) || (is_stored && matches!(status, 307 | 308));
        let success = match mark {
            _ if !is_success => None,
            // A lookup can refuse a request inside a 200.
            Some("released" | "unknown" | "not-executed") => None,
            Some("executed") => Some(Success::Executed),
            Some("replayed") => Some(Success::Replayed),
            Some(_) | None => Some(Success::NoRecord),
        };

        let doubt = match mark {
            Some("unknown") => Doubt::Inconclusive,
            Some("in-progress") => Doubt::InProgress {
                may_be_timeout: status == 504,
            },
            Some("not-executed" | "released" | "mismatch") => Doubt::None,
            Some(_) | None if response.status().is_server_error() => Doubt::Inconclusive,
            Some(_) | None => Doubt::None,
        };

        let text = format!("{status} {}", mark.unwrap_or("without Idempotency-Status"));
        Self {
            text,
            success,
            doubt,
        }
    }

    pub(super) fn missing() -> Self {
        Self {
            text: "no answer".to_owned(),
            success: None,
            doubt: Doubt::Inconclusive,
        }
    }
}

#[derive(Default)]
pub(super) struct History {
    /// The writes, in the order of their answers.
    writes: Vec<Write>,
    /// What the target has answered instead of simulating an error.
    failed_simulations: BTreeSet<String>,
}

impl History {
    pub(super) fn push(&mut self, write: Write) {
        self.writes.push(write);
    }

    pub(super) fn add_failed_simulation(&mut self, answer: String) {
        self.failed_simulations.insert(answer);
    }

    pub(super) fn executions(&self) -> usize {
        self.successes(Success::Executed).count()
    }

    /// Returns the successes of one kind, with their positions.
    fn successes(&self, kind: Success) -> impl Iterator<Item = (usize, &Write)> {
        let writes = self.writes.iter().enumerate();
        writes.filter(move |(_, write)| write.answer.success == Some(kind))
    }

    /// Returns a line for each endpoint, such as `POST /pay: 1 x 201 executed, 1 x 201 replayed`.
    pub(super) fn answers(&self) -> String {
        let mut endpoints: BTreeMap<&str, BTreeMap<&str, usize>> = BTreeMap::new();
        for write in &self.writes {
            let counts = endpoints.entry(&write.endpoint).or_default();
            *counts.entry(&write.answer.text).or_default() += 1;
        }

        let mut lines = String::new();
        for (endpoint, counts) in endpoints {
            let counts: Vec<_> = counts
                .iter()
                .map(|(answer, count)| format!("{count} x {answer}"))
                .collect();
            lines += &format!("{endpoint}: {}\n", counts.join(", "));
        }
        lines
    }

    /// Returns the rules about writes that do not hold. `running` is the number of further writes,
    /// which the target has not answered yet.
    pub(super) fn failures(&self, fault: Fault, operations: usize, running: usize) -> Vec<Failure> {
        let describe = |write: &Write| format!("{} got {}", write.endpoint, write.answer.text);

        let inconclusive = self
            .writes
            .iter()
            .filter(|write| self.may_hide_execution(write));
        let unanswered = (running > 0)
            .then(|| format!("{} had no answer at the end", pluralize(running, "write")));

        let no_record = self
            .successes(Success::NoRecord)
            .map(|(_, write)| describe(write));

        let wrong_count = (self.executions() != operations).then(|| {
            let executions = pluralize(self.executions(), "recorded execution");
            format!("{executions}, but --operations is {operations}")
        });

        let mut failures = vec![
            Failure {
                name: "inconclusive",
                findings: inconclusive.map(describe).chain(unanswered).collect(),
                causes: "the target had a fault of its own, or the API outlasted a timeout; either \
                         may hide an execution",
                next_step: "find the fault in the target's logs, and repeat the drill with new keys",
            },
            Failure {
                name: "not-simulated",
                findings: self.failed_simulations.clone(),
                causes: "the target runs an older oncegate; a hop drops the header \
                         Idempotency-Cancel, replaces the target's 400, or limits the rate of \
                         requests",
                next_step: "use the same release for the drill and its target, and let the hops \
                            pass that header, that response, and two requests in quick succession",
            },
            Failure {
                name: "no-record",
                findings: no_record.collect(),
                causes: "no key, or a key under another name; no route for this method and path; \
                         shadow mode; a store outage; a request that goes around oncegate; a \
                         login or a read",
                next_step: "run `oncegate explain` with this request; only if it is safe to \
                            repeat, name it as in --ignore /login or --ignore json:/method=login",
            },
            Failure {
                name: "not-replayed",
                findings: match fault {
                    Fault::LostResponse => self.missing_replays(),
                    Fault::Unknown => BTreeSet::new(),
                },
                causes: "the client does not retry, or changes its key, body or credentials; a hop \
                         adds a key of its own; instances have separate stores",
                next_step: "make the client retry with the same request; if it already does, check \
                            the hops, and compare the store IDs from `oncegate doctor`",
            },
            Failure {
                name: "wrong-count",
                findings: wrong_count.into_iter().collect(),
                causes: if self.executions() > operations {
                    "a retry executed again, for example with a new key after an error; the client \
                     started another operation"
                } else {
                    "an operation failed, has no record, or has the key of an earlier run; the \
                     client does not use the drill's URL"
                },
                next_step: "compare the answers above with what the client meant to do; `oncegate \
                            report` says why requests were rejected",
            },
        ];
        failures.retain(|failure| !failure.findings.is_empty());
        failures
    }

    fn may_hide_execution(&self, write: &Write) -> bool {
        match write.answer.doubt {
            Doubt::None => false,
            // The running operation is counted only if the drill has seen its execution.
            Doubt::InProgress { may_be_timeout } => !self
                .successes(Success::Executed)
                .any(|(_, execution)| write.is_concurrent_retry_of(execution, may_be_timeout)),
            Doubt::Inconclusive => true,
        }
    }

    /// Describes the losses that remain after each replay is paired with a loss on its endpoint.
    ///
    /// The drill does not know where the key is, so it pairs by similarity. That affects only which
    /// losses are described, and not how many remain.
    fn missing_replays(&self) -> BTreeSet<String> {
        let mut paired = BTreeSet::new();
        for (replay_index, replay) in self.successes(Success::Replayed) {
            let loss = self
                .successes(Success::Executed)
                .filter(|(index, loss)| loss.endpoint == replay.endpoint && !paired.contains(index))
                // An earlier replay is of another operation, such as a login on the same URL.
                .filter(|(_, loss)| loss.period.start <= replay.period.end)
                .min_by_key(|(_, loss)| loss.fields.differences(&replay.fields).len());
            if let Some((loss_index, _)) = loss {
                paired.extend([loss_index, replay_index]);
            }
        }

        self.successes(Success::Executed)
            .filter(|(index, _)| !paired.contains(index))
            .map(|(index, loss)| {
                let comparison = self.compare_with_most_similar(index, &paired);
                format!("{} lacks a replay: {comparison}", loss.endpoint)
            })
            .collect()
    }

    fn compare_with_most_similar(&self, loss: usize, paired: &BTreeSet<usize>) -> String {
        // An earlier success may be the first attempt, but an earlier failure explains nothing.
        let earlier = (0..loss).filter(|&index| self.writes[index].answer.success.is_some());
        let most_similar = (loss + 1..self.writes.len())
            .chain(earlier)
            .filter(|index| !paired.contains(index))
            .map(|index| &self.writes[index])
            .map(|write| {
                (
                    &write.answer.text,
                    write.fields.differences(&self.writes[loss].fields),
                )
            })
            .min_by_key(|(_, names)| names.len());

        match most_similar {
            None => "no request looks like a retry".to_owned(),
            Some((answer, names)) if names.is_empty() => {
                format!("an identical request got {answer}")
            }
            Some((answer, names)) => format!(
                "the most similar request got {answer}, and differs in {}",
                names.join(", ")
            ),
        }
    }
}

/// How the client's command ended. The texts are for the user.
pub(super) enum CommandEnd {
    /// It exited with 0, or there is no command.
    Succeeded,
    Failed(String),
    /// It outlasted the time for which the drill watches it after an unknown outcome.
    StillRunning,
    /// It could not be started or was stopped early, so it has no result.
    Aborted(String),
}

impl CommandEnd {
    pub(super) fn failure(self, fault: Fault) -> Option<Failure> {
        match (self, fault) {
            (Self::Succeeded, Fault::LostResponse)
            | (Self::Failed(_), Fault::Unknown)
            | (Self::StillRunning, _) => None,
            (Self::Succeeded, Fault::Unknown) => Some(Failure {
                name: "false-success",
                findings: ["the command succeeded".to_owned()].into(),
                causes: "the client reads 409 as \"already done\"; it executed the operation again; \
                         the command ignores the client's error",
                next_step: "make the command fail while the outcome is unknown; a client that \
                            looks the result up by itself cannot use --fault unknown",
            }),
            (Self::Failed(how), Fault::LostResponse) | (Self::Aborted(how), _) => Some(Failure {
                name: "command-failed",
                findings: [how].into(),
                causes: "the client gives up after a broken connection; it has another fault",
                next_step: "read its output, and check that it succeeds without the drill",
            }),
        }
    }
}

/// A rule of the drill that does not hold.
pub(super) struct Failure {
    name: &'static str,
    findings: BTreeSet<String>,
    causes: &'static str,
    next_step: &'static str,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "failed: {}", self.name)?;
        for finding in &self.findings {
            writeln!(f, "  {finding}")?;
        }
        writeln!(f, "  possible causes: {}", self.causes)?;
        writeln!(f, "  next step: {}", self.next_step)
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn answer(status: u16, mark: &str) -> ObservedResponse {
        let response = Response::builder()
            .status(status)
            .header(STATUS_HEADER, mark);
        ObservedResponse::of(&response.body(()).unwrap())
    }

    #[test]
    fn success_depends_on_the_status_and_the_mark() {
        for (status, mark, expected) in [
            (302, "executed", Some(Success::Executed)),
            (303, "replayed", Some(Success::Replayed)),
            (200, "unrecorded", Some(Success::NoRecord)),
            (200, "unprotected", Some(Success::NoRecord)),
            (200, "unknown", None),
            (200, "not-executed", None),
            (302, "released", None),
            (301, "executed", None),
            (307, "executed", Some(Success::Executed)),
            (307, "unprotected", None),
            (500, "replayed", None),
        ] {
            assert_eq!(answer(status, mark).success, expected, "{status} {mark}");
        }
    }

    #[test]
    fn replay_counts_for_the_most_similar_loss_on_its_own_endpoint() {
        let mut history = History::default();
        for (target, status, mark) in [
            ("/pay?key=1&time=1", 201, "executed"),
            ("/pay?key=2&time=1", 201, "executed"),
            ("/pay?key=2&time=1", 201, "replayed"),
            ("/refund?key=3", 201, "replayed"),
            ("/pay?key=1&time=2", 422, "mismatch"),
        ] {
            let request = Request::post(target).body("".into()).unwrap();
            history.push(Write {
                period: Instant::now()..Instant::now(),
                endpoint: request.uri().path().to_owned(),
                fields: Fields::of(&request),
                answer: answer(status, mark),
            });
        }

        let expected = "/pay lacks a replay: the most similar request got 422 mismatch, and \
                        differs in query:time";
        assert_eq!(Vec::from_iter(history.missing_replays()), [expected]);
    }
}
