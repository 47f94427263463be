//! Warnings about settings that are valid but risky or ineffective.

use ipnet::IpNet;
use oncegate_core::idempotency::policy::{Mode, ScopeSource, risk::Risk};

use super::key_sources;
use crate::{
    config::{
        Settings,
        de::default_file,
        file::ConfigFile,
        interpolate::Env,
        report::Report,
        route_section::Rules,
        tls_section::Pem,
        types::{
            BoundedDuration, WhenUnknown,
            units::{format_duration, format_size},
        },
        value::{Located, Span},
    },
    jwt,
    proxy::body::LARGE_REQUEST_BYTES,
    report::{ALL_OFF, ALL_OFF_REMEDY},
    store::{Location, RedisEndpoint},
    telemetry::timestamp::{self, format_unix},
    tls::{Client, ExpiryStatus, Validity, server::Server},
};

/// Reports all warnings for `file`, from which `settings` was built.
pub(super) fn report_warnings(
    file: &ConfigFile,
    settings: &Settings,
    env: Env<'_>,
    report: &mut Report,
) {
    let builtin = default_file().defaults;
    check_rules(&file.defaults, &builtin, settings, report);
    for route in &file.routes {
        check_rules(&route.rules, &file.defaults, settings, report);
    }
    check_certificates(file, settings, report);
    check_upstream(file, report);
    check_store(file, settings, env, report);
    check_jwt(file, settings, report);
    check_unused(file, report);
    check_trusted_proxies(file, settings, report);
    check_path_syntax(file, report);
    check_name_syntax(file, report);
    check_unreachable_routes(file, settings, report);
    check_when(file, settings, report);
    check_guarantee(file, settings, report);
}

/// Warns about each setting that gives up a part of the guarantee. An inherited setting has the
/// span of the original, so it is reported once.
fn check_guarantee(file: &ConfigFile, settings: &Settings, report: &mut Report) {
    // An invalid value has been replaced by its default, which could cause a false warning.
    if report.has_errors() {
        return;
    }

    for route in settings.routes.all() {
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

/// Warns about a combination of keys, at the first one that a section overrides. There is no
/// warning if the section inherits them all, because the combination was already checked where it
/// was inherited from.
fn warn_unless_inherited(
    report: &mut Report,
    keys: impl IntoIterator<Item = Option<Span>>,
    message: impl Into<String>,
    hint: &str,
) {
    if let Some(first_override) = keys.into_iter().flatten().next() {
        report.warning(Some(first_override), message).hint(hint);
    }
}

/// Checks `[defaults]` or one route, which inherits from `base`.
fn check_rules(rules: &Rules, base: &Rules, settings: &Settings, report: &mut Report) {
    if rules.lease.value.0 > rules.retention.value.0 {
        let (lease, retention) = (
            format_duration(rules.lease.value.0),
            format_duration(rules.retention.value.0),
        );
        let message = format!("`lease` ({lease}) is longer than `retention` ({retention})");
        let hint =
            "the record would expire before its lease; shorten `lease` or increase `retention`";
        let keys = [
            rules.lease.span_if_overridden(&base.lease),
            rules.retention.span_if_overridden(&base.retention),
        ];
        warn_unless_inherited(report, keys, message, hint);
    }
    if rules.scope.value.is_empty() {
        let message = "`anonymous` has no effect with `scope = []`: all callers share one scope";
        let hint = "remove `anonymous`, or add a credential to `scope`";
        warn_unless_inherited(
            report,
            [rules.anonymous.span_if_overridden(&base.anonymous)],
            message,
            hint,
        );
    }
    if let Some(BoundedDuration(timeout)) = rules.response_timeout.value
        && timeout > settings.proxy.shutdown_grace
        && rules.mode.value == Mode::Enforce
    {
        let (timeout, grace) = (
            format_duration(timeout),
            format_duration(settings.proxy.shutdown_grace),
        );
        let message = format!(
            "`response_timeout` ({timeout}) is longer than `server.shutdown_grace` ({grace})"
        );
        let hint = "a request that outlasts the grace period at shutdown gets an unknown outcome; \
             increase it";
        let timeout = rules
            .response_timeout
            .span_if_overridden(&base.response_timeout);
        warn_unless_inherited(
            report,
            [timeout, rules.mode.span_if_overridden(&base.mode)],
            message,
            hint,
        );
    }
    check_probe(rules, base, settings, report);
    let memory = settings.proxy.body_memory;
    // Request bodies over `LARGE_REQUEST_BYTES` may use only half of the memory.
    let request_room = (memory / 2).max(memory.min(LARGE_REQUEST_BYTES));
    for (key, limit, room) in [
        ("max_request_body", &rules.max_request_body, request_room),
        ("max_response_body", &rules.max_response_body, memory),
    ] {
        if limit.value.0 > room {
            let [size, memory, room] = [limit.value.0, memory, room].map(format_size);
            let message = format!(
                "`{key}` is {size}, but `limits.body_memory` ({memory}) has room for only {room}"
            );
            let hint = "a larger body can never be buffered; raise `limits.body_memory` or lower \
                 the body limit";
            report.warning(limit.span.clone(), message).hint(hint);
        }
    }
}

/// Warns about probe settings that could misreport whether a request was executed.
fn check_probe(rules: &Rules, base: &Rules, settings: &Settings, report: &mut Report) {
    if rules.unknown.value != WhenUnknown::Probe {
        return;
    }
    let unknown_span = || rules.unknown.span_if_overridden(&base.unknown);
    let (settle, probe) = (&rules.probe.settle, &rules.probe);
    let response_timeout = rules
        .response_timeout
        .value
        .map_or(settings.upstream.response_timeout, |route| route.0);
    let settle_span = || settle.span_if_overridden(&base.probe.settle);
    if let Some(BoundedDuration(settle)) = settle.value
        && settle < response_timeout
    {
        let [settle, timeout] = [settle, response_timeout].map(format_duration);
        let message = format!("`settle` ({settle}) is shorter than `response_timeout` ({timeout})");
        let hint = "a request that is still running could be executed again; set `settle` to at \
             least the longest request time";
        let timeout_span = rules
            .response_timeout
            .span_if_overridden(&base.response_timeout);
        warn_unless_inherited(
            report,
            [settle_span(), unknown_span(), timeout_span],
            message,
            hint,
        );
    }
    if let Some(BoundedDuration(settle)) = settle.value
        && settle >= rules.retention.value.0
    {
        let (settle, retention) = (
            format_duration(settle),
            format_duration(rules.retention.value.0),
        );
        let message = format!("`settle` ({settle}) is not shorter than `retention` ({retention})");
        let hint = "the record expires before a `not_executed` result can be used; shorten \
             `settle` or increase `retention`";
        let retention_span = rules.retention.span_if_overridden(&base.retention);
        warn_unless_inherited(
            report,
            [settle_span(), retention_span, unknown_span()],
            message,
            hint,
        );
    }
    if !probe.conditions.is_empty() && !probe.not_executed.value.is_empty() {
        let message = "`not_executed` has no effect with `match`: only the body can show that the \
             operation was not executed";
        let keys = [probe
            .not_executed
            .span_if_overridden(&base.probe.not_executed)];
        warn_unless_inherited(report, keys, message, "remove `not_executed`");
    }
    // These statuses come from authentication, rate limiting or a failure, not from a lookup of the
    // operation.
    let is_inconclusive =
        |status: &u16| matches!(status, 401 | 403 | 407 | 408 | 425 | 429 | 500..);
    for (name, list, base_list) in [
        ("executed", &probe.executed, &base.probe.executed),
        (
            "not_executed",
            &probe.not_executed,
            &base.probe.not_executed,
        ),
    ] {
        let is_listed = |status: &u16| {
            list.value
                .iter()
                .any(|pattern| pattern.value.covers(*status))
        };
        if let Some(status) = (200..=999).filter(is_inconclusive).find(is_listed) {
            let message = format!(
                "`{name}` contains {status}, which does not show whether the operation was executed"
            );
            let hint = "remove authentication, timeout, rate limit and server error statuses from \
                 the list";
            warn_unless_inherited(
                report,
                [list.span_if_overridden(base_list), unknown_span()],
                message,
                hint,
            );
        }
    }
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

/// Warns about certificates that are not yet valid, expire soon or have expired. Host names are not
/// checked, because the names that peers expect are not known here.
fn check_certificates(file: &ConfigFile, settings: &Settings, report: &mut Report) {
    let mut check = |name: &str, cert: &Pem, validity: Option<Validity>, hint: &str| {
        let Some(validity) = validity else { return };
        let status = match validity.status_at(timestamp::now_seconds()) {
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
        report
            .warning(
                cert.span.clone(),
                format!("the certificate in `{name}` {status}"),
            )
            .hint(hint);
    };
    let hint =
        "clients reject an invalid certificate; replace the file, which is reloaded automatically";
    check(
        "server.tls.cert",
        &file.server.tls.cert,
        settings.proxy.tls.as_ref().and_then(Server::validity),
        hint,
    );
    let hint = "the upstream rejects an invalid certificate and clients get 502; replace the file \
         and reload";
    let validity = settings.upstream.tls.as_ref().and_then(Client::validity);
    check("upstream.tls.cert", &file.upstream.tls.cert, validity, hint);
    let hint = "the store rejects an invalid certificate and new keys get 503; replace the file \
         and restart";
    check(
        "store.tls.cert",
        &file.store.tls.cert,
        settings.store.tls.as_ref().and_then(Client::validity),
        hint,
    );
}

fn check_store(file: &ConfigFile, settings: &Settings, env: Env<'_>, report: &mut Report) {
    let span = || file.store.url.span.clone();
    let location = &settings.store.location;
    if *location == Location::Memory {
        let hint = "records are lost on exit, so retries execute again; use `file:PATH` for a \
             durable store";
        report
            .warning(
                span(),
                "the `memory:` store is for development and tests only",
            )
            .hint(hint);
    }
    if matches!(location, Location::File(_)) && env("KUBERNETES_SERVICE_HOST").is_some() {
        let hint = "use a persistent volume with one replica and `strategy: Recreate`, or use \
             PostgreSQL or Redis";
        report
            .warning(
                span(),
                "the embedded store cannot be shared between Kubernetes pods",
            )
            .hint(hint);
    }
    if matches!(location, Location::Sentinel(_) | Location::Cluster(_))
        && file.store.wait_replicas.value.0 == Some(0)
    {
        let hint = "set `wait_replicas` to the number of replicas per primary, so that they store \
             each idempotency key before its request is executed";
        let message =
            "a Redis failover can lose unreplicated records, and their retries would execute again";
        report.warning(span(), message).hint(hint);
    }
    if is_remote(location) && settings.store.keys.primary().is_none() {
        let hint = "generate two keys with `openssl rand -base64 32`, and set `hash_key` and \
             `encryption_key = \"${file:/run/secrets/oncegate.key}\"`";
        let message = "responses are stored unencrypted in a remote store";
        report.warning(span(), message).hint(hint);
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
        Location::Postgres(address) => !address
            .hosts
            .iter()
            .all(|(host, _)| host.starts_with('/') || is_loopback(host)),
        Location::Sentinel(address) => !address.sentinels.iter().all(|(host, _)| is_loopback(host)),
        Location::Cluster(address) => !address.seeds.iter().all(|(host, _)| is_loopback(host)),
    }
}

/// Returns whether `host` is `localhost` or a loopback address, without a DNS lookup.
fn is_loopback(host: &str) -> bool {
    host == "localhost"
        || host
            .parse::<std::net::IpAddr>()
            .is_ok_and(|address| address.is_loopback())
}

/// Warns about unused or insecure `[jwt]` settings.
fn check_jwt(file: &ConfigFile, settings: &Settings, report: &mut Report) {
    let jwt = &file.jwt;
    let mut warn = |message: &str, hint: &str| {
        report.warning(jwt.jwks.span.clone(), message).hint(hint);
    };
    let Some(jwt_settings) = &settings.jwt else {
        if jwt.jwks.value.is_some() {
            warn(
                "`jwt.jwks` has no effect: no scope uses a JWT claim",
                "set `scope = [\"jwt:sub\"]`, or remove `jwks`",
            );
        }
        return;
    };
    if jwt_settings.rules.audience.is_empty() {
        let hint =
            "set `audience = [\"…\"]` in `[jwt]` to the `aud` claim of tokens issued for this API";
        warn(
            "without `jwt.audience`, tokens issued for other services are accepted",
            hint,
        );
    }
    if let jwt::JwksSource::Url(url) = &jwt_settings.jwks
        && url.tls.is_none()
        && !is_loopback(&url.host)
    {
        let hint = "use an `https://` URL: an attacker who replaces the keys in transit can \
             impersonate any caller";
        warn("the JWKS is fetched without TLS", hint);
    }
}

/// Warns about a `*` inside a segment, as in `/api*`. It may be meant literally, unlike one that
/// starts a segment.
fn check_path_syntax(file: &ConfigFile, report: &mut Report) {
    for path in file
        .routes
        .iter()
        .filter_map(|route| route.selector.path.as_ref())
    {
        if path.value.as_str().replace("{*", "").contains('*') {
            let hint = "use `{id}` to match one segment, or a final `{*rest}` to match the rest of \
                 the path";
            report
                .warning(
                    path.span.clone(),
                    "`*` is not a wildcard and only matches literally",
                )
                .hint(hint);
        }
    }
}

/// Warns about `*` in the name of a header, cookie, field or JSON member, which would then never be
/// found.
fn check_name_syntax(file: &ConfigFile, report: &mut Report) {
    fn check<T: ToString>(names: &[Located<T>], report: &mut Report) {
        for name in names
            .iter()
            .filter(|name| name.value.to_string().contains('*'))
        {
            let hint = "write the exact name, or list each one; in a JSON Pointer, an array \
                 element needs its index";
            report
                .warning(
                    name.span.clone(),
                    "`*` is not a wildcard and only matches literally",
                )
                .hint(hint);
        }
    }
    let when = file
        .routes
        .iter()
        .map(|route| &route.selector.when.value[..]);
    for Located { value, span } in file
        .all_rules()
        .flat_map(|rules| rules.outcome.conditions())
        .chain(when)
        .flatten()
    {
        check(
            &[Located {
                value: &value.field,
                span: span.clone(),
            }],
            report,
        );
    }
    for rules in file.all_rules() {
        check(&key_sources::effective(rules, file).value, report);
        check(&rules.scope.value, report);
        check(&rules.fingerprint.ignore.value, report);
        check(&rules.fingerprint.headers.value, report);
        check(&rules.reference.value, report);
        check(&rules.replay.drop_headers.value, report);
        check(&rules.replay.keep_headers.value, report);
        let Rules { stamp, probe, .. } = rules;
        let pointers = [
            (
                stamp.value.as_ref().map(|field| field.0.name()),
                &stamp.span,
            ),
            (
                probe.results.value.as_ref().map(|pointer| pointer.as_str()),
                &probe.results.span,
            ),
            (
                probe
                    .timestamp
                    .value
                    .as_ref()
                    .map(|pointer| pointer.0.as_str()),
                &probe.timestamp.span,
            ),
        ];
        let members = probe
            .conditions
            .iter()
            .map(|(member, value)| (Some(member.as_str()), &value.span));
        let names = pointers
            .into_iter()
            .chain(members)
            .filter_map(|(name, span)| {
                Some(Located {
                    value: name?,
                    span: span.clone(),
                })
            });
        check(&names.collect::<Vec<_>>(), report);
    }
}

fn check_unreachable_routes(file: &ConfigFile, settings: &Settings, report: &mut Report) {
    // The routes correspond, because `settings` is built only if no route was skipped.
    for (route, section) in settings.routes.routes.iter().zip(&file.routes) {
        let Some(others) = settings.routes.covering_routes(route) else {
            continue;
        };
        let span = section
            .selector
            .path
            .as_ref()
            .and_then(|path| path.span.clone());
        let names: Vec<_> = others
            .iter()
            .map(|other| format!("`{}`", other.name))
            .collect();
        let hint = if names.is_empty() {
            "its `methods` list is empty".to_owned()
        } else {
            format!(
                "all its requests are matched first by {}",
                names.join(" and ")
            )
        };
        report
            .warning(span, "this route can never match")
            .hint(hint);
    }
}

/// Warns about a field in `when` that may differ in the retries of another route, which it could
/// then take over.
fn check_when(file: &ConfigFile, settings: &Settings, report: &mut Report) {
    for (route, section) in settings.routes.routes.iter().zip(&file.routes) {
        for Located { value, span } in section
            .selector
            .when
            .value
            .iter()
            .filter(|one| one.value.field.reads_body())
        {
            let covers = |ignored: &String| {
                format!("{}/", value.field.name()).starts_with(&format!("{ignored}/"))
            };
            let mut others = settings
                .routes
                .enforcing()
                .filter(|other| route.takes_requests_from(other));
            if let Some(other) =
                others.find(|other| other.policy.fingerprint.ignore.iter().any(covers))
                && !report.has_error_at(span)
            {
                let message = format!(
                    "the fingerprint of route `{}` ignores `{}`",
                    other.name, value.field
                );
                let hint = "a retry that changes it gets another route and may execute again; use \
                     another field";
                report.warning(span.clone(), message).hint(hint);
            }
        }
    }
}

/// Warns about each `forward_auth.request` and `probe.path` that no route uses.
fn check_unused(file: &ConfigFile, report: &mut Report) {
    let uses_auth = |rules: &Rules| {
        rules
            .scope
            .value
            .iter()
            .any(|source| source.value == ScopeSource::ForwardAuth)
    };
    for span in unused(file, |rules| &rules.forward_auth.request, uses_auth) {
        let message = "`forward_auth` has no effect: `scope` does not list `forward-auth`";
        report
            .warning(span, message)
            .hint("set `scope = [\"forward-auth\"]`");
    }
    for span in unused(
        file,
        |rules| &rules.probe.path,
        |rules| rules.unknown.value == WhenUnknown::Probe,
    ) {
        let message = "`probe` has no effect: `unknown` is not \"probe\"";
        report
            .warning(span, message)
            .hint("set `unknown = \"probe\"`, or remove `probe`");
    }
}

/// Returns each place where `key` is set, but neither that section nor one that inherits the value
/// `uses` it.
fn unused<T>(
    file: &ConfigFile,
    key: fn(&Rules) -> &Located<Option<T>>,
    uses: fn(&Rules) -> bool,
) -> Vec<Option<Span>> {
    let spans = file
        .all_rules()
        .map(key)
        .filter(|set| set.value.is_some())
        .map(|set| set.span.clone());
    // An inherited value has the same span as the original.
    spans
        .filter(|span| {
            !file
                .all_rules()
                .any(|rules| key(rules).span == *span && uses(rules))
        })
        .collect()
}

fn check_trusted_proxies(file: &ConfigFile, settings: &Settings, report: &mut Report) {
    if IpNet::aggregate(&settings.proxy.trusted_proxies)
        .iter()
        .any(|network| network.prefix_len() == 0)
    {
        let message = "`server.trusted_proxies` covers every address: any client can forge \
             `X-Forwarded-*` and `trusted-header:` headers";
        let hint = "list only the networks of your load balancers";
        report
            .warning(file.server.trusted_proxies.span.clone(), message)
            .hint(hint);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::config::parse;

    const UPSTREAM: &str = "[upstream]\nurl = \"http://127.0.0.1:9000\"\n\
         response_timeout = \"1s\"\nmax_execution = \"1s\"\n";

    /// Returns the warnings for a valid configuration as `line:column: message`.
    fn warnings_with_env(rest: &str, env: &dyn Fn(&str) -> Option<String>) -> Vec<String> {
        let text = format!("{UPSTREAM}{rest}");
        let loaded = parse(&text, "a", Path::new(""), env)
            .unwrap_or_else(|diagnostics| panic!("{diagnostics}"));
        loaded
            .warnings
            .iter()
            .map(|diagnostic| {
                format!(
                    "{}:{}: {}",
                    diagnostic.line, diagnostic.column, diagnostic.message
                )
            })
            .collect()
    }

    fn warnings_for(rest: &str) -> Vec<String> {
        warnings_with_env(rest, &|_| None)
    }

    const NO_WARNINGS: Vec<String> = Vec::new();

    #[test]
    fn ordinary_configs_have_no_warnings() {
        assert_eq!(warnings_for(""), NO_WARNINGS);
        assert_eq!(
            warnings_for("[defaults]\nscope = []\nkey.pattern = '[0-9a-f-]+'"),
            NO_WARNINGS
        );
        assert_eq!(
            warnings_for("[defaults]\nanonymous = \"share\""),
            NO_WARNINGS
        );
        assert_eq!(
            warnings_for("[defaults]\nmethods = [\"PUT\"]\nunknown = \"retry\""),
            NO_WARNINGS
        );
        assert_eq!(
            warnings_for("[store]\nurl = \"redis://127.0.0.1\""),
            NO_WARNINGS
        );
        assert_eq!(
            warnings_for("[store]\nurl = \"redis://[::1]:6379\""),
            NO_WARNINGS
        );
        assert_eq!(
            warnings_for("[store]\nurl = \"redis+unix:/run/redis.sock\""),
            NO_WARNINGS
        );
    }

    #[test]
    fn warns_about_unencrypted_remote_redis() {
        let expected = ["6:7: responses are stored unencrypted in a remote store"];
        assert_eq!(warnings_for("[store]\nurl = \"redis://redis\""), expected);
        assert_eq!(
            warnings_for("[store]\nurl = \"redis://10.0.0.1\"\nencryption_key = [\"\"]"),
            expected
        );
        for remote in [
            "rediss://redis",
            "redis+sentinel://10.0.0.1:26379/mymaster",
            "redis+cluster://127.0.0.1:7000,redis:7001",
        ] {
            let messages = warnings_for(&format!("[store]\nurl = \"{remote}\"\nwait_replicas = 1"));
            assert!(
                messages.contains(&expected[0].to_owned()),
                "{remote}: {messages:?}"
            );
        }
        let local = warnings_for(
            "[store]\nurl = \"redis+cluster://127.0.0.1:7000,localhost:7001\"\nwait_replicas = 1",
        );
        assert!(!local.contains(&expected[0].to_owned()), "{local:?}");
        let key = "A".repeat(43);
        assert_eq!(
            warnings_for(&format!(
                "[store]\nurl = \"redis://redis\"\nencryption_key = \"{key}\"\nhash_key = \"{key}\""
            )),
            NO_WARNINGS
        );
    }

    #[test]
    fn warns_about_lease_longer_than_retention() {
        let expected = "`lease` (30s) is longer than `retention` (20s)";
        assert_eq!(
            warnings_for("[defaults]\nretention = \"20s\""),
            [format!("6:13: {expected}")]
        );
        let route = "[[route]]\nname = \"a\"\npath = \"/a\"\n";
        assert_eq!(
            warnings_for(&format!("{route}retention = \"20s\"")),
            [format!("8:13: {expected}")]
        );
        // A route that inherits the value does not repeat the warning.
        assert_eq!(
            warnings_for(&format!("[defaults]\nretention = \"20s\"\n{route}")).len(),
            1
        );
    }

    #[test]
    fn warns_about_anonymous_with_empty_scope() {
        let expected = "`anonymous` has no effect with `scope = []`: all callers share one scope";
        assert_eq!(
            warnings_for(
                "[defaults]\nscope = []\nanonymous = \"share\"\nkey.pattern = '[0-9a-f-]+'"
            ),
            [format!("7:13: {expected}")]
        );
        let route = "[[route]]\nname = \"a\"\npath = \"/a\"\n";
        assert_eq!(
            warnings_for(&format!(
                "{route}scope = []\nanonymous = \"reject\"\nkey.pattern = '[0-9a-f-]+'"
            )),
            [format!("9:13: {expected}")]
        );
        assert_eq!(
            warnings_for(&format!(
                "[defaults]\nanonymous = \"share\"\n{route}scope = []\nkey.pattern = '[0-9a-f-]+'"
            )),
            NO_WARNINGS
        );
    }

    #[test]
    fn warns_about_retrying_post_with_unknown_outcome() {
        let expected = "`unknown = \"retry\"` can execute a POST twice when its outcome is unknown";
        assert_eq!(
            warnings_for("[defaults]\nunknown = \"retry\""),
            [format!("6:11: {expected}")]
        );
        let route = "[[route]]\nname = \"a\"\npath = \"/a\"\n";
        assert_eq!(
            warnings_for(&format!(
                "[defaults]\nmethods = [\"PUT\"]\nunknown = \"retry\"\n\
                 {route}methods = [\"PUT\", \"POST\"]"
            )),
            [format!("7:11: {expected}")]
        );
        assert_eq!(
            warnings_for(&format!("{route}methods = [\"PUT\"]\nunknown = \"retry\"")),
            NO_WARNINGS
        );
    }

    #[test]
    fn warns_about_non_durable_store() {
        assert_eq!(
            warnings_for("[store]\nurl = \"memory:\""),
            ["6:7: the `memory:` store is for development and tests only"]
        );
        let kubernetes =
            |name: &str| (name == "KUBERNETES_SERVICE_HOST").then(|| "10.0.0.1".to_owned());
        assert_eq!(
            warnings_with_env("", &kubernetes),
            ["1:1: the embedded store cannot be shared between Kubernetes pods"]
        );
        assert_eq!(
            warnings_with_env("[store]\nurl = \"file:/a\"", &kubernetes),
            ["6:7: the embedded store cannot be shared between Kubernetes pods"]
        );
        assert_eq!(
            warnings_with_env("[store]\nurl = \"redis://localhost\"", &kubernetes),
            NO_WARNINGS
        );
    }

    #[test]
    fn warns_about_body_limit_above_memory_limit() {
        let limit = "[limits]\nbody_memory = \"2MiB\"\n";
        assert_eq!(
            warnings_for(&format!("{limit}[defaults]\nmax_request_body = \"2MiB\"")),
            [
                "8:20: `max_request_body` is 2MiB, but `limits.body_memory` (2MiB) has room for \
                 only 1MiB"
            ]
        );
        assert_eq!(
            warnings_for(&format!("{limit}[defaults]\nmax_request_body = \"1MiB\"")),
            NO_WARNINGS
        );
    }

    #[test]
    fn warns_about_unreachable_route() {
        let routes = "[[route]]\nname = \"a\"\npath = \"/a/{x}\"\n[[route]]\nname = \"b\"\n\
             path = \"/a/{y}\"\n";
        assert_eq!(warnings_for(routes), ["10:8: this route can never match"]);
    }

    #[test]
    fn warns_once_at_each_setting_that_gives_up_a_part_of_the_guarantee() {
        let route = "[[route]]\nname = 'a'\npath = '/a'\n";
        for (setting, message) in [
            ("scope = []", "with `scope = []`"),
            ("outcome.release = ['5xx']", "`outcome.release` covers 500"),
            ("fingerprint.body = 'none'", "with `fingerprint.body"),
            ("store_down = 'bypass'", "with `store_down"),
            (
                "probe.verify = false\nprobe.path = '/p/{key}'\nunknown = 'probe'",
                "with `probe.verify",
            ),
        ] {
            let inherited = format!("[defaults]\n{setting}\n{route}");
            let own = format!("{route}{setting}");

            for (file, line) in [(inherited, "6:"), (own, "8:")] {
                let warnings = warnings_for(&file);
                assert_eq!(warnings.len(), 1, "{file}: {warnings:?}");
                assert!(warnings[0].starts_with(line), "{file}: {warnings:?}");
                assert!(warnings[0].contains(message), "{file}: {warnings:?}");
            }
        }
    }

    #[test]
    fn warns_if_every_route_is_off() {
        let all_off = "[defaults]\nmode = 'off'\n[[route]]\nname = 'a'\npath = '/a'\n";
        assert_eq!(
            warnings_for(all_off),
            ["6:8: no route enforces or shadows, so nothing is protected"]
        );

        let one_shadows = format!("{all_off}mode = 'shadow'");
        assert_eq!(warnings_for(&one_shadows), NO_WARNINGS);
    }

    #[test]
    fn wildcards_of_other_routers_are_refused_with_the_right_spelling() {
        let route = |path: &str| format!("[[route]]\nname = \"a\"\npath = \"{path}\"");
        for (path, spelling) in [
            ("/api/*", "/api/{*rest}"),
            ("/api/**", "/api/{*rest}"),
            ("/api/*path", "/api/{*path}"),
            ("/*/pay/*.json", "/{part1}/pay/{part3}.json"),
            ("/orders/:id", "/orders/{id}"),
            (
                "/<shop>/orders/<int:id>/<path:file>",
                "/{shop}/orders/{id}/{*file}",
            ),
            ("/orders/[id]/[...rest]", "/orders/{id}/{*rest}"),
            (
                "/:shop/orders/:order_id.json",
                "/{shop}/orders/{order_id}.json",
            ),
        ] {
            let errors = parse(
                &format!("{UPSTREAM}{}", route(path)),
                "a",
                Path::new(""),
                &|_| None,
            )
            .unwrap_err();
            let hints: Vec<_> = errors.0.into_iter().map(|error| error.hint).collect();
            assert_eq!(hints, [Some(format!("did you mean `{spelling}`?"))]);
            assert_eq!(warnings_for(&route(spelling)), NO_WARNINGS, "{spelling}");
        }
        for path in ["/", "/v1/{name}:cancel", "/things:batch", "/payments/%2A"] {
            assert_eq!(warnings_for(&route(path)), NO_WARNINGS, "{path}");
        }
        assert_eq!(
            warnings_for(&route("/api*")),
            ["7:8: `*` is not a wildcard and only matches literally"]
        );
    }

    #[test]
    fn warns_about_a_probe_that_no_route_uses() {
        let (probe, route) = (
            "probe.path = '/p/{key}'\n",
            "[[route]]\nname = 'a'\npath = '/a'\n",
        );
        let expected = "`probe` has no effect: `unknown` is not \"probe\"";
        assert_eq!(
            warnings_for(&format!("[defaults]\n{probe}{route}")),
            [format!("6:14: {expected}")]
        );
        assert_eq!(
            warnings_for(&format!("{route}{probe}")),
            [format!("8:14: {expected}")]
        );
        assert_eq!(
            warnings_for(&format!("[defaults]\n{probe}{route}unknown = 'probe'")),
            NO_WARNINGS
        );
        assert_eq!(
            warnings_for(&format!(
                "[defaults]\n{probe}unknown = 'probe'\n{route}unknown = 'hold'"
            )),
            NO_WARNINGS
        );
    }

    #[test]
    fn warns_about_trusting_every_address() {
        let warnings =
            |networks: &str| warnings_for(&format!("[server]\ntrusted_proxies = {networks}"));
        for networks in [
            "['0.0.0.0/0']",
            "'10.0.0.1,::/0'",
            "['0.0.0.0/1', '128.0.0.0/1']",
            "['::/1', '8000::/1']",
        ] {
            assert!(
                matches!(&warnings(networks)[..], [only] if only.contains("covers every address")),
                "{networks}"
            );
        }
        assert_eq!(
            warnings("['0.0.0.0/1', '192.0.0.0/2', 'fc00::/7']"),
            NO_WARNINGS
        );
    }

    #[test]
    fn warns_once_about_a_star_in_any_name() {
        for line in [
            "key.header = 'X-*'",
            "key.sources = [['form:a', 'json:/*/id']]",
            "scope = ['query:token*']",
            "fingerprint = { body = 'form', ignore = ['utm_*'] }",
            "fingerprint.headers = ['X-*']",
            "reference = ['json:/items/*/sku']",
            "stamp = 'json:/*/id'",
            "probe.match = { '/*/id' = '{key}' }",
            "replay.drop_headers = ['X-Secret-*']",
            "replay.keep_headers = ['X-RateLimit-*']",
            "outcome.release_if = ['json:/errors/*/code=BUSY', 'header:X-Limit=*']",
        ] {
            let warnings = warnings_for(&format!(
                "[defaults]\n{line}\n[[route]]\nname = 'a'\npath = '/a'"
            ));
            assert!(
                matches!(&warnings[..], [only] if only.contains("`*` is not a wildcard")),
                "{line}: {warnings:?}"
            );
        }
    }

    #[test]
    fn route_response_timeout_is_checked_against_related_limits() {
        let diagnostics = |route: &str| {
            let text =
                format!("upstream.url = 'http://a'\n[[route]]\nname = 'r'\npath = '/r'\n{route}");
            let loaded = parse(&text, "a.toml", Path::new(""), &|_| None);
            let all = loaded
                .map_or_else(|errors| errors.0, |loaded| loaded.warnings)
                .into_iter();
            all.map(|one| one.message).collect::<Vec<_>>()
        };
        let grace = "`response_timeout` (2m) is longer than `server.shutdown_grace` (1m)";
        assert_eq!(diagnostics("response_timeout = '1m'"), [""; 0]);
        assert_eq!(
            diagnostics("response_timeout = '1h'\nmode = 'off'"),
            [""; 0]
        );
        assert_eq!(diagnostics("response_timeout = '2m'"), [grace]);
        assert_eq!(
            diagnostics(
                "response_timeout = '2m'\nunknown = 'probe'\n\
                 probe = { path = '/r/{key}', settle = '1m' }"
            ),
            [
                grace,
                "`settle` (1m) is shorter than `response_timeout` (2m)"
            ]
        );
        assert_eq!(
            diagnostics("response_timeout = '1h'\nmode = 'shadow'"),
            ["`response_timeout` (1h) is longer than `upstream.max_execution` (15m)"]
        );
    }
}
