//! Says what happens to a later request that differs from the explained one only in headers that
//! belong to neither the caller nor the fingerprint.

use http::{HeaderName, header};
use oncegate_core::idempotency::{
    Policy,
    identity::other_headers::{ComparedNames, HeaderSelection},
    policy::{InFlight, OnUnknown},
};

use super::policy_summary::list;

/// Returns no line if the request's record would remember nothing.
pub(super) fn lines(selection: HeaderSelection<'_>) -> Vec<String> {
    let Some(hashes) = selection.hash() else {
        return Vec::new();
    };
    let policy = selection.policy;
    let ComparedNames { operation, user } = selection.names();

    let mut lines = Vec::new();
    if selection.key.is_request_hash() {
        let hash = hex::encode(hashes.operation.values);
        let (names, change) = if operation.is_empty() {
            ("no header".to_owned(), "adds one")
        } else {
            (list(&operation), "changes, omits or adds one")
        };

        lines.push(format!("{hash} covers {names}"));
        lines.push(format!(
            "a request that {change} executes, and ends this window (see caller_headers.exclude)"
        ));
        lines.push(before_completion(policy));
        lines.push("headers that describe the client, a hop or one attempt may differ".to_owned());
    } else if !operation.is_empty() {
        let status = policy.mismatch_status.as_u16();
        let names = list(&operation);
        lines.push(format!("{status} key-reused if a retry differs in {names}"));
    }

    if !user.is_empty() {
        let status = policy.conflict_status.as_u16();
        let labels: Vec<&str> = user.into_iter().map(label).collect();
        let names = list(&labels);
        lines.push(format!(
            "{status} caller-changed if a retry differs in {names} (see caller_headers.exclude)"
        ));
    }
    lines
}

fn label(name: &HeaderName) -> &str {
    if name == header::COOKIE {
        "session cookies"
    } else {
        name.as_str()
    }
}

/// Says what another operation without a key gets while the explained request has no response.
fn before_completion(policy: &Policy) -> String {
    let status = policy.conflict_status.as_u16();

    let while_running = match policy.in_flight {
        InFlight::Wait { .. } => "waits".to_owned(),
        InFlight::Reject => format!("gets {status} in-progress"),
    };
    let while_unknown = match policy.unknown {
        OnUnknown::Retry => "executes".to_owned(),
        OnUnknown::Hold | OnUnknown::Probe(_) => format!("gets {status} outcome-unknown"),
    };

    format!("it {while_running} while this one runs, and {while_unknown} if this one is unknown")
}
