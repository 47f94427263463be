//! Waits for the head of the upstream's response to a protected request.
//!
//! Two deadlines apply. After `response_timeout`, the client gets a 504, but the wait continues so
//! that a retry can get the response. After `max_execution`, the wait ends.

use std::{
    mem,
    pin::{Pin, pin},
};

use http::Response;
use oncegate_core::idempotency::UnknownReason;
use tokio::time::Instant;

use crate::{
    runtime::shutdown::{Phase, Shutdown},
    upstream::{SendError, UpstreamBody},
};

/// The 504 that tells the client that `response_timeout` has passed. A request can be tried twice,
/// and both waits share one notice, so that the client gets it at most once.
pub(super) enum TimeoutNotice<F> {
    /// Calling the function sends the 504.
    Unsent(F),
    Sent,
}

impl<F: FnOnce()> TimeoutNotice<F> {
    fn is_sent(&self) -> bool {
        match self {
            Self::Unsent(_) => false,
            Self::Sent => true,
        }
    }

    fn send(&mut self) {
        match mem::replace(self, Self::Sent) {
            Self::Unsent(send) => send(),
            Self::Sent => {}
        }
    }
}

/// What has ended the wait.
#[must_use]
pub(super) enum WaitEnd {
    /// The response head arrived.
    Response(Box<Response<UpstreamBody>>),
    /// The connection returned an error, which says how much of the request was sent.
    ConnectionError(Box<SendError>),
    /// `max_execution` or the shutdown grace period expired.
    GaveUp(UnknownReason),
}

/// Polls `sending` until it ends, `execution_deadline` passes or the shutdown grace period expires.
/// Sends `notice` if `response_deadline` passes before that.
pub(super) async fn wait(
    mut sending: Pin<&mut impl Future<Output = Result<Response<UpstreamBody>, SendError>>>,
    notice: &mut TimeoutNotice<impl FnOnce()>,
    response_deadline: Instant,
    execution_deadline: Instant,
    shutdown: &Shutdown,
) -> WaitEnd {
    // One timer serves both deadlines, since nearly all responses arrive before either.
    let first_deadline = if notice.is_sent() {
        execution_deadline
    } else {
        response_deadline.min(execution_deadline)
    };
    let mut timer = pin!(tokio::time::sleep_until(first_deadline));
    let mut grace_expired = pin!(shutdown.reached(Phase::GraceExpired));

    loop {
        // A response that has arrived takes priority over timeouts and shutdown.
        tokio::select! {
            biased;
            result = &mut sending => {
                return match result {
                    Ok(response) => WaitEnd::Response(Box::new(response)),
                    Err(error) => WaitEnd::ConnectionError(Box::new(error)),
                };
            }
            () = &mut grace_expired => return WaitEnd::GaveUp(UnknownReason::Shutdown),
            () = &mut timer => {}
        }

        // The timer has fired. If the notice is already sent, it fired for `execution_deadline`.
        let is_execution_over = notice.is_sent() || Instant::now() >= execution_deadline;
        if is_execution_over {
            return WaitEnd::GaveUp(UnknownReason::UpstreamTimeout);
        }

        notice.send();
        timer.as_mut().reset(execution_deadline);
    }
}
