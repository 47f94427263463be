//! Checks constraints between configuration keys, resolves relative paths and builds [`Settings`].
//!
//! Here and in the submodules, `check` functions only report problems, and `resolve` functions also
//! build settings.
//!
//! A value that failed to parse has been replaced by its default. A check therefore asks
//! `Sink::is_invalid` before it reports a problem that such a default could have caused.

pub(super) mod admin_section;
mod body_credentials;
mod conditions;
mod cors_section;
mod credentials;
mod echo;
mod fields;
mod fixed_operation;
mod json_templates;
mod jwt_section;
mod key_sources;
mod keyless_routes;
mod outcome;
mod postgres_tls;
mod probe;
mod proxy_settings;
pub(super) mod reference;
pub(super) mod route_rules;
mod routes;
mod scope;
mod store_section;
mod telemetry_section;
mod tls_section;
mod unlisted_proxy;
mod upstream_section;
mod warnings;

use std::{
    collections::{BTreeMap, HashSet},
    hash::Hash,
    path::Path,
    sync::Arc,
};

use oncegate_core::routes::{Overlaps, RouteTable};

use self::credentials::Credentials;
use super::{
    Settings,
    diagnostic::{Diagnostic, Diagnostics},
    file::ConfigFile,
    interpolate::Env,
    sink::Sink,
    types::WhenUnknown,
    value::{List, Located, Span},
};
use crate::{
    host_port::format_host_port,
    proxy::ListenAddress,
    store::Rotation,
    telemetry::log,
    upstream::{self, HttpVersion, Target},
};

/// Returns the settings and warnings of `file`. Fails if there is any error, including one that is
/// already in `sink`.
pub(super) fn validate(
    file: &ConfigFile,
    rotation: Rotation,
    base_dir: &Path,
    env: Env<'_>,
    mut sink: Sink,
) -> Result<(Settings, Vec<Diagnostic>), Diagnostics> {
    match build_settings(file, rotation, base_dir, env, &mut sink) {
        Some(settings) if !sink.has_errors() => Ok((settings, sink.finish())),
        Some(_) | None => Err(Diagnostics(sink.finish())),
    }
}

/// Builds and checks the settings, even if there are errors. Returns `None` if a required value is
/// missing or invalid.
fn build_settings(
    file: &ConfigFile,
    rotation: Rotation,
    base_dir: &Path,
    env: Env<'_>,
    sink: &mut Sink,
) -> Option<Settings> {
    let upstream = upstream_section::resolve(&file.upstream, base_dir, sink);

    key_sources::check_windows_are_used(file, sink);
    let credentials = Credentials::of(file);
    let defaults = Arc::new(routes::resolve_defaults(file, &credentials, sink));
    let routes = routes::resolve(file, &credentials, sink);

    let overlaps = Overlaps::new(routes.iter().flatten().chain([&defaults]).map(Arc::as_ref));
    if let Some(routes) = &routes {
        echo::check_when(file, routes, &overlaps, sink);
    }

    let listen = resolve_listen(&file.server.listen.value, base_dir);
    check_addresses(&listen, upstream.as_ref(), file, sink);
    let lookup_services = match &upstream {
        Some(upstream) => resolve_lookup_services(file, upstream, &listen, base_dir, sink),
        None => BTreeMap::new(),
    };

    let store = store_section::resolve(&file.store, rotation, base_dir, env, sink);
    let jwt = jwt_section::resolve(file, base_dir, sink);
    let telemetry = telemetry_section::resolve(&file.telemetry, sink);

    let admin = admin_section::resolve(&file.admin, base_dir);
    admin_section::check_token_file(&file.admin, &admin, sink);
    admin_section::check_read_token(&file.admin, &admin, sink);

    let mut all_routes = vec![defaults.as_ref()];
    all_routes.extend(routes.iter().flatten().map(Arc::as_ref));
    let proxy = proxy_settings::resolve(file, listen, lookup_services, &all_routes, base_dir, sink);

    // The function gives up only now, so that a missing value does not hide other errors.
    let upstream = upstream?;
    let routes = routes.clone()?;

    let route_table = RouteTable {
        routes,
        defaults: Arc::clone(&defaults),
        // A request without `Host` is matched against the upstream's authority.
        authority: upstream.authority(),
        expansions: sink.expansions.clone(),
    };
    let settings = Settings {
        proxy,
        upstream,
        store,
        routes: route_table,
        jwt,
        admin,
        log: log::Settings {
            level: file.log.level.value,
            format: file.log.format.value,
        },
        telemetry,
    };

    keyless_routes::check(file, &settings.routes, &overlaps, sink);
    warnings::report_warnings(file, &settings, &overlaps, env, sink);
    Some(settings)
}

/// Returns where to report a conflict between two keys: at `key`, or at `fallback` if `key` has its
/// built-in default and so has no span.
fn span_or_fallback<T, U>(key: &Located<T>, fallback: &Located<U>) -> Option<Span> {
    key.span.clone().or_else(|| fallback.span.clone())
}

fn values<T: Clone>(entries: &[Located<T>]) -> Vec<T> {
    entries.iter().map(|entry| entry.value.clone()).collect()
}

fn distinct_values<T: Clone + Eq + Hash>(list: &List<T>) -> Vec<T> {
    distinct(list.value.iter().map(|entry| &entry.value))
}

/// Keeps the first occurrence of each value.
fn distinct<'v, T: Clone + Eq + Hash + 'v>(all: impl IntoIterator<Item = &'v T>) -> Vec<T> {
    let mut seen = HashSet::new();
    let first = all.into_iter().filter(|value| seen.insert(*value));
    first.cloned().collect()
}

/// Returns the client settings of each `probe.upstream` that is in use, by its URL. They have the
/// timeouts and limits of `api`, which is the `[upstream]` section. Reports a lookup service whose
/// address is oncegate's own.
fn resolve_lookup_services(
    file: &ConfigFile,
    api: &upstream::Settings,
    listen: &ListenAddress,
    base_dir: &Path,
    sink: &mut Sink,
) -> BTreeMap<String, upstream::Settings> {
    let mut services = BTreeMap::new();

    for rules in file.all_rules() {
        if rules.unknown.value != WhenUnknown::Probe {
            continue;
        }
        let setting = &rules.probe.upstream;
        let Some(service) = &setting.value else {
            continue;
        };

        let target = resolve_socket_path(&service.0, base_dir);
        if is_listener(listen, &target) {
            let message = "`probe.upstream` equals `server.listen`";
            let hint = "name the lookup service, or remove `probe.upstream` to ask your API";
            sink.error(setting.span.clone(), message).hint(hint);
        }

        // `probe.upstream` cannot be an https URL, and the API's HTTP version and health check do
        // not apply to it.
        let settings = upstream::Settings {
            http: HttpVersion::Http1,
            tls: None,
            health_uri: None,
            // Probes rarely notice a restart, and another service's 404 would release a key.
            confirms_every_address: true,
            ..api.with_only(&target)
        };
        services.insert(service.0.to_string(), settings);
    }

    services
}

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
fn check_addresses(
    listen: &ListenAddress,
    upstream: Option<&upstream::Settings>,
    file: &ConfigFile,
    sink: &mut Sink,
) {
    let admin_listen = &file.admin.listen;
    if sink.is_invalid(&file.server.listen) || sink.is_invalid(admin_listen) {
        return;
    }

    if let ListenAddress::Tcp(address) = listen
        && admin_listen.value.0.as_ref() == Some(address)
        && !address.ends_with(":0")
    {
        let span = span_or_fallback(admin_listen, &file.server.listen);
        let message = format!("`server.listen` and `admin.listen` are both {address}");
        sink.error(span, message);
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
        sink.error(span, message);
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
