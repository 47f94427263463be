//! Builds the proxy's settings, mainly from `[server]`, `[limits]` and `[cors]`.

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;
use http::HeaderName;
use oncegate_core::{
    idempotency::{policy::ScopeSource, protocol::cancel::CANCEL_HEADER},
    routes::Route,
};

use super::{cors_section, distinct, fields::header_of, tls_section, values};
use crate::{
    config::{file::ConfigFile, sink::Sink, value::Located},
    proxy::{self, ListenAddress},
    upstream,
};

/// Builds the proxy's settings. `routes` includes the route for `[defaults]`.
pub(super) fn resolve(
    file: &ConfigFile,
    listen: ListenAddress,
    lookup_services: BTreeMap<String, upstream::Settings>,
    routes: &[&Route],
    base_dir: &Path,
    sink: &mut Sink,
) -> proxy::Settings {
    let server = &file.server;
    let limits = &file.limits;

    let tls = tls_section::resolve_server(&server.tls, base_dir, sink);
    let key_headers = distinct(routes.iter().flat_map(|route| route.policy.key.headers()));
    let cors = cors_section::resolve(&file.cors, with_cancel_header(key_headers.clone()), sink);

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
        error_page: error_page(&server.error_page, sink),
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

fn error_page(setting: &Located<Option<String>>, sink: &mut Sink) -> Option<Bytes> {
    let page = setting.value.clone()?;

    // The directive of the same name in nginx takes a path.
    if page.ends_with(".html") || page.ends_with(".htm") {
        let message = "`server.error_page` looks like a path, which browsers would show as text";
        let hint = "read the file with `${file:PATH}`";
        sink.warning(setting.span.clone(), message).hint(hint);
    }

    Some(page.into())
}

fn trusted_headers(routes: &[&Route]) -> Vec<HeaderName> {
    let mut names = Vec::new();
    for source in routes.iter().flat_map(|route| &route.policy.scope.sources) {
        if let ScopeSource::TrustedHeader(name) = source {
            names.push(name);
        }
    }
    distinct(names)
}

/// These headers are removed from trailers, which an upstream may merge into the headers.
fn key_and_scope_headers(routes: &[&Route]) -> Vec<HeaderName> {
    let mut names = Vec::new();
    for Route { policy, .. } in routes {
        names.extend(policy.scope.sources.iter().filter_map(header_of));
        names.extend(policy.key.headers());
    }
    distinct(names)
}

fn with_cancel_header(mut names: Vec<HeaderName>) -> Vec<HeaderName> {
    names.push(HeaderName::from_static(CANCEL_HEADER));
    names
}
