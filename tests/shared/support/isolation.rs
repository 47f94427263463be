//! Gives a test a process of its own, which `cargo test` does not.

use std::{env, process::Command, thread};

/// Runs `test` in a child process, where it shares no limits or descriptors with other tests. The
/// child is this program, started with the name of the calling test.
pub async fn in_child_process(test: impl Future<Output = ()>) {
    const IS_CHILD: &str = "ONCEGATE_TEST_CHILD";

    if env::var_os(IS_CHILD).is_some() {
        test.await;
        return;
    }

    let test_name = thread::current().name().unwrap().to_owned();
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", &test_name])
        .env(IS_CHILD, "1")
        .output()
        .unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}");
    assert!(stdout.contains("1 passed"), "{stdout}");
}
