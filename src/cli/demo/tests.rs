//! Tests of `cli::demo`.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn demo_checks_pass() {
    assert!(run_demo(false).await.expect("demo runs"));
}

#[test]
fn temp_dir_is_removed_on_drop() {
    let dir = TempDir::create().expect("a temporary directory");
    let path = dir.path().to_owned();
    std::fs::write(path.join("x"), "x").expect("written");
    drop(dir);
    assert!(!path.exists());
}
