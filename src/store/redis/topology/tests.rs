//! Tests for operation deadlines.

use tokio::sync::oneshot;

use super::*;

#[tokio::test]
async fn reply_ready_at_deadline_is_used() {
    let (sender, receiver) = oneshot::channel();
    // This task is runnable but has not been polled when the deadline passes.
    tokio::spawn(async move { sender.send("done") });
    assert_eq!(with_deadline(Instant::now(), pin!(receiver)).await, Some(Ok("done")));
}

#[tokio::test]
async fn pending_operation_times_out() {
    let (_sender, receiver) = oneshot::channel::<()>();
    assert_eq!(with_deadline(Instant::now(), pin!(receiver)).await, None);
}
