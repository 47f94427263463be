//! Selects the record for a `keys` command, either by ID or by idempotency key and caller.

use std::{collections::BTreeSet, ops::RangeInclusive, path::PathBuf};

use http::HeaderMap;
use oncegate_core::{
    idempotency::{
        IdempotencyKey, RecordId,
        identity::caller::{CallerError, UpstreamIdentity, VerifiedIdentity, bearer_token},
        policy::{KeyRules, Mode, ScopeSource, Uniqueness},
    },
    routes::Route,
};

use super::{AdminArgs, CliError};
use crate::{
    admin::api_types::{ListQuery, RecordState},
    cli::{admin_client::AdminClient, config_lookup, derive_id, output},
    config::{Flags, Settings},
    jwt,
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
            // A search also finds references, which clients choose.
            ids.extend(
                page?
                    .records
                    .into_iter()
                    .map(|record| record.id)
                    .filter(|id| id.starts_with(prefix)),
            );
        }
    }
    match ids.first() {
        Some(id) if ids.len() == 1 => id.parse().map_err(CliError::failed),
        _ => Err(CliError::failed(format!(
            "the IDs of {} start with {prefix}\n  hint: use the full ID from `oncegate keys list \
             --search {prefix}`",
            output::pluralize(ids.len(), "unresolved record")
        ))),
    }
}

impl RecordSelector {
    /// Returns an admin client and the ID of the selected record.
    pub(super) fn resolve(
        &self,
        connection: &AdminArgs,
    ) -> Result<(AdminClient, RecordId), CliError> {
        if let Some(record_id) = &self.record_id {
            // clap does not enforce `requires = "key"` when --key would conflict with RECORD_ID.
            if !self.caller.is_empty()
                || self.client_cert.is_some()
                || [&self.identity, &self.path, &self.query, &self.route]
                    .iter()
                    .any(|text| text.is_some())
            {
                return Err(CliError::usage(
                    "--path, --query, --identity, --caller, --client-cert and --route require \
                     --key and cannot be used with RECORD_ID",
                ));
            }
            if !ID_DIGITS.contains(&record_id.len())
                || !record_id
                    .bytes()
                    .all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
            {
                return Err(CliError::usage(
                    "a record ID must be 64 lowercase hexadecimal digits, or the first 12 or more",
                ));
            }
            let client = connection.client()?;
            let record_id = record_id
                .parse()
                .or_else(|_| find_unresolved(&client, record_id))?;
            return Ok((client, record_id));
        }
        let source = config_lookup::locate(connection.config.as_deref(), Flags::default());
        if source.is_empty() {
            return Err(CliError::usage(
                "--key needs the configuration to compute the record ID: pass --config FILE",
            ));
        }
        let settings = &source.load()?.settings;
        let client = connection.client()?;
        let record_id = self.derive_id(settings)?;
        if client
            .find_record::<serde_json::Value>(record_id)?
            .is_none()
        {
            // If this configuration differs from the running instance's, the computed ID is wrong.
            // Print a note, so that the operator does not take "not found" as proof that the
            // request never ran.
            output::print_stderr(&format!(
                "note: no record found with this configuration (namespace `{}`, {}). Check that \
                 the running instance uses the same configuration and environment variables.\n",
                settings.store.namespace,
                if settings.store.hash_key.id().is_some() {
                    "with a hash key"
                } else {
                    "no hash key"
                }
            ));
        }
        Ok((client, record_id))
    }

    /// Derives the ID for each route that the request could have used, ignoring routes that the
    /// arguments do not fit. Fails unless that gives exactly one ID.
    fn derive_id(&self, settings: &Settings) -> Result<RecordId, CliError> {
        // An error reads "--caller number 2 is not of the form …".
        let headers = derive_id::parse_headers(&self.caller, "--caller number")?;
        let certificate = derive_id::read_certificate_name(self.client_cert.as_deref())?;
        // Decode the token without verifying it. It has usually expired by the time an operator
        // investigates.
        let token = bearer_token(&headers)
            .ok()
            .flatten()
            .and_then(|token| jwt::unverified_claims(token).ok());
        let upstream = self.identity.as_deref().map(UpstreamIdentity::new);
        let credentials = VerifiedIdentity {
            token,
            certificate,
            upstream,
        };
        let is_named = |route: &Route| {
            self.route
                .as_deref()
                .is_none_or(|name| name == &*route.name.0)
        };
        let routes = settings
            .routes
            .all()
            .filter(|route| route.policy.mode != Mode::Off && is_named(route));
        let record_ids: Vec<_> = routes
            .map(|route| id_for_route(self, settings, route, &headers, &credentials))
            .collect();
        let distinct: BTreeSet<RecordId> = record_ids.iter().flatten().copied().collect();
        if distinct.len() > 1 {
            return Err(CliError::usage(
                "the record ID depends on the route: select one with --route NAME",
            ));
        }
        match (distinct.first(), record_ids.last()) {
            (Some(record_id), _) => Ok(*record_id),
            // The arguments fit none of the routes. Report the reason for the last one.
            (None, Some(Err(reason))) => Err(CliError::usage(reason)),
            (None, _) => Err(CliError::usage("the configuration has no such route")),
        }
    }
}

/// Parses `--key`. Header quoting is removed only if the key cannot come from the query or body.
fn parse_key(text: &str, rules: &KeyRules) -> Result<IdempotencyKey, String> {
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
        .map_err(|_| format!("--key is not a valid {header} value"))
}

fn id_for_route(
    selector: &RecordSelector,
    settings: &Settings,
    route: &Route,
    headers: &HeaderMap,
    credentials: &VerifiedIdentity,
) -> Result<RecordId, String> {
    let policy = &route.policy;
    let parts = selector
        .key
        .iter()
        .map(|part| parse_key(part, &policy.key))
        .collect::<Result<Vec<_>, _>>()?;
    let mut key = parts
        .into_iter()
        .reduce(IdempotencyKey::combine)
        .ok_or("pass RECORD_ID or --key")?;
    if policy.key.per_path {
        let path = selector
            .path
            .as_deref()
            .or(route.template().filter(|template| !template.contains('{')));
        key = route.key_on_path(
            key,
            path.ok_or("the route has `key.per_path`; pass the request path with --path PATH")?,
        );
    }
    let query = selector.query.as_deref().unwrap_or_default();
    if policy.scope.uniqueness == Uniqueness::Global {
        return Ok(
            RecordId::global(&settings.proxy.namespace, &key).keyed(&settings.store.hash_key)
        );
    }
    if policy.scope.forward_auth.is_some() && credentials.upstream.is_none() {
        return Err(
            "`scope` lists forward-auth; pass the ID that the upstream reports with --identity ID"
                .to_owned(),
        );
    }
    match derive_id::caller_and_id(settings, policy, headers, query, credentials, &key) {
        Ok((_, record_id)) => Ok(record_id),
        Err(CallerError::Unknown) => {
            let sources: Vec<String> = policy
                .scope
                .sources
                .iter()
                .map(ToString::to_string)
                .collect();
            let more_flags = if policy.scope.sources.contains(&ScopeSource::ClientCert) {
                " and --client-cert"
            } else {
                ""
            };
            let query_flag = if policy.scope.query_names().next().is_some() {
                " or --query"
            } else {
                ""
            };
            Err(format!(
                "cannot identify the caller without the client's credential; pass it with \
                 --caller 'NAME: VALUE'{query_flag}{more_flags} (`scope` lists {})",
                sources.join(", ")
            ))
        }
        Err(CallerError::Unverified) => Err(
            "--caller must include a Bearer token with the JWT claim that identifies the caller"
                .to_owned(),
        ),
        Err(CallerError::DuplicateCredential) => {
            Err("--caller contains the same credential twice".to_owned())
        }
    }
}
