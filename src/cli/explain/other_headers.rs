//! Says what happens to a later request that differs from the explained one only in headers that
//! belong to neither the caller nor the fingerprint.

use std::collections::BTreeMap;

use http::{HeaderName, header};
use oncegate_core::{
    idempotency::{
        ClaimRequest, IdentifiedRequest, Policy,
        identity::coverage::Hash,
        policy::{InFlight, OnUnknown},
    },
    routes::Expansions,
};

/// Returns a line for each reason for which some of the request's headers enter no hash.
pub(super) fn exemptions(request: IdentifiedRequest<'_>, file: &Expansions) -> Vec<String> {
    let mut by_reason = BTreeMap::<_, Vec<_>>::new();
    for name in request.headers.keys() {
        if let Err(reason) = request.coverage(name) {
            by_reason.entry(reason).or_default().push(name);
        }
    }

    let lines = by_reason.iter();
    lines
        .map(|(reason, names)| format!("{}: {reason}", file.list(names, " ")))
        .collect()
}

/// Returns no line if the request's record would remember nothing.
pub(super) fn lines(
    request: IdentifiedRequest<'_>,
    claim: &ClaimRequest,
    file: &Expansions,
) -> Vec<String> {
    let Some(hashes) = claim.other_headers else {
        return Vec::new();
    };
    let (policy, selection) = (request.policy, request.select());
    let operation = selection.names(Hash::Operation);
    let mut user = Hash::OF_USER.map(|hash| selection.names(hash)).concat();
    user.sort_unstable_by_key(|name| name.as_str());
    user.dedup();

    let mut lines = Vec::new();
    if request.key.is_request_hash() {
        let hash = hex::encode(hashes.operation.values);
        let (names, change) = if operation.is_empty() {
            ("no header".to_owned(), "adds one")
        } else {
            (file.list(&operation, " "), "changes, omits or adds one")
        };

        lines.push(format!("{hash} covers {names}"));
        lines.push(format!(
            "a request that {change} executes, and ends this window (see caller_headers.exclude)"
        ));
        lines.push(before_completion(policy));
    } else if !operation.is_empty() {
        let status = policy.mismatch_status.as_u16();
        let names = file.list(&operation, " ");
        lines.push(format!("{status} key-reused if a retry differs in {names}"));
    }

    if !user.is_empty() {
        let status = policy.conflict_status.as_u16();
        let labels: Vec<&str> = user.into_iter().map(label).collect();
        let names = file.list(&labels, " ");
        lines.push(format!(
            "{status} caller-changed if a retry differs in {names} (see caller_headers.exclude)"
        ));
    }
    if selection.has(Hash::TestMode) {
        let status = policy.conflict_status.as_u16();
        lines.push(format!(
            "{status} caller-changed if a retry has no credential for testing"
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
