//! Runs a real client in a child process.
//!
//! The scripts in `clients/` read one JSON object per line: `url` and `amount`, and where needed
//! `token`, `key`, `account`, `origin`, `credentials` and `recipe`. Without a `key`, the client
//! generates one. Each line makes one payment, including the client's own retries. The reply is a
//! line with the payment's ID or the caller's error.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
};

use serde_json::Value;

use crate::{
    support::{
        http1::DEADLINE,
        repo::read_repo_file,
        upstream::{Script, Upstream},
    },
    tools,
};

/// A client process, which exits when this is dropped.
pub(crate) struct Client {
    child: Child,
    results: mpsc::Receiver<String>,
}

impl Client {
    pub(crate) fn node(name: &str) -> Self {
        Self::spawn(tools::node("clients/driver.js").arg(name))
    }

    pub(crate) fn python(name: &str) -> Self {
        Self::spawn(tools::python().args(["clients/driver.py", name]))
    }

    pub(crate) fn spawn(command: &mut Command) -> Self {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let (sender, results) = mpsc::channel();
        thread::spawn(move || {
            lines
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        Self { child, results }
    }

    /// Starts a payment without waiting for its result.
    pub(crate) fn begin(&self, call: &Value) {
        writeln!(self.child.stdin.as_ref().unwrap(), "{call}").unwrap();
    }

    /// Returns the result of the payment if it has ended.
    pub(crate) fn try_result(&self) -> Option<String> {
        self.results.try_recv().ok()
    }

    pub(crate) fn result(&self) -> String {
        self.results
            .recv_timeout(DEADLINE * 6)
            .expect("the client reported no result")
    }

    pub(crate) fn pay(&self, call: &Value) -> String {
        self.begin(call);
        self.result()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        if thread::panicking() {
            let _ = self.child.kill();
        }
        // `wait` closes standard input, which ends the script.
        let _ = self.child.wait();
    }
}

/// Starts a server for an empty web page. Its URL is the `origin` of a browser's requests.
pub(crate) fn web_page() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        exchange.respond(
            200,
            &[("Content-Type", "text/html")],
            b"<!doctype html><title>Shop</title>",
        );
    }))
}

pub(crate) fn post_once() -> String {
    read_repo_file("docs/examples/browser/post-once.js")
}

pub(crate) fn curl_script() -> String {
    read_repo_file("docs/examples/pay.sh")
}
