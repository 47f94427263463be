//! Runs `oncegate drill` for a client that the test controls.

use std::{
    io::{BufRead, BufReader, Read, Write},
    process::{Child, ChildStdout, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::{
    http1::Address,
    panics::CheckedStderr,
    proxy::{binary, without_settings},
};

/// A running drill, killed on drop.
pub struct Drill {
    pub url: String,
    pub address: Address,
    child: Child,
    stdout: BufReader<ChildStdout>,
    _stderr: CheckedStderr,
}

impl Drill {
    pub fn start(target: &Address, operations: usize, args: &[&str]) -> Self {
        Self::spawn(Self::command(&format!("http://{}", target.tcp()), operations).args(args))
    }

    /// Starts a drill with `--fault unknown`, whose command runs until [`Self::end_command`].
    pub fn start_unknown(target: &Address) -> Self {
        let script = "read code; exit $code";
        Self::start(target, 1, &["--fault=unknown", "--", "sh", "-c", script])
    }

    pub fn end_command(&mut self, exit_code: u8) -> &mut Self {
        writeln!(self.child.stdin.as_ref().unwrap(), "{exit_code}").unwrap();
        self
    }

    pub fn command(target_url: &str, operations: usize) -> Command {
        let mut command = Command::new(binary());
        without_settings(&mut command)
            .args(["drill", "--target", target_url])
            .args(["--operations", &operations.to_string()]);
        command
    }

    pub fn spawn(command: &mut Command) -> Self {
        let stderr = CheckedStderr::new();
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr.stdio())
            .spawn()
            .unwrap();
        let mut stdout = BufReader::new(child.stdout.take().unwrap());

        let mut banner = String::new();
        stdout.read_line(&mut banner).unwrap();
        let url = banner.split(' ').nth(1).expect("the drill prints its URL");

        Self {
            url: url.to_owned(),
            address: Address::Tcp(url.trim_start_matches("http://").parse().unwrap()),
            child,
            stdout,
            _stderr: stderr,
        }
    }

    pub fn ctrl_c(&mut self) -> &mut Self {
        kill_process(Pid::from_child(&self.child), Signal::INT).unwrap();
        self
    }

    /// Discards the output up to a line that contains `text`.
    pub fn wait_for(&mut self, text: &str) {
        let mut lines = self.stdout.by_ref().lines();
        assert!(lines.any(|line| line.unwrap().contains(text)), "{text}");
    }

    /// Waits for the drill to end with exactly these failures, and returns its output.
    #[track_caller]
    pub fn expect_failures(&mut self, expected: &[&str]) -> String {
        let mut output = String::new();
        self.stdout.read_to_string(&mut output).unwrap();

        let failures: Vec<_> = output
            .lines()
            .filter_map(|line| line.strip_prefix("failed: "))
            .collect();
        assert_eq!(failures, expected, "{output}");

        let code = self.child.wait().unwrap().code();
        assert_eq!(code, Some(i32::from(!expected.is_empty())), "{output}");
        output
    }

    /// Ends the drill, which must pass.
    #[track_caller]
    pub fn expect_pass(mut self) {
        self.ctrl_c().expect_failures(&[]);
    }
}

impl Drop for Drill {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
