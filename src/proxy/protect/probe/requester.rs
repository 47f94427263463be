//! Sends one request of a probe, with the caller's credentials, and reads its response.

use std::sync::Arc;

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, header, request::Parts,
};
use oncegate_core::{
    idempotency::{
        FieldSource, NotStored, Overload, ProbePlan, StoredBody, WallMillis,
        identity::header_names::{Kind, Name, selects_operation},
        message::request::filter_headers,
        policy::{
            AuthorizeRequest, Policy,
            probe_plan::ProbeRequest,
            response_conditions::{PossibleFailure, ResponseFields},
        },
        probe::verdict::ProbeResponse,
    },
    routes::Route,
};
use tokio::time::timeout;

use super::Failure;
use crate::{
    failpoint::{self, Point},
    proxy::{
        body::{self, ResponseBuffer},
        matching::Queue,
        passthrough::{self, Received},
        protect::auth_request,
        reply::{content_coding, cors},
    },
    runtime::memory_budget::MemoryBudget,
    telemetry::timestamp,
    upstream::{Destination, LastAddress, Upstream, UpstreamBody, UpstreamPermit},
};

/// Returns whether a probe needs the client's header `name` to look in the right data. For example,
/// an order that was created with `X-Sandbox: true` may be found only with that header.
///
/// The headers in `fingerprint.headers` affect what a request means, so all of them count, except:
///
/// - those that describe the client's body, such as `Content-Type`;
/// - those that would change what the probe does, such as `If-Match`, `Range` or a method override;
/// - the idempotency key, if the route does not forward it.
fn selects_data(policy: &Policy, name: &HeaderName) -> bool {
    // Some servers treat `_` in a header name like `-`.
    let first_word = name.as_str().split_once(['-', '_']).map(|(word, _)| word);
    let describes_body = first_word == Some("content");
    let changes_get =
        first_word == Some("if") || name == header::RANGE || selects_operation(name.as_str());
    let is_withheld_key = !policy.key.forward && policy.key.headers().any(|key| key == name);

    policy.fingerprint.headers.contains(name) && !describes_body && !changes_get && !is_withheld_key
}

/// Returns whether the route's `when` tests the header `name`, which may then name the operation.
fn selects_route(route: &Route, name: &HeaderName) -> bool {
    let mut conditions = route.matcher.expanded_when();
    conditions.any(|one| matches!(&one.field, FieldSource::Header(own) if own == name))
}

pub(super) struct Requester<'a> {
    pub(super) upstream: &'a Upstream,
    pub(super) permit: Option<&'a UpstreamPermit>,
    /// Where the next request goes. The first answer of the API narrows this to its address.
    pub(super) destination: Destination,
    /// [`Upstream::times_down`] before the probe.
    pub(super) times_down: u64,
    /// Whether a restricted `destination` has failed to accept a request.
    pub(super) is_refused: bool,
    pub(super) memory: &'a MemoryBudget,
    pub(super) route: &'a Arc<Route>,
    /// The client's request.
    pub(super) head: &'a Parts,
    /// Its headers, together with those that fields of its body stand for.
    pub(super) caller_headers: &'a HeaderMap,
    /// Adds the `Host` and forwarding headers to a request. Returns `None` if that fails.
    pub(super) rewrite: &'a (dyn Fn(Parts) -> Option<Parts> + Sync),
    /// Collects a description of each request and response for `oncegate explain --probe`. It
    /// quotes their data, so it must not be logged.
    pub(super) trace: Option<&'a mut Vec<String>>,
}

impl Requester<'_> {
    /// Returns whether an answer may have come from an address that was going down, or is missing
    /// because the address could not be used.
    pub(super) fn is_stale(&self) -> bool {
        self.is_refused || self.upstream.times_down() != self.times_down
    }

    /// Returns the address of the API that has answered, if any.
    pub(super) fn address(&self) -> Option<Destination> {
        matches!(self.destination, Destination::Probed { .. }).then(|| self.destination.clone())
    }

    /// Sends `request`, and waits up to `response_timeout`. `label` names it in error messages, for
    /// example as `probe.path` or `control`.
    pub(super) async fn ask(
        &mut self,
        plan: &ProbePlan,
        label: &str,
        request: ProbeRequest,
    ) -> Result<Fetched, Failure> {
        let head = self.build_head(plan, label, &request);
        let ProbeRequest { target, body } = request;

        let settings = self.upstream.settings();
        if let Some(trace) = &mut self.trace
            && let Some(address) = settings.targets.first()
        {
            trace.push(match &body {
                Some(body) => format!("POST {address}{target} {body}"),
                None => format!("GET {address}{target}"),
            });
        }

        let body = body.as_ref().map_or_default(|body| body.expanded().clone());
        let request = Request::from_parts(head?, body.into());
        let address = LastAddress::default();
        let sending = self.send(plan, label, request, &address);
        let result = timeout(settings.response_timeout, sending).await;
        failpoint::hit(Point::ProbeResponse);

        result.unwrap_or_else(|_| {
            let cause = "no complete response within response_timeout";
            Err(failed_call(label, cause, &address))
        })
    }

    fn build_head(
        &self,
        plan: &ProbePlan,
        label: &str,
        request: &ProbeRequest,
    ) -> Result<Parts, Failure> {
        let policy = &self.route.policy;
        let cannot_forward =
            || Failure::of_request(label, "the client's headers cannot be forwarded");

        // The values in `target` are percent-encoded, so only its length can make it invalid.
        let Ok(target) = request.target.expanded().parse() else {
            return Err(Failure::of_request(label, "too long"));
        };

        // `with_credentials` keeps only what the upstream needs to accept the client's credentials.
        // It also builds the requests that authorize a caller, hence the type of `endpoint`.
        let endpoint = AuthorizeRequest {
            method: if request.body.is_some() {
                Method::POST
            } else {
                Method::GET
            },
            target,
        };
        let mut head =
            auth_request::with_credentials(self.head, self.caller_headers, policy, &endpoint)
                .ok_or_else(cannot_forward)?;

        // Without its CSRF token, a session can count as anonymous, and the probe would then find
        // nothing.
        let is_needed = |name: &HeaderName| {
            let may_repeat_write = request.body.is_some() && selects_route(self.route, name);
            Name::new(name).is(Kind::Csrf) || (selects_data(policy, name) && !may_repeat_write)
        };
        head.headers
            .extend(filter_headers(&self.head.headers, is_needed));

        let mut head = (self.rewrite)(head).ok_or_else(cannot_forward)?;

        if request.body.is_some() {
            auth_request::label_as_json(&mut head).map_err(|_| cannot_forward())?;
        }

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

    /// Sends the request. Reads the response body only if the status is in `probe.executed`,
    /// because no other body is searched or replayed.
    async fn send(
        &mut self,
        plan: &ProbePlan,
        label: &str,
        request: Request<Bytes>,
        address: &LastAddress,
    ) -> Result<Fetched, Failure> {
        failpoint::hit(Point::ProbeRequest);

        let request = Box::new(request.map(body::full));
        let result = passthrough::send(
            self.upstream,
            self.permit,
            &self.destination,
            address,
            request,
        )
        .await;
        let Received { response, endpoint } = match result {
            Ok(received) => received,
            Err(error) => {
                self.is_refused = self.destination.is_restricted() && error.is_unprocessed();

                // The error names `upstream.url` even if the request went to a lookup service,
                // whose URL is in `probe.upstream`.
                let mut cause = error.to_string();
                if plan.upstream.is_some() {
                    cause = cause.replace("upstream.url", "probe.upstream");
                }
                return Err(failed_call(label, &cause, address));
            }
        };
        if plan.upstream.is_none() {
            self.destination = Destination::Probed {
                endpoint,
                times_down: self.times_down,
            };
        }

        let received_at = timestamp::now();
        let (head, body) = response.into_parts();

        if let Some(trace) = &mut self.trace {
            trace.push(format!("status {}", head.status.as_u16()));
            for location in head.headers.get_all(header::LOCATION) {
                let location = String::from_utf8_lossy(location.as_bytes());
                trace.push(format!("Location: {location}"));
            }
        }

        if let Err(api_error) = self.route.policy.check_probe_headers(&head.headers) {
            return Err(Failure::of_request(label, &api_error.to_string()));
        }

        let body = if plan.is_executed_status(head.status) {
            self.read_body(label, body, address).await?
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
    async fn read_body(
        &self,
        label: &str,
        body: UpstreamBody,
        address: &LastAddress,
    ) -> Result<StoredBody, Failure> {
        let limit = self.route.policy.max_response_body;
        let stall_timeout = self.upstream.settings().response_timeout;

        let mut buffer = ResponseBuffer::new(body, limit, self.memory);
        let end = buffer.read_to_end(stall_timeout).await;
        let bytes = buffer.take_bytes();

        // `TooLarge` has three causes, which the number of bytes read tells apart:
        // - Zero: `Content-Length` exceeds `limit`, so reading did not start.
        // - More than `limit`: the body has grown beyond it.
        // - Any other number: the memory budget is exhausted, and a later probe may succeed.
        let stopped_within_limit = !bytes.is_empty() && bytes.len() as u64 <= limit;

        match end {
            Ok(()) => Ok(StoredBody::Full {
                bytes,
                trailers: buffer.trailers,
            }),
            Err(NotStored::Broken) => {
                let error = buffer.describe_error();
                let cause = format!("the response body was truncated: {error}");
                Err(failed_call(label, &cause, address))
            }
            Err(_) if stopped_within_limit => Err(Failure::Overloaded(Overload::BodyMemory)),
            Err(reason) => Ok(StoredBody::NotStored(reason)),
        }
    }
}

fn failed_call(label: &str, cause: &str, address: &LastAddress) -> Failure {
    match address.get() {
        Some(address) => Failure::of_request(label, &format!("{cause} (at {address})")),
        None => Failure::of_request(label, cause),
    }
}

pub(super) struct Fetched {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    /// [`StoredBody::NotLoaded`] unless the status is in `probe.executed`, which lists the statuses
    /// with which a response can show that the operation was executed.
    pub(super) body: StoredBody,
    pub(super) received_at: WallMillis,
}

impl Fetched {
    /// Returns a response whose body is `json`, which was built from this one's. Like any other, it
    /// is not stored if it has more than `limit` bytes.
    pub(super) fn with_json(&self, json: String, limit: u64) -> Self {
        // Without these, a script on another origin could not read the replay.
        let mut headers = HeaderMap::from_iter(cors::response_headers(&self.headers));
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        );

        let body = if json.len() as u64 > limit {
            StoredBody::NotStored(NotStored::TooLarge)
        } else {
            StoredBody::Full {
                bytes: json.into(),
                trailers: Vec::new(),
            }
        };

        Self {
            status: StatusCode::OK,
            headers,
            body,
            received_at: self.received_at,
        }
    }

    /// Returns the body without its content coding, if it is complete and can be decoded.
    pub(super) fn content(&self) -> Option<Bytes> {
        match &self.body {
            StoredBody::Full { bytes, .. } if bytes.is_empty() => Some(Bytes::new()),
            StoredBody::Full { bytes, .. } => content_coding::decode_small(&self.headers, bytes),
            StoredBody::NotStored(_) | StoredBody::NotLoaded => None,
        }
    }

    /// Returns the body's *API error*, as in a 200 with `{"error": "busy"}`, or the reason that it
    /// may have one. `outcome.unknown_if` and `outcome.release_if` recognize such errors.
    pub(super) async fn api_error(
        &self,
        route: &Arc<Route>,
    ) -> Result<Option<PossibleFailure>, Failure> {
        // A 404 can mean "not executed" although its body describes an error.
        if self.body == StoredBody::NotLoaded {
            return Ok(None);
        }

        let route = Arc::clone(route);
        let (status, headers, content) = (self.status, self.headers.clone(), self.content());
        let check = move || {
            let fields = ResponseFields {
                headers: &headers,
                content: content.as_deref(),
            };
            route.policy.check_probe_body(status, fields).err()
        };

        let checked = Queue::Worker.run(check).await;
        checked.map_err(|_| Failure::inconclusive("oncegate is shutting down"))
    }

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
