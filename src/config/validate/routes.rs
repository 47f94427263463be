//! Builds a [`Route`] and its [`Policy`] from each `[[route]]` and from `[defaults]`.
//!
//! A route's [`Rules`] include what it inherits, so an inherited setting is checked once per route.
//! `Sink::finish` removes the repeated errors.

use std::{collections::HashSet, sync::Arc};

use oncegate_core::{
    idempotency::{
        Policy, RouteName,
        identity::caller::renewable_fields,
        policy::{
            FingerprintRules, InFlight, KeyRules, KeySource, ReplayRules, ScopeRules, StatusClasses,
        },
        record::details::MAX_REFERENCES,
    },
    routes::{Matcher, OwnFields, PathTemplate, Route},
};

use super::{
    Credentials, body_credentials, conditions, distinct_values, echo, fixed_operation,
    json_templates, key_sources, outcome, probe, reference, route_rules, scope, unlisted_proxy,
    values,
};
use crate::config::{
    file::{ConfigFile, Rules},
    sink::Sink,
    types::{OrAuto, WhenInFlight},
};

/// The default `max_executions` of a `[[route]]`. It admits a burst of 500 requests, and still
/// leaves memory for other routes: 512 slow responses reserve at least 64 KiB each, or 32 MiB,
/// which is an eighth of the default `limits.body_memory`.
const ROUTE_MAX_EXECUTIONS: usize = 512;

/// The default `max_executions` of `[defaults]`, which means no limit. Requests that match no route
/// are unrelated, so a limit would only let them block each other.
const DEFAULTS_MAX_EXECUTIONS: usize = 0;

/// Builds the route for the requests that match no `[[route]]`.
pub(super) fn resolve_defaults(
    file: &ConfigFile,
    credentials: &Credentials<'_>,
    sink: &mut Sink,
) -> Route {
    let no_path = None;
    let policy = resolve_policy(&file.defaults, no_path, file, credentials, sink);
    fixed_operation::check(&file.defaults, &[], &policy, sink);

    Route {
        name: RouteName::from(RouteName::DEFAULTS),
        matcher: Matcher::any(),
        policy,
        // `[defaults]` is numbered after the last route.
        index: file.routes.len(),
        own_fields: OwnFields::default(),
        written: Arc::clone(&file.defaults.written),
    }
}

/// Checks and builds every `[[route]]`. Returns `None` if one has no valid `name` or `path`, which
/// has already been reported.
pub(super) fn resolve(
    file: &ConfigFile,
    credentials: &Credentials<'_>,
    sink: &mut Sink,
) -> Option<Vec<Arc<Route>>> {
    let mut names = HashSet::new();
    let mut routes = Vec::with_capacity(file.routes.len());

    for section in &file.routes {
        let selector = &section.selector;
        let path = selector.path.as_ref();
        conditions::check_when(section, sink);

        // The policy is built even for a route that is skipped below, to report its errors.
        let rules = conditions::rules_with_when_headers(section);
        let policy = resolve_policy(
            &rules,
            path.map(|path| &path.value),
            file,
            credentials,
            sink,
        );

        let Some(name) = &selector.name else {
            continue;
        };
        let is_new_name = names.insert(&name.value);
        if !is_new_name {
            let message = format!("another route is already named `{}`", name.value);
            sink.error(name.span.clone(), message);
        }

        let Some(path) = path else {
            continue;
        };
        #[expect(clippy::mutable_key_type, reason = "a pattern is hashed by its text")]
        let mut seen = HashSet::new();
        let when = selector
            .when
            .value
            .iter()
            .filter(|one| seen.insert(&one.value));
        let matcher = Matcher {
            path: sink.written(path.value.clone(), &path.span),
            host: sink.optional(&selector.host),
            ignore_case: selector.ignore_case.value,
            when: Vec::from_iter(when.map(|one| sink.written(one.value.clone(), &one.span))),
        };
        fixed_operation::check(&rules, &matcher.when, &policy, sink);

        let own_fields = own_fields(&section.rules, &file.defaults, &policy);
        routes.push(Arc::new(Route {
            name: name.value.clone(),
            matcher,
            policy,
            index: routes.len(),
            own_fields,
            written: Arc::clone(&section.rules.written),
        }));
    }

    let has_skipped_route = routes.len() < file.routes.len();
    if has_skipped_route {
        return None;
    }
    Some(routes)
}

/// Returns the request fields that the route names in its own `reference` and `stamp` settings, as
/// opposed to inheriting them from `defaults`.
///
/// At run time, operators are warned if the route's requests never have such a field. An inherited
/// field causes no warning, because it may be meant for other routes.
fn own_fields(rules: &Rules, defaults: &Rules, policy: &Policy) -> OwnFields {
    let mut fields = OwnFields::default();

    let own_reference = rules.reference.span_if_overridden(&defaults.reference);
    if own_reference.is_some() {
        fields.references = policy.reference.iter().map(ToString::to_string).collect();
    }

    let own_stamp = rules.stamp.span_if_overridden(&defaults.stamp);
    if own_stamp.is_some() {
        fields.stamp = policy.stamp.as_ref().map(ToString::to_string);
    }

    fields
}

/// Validates `rules` and builds their policy. `path` is the route's, or `None` for `[defaults]`.
fn resolve_policy(
    rules: &Rules,
    path: Option<&PathTemplate>,
    file: &ConfigFile,
    credentials: &Credentials<'_>,
    sink: &mut Sink,
) -> Policy {
    key_sources::check(rules, file, sink);
    route_rules::check(rules, file, sink);

    let status_classes = outcome::resolve(&rules.outcome, sink);
    let outcome_conditions = rules.outcome.conditions();
    conditions::check_outcome(&outcome_conditions, &status_classes, sink);

    let key = key_rules(rules, &status_classes, file);
    let scope = scope::resolve(rules, &key, credentials, sink);
    let fingerprint = fingerprint_rules(rules, &key, &scope);
    let unknown = probe::resolve(rules, path, file, sink);
    let reference = reference::resolve(rules, credentials, sink);

    let in_flight = match rules.in_flight.value {
        WhenInFlight::Reject => InFlight::Reject,
        WhenInFlight::Wait => InFlight::Wait {
            timeout: rules.wait_timeout.value.0,
        },
    };
    let response_timeout = match rules.response_timeout.value {
        Some(timeout) => timeout.0,
        None => file.upstream.response_timeout.value.0,
    };

    let is_defaults = path.is_none();
    let max_executions = match rules.max_executions.value {
        OrAuto::Value(limit) => limit.as_usize(),
        OrAuto::Auto if is_defaults => DEFAULTS_MAX_EXECUTIONS,
        OrAuto::Auto => ROUTE_MAX_EXECUTIONS,
    };

    // With `keep_path`, a record stores the request's path as one more reference. That is turned
    // off if the configured references leave no room for it.
    let keep_path = rules.keep_path.value && rules.reference.value.len() < MAX_REFERENCES;

    let policy = Policy {
        mode: rules.mode.value,
        methods: distinct_values(&rules.methods),
        key,
        scope,
        fingerprint,
        in_flight,
        response_timeout,
        lease: rules.lease.value.0,
        retention: rules.retention.value.0,
        unknown,
        stamp: rules.stamp.value.clone().map(|field| field.0),
        outcome: status_classes,
        release_if: values(outcome_conditions.release_if),
        unknown_if: values(outcome_conditions.unknown_if),
        mismatch_status: rules.mismatch_status.value.0,
        conflict_status: rules.conflict_status.value.0,
        error_json: json_templates::resolve_error_json(&rules.error_json, sink),
        max_request_body: rules.max_request_body.value.0,
        max_response_body: rules.max_response_body.value.0,
        replay: ReplayRules {
            drop_headers: distinct_values(&rules.replay.drop_headers),
            keep_headers: distinct_values(&rules.replay.keep_headers),
            authorize: sink.optional(&rules.replay.authorize),
        },
        reference,
        keep_path,
        max_executions,
        store_down: rules.store_down.value,
        store_may_evict: file.store.allow_eviction.value,
    };

    echo::check(rules, &policy, sink);
    json_templates::check_lookup(rules, &policy, sink);
    body_credentials::check(rules, &policy, sink);
    unlisted_proxy::check(rules, &policy, file, sink);
    policy
}

fn key_rules(rules: &Rules, status_classes: &StatusClasses, file: &ConfigFile) -> KeyRules {
    let sources = key_sources::effective(rules, file);

    // By default, only a route with `outcome = "webhook"` has separate keys for each path. The key
    // of a webhook identifies an event, and two endpoints can receive the same event.
    // This default is frozen: see `docs/upgrading.md`.
    let per_path = match rules.key.per_path.value {
        OrAuto::Value(per_path) => per_path,
        OrAuto::Auto => status_classes.is_webhook(),
    };

    KeyRules {
        sources: distinct_values(&sources),
        window: rules.key.window.value.0,
        required: rules.key.required.value,
        per_path,
        forward: rules.key.forward.value,
        max_length: rules.key.max_length.value.as_usize(),
        pattern: rules.key.pattern.value.clone(),
    }
}

fn fingerprint_rules(rules: &Rules, key: &KeyRules, scope: &ScopeRules) -> FingerprintRules {
    // With `detects_json`, `fingerprint.body = "auto"` normalizes a JSON body of up to 64 KiB, and
    // hashes a longer one as it is. Reformatting can move a retry across that limit, and so change
    // its fingerprint. With `request-hash` that would change the key, so the retry would execute.
    // This rule is frozen: see `docs/upgrading.md`.
    let is_fingerprint_the_key = key.sources.contains(&KeySource::RequestHash);

    FingerprintRules {
        body: rules.fingerprint.body.value,
        ignore: distinct_values(&rules.fingerprint.ignore),
        headers: distinct_values(&rules.fingerprint.headers),
        detects_json: !is_fingerprint_the_key,
        echo: rules.replay.echo.value.clone().map(|field| field.0),
        credentials: renewable_fields(scope, key),
    }
}
