//! `oncegate keys resolve --from`: applies a file of verdicts, one record at a time.
//!
//! A *verdict* is an operator's decision that one *attempt* (one claim of a key) was executed or
//! not. The command is safe to repeat, because the admin API rejects a verdict for any other
//! attempt.

use std::{collections::HashSet, path::Path};

use oncegate_core::idempotency::{RecordId, protocol::claim::Attempt};
use serde_json::json;

use super::{
    shared_reference,
    verdict_file::{self, Row, Verdict},
};
use crate::{
    admin::api_types::{RecordDetails, RecordState, ResolveRequest, StateChange},
    cli::{
        Exit,
        admin_client::{AdminArgs, AdminClient},
        error::CliError,
        output,
    },
};

/// The options of `keys resolve` that apply to a file.
pub(super) struct Options<'a> {
    /// The reason for the rows that have none.
    pub(super) default_reason: Option<&'a str>,
    pub(super) dry_run: bool,
    /// Whether to attach a response even if a record of another caller has the same reference. To
    /// *attach* a response is to store it for replay.
    pub(super) force: bool,
}

/// Validates the whole file, then prints the result of each row as it is applied.
pub(super) fn execute(
    file: &Path,
    options: &Options<'_>,
    connection: &AdminArgs,
) -> Result<Exit, CliError> {
    let rows = verdict_file::read(file, options.default_reason)?;
    let client = connection.client()?;

    let ids_with_shared_reference = if options.force {
        HashSet::new()
    } else {
        let rows_with_response = rows.iter().filter(|row| row.attaches_response());
        shared_reference::find(&client, rows_with_response.map(|row| row.id))?
    };

    let batch = Batch {
        client,
        dry_run: options.dry_run,
        ids_with_shared_reference,
    };
    batch.run(&rows)
}

/// Applies the rows of one file.
struct Batch {
    client: AdminClient,
    dry_run: bool,
    /// The records to which no response may be attached. See [`shared_reference`].
    ids_with_shared_reference: HashSet<RecordId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RowResult {
    /// The verdict was applied, or can be applied.
    Resolved,
    AlreadyApplied,
    Skipped,
    Failed,
}

/// The result of a row, and its explanation for the operator.
#[must_use]
struct RowOutcome {
    result: RowResult,
    note: &'static str,
}

impl RowResult {
    const ALL: [Self; 4] = [
        Self::Resolved,
        Self::AlreadyApplied,
        Self::Skipped,
        Self::Failed,
    ];

    fn because(self, note: &'static str) -> RowOutcome {
        RowOutcome { result: self, note }
    }
}

impl Batch {
    fn run(&self, rows: &[Row]) -> Result<Exit, CliError> {
        let mut results = Vec::new();
        let mut exit = Exit::Ok;
        for row in rows {
            let RowOutcome { result, note } = self
                .apply(row)
                .map_err(|error| stopped_at(row.line, error))?;
            results.push(result);

            let progress = format!("[{}/{}]", results.len(), rows.len());
            let label = self.label(result);
            let text = format!(
                "{progress} line {}  {}  {label}: {note}\n",
                row.line, row.id
            );
            let printed = output::print(&text);
            exit = exit.or(printed);
        }

        let printed = output::print(&self.summary(&results));
        if results.contains(&RowResult::Failed) {
            return Ok(Exit::Failed);
        }
        Ok(exit.or(printed))
    }

    /// Applies the verdict of one row. Fails if the admin API or the store is unavailable.
    fn apply(&self, row: &Row) -> Result<RowOutcome, CliError> {
        let Some(verdict) = &row.verdict else {
            return Ok(RowResult::Skipped.because("no verdict"));
        };

        let outcome = self.check(row.id, verdict)?;
        if outcome.result != RowResult::Resolved {
            return Ok(outcome);
        }
        if self.ids_with_shared_reference.contains(&row.id) {
            return Ok(RowResult::Failed.because(shared_reference::REFUSAL));
        }
        if self.dry_run {
            return Ok(outcome);
        }

        let path = format!("/records/{}/resolve", row.id);
        let reply = self
            .client
            .post::<StateChange>(&path, Some(&json!(verdict.request)));
        let Err(error) = reply else {
            return Ok(outcome);
        };

        // The request has failed. Another operator or a late response may have changed the record
        // since it was read, so it is compared again. If the verdict no longer applies, that is the
        // row's result. Otherwise the failure has another cause, and stops the batch.
        match self.check(row.id, verdict) {
            Ok(changed) if changed.result != RowResult::Resolved => Ok(changed),
            Ok(_) | Err(_) => Err(error),
        }
    }

    /// Reads the record, and compares `verdict` with it. Changes nothing: `Resolved` only means
    /// that the verdict can be applied.
    fn check(&self, id: RecordId, verdict: &Verdict) -> Result<RowOutcome, CliError> {
        let record = self.client.find_record::<RecordDetails>(id)?;

        let outcome = if verdict.request.executed {
            compare_executed(verdict, record.as_ref())
        } else {
            compare_not_executed(verdict, record.as_ref())
        };
        Ok(outcome)
    }

    /// Returns the last line of the output, which counts each kind of result.
    fn summary(&self, results: &[RowResult]) -> String {
        let mut counts = Vec::new();
        for kind in RowResult::ALL {
            let count = results.iter().filter(|result| **result == kind).count();
            counts.push(format!("{count} {}", self.label(kind)));
        }

        let mut text = counts.join(", ");
        if self.dry_run {
            text += " (dry run: nothing was changed)";
        }
        text + "\n"
    }

    fn label(&self, result: RowResult) -> &'static str {
        match result {
            RowResult::Resolved if self.dry_run => "to resolve",
            RowResult::Resolved => "resolved",
            RowResult::AlreadyApplied => "already applied",
            RowResult::Skipped => "skipped",
            RowResult::Failed => "failed",
        }
    }
}

fn stopped_at(line: usize, mut error: CliError) -> CliError {
    error.text += &format!("stopped at line {line}; it is safe to run the same command again\n");
    error
}

const UNREADABLE: &str = "the record is unreadable; see `oncegate keys show`";
const LATER_ATTEMPT: &str =
    "a later attempt also has an unknown outcome; export and check it again";
const IN_PROGRESS: &str = "the request is still in progress";

/// Compares the verdict "executed" with the record as it is now.
fn compare_executed(verdict: &Verdict, record: Option<&RecordDetails>) -> RowOutcome {
    use RecordState::{Claimed, Completed, Unknown, Unreadable};
    use RowResult::{AlreadyApplied, Failed, Resolved};

    let Some(record) = record else {
        return Failed.because("the record was released or has expired, so a retry will execute");
    };
    let is_same_attempt = holds_attempt(record, verdict.attempt);

    match record.info.state {
        Unreadable => Failed.because(UNREADABLE),
        Unknown if is_same_attempt => Resolved.because("executed"),
        Unknown => Failed.because(LATER_ATTEMPT),
        Claimed if is_same_attempt => Failed.because(IN_PROGRESS),
        Completed if record.cancelled => {
            Failed.because("the client was told that the operation is cancelled")
        }
        Completed if is_same_attempt && has_other_response(record, &verdict.request) => {
            Failed.because("the record was resolved with a different response")
        }
        Completed if is_same_attempt => AlreadyApplied.because("the record is completed"),
        Claimed | Completed => {
            Failed.because("the operation was attempted again and may have run twice")
        }
    }
}

/// Compares the verdict "not executed" with the record as it is now.
fn compare_not_executed(verdict: &Verdict, record: Option<&RecordDetails>) -> RowOutcome {
    use RecordState::{Claimed, Completed, Unknown, Unreadable};
    use RowResult::{AlreadyApplied, Failed, Resolved};

    let Some(record) = record else {
        return AlreadyApplied.because("there is no record, so the key is free");
    };
    let is_same_attempt = holds_attempt(record, verdict.attempt);

    match record.info.state {
        Unreadable => Failed.because(UNREADABLE),
        Unknown if is_same_attempt => Resolved.because("not executed"),
        Unknown => Failed.because(LATER_ATTEMPT),
        Claimed if is_same_attempt => Failed.because(IN_PROGRESS),
        Completed if record.cancelled => {
            AlreadyApplied.because("the client has cancelled the operation")
        }
        Completed if is_same_attempt => {
            Failed.because("the record now shows that the operation was executed")
        }
        Claimed | Completed => AlreadyApplied.because("the client has retried"),
    }
}

/// Returns whether `record` still describes `attempt`.
fn holds_attempt(record: &RecordDetails, attempt: Attempt) -> bool {
    let Some(text) = &record.info.attempt else {
        return false;
    };
    let Ok(current) = text.parse::<Attempt>() else {
        return false;
    };

    // An attempt consists of the start time of the request and a hash of the record's token.
    // Resolving a record as executed replaces its token, but keeps the start time. A resolved
    // record therefore still describes `attempt` if the start times are equal.
    let is_resolved = record.resolved_by_operator || record.resolved_by_probe;
    current == attempt || (is_resolved && current.is_same_request(attempt))
}

/// Returns whether `request` attaches a response, and an operator has resolved `record` with
/// another one.
fn has_other_response(record: &RecordDetails, request: &ResolveRequest) -> bool {
    if request.status.is_none() || !record.resolved_by_operator {
        return false;
    }
    let Some(stored) = &record.response else {
        return false;
    };

    // The admin API never returns a stored body, so only its length can be compared.
    let body_length = request.body.as_deref().unwrap_or_default().len();
    stored.status != request.status || stored.bytes != Some(body_length)
}
