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

/// Validates the whole file, then applies the rows in order and prints a line for each.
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
    /// The records that must not get the response in their row, because a record of another caller
    /// has the same reference. The response may belong to that other caller.
    ids_with_shared_reference: HashSet<RecordId>,
}

/// How a row's verdict relates to the current state of its record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RowCategory {
    /// The record still has the unknown outcome that the verdict is about. Unless this is a dry
    /// run, [`Batch::apply`] resolves the record before it returns this category.
    Applicable,
    /// The record already agrees with the verdict, so there is nothing to do.
    AlreadyApplied,
    /// The row has no verdict.
    Skipped,
    /// The verdict cannot be applied. The batch continues, but the command exits with a failure.
    Failed,
}

/// The category of a row, and its explanation for the operator.
#[must_use]
struct RowReport {
    category: RowCategory,
    note: &'static str,
}

impl RowCategory {
    const ALL: [Self; 4] = [
        Self::Applicable,
        Self::AlreadyApplied,
        Self::Skipped,
        Self::Failed,
    ];

    fn because(self, note: &'static str) -> RowReport {
        RowReport {
            category: self,
            note,
        }
    }
}

impl Batch {
    fn run(&self, rows: &[Row]) -> Result<Exit, CliError> {
        let mut categories = Vec::new();

        // This tracks only the writes to standard output. `output::print` returns `Exit::Failed` if
        // it cannot write, and `Exit::or` keeps the first failure. Such a failure therefore sets
        // the exit code, but does not stop the batch.
        let mut output_exit = Exit::Ok;
        for row in rows {
            let RowReport { category, note } = self
                .apply(row)
                .map_err(|error| stopped_at(row.line, error))?;
            categories.push(category);

            let progress = format!("[{}/{}]", categories.len(), rows.len());
            let label = self.label(category);
            let text = format!(
                "{progress} line {}  {}  {label}: {note}\n",
                row.line, row.id
            );
            let printed = output::print(&text);
            output_exit = output_exit.or(printed);
        }

        let printed = output::print(&self.summary(&categories));
        if categories.contains(&RowCategory::Failed) {
            return Ok(Exit::Failed);
        }
        Ok(output_exit.or(printed))
    }

    /// Applies the verdict of one row. Fails if the admin API or the store is unavailable.
    fn apply(&self, row: &Row) -> Result<RowReport, CliError> {
        let Some(verdict) = &row.verdict else {
            return Ok(RowCategory::Skipped.because("no verdict"));
        };

        let report = self.check(row.id, verdict)?;
        if report.category != RowCategory::Applicable {
            return Ok(report);
        }
        if self.ids_with_shared_reference.contains(&row.id) {
            return Ok(RowCategory::Failed.because(shared_reference::REFUSAL));
        }
        if self.dry_run {
            return Ok(report);
        }

        let path = format!("/records/{}/resolve", row.id);
        let reply = self
            .client
            .post::<StateChange>(&path, Some(&json!(verdict.request)));
        let Err(error) = reply else {
            return Ok(report);
        };

        // The request has failed. Another operator or a late response may have changed the record
        // since it was read, so the verdict is checked again. If it is no longer applicable, the
        // row reports that. Otherwise the failure has another cause, and stops the batch.
        match self.check(row.id, verdict) {
            Ok(recheck) if recheck.category != RowCategory::Applicable => Ok(recheck),
            Ok(_) | Err(_) => Err(error),
        }
    }

    /// Reads the record, and compares `verdict` with it. Changes nothing.
    fn check(&self, id: RecordId, verdict: &Verdict) -> Result<RowReport, CliError> {
        let record = self.client.find_record::<RecordDetails>(id)?;

        let report = if verdict.request.executed {
            compare_executed(verdict, record.as_ref())
        } else {
            compare_not_executed(verdict, record.as_ref())
        };
        Ok(report)
    }

    /// Returns the last line of the output, which counts the rows in each category.
    fn summary(&self, categories: &[RowCategory]) -> String {
        let mut counts = Vec::new();
        for kind in RowCategory::ALL {
            let count = categories
                .iter()
                .filter(|category| **category == kind)
                .count();
            counts.push(format!("{count} {}", self.label(kind)));
        }

        let mut text = counts.join(", ");
        if self.dry_run {
            text += " (dry run: nothing was changed)";
        }
        text + "\n"
    }

    fn label(&self, category: RowCategory) -> &'static str {
        match category {
            RowCategory::Applicable if self.dry_run => "to resolve",
            RowCategory::Applicable => "resolved",
            RowCategory::AlreadyApplied => "already applied",
            RowCategory::Skipped => "skipped",
            RowCategory::Failed => "failed",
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
fn compare_executed(verdict: &Verdict, record: Option<&RecordDetails>) -> RowReport {
    use RecordState::{Claimed, Completed, Unknown, Unreadable};
    use RowCategory::{AlreadyApplied, Applicable, Failed};

    let Some(record) = record else {
        return Failed.because("the record was released or has expired, so a retry will execute");
    };
    let is_same_attempt = holds_attempt(record, verdict.attempt);

    match record.info.state {
        Unreadable => Failed.because(UNREADABLE),
        Unknown if is_same_attempt => Applicable.because("executed"),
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
///
/// Applying this verdict deletes the record, which lets the client use the key again. A missing
/// record, a cancellation, and a later attempt that is running or completed therefore all count as
/// `AlreadyApplied`.
fn compare_not_executed(verdict: &Verdict, record: Option<&RecordDetails>) -> RowReport {
    use RecordState::{Claimed, Completed, Unknown, Unreadable};
    use RowCategory::{AlreadyApplied, Applicable, Failed};

    let Some(record) = record else {
        return AlreadyApplied.because("there is no record, so the key is free");
    };
    let is_same_attempt = holds_attempt(record, verdict.attempt);

    match record.info.state {
        Unreadable => Failed.because(UNREADABLE),
        Unknown if is_same_attempt => Applicable.because("not executed"),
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
    // Resolving a record as executed replaces its token, but keeps the start time. For a resolved
    // record, `is_same_request` therefore compares only the start times.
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
