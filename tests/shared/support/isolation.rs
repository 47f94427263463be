//! Gives a test a process of its own, which `cargo test` does not, or a network of its own.

use std::{env, process::Command, thread};

use crate::proxy::{as_current_user, as_root};

const IS_CHILD: &str = "ONCEGATE_TEST_CHILD";

/// An address outside `127.0.0.0/8`, so that Redis does not take its clients for local ones.
pub const REMOTE_ADDRESS: &str = "192.0.2.1";

/// Runs `test` in a child process, where it shares no limits or descriptors with other tests.
pub async fn in_child_process(test: impl Future<Output = ()>) {
    if env::var_os(IS_CHILD).is_some() {
        test.await;
        return;
    }

    run_this_test(Command::new("env"));
}

/// Runs `test` in a new network namespace, whose loopback interface also has [`REMOTE_ADDRESS`].
/// This needs root or sudo.
pub fn with_remote_address(test: impl FnOnce()) {
    if env::var_os(IS_CHILD).is_some() {
        test();
        return;
    }

    let setup = format!("ip link set lo up && ip address add {REMOTE_ADDRESS}/32 dev lo");
    let mut unshare = as_root("unshare");
    unshare
        .args(["--net", "sh", "-c", &format!(r#"{setup} && "$@""#), "sh"])
        .args(as_current_user())
        .arg("env");

    // sudo removes the variables with which a test finds its programs.
    let is_needed = |name: &str| {
        matches!(name, "PATH" | "CARGO_BIN_EXE_oncegate") || name.starts_with("ONCEGATE_TEST_")
    };
    for (name, value) in env::vars().filter(|(name, _)| is_needed(name)) {
        unshare.arg(format!("{name}={value}"));
    }
    run_this_test(unshare);
}

/// Starts this program with the name of the calling test, which must pass. `launcher` ends with a
/// call of `env`.
fn run_this_test(mut launcher: Command) {
    let test_name = thread::current().name().unwrap().to_owned();
    let output = launcher
        .arg(format!("{IS_CHILD}=1"))
        .arg(env::current_exe().unwrap())
        .args(["--exact", &test_name])
        .output()
        .unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}{stderr}");
    assert!(stdout.contains("1 passed"), "{stdout}");
}
