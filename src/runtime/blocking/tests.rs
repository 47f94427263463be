//! Tests for the limit on concurrent blocking work.

use std::{pin::pin, sync::mpsc};

use futures_util::future::poll_immediate;

use super::*;

#[tokio::test]
async fn cancelled_work_keeps_its_permit_until_it_ends() {
    static ONE: Semaphore = Semaphore::const_new(1);
    let (finish, finished) = mpsc::channel::<()>();
    assert!(poll_immediate(run_limited(&ONE, move || finished.recv())).await.is_none());
    assert_eq!(ONE.available_permits(), 0);
    let mut next = pin!(run_limited(&ONE, || 7));
    assert!(poll_immediate(&mut next).await.is_none());
    drop(finish);
    assert_eq!(next.await.unwrap(), 7);
}
