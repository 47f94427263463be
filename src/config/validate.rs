//! Checks constraints between configuration keys, resolves relative paths and builds [`Settings`].
//!
//! Here and in the submodules, `check` functions only report problems, and `resolve` functions also
//! build settings. Each value is a `Located`: the value itself, and its span in the file.
//!
//! A value that failed to parse has been replaced by its default. A check therefore asks
//! `Report::is_invalid` before it reports a problem that such a default could have caused.
//!
//! Numbers, durations and sizes are wrapped in types that enforce their range, so `.value.0` is the
//! plain value. The helpers at the end of this file are shared with the submodules.

mod conditions;
mod echo;
mod key_sources;
mod postgres_tls;
mod probe;
pub(super) mod reference;
pub(super) mod route_rules;
mod routes;
mod store_section;
mod warnings;

use std::{collections::BTreeMap, path::Path, sync::Arc};

use http::HeaderName;
use oncegate_core::{
    idempotency::{FieldSource, policy::ScopeSource, protocol::cancel::CANCEL_HEADER},
    routes::{Route, RouteTable},
};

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
    format_host_port, jwt,
    proxy::{self, ListenAddress},
    store::Rotation,
    telemetry::{log, otlp},
    upstream::{self, Target},
};

/// Returns the settings and warnings of `file`. Fails if there is any error, including one that is
/// already in `report`. `rotation` is how the store rereads its credentials from files.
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
        // A retry may change the field in `replay.echo`, so no route may be selected by that field.
        echo::check_when(file, routes, &defaults, report);
    }

    let listen = resolve_listen(&file.server.listen.value, base_dir);
    check_addresses(&listen, upstream.as_ref(), file, report);
    // A lookup service is a separate server that answers probes. It takes its limits from the
    // upstream.
    let lookup_services = match &upstream {
        Some(api) => probe::resolve_lookup_services(file, api, &listen, base_dir, report),
        None => BTreeMap::new(),
    };

    let store = store_section::resolve(&file.store, rotation, base_dir, env, report);
    let jwt = resolve_jwt(file, base_dir, report);
    let telemetry = resolve_telemetry(&file.telemetry, report);

    let mut all_routes = vec![&defaults];
    all_routes.extend(routes.iter().flatten());
    let proxy = resolve_proxy(file, listen, lookup_services, &all_routes, base_dir, report);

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

/// Builds the proxy's settings. `routes` includes the route for `[defaults]`.
///
/// The settings have these lists of request headers, each collected from all routes:
///
/// - `key_headers` lets the proxy notice and report an unprotected request that has an idempotency
///   key.
/// - The list in `cors` is what browser scripts on the allowed origins may send.
/// - `key_and_scope_headers` are removed from a request's trailers. The proxy does not check
///   trailers, but an upstream may merge them into the headers.
/// - `trusted_headers` are removed from a request unless its peer is a trusted proxy.
fn resolve_proxy(
    file: &ConfigFile,
    listen: ListenAddress,
    lookup_services: BTreeMap<String, upstream::Settings>,
    routes: &[&Route],
    base_dir: &Path,
    report: &mut Report,
) -> proxy::Settings {
    let server = &file.server;
    let limits = &file.limits;

    let tls = server.tls.build_server(base_dir, report);
    let key_headers = distinct(routes.iter().flat_map(|route| route.policy.key.headers()));
    let cors = file
        .cors
        .resolve(with_cancel_header(key_headers.clone()), report);

    proxy::Settings {
        listen,
        tls,
        trusted_proxies: values(&server.trusted_proxies.value),
        trusted_headers: trusted_headers(routes),
        key_headers,
        key_and_scope_headers: with_cancel_header(key_and_scope_headers(routes)).into(),
        lookup_services,
        max_connections: server.max_connections.value.as_usize(),
        max_header_bytes: usize::try_from(server.max_header_bytes.value.0).unwrap_or(usize::MAX),
        header_timeout: server.header_timeout.value.0,
        body_timeout: server.body_timeout.value.0,
        idle_timeout: server.idle_timeout.value.0,
        shutdown_delay: server.shutdown_delay.value.0,
        shutdown_grace: server.shutdown_grace.value.0,
        problem_base: server.problem_base.value.0.clone(),
        cors,
        log_path: file.log.path.value,
        namespace: file.store.namespace.value.0.clone(),
        body_memory: limits.body_memory.value.0,
        waiters: limits.waiters.value.as_usize(),
        waiters_per_key: limits.waiters_per_key.value.as_usize(),
        new_keys_per_caller: u32::try_from(limits.new_keys_per_caller.value.0).unwrap_or(u32::MAX),
        store_timeout: file.store.timeout.value.0,
    }
}

/// Returns each header that some route's `scope` lists as `trusted-header:NAME`.
fn trusted_headers(routes: &[&Route]) -> Vec<HeaderName> {
    let mut names = Vec::new();
    for source in routes.iter().flat_map(|route| &route.policy.scope.sources) {
        if let ScopeSource::TrustedHeader(name) = source {
            names.push(name);
        }
    }
    distinct(names)
}

/// Returns the headers that carry an idempotency key or identify the caller on any route.
fn key_and_scope_headers(routes: &[&Route]) -> Vec<HeaderName> {
    let mut names = Vec::new();
    for Route { policy, .. } in routes {
        names.extend(policy.scope.sources.iter().filter_map(header_of));
        names.extend(policy.key.headers());
    }
    distinct(names)
}

/// Adds `Idempotency-Cancel`, with which a retry cancels its operation, to `names`.
fn with_cancel_header(mut names: Vec<HeaderName>) -> Vec<HeaderName> {
    names.push(HeaderName::from_static(CANCEL_HEADER));
    names
}

/// Builds the settings of `[upstream]`. Returns `None` if it has no usable URL or TLS settings.
fn resolve_upstream(
    section: &file::Upstream,
    base_dir: &Path,
    report: &mut Report,
) -> Option<upstream::Settings> {
    let response_timeout = section.response_timeout.value.0;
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
        .map(|url| resolve_socket_path(&url.value, base_dir))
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

/// Resolves the path of a Unix socket against `base_dir`, the configuration file's directory.
fn resolve_socket_path(target: &Target, base_dir: &Path) -> Target {
    match target {
        Target::Unix(path) => Target::Unix(base_dir.join(path)),
        Target::Tcp { .. } | Target::Tls { .. } => target.clone(),
    }
}

fn resolve_listen(listen: &ListenAddress, base_dir: &Path) -> ListenAddress {
    match listen {
        ListenAddress::Unix(path) => ListenAddress::Unix(base_dir.join(path)),
        ListenAddress::Tcp(_) => listen.clone(),
    }
}

/// Reports an admin or upstream address that equals `server.listen`. Both listeners may use port 0
/// (any free port).
///
/// Nothing is reported if either listener is invalid, because it then has its default address.
fn check_addresses(
    listen: &ListenAddress,
    upstream: Option<&upstream::Settings>,
    file: &ConfigFile,
    report: &mut Report,
) {
    let admin_listen = &file.admin.listen;
    if report.is_invalid(&file.server.listen) || report.is_invalid(admin_listen) {
        return;
    }

    if let ListenAddress::Tcp(address) = listen
        && admin_listen.value.0.as_ref() == Some(address)
        && !address.ends_with(":0")
    {
        let span = span_or_fallback(admin_listen, &file.server.listen);
        let message = format!("`server.listen` and `admin.listen` are both {address}");
        report.error(span, message);
    }

    if let Some(upstream) = upstream
        && upstream
            .targets
            .iter()
            .any(|target| is_listener(listen, target))
    {
        let span = file.upstream.url.as_ref().and_then(|url| url.span.clone());
        let message =
            "`upstream.url` equals `server.listen`: oncegate would forward requests to itself";
        report.error(span, message);
    }
}

/// Returns whether `target` is oncegate's own address, as far as the text shows.
fn is_listener(listen: &ListenAddress, target: &Target) -> bool {
    match (listen, target) {
        (ListenAddress::Unix(listen), Target::Unix(path)) => listen == path,
        (ListenAddress::Tcp(listen), Target::Tcp { host, port } | Target::Tls { host, port }) => {
            format_host_port(host, *port).eq_ignore_ascii_case(listen)
        }
        (ListenAddress::Unix(_) | ListenAddress::Tcp(_), _) => false,
    }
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

// The remaining functions are shared helpers. Only the submodules call `reads_field` and
// `is_within`.

/// Returns the header that the `scope` entry `source` names, if it names one.
fn header_of(source: &ScopeSource) -> Option<&HeaderName> {
    let (ScopeSource::Header(name) | ScopeSource::TrustedHeader(name)) = source else {
        return None;
    };
    Some(name)
}

/// Returns whether the `scope` entry `source` reads `field`. Such a field is a credential, so it
/// can be neither an idempotency key nor a reference.
fn reads_field(source: &ScopeSource, field: &FieldSource) -> bool {
    match field {
        FieldSource::Header(name) => header_of(source) == Some(name),
        FieldSource::Query(name) => matches!(source, ScopeSource::Query(other) if other == name),
        FieldSource::Json(_) | FieldSource::Xml(_) | FieldSource::Form(_) | FieldSource::Body => {
            false
        }
    }
}

/// Returns whether the JSON Pointer or XML path `path` is `ancestor` or lies below it. For example,
/// `/a/b` is within `/a`, and `/ab` is not. An entry of `fingerprint.ignore` covers every path
/// within it.
fn is_within(path: &str, ancestor: &str) -> bool {
    match path.strip_prefix(ancestor) {
        Some(rest) => rest.is_empty() || rest.starts_with('/'),
        None => false,
    }
}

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
