//! Resolves an unknown outcome by querying the upstream (`unknown = "probe"`).
//!
//! A probe is a GET request whose response shows whether the operation was executed. If it was, that response is stored
//! and replayed. If not, the retry claims the key and is executed, provided that `probe.settle` has passed. A probe
//! holds no claim, so a crash during it leaves the record unchanged.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode, header, request::Parts};
use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};

use super::{
    auth_request,
    body::{self, ResponseBuffer},
    claim,
    operation::Operation,
    passthrough, response,
};
use crate::{
    failpoint::{self, Point},
    idempotency::{
        IdempotencyKey, NotStored, ProbePlan, RecordId, StoredBody, StoredResponse,
        acquire::{Event, ProbeOutcome},
        caller::is_csrf_header,
        extract::{FieldSource, Message},
        policy::{AuthorizeRequest, OnUnknown, StatusPattern},
        probe::Placeholder,
        rejection::Overload,
        request::filter_headers,
        response::{is_replayable, replayable_headers},
    },
    routes::Route,
    runtime::{boot_time::BootTime, memory_budget::MemoryBudget, shutdown::Phase},
    upstream::{
        HeaderFlags, Upstream,
        headers::{self, ClientHop, RequestKind},
    },
};

/// Ensures that this process runs at most one probe per record at a time.
#[derive(Debug, Default)]
pub(super) struct ProbeTable(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    /// The receiver for each probe's [`ProbeGuard::inconclusive`].
    running: HashMap<RecordId, watch::Receiver<bool>>,
    recently_finished: Vec<(RecordId, BootTime)>,
}

/// How long a finished probe stays listed. This far exceeds the time between reading a record and starting its probe.
const FINISHED_RETENTION: Duration = Duration::from_secs(10);

/// The exclusive right to probe one record. Dropping it wakes the requests that are waiting for the result.
#[derive(Debug)]
pub(super) struct ProbeGuard<'a> {
    probes: &'a ProbeTable,
    record_id: RecordId,
    /// Set to `true` if the probe leaves the outcome unknown.
    inconclusive: watch::Sender<bool>,
}

impl ProbeTable {
    /// Reserves the right to probe the record, unless another probe is running or has finished since `read_started`.
    ///
    /// `Err` holds a receiver for the other probe's result. It yields `true` if that probe was inconclusive. If it
    /// closes without `true`, the record may have changed, and the caller must read it again.
    fn try_begin(&self, record_id: RecordId, read_started: BootTime) -> Result<ProbeGuard<'_>, watch::Receiver<bool>> {
        let mut entries = self.0.lock();
        if let Some(receiver) = entries.running.get(&record_id) {
            return Err(receiver.clone());
        }
        let (inconclusive, receiver) = watch::channel(false);
        if entries.recently_finished.iter().any(|(other, ended)| *other == record_id && *ended >= read_started) {
            // The caller's copy of the record may be stale. Returning drops the sender, which closes the receiver.
            return Err(receiver);
        }
        entries.running.insert(record_id, receiver);
        Ok(ProbeGuard { probes: self, record_id, inconclusive })
    }
}

impl Drop for ProbeGuard<'_> {
    fn drop(&mut self) {
        let mut entries = self.probes.0.lock();
        entries.running.remove(&self.record_id);
        entries.recently_finished.retain(|(_, ended)| ended.elapsed() < FINISHED_RETENTION);
        entries.recently_finished.push((self.record_id, BootTime::now()));
    }
}

impl ProbeGuard<'_> {
    /// Reports to the waiting requests that the outcome is still unknown, so that they do not probe again.
    pub(super) fn finish_inconclusive(self) {
        self.inconclusive.send_replace(true);
    }
}

/// Probes the upstream, or waits for another request's probe of the same record. `read_started` is when this request
/// began its latest read of the record.
///
/// Hold the returned guard until the store reflects the probe's result.
pub(super) async fn probe<'a>(
    operation: &Operation<'a>,
    record_id: RecordId,
    read_started: BootTime,
) -> (Event, Option<ProbeGuard<'a>>) {
    let Operation { context, route, .. } = *operation;
    let inconclusive = Event::Probed(ProbeOutcome::Inconclusive);
    let OnUnknown::Probe(plan) = &route.policy.unknown else { return (inconclusive, None) };
    match context.proxy.probes.try_begin(record_id, read_started) {
        Ok(guard) => (Event::Probed(send_probe(operation, plan, record_id).await), Some(guard)),
        Err(mut other_probe) => {
            // If the channel closes without `true`, the other probe may have changed the record.
            let is_unchanged = other_probe.wait_for(|inconclusive| *inconclusive).await.is_ok();
            (if is_unchanged { inconclusive } else { Event::Conflict }, None)
        }
    }
}

/// Sends the probe, and logs why it is inconclusive.
async fn send_probe(operation: &Operation<'_>, plan: &ProbePlan, record_id: RecordId) -> ProbeOutcome {
    let Operation { context, route, key, ref body, .. } = *operation;
    let (upstream, memory, head) = (&context.config.upstream, &context.proxy.memory, &context.inbound.parts);
    let lookup = Lookup { upstream, memory, route, plan, head, body, key, record_id };
    let rewrite = |head| context.outbound_head_from(head, RequestKind::Protected).ok();
    let result = tokio::select! {
        result = lookup.run(&rewrite) => result,
        () = context.proxy.shutdown.reached(Phase::GraceExpired) => return ProbeOutcome::Inconclusive,
    };
    result.unwrap_or_else(|error| {
        if let Failure::Overloaded(limit) = error {
            return ProbeOutcome::Overloaded(limit);
        }
        tracing::warn!(%record_id, route = %route.name, %error, "probe was inconclusive; the outcome remains unknown");
        ProbeOutcome::Inconclusive
    })
}

/// Sends the requests of one probe and interprets the responses. The proxy and `oncegate explain --probe` share this.
pub(crate) struct Lookup<'a> {
    pub(crate) upstream: &'a Upstream,
    pub(crate) memory: &'a MemoryBudget,
    pub(crate) route: &'a Route,
    pub(crate) plan: &'a ProbePlan,
    /// The client's request, which provides the credentials and the values of the placeholders.
    pub(crate) head: &'a Parts,
    pub(crate) body: &'a [u8],
    pub(crate) key: &'a IdempotencyKey,
    pub(crate) record_id: RecordId,
}

/// Why a probe has no result. The messages contain no value from a request or response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    Inconclusive(String),
    #[error("a resource limit was reached")]
    Overloaded(Overload),
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::Inconclusive(reason)
    }
}

/// Adds the `Host` and forwarding headers to a request for the upstream.
type Rewrite<'a> = &'a (dyn Fn(Parts) -> Option<Parts> + Sync);

impl Lookup<'_> {
    /// Runs the probe as if a local client had sent the request to `authority`.
    pub(crate) async fn run_for_operator(&self, authority: &str) -> Result<ProbeOutcome, Failure> {
        let (pseudonym, version) = (&claim::random_pseudonym(), self.head.version);
        let hop = ClientHop { peer: None, trusted: true, scheme: "http", authority, pseudonym, version };
        self.run(&|head| {
            let flags = HeaderFlags::scan(&head.headers);
            headers::rewrite_request(head, flags, &hop, RequestKind::Protected, self.upstream.settings()).ok()
        })
        .await
    }

    /// Returns [`ProbeOutcome::Executed`] or [`ProbeOutcome::NotExecuted`].
    async fn run(&self, rewrite: Rewrite<'_>) -> Result<ProbeOutcome, Failure> {
        // A `request-hash` key is shared by identical requests, so a probe could mistake an earlier one for this one.
        if self.key.is_request_hash() {
            return Err("the request has no idempotency key".to_owned().into());
        }
        // A key that is combined from several fields cannot fill `{key}`. The upstream has never seen that text, so it
        // would wrongly report that the operation was not executed.
        let key = (self.key.parts().count() == 1).then_some(self.key.as_str());
        let outcome = self.look_up(key, rewrite).await?;
        match (&outcome, self.quoted_key()) {
            // The upstream received the quotes, and may have stored them.
            (ProbeOutcome::NotExecuted, Some(quoted)) => self.look_up(Some(quoted), rewrite).await,
            _ => Ok(outcome),
        }
    }

    /// Returns the key as the client sent it, if that is a quoted string and `probe.path` has `{key}`.
    fn quoted_key(&self) -> Option<&str> {
        self.plan.path.0.placeholders().find(|(_, placeholder)| **placeholder == Placeholder::Key)?;
        let rules = &self.route.policy.key;
        rules.sources.iter().flat_map(|source| source.fields()).find_map(|field| {
            let FieldSource::Header(name) = field else { return None };
            let text = self.head.headers.get(name)?.to_str().ok()?.trim();
            let is_same = IdempotencyKey::parse(text.as_bytes(), rules).ok()?.as_str() == self.key.as_str();
            (is_same && text.starts_with('"')).then_some(text)
        })
    }

    /// Looks for the operation, with `key` as the value of `{key}`. The response to replay is that of `probe.path` or,
    /// if that is a search, the matching element or the response that `probe.fetch` gets for it.
    async fn look_up(&self, key: Option<&str>, rewrite: Rewrite<'_>) -> Result<ProbeOutcome, Failure> {
        let (plan, values) = (self.plan, |placeholder: &Placeholder| self.value(placeholder, key));
        let Some(mut found) = self.get("probe.path", &plan.path.target(&values)?, rewrite).await? else {
            return Ok(ProbeOutcome::NotExecuted);
        };
        if let Some(search) = &plan.search {
            let StoredBody::Full { bytes, .. } = &found.body else {
                return Err("the search results exceed max_response_body".to_owned().into());
            };
            let Some(element) = search.find(bytes, &values)? else { return Ok(ProbeOutcome::NotExecuted) };
            found = if let Some(fetch) = &search.fetch {
                let target = fetch.target(&|placeholder| {
                    let Placeholder::Result(pointer) = placeholder else { return values(placeholder) };
                    pointer.text(element).ok().flatten()
                })?;
                let fetched = self.get("probe.fetch", &target, rewrite).await?;
                fetched.ok_or_else(|| "probe.fetch did not find the result".to_owned())?
            } else {
                let headers = vec![(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))];
                let body = StoredBody::Full { bytes: element.get().to_owned().into(), trailers: Vec::new() };
                StoredResponse { status: Some(StatusCode::OK), headers, body }
            };
        }
        found.status = plan.status.or(found.status);
        Ok(ProbeOutcome::Executed(found))
    }

    fn value(&self, placeholder: &Placeholder, key: Option<&str>) -> Option<String> {
        let Parts { headers, uri, .. } = self.head;
        match placeholder {
            Placeholder::Key => key.map(str::to_owned),
            Placeholder::RecordId => Some(self.record_id.to_string()),
            Placeholder::Parameter(name) => self.route.matcher.path.parameter(name, uri.path()),
            Placeholder::Field(field) => {
                field.extract(&Message { headers, query: uri.query().unwrap_or_default(), body: self.body }).ok()?
            }
            Placeholder::Result(_) => None,
        }
    }

    /// Sends a GET with the caller's credentials and waits up to `response_timeout`. Returns the response if its status
    /// is in `probe.executed`, and `None` if it is in `probe.not_executed`. Messages refer to the target as `setting`.
    async fn get(&self, setting: &str, target: &str, rewrite: Rewrite<'_>) -> Result<Option<StoredResponse>, Failure> {
        let fail = |cause: &str| Failure::Inconclusive(format!("{setting}: {cause}"));
        let (policy, max_wait) = (&self.route.policy, self.upstream.settings().response_timeout);
        let endpoint = AuthorizeRequest { method: Method::GET, target: target.parse().map_err(|_| fail("too long"))? };
        let head = auth_request::with_credentials(self.head, policy, &endpoint).and_then(|mut head| {
            // Without its CSRF token, a session can count as anonymous, and the search would then find nothing.
            head.headers.extend(filter_headers(&self.head.headers, is_csrf_header));
            rewrite(head)
        });
        let mut head = head.ok_or_else(|| fail("the client's headers cannot be forwarded"))?;
        // A cached miss would execute the operation again.
        head.headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        if self.plan.search.is_some() {
            head.headers.insert(header::ACCEPT, HeaderValue::from_static("application/json"));
        }
        let call = async {
            let permit =
                self.upstream.acquire_permit().await.ok_or(Failure::Overloaded(Overload::UpstreamConnections))?;
            failpoint::hit(Point::ProbeRequest);
            let request = Box::new(Request::from_parts(head, body::full(Bytes::new())));
            let sent = passthrough::send(self.upstream, &permit, request).await;
            let (head, body) = sent.map_err(|error| fail(&error.to_string()))?.into_parts();
            let is_listed = |list: &[StatusPattern]| list.iter().any(|pattern| pattern.covers(head.status.as_u16()));
            if is_listed(&self.plan.not_executed) {
                return Ok(None);
            } else if !is_listed(&self.plan.executed) {
                return Err(fail(&format!("status {} is not in probe.executed", head.status.as_u16())));
            }
            let mut buffer = ResponseBuffer::new(body, policy.max_response_body, self.memory);
            match (buffer.read_to_end(max_wait).await, buffer.take_bytes(), buffer.trailers) {
                (Ok(()), bytes, mut trailers) => {
                    let headers =
                        replayable_headers(&response::strip_idempotency_headers(head.headers), &policy.replay);
                    trailers.retain(|(name, _)| {
                        is_replayable(name, &policy.replay) && !response::is_idempotency_header(name.as_str())
                    });
                    let body = StoredBody::Full { bytes, trailers };
                    Ok(Some(StoredResponse { status: Some(head.status), headers, body }))
                }
                (Err(NotStored::Broken), ..) => Err(fail("the response body was truncated")),
                // Reading stopped within `max_response_body`, so the memory budget ran out. An empty prefix is
                // excluded: it means that `Content-Length` exceeded the limit, and nothing was read.
                (Err(_), prefix, _) if (1..=policy.max_response_body).contains(&(prefix.len() as u64)) => {
                    Err(Failure::Overloaded(Overload::BodyMemory))
                }
                // The operation was executed, but the body is too large to store. Retries get `answer-not-kept`. The
                // status is omitted because it is the probe's, and would be reported as that of the original response.
                (Err(reason), ..) => {
                    Ok(Some(StoredResponse { status: None, headers: Vec::new(), body: StoredBody::NotStored(reason) }))
                }
            }
        };
        let result = timeout(max_wait, call).await.map_err(|_| fail("no complete response within response_timeout"))?;
        failpoint::hit(Point::ProbeResponse);
        result
    }
}
