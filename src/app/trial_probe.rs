//! Runs a route's probe for a sample request, without a proxy or a store (`oncegate explain --probe`).

use http::{HeaderMap, Request};

use crate::{
    config::Settings,
    idempotency::{IdempotencyKey, RecordId, StoredBody, StoredResponse, acquire::ProbeOutcome, policy::OnUnknown},
    proxy::probe::Lookup,
    routes::Route,
    runtime::memory_budget::MemoryBudget,
    upstream::Upstream,
};

/// The sample request to probe for, with the key and record ID that were derived from it.
pub(crate) struct TrialProbe<'a> {
    pub(crate) route: &'a Route,
    /// The host and port, or empty to use those of the upstream.
    pub(crate) authority: &'a str,
    /// The path and query.
    pub(crate) target: &'a str,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) body: &'a [u8],
    pub(crate) key: &'a IdempotencyKey,
    pub(crate) record_id: RecordId,
}

impl TrialProbe<'_> {
    /// Describes what a retry would get, in one line.
    ///
    /// # Errors
    /// Returns a message for the user if the route has no probe, or the probe is inconclusive.
    pub(crate) async fn run(self, settings: &Settings) -> Result<String, String> {
        let Self { route, authority, target, headers, body, key, record_id } = self;
        let OnUnknown::Probe(plan) = &route.policy.unknown else {
            return Err(format!("route `{}` does not set `unknown = \"probe\"`", route.name));
        };
        let head = &mut Request::get(target).body(()).map_err(|error| error.to_string())?.into_parts().0;
        head.headers.clone_from(headers);
        let (upstream, memory) = (&Upstream::new(settings.upstream.clone()), &MemoryBudget::new(u64::MAX));
        let lookup = Lookup { upstream, memory, route, plan, head, body, key, record_id };
        match lookup.run_for_operator(authority).await {
            Ok(ProbeOutcome::Executed(StoredResponse {
                status: Some(status),
                body: StoredBody::Full { bytes, .. },
                ..
            })) => {
                let body = String::from_utf8_lossy(&bytes).replace(char::is_control, " ");
                Ok(format!("executed: a retry would get {} {body}", status.as_u16()))
            }
            Ok(ProbeOutcome::Executed(_)) => Ok("executed: a retry would get 409 answer-not-kept".to_owned()),
            // Only `NotExecuted` remains, because the lookup returns every other outcome as an error.
            Ok(_) => Ok("not executed: a retry would execute once probe.settle has passed".to_owned()),
            Err(reason) => Err(format!("the probe is inconclusive: {reason}")),
        }
    }
}
