//! Determines the route of a request and its [`Admission`], and reads the body if either depends
//! on it.
//!
//! The route depends on the body if it has a `when` condition on a body field. The admission
//! depends on it if the key is in the body. Such a request is admitted twice: first by its head
//! alone, and again once its body has been read. Without a body, a `when` on the body counts as
//! unreadable.
//!
//! If the body cannot be read to its end, the result depends on whether the first admission is
//! *enforced*, which means that an enforcing route protects or rejects the request:
//!
//! | The body                        | Enforced             | Not enforced                  |
//! |---------------------------------|----------------------|-------------------------------|
//! | exceeds the limit for `when`    | first admission      | first admission               |
//! | exceeds the limit for the key   | rejected             | (is not read here)            |
//! | takes too much time or memory   | rejected             | forwarded, `when` not tested  |
//! | is truncated                    | rejected             | rejected                      |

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

    /// Returns the result for a request that is forwarded before its `when` has been evaluated.
    ///
    /// The report counts an `Undecided` request as having an unreadable `when` field. This body was
    /// not read to its end and may be valid, so the request is counted only as one without a key. A
    /// request for a shadow route is counted as not observed.
    fn without_evaluation(self, buffered: Option<Bytes>) -> Self {
        let admission = match self.admission {
            Admission::Shadow(_) | Admission::NeedsBody => {
                Admission::Passthrough(PassthroughReason::NotObserved)
            }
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

/// Routes and admits a request, and records its route in `access`. This includes the rules for
/// method overrides and cancellations, and starts the span of an enforced request. The admission is
/// [`Admission::NeedsBody`] only on a shadow route, or if `is_draining`.
pub(super) async fn admit(
    context: &RequestContext,
    upload: &mut impl Upload,
    is_draining: bool,
    access: &mut AccessLog,
) -> Admitted {
    let config = &context.config;
    let head = request_head(&context.inbound);

    let unread_body = None;
    let by_head = config.routes.admit(&head, unread_body);
    let mut admitted = Admitted {
        route: Arc::clone(by_head.route),
        admission: by_head.admission,
        buffered: None,
    };
    let Admitted {
        route, admission, ..
    } = &admitted;
    access.set_route(route, config, &context.inbound, admission);

    let key_needs_body =
        matches!(admission, Admission::NeedsBody) && route.policy.mode == Mode::Enforce;
    let body_need = match by_head.body_limit {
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

    // This rejects a request whose method override header would bypass `key.required`.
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

/// Returns whether the idempotency rules protect or reject a request.
pub(super) fn is_enforced(route: &Route, admission: &Admission) -> bool {
    match admission {
        Admission::Passthrough(_) => false,
        Admission::Protect(_)
        | Admission::Reject(_)
        | Admission::Shadow(_)
        | Admission::NeedsBody => route.policy.mode == Mode::Enforce,
    }
}

/// Reads the body, and admits the request again. `by_head` is the result without the body.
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
            // Such a body makes the `when` unreadable, which is what `by_head` has assumed.
            Err(Rejection::RequestTooLarge { .. }) if matches!(need, BodyNeed::When { .. }) => {
                by_head
            }
            Err(rejection) => by_head.reject(rejection),
        };
    }

    // A gRPC client may wait for a response before it ends its request.
    if is_grpc(&context.inbound.parts.headers) {
        return by_head.without_evaluation(None);
    }

    // No route would protect this request, so no limit may reject it.
    let timeout = context.config.settings.body_timeout;
    let peeked = match body::peek(upload, limit, timeout, &context.proxy.routing_memory).await {
        Ok(peeked) => peeked,
        Err(rejection) => return by_head.reject(rejection),
    };
    match peeked.end {
        PeekEnd::Whole => admit_with_body(context, by_head, peeked.bytes, access).await,
        PeekEnd::Interrupted => by_head.without_evaluation(Some(peeked.bytes)),
        // As above, `by_head` is already the result for a body that is too large.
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

    // The blocking pool is unavailable during shutdown.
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
