//! *Admits* a request: chooses its route, and decides whether to protect, reject, shadow or pass it
//! through. That decision is its [`Admission`].
//!
//! Every request is first admitted by its head alone. It is admitted again with its body if:
//!
//! - A route's `when`, the conditions that select the route, tests a field of the body. The first
//!   admission is then the one for a body in which that field cannot be read.
//! - An enforcing route has its key in the body. The first admission is then `NeedsBody`.
//!
//! If the first admission is [enforced](is_enforced), a body that takes too much time or memory is
//! rejected. Otherwise reading stops, and the request is forwarded without testing `when`. A body
//! that turns out to be truncated is rejected in both cases.

use std::sync::Arc;

use bytes::Bytes;
use oncegate_core::{
    idempotency::{
        Admission, CancelHeader, PassthroughReason, Rejection, message::request::is_grpc,
        policy::Mode,
    },
    routes::Route,
};

use crate::{
    proxy::{
        access_log::AccessLog,
        body::{self, PeekEnd, Upload},
        protect::operation,
        request::{RequestContext, request_head},
    },
    runtime::blocking,
};

/// Why the body is read before the request is admitted again.
#[derive(Clone, Copy)]
enum BodyNeed {
    /// A `when` condition needs it. At most `limit` bytes are read.
    When { limit: u64 },
    /// An enforcing route has its key in the body.
    Key,
}

/// The result of [`admit`].
pub(super) struct Admitted {
    pub(super) route: Arc<Route>,
    pub(super) admission: Admission,
    /// What has been read of the body, if anything. For a protected request, that is all of it.
    pub(super) buffered: Option<Bytes>,
}

impl Admitted {
    fn reject(self, rejection: Rejection) -> Self {
        Self {
            admission: Admission::Reject(rejection),
            buffered: None,
            ..self
        }
    }

    /// Adjusts a first admission that is not enforced, when the proxy has given up on reading the
    /// body for `when`. The `PassthroughReason` determines how the request is counted.
    fn with_when_untested(self, buffered: Option<Bytes>) -> Self {
        let admission = match self.admission {
            // The shadow route may not be the request's route, so it must predict nothing.
            Admission::Shadow(_) | Admission::NeedsBody => {
                Admission::Passthrough(PassthroughReason::NotObserved)
            }
            // `Undecided` means that the request has no key and an unreadable `when` field. Only
            // the missing key is certain here, because the body may be valid.
            Admission::Passthrough(PassthroughReason::Undecided) => {
                Admission::Passthrough(PassthroughReason::NoKey)
            }
            other @ (Admission::Passthrough(_) | Admission::Protect(_) | Admission::Reject(_)) => {
                other
            }
        };
        Self {
            route: self.route,
            admission,
            buffered,
        }
    }
}

/// Admits a request. Records its route in `access`, and starts its trace span if it is enforced.
///
/// The result is [`Admission::NeedsBody`] in two cases, in which the key is not read from the body:
/// on a shadow route, which reads it later, and during shutdown (`is_draining`), when the request
/// will be rejected anyway.
pub(super) async fn admit(
    context: &RequestContext,
    upload: &mut impl Upload,
    is_draining: bool,
    access: &mut AccessLog,
) -> Admitted {
    let config = &context.config;
    let head = request_head(&context.inbound);

    let no_body = None;
    let routed = config.routes.admit(&head, no_body);
    let mut admitted = Admitted {
        route: Arc::clone(routed.route),
        admission: routed.admission,
        buffered: None,
    };
    let Admitted {
        route, admission, ..
    } = &admitted;
    access.set_route(route, config, &context.inbound, admission);

    let key_needs_body =
        matches!(admission, Admission::NeedsBody) && route.policy.mode == Mode::Enforce;
    let limit_for_when = routed.body_limit;
    let body_need = match limit_for_when {
        Some(limit) => Some(BodyNeed::When { limit }),
        None if key_needs_body && !is_draining => Some(BodyNeed::Key),
        None => None,
    };
    if let Some(need) = body_need {
        // The future is boxed, so that other requests do not reserve memory for it.
        let reading = read_and_admit(context, admitted, need, upload, access);
        admitted = Box::pin(reading).await;
    }

    if is_enforced(&admitted.route, &admitted.admission) {
        access.start_span(&admitted.route, context);
    }

    // A header such as `X-HTTP-Method-Override` can make the upstream use another method than the
    // one that chose the route. The request is rejected if that would bypass `key.required`.
    admitted.admission = config
        .routes
        .check_method_override(&head, admitted.admission);

    // A request with `Idempotency-Cancel` must never be forwarded. `cancel.admit` therefore rejects
    // it if it would be passed through or shadowed.
    access.is_cancellation = context.cancel != CancelHeader::Absent;
    admitted.admission = context
        .cancel
        .admit(&admitted.route.policy, admitted.admission);
    admitted
}

/// Returns whether a request is *enforced*: its route is in enforce mode, and does not pass it
/// through.
pub(super) fn is_enforced(route: &Route, admission: &Admission) -> bool {
    match admission {
        Admission::Passthrough(_) => false,
        Admission::Protect(_)
        | Admission::Reject(_)
        | Admission::Shadow(_)
        | Admission::NeedsBody => route.policy.mode == Mode::Enforce,
    }
}

/// Reads the body, and admits the request again. `by_head` is the first admission.
async fn read_and_admit(
    context: &RequestContext,
    by_head: Admitted,
    need: BodyNeed,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> Admitted {
    let limit = match need {
        BodyNeed::When { limit } => limit,
        BodyNeed::Key => by_head.route.policy.max_request_body,
    };

    if is_enforced(&by_head.route, &by_head.admission) {
        let read = operation::read_body(context, limit, upload, access).await;
        return match read {
            Ok(body) => admit_with_body(context, by_head, body, access).await,
            // A `when` field cannot be read from a body over the limit, and `by_head` is already
            // the admission for that case.
            Err(Rejection::RequestTooLarge { .. }) if matches!(need, BodyNeed::When { .. }) => {
                by_head
            }
            Err(rejection) => by_head.reject(rejection),
        };
    }

    // The request is not enforced, so the body is needed only for `when`. A gRPC body is not read,
    // because its client may wait for a response before it ends the body.
    if is_grpc(&context.inbound.parts.headers) {
        return by_head.with_when_untested(None);
    }

    // No limit may reject a request that is not enforced. `peek` therefore stops at a limit and
    // returns what it has read. It fails only if the body is truncated.
    let timeout = context.config.settings.body_timeout;
    let peeked = match body::peek(upload, limit, timeout, &context.proxy.routing_memory).await {
        Ok(peeked) => peeked,
        Err(rejection) => return by_head.reject(rejection),
    };
    match peeked.end {
        PeekEnd::Whole => admit_with_body(context, by_head, peeked.bytes, access).await,
        PeekEnd::Interrupted => by_head.with_when_untested(Some(peeked.bytes)),
        // `by_head` is already the admission for a `when` field that cannot be read.
        PeekEnd::TooLarge => Admitted {
            buffered: Some(peeked.bytes),
            ..by_head
        },
    }
}

/// Admits a request whose whole `body` has been read.
async fn admit_with_body(
    context: &RequestContext,
    by_head: Admitted,
    body: Bytes,
    access: &mut AccessLog,
) -> Admitted {
    let config = Arc::clone(&context.config);
    let inbound = Arc::clone(&context.inbound);
    let length = body.len();
    let decide = move || {
        let routed = config.routes.admit(&request_head(&inbound), Some(&body));
        Admitted {
            route: Arc::clone(routed.route),
            admission: routed.admission,
            buffered: Some(body),
        }
    };

    // All but small bodies are parsed on another thread, which can fail during shutdown.
    let decided = blocking::run_for_body(length, decide).await;
    let admitted = decided.unwrap_or_else(|_| by_head.reject(Rejection::Draining));

    access.set_route(
        &admitted.route,
        &context.config,
        &context.inbound,
        &admitted.admission,
    );
    admitted
}
