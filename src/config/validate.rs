//! Checks constraints between configuration keys, resolves relative paths and builds [`Settings`].
//!
//! Here and in the submodules, `check` functions only report problems, and `resolve` functions also
//! build settings. A value that failed to parse has been replaced by its default, so
//! `Report::is_invalid` guards against false errors.

mod conditions;
mod echo;
mod key_sources;
mod probe;
pub(super) mod reference;
pub(super) mod route_rules;
mod store_section;
mod warnings;

use std::{collections::HashSet, path::Path, sync::Arc};

use http::HeaderName;
use oncegate_core::{
    idempotency::{
        FieldSource, Policy, RouteName,
        policy::{FingerprintRules, InFlight, KeyRules, KeySource, ReplayRules, ScopeSource},
        protocol::cancel::CANCEL_HEADER,
        record::details::MAX_REFERENCES,
    },
    routes::{Matcher, OwnFields, PathTemplate, Route, RouteTable},
};

use super::{
    Settings,
    diagnostic::{Diagnostic, Diagnostics},
    file::{self, ConfigFile},
    interpolate::Env,
    jwt_section,
    report::Report,
    route_section::Rules,
    types::{BoundedInt, WhenInFlight},
    value::{List, Located},
};
use crate::{
    admin, format_host_port,
    proxy::{self, ListenAddress},
    telemetry::{log, otlp},
    upstream::{self, Target},
};

/// The default `max_executions` of a `[[route]]`. It admits a burst of 500 requests. That many slow
/// responses reserve an eighth of the default `limits.body_memory`.
const ROUTE_MAX_EXECUTIONS: usize = 512;

/// Returns the settings and warnings of `file`. Fails if there is any error, including one that is
/// already in `report`.
pub(super) fn validate(
    file: &ConfigFile,
    base_dir: &Path,
    env: Env<'_>,
    mut report: Report,
) -> Result<(Settings, Vec<Diagnostic>), Diagnostics> {
    if let Some(settings) = build_settings(file, base_dir, env, &mut report) {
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
    base_dir: &Path,
    env: Env<'_>,
    report: &mut Report,
) -> Option<Settings> {
    let ConfigFile {
        server,
        upstream,
        store,
        defaults,
        jwt,
        cors,
        admin,
        limits,
        log,
        telemetry,
        routes: _,
    } = file;
    let upstream = resolve_upstream(upstream, base_dir, report);
    let defaults_policy = resolve_policy(defaults, None, file, report);
    let defaults_route = Route {
        name: RouteName::from(RouteName::DEFAULTS),
        matcher: Matcher::any(),
        policy: defaults_policy,
        index: file.routes.len(),
        own_fields: OwnFields::default(),
    };
    let routes = resolve_routes(file, report);
    if let Some(routes) = &routes {
        echo::check_when(file, routes, &defaults_route, report);
    }

    // A request without `Host` is matched against the upstream's authority.
    let authority = upstream
        .as_ref()
        .map(upstream::Settings::authority)
        .unwrap_or_default();
    let listen = match &server.listen.value {
        ListenAddress::Unix(path) => ListenAddress::Unix(base_dir.join(path)),
        tcp @ ListenAddress::Tcp(_) => tcp.clone(),
    };
    check_addresses(
        &listen,
        upstream.as_ref().map_or(&[], |upstream| &upstream.targets),
        file,
        report,
    );
    let lookup_services = upstream
        .as_ref()
        .map(|api| probe::resolve_lookup_services(file, api, &listen, base_dir, report));
    let store_settings = store_section::resolve(store, base_dir, env, report);
    // `[jwt]` is resolved only if some `scope` has a `jwt:` entry.
    let jwt_source = file
        .scope_sources()
        .find(|source| matches!(source.value, ScopeSource::Jwt(_)));
    let jwt = jwt_source.and_then(|source| jwt_section::resolve(jwt, source, base_dir, report));
    let telemetry = resolve_telemetry(telemetry, report);
    let server_tls = server.tls.build_server(base_dir, report);
    let all_routes = || [&defaults_route].into_iter().chain(routes.iter().flatten());
    let key_headers = || distinct(all_routes().flat_map(|route| route.policy.key.headers()));
    // Return early with `?` only after all sections are checked, so that a missing value does not
    // hide other errors.
    Some(Settings {
        proxy: proxy::Settings {
            listen,
            tls: server_tls,
            trusted_proxies: server
                .trusted_proxies
                .value
                .iter()
                .map(|network| network.value)
                .collect(),
            trusted_headers: trusted_headers(all_routes()),
            key_headers: key_headers(),
            key_and_scope_headers: with_cancel_header(key_and_scope_headers(all_routes())).into(),
            lookup_services: lookup_services.unwrap_or_default(),
            max_connections: server.max_connections.value.as_usize(),
            max_header_bytes: usize::try_from(server.max_header_bytes.value.0)
                .unwrap_or(usize::MAX),
            header_timeout: server.header_timeout.value.0,
            body_timeout: server.body_timeout.value.0,
            idle_timeout: server.idle_timeout.value.0,
            shutdown_delay: server.shutdown_delay.value.0,
            shutdown_grace: server.shutdown_grace.value.0,
            problem_base: server.problem_base.value.0.clone(),
            cors: cors.resolve(with_cancel_header(key_headers()), report),
            log_path: log.path.value,
            namespace: store.namespace.value.0.clone(),
            body_memory: limits.body_memory.value.0,
            waiters: limits.waiters.value.as_usize(),
            waiters_per_key: limits.waiters_per_key.value.as_usize(),
            new_keys_per_caller: u32::try_from(limits.new_keys_per_caller.value.0)
                .unwrap_or(u32::MAX),
            store_timeout: store.timeout.value.0,
        },
        upstream: upstream?,
        store: store_settings,
        routes: RouteTable {
            routes: routes?.into_iter().map(Arc::new).collect(),
            defaults: Arc::new(defaults_route),
            authority,
        },
        jwt,
        admin: resolve_admin(admin, base_dir),
        log: log::Settings {
            level: log.level.value,
            format: log.format.value,
        },
        telemetry,
    })
}

pub(super) fn resolve_admin(admin: &file::Admin, base_dir: &Path) -> admin::Settings {
    // A file that spells out the default, as the example configuration does, is treated alike.
    let defaults = ["oncegate.token", super::layers::SYSTEM_TOKEN_FILE].map(Path::new);
    let token_file = admin
        .token_file
        .value
        .as_deref()
        .map(|path| admin::token_file::TokenFile {
            path: base_dir.join(path),
            is_default: defaults.contains(&path),
        });

    admin::Settings {
        listen: admin.listen.value.0.clone(),
        token: admin.token.value.clone().map(|token| token.0),
        token_file,
    }
}

/// Returns the `trusted-header` names of all routes. They are stripped from untrusted requests on
/// every route.
fn trusted_headers<'r>(routes: impl Iterator<Item = &'r Route>) -> Vec<HeaderName> {
    let sources = routes.flat_map(|route| &route.policy.scope.sources);
    distinct(
        sources
            .filter(|source| matches!(source, ScopeSource::TrustedHeader(_)))
            .filter_map(header_of),
    )
}

/// Returns the headers that carry an idempotency key or identify the caller on any route.
fn key_and_scope_headers<'r>(routes: impl Iterator<Item = &'r Route>) -> Vec<HeaderName> {
    let policies = routes.map(|route| &route.policy);
    distinct(policies.flat_map(|policy| {
        policy
            .scope
            .sources
            .iter()
            .filter_map(header_of)
            .chain(policy.key.headers())
    }))
}

/// Adds `Idempotency-Cancel` to a list of request headers that are meant for the proxy.
fn with_cancel_header(mut names: Vec<HeaderName>) -> Vec<HeaderName> {
    names.push(HeaderName::from_static(CANCEL_HEADER));
    names
}

fn header_of(source: &ScopeSource) -> Option<&HeaderName> {
    let (ScopeSource::Header(name) | ScopeSource::TrustedHeader(name)) = source else {
        return None;
    };
    Some(name)
}

/// Returns whether the `scope` entry `source` reads `field`.
fn reads_field(source: &ScopeSource, field: &FieldSource) -> bool {
    match (source, field) {
        (ScopeSource::Query(one), FieldSource::Query(other)) => one == other,
        (_, FieldSource::Header(name)) => header_of(source) == Some(name),
        _ => false,
    }
}

/// Builds the trace export settings. Reports an error if `otlp_endpoint` is set in a build without
/// OTLP support.
fn resolve_telemetry(telemetry: &file::Telemetry, report: &mut Report) -> otlp::Settings {
    let endpoint = telemetry
        .otlp_endpoint
        .value
        .clone()
        .map(|endpoint| endpoint.0);
    if endpoint.is_some() && !otlp::BUILT_IN {
        let message = "cannot export traces: this binary was built without the `otlp` feature";
        let hint = "use the container image, build with `cargo build --release --features otlp`, \
             or remove `otlp_endpoint`";
        report
            .error(telemetry.otlp_endpoint.span.clone(), message)
            .hint(hint);
    }
    otlp::Settings { endpoint }
}

fn resolve_upstream(
    section: &file::Upstream,
    base_dir: &Path,
    report: &mut Report,
) -> Option<upstream::Settings> {
    let span = section
        .response_timeout
        .span
        .clone()
        .or_else(|| section.max_execution.span.clone());
    route_rules::check_response_timeout(section.response_timeout.value.0, span, section, report);
    let urls = section.url.as_ref()?;
    if urls.value.is_empty() {
        report
            .error(urls.span.clone(), "`upstream.url` is empty")
            .hint("for example `http://127.0.0.1:9000`");
        return None;
    }
    let resolve_path = |url: &Located<Target>| resolve_socket_path(&url.value, base_dir);
    let targets = distinct(
        urls.value
            .iter()
            .map(resolve_path)
            .collect::<Vec<_>>()
            .iter(),
    );
    let tls = if targets
        .iter()
        .any(|target| matches!(target, Target::Tls { .. }))
    {
        Some(section.tls.build_client(base_dir, report)?)
    } else {
        if let Some(span) = section.tls.first_set_span() {
            let message = "`upstream.tls` requires an `https://` upstream";
            report
                .error(span, message)
                .hint("remove it, or set `url = \"https://HOST:PORT\"`");
        }
        None
    };
    Some(upstream::Settings {
        targets,
        http: section.http.value,
        tls,
        connect_timeout: section.connect_timeout.value.0,
        response_timeout: section.response_timeout.value.0,
        max_execution: section.max_execution.value.0,
        idle_reuse: section.idle_reuse.value.0,
        max_connections: section.max_connections.value.as_usize(),
        host: section.host.value,
        forwarded: section.forwarded.value,
    })
}

fn resolve_socket_path(target: &Target, base_dir: &Path) -> Target {
    if let Target::Unix(path) = target {
        Target::Unix(base_dir.join(path))
    } else {
        target.clone()
    }
}

fn is_listener(listen: &ListenAddress, target: &Target) -> bool {
    match (listen, target) {
        (ListenAddress::Unix(listen), Target::Unix(path)) => listen == path,
        (ListenAddress::Tcp(listen), Target::Tcp { host, port } | Target::Tls { host, port }) => {
            format_host_port(host, *port).eq_ignore_ascii_case(listen)
        }
        (ListenAddress::Unix(_) | ListenAddress::Tcp(_), _) => false,
    }
}

/// Reports an admin or upstream address that equals `server.listen`. Both listeners may use port 0
/// (any free port).
fn check_addresses(
    listen: &ListenAddress,
    targets: &[Target],
    file: &ConfigFile,
    report: &mut Report,
) {
    let ConfigFile {
        server,
        upstream,
        admin,
        ..
    } = file;
    if report.is_invalid(&server.listen) || report.is_invalid(&admin.listen) {
        return;
    }
    if let ListenAddress::Tcp(listen_address) = listen
        && admin.listen.value.0.as_ref() == Some(listen_address)
        && !listen_address.ends_with(":0")
    {
        let span = admin
            .listen
            .span
            .clone()
            .or_else(|| server.listen.span.clone());
        report.error(
            span,
            format!("`server.listen` and `admin.listen` are both {listen_address}"),
        );
    }
    if targets.iter().any(|target| is_listener(listen, target)) {
        let span = upstream.url.as_ref().and_then(|url| url.span.clone());
        report.error(
            span,
            "`upstream.url` equals `server.listen`: oncegate would forward requests to itself",
        );
    }
}

/// Checks every route. Returns `None` if one has no valid `name` or `path`, which has already been
/// reported.
fn resolve_routes(file: &ConfigFile, report: &mut Report) -> Option<Vec<Route>> {
    let mut names = HashSet::new();
    let mut routes = Vec::with_capacity(file.routes.len());
    for route in &file.routes {
        let (name, path) = (route.selector.name.as_ref(), route.selector.path.as_ref());
        let rules = conditions::apply_when(route, report);
        let policy = resolve_policy(&rules, path.map(|path| &path.value), file, report);
        if let Some(Located { value, span }) = name
            && !names.insert(value)
        {
            report.error(span.clone(), format!("duplicate route name `{value}`"));
        }
        let (Some(name), Some(path)) = (name, path) else {
            continue;
        };
        let matcher = Matcher {
            path: path.value.clone(),
            host: route.selector.host.value.clone(),
            ignore_case: route.selector.ignore_case.value,
            when: distinct_values(&route.selector.when),
        };
        let has_own_reference = route
            .rules
            .reference
            .span_if_overridden(&file.defaults.reference)
            .is_some();
        let has_own_stamp = route
            .rules
            .stamp
            .span_if_overridden(&file.defaults.stamp)
            .is_some();
        let own_fields = OwnFields {
            references: policy
                .reference
                .iter()
                .filter(|_| has_own_reference)
                .map(ToString::to_string)
                .collect(),
            stamp: policy
                .stamp
                .as_ref()
                .filter(|_| has_own_stamp)
                .map(ToString::to_string),
        };
        routes.push(Route {
            name: name.value.clone(),
            matcher,
            policy,
            index: routes.len(),
            own_fields,
        });
    }
    (routes.len() == file.routes.len()).then_some(routes)
}

/// Validates `rules` and builds their policy. `path` is the route's, or `None` for `[defaults]`.
/// Inherited rules are checked once per route; `Report::finish` removes the duplicate diagnostics.
fn resolve_policy(
    rules: &Rules,
    path: Option<&PathTemplate>,
    file: &ConfigFile,
    report: &mut Report,
) -> Policy {
    key_sources::check(rules, file, report);
    route_rules::check(rules, file, report);
    let key_sources = distinct_values(&key_sources::effective(rules, file));
    let outcome = rules.outcome.classes(report);
    let [release_if, unknown_if] = conditions::resolve_outcome(rules, report);
    // Requests that match no route are unrelated, so a limit would only let them block each other.
    let auto_max_executions = if path.is_some() {
        ROUTE_MAX_EXECUTIONS
    } else {
        0
    };

    let policy = Policy {
        mode: rules.mode.value,
        methods: distinct_values(&rules.methods),
        key: KeyRules {
            sources: key_sources.clone(),
            window: rules.key.window.value.0,
            required: rules.key.required.value,
            // `None` is `"auto"`.
            per_path: rules.key.per_path.value.0.unwrap_or(outcome.is_webhook()),
            forward: rules.key.forward.value,
            max_length: rules.key.max_length.value.as_usize(),
            pattern: rules.key.pattern.value.clone(),
        },
        scope: route_rules::resolve_scope(rules, &key_sources, report),
        fingerprint: FingerprintRules {
            body: rules.fingerprint.body.value,
            ignore: distinct_values(&rules.fingerprint.ignore),
            headers: distinct_values(&rules.fingerprint.headers),
            detects_json: !key_sources.contains(&KeySource::RequestHash),
            echo: rules.replay.echo.value.clone().map(|field| field.0),
        },
        in_flight: match rules.in_flight.value {
            WhenInFlight::Reject => InFlight::Reject,
            WhenInFlight::Wait => InFlight::Wait {
                timeout: rules.wait_timeout.value.0,
            },
        },
        response_timeout: rules
            .response_timeout
            .value
            .unwrap_or(file.upstream.response_timeout.value)
            .0,
        lease: rules.lease.value.0,
        retention: rules.retention.value.0,
        unknown: probe::resolve(rules, path, file, report),
        stamp: rules.stamp.value.clone().map(|field| field.0),
        outcome,
        release_if,
        unknown_if,
        mismatch_status: rules.mismatch_status.value.0,
        max_request_body: rules.max_request_body.value.0,
        max_response_body: rules.max_response_body.value.0,
        replay: ReplayRules {
            drop_headers: distinct_values(&rules.replay.drop_headers),
            keep_headers: distinct_values(&rules.replay.keep_headers),
            authorize: rules.replay.authorize.value.clone(),
        },
        reference: reference::resolve(rules, file, report),
        // The path is stored as a reference, so it needs a free slot.
        keep_path: rules.keep_path.value && rules.reference.value.len() < MAX_REFERENCES,
        max_executions: rules
            .max_executions
            .value
            .0
            .map_or(auto_max_executions, BoundedInt::as_usize),
        store_down: rules.store_down.value,
    };

    echo::check(rules, &policy, report);
    policy
}

fn distinct_values<T: Clone + PartialEq>(list: &List<T>) -> Vec<T> {
    distinct(list.value.iter().map(|Located { value, .. }| value))
}

/// Removes duplicates, keeping the first occurrence of each value.
fn distinct<'v, T: Clone + PartialEq + 'v>(all: impl Iterator<Item = &'v T>) -> Vec<T> {
    let mut values = Vec::new();
    for value in all {
        if !values.contains(value) {
            values.push(value.clone());
        }
    }
    values
}
