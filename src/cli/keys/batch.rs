//! `oncegate keys resolve --from`: applies a file of verdicts, one record at a time.
//!
//! A *verdict* is an operator's decision that one *attempt* (one claim of a key) was executed or
//! not. The command is safe to repeat, because the admin API rejects a verdict for any other
//! attempt.
//!
//! A *row* here is one entry of the file, which names a record. Each row with a verdict takes these
//! steps:
//!
//! 1. Read the record, and stop unless the verdict is still applicable ([`comparison`]).
//! 2. Refuse to attach a response that may belong to another caller ([`shared_reference`]).
//! 3. Resolve the record, unless this is a dry run.

mod comparison;

use std::{collections::HashSet, path::Path};

use oncegate_core::idempotency::RecordId;
use serde_json::json;

use self::comparison::{RowCategory, RowReport, compare};
use super::{
    shared_reference,
    verdict_file::{self, Row, Verdict},
};
use crate::{
    admin::api_types::{RecordDetails, StateChange},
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

impl Batch {
    fn run(&self, rows: &[Row]) -> Result<Exit, CliError> {
        let mut categories = Vec::new();

        // A failure to print sets the exit code, but does not stop the batch.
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

    /// Takes the steps for one row. The category `Applicable` means that the verdict has been
    /// applied, or in a dry run that it would have been.
    ///
    /// # Errors
    /// Fails if a request to the admin API fails, which stops the batch.
    fn apply(&self, row: &Row) -> Result<RowReport, CliError> {
        let Some(verdict) = &row.verdict else {
            return Ok(RowCategory::Skipped.because("no verdict"));
        };

        let report = self.read_and_compare(row.id, verdict)?;
        if report.category != RowCategory::Applicable {
            return Ok(report);
        }
        if self.ids_with_shared_reference.contains(&row.id) {
            return Ok(RowCategory::Failed.because(shared_reference::REFUSAL));
        }
        if self.dry_run {
            return Ok(report);
        }

        match self.resolve(row.id, verdict) {
            Ok(_) => Ok(report),
            Err(error) => self.find_concurrent_change(row.id, verdict).ok_or(error),
        }
    }

    fn read_and_compare(&self, id: RecordId, verdict: &Verdict) -> Result<RowReport, CliError> {
        let record = self.client.find_record::<RecordDetails>(id)?;
        Ok(compare(verdict, record.as_ref()))
    }

    fn resolve(&self, id: RecordId, verdict: &Verdict) -> Result<StateChange, CliError> {
        let path = format!("/records/{id}/resolve");
        self.client.post(&path, Some(&json!(verdict.request)))
    }

    /// Reads a record again that could not be resolved, because another operator or a late response
    /// may have changed it in the meantime. Returns the row's new report if so. Returns `None` if
    /// the verdict is still applicable or the read fails.
    fn find_concurrent_change(&self, id: RecordId, verdict: &Verdict) -> Option<RowReport> {
        match self.read_and_compare(id, verdict) {
            Ok(report) if report.category != RowCategory::Applicable => Some(report),
            Ok(_) | Err(_) => None,
        }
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
