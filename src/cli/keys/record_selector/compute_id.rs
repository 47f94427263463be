//! Computes a record ID from `--key`, the options that identify the caller, and the configuration.

use std::collections::BTreeSet;

use http::HeaderMap;
use oncegate_core::{
    idempotency::{
        IdempotencyKey, RecordId,
        identity::caller::{
            CallerError, UpstreamIdentity, VerifiedIdentity, VerifiedToken, bearer_token,
        },
        policy::{KeyRules, Mode, ScopeRules, ScopeSource, Uniqueness},
    },
    routes::Route,
};

use super::RecordSelector;
use crate::{
    cli::{derive_id, error::CliError},
    config::Settings,
    jwt,
};

impl RecordSelector {
    /// Computes the ID for each route that the request could have used, ignoring routes that the
    /// arguments do not fit. Fails unless that gives exactly one ID.
    pub(super) fn compute_id(&self, settings: &Settings) -> Result<RecordId, CliError> {
        // An error reads "--caller number 2 is not of the form …", so it shows no credential.
        let label_in_errors = "--caller number";
        let headers = derive_id::parse_headers(&self.caller, label_in_errors)?;
        // Despite the type's name, nothing is verified. The values only serve to compute the ID.
        let credentials = VerifiedIdentity {
            token: decode_token(&headers),
            certificate: derive_id::read_certificate_name(self.client_cert.as_deref())?,
            upstream: self.identity.as_deref().map(UpstreamIdentity::new),
        };

        let mut record_ids = BTreeSet::new();
        let mut last_error = None;
        for route in settings.routes.all() {
            if !self.may_have_used(route) {
                continue;
            }
            match self.id_for_route(settings, route, &headers, &credentials) {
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
            None => Err(CliError::usage("the configuration has no such route")),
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
    fn id_for_route(
        &self,
        settings: &Settings,
        route: &Route,
        headers: &HeaderMap,
        credentials: &VerifiedIdentity,
    ) -> Result<RecordId, String> {
        let policy = &route.policy;
        let key = self.key_for_route(route)?;

        // The ID of a globally unique key does not depend on the caller. `keyed` applies
        // `store.hash_key`, if that is set.
        if policy.scope.uniqueness == Uniqueness::Global {
            let record_id = RecordId::global(&settings.proxy.namespace, &key);
            return Ok(record_id.keyed(&settings.store.hash_key));
        }

        if policy.scope.forward_auth.is_some() && credentials.upstream.is_none() {
            let message = "`scope` lists forward-auth; pass the ID that the upstream reports with \
                           --identity ID";
            return Err(message.to_owned());
        }

        let query = self.query.as_deref().unwrap_or_default();
        match derive_id::caller_and_id(settings, policy, headers, query, credentials, &key) {
            Ok((_caller, record_id)) => Ok(record_id),
            Err(error) => Err(describe_caller_error(&error, &policy.scope)),
        }
    }

    /// Combines the values of `--key` and, with `key.per_path`, the path, as `route` does.
    fn key_for_route(&self, route: &Route) -> Result<IdempotencyKey, String> {
        let rules = &route.policy.key;

        let mut parts = Vec::new();
        for text in &self.key {
            parts.push(parse_key(text, rules)?);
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
        if let Some(template) = route.template()
            && !template.contains('{')
        {
            return Ok(route.key_on_path(key, template));
        }
        Err("the route has `key.per_path`; pass the request path with --path PATH".to_owned())
    }
}

/// Decodes the Bearer token without verifying it, because it has usually expired by the time an
/// operator investigates.
fn decode_token(headers: &HeaderMap) -> Option<VerifiedToken> {
    let Ok(Some(token)) = bearer_token(headers) else {
        return None;
    };
    jwt::unverified_claims(token).ok()
}

/// Parses one value of `--key`.
///
/// In a header, a key may be quoted, and the quotes are not part of it. In the query or body, they
/// are. Quotes are therefore removed only if all fields that the route reads are headers.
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

/// Says which options are needed to identify the caller.
fn describe_caller_error(error: &CallerError, scope: &ScopeRules) -> String {
    match error {
        CallerError::Unknown => {
            let mut options = "--caller 'NAME: VALUE'".to_owned();
            if scope.query_names().next().is_some() {
                options += " or --query";
            }
            if scope.sources.contains(&ScopeSource::ClientCert) {
                options += " and --client-cert";
            }

            let sources: Vec<String> = scope.sources.iter().map(ToString::to_string).collect();
            format!(
                "cannot identify the caller without the client's credential; pass it with \
                 {options} (`scope` lists {})",
                sources.join(", ")
            )
        }
        CallerError::Unverified => {
            "--caller must include a Bearer token with the JWT claim that identifies the caller"
                .to_owned()
        }
        CallerError::DuplicateCredential => {
            "--caller contains the same credential twice".to_owned()
        }
    }
}
