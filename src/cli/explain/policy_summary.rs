//! Describes the settings of a route for `oncegate explain`, whatever the request.

use oncegate_core::idempotency::{
    Policy,
    policy::{InFlight, KeySource, ScopeRules, Uniqueness, probe_plan::ProbePlan},
    protocol::cancel,
};

use crate::config::{format_duration, format_size};

pub(super) fn lines(policy: &Policy) -> Vec<String> {
    let mode = policy.mode.as_str();
    let methods = list(&policy.methods);
    let mut lines = vec![format!("mode {mode}, methods {methods}"), key_line(policy)];

    lines.extend(caller_lines(&policy.scope));
    lines.push(retry_line(policy));
    if let Some(plan) = policy.probe() {
        lines.push(probe_request_line(plan));
        lines.push(probe_verdict_line(plan));
    }
    lines.extend(limit_lines(policy));
    lines.extend(optional_feature_lines(policy));
    lines
}

fn key_line(policy: &Policy) -> String {
    let sources = key_sources(policy);
    let requirement = if policy.key.required {
        "required"
    } else {
        "optional"
    };
    let max_length = policy.key.max_length;
    format!("key {sources} {requirement}, at most {max_length} bytes")
}

fn caller_lines(rules: &ScopeRules) -> Vec<String> {
    let scope = list_or(&rules.sources, "[]");
    let anonymous = rules.anonymous.as_ref();
    let mut lines = vec![format!("scope {scope}, anonymous {anonymous}")];

    if let Some(auth) = &rules.forward_auth {
        lines.push(format!(
            "forward_auth {}, identity {}, cache_ttl {}",
            auth.request,
            auth.identity,
            format_duration(auth.cache_ttl)
        ));
    }
    if rules.uniqueness == Uniqueness::Global {
        lines.push("key.uniqueness global: the record ID does not depend on the caller".to_owned());
    }
    lines
}

/// Describes what a request gets if there is no outcome to replay, or no store to ask.
fn retry_line(policy: &Policy) -> String {
    let in_flight = match policy.in_flight {
        InFlight::Reject => "reject".to_owned(),
        InFlight::Wait { timeout } => format!("wait {}", format_duration(timeout)),
    };
    let unknown = policy.unknown.as_ref();
    let store_down = policy.store_down.as_ref();
    format!(
        "in_flight {in_flight}, unknown {unknown}, store_down {store_down}, conflict_status {}",
        policy.conflict_status.as_u16()
    )
}

fn probe_request_line(plan: &ProbePlan) -> String {
    let service = match &plan.upstream {
        Some(url) => format!(" at {url}"),
        None => String::new(),
    };
    let executed = list_or(&plan.executed, "none");
    format!("probe GET {}{service}, executed {executed}", plan.path.0)
}

/// Describes when the probe concludes "not executed". `settle` is how long an outcome must have
/// been unknown before that conclusion lets a retry execute. Without it, the probe can only confirm
/// an execution.
fn probe_verdict_line(plan: &ProbePlan) -> String {
    let rule = match &plan.search {
        Some(search) => {
            let conditions: Vec<String> = search
                .conditions
                .iter()
                .map(|condition| format!("{} = {}", condition.pointer.as_str(), condition.value))
                .collect();
            format!("match {}", conditions.join(" and "))
        }
        None => format!("not_executed {}", list_or(&plan.not_executed, "none")),
    };

    match plan.settle {
        Some(settle) => format!("{rule}, settle {}", format_duration(settle)),
        None => format!("{rule}, settle not set, so the probe only confirms"),
    }
}

fn limit_lines(policy: &Policy) -> [String; 2] {
    let lease = format_duration(policy.lease);
    let retention = format_duration(policy.retention);
    let max_request = format_size(policy.max_request_body);
    let max_response = format_size(policy.max_response_body);

    [
        format!("lease {lease}, retention {retention}"),
        format!("max_request_body {max_request}, max_response_body {max_response}"),
    ]
}

/// Describes the features that are shown only if the route uses them.
fn optional_feature_lines(policy: &Policy) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(authorize) = &policy.replay.authorize {
        lines.push(format!("replay.authorize {authorize}"));
    }
    if let Some(echo) = &policy.fingerprint.echo {
        lines.push(format!("replay.echo json:{}", echo.as_str()));
    }
    if !policy.reference.is_empty() {
        lines.push(format!("reference {}", list(&policy.reference)));
    }
    if !policy.key.forward {
        let line =
            "key.forward false: in enforce mode, the upstream does not receive the key header";
        lines.push(line.to_owned());
    }
    // Zero means that there is no limit.
    if policy.max_executions > 0 {
        lines.push(format!("max_executions {}", policy.max_executions));
    }
    if cancel::check_route(policy).is_ok() {
        lines.push("a verified caller can send Idempotency-Cancel".to_owned());
    }
    lines
}

/// Names the sources of the route's key, such as `idempotency-key or query:key`.
pub(super) fn key_sources(policy: &Policy) -> String {
    let names: Vec<String> = policy.key.sources.iter().map(key_source).collect();
    names.join(" or ")
}

/// Returns the name of a header, or any other source as it is configured.
pub(super) fn key_source(source: &KeySource) -> String {
    match source.as_header() {
        Some(name) => name.to_string(),
        None => source.to_string(),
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
