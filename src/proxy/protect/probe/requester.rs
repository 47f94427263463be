//! Sends one GET request of a probe, with the caller's credentials, and reads its response.
//! `lookup` decides what to request, and what the response proves.

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, header, request::Parts,
};
use oncegate_core::{
    idempotency::{
        NotStored, Overload, ProbePlan, StoredBody, WallMillis,
        identity::{caller::is_csrf_header, fingerprint::selects_operation},
        message::request::filter_headers,
        policy::{
            AuthorizeRequest, Policy,
            response_conditions::{PossibleFailure, ResponseFields},
        },
        probe::verdict::ProbeResponse,
    },
    routes::Route,
};
use serde_json::value::RawValue;
use tokio::time::timeout;

use super::lookup::Failure;
use crate::{
    failpoint::{self, Point},
    proxy::{
        body::{self, ResponseBuffer},
        passthrough,
        protect::auth_request,
        reply::content_coding,
    },
    runtime::memory_budget::MemoryBudget,
    telemetry::timestamp,
    upstream::{Upstream, UpstreamBody, UpstreamPermit},
};

/// Sends the requests of one probe.
pub(super) struct Requester<'a> {
    pub(super) upstream: &'a Upstream,
    pub(super) permit: Option<&'a UpstreamPermit>,
    pub(super) memory: &'a MemoryBudget,
    pub(super) route: &'a Route,
    /// The client's request, which provides the credentials.
    pub(super) head: &'a Parts,
    /// Adds the `Host` and forwarding headers to a request for the upstream.
    pub(super) rewrite: &'a (dyn Fn(Parts) -> Option<Parts> + Sync),
    /// Collects a description of each request and response. It quotes their data, so it must not be
    /// logged.
    pub(super) trace: Option<&'a mut Vec<String>>,
}

impl Requester<'_> {
    /// Sends a GET with the caller's credentials and waits up to `response_timeout`. Messages refer
    /// to the target as `setting`.
    pub(super) async fn get(
        &mut self,
        plan: &ProbePlan,
        setting: &str,
        target: &str,
    ) -> Result<Fetched, Failure> {
        let settings = self.upstream.settings();
        if let Some(trace) = &mut self.trace
            && let Some(upstream) = settings.targets.first()
        {
            trace.push(format!("GET {upstream}{target}"));
        }

        let head = self.build_head(plan, setting, target)?;
        let result = timeout(settings.response_timeout, self.send(plan, setting, head)).await;
        failpoint::hit(Point::ProbeResponse);

        result.unwrap_or_else(|_| {
            let cause = "no complete response within response_timeout";
            Err(Failure::of_request(setting, cause))
        })
    }

    /// Builds the head of a GET for `target`, with the caller's credentials.
    fn build_head(&self, plan: &ProbePlan, setting: &str, target: &str) -> Result<Parts, Failure> {
        let policy = &self.route.policy;
        let cannot_forward =
            || Failure::of_request(setting, "the client's headers cannot be forwarded");

        let Ok(target) = target.parse() else {
            return Err(Failure::of_request(setting, "too long"));
        };
        let endpoint = AuthorizeRequest {
            method: Method::GET,
            target,
        };
        let mut head = auth_request::with_credentials(self.head, policy, &endpoint)
            .ok_or_else(cannot_forward)?;

        // Without its CSRF token, a session can count as anonymous, and the search would then find
        // nothing.
        let is_needed = |name: &HeaderName| is_csrf_header(name) || selects_data(policy, name);
        head.headers
            .extend(filter_headers(&self.head.headers, is_needed));

        let mut head = (self.rewrite)(head).ok_or_else(cannot_forward)?;

        // A cached "not found" would cause the operation to be executed again.
        let no_cache = HeaderValue::from_static("no-cache");
        head.headers.insert(header::CACHE_CONTROL, no_cache);

        if plan.search.is_some() {
            let json = HeaderValue::from_static("application/json");
            head.headers.entry(header::ACCEPT).or_insert(json);

            // The search cannot read compressed results.
            head.headers.remove(header::ACCEPT_ENCODING);
        }

        Ok(head)
    }

    /// Sends the request. Reads the response body only if the status is in `probe.executed`.
    async fn send(
        &mut self,
        plan: &ProbePlan,
        setting: &str,
        head: Parts,
    ) -> Result<Fetched, Failure> {
        failpoint::hit(Point::ProbeRequest);

        let request = Box::new(Request::from_parts(head, body::full(Bytes::new())));
        let response = match passthrough::send(self.upstream, self.permit, request).await {
            Ok(response) => response,
            Err(error) => {
                // The error names the API's setting, even if the request went to a lookup service.
                let mut cause = error.to_string();
                if plan.upstream.is_some() {
                    cause = cause.replace("upstream.url", "probe.upstream");
                }
                return Err(Failure::of_request(setting, &cause));
            }
        };
        let received_at = timestamp::now();
        let (head, body) = response.into_parts();

        if let Some(trace) = &mut self.trace {
            trace.push(format!("status {}", head.status.as_u16()));
            for location in head.headers.get_all(header::LOCATION) {
                let location = String::from_utf8_lossy(location.as_bytes());
                trace.push(format!("Location: {location}"));
            }
        }

        let body = if plan.is_executed_status(head.status) {
            self.read_body(setting, body).await?
        } else {
            StoredBody::NotLoaded
        };

        Ok(Fetched {
            status: head.status,
            headers: head.headers,
            body,
            received_at,
        })
    }

    /// Buffers `body`, or returns [`StoredBody::NotStored`] if it exceeds `max_response_body`.
    async fn read_body(&self, setting: &str, body: UpstreamBody) -> Result<StoredBody, Failure> {
        let limit = self.route.policy.max_response_body;
        let stall_timeout = self.upstream.settings().response_timeout;

        let mut buffer = ResponseBuffer::new(body, limit, self.memory);
        let end = buffer.read_to_end(stall_timeout).await;
        let bytes = buffer.take_bytes();

        // The buffer reports the same error for the size limit and for the memory budget, so the
        // amount that was read tells them apart. If nothing was read, `Content-Length` exceeded the
        // limit. If more than the limit was read, the body did.
        let stopped_within_limit = !bytes.is_empty() && bytes.len() as u64 <= limit;

        match end {
            Ok(()) => Ok(StoredBody::Full {
                bytes,
                trailers: buffer.trailers,
            }),
            Err(NotStored::Broken) => {
                let cause = "the response body was truncated";
                Err(Failure::of_request(setting, cause))
            }
            // The body was not too large, so the memory budget ran out.
            Err(_) if stopped_within_limit => Err(Failure::Overloaded(Overload::BodyMemory)),
            Err(reason) => Ok(StoredBody::NotStored(reason)),
        }
    }
}

/// The response to one of a probe's requests.
pub(super) struct Fetched {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    /// [`StoredBody::NotLoaded`] unless the status is in `probe.executed`.
    pub(super) body: StoredBody,
    received_at: WallMillis,
}

impl Fetched {
    /// Returns a response whose body is one `element` of these search results.
    pub(super) fn with_element(&self, element: &RawValue) -> Self {
        let mut headers = HeaderMap::new();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        );

        Self {
            status: StatusCode::OK,
            headers,
            body: StoredBody::Full {
                bytes: element.get().to_owned().into(),
                trailers: Vec::new(),
            },
            received_at: self.received_at,
        }
    }

    /// Applies the route's `outcome` conditions to the body, if the status is in `probe.executed`.
    pub(super) fn rule_out_failure(&self, policy: &Policy) -> Result<(), PossibleFailure> {
        if !policy.outcome_reads_body() {
            return Ok(());
        }

        let content = match &self.body {
            StoredBody::Full { bytes, .. } => content_coding::decode_small(&self.headers, bytes),
            StoredBody::NotStored(_) => None,
            // The status alone decides, so a 404 with an error in its body still shows absence.
            StoredBody::NotLoaded => return Ok(()),
        };
        let fields = ResponseFields {
            headers: &self.headers,
            content: content.as_deref(),
        };
        policy.rule_out_probe_failure(self.status, fields)
    }

    /// Returns whether one of the route's `outcome` conditions on a header matches.
    pub(super) fn has_failure_header(&self, policy: &Policy) -> bool {
        let only_headers = ResponseFields {
            headers: &self.headers,
            content: None,
        };
        policy.class_by_conditions(only_headers).is_some()
    }

    /// Returns the response in the form that a verdict needs.
    pub(super) fn response(&self) -> ProbeResponse<'_> {
        let body = match &self.body {
            StoredBody::Full { bytes, .. } => Some(&bytes[..]),
            StoredBody::NotStored(_) | StoredBody::NotLoaded => None,
        };

        ProbeResponse {
            status: self.status,
            headers: &self.headers,
            body,
            received_at: self.received_at,
        }
    }
}

/// Returns whether a probe sends the client's header `name` because it is in `fingerprint.headers`.
/// Such a header can select the data, as `X-Sandbox` does. Those that describe the client's body or
/// would change a GET are left out.
fn selects_data(policy: &Policy, name: &HeaderName) -> bool {
    let first_word = name.as_str().split_once(['-', '_']).map(|(word, _)| word);
    let describes_body = first_word == Some("content");
    let changes_get =
        first_word == Some("if") || name == header::RANGE || selects_operation(name.as_str());
    let is_withheld_key = !policy.key.forward && policy.key.headers().any(|key| key == name);

    policy.fingerprint.headers.contains(name) && !describes_body && !changes_get && !is_withheld_key
}
