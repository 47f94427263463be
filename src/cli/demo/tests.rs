//! Tests of `cli::demo`.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn demo_checks_pass() {
    assert!(run_demo(false).await.expect("demo runs"));
}
