//! Selects the record for a `keys` command, either by ID or by idempotency key and caller.

use std::{collections::BTreeSet, ops::RangeInclusive, path::PathBuf};

use oncegate_core::{
    idempotency::{
        IdempotencyKey, RecordId,
        identity::caller::{CallerError, bearer_token},
        policy::{KeyRules, Mode, ScopeRules, ScopeSource, Uniqueness},
    },
    routes::{Expansions, Route},
};

use super::{AdminArgs, CliError, missing_route};
use crate::{
    admin::api_types::{ListQuery, RecordState},
    cli::{
        admin_client::AdminClient,
        config_lookup,
        derive_id::{self, Arguments, GivenRequest},
        output,
    },
    config::{Flags, Settings},
    jwt,
    plural::pluralize,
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

    /// Request body, or @FILE (@- for standard input), if `scope` or `caller_headers.from_body`
    /// lists a field of it. That field is enough, as in '{"token":"…"}'
    #[arg(long, value_name = "BODY|@FILE", requires = "key")]
    data: Option<String>,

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

pub(super) struct SelectedRecord {
    pub(super) client: AdminClient,
    pub(super) record_id: RecordId,
}

impl RecordSelector {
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
                "--path, --query, --data, --identity, --caller, --client-cert and --route \
                 require --key and cannot be used with RECORD_ID",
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
            || self.data.is_some()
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

    /// Computes the ID for each route that the request could have used, ignoring routes that the
    /// arguments do not fit. Fails unless that gives exactly one ID.
    fn compute_id(&self, settings: &Settings) -> Result<RecordId, CliError> {
        let names: Vec<_> = settings.routes.all().map(|route| &*route.name.0).collect();
        if let Some(route) = &self.route
            && let Some(message) = missing_route::describe(route, &names)
        {
            return Err(CliError::usage(message));
        }

        let arguments = Arguments {
            headers: derive_id::parse_headers(&self.caller, "--caller number")?,
            query: self.query.as_deref().unwrap_or_default(),
            data: self.data.as_deref(),
            client_cert: self.client_cert.as_deref(),
            identity: self.identity.as_deref(),
        };
        let request = GivenRequest::new(settings, arguments)?;

        let mut record_ids = BTreeSet::new();
        let mut last_error = None;
        for route in settings.routes.all() {
            if !self.may_have_used(route) {
                continue;
            }
            match self.id_for_route(route, &request) {
                Ok(record_id) => {
                    record_ids.insert(record_id);
                }
                Err(reason) => last_error = Some(reason),
            }
        }

        if record_ids.len() > 1 {
            return Err(CliError::usage(
                "the record ID depends on the route: select one with --route NAME",
            ));
        }
        if let Some(record_id) = record_ids.first() {
            return Ok(*record_id);
        }
        match last_error {
            Some(reason) => Err(CliError::usage(reason)),
            None => Err(CliError::usage("a route that is off creates no records")),
        }
    }

    /// Returns whether `route` creates records, and `--route` does not name another one.
    fn may_have_used(&self, route: &Route) -> bool {
        let is_selected = self
            .route
            .as_deref()
            .is_none_or(|name| name == &*route.name.0);
        is_selected && route.policy.mode != Mode::Off
    }

    /// Returns the ID of the record on `route`, or why the arguments do not fit that route.
    fn id_for_route(&self, route: &Route, request: &GivenRequest<'_>) -> Result<RecordId, String> {
        let (settings, policy) = (request.settings, &route.policy);
        let file = &settings.routes.expansions;
        let key = self.key_for_route(route, file)?;

        // The ID of a globally unique key does not depend on the caller.
        if policy.scope.uniqueness == Uniqueness::Global {
            let record_id = RecordId::global(&settings.proxy.namespace, &key);
            return Ok(record_id.keyed(&settings.store.hash_key));
        }

        if policy.scope.forward_auth.is_some() && self.identity.is_none() {
            let message = "`scope` lists forward-auth; pass the ID that the upstream reports with \
                           --identity ID";
            return Err(message.to_owned());
        }

        // A token is not verified, because it has usually expired when an operator investigates.
        let identity = request.identify(policy, &key, |headers, credentials| {
            let token = bearer_token(headers).unwrap_or_default();
            credentials.token = token.and_then(|token| jwt::unverified_claims(token).ok());
            Ok(())
        });
        let identity =
            identity.map_err(|error| describe_caller_error(&error, &policy.scope, file))?;
        Ok(request.identified(policy, &identity).id)
    }

    /// Combines the values of `--key` and, with `key.per_path`, the path, as `route` does.
    fn key_for_route(&self, route: &Route, file: &Expansions) -> Result<IdempotencyKey, String> {
        let rules = &route.policy.key;

        let mut parts = Vec::new();
        for text in &self.key {
            parts.push(parse_key(text, rules, file)?);
        }
        let key = parts
            .into_iter()
            .reduce(IdempotencyKey::combine)
            .ok_or("pass RECORD_ID or --key")?;
        if !rules.per_path {
            return Ok(key);
        }

        if let Some(path) = &self.path {
            return Ok(route.key_on_path(key, path));
        }
        // A template without parameters matches only one path.
        let template = route.matcher.path.expanded().as_str();
        if route.template().is_some() && !template.contains('{') {
            return Ok(route.key_on_path(key, template));
        }
        Err("the route has `key.per_path`; pass the request path with --path PATH".to_owned())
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

    let records = pluralize(ids.len(), "unresolved record");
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

/// In a header, a key may be quoted, and the quotes are not part of it. In the query or body, they
/// are. Quotes are therefore removed only if all fields that the route reads are headers.
fn parse_key(text: &str, rules: &KeyRules, file: &Expansions) -> Result<IdempotencyKey, String> {
    let has_query_or_body_source = rules.fields().count() > rules.headers().count();
    if has_query_or_body_source {
        return IdempotencyKey::from_field(text.to_owned(), rules).map_err(|_| {
            "--key is blank, has a control character, or violates the route's `key` settings"
                .to_owned()
        });
    }

    let header = rules
        .headers()
        .next()
        .ok_or("a request-hash record has no key: get its ID with `oncegate explain`")?;
    IdempotencyKey::parse(text.as_bytes(), rules)
        .map_err(|_| format!("--key is not a valid {} value", file.name(header)))
}

fn describe_caller_error(error: &CallerError, scope: &ScopeRules, file: &Expansions) -> String {
    match error {
        CallerError::Unknown => {
            let mut options = "--caller 'NAME: VALUE'".to_owned();
            if scope.query_names().next().is_some() {
                options += " or --query";
            }
            if scope.reads_body() {
                options += " or --data";
            }
            if scope.sources.contains(&ScopeSource::ClientCert) {
                options += " and --client-cert";
            }

            format!(
                "cannot identify the caller without the client's credential; pass it with \
                 {options} (`scope` lists {})",
                file.list(&scope.sources, ", ")
            )
        }
        CallerError::Body(error) => format!("cannot use --data: {}", error.description()),
        CallerError::SplitCookie => {
            "--caller has a cookie that is split into chunks, which identifies nobody".to_owned()
        }
        CallerError::Unverified => {
            let claims = file.list(scope.claim_names(), ", ");
            format!(
                "--caller must include a Bearer token with each JWT claim that identifies the \
                 caller ({claims}), as a string or integer"
            )
        }
        CallerError::AmbiguousCredential | CallerError::RepeatedCookie => {
            "--caller contains the same credential twice".to_owned()
        }
    }
}
