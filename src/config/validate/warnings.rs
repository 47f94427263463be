//! Warnings and notes about settings that are valid but risky or ineffective.

use http::{Method, header};

use crate::{
    config::{
        Env, Settings,
        de::{Reader, Span, Table},
        diagnostic::Severity,
        file::{ConfigFile, Rules},
        jwt_section::JwksLocation,
        types::{
            WhenUnknown,
            units::{format_duration, format_size},
        },
    },
    idempotency::{
        WallMillis,
        policy::{Mode, ScopeSource},
    },
    jwt,
    store::{Location, RedisEndpoint},
    telemetry::timestamp,
    tls::{Client, ExpiryStatus, server::Server},
};

/// Reports all warnings and notes for `file`, from which `settings` was built.
pub(in crate::config) fn report_warnings(
    file: &ConfigFile,
    settings: &Settings,
    env: Env<'_>,
    reader: &mut Reader<'_>,
) {
    let builtin = Rules::initial();
    check_rules(&file.document.defaults, &builtin, settings, reader);
    for route in &file.routes {
        check_rules(&route.rules, &file.document.defaults, settings, reader);
    }
    check_certificates(file, settings, reader);
    check_upstream(file, reader);
    check_store(file, settings, env, reader);
    check_jwt(file, settings, reader);
    check_path_syntax(file, reader);
    check_unreachable_routes(file, settings, reader);
    note_opaque_credentials(file, settings, reader);
}

/// Checks `[defaults]` or one route. Values inherited from `base` were already checked there.
fn check_rules(rules: &Rules, base: &Rules, settings: &Settings, reader: &mut Reader<'_>) {
    let mut warn = |span: Option<Span>, message: String, hint: &str| {
        reader.report(Severity::Warning, span, message, Some(hint.to_owned()));
    };
    let span =
        rules.lease.span_if_overridden(&base.lease).or_else(|| rules.retention.span_if_overridden(&base.retention));
    if span.is_some() && rules.lease.value.0 > rules.retention.value.0 {
        let (lease, retention) = (format_duration(rules.lease.value.0), format_duration(rules.retention.value.0));
        let message = format!("`lease` ({lease}) is longer than `retention` ({retention})");
        warn(span, message, "the record would expire before its lease; shorten `lease` or increase `retention`");
    }
    let span = rules.anonymous.span_if_overridden(&base.anonymous);
    if rules.scope.value.is_empty() && span.is_some() {
        let message = "`anonymous` has no effect with `scope = []`: all callers share one scope".to_owned();
        warn(span, message, "remove `anonymous`, or add a credential to `scope`");
    }
    let post_method = rules.methods.value.iter().find(|method| method.value == Method::POST);
    let span = rules.unknown.span_if_overridden(&base.unknown).or_else(|| {
        rules.methods.span_if_overridden(&base.methods)?;
        post_method.and_then(|post| post.span.clone())
    });
    if rules.unknown.value == WhenUnknown::Retry && post_method.is_some() && span.is_some() {
        let message = "`unknown = \"retry\"` can execute a POST twice when its outcome is unknown".to_owned();
        warn(span, message, "use `hold` or `probe` unless the upstream tolerates duplicate requests");
    }
    check_probe(rules, base, settings, &mut warn);
    let largest = rules.max_request_body.value.0.max(rules.max_response_body.value.0);
    if largest > settings.proxy.body_memory {
        let size_span = if rules.max_request_body.value.0 == largest {
            rules.max_request_body.span.clone()
        } else {
            rules.max_response_body.span.clone()
        };
        let message = format!(
            "a body of {} exceeds `limits.body_memory` ({})",
            format_size(largest),
            format_size(settings.proxy.body_memory)
        );
        warn(
            size_span,
            message,
            "a body of this size can never be buffered; raise `limits.body_memory` or lower the body limit",
        );
    }
}

/// Warns about probe settings that could misreport whether a request was executed.
fn check_probe(rules: &Rules, base: &Rules, settings: &Settings, warn: &mut impl FnMut(Option<Span>, String, &str)) {
    if rules.unknown.value != WhenUnknown::Probe {
        return;
    }
    let unknown_span = || rules.unknown.span_if_overridden(&base.unknown);
    let (settle, probe) = (&rules.probe.settle, &rules.probe);
    let response_timeout = settings.upstream.response_timeout;
    let span = settle.span_if_overridden(&base.probe.settle).or_else(unknown_span);
    if span.is_some() && settle.value.0 < response_timeout {
        let message = format!(
            "`settle` ({}) is shorter than `upstream.response_timeout` ({})",
            format_duration(settle.value.0),
            format_duration(response_timeout)
        );
        let hint = "a request that is still running could be executed again; set `settle` to at least the longest \
             request time";
        warn(span, message, hint);
    }
    let span = settle
        .span_if_overridden(&base.probe.settle)
        .or_else(|| rules.retention.span_if_overridden(&base.retention))
        .or_else(unknown_span);
    if span.is_some() && settle.value.0 >= rules.retention.value.0 {
        let (settle, retention) = (format_duration(settle.value.0), format_duration(rules.retention.value.0));
        let message = format!("`settle` ({settle}) is not shorter than `retention` ({retention})");
        warn(
            span,
            message,
            "the record expires before a `not_executed` result can be used; shorten `settle` or increase `retention`",
        );
    }
    // These statuses come from authentication, rate limiting or a failure, not from a lookup of the operation.
    let is_inconclusive = |status: &u16| matches!(status, 401 | 403 | 407 | 408 | 425 | 429 | 500..);
    for (name, list) in [("executed", &probe.executed), ("not_executed", &probe.not_executed)] {
        let is_listed = |status: &u16| list.value.iter().any(|pattern| pattern.value.covers(*status));
        let base = if name == "executed" { &base.probe.executed } else { &base.probe.not_executed };
        let span = list.span_if_overridden(base).or_else(unknown_span);
        if span.is_some()
            && let Some(status) = (200..=999).filter(is_inconclusive).find(is_listed)
        {
            let message = format!("`{name}` contains {status}, which does not show whether the operation was executed");
            warn(span, message, "remove authentication, timeout, rate limit and server error statuses from the list");
        }
    }
}

fn check_upstream(file: &ConfigFile, reader: &mut Reader<'_>) {
    let verify = &file.document.upstream.tls.verify;
    if !verify.value {
        let message = "`upstream.tls.verify = false` lets an attacker on the network impersonate the upstream";
        let hint =
            "set `ca = \"ca.crt\"` to trust a private CA, and `server_name` if the certificate is for another name";
        reader.report(Severity::Warning, verify.span.clone(), message, Some(hint.to_owned()));
    }
}

/// Warns about certificates that are not yet valid, expire soon or have expired. Host names are not checked, because
/// the names that peers expect are not known here.
fn check_certificates(file: &ConfigFile, settings: &Settings, reader: &mut Reader<'_>) {
    let document = &file.document;
    let listener = settings.proxy.tls.as_ref().and_then(Server::validity);
    let upstream = settings.upstream.tls.as_ref().and_then(Client::validity);
    let store = settings.store.tls.as_ref().and_then(Client::validity);
    for (name, validity, cert, hint) in [
        (
            "server.tls.cert",
            listener,
            &document.server.tls.cert,
            "clients reject an invalid certificate; replace the file, which is reloaded automatically",
        ),
        (
            "upstream.tls.cert",
            upstream,
            &document.upstream.tls.cert,
            "the upstream rejects an invalid certificate and clients get 502; replace the file and reload (SIGHUP)",
        ),
        (
            "store.tls.cert",
            store,
            &document.store.tls.cert,
            "Redis rejects an invalid certificate and new keys get 503; replace the file and restart",
        ),
    ] {
        let Some(validity) = validity else { continue };
        let now = i64::try_from(timestamp::now().0 / 1000).unwrap_or(i64::MAX);
        // Dates before 1970 are clamped to the Unix epoch.
        let date = |seconds: i64| {
            let seconds = u64::try_from(seconds).unwrap_or_default();
            timestamp::rfc3339_seconds(WallMillis(seconds.saturating_mul(1000)))
        };
        let status = match validity.status_at(now) {
            ExpiryStatus::Valid => continue,
            ExpiryStatus::NotYetValid => format!("is not valid until {}", date(validity.not_before)),
            ExpiryStatus::ExpiringSoon => format!("expires soon, at {}", date(validity.not_after)),
            ExpiryStatus::Expired => format!("has expired (valid until {})", date(validity.not_after)),
        };
        let message = format!("the certificate in `{name}` {status}");
        reader.report(Severity::Warning, cert.span.clone(), message, Some(hint.to_owned()));
    }
}

fn check_store(file: &ConfigFile, settings: &Settings, env: Env<'_>, reader: &mut Reader<'_>) {
    let span = || file.document.store.url.span.clone();
    match &settings.store.location {
        Location::Memory => {
            let hint = "records are lost on exit, so retries execute again; use `file:PATH` for a durable store";
            reader.report(
                Severity::Warning,
                span(),
                "the `memory:` store is for development and tests only",
                Some(hint.to_owned()),
            );
        }
        Location::File(_) if env("KUBERNETES_SERVICE_HOST").is_some() => {
            let hint = "use a persistent volume with one replica and `strategy: Recreate`, or use Redis";
            let message = "the embedded store cannot be shared between Kubernetes pods";
            reader.report(Severity::Warning, span(), message, Some(hint.to_owned()));
        }
        Location::Sentinel(_) | Location::Cluster(_) if settings.store.wait_replicas == 0 => {
            let hint = "set `wait_replicas` to 1 or more so that replicas store each idempotency key before its \
                 request is executed";
            let message = "a Redis failover can lose unreplicated records, and their retries would execute again";
            reader.report(Severity::Warning, span(), message, Some(hint.to_owned()));
        }
        Location::File(_) | Location::Redis(_) | Location::Sentinel(_) | Location::Cluster(_) => {}
    }
    if is_remote(&settings.store.location) && settings.store.keys.primary().is_none() {
        let hint = "generate a key with `openssl rand -base64 32` and set `encryption_key = \
             \"${file:/run/secrets/oncegate.key}\"`";
        let message = "responses are stored unencrypted in a remote Redis";
        reader.report(Severity::Warning, span(), message, Some(hint.to_owned()));
    }
}

/// Returns whether the store may be on another machine.
fn is_remote(location: &Location) -> bool {
    match location {
        Location::Memory | Location::File(_) => false,
        Location::Redis(address) => match &address.endpoint {
            RedisEndpoint::Tcp(host, _) | RedisEndpoint::Tls(host, _) => !is_loopback(host),
            RedisEndpoint::Unix(_) => false,
        },
        Location::Sentinel(address) => !address.sentinels.iter().all(|(host, _)| is_loopback(host)),
        Location::Cluster(address) => !address.seeds.iter().all(|(host, _)| is_loopback(host)),
    }
}

/// Returns whether `host` is `localhost` or a loopback address, without a DNS lookup.
fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Warns about unused or insecure `[jwt]` settings.
fn check_jwt(file: &ConfigFile, settings: &Settings, reader: &mut Reader<'_>) {
    let jwt = &file.document.jwt;
    let mut warn = |message: &str, hint: &str| {
        reader.report(Severity::Warning, jwt.jwks.span.clone(), message, Some(hint.to_owned()));
    };
    let Some(jwt_settings) = &settings.jwt else {
        if jwt.jwks.value != JwksLocation::None {
            warn(
                "`jwt.jwks` has no effect: no scope uses a JWT claim",
                "set `scope = [\"jwt:sub\"]`, or remove `jwks`",
            );
        }
        return;
    };
    if jwt_settings.rules.audience.is_empty() {
        let hint = "set `audience = [\"…\"]` in `[jwt]` to the `aud` claim of tokens issued for this API";
        warn("without `jwt.audience`, tokens issued for other services are accepted", hint);
    }
    if let jwt::JwksSource::Url(url) = &jwt_settings.jwks
        && url.tls.is_none()
        && !is_loopback(&url.host)
    {
        let hint = "use an `https://` URL: an attacker who replaces the keys in transit can impersonate any caller";
        warn("the JWKS is fetched without TLS", hint);
    }
}

/// Warns about wildcard syntax from other routers (`*`, `:id`). These segments match literally, so the intended
/// requests would silently miss the route.
fn check_path_syntax(file: &ConfigFile, reader: &mut Reader<'_>) {
    for path in file.routes.iter().filter_map(|route| route.selector.path.get()) {
        let is_unsupported_wildcard = |segment: &&str| matches!(*segment, "*" | "**") || segment.starts_with(':');
        if let Some(segment) = path.value.as_str().split('/').find(is_unsupported_wildcard) {
            let message = format!("`{segment}` is not a wildcard and only matches literally");
            let hint = "use `{id}` to match one segment, or a final `{*rest}` to match the rest of the path";
            reader.report(Severity::Warning, path.span.clone(), message, Some(hint.to_owned()));
        }
    }
}

fn check_unreachable_routes(file: &ConfigFile, settings: &Settings, reader: &mut Reader<'_>) {
    for unreachable in settings.routes.unreachable() {
        // A route has the same index in `file` and `settings`, because `settings` is built only if no route was
        // skipped.
        let Some(route) = file.routes.get(unreachable.route) else { continue };
        let span = route.selector.path.get().and_then(|path| path.span.clone());
        let names = unreachable.hidden_by.iter().filter_map(|&index| settings.routes.routes.get(index));
        let names: Vec<_> = names.map(|route| format!("`{}`", route.name)).collect();
        let hint = if names.is_empty() {
            "its `methods` list is empty".to_owned()
        } else {
            format!("all its requests are matched first by {}", names.join(" and "))
        };
        reader.report(Severity::Warning, span, "this route can never match", Some(hint));
    }
}

/// If any `scope` lists the `Authorization` header, adds a note that a refreshed token counts as a new caller. It is
/// not a warning, because this is the default and suits most APIs.
fn note_opaque_credentials(file: &ConfigFile, settings: &Settings, reader: &mut Reader<'_>) {
    let routes = settings.routes.routes.iter().chain([&settings.routes.defaults]);
    let is_authorization =
        |source: &ScopeSource| matches!(source, ScopeSource::Header(name) if name.0 == header::AUTHORIZATION);
    let uses_authorization = routes
        .filter(|route| route.policy.mode != Mode::Off)
        .any(|route| route.policy.scope.sources.iter().any(is_authorization));
    if uses_authorization {
        let scopes = [&file.document.defaults].into_iter().chain(file.routes.iter().map(|route| &route.rules));
        let sources = scopes.flat_map(|rules| &rules.scope.value);
        let span = sources.filter(|source| is_authorization(&source.value)).find_map(|source| source.span.clone());
        let hint = "if your tokens are JWTs, set `scope = [\"jwt:sub\"]` and configure `[jwt]`; otherwise use a stable \
             credential such as an API key, or have clients retry with the original token";
        let message = "callers are identified by the `Authorization` header: a retry with a refreshed opaque token \
             counts as a new caller and is executed again";
        reader.report(Severity::Note, span, message, Some(hint.to_owned()));
    }
}

#[cfg(test)]
mod tests;
