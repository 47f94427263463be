//! Enforces the header, idle and write-stall timeouts of a client connection.
//!
//! `header_timeout` starts at the first byte of a request, and `idle_timeout` applies between
//! requests. hyper's `header_read_timeout` cannot separate the two, because it also runs while a
//! keep-alive connection is idle.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use tokio::time::{Instant, Sleep};

use super::activity::Activity;

/// A future that drives a hyper connection until it closes, times out, or is idle long enough to
/// free its buffers.
pub(super) struct TimedConnection<C> {
    connection: Pin<Box<C>>,
    activity: Arc<Activity>,
    /// Wakes the task to check the deadlines. It may fire before any is due. It is reset only if it
    /// has fired or would fire too late, so most requests never reset it.
    timer: Pin<Box<Sleep>>,
}

impl<C> TimedConnection<C> {
    pub(super) fn new(connection: C, activity: Arc<Activity>) -> Self {
        let timer = Box::pin(tokio::time::sleep(activity.shortest_timeout()));
        Self {
            connection: Box::pin(connection),
            activity,
            timer,
        }
    }

    pub(super) fn into_inner(self) -> C
    where
        C: Unpin,
    {
        *Pin::into_inner(self.connection)
    }

    pub(super) fn connection(&mut self) -> Pin<&mut C> {
        self.connection.as_mut()
    }
}

/// Why a [`TimedConnection`] completed.
#[derive(Debug)]
pub(super) enum StopReason {
    /// The connection ended. Without an error, all output was sent.
    Closed(hyper::Result<()>),
    TimedOut,
    /// The connection is still open, but has been idle long enough to free its buffers.
    Idle,
}

impl<C: Future<Output = hyper::Result<()>>> Future for TimedConnection<C> {
    type Output = StopReason;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<StopReason> {
        if let Poll::Ready(result) = self.connection.as_mut().poll(cx) {
            return Poll::Ready(StopReason::Closed(result));
        }

        // The deadlines are checked after the poll above, because it updates `activity`.
        loop {
            // While a request is being served there is no deadline, so the checks below are
            // skipped. If the timer has fired, they still run, in order to reset it.
            if self.activity.is_serving() {
                ready!(self.timer.as_mut().poll(cx));
            }

            let now = Instant::now();
            let time_out_at = self.activity.deadline();
            if time_out_at.is_some_and(|deadline| deadline <= now) {
                return Poll::Ready(StopReason::TimedOut);
            }
            let park_at = self.activity.park_deadline();
            if park_at.is_some_and(|deadline| deadline <= now) {
                return Poll::Ready(StopReason::Idle);
            }

            let next_check = match (time_out_at, park_at) {
                (Some(time_out_at), Some(park_at)) => time_out_at.min(park_at),
                (Some(deadline), None) | (None, Some(deadline)) => deadline,
                // There is no deadline now, but there will be one when the request has ended.
                (None, None) => now + self.activity.shortest_timeout(),
            };
            if self.timer.is_elapsed() || next_check < self.timer.deadline() {
                self.timer.as_mut().reset(next_check);
            }
            ready!(self.timer.as_mut().poll(cx));
        }
    }
}
