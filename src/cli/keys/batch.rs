//! `oncegate keys resolve --from`: applies a file of verdicts, one record at a time.
//!
//! The command is safe to repeat, because each verdict names an attempt and the admin API rejects it for any other.

use std::path::Path;

use serde::Deserialize;
use serde_json::json;

use super::{
    shared_reference,
    verdict_file::{self, Row, Verdict},
};
use crate::{
    admin::api::{RecordState, Transition},
    cli::{
        Exit,
        admin_client::{AdminArgs, AdminClient},
        error::CliError,
        output,
    },
    idempotency::{RecordId, attempt::Attempt},
};

/// The members of `GET /records/{id}` that show whether a verdict still applies.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Current {
    state: RecordState,
    attempt: String,
    response: Option<CurrentResponse>,
    resolved_by_operator: bool,
    resolved_by_probe: bool,
}

#[derive(Deserialize)]
struct CurrentResponse {
    status: Option<u16>,
    bytes: Option<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RowResult {
    Resolved,
    AlreadyApplied,
    Skipped,
    Failed,
}

impl RowResult {
    const ALL: [Self; 4] = [Self::Resolved, Self::AlreadyApplied, Self::Skipped, Self::Failed];

    fn label(self, dry_run: bool) -> &'static str {
        match self {
            Self::Resolved if dry_run => "to resolve",
            Self::Resolved => "resolved",
            Self::AlreadyApplied => "already applied",
            Self::Skipped => "skipped",
            Self::Failed => "failed",
        }
    }
}

/// Validates the whole file, then prints the result of each row as it is applied.
pub(super) fn execute(
    file: &Path,
    reason: Option<&str>,
    dry_run: bool,
    force: bool,
    connection: &AdminArgs,
) -> Result<Exit, CliError> {
    let rows = read_rows(file, reason)?;
    let client = connection.client(false)?;
    let has_response = |row: &&Row| row.verdict.as_ref().is_some_and(|verdict| verdict.request.status.is_some());
    let shared =
        shared_reference::find(&client, rows.iter().filter(|row| !force && has_response(row)).map(|row| row.id))?;
    let (mut results, mut exit) = (Vec::new(), Exit::Ok);
    for Row { line, id, verdict } in &rows {
        let (result, note) = match verdict {
            None => (RowResult::Skipped, "no verdict"),
            Some(verdict) => {
                apply(&client, *id, verdict, dry_run, shared.contains(id)).map_err(|CliError { exit, text }| {
                    CliError {
                        exit,
                        text: format!("{text}stopped at line {line}; it is safe to run the same command again\n"),
                    }
                })?
            }
        };
        results.push(result);
        let (done, total, label) = (results.len(), rows.len(), result.label(dry_run));
        exit = exit.or(output::print(&format!("[{done}/{total}] line {line}  {id}  {label}: {note}\n")));
    }
    let count = |kind: RowResult| results.iter().filter(|result| **result == kind).count();
    let summary = RowResult::ALL.map(|kind| format!("{} {}", count(kind), kind.label(dry_run))).join(", ");
    let suffix = if dry_run { " (dry run: nothing was changed)" } else { "" };
    exit = exit.or(output::print(&format!("{summary}{suffix}\n")));
    Ok(if results.contains(&RowResult::Failed) { Exit::Failed } else { exit })
}

fn read_rows(file: &Path, reason: Option<&str>) -> Result<Vec<Row>, CliError> {
    let name = file.display();
    let bytes = if file == Path::new("-") { output::text_or_file("@-") } else { std::fs::read(file) };
    let bytes = bytes.map_err(|error| CliError::failed(format!("cannot read {name}: {error}")))?;
    verdict_file::parse(&bytes, reason).map_err(|errors| {
        let lines: Vec<_> = errors.iter().map(|(line, message)| format!("  line {line}: {message}")).collect();
        CliError::usage(format!("{name} is not valid, so nothing was changed\n{}", lines.join("\n")))
    })
}

/// Returns the result of one verdict and its explanation. Fails if the admin API or the store is unavailable.
fn apply(
    client: &AdminClient,
    id: RecordId,
    verdict: &Verdict,
    dry_run: bool,
    is_shared: bool,
) -> Result<(RowResult, &'static str), CliError> {
    let check = || client.find_record::<Current>(id).map(|current| compare(verdict, current.as_ref()));
    let expected = check()?;
    if is_shared && expected.0 == RowResult::Resolved {
        return Ok((RowResult::Failed, shared_reference::REFUSAL));
    }
    if dry_run || expected.0 != RowResult::Resolved {
        return Ok(expected);
    }
    match client.post::<Transition>(&format!("/records/{id}/resolve"), Some(&json!(verdict.request))) {
        Ok(_) => Ok(expected),
        // Another operator or a late response may have changed the record since it was read.
        Err(error) => check().ok().filter(|(result, _)| *result != RowResult::Resolved).ok_or(error),
    }
}

/// Compares a verdict with the record. [`RowResult::Resolved`] means that the verdict can be applied.
fn compare(Verdict { attempt, request }: &Verdict, current: Option<&Current>) -> (RowResult, &'static str) {
    use RecordState::{Claimed, Completed, Unknown, Unreadable};
    use RowResult::{AlreadyApplied, Failed, Resolved};

    let current = match current {
        Some(current) => current,
        None if request.executed => return (Failed, "the record was released or has expired, so a retry will execute"),
        None => return (AlreadyApplied, "there is no record, so the key is free"),
    };
    let is_resolved = current.resolved_by_operator || current.resolved_by_probe;
    let is_same_attempt = current
        .attempt
        .parse::<Attempt>()
        .is_ok_and(|found| found == *attempt || (is_resolved && found.is_same_request(*attempt)));
    // The admin API never returns a stored body, so only its length can be compared.
    let supplied = (request.status, Some(request.body.as_ref().map_or(0, String::len)));
    let has_other_response = request.status.is_some()
        && current.resolved_by_operator
        && current.response.as_ref().is_some_and(|stored| (stored.status, stored.bytes) != supplied);
    match (current.state, is_same_attempt, request.executed) {
        (Unreadable, ..) => (Failed, "the record is unreadable; see `oncegate keys show`"),
        (Unknown, true, true) => (Resolved, "executed"),
        (Unknown, true, false) => (Resolved, "not executed"),
        (Unknown, false, _) => (Failed, "a later attempt also has an unknown outcome; export and check it again"),
        (Claimed, true, _) => (Failed, "the request is still in progress"),
        (Completed, true, true) if has_other_response => (Failed, "the record was resolved with a different response"),
        (Completed, true, true) => (AlreadyApplied, "the record is completed"),
        (Completed, true, false) => (Failed, "the record now shows that the operation was executed"),
        (Claimed | Completed, false, false) => (AlreadyApplied, "the client has retried"),
        (Claimed | Completed, false, true) => (Failed, "the operation was attempted again and may have run twice"),
    }
}
