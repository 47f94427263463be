//! Checks constraints between configuration keys, resolves relative paths and builds [`Settings`].
//!
//! Here and in the submodules, `check` functions only report problems, and `resolve` functions also
//! build settings. Each value is a `Located`: the value itself, and its span in the file.
//!
//! A value that failed to parse has been replaced by its default. A check therefore asks
//! `Report::is_invalid` before it reports a problem that such a default could have caused.
//!
//! Numbers, durations and sizes are wrapped in types that enforce their range, so `.value.0` is the
//! plain value.

mod addresses;
mod conditions;
mod echo;
mod fields;
mod key_sources;
mod lookup_services;
mod postgres_tls;
mod probe;
mod proxy_settings;
pub(super) mod reference;
pub(super) mod route_rules;
mod routes;
mod scope;
mod store_section;
mod warnings;

use std::{collections::BTreeMap, path::Path, sync::Arc};

use oncegate_core::{idempotency::policy::ScopeSource, routes::RouteTable};

use super::{
    Settings,
    diagnostic::{Diagnostic, Diagnostics},
    file::{self, ConfigFile},
    interpolate::Env,
    jwt_section,
    layers::SYSTEM_TOKEN_FILE,
    report::Report,
    value::{List, Located, Span},
};
use crate::{
    admin::{self, token_file::TokenFile},
    jwt,
    store::Rotation,
    telemetry::{log, otlp},
    upstream::{self, Target},
};

/// Returns the settings and warnings of `file`. Fails if there is any error, including one that is
/// already in `report`. `rotation` is how the store rereads its credentials from files, and
/// relative paths are resolved against `base_dir`.
pub(super) fn validate(
    file: &ConfigFile,
    rotation: Rotation,
    base_dir: &Path,
    env: Env<'_>,
    mut report: Report,
) -> Result<(Settings, Vec<Diagnostic>), Diagnostics> {
    if let Some(settings) = build_settings(file, rotation, base_dir, env, &mut report) {
        warnings::report_warnings(file, &settings, env, &mut report);
        if !report.has_errors() {
            return Ok((settings, report.finish()));
        }
    }

    Err(Diagnostics(report.finish()))
}

/// Builds the settings, even if there are errors. Returns `None` if a required value is missing or
/// invalid.
fn build_settings(
    file: &ConfigFile,
    rotation: Rotation,
    base_dir: &Path,
    env: Env<'_>,
    report: &mut Report,
) -> Option<Settings> {
    let upstream = resolve_upstream(&file.upstream, base_dir, report);

    let defaults = routes::resolve_defaults(file, report);
    let routes = routes::resolve(file, report);
    if let Some(routes) = &routes {
        // `replay.echo` names a field that may differ in each retry, such as the `id` of JSON-RPC.
        // No route's `when` condition may read it, or a retry could match another route.
        echo::check_when(file, routes, &defaults, report);
    }

    let listen = addresses::resolve_listen(&file.server.listen.value, base_dir);
    addresses::check(&listen, upstream.as_ref(), file, report);
    // A lookup service is a separate server that answers probes. It takes its limits from the
    // upstream.
    let lookup_services = match &upstream {
        Some(upstream) => lookup_services::resolve(file, upstream, &listen, base_dir, report),
        None => BTreeMap::new(),
    };

    let store = store_section::resolve(&file.store, rotation, base_dir, env, report);
    let jwt = resolve_jwt(file, base_dir, report);
    let telemetry = resolve_telemetry(&file.telemetry, report);

    let mut all_routes = vec![&defaults];
    all_routes.extend(routes.iter().flatten());
    let proxy =
        proxy_settings::resolve(file, listen, lookup_services, &all_routes, base_dir, report);

    // The function gives up only now, so that a missing value does not hide other errors.
    let upstream = upstream?;
    let routes = routes?;

    let route_table = RouteTable {
        routes: routes.into_iter().map(Arc::new).collect(),
        defaults: Arc::new(defaults),
        // A request without `Host` is matched against the upstream's authority.
        authority: upstream.authority(),
    };
    Some(Settings {
        proxy,
        upstream,
        store,
        routes: route_table,
        jwt,
        admin: resolve_admin(&file.admin, base_dir),
        log: log::Settings {
            level: file.log.level.value,
            format: file.log.format.value,
        },
        telemetry,
    })
}

/// Builds the settings of `[upstream]`. Returns `None` if it has no usable URL or TLS settings.
fn resolve_upstream(
    section: &file::Upstream,
    base_dir: &Path,
    report: &mut Report,
) -> Option<upstream::Settings> {
    let response_timeout = section.response_timeout.value.0;
    // The check compares `response_timeout` with `max_execution`, so either can be at fault.
    let span = span_or_fallback(&section.response_timeout, &section.max_execution);
    route_rules::check_response_timeout(response_timeout, span, section, report);

    let urls = section.url.as_ref()?;
    if urls.value.is_empty() {
        let message = "`upstream.url` is empty";
        let hint = "for example `http://127.0.0.1:9000`";
        report.error(urls.span.clone(), message).hint(hint);
        return None;
    }
    let targets: Vec<Target> = urls
        .value
        .iter()
        .map(|url| addresses::resolve_socket_path(&url.value, base_dir))
        .collect();

    let mut tls = None;
    let uses_tls = targets
        .iter()
        .any(|target| matches!(target, Target::Tls { .. }));
    if uses_tls {
        tls = Some(section.tls.build_client(base_dir, report)?);
    } else if section.tls.is_set() {
        let message = "`upstream.tls` requires an `https://` upstream";
        let hint = "remove it, or set `url = \"https://HOST:PORT\"`";
        report.error(section.tls.span(), message).hint(hint);
    }

    Some(upstream::Settings {
        targets: distinct(&targets),
        http: section.http.value,
        tls,
        connect_timeout: section.connect_timeout.value.0,
        response_timeout,
        max_execution: section.max_execution.value.0,
        idle_reuse: section.idle_reuse.value.0,
        max_connections: section.max_connections.value.as_usize(),
        host: section.host.value,
        forwarded: section.forwarded.value,
    })
}

/// Builds the settings of `[jwt]`, which is needed only if some `scope` has a `jwt:` entry.
fn resolve_jwt(file: &ConfigFile, base_dir: &Path, report: &mut Report) -> Option<jwt::Settings> {
    let first_use = file
        .scope_sources()
        .find(|source| matches!(source.value, ScopeSource::Jwt(_)))?;

    jwt_section::resolve(&file.jwt, first_use, base_dir, report)
}

/// Builds the trace export settings. Reports an error if `otlp_endpoint` is set in a build without
/// OTLP support.
fn resolve_telemetry(section: &file::Telemetry, report: &mut Report) -> otlp::Settings {
    let setting = &section.otlp_endpoint;

    if setting.value.is_some() && !otlp::BUILT_IN {
        let message = "cannot export traces: this binary was built without the `otlp` feature";
        let hint = "use the container image, build with `cargo build --release --features otlp`, \
                    or remove `otlp_endpoint`";
        report.error(setting.span.clone(), message).hint(hint);
    }

    otlp::Settings {
        endpoint: setting.value.clone().map(|endpoint| endpoint.0),
    }
}

/// Builds the settings of `[admin]`, which depend on no other section.
pub(super) fn resolve_admin(section: &file::Admin, base_dir: &Path) -> admin::Settings {
    // A token file at a default path is read only if its owner and permissions show that no
    // untrusted user has chosen the token. `is_default` enables that check. The path also counts as
    // the default if the configuration spells it out, as the example configuration does.
    let default_paths = ["oncegate.token", SYSTEM_TOKEN_FILE].map(Path::new);
    let token_file = section.token_file.value.as_deref().map(|path| TokenFile {
        path: base_dir.join(path),
        is_default: default_paths.contains(&path),
    });

    admin::Settings {
        listen: section.listen.value.0.clone(),
        token: section.token.value.clone().map(|token| token.0),
        token_file,
    }
}

// The remaining functions are helpers for the submodules.

/// Returns where to report a conflict between two keys: at `key`, or at `fallback` if `key` has its
/// built-in default and so has no span.
fn span_or_fallback<T, U>(key: &Located<T>, fallback: &Located<U>) -> Option<Span> {
    key.span.clone().or_else(|| fallback.span.clone())
}

/// Returns the values of `entries` without their spans.
fn values<T: Clone>(entries: &[Located<T>]) -> Vec<T> {
    entries.iter().map(|entry| entry.value.clone()).collect()
}

/// Returns the values of `list` without their spans and without duplicates.
fn distinct_values<T: Clone + PartialEq>(list: &List<T>) -> Vec<T> {
    distinct(list.value.iter().map(|entry| &entry.value))
}

/// Removes duplicates, keeping the first occurrence of each value.
fn distinct<'v, T: Clone + PartialEq + 'v>(all: impl IntoIterator<Item = &'v T>) -> Vec<T> {
    let mut unique = Vec::new();
    for value in all {
        if !unique.contains(value) {
            unique.push(value.clone());
        }
    }
    unique
}
