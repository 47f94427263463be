//! `oncegate keys resolve --from`: applies a file of verdicts, one record at a time.
//!
//! The command is safe to repeat, because the admin API rejects a verdict for any other attempt or
//! state.

use std::{
    borrow::Cow,
    io::{self, IsTerminal},
    num::NonZeroUsize,
    path::Path,
};

use http::{Method, StatusCode};
use oncegate_core::idempotency::{
    RecordId,
    protocol::{claim::Attempt, operator},
};
use serde_json::json;

use super::{
    enforcement::Enforcement,
    shared_reference::{self, SharingRecords},
    verdict_file::{self, Row, Rows, Verdict},
};
use crate::{
    admin::api_types::{Comparison, RecordDetails, RecordState, SeenState, StateChange},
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
    /// Whether to skip the [`shared_reference::Check`].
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
    let enforcement = Enforcement::read(&client);

    let first_pass = if options.force {
        FirstPass::default()
    } else {
        FirstPass::run(&client, &rows, &enforcement)?
    };

    let batch = Batch {
        client,
        enforcement,
        dry_run: options.dry_run,
        first_pass,
    };
    batch.run(&rows)
}

/// What the records of the rows that attach a response showed before any row was applied.
#[derive(Default)]
struct FirstPass {
    sharing: SharingRecords,
    /// For each row, whether its verdict applied to its record, which then needs no second read.
    was_applicable: Vec<bool>,
}

impl FirstPass {
    fn run(client: &AdminClient, rows: &Rows, enforcement: &Enforcement) -> Result<Self, CliError> {
        let mut check = shared_reference::Check::start();
        let mut was_applicable = vec![false; rows.count()];

        for (index, row) in rows.iter().enumerate() {
            check.show_progress(index, "row");
            if let Some(verdict) = &row.verdict
                && row.attaches_response()
                && let Some(record) = client.find_record::<RecordDetails>(row.id)?
            {
                enforcement.warn_about(&record.info);

                let category = compare(verdict, Some(&record)).category;
                was_applicable[index] = category == RowCategory::Applicable;

                let is_attached = category == RowCategory::AlreadyApplied;
                let line = NonZeroUsize::new(row.line).filter(|_| !is_attached);
                check.add(row.id, &record.info, line);
            }
        }

        Ok(Self {
            sharing: check.finish(client)?,
            was_applicable,
        })
    }
}

struct Batch {
    client: AdminClient,
    enforcement: Enforcement,
    dry_run: bool,
    first_pass: FirstPass,
}

impl Batch {
    fn run(&self, rows: &Rows) -> Result<Exit, CliError> {
        let mut categories = Vec::new();

        // On a terminal, the lines of the rows show the progress.
        let progress = (!io::stdout().is_terminal()).then(|| output::progress("reading the rows"));

        // A failure to print sets the exit code, but does not stop the batch.
        let mut output_exit = Exit::Ok;
        for (index, row) in rows.iter().enumerate() {
            let was_applicable = self.first_pass.was_applicable.get(index) == Some(&true);
            let RowResult { category, note } = self
                .apply(&row, was_applicable)
                .map_err(|error| stopped_at(row.line, error))?;
            categories.push(category);

            let position = format!("{}/{}", categories.len(), rows.count());
            if let Some(progress) = &progress {
                progress.set_message(format!("finished row {position}"));
            }

            let label = self.label(category);
            let text = format!(
                "[{position}] line {}  {}  {label}: {note}\n",
                row.line, row.id
            );
            let printed = output::print(&text);
            output_exit = output_exit.or(printed);
        }
        drop(progress);

        let printed = output::print(&self.summary(&categories));
        if categories.contains(&RowCategory::Failed) {
            return Ok(Exit::Failed);
        }
        Ok(output_exit.or(printed))
    }

    /// `Applicable` means that the verdict has been applied, or would be without `--dry-run`. An
    /// error of the admin API stops the batch.
    fn apply(&self, row: &Row, was_applicable: bool) -> Result<RowResult, CliError> {
        let Some(verdict) = &row.verdict else {
            return Ok(RowCategory::Skipped.because("no verdict"));
        };

        // If the record has changed since it was read, the admin API rejects the verdict.
        let result = if was_applicable {
            RowCategory::Applicable.because("executed")
        } else {
            self.read_and_compare(row.id, verdict)?
        };
        if result.category != RowCategory::Applicable {
            return Ok(result);
        }
        if self.first_pass.sharing.contains(row.id) {
            return Ok(RowCategory::Failed.because(shared_reference::REJECTION));
        }
        if self.dry_run {
            return Ok(result);
        }

        match self.resolve(row.id, verdict) {
            Ok(_) => Ok(result),
            Err(error) => self.find_concurrent_change(row.id, verdict).ok_or(error),
        }
    }

    fn read_and_compare(&self, id: RecordId, verdict: &Verdict) -> Result<RowResult, CliError> {
        let record = self.client.find_record::<RecordDetails>(id)?;
        if let Some(record) = &record {
            self.enforcement.warn_about(&record.info);
        }

        let result = compare(verdict, record.as_ref());
        if result.category == RowCategory::Applicable
            && !verdict.request.executed
            && let Some(record) = &record
            && let Some(refusal) = self.first_pass.sharing.refuse_release(&record.info)
        {
            return Ok(RowCategory::Failed.because(refusal));
        }
        if result.category != RowCategory::AlreadyApplied {
            return Ok(result);
        }

        let has_response_to_compare = verdict.request.status.is_some()
            && record.is_some_and(|record| record.resolved_by_operator);
        if self.dry_run && !has_response_to_compare {
            return Ok(result);
        }

        // Only the instance can compare a response. It also logs the verdict, in case the line of
        // an earlier run was lost.
        let path = format!("/records/{id}/compare");
        let body = json!(verdict.request);
        let (status, json) = self.client.exchange(Method::POST, &path, Some(&body))?;

        if status == StatusCode::FORBIDDEN && self.dry_run {
            return Ok(RowCategory::Failed.because(NEEDS_ADMIN_TOKEN));
        }

        let comparison: Comparison = self.client.decode(status, json)?;
        if comparison.already_applied {
            Ok(result)
        } else if has_response_to_compare {
            Ok(RowCategory::Failed.because(OTHER_RESPONSE))
        } else {
            Ok(RowCategory::Failed.because("the record has just changed; run the command again"))
        }
    }

    fn resolve(&self, id: RecordId, verdict: &Verdict) -> Result<StateChange, CliError> {
        let path = format!("/records/{id}/resolve");
        self.client.post(&path, Some(&json!(verdict.request)))
    }

    /// Reads a record again that could not be resolved, because another operator or a late response
    /// may have changed it. Returns `None` if the verdict still applies or the read fails.
    fn find_concurrent_change(&self, id: RecordId, verdict: &Verdict) -> Option<RowResult> {
        match self.read_and_compare(id, verdict) {
            Ok(result) if result.category != RowCategory::Applicable => Some(result),
            Ok(_) | Err(_) => None,
        }
    }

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

/// How a row's verdict relates to the current state of its record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RowCategory {
    /// The record still has the unknown outcome or the stored error that the verdict is about.
    Applicable,
    /// The record already agrees with the verdict, so there is nothing to do.
    AlreadyApplied,
    /// The row has no verdict.
    Skipped,
    /// The verdict cannot be applied. The batch continues, but the command exits with a failure.
    Failed,
}

#[must_use]
struct RowResult {
    category: RowCategory,
    note: Cow<'static, str>,
}

impl RowCategory {
    const ALL: [Self; 4] = [
        Self::Applicable,
        Self::AlreadyApplied,
        Self::Skipped,
        Self::Failed,
    ];

    fn because(self, note: impl Into<Cow<'static, str>>) -> RowResult {
        RowResult {
            category: self,
            note: note.into(),
        }
    }
}

const DUPLICATE: &str = "this is a duplicate that shadow mode has listed, which takes no verdict";
const UNREADABLE: &str = "the record is unreadable; see `oncegate keys show`";
const IN_PROGRESS: &str = "the request is still in progress";
const OTHER_RESPONSE: &str = "the record was resolved with a different response; to correct it, \
                              use `oncegate keys resolve ID --executed --replace`";
const NEEDS_ADMIN_TOKEN: &str =
    "the record is resolved, but only the admin token can compare its response";
const WEBHOOK_NEEDS_STATUS: &str = "a webhook's sender retries until it gets a success; set \
                                    `status` to 200, and `body` if the sender expects one";
const KEYLESS_TAKES_NO_RESPONSE: &str = "the route's only key is `request-hash`, so a response \
                                         could confirm a new order; leave `status`, `body` and \
                                         `content_type` blank";

/// Compares `verdict` with its `record`, which may have changed or disappeared since the export.
fn compare(verdict: &Verdict, record: Option<&RecordDetails>) -> RowResult {
    let result = if let Some(record) = record
        && let Some(status) = record.info.stored_error()
    {
        compare_with_stored_error(verdict, record, status)
    } else if verdict.request.executed {
        compare_executed(verdict, record)
    } else {
        compare_not_executed(verdict, record)
    };

    if let Some(record) = record
        && result.category == RowCategory::Applicable
        && verdict.request.executed
    {
        let has_response = verdict.request.status.is_some();
        if record.webhook && !has_response {
            return RowCategory::Failed.because(WEBHOOK_NEEDS_STATUS);
        }
        if record.keyless && has_response {
            return RowCategory::Failed.because(KEYLESS_TAKES_NO_RESPONSE);
        }
    }
    result
}

fn compare_with_stored_error(verdict: &Verdict, record: &RecordDetails, status: u16) -> RowResult {
    use RowCategory::{Applicable, Failed};

    if !holds_attempt(record, verdict.attempt) {
        return Failed.because("a later attempt has stored an error; export and check it again");
    }

    let request = &verdict.request;
    match request.state {
        SeenState::Unknown => Failed.because(
            "the record has stored an error, but the row's `state` is not `completed`; export and \
             check it again",
        ),
        SeenState::Completed if !request.executed => Applicable.because("not executed"),
        SeenState::Completed if record.keyless && operator::needs_replacement(status) => Failed
            .because("a 4xx cannot be replaced if the only key is `request-hash`; let it expire"),
        SeenState::Completed if request.status.is_none() && operator::needs_replacement(status) => {
            Failed.because("`executed` needs a response to replace a 4xx; fill in `status`")
        }
        SeenState::Completed => Applicable.because("executed"),
    }
}

fn compare_with_unknown(verdict: &Verdict, is_same_attempt: bool) -> RowResult {
    use RowCategory::{Applicable, Failed};

    if !is_same_attempt {
        return Failed.because("a later attempt has an unknown outcome; export and check it again");
    }

    match verdict.request.state {
        SeenState::Unknown if verdict.request.executed => Applicable.because("executed"),
        SeenState::Unknown => Applicable.because("not executed"),
        SeenState::Completed => Failed.because(
            "the outcome is unknown, but the row's `state` is `completed`; export and check it \
             again",
        ),
    }
}

fn compare_executed(verdict: &Verdict, record: Option<&RecordDetails>) -> RowResult {
    use RecordState::{Claimed, Completed, Duplicate, Unknown, Unreadable};
    use RowCategory::{AlreadyApplied, Failed};

    let Some(record) = record else {
        return Failed.because("the record was released or has expired, so a retry will execute");
    };
    let is_same_attempt = holds_attempt(record, verdict.attempt);

    match record.info.state {
        Unreadable => Failed.because(UNREADABLE),
        Duplicate => Failed.because(DUPLICATE),
        Unknown => compare_with_unknown(verdict, is_same_attempt),
        Claimed if is_same_attempt => Failed.because(IN_PROGRESS),
        Completed if record.cancelled => {
            Failed.because("the client was told that the operation is cancelled")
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
/// record, a cancellation, and a later attempt that is running or has succeeded therefore all count
/// as `AlreadyApplied`.
fn compare_not_executed(verdict: &Verdict, record: Option<&RecordDetails>) -> RowResult {
    use RecordState::{Claimed, Completed, Duplicate, Unknown, Unreadable};
    use RowCategory::{AlreadyApplied, Failed};

    let Some(record) = record else {
        return AlreadyApplied.because("there is no record, so the key is free");
    };
    let is_same_attempt = holds_attempt(record, verdict.attempt);

    match record.info.state {
        Unreadable => Failed.because(UNREADABLE),
        Duplicate => Failed.because(DUPLICATE),
        Unknown => compare_with_unknown(verdict, is_same_attempt),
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
