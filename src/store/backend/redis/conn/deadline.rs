//! A timeout that does not mistake a stalled thread for a slow server.

use std::{future::poll_fn, pin::Pin, task::Poll};

use tokio::{
    task::yield_now,
    time::{Instant, timeout_at},
};

/// Runs `operation` until `deadline`, and returns `None` if it has not finished by then.
///
/// On a stalled thread, the timer can fire before a reply that arrived in time has been read. This
/// function therefore lets the other tasks run after the deadline, and polls `operation` once more.
pub(crate) async fn with_deadline<T>(
    deadline: Instant,
    mut operation: Pin<&mut impl Future<Output = T>>,
) -> Option<T> {
    if let Ok(result) = timeout_at(deadline, operation.as_mut()).await {
        return Some(result);
    }

    yield_now().await;
    poll_fn(|cx| match operation.as_mut().poll(cx) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn reply_ready_at_deadline_is_used() {
        let (sender, receiver) = oneshot::channel();
        // This task is runnable but has not been polled when the deadline passes.
        tokio::spawn(async move { sender.send("done") });

        let reply = with_deadline(Instant::now(), pin!(receiver)).await;

        assert_eq!(reply, Some(Ok("done")));
    }

    #[tokio::test]
    async fn pending_operation_times_out() {
        let (_sender, receiver) = oneshot::channel::<()>();

        let reply = with_deadline(Instant::now(), pin!(receiver)).await;

        assert_eq!(reply, None);
    }
}
