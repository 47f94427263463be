//! Runs a third-party server as a child process.

use std::{
    net::{SocketAddr, TcpStream},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::http1::DEADLINE;

/// A running server, which is stopped on drop.
pub(crate) struct Server(Child);

impl Server {
    /// Starts `command` and waits until it listens on `address`.
    pub(crate) fn start(command: &mut Command, address: SocketAddr) -> Self {
        let child = command.stdin(Stdio::null()).spawn();
        let mut server =
            Self(child.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}")));
        let deadline = Instant::now() + DEADLINE * 6;
        while TcpStream::connect(address).is_err() {
            assert_eq!(server.0.try_wait().unwrap(), None, "{command:?} exited");
            assert!(
                Instant::now() < deadline,
                "{command:?} does not listen on {address}"
            );
            thread::sleep(Duration::from_millis(20));
        }
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // SIGKILL would leave worker processes running. SIGTERM is repeated, because nginx misses
        // one that arrives just before it waits for events.
        let mut next_signal = Instant::now();
        while let Ok(None) = self.0.try_wait() {
            if Instant::now() >= next_signal {
                let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
                next_signal += Duration::from_secs(5);
            }
            thread::sleep(Duration::from_millis(20));
        }
    }
}
