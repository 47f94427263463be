//! Suppresses one redundant wake-up per HTTP/1.1 body.
//!
//! hyper wakes the connection task whenever a body frame is consumed, so that it reads the next one. It also does so
//! after the last frame, which costs an extra poll of the connection. Wrapping the connection in [`WakeFilter`] and
//! reading its bodies with [`poll_frame`] discards that wake-up and delivers all others.

use std::{
    cell::Cell,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
};

use http_body::{Body, Frame};

/// Wraps an HTTP/1.1 connection future so that [`poll_frame`] can intercept its wake-ups.
#[derive(Debug)]
pub struct WakeFilter<C> {
    connection: C,
    /// The task's own waker, and the relay waker passed to the connection in its place.
    wakers: Option<(Waker, Waker)>,
}

impl<C> WakeFilter<C> {
    /// Wraps `connection`.
    pub fn new(connection: C) -> Self {
        Self { connection, wakers: None }
    }

    /// Returns a mutable reference to the wrapped connection.
    pub fn get_mut(&mut self) -> &mut C {
        &mut self.connection
    }

    /// Returns the wrapped connection.
    pub fn into_inner(self) -> C {
        self.connection
    }
}

impl<C: Future + Unpin> Future for WakeFilter<C> {
    type Output = C::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<C::Output> {
        let Self { connection, wakers } = &mut *self;
        let cached = wakers.take().filter(|(task, _)| task.will_wake(cx.waker()));
        let (_, relay) = wakers.insert(cached.unwrap_or_else(|| {
            let task = cx.waker();
            (task.clone(), Waker::from(Arc::new(RelayWaker(task.clone()))))
        }));
        Pin::new(connection).poll(&mut Context::from_waker(relay))
    }
}

/// Wakes a connection task, or defers the wake-up if this thread is inside [`poll_frame`].
struct RelayWaker(Waker);

/// Whether this thread is polling a body, and the wake-up deferred during that poll, if any.
enum Polling {
    Nothing,
    Body(Option<Arc<RelayWaker>>),
}

thread_local! {
    static POLLING: Cell<Polling> = const { Cell::new(Polling::Nothing) };
}

impl Wake for RelayWaker {
    fn wake(self: Arc<Self>) {
        let mut relay = Some(self);
        // The thread-local is unavailable during thread exit. The wake-up is then delivered immediately.
        let _ = POLLING.try_with(|polling| {
            if let Polling::Body(earlier) = polling.replace(Polling::Nothing) {
                polling.set(Polling::Body(std::mem::replace(&mut relay, earlier)));
            }
        });
        if let Some(relay) = relay {
            relay.0.wake_by_ref();
        }
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.wake_by_ref();
    }
}

/// Defers one wake-up and delivers it on drop, even if the body panics. Holds the previous thread-local state.
struct DeferWakeGuard(Polling);

impl DeferWakeGuard {
    fn begin() -> Self {
        Self(POLLING.replace(Polling::Body(None)))
    }

    /// Discards the deferred wake-up, unless it targets `reader`.
    fn discard_wake(&self, reader: Option<&Waker>) {
        let Polling::Body(Some(relay)) = POLLING.replace(Polling::Body(None)) else { return };
        let relay = Waker::from(relay);
        if reader.is_some_and(|reader| reader.will_wake(&relay)) {
            relay.wake_by_ref();
        }
    }
}

impl Drop for DeferWakeGuard {
    fn drop(&mut self) {
        let before = std::mem::replace(&mut self.0, Polling::Nothing);
        if let Polling::Body(Some(relay)) = POLLING.replace(before) {
            relay.0.wake_by_ref();
        }
    }
}

type NextFrame<B> = Option<Result<Frame<<B as Body>::Data>, <B as Body>::Error>>;

/// The task that reads a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// The task that also polls the body's connection.
    ConnectionTask,
    /// Any other task, possibly that of another connection. It may wake itself while polling, and that wake-up must be
    /// delivered.
    OtherTask,
}

/// Polls `body` for its next frame, without waking the connection if that frame is the last.
pub fn poll_frame<B: Body>(mut body: Pin<&mut B>, cx: &mut Context<'_>, reader: Reader) -> Poll<NextFrame<B>> {
    let guard = DeferWakeGuard::begin();
    let frame = body.as_mut().poll_frame(cx);
    if matches!(frame, Poll::Ready(Some(Ok(_)))) && body.is_end_stream() {
        guard.discard_wake(Some(cx.waker()).filter(|_| reader == Reader::OtherTask));
    }
    drop(guard);
    frame
}

#[cfg(test)]
mod tests;
