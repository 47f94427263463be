//! Describes the settings of a route for `oncegate explain`, whatever the request.
//!
//! The patterns name every field, so that a new one does not compile until somebody has decided
//! whether to show it.

use oncegate_core::{
    idempotency::{
        FieldSource, Policy,
        policy::{
            CallerHeaders, FingerprintRules, ForwardAuth, InFlight, KeyRules, KeySource,
            ReplayRules, ScopeRules, Uniqueness,
            probe_plan::{ProbePlan, Search},
        },
        protocol::cancel,
    },
    routes::Expansions,
};

use crate::config::{format_duration, format_size};

pub(super) fn lines(policy: &Policy, file: &Expansions) -> Vec<String> {
    let Policy {
        mode,
        methods,
        key,
        scope,
        fingerprint,
        in_flight,
        lease,
        retention,
        unknown,
        reference,
        conflict_status,
        error_json,
        max_request_body,
        max_response_body,
        replay,
        max_executions,
        store_down,
        stamp: _,
        keep_path: _,
        outcome: _,
        release_if: _,
        unknown_if: _,
        mismatch_status: _,
        response_timeout: _,
        store_may_evict: _,
    } = policy;
    let KeyRules {
        sources,
        required,
        max_length,
        forward,
        window: _,
        per_path: _,
        pattern: _,
    } = key;

    let sources = key_sources(sources, file);
    let requirement = if *required { "required" } else { "optional" };
    let mut lines = vec![
        format!("mode {}, methods {}", mode.as_str(), list(methods)),
        format!("key {sources} {requirement}, at most {max_length} bytes"),
    ];
    lines.extend(caller_lines(scope, file));

    let in_flight = match *in_flight {
        InFlight::Reject => "reject".to_owned(),
        InFlight::Wait { timeout } => format!("wait {}", format_duration(timeout)),
    };
    lines.push(format!(
        "in_flight {in_flight}, unknown {}, store_down {}, conflict_status {}",
        unknown.as_ref(),
        store_down.as_ref(),
        conflict_status.as_u16()
    ));
    if let Some(plan) = policy.probe() {
        lines.extend(probe_lines(plan));
    }

    let lease = format_duration(*lease);
    let retention = format_duration(*retention);
    let max_request = format_size(*max_request_body);
    let max_response = format_size(*max_response_body);
    lines.extend([
        format!("lease {lease}, retention {retention}"),
        format!("max_request_body {max_request}, max_response_body {max_response}"),
    ]);

    // The remaining features are shown only if the route uses them.
    lines.extend(replay_lines(replay, fingerprint, file));
    if let Some(template) = error_json {
        lines.push(format!("error_json {template}"));
    }
    if !reference.is_empty() {
        lines.push(format!("reference {}", file.list(reference, " ")));
    }
    if !forward {
        let line =
            "key.forward false: in enforce mode, the upstream does not receive the key header";
        lines.push(line.to_owned());
    }
    // Zero means that there is no limit.
    if *max_executions > 0 {
        lines.push(format!("max_executions {max_executions}"));
    }
    if cancel::check_route(policy).is_ok() {
        lines.push("a verified caller can send Idempotency-Cancel".to_owned());
    }
    lines
}

fn caller_lines(rules: &ScopeRules, file: &Expansions) -> Vec<String> {
    let ScopeRules {
        sources,
        anonymous,
        uniqueness,
        forward_auth,
        caller_headers:
            CallerHeaders {
                include: _,
                exclude: _,
                compares_cookies: _,
                // The line `from_body` shows these, with what the request has of each.
                from_body: _,
            },
    } = rules;

    let scope = list_or(
        &Vec::from_iter(sources.iter().map(|one| file.name(one))),
        "[]",
    );
    let anonymous = anonymous.as_ref();
    let mut lines = vec![format!("scope {scope}, anonymous {anonymous}")];

    if let Some(ForwardAuth {
        request,
        body,
        identity,
        cache_ttl,
        headers: _,
    }) = forward_auth
    {
        let (identity, cache_ttl) = (file.name(identity), format_duration(*cache_ttl));
        lines.push(format!(
            "forward_auth {request}, identity {identity}, cache_ttl {cache_ttl}"
        ));
        lines.extend(
            body.as_ref()
                .map(|body| format!("forward_auth.body {body}")),
        );
    }
    if *uniqueness == Uniqueness::Global {
        lines.push("key.uniqueness global: the record ID does not depend on the caller".to_owned());
    }
    lines
}

/// Describes the probe's request, and when it concludes "not executed".
fn probe_lines(plan: &ProbePlan) -> Vec<String> {
    let ProbePlan {
        upstream,
        path,
        body,
        executed,
        not_executed,
        search,
        settle,
        status: _,
        verify: _,
    } = plan;

    let service = upstream.as_ref().map_or_default(|url| format!(" at {url}"));
    let executed = list_or(executed, "none");

    let rule = match search {
        Some(search) => search_rule(search),
        None => format!("not_executed {}", list_or(not_executed, "none")),
    };
    let settle = match settle {
        Some(settle) => format_duration(*settle),
        None => "not set, so the probe only confirms".to_owned(),
    };

    let method = if body.is_some() { "POST" } else { "GET" };
    let mut lines = vec![
        format!("probe {method} {path}{service}, executed {executed}"),
        format!("{rule}, settle {settle}"),
    ];

    let response = search.as_ref().and_then(|search| search.response.as_ref());
    lines.extend(body.as_ref().map(|body| format!("probe.body {body}")));
    lines.extend(response.map(|response| format!("probe.response {response}")));
    lines
}

fn search_rule(search: &Search) -> String {
    let Search {
        conditions,
        results: _,
        timestamp: _,
        total: _,
        fetch: _,
        response: _,
    } = search;

    let conditions: Vec<String> = conditions
        .iter()
        .map(|condition| format!("{} = {}", condition.pointer.as_str(), condition.value))
        .collect();
    format!("match {}", conditions.join(" and "))
}

fn replay_lines(
    replay: &ReplayRules,
    fingerprint: &FingerprintRules,
    file: &Expansions,
) -> Vec<String> {
    let ReplayRules {
        authorize,
        drop_headers: _,
        keep_headers: _,
    } = replay;
    let FingerprintRules {
        echo,
        body: _,
        ignore: _,
        headers: _,
        detects_json: _,
        credentials: _,
    } = fingerprint;

    let mut lines = Vec::new();
    if let Some(authorize) = authorize {
        lines.push(format!("replay.authorize {authorize}"));
    }
    if let Some(echo) = echo {
        lines.push(format!("replay.echo json:{}", file.name(echo.as_str())));
    }
    lines
}

/// Names the sources of the route's key, such as `idempotency-key or query:key`.
pub(super) fn key_sources(sources: &[KeySource], file: &Expansions) -> String {
    Vec::from_iter(sources.iter().map(|one| key_source(one, file))).join(" or ")
}

/// Returns the name of a header, or any other source as it is configured.
pub(super) fn key_source(source: &KeySource, file: &Expansions) -> String {
    match source {
        KeySource::Field(FieldSource::Header(name)) => file.name(name),
        KeySource::Combined(fields) => format!("[\"{}\"]", file.list(fields, "\", \"")),
        KeySource::Field(_) | KeySource::RequestHash => file.name(source),
    }
}

pub(super) fn list(items: &[impl ToString]) -> String {
    let texts: Vec<String> = items.iter().map(ToString::to_string).collect();
    texts.join(" ")
}

fn list_or(items: &[impl ToString], if_empty: &str) -> String {
    if items.is_empty() {
        if_empty.to_owned()
    } else {
        list(items)
    }
}
