//! *Admits* a request: chooses its route, and decides whether to protect, reject, shadow or pass it
//! through. That decision is its [`Admission`].
//!
//! Every request is first admitted by its head alone, which gives the result `by_head`. In two
//! cases, the body is then read and the request is admitted again:
//!
//! - The route is certain and enforcing, and its key depends on the body.
//! - Several routes are possible, because a `when` condition, such as `json:/op=pay`, tests the
//!   body. `by_head` is then the decision for a request whose route cannot be determined. It
//!   rejects the request if one of those routes is enforcing and might protect or reject it, and
//!   otherwise forwards it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::HeaderMap;
use oncegate_core::{
    idempotency::{
        Admission, CancelHeader, Message, PassthroughReason, Rejection,
        identity::key::KeyError,
        message::request::is_grpc,
        policy::{MatchBudget, Mode},
    },
    routes::Route,
};
use tokio::time::Instant;

use crate::{
    answer::Answer,
    proxy::{
        ConfigSnapshot,
        access_log::{AccessLog, ClientIds},
        body::{self, PeekEnd, Upload},
        matching::Queue,
        observe::{missed_when, tally::Counters},
        protect::{operation, parsed_body::ParsedBody},
        request::{RequestContext, request_head},
    },
    telemetry::{
        otlp::{RequestInfo, RequestSpan},
        trace_context::TraceContext,
    },
};

pub(super) struct Admitted {
    pub(super) route: Arc<Route>,
    pub(super) admission: Admission,
    /// What has been read of the body of a request that is not protected.
    pub(super) buffered: Option<Bytes>,
    /// The body of a protected request, if it has been read.
    pub(super) parsed: Option<Box<ParsedBody>>,
}

impl Admitted {
    fn reject(self, rejection: Rejection) -> Self {
        Self {
            admission: Admission::Reject(rejection),
            buffered: None,
            ..self
        }
    }
}

/// How a request is admitted before its body has been read.
struct ByHead {
    admitted: Admitted,
    /// See [`Routed::body_limit`](oncegate_core::routes::Routed::body_limit).
    body_limit: Option<u64>,
}

impl ByHead {
    fn new(route: &Arc<Route>, admission: Admission, body_limit: Option<u64>) -> Self {
        let admitted = Admitted {
            route: Arc::clone(route),
            admission,
            buffered: None,
            parsed: None,
        };
        Self {
            admitted,
            body_limit,
        }
    }

    async fn decide(context: &RequestContext) -> Self {
        let config = Arc::clone(&context.config);
        let inbound = Arc::clone(&context.inbound);
        let decide = move |budget: MatchBudget| {
            let (head, no_body) = (request_head(&inbound), None);
            let routed = budget.run(|| config.routes.admit(&head, no_body))?;
            missed_when::record(&config, &routed, &head, no_body);

            Some(Self::new(routed.route, routed.admission, routed.body_limit))
        };

        let queue = Queue::WhileConnected(&*context.client);
        let decided = queue.parse_and_match(0, decide).await;
        decided.unwrap_or_else(|rejection| {
            let defaults = &context.config.routes.defaults;
            Self::new(defaults, Admission::Reject(rejection), None)
        })
    }
}

pub(super) fn is_enforced(route: &Route, admission: &Admission) -> bool {
    match admission {
        Admission::Passthrough(_) => false,
        Admission::Protect(_)
        | Admission::Reject(_)
        | Admission::Shadow(_)
        | Admission::NeedsBody => route.policy.mode == Mode::Enforce,
    }
}

/// Returns whether the client has sent a key, valid or not, to a route that enforces.
pub(super) fn has_enforced_key(context: &RequestContext, admission: &Admission) -> bool {
    let route = context.route();
    match admission {
        Admission::Protect(key) => !key.is_request_hash(),
        Admission::Passthrough(_) | Admission::Shadow(_) => false,
        Admission::Reject(_) | Admission::NeedsBody if !route.is_enforcing() => false,
        Admission::Reject(Rejection::KeyInvalid(error))
            if !matches!(
                error,
                KeyError::Unreadable(_) | KeyError::NotNormalized | KeyError::BodyTooLarge(_)
            ) =>
        {
            true
        }
        // The body has not been read, or cannot be, so only a key in the head is certain.
        Admission::Reject(_) | Admission::NeedsBody => {
            let head = Message::request(&request_head(&context.inbound), b"");
            let mut fields = route.policy.key.fields();
            fields.any(|field| field.extract(&head) != Ok(None))
        }
    }
}

/// Returns whether a route that enforces `key.required` rejects the request. Its retry is then
/// protected or rejected too, even if it has no key or its body has not been read.
pub(super) fn is_rejected_with_key_required(
    context: &RequestContext,
    admission: &Admission,
) -> bool {
    let route = context.route();
    matches!(admission, Admission::Reject(_)) && route.is_enforcing() && route.policy.key.required
}

/// Admits a request. Records its route in `access`, and starts its trace span if it is enforced.
///
/// The result can still be [`Admission::NeedsBody`] in two cases. A shadow route looks for the key
/// later, while it forwards the body. During shutdown (`is_draining`), the request will be rejected
/// whatever its key is.
pub(super) async fn admit(
    context: &RequestContext,
    upload: &mut impl Upload,
    is_draining: bool,
    access: &mut AccessLog,
) -> Admitted {
    let ByHead {
        mut admitted,
        body_limit,
    } = ByHead::decide(context).await;
    record_route(&admitted, context, access);

    let (config, headers) = (&context.config, &context.inbound.parts.headers);

    // The futures are boxed, so that other requests do not reserve memory for them.
    let is_enforced_by_head = is_enforced(&admitted.route, &admitted.admission);
    let is_key_in_body = matches!(admitted.admission, Admission::NeedsBody);
    if body_limit.is_some() || is_key_in_body {
        // The client may leave while its body is read.
        access.recent_answers =
            recent_answers(config, &admitted.route, &admitted.admission, headers);
    }
    if let Some(limit) = body_limit {
        // Several routes are possible. Choosing one needs the body, of at most `limit` bytes.
        admitted = if is_enforced_by_head {
            Box::pin(read_for_when(context, admitted, limit, upload, access)).await
        } else {
            Box::pin(peek_for_when(context, admitted, limit, upload, access)).await
        };
    } else if is_key_in_body && is_enforced_by_head && !is_draining {
        admitted = Box::pin(read_for_key(context, admitted, upload, access)).await;
    }

    if is_enforced(&admitted.route, &admitted.admission) {
        access.span = start_span(&admitted.route, context, access.client_ids.trace);
    }

    // A header such as `X-HTTP-Method-Override` can make the upstream use another method than the
    // one that chose the route. The request is rejected if that would bypass `key.required`.
    let head = request_head(&context.inbound);
    admitted.admission = config
        .routes
        .check_method_override(&head, admitted.admission);

    // Forwarding a cancellation would execute the operation. `cancel.admit` therefore rejects it if
    // it would be passed through or shadowed.
    access.is_cancellation = context.cancel != CancelHeader::Absent;
    admitted.admission = context
        .cancel
        .admit(&admitted.route.policy, admitted.admission);

    access.recent_answers = recent_answers(config, &admitted.route, &admitted.admission, headers);
    admitted
}

fn record_route(admitted: &Admitted, context: &RequestContext, access: &mut AccessLog) {
    let (route, request) = (&admitted.route, &context.inbound.parts);
    access.route = Some(Arc::clone(route));
    access.route_metrics = Some(Arc::clone(context.config.route_metrics(route)));
    access.client_ids = ClientIds::loggable(&route.policy.key, request, &admitted.admission);
}

/// Returns where the report counts a request's answer. It does so only if the request has a key,
/// may have one in an unparsed body, would have one if it had a caller, or is refused.
pub(super) fn recent_answers(
    config: &ConfigSnapshot,
    route: &Route,
    admission: &Admission,
    headers: &HeaderMap,
) -> Option<Arc<Counters<Answer>>> {
    let is_counted = match admission {
        Admission::Protect(_)
        | Admission::Reject(_)
        | Admission::NeedsBody
        | Admission::Passthrough(PassthroughReason::NoCaller)
        | Admission::Shadow(Ok(_) | Err(Rejection::KeyInvalid(_))) => true,
        Admission::Passthrough(_) | Admission::Shadow(Err(_)) => {
            config.settings.has_key_header(headers)
        }
    };
    is_counted.then(|| Arc::clone(config.recent_answers(route)))
}

fn start_span(
    route: &Route,
    context: &RequestContext,
    parent: Option<TraceContext>,
) -> RequestSpan {
    let request = &context.inbound.parts;
    context.config.tracer.start_request(|| RequestInfo {
        method: &request.method,
        parent,
        route: &route.name.0,
        template: route.template(),
        is_tls: context.client.is_encrypted(),
        version: request.version,
        started: context.inbound.arrived,
    })
}

/// Reads the body to test `when`, for a request that may belong to an enforcing route. A body that
/// is truncated, or takes too much time or memory, is rejected.
async fn read_for_when(
    context: &RequestContext,
    by_head: Admitted,
    limit: u64,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> Admitted {
    let started = Instant::now();
    let read = operation::read_body(context, limit, upload, access).await;
    match read {
        Ok(body) => admit_with_body(context, by_head, body, started.elapsed(), access).await,
        // The route cannot be determined, and `by_head` is already the rejection that says so.
        Err(Rejection::RequestTooLarge { .. }) => by_head,
        Err(rejection) => by_head.reject(rejection),
    }
}

/// Reads the body to test `when`, for a request that no enforcing route would protect or reject.
///
/// Such a request must be forwarded even if its body exceeds a limit on size, time or memory.
/// Reading then stops, and the bytes so far are kept for forwarding. A truncated body is rejected.
async fn peek_for_when(
    context: &RequestContext,
    by_head: Admitted,
    limit: u64,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> Admitted {
    // A gRPC body is not read, because its client may wait for a response before it ends the body.
    if is_grpc(&context.inbound.parts.headers) {
        return admit_without_testing_when(by_head, None);
    }

    let timeout = context.config.settings.body_timeout;
    let started = Instant::now();
    let peeked = match body::peek(upload, limit, timeout, &context.proxy.routing_memory).await {
        Ok(peeked) => peeked,
        Err(truncated) => return by_head.reject(truncated),
    };

    match peeked.end {
        PeekEnd::Whole => {
            access.request_bytes = Some(peeked.bytes.len());
            admit_with_body(context, by_head, peeked.bytes, started.elapsed(), access).await
        }
        // The route can never be determined for this body, which is what `by_head` says.
        PeekEnd::TooLarge => Admitted {
            buffered: Some(peeked.bytes),
            ..by_head
        },
        // Time or memory ran out, although nothing may be wrong with the body.
        PeekEnd::Interrupted => admit_without_testing_when(by_head, Some(peeked.bytes)),
    }
}

/// Admits a request that is not enforced, after the proxy has given up on reading its body for
/// `when`.
///
/// `by_head` would forward the request too, but would report it as having an unreadable `when`
/// field. The body may be valid, so this changes how the request is counted.
fn admit_without_testing_when(by_head: Admitted, buffered: Option<Bytes>) -> Admitted {
    let admission = match by_head.admission {
        // The body might have selected another route, so this shadow route must predict nothing.
        Admission::Shadow(_) | Admission::NeedsBody => {
            Admission::Passthrough(PassthroughReason::NotObserved)
        }
        // `Undecided` means "no key, and an unreadable `when` field". Only "no key" is certain.
        Admission::Passthrough(PassthroughReason::Undecided) => {
            Admission::Passthrough(PassthroughReason::NoKey)
        }
        other @ (Admission::Passthrough(_) | Admission::Protect(_) | Admission::Reject(_)) => other,
    };

    Admitted {
        route: by_head.route,
        admission,
        buffered,
        parsed: None,
    }
}

/// Reads the body of an enforced request, and admits it again to find its key. A body that cannot
/// be read to its end is rejected.
async fn read_for_key(
    context: &RequestContext,
    by_head: Admitted,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> Admitted {
    let limit = by_head.route.policy.max_request_body;
    let started = Instant::now();
    let read = operation::read_body(context, limit, upload, access).await;
    match read {
        Ok(body) => admit_with_body(context, by_head, body, started.elapsed(), access).await,
        Err(rejection) => by_head.reject(rejection),
    }
}

async fn admit_with_body(
    context: &RequestContext,
    by_head: Admitted,
    body: Bytes,
    upload_time: Duration,
    access: &mut AccessLog,
) -> Admitted {
    let config = Arc::clone(&context.config);
    let inbound = Arc::clone(&context.inbound);
    let is_route_certain = by_head.admission == Admission::NeedsBody;
    let expected = is_route_certain.then(|| Arc::clone(&by_head.route));
    let length = body.len();
    let decide = move |budget: MatchBudget| {
        let head = request_head(&inbound);
        let scan = config.routes.scan(expected.as_deref(), &head, &body);
        let fields = &scan.fields;
        let routed = budget.run(|| config.routes.admit(&head, Some(fields)))?;
        missed_when::record(&config, &routed, &head, Some(fields));

        let (buffered, parsed) = if let Admission::Protect(key) = &routed.admission {
            let route = routed.route;
            let fingerprint = scan.fingerprint(route, &head, key);
            let mut parsed = ParsedBody::new(route, &head, key, body.clone(), fingerprint, fields);
            parsed.upload_time = upload_time;
            (None, Some(Box::new(parsed)))
        } else {
            (Some(body.clone()), None)
        };
        Some(Admitted {
            route: Arc::clone(routed.route),
            admission: routed.admission,
            buffered,
            parsed,
        })
    };

    let queue = Queue::WhileConnected(&*context.client);
    let decided = queue.parse_and_match(length, decide).await;
    let admitted = decided.unwrap_or_else(|rejection| by_head.reject(rejection));

    record_route(&admitted, context, access);
    admitted
}
