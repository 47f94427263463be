//! Warnings about settings that are valid but risky or ineffective.

mod certificates;
mod rules;
mod store;
mod unused;
mod wildcards;

use std::net::IpAddr;

use ipnet::IpNet;
use oncegate_core::{
    idempotency::{FieldSource, policy::risk::Risk},
    routes::{Reachability, Route},
};

use super::fields::is_within;
use crate::{
    config::{Settings, de::default_file, file::ConfigFile, interpolate::Env, report::Report},
    jwt,
    report::{ALL_OFF, ALL_OFF_REMEDY},
};

/// Reports all warnings for `file`, from which `settings` was built.
pub(super) fn report_warnings(
    file: &ConfigFile,
    settings: &Settings,
    env: Env<'_>,
    report: &mut Report,
) {
    // Each section is compared with what it inherits from: `[defaults]` with the built-in defaults,
    // and a route with `[defaults]`.
    let built_in = default_file().defaults;
    rules::check(&file.defaults, &built_in, settings, report);
    for route in &file.routes {
        rules::check(&route.rules, &file.defaults, settings, report);
    }

    certificates::check(file, settings, report);
    check_upstream(file, report);
    store::check(file, settings, env, report);
    check_jwt(file, settings, report);
    unused::check(file, report);
    check_trusted_proxies(file, settings, report);

    wildcards::check_paths(file, report);
    wildcards::check_names(file, report);

    check_unreachable_routes(file, settings, report);
    check_when(file, settings, report);
    check_guarantee(file, settings, report);
}

fn check_upstream(file: &ConfigFile, report: &mut Report) {
    let verify = &file.upstream.tls.verify;
    if !verify.value {
        let message = "`upstream.tls.verify = false` lets an attacker on the network impersonate \
             the upstream";
        let hint = "set `ca = \"ca.crt\"` to trust a private CA, and `server_name` if the \
             certificate is for another name";
        report.warning(verify.span.clone(), message).hint(hint);
    }
}

/// Returns whether `host` is `localhost` or a loopback address, without a DNS lookup.
fn is_loopback(host: &str) -> bool {
    match host.parse::<IpAddr>() {
        Ok(address) => address.is_loopback(),
        Err(_) => host == "localhost",
    }
}

/// Warns about unused or insecure `[jwt]` settings.
fn check_jwt(file: &ConfigFile, settings: &Settings, report: &mut Report) {
    let jwks = &file.jwt.jwks;

    let Some(jwt_settings) = &settings.jwt else {
        if jwks.value.is_some() {
            let message = "`jwt.jwks` has no effect: no scope uses a JWT claim";
            let hint = "set `scope = [\"jwt:sub\"]`, or remove `jwks`";
            report.warning(jwks.span.clone(), message).hint(hint);
        }
        return;
    };

    if jwt_settings.rules.audience.is_empty() {
        let message = "without `jwt.audience`, tokens issued for other services are accepted";
        let hint =
            "set `audience = [\"…\"]` in `[jwt]` to the `aud` claim of tokens issued for this API";
        report.warning(jwks.span.clone(), message).hint(hint);
    }

    if let jwt::JwksSource::Url(url) = &jwt_settings.jwks
        && url.tls.is_none()
        && !is_loopback(&url.host)
    {
        let message = "the JWKS is fetched without TLS";
        let hint = "use an `https://` URL: an attacker who replaces the keys in transit can \
                    impersonate any caller";
        report.warning(jwks.span.clone(), message).hint(hint);
    }
}

fn check_trusted_proxies(file: &ConfigFile, settings: &Settings, report: &mut Report) {
    // Several networks can cover every address together, as `0.0.0.0/1` and `128.0.0.0/1` do.
    let merged = IpNet::aggregate(&settings.proxy.trusted_proxies);

    if merged.iter().any(|network| network.prefix_len() == 0) {
        let span = file.server.trusted_proxies.span.clone();
        let message = "`server.trusted_proxies` covers every address: any client can forge \
                       `X-Forwarded-*` and `trusted-header:` headers";
        let hint = "list only the networks of your load balancers";
        report.warning(span, message).hint(hint);
    }
}

fn check_unreachable_routes(file: &ConfigFile, settings: &Settings, report: &mut Report) {
    // The two lists have the same routes in the same order, because `settings` is built only if
    // every `[[route]]` section has become a route.
    for (route, section) in settings.routes.routes.iter().zip(&file.routes) {
        let hint = match settings.routes.reachability(route) {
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
        report.warning(span, message).hint(hint);
    }
}

/// Warns about a body field in a route's `when` that the fingerprint of an overlapping route
/// ignores.
///
/// A request for which `when` does not hold goes to that other route. Its client may change the
/// ignored field in a retry. If `when` then holds, the retry gets a different route than the
/// original, and may execute again.
fn check_when(file: &ConfigFile, settings: &Settings, report: &mut Report) {
    for (route, section) in settings.routes.routes.iter().zip(&file.routes) {
        for condition in &section.selector.when.value {
            let field = &condition.value.field;
            if !field.reads_body() || report.has_error_at(&condition.span) {
                continue;
            }

            // `takes_requests_from` holds if a request matches both routes, and `route` is tried
            // first.
            let ignoring_route = settings
                .routes
                .enforcing()
                .find(|other| route.takes_requests_from(other) && ignores_field(other, field));
            if let Some(other) = ignoring_route {
                let message = format!(
                    "the fingerprint of route `{}` ignores `{field}`",
                    other.name
                );
                let hint = "a retry that changes it gets another route and may execute again; use \
                            another field";
                report.warning(condition.span.clone(), message).hint(hint);
            }
        }
    }
}

fn ignores_field(route: &Route, field: &FieldSource) -> bool {
    let ignored = &route.policy.fingerprint.ignore;
    ignored.iter().any(|entry| is_within(field.name(), entry))
}

/// Warns about each setting that gives up a part of the guarantee. An inherited setting has the
/// span of the original, so it is reported once.
fn check_guarantee(file: &ConfigFile, settings: &Settings, report: &mut Report) {
    // An invalid value has been replaced by its default, which could cause a false warning.
    if report.has_errors() {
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
            report.warning(span, risk.to_string()).hint(risk.remedy());
        }
    }

    if settings.routes.is_all_off() {
        let span = file.defaults.mode.span.clone();
        report.warning(span, ALL_OFF).hint(ALL_OFF_REMEDY);
    }
}

#[cfg(test)]
mod tests;
