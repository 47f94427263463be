//! Validates the `[upstream]` section.

use std::path::Path;

use super::{distinct, resolve_socket_path, route_rules, span_or_fallback, tls_section};
use crate::{
    config::{file, sink::Sink, value::Located},
    upstream::{self, HealthUri, Target},
};

/// Builds the settings of `[upstream]`. Returns `None` if it has no usable URL or TLS settings.
pub(super) fn resolve(
    section: &file::Upstream,
    base_dir: &Path,
    sink: &mut Sink,
) -> Option<upstream::Settings> {
    let response_timeout = section.response_timeout.value.0;
    // The check compares `response_timeout` with `max_execution`, so either can be at fault.
    let span = span_or_fallback(&section.response_timeout, &section.max_execution);
    route_rules::check_response_timeout(response_timeout, span, section, sink);

    let health_uri = &section.health_uri;
    if let Some(span) = &section.try_duration.span
        && health_uri.value.is_none()
        && !sink.is_invalid(health_uri)
    {
        let message = "`upstream.try_duration` requires `upstream.health_uri`";
        let hint = "remove it, or set `health_uri` to a path such as \"/health\"";
        sink.error(Some(span.clone()), message).hint(hint);
    }

    let urls = section.url.as_ref()?;
    if urls.value.is_empty() {
        let message = "`upstream.url` is empty";
        let hint = "for example `http://127.0.0.1:9000`";
        sink.error(urls.span.clone(), message).hint(hint);
        return None;
    }
    let targets: Vec<Target> = urls
        .value
        .iter()
        .map(|url| resolve_socket_path(&url.value, base_dir))
        .collect();

    check_health_port(health_uri, &targets, sink);

    let mut tls = None;
    let uses_tls = targets
        .iter()
        .any(|target| matches!(target, Target::Tls { .. }));
    if uses_tls {
        tls = Some(tls_section::resolve_upstream(&section.tls, base_dir, sink)?);
    } else if section.tls.is_set() {
        let message = "`upstream.tls` requires an `https://` upstream";
        let hint = "remove it, or set `url = \"https://HOST:PORT\"`";
        sink.error(section.tls.span(), message).hint(hint);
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
        health_uri: health_uri.value.clone(),
        try_duration: section.try_duration.value.0,
        confirms_every_address: false,
    })
}

/// Rejects a port that suggests that checks would go somewhere else than the requests.
fn check_health_port(health_uri: &Located<Option<HealthUri>>, targets: &[Target], sink: &mut Sink) {
    let Some(port) = health_uri.value.as_ref().and_then(HealthUri::port) else {
        return;
    };

    if targets.iter().all(|target| target.port() != Some(port)) {
        let message = format!(
            "`upstream.health_uri` has the port {port}, but checks go to the API's own port in \
             `upstream.url`"
        );
        let hint = "remove the port, and name a path that the API serves on its own port";
        sink.error(health_uri.span.clone(), message).hint(hint);
    }
}
