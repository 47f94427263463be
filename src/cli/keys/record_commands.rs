//! The commands that operate on one record: `oncegate keys show`, `resolve` and `release`.

use std::path::PathBuf;

use oncegate_core::idempotency::RecordId;
use serde_json::{Map, Value, json};

use super::{
    AdminArgs, CliError, Exit, Format, batch,
    enforcement::Enforcement,
    record_selector::{RecordSelector, SelectedRecord},
    response, shared_reference,
};
use crate::{
    admin::api_types::{ReleaseRequest, ResolveRequest, SeenState, StateChange},
    cli::{admin_client::AdminClient, input, output},
};

/// Show one record
///
/// Prints the record's state, timestamps and references, and whether a response is stored or the
/// operation was cancelled.
#[derive(Debug, clap::Args)]
pub(super) struct Show {
    #[command(flatten)]
    selector: RecordSelector,

    #[command(flatten)]
    connection: AdminArgs,

    /// Print the stored response instead, with control characters escaped. Requires
    /// admin.show_responses, and is recorded in the audit log
    #[arg(long)]
    response: bool,

    /// Output format
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

impl Show {
    pub(super) fn execute(&self) -> Result<Exit, CliError> {
        let SelectedRecord { client, record_id } = self.selector.select(&self.connection)?;
        if self.response {
            return response::show(&client, record_id, self.format);
        }

        let record: Value = client.get(&format!("/records/{record_id}"))?;
        match self.format {
            Format::Json => Ok(output::print_json(&record)),
            Format::Text => Ok(output::print(&describe(&record))),
        }
    }
}

/// Resolve an unknown outcome or a stored error as executed or not executed
///
/// First check in your API whether the operation ran, because oncegate cannot verify it. With
/// --executed, retries receive the response you supply, or response-not-stored if you supply
/// none. With --not-executed, the next retry is forwarded to the API. If the API's response to the
/// original request arrives later and contradicts your decision, oncegate logs the conflict.
///
/// With --from, applies the verdicts in a file from `keys list --format csv` or `--format json`.
/// Set each `verdict` to `executed` or `not-executed`, or leave it blank to skip the record. A row
/// can also set `status`, `body`, `content_type` and `reason`. An invalid file changes nothing, and
/// applying a file again is safe.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("outcome").required(true))]
pub(super) struct Resolve {
    #[command(flatten)]
    selector: RecordSelector,

    /// The operation ran. Retries will not execute it again
    #[arg(long, group = "outcome")]
    executed: bool,

    /// The operation did not run and is no longer pending. The next retry will execute it
    #[arg(long, group = "outcome")]
    not_executed: bool,

    /// Apply the verdicts in this CSV or JSON file (- for standard input)
    #[arg(long, value_name = "FILE", groups = ["record", "outcome"])]
    #[arg(conflicts_with_all = [
        "attempt", "stored_error", "status", "body", "content_type", "caller", "client_cert",
        "route",
    ])]
    from: Option<PathBuf>,

    /// With --from, print the result of each row without changing any record
    #[arg(long, conflicts_with_all = ["executed", "not_executed"])]
    dry_run: bool,

    /// Attach a response even if a record of another caller has the same reference. Skips that
    /// check, which lists the whole store
    #[arg(long, conflicts_with = "not_executed")]
    force: bool,

    /// Fail if the operation was attempted again since `keys show` printed this attempt
    #[arg(long, value_name = "ATTEMPT")]
    attempt: Option<String>,

    /// The record is completed with the API's status 400 or above, instead of unknown. To replace a
    /// 4xx, --executed needs --status
    #[arg(long, requires = "attempt")]
    stored_error: bool,

    /// Give an operator's earlier verdict another response. Needs --status, and the --attempt that
    /// `keys show` prints now. Clients may already have acted on the earlier response
    #[arg(long, requires_all = ["attempt", "status"])]
    #[arg(conflicts_with_all = ["not_executed", "stored_error", "from"])]
    replace: bool,

    /// Status code to replay, 200 to 599. For a webhook, --executed needs a status, usually 200.
    /// Any other route whose only key is request-hash takes none
    #[arg(long, value_name = "N", conflicts_with = "not_executed")]
    status: Option<u16>,

    /// Body to replay, or @FILE to read it from a file (@- for standard input)
    #[arg(long, value_name = "BODY|@FILE", requires = "status")]
    body: Option<String>,

    /// Content-Type to replay. Without it, a JSON object or array gets application/json, and any
    /// other 4xx or 5xx gets text/plain
    #[arg(long, value_name = "TYPE", requires = "status")]
    content_type: Option<String>,

    /// Reason to record in the audit log. With --from, it applies to the rows that have no reason
    #[arg(long, value_name = "TEXT", required_unless_present = "from")]
    reason: Option<String>,

    #[command(flatten)]
    connection: AdminArgs,
}

impl Resolve {
    pub(super) fn execute(&self) -> Result<Exit, CliError> {
        if let Some(file) = &self.from {
            let options = batch::Options {
                default_reason: self.reason.as_deref(),
                dry_run: self.dry_run,
                force: self.force,
            };
            return batch::execute(file, &options, &self.connection);
        }

        let state = if self.stored_error {
            SeenState::Completed
        } else {
            SeenState::Unknown
        };
        let request = ResolveRequest {
            executed: self.executed,
            attempt: self.attempt.clone(),
            state,
            replace: self.replace,
            status: self.status,
            body: self.body.as_deref().map(read_text_body).transpose()?,
            content_type: self.content_type.clone(),
            reason: self.reason.clone(),
        };
        let SelectedRecord { client, record_id } = self.selector.select(&self.connection)?;

        let record = client.find_record(record_id)?;
        if let Some(record) = &record {
            Enforcement::read(&client).warn_about(record);
        }

        let attaches_response = self.status.is_some();
        if attaches_response
            && !self.force
            && let Some(record) = record
        {
            let mut check = shared_reference::Check::start();
            check.add(record_id, &record, None);
            if check.finish(&client)?.contains(record_id) {
                return Err(CliError::failed(shared_reference::REJECTION));
            }
        }

        post_action(&client, record_id, "resolve", json!(request))
    }
}

fn read_text_body(argument: &str) -> Result<String, CliError> {
    let bytes = input::read_body(argument)?;
    String::from_utf8(bytes).map_err(|_| {
        CliError::usage("the response given with --body is not UTF-8; only text can be stored")
    })
}

/// Delete a record, so that the next retry executes again
///
/// Works on completed and unknown records. In-progress and unreadable records require --force. A
/// forced release does not cancel the running request: its response is still stored if it arrives
/// before the next retry.
#[derive(Debug, clap::Args)]
pub(super) struct Release {
    #[command(flatten)]
    selector: RecordSelector,

    /// Release the record even if it is in progress or unreadable
    #[arg(long)]
    force: bool,

    /// Reason to record in the audit log
    #[arg(long, value_name = "TEXT")]
    reason: String,

    #[command(flatten)]
    connection: AdminArgs,
}

impl Release {
    pub(super) fn execute(&self) -> Result<Exit, CliError> {
        let request = ReleaseRequest {
            force: Some(self.force),
            reason: Some(self.reason.clone()),
        };
        let SelectedRecord { client, record_id } = self.selector.select(&self.connection)?;
        post_action(&client, record_id, "release", json!(request))
    }
}

fn post_action(
    client: &AdminClient,
    record_id: RecordId,
    action: &str,
    body: Value,
) -> Result<Exit, CliError> {
    let path = format!("/records/{record_id}/{action}");
    let StateChange {
        id, before, after, ..
    } = client.post(&path, Some(&body))?;

    Ok(output::print(&format!("{id}  {before} -> {after}\n")))
}

/// Formats a record as one line per JSON member, without those that are null or false.
fn describe(record: &Value) -> String {
    let Some(members) = record.as_object() else {
        return String::new();
    };

    let mut text = String::new();
    for (name, value) in members {
        let label = name.replace('_', " ");
        let description = match value {
            Value::String(text) => text.clone(),
            Value::Null | Value::Bool(false) => continue,
            Value::Object(references) if name == "references" => describe_references(references),
            Value::Object(object) => describe_object(object),
            Value::Bool(true) | Value::Number(_) | Value::Array(_) => value.to_string(),
        };
        text += &format!("{label:<21} {description}\n");
    }
    text
}

/// Returns a text such as `json:/order="17" header:x-user="ann"`.
fn describe_references(references: &Map<String, Value>) -> String {
    let pairs: Vec<String> = references
        .iter()
        .map(|(source, value)| format!("{source}={value}"))
        .collect();
    pairs.join(" ")
}

/// Returns a text such as `stored true, status 201`, without the members that are null.
fn describe_object(object: &Map<String, Value>) -> String {
    let pairs: Vec<String> = object
        .iter()
        .filter(|(_, value)| !value.is_null())
        .map(|(name, value)| format!("{name} {}", value.to_string().trim_matches('"')))
        .collect();
    pairs.join(", ")
}
