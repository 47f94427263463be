//! Warnings about settings that are valid but risky or ineffective.

mod rules;
mod wildcards;

use std::{collections::HashSet, iter, net::IpAddr};

use ipnet::IpNet;
use oncegate_core::{
    idempotency::{
        FieldSource,
        identity::header_names::{Kind, Name},
        policy::{Mode, ScopeSource, risk::Risk},
    },
    routes::{AllOff, Overlaps, Reachability, Route},
};

use super::{
    fields::{is_ignored_by, is_index, without_first},
    jwt_section::first_claim,
};
use crate::{
    config::{
        Settings,
        de::default_file,
        file::{ConfigFile, Jwt, Rules},
        interpolate::Env,
        sink::Sink,
        types::{Pem, WhenUnknown},
    },
    jwt::{JwksSource, Trust},
    store::{Location, RedisEndpoint},
    telemetry::timestamp::{self, format_unix},
    tls::{Client, ExpiryStatus, Validity, server::Server},
};

/// The shortest key that RFC 7518 §3.2 allows for HS256.
const MIN_SECRET_BYTES: usize = 32;

pub(super) fn report_warnings(
    file: &ConfigFile,
    settings: &Settings,
    overlaps: &Overlaps<'_>,
    env: Env<'_>,
    sink: &mut Sink,
) {
    // Each section is compared with what it inherits from: `[defaults]` with the built-in defaults,
    // and a route with `[defaults]`.
    let built_in = default_file().defaults;
    rules::check(&file.defaults, &built_in, settings, sink);
    for route in &file.routes {
        rules::check(&route.rules, &file.defaults, settings, sink);
    }

    check_certificates(file, settings, sink);
    check_upstream(file, sink);
    check_store(file, settings, env, sink);
    check_body_credentials(file, settings, sink);
    check_jwt(file, settings, sink);
    check_tool_headers(file, sink);
    check_unused_tables(file, sink);
    check_trusted_proxies(file, settings, sink);

    wildcards::check_paths(file, sink);
    wildcards::check_names(file, sink);

    check_unreachable_routes(file, settings, overlaps, sink);
    check_when(file, settings, overlaps, sink);
    check_guarantee(file, settings, sink);
}

fn check_upstream(file: &ConfigFile, sink: &mut Sink) {
    let verify = &file.upstream.tls.verify;
    if !verify.value {
        let message = "`upstream.tls.verify = false` lets an attacker on the network impersonate \
             the upstream";
        let hint = "set `ca = \"ca.crt\"` to trust a private CA, and `server_name` if the \
             certificate is for another name";
        sink.warning(verify.span.clone(), message).hint(hint);
    }
}

/// Returns whether `host` is `localhost` or a loopback address, without a DNS lookup.
pub(super) fn is_loopback(host: &str) -> bool {
    match host.parse::<IpAddr>() {
        Ok(address) => address.is_loopback(),
        Err(_) => host == "localhost",
    }
}

fn check_jwt(file: &ConfigFile, settings: &Settings, sink: &mut Sink) {
    let Jwt { jwks, secret, .. } = &file.jwt;

    match settings.jwt.as_ref().map(|jwt| &jwt.trust) {
        Some(Trust::Jwks(source)) => check_jwks(&file.jwt, source, sink),
        Some(Trust::Secret(text)) => {
            // The expansion of `${…}` has the same warning.
            let is_expanded = secret
                .span
                .as_ref()
                .is_some_and(|span| sink.expanded.contains_key(span));
            if text.0.trim() != text.0 && !is_expanded {
                let message = "`jwt.secret` starts or ends with whitespace";
                let hint = "remove it unless your API's secret has it too, or valid tokens get 401";
                sink.warning(secret.span.clone(), message).hint(hint);
            }
            if text.0.len() < MIN_SECRET_BYTES {
                let message = format!("`jwt.secret` is shorter than {MIN_SECRET_BYTES} bytes");
                let hint = "whoever has one token can try to guess it; give your API and oncegate \
                            a secret from `openssl rand -hex 32`";
                sink.warning(secret.span.clone(), message).hint(hint);
            }
        }
        None => {
            // If a scope has a claim, the settings are missing because of an error.
            if first_claim(file).is_some() {
                return;
            }

            let (name, span) = match (&jwks.value, &secret.value) {
                (Some(_), None) => ("jwks", &jwks.span),
                (None, Some(_)) => ("secret", &secret.span),
                // Both together have their own error.
                (None, None) | (Some(_), Some(_)) => return,
            };
            let message = format!("`jwt.{name}` has no effect: no scope uses a JWT claim");
            let hint = format!("set `scope = [\"jwt:sub\"]`, or remove `{name}`");
            sink.warning(span.clone(), message).hint(hint);
        }
    }
}

fn check_jwks(section: &Jwt, source: &JwksSource, sink: &mut Sink) {
    let jwks = &section.jwks;

    if section.audience.value.is_empty() {
        let message = "without `jwt.audience`, tokens issued for other services are accepted";
        let hint =
            "set `audience = [\"…\"]` in `[jwt]` to the `aud` claim of tokens issued for this API";
        sink.warning(jwks.span.clone(), message).hint(hint);
    }

    if let JwksSource::Url(url) = source
        && url.tls.is_none()
        && !is_loopback(&url.host)
    {
        let message = "the JWKS is fetched without TLS";
        let hint = "use an `https://` URL: an attacker who replaces the keys in transit can \
                    impersonate any caller";
        sink.warning(jwks.span.clone(), message).hint(hint);
    }
}

fn check_tool_headers(file: &ConfigFile, sink: &mut Sink) {
    for entry in file.all_rules().flat_map(|rules| &rules.scope.value) {
        if let ScopeSource::Header(name) | ScopeSource::TrustedHeader(name) = &entry.value
            && Name::new(name).is(Kind::Tool)
        {
            let message = format!("`{name}` changes between attempts, so a retry executes again");
            let hint = "remove it from `scope`";
            sink.warning(entry.span.clone(), message).hint(hint);
        }
    }
}

fn check_trusted_proxies(file: &ConfigFile, settings: &Settings, sink: &mut Sink) {
    // Several networks can cover every address together, as `0.0.0.0/1` and `128.0.0.0/1` do.
    let merged = IpNet::aggregate(&settings.proxy.trusted_proxies);

    if merged.iter().any(|network| network.prefix_len() == 0) {
        let span = file.server.trusted_proxies.span.clone();
        let message = "`server.trusted_proxies` covers every address: any client can forge \
                       `X-Forwarded-*` and `trusted-header:` headers";
        let hint = "list only the networks of your load balancers";
        sink.warning(span, message).hint(hint);
    }
}

fn check_unreachable_routes(
    file: &ConfigFile,
    settings: &Settings,
    overlaps: &Overlaps<'_>,
    sink: &mut Sink,
) {
    // The two lists have the same routes in the same order, because `settings` is built only if
    // every `[[route]]` section has become a route.
    for (route, section) in settings.routes.routes.iter().zip(&file.routes) {
        let hint = match overlaps.reachability(route) {
            Reachability::Reachable => continue,
            Reachability::NoMethods => "its `methods` list is empty".to_owned(),
            Reachability::HiddenBy(covering) => {
                let names: Vec<_> = covering
                    .iter()
                    .map(|other| format!("`{}`", other.name))
                    .collect();
                format!(
                    "all its requests are matched first by {}",
                    names.join(" and ")
                )
            }
        };

        let path = section.selector.path.as_ref();
        let span = path.and_then(|path| path.span.clone());
        let message = "this route can never match";
        sink.warning(span, message).hint(hint);
    }
}

/// Warns about a body field in a route's `when` that the fingerprint of an overlapping route
/// ignores.
///
/// A request for which `when` does not hold goes to that other route. Its client may change the
/// ignored field in a retry. If `when` then holds, the retry gets a different route than the
/// original, and may execute again.
fn check_when(file: &ConfigFile, settings: &Settings, overlaps: &Overlaps<'_>, sink: &mut Sink) {
    // The routes of one path can all overlap, so they are compared only for a field that may be
    // ignored somewhere.
    let entries = settings
        .routes
        .enforcing()
        .flat_map(|route| &route.policy.fingerprint.ignore);
    let ignored: HashSet<String> = entries.map(|entry| without_positions(entry)).collect();
    let may_be_ignored = |field: &FieldSource| {
        let path = without_positions(field.name());
        let mut ancestors = path.match_indices('/').map(|(end, _)| &path[..end]);
        ignored.contains(&path) || ancestors.any(|ancestor| ignored.contains(ancestor))
    };

    for (route, section) in settings.routes.routes.iter().zip(&file.routes) {
        for condition in &section.selector.when.value {
            let field = &condition.value.field;
            if !field.reads_body() || !may_be_ignored(field) || sink.has_error_at(&condition.span) {
                continue;
            }

            let ignoring_route = overlaps
                .behind_with_other_body(route)
                .into_iter()
                .find(|other| other.is_enforcing() && ignores_field(other, field));
            if let Some(other) = ignoring_route {
                let message = format!(
                    "the fingerprint of route `{}` ignores `{field}`",
                    other.name
                );
                let hint = "a retry that changes it gets another route and may execute again; use \
                            another field";
                sink.warning(condition.span.clone(), message).hint(hint);
            }
        }
    }
}

/// Gives one spelling to the paths that may select the same element.
fn without_positions(path: &str) -> String {
    let path = without_first(path);
    let segments = path.split('/');
    Vec::from_iter(segments.map(|segment| if is_index(segment) { "*" } else { segment })).join("/")
}

fn ignores_field(route: &Route, field: &FieldSource) -> bool {
    let ignored = &route.policy.fingerprint.ignore;
    ignored.iter().any(|entry| is_ignored_by(field, entry))
}

/// Warns about each setting that gives up a part of the guarantee. An inherited setting has the
/// span of the original, so it is reported once.
fn check_guarantee(file: &ConfigFile, settings: &Settings, sink: &mut Sink) {
    // An invalid value has been replaced by its default, which could cause a false warning.
    if sink.has_errors() {
        return;
    }

    for route in settings.routes.all() {
        // The index of `[defaults]` is one past the last route.
        let rules = match file.routes.get(route.index) {
            Some(section) => &section.rules,
            None => &file.defaults,
        };

        for risk in Risk::of(&route.policy) {
            let span = match risk {
                Risk::SharedScope => rules.scope.span.clone(),
                Risk::ReleasedStatus(_) => rules.outcome.release_span(),
                Risk::IgnoredBody => rules.fingerprint.body.span.clone(),
                Risk::RetriedUnknown(_) => rules.unknown.span.clone(),
                Risk::UnverifiedProbe => rules.probe.verify.span.clone(),
                Risk::StoreBypass => rules.store_down.span.clone(),
            };
            sink.warning(span, risk.to_string()).hint(risk.remedy());
        }
    }

    if let Some(cause) = settings.routes.all_off() {
        let span = match cause {
            AllOff::Mode => file.defaults.mode.span.clone(),
            AllOff::NoMethods => file.defaults.methods.span.clone(),
            AllOff::HiddenBy(index) => file.routes[index].rules.mode.span.clone(),
        };
        sink.warning(span, cause.to_string()).hint(cause.remedy());
    }
}

/// Warns about certificates that are not yet valid, expire soon or have expired. Host names are not
/// checked, because the names that peers expect are not known here.
fn check_certificates(file: &ConfigFile, settings: &Settings, sink: &mut Sink) {
    if let Some(validity) = settings.proxy.tls.as_ref().and_then(Server::validity) {
        let hint = "clients reject an invalid certificate; replace the file, which is reloaded \
                    automatically";
        let cert = &file.server.tls.cert;
        check_validity("server.tls.cert", cert, validity, hint, sink);
    }

    if let Some(validity) = settings.upstream.tls.as_ref().and_then(Client::validity) {
        let hint = "the upstream rejects an invalid certificate and clients get 502; replace the \
                    file and reload";
        let cert = &file.upstream.tls.cert;
        check_validity("upstream.tls.cert", cert, validity, hint, sink);
    }

    if let Some(validity) = settings.store.tls.as_ref().and_then(Client::validity) {
        let hint = "the store rejects an invalid certificate and new keys get 503; replace the \
                    file and restart";
        let cert = &file.store.tls.cert;
        check_validity("store.tls.cert", cert, validity, hint, sink);
    }
}

fn check_validity(key: &str, cert: &Pem, validity: Validity, hint: &str, sink: &mut Sink) {
    let problem = match validity.status_at(timestamp::now_seconds()) {
        ExpiryStatus::Valid => return,
        ExpiryStatus::NotYetValid => {
            format!("is not valid until {}", format_unix(validity.not_before))
        }
        ExpiryStatus::ExpiringSoon => {
            format!("expires soon, at {}", format_unix(validity.not_after))
        }
        ExpiryStatus::Expired => format!(
            "has expired (valid until {})",
            format_unix(validity.not_after)
        ),
    };

    let message = format!("the certificate in `{key}` {problem}");
    sink.warning(cert.span.clone(), message).hint(hint);
}

fn check_store(file: &ConfigFile, settings: &Settings, env: Env<'_>, sink: &mut Sink) {
    let span = &file.store.url.span;
    let location = &settings.store.location;

    match location {
        Location::Memory => {
            let message = "the `memory:` store is for development and tests only";
            let hint = "records are lost on exit, so retries execute again; use `file:PATH` for a \
                        durable store";
            sink.warning(span.clone(), message).hint(hint);
        }
        Location::File(_) => {
            if env("KUBERNETES_SERVICE_HOST").is_some() {
                let message = "the embedded store cannot be shared between Kubernetes pods";
                let hint = "use a persistent volume with one replica and `strategy: Recreate`, or \
                            `oncegate migrate` to PostgreSQL or Redis";
                sink.warning(span.clone(), message).hint(hint);
            }
        }
        Location::Sentinel(_) | Location::Cluster(_) => {
            if file.store.wait_replicas.value.0 == Some(0) {
                let message = "a Redis failover can lose unreplicated records, and their retries \
                               would execute again";
                let hint = "set `wait_replicas` to the number of replicas per primary, so that \
                            they store each idempotency key before its request is executed";
                sink.warning(span.clone(), message).hint(hint);
            }
        }
        Location::Postgres(_) | Location::Redis(_) => {}
    }

    let is_encrypted = settings.store.keys.primary().is_some();
    if is_remote(location) && !is_encrypted {
        let message = "responses are stored unencrypted in a remote store";
        let hint = "generate two keys with `openssl rand -base64 32`, and set `hash_key` and \
                    `encryption_key = \"${file:/run/secrets/oncegate.key}\"`";
        sink.warning(span.clone(), message).hint(hint);
    }
}

/// Warns at the first credential in a body, if the store lacks a key. Such a credential is often a
/// password, which is easy to guess from its plain hash.
fn check_body_credentials(file: &ConfigFile, settings: &Settings, sink: &mut Sink) {
    let store = &settings.store;
    if matches!(store.location, Location::Memory) || store.keys.primary().is_some() {
        return;
    }

    let routes = file.routes.iter().map(|route| &route.rules);
    let Some(credential) = iter::once(&file.defaults)
        .chain(routes)
        .filter(|rules| rules.mode.value != Mode::Off)
        .find_map(|rules| rules.body_credentials().next())
    else {
        return;
    };

    let (message, hint) = match store.hash_key.id() {
        None => (
            "without `store.hash_key`, a reader of the store can guess a credential in the body",
            "set `store.hash_key` and `store.encryption_key`, as `oncegate init` does; a new hash \
             key lets retries of earlier requests execute again, so first read \
             docs/guides/encryption.md#encrypt-an-existing-store",
        ),
        Some(_) => (
            "without `store.encryption_key`, a stored response can reveal a credential in the body",
            "see docs/guides/encryption.md#encrypt-an-existing-store",
        ),
    };
    sink.warning(credential.span, message).hint(hint);
}

/// Returns whether the store may be on another machine.
fn is_remote(location: &Location) -> bool {
    match location {
        Location::Memory | Location::File(_) => false,
        Location::Redis(address) => match &address.endpoint {
            RedisEndpoint::Tcp(host, _) | RedisEndpoint::Tls(host, _) => !is_loopback(host),
            RedisEndpoint::Unix(_) => false,
        },
        Location::Postgres(address) => has_remote_host(&address.hosts),
        Location::Sentinel(address) => has_remote_host(&address.sentinels),
        Location::Cluster(address) => has_remote_host(&address.seeds),
    }
}

fn has_remote_host(addresses: &[(String, u16)]) -> bool {
    // A PostgreSQL host that starts with `/` is the directory of a Unix socket.
    addresses
        .iter()
        .any(|(host, _)| !host.starts_with('/') && !is_loopback(host))
}

/// Warns about each `forward_auth.request` and `probe.path` that no route uses.
fn check_unused_tables(file: &ConfigFile, sink: &mut Sink) {
    for request in file.unused(|rules| &rules.forward_auth.request, uses_forward_auth) {
        if request.value.is_some() {
            let message = "`forward_auth` has no effect: `scope` does not list `forward-auth`";
            let hint = "set `scope = [\"forward-auth\"]`";
            sink.warning(request.span.clone(), message).hint(hint);
        }
    }

    for path in file.unused(|rules| &rules.probe.path, uses_probe) {
        if path.value.is_some() {
            let message = "`probe` has no effect: `unknown` is not \"probe\"";
            let hint = "set `unknown = \"probe\"`, or remove `probe`";
            sink.warning(path.span.clone(), message).hint(hint);
        }
    }
}

fn uses_forward_auth(rules: &Rules) -> bool {
    let scope = &rules.scope.value;
    scope
        .iter()
        .any(|source| source.value == ScopeSource::ForwardAuth)
}

fn uses_probe(rules: &Rules) -> bool {
    rules.unknown.value == WhenUnknown::Probe
}

#[cfg(test)]
mod tests;
