//! Runs the example API of the quick start.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
};

use crate::repo::repo_root;

pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts the example API on a free port, and returns it with its URL.
pub fn start_example_api() -> (KillOnDrop, String) {
    let script = repo_root().join("docker/legacy_api.py");
    let address = [("HOST", "127.0.0.1"), ("PORT", "0")];
    let mut api = KillOnDrop(
        Command::new("python3")
            .arg(script)
            .envs(address)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    let mut banner = String::new();
    BufReader::new(api.0.stdout.as_mut().unwrap())
        .read_line(&mut banner)
        .unwrap();
    (api, banner.split_whitespace().last().unwrap().to_owned())
}
