//! Selects the record for a `keys` command, either by ID or by idempotency key and caller.

mod compute_id;

use std::{collections::BTreeSet, ops::RangeInclusive, path::PathBuf};

use oncegate_core::idempotency::RecordId;

use super::{AdminArgs, CliError};
use crate::{
    admin::api_types::{ListQuery, RecordState},
    cli::{admin_client::AdminClient, config_lookup, output},
    config::{Flags, Settings},
};

/// The lengths of a record ID, from the console's short form to the full one.
const ID_DIGITS: RangeInclusive<usize> = 12..=64;

/// Arguments that identify a record.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("record").required(true))]
pub(super) struct RecordSelector {
    /// Record ID (64 hex digits), as shown by `keys list`, `explain` and the log. For an unknown or
    /// claimed record, the first 12 or more are enough, as shown by the console
    #[arg(value_name = "RECORD_ID", group = "record")]
    record_id: Option<String>,

    /// Find the record by idempotency key instead. The ID is computed locally from the
    /// configuration. Repeat it for each part of a combined key
    #[arg(long, value_name = "KEY", group = "record")]
    key: Vec<String>,

    /// Header that identifies the caller, such as 'Authorization: Bearer …' (repeatable)
    #[arg(long, value_name = "HEADER", requires = "key")]
    caller: Vec<String>,

    /// Query string that identifies the caller if `scope` lists query:NAME, such as 'token=…'
    #[arg(long, value_name = "QUERY", requires = "key")]
    query: Option<String>,

    /// Client certificate (PEM) that identifies the caller if `scope` lists client-cert. It is not
    /// verified
    #[arg(long, value_name = "FILE", requires = "key")]
    client_cert: Option<PathBuf>,

    /// Caller ID that the upstream reports, if `scope` lists forward-auth
    #[arg(long, value_name = "ID", requires = "key")]
    identity: Option<String>,

    /// Request path, if the route has `key.per_path` [default: the route's path, unless it has
    /// parameters]
    #[arg(long, value_name = "PATH", requires = "key")]
    path: Option<String>,

    /// Route of the request, needed if routes have different scopes. Use _defaults if no route
    /// matches
    #[arg(long, value_name = "NAME", requires = "key")]
    route: Option<String>,
}

/// A record, and the client with which to access it.
pub(super) struct SelectedRecord {
    pub(super) client: AdminClient,
    pub(super) record_id: RecordId,
}

impl RecordSelector {
    /// Finds the record that the arguments describe.
    pub(super) fn select(&self, connection: &AdminArgs) -> Result<SelectedRecord, CliError> {
        match &self.record_id {
            Some(digits) => self.select_by_id(digits, connection),
            None => self.select_by_key(connection),
        }
    }

    /// Selects the record whose ID is `digits`, or starts with them.
    fn select_by_id(
        &self,
        digits: &str,
        connection: &AdminArgs,
    ) -> Result<SelectedRecord, CliError> {
        // These options are declared with `requires = "key"`. But `--key` conflicts with RECORD_ID,
        // and clap does not require an argument that conflicts with one that is present.
        if self.has_option_that_requires_key() {
            return Err(CliError::usage(
                "--path, --query, --identity, --caller, --client-cert and --route require \
                 --key and cannot be used with RECORD_ID",
            ));
        }

        let is_lowercase_hex = digits
            .bytes()
            .all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        if !is_lowercase_hex || !ID_DIGITS.contains(&digits.len()) {
            return Err(CliError::usage(
                "a record ID must be 64 lowercase hexadecimal digits, or the first 12 or more",
            ));
        }

        let client = connection.client()?;
        // Only a full ID parses, so anything else is a prefix.
        let record_id = match digits.parse() {
            Ok(full_id) => full_id,
            Err(_) => find_unresolved(&client, digits)?,
        };
        Ok(SelectedRecord { client, record_id })
    }

    fn has_option_that_requires_key(&self) -> bool {
        !self.caller.is_empty()
            || self.client_cert.is_some()
            || self.identity.is_some()
            || self.path.is_some()
            || self.query.is_some()
            || self.route.is_some()
    }

    /// Selects the record by computing its ID from `--key`, the caller and the configuration. If no
    /// such record exists, prints a note but still returns the ID.
    fn select_by_key(&self, connection: &AdminArgs) -> Result<SelectedRecord, CliError> {
        let source = config_lookup::locate(connection.config.as_deref(), Flags::default());
        if source.is_empty() {
            return Err(CliError::usage(
                "--key needs the configuration to compute the record ID: pass --config FILE",
            ));
        }
        let settings = source.load()?.settings;

        let client = connection.client()?;
        let record_id = self.compute_id(&settings)?;

        let record = client.find_record::<serde_json::Value>(record_id)?;
        if record.is_none() {
            print_not_found_note(&settings);
        }
        Ok(SelectedRecord { client, record_id })
    }
}

/// Returns the ID of the only claimed or unknown record whose ID starts with `prefix`.
fn find_unresolved(client: &AdminClient, prefix: &str) -> Result<RecordId, CliError> {
    let mut ids = BTreeSet::new();
    for state in [RecordState::Claimed, RecordState::Unknown] {
        let filters = ListQuery {
            state: Some(state),
            search: Some(prefix.to_owned()),
            ..ListQuery::default()
        };
        for page in client.record_pages(filters) {
            for record in page?.records {
                // `search` also matches a record's references, so the ID must be checked.
                if record.id.starts_with(prefix) {
                    ids.insert(record.id);
                }
            }
        }
    }

    if let Some(id) = ids.first()
        && ids.len() == 1
    {
        return id.parse().map_err(CliError::failed);
    }

    let records = output::pluralize(ids.len(), "unresolved record");
    Err(CliError::failed(format!(
        "the IDs of {records} start with {prefix}\n  \
         hint: use the full ID from `oncegate keys list --search {prefix}`"
    )))
}

/// Prints that no record was found, and that this may be because the ID was computed from another
/// configuration than the running instance's. It is no proof that the request never ran.
fn print_not_found_note(settings: &Settings) {
    let namespace = &settings.store.namespace;
    let hash_key = if settings.store.hash_key.id().is_some() {
        "with a hash key"
    } else {
        "no hash key"
    };

    output::print_stderr(&format!(
        "note: no record found with this configuration (namespace `{namespace}`, {hash_key}). \
         Check that the running instance uses the same configuration and environment variables.\n"
    ));
}
