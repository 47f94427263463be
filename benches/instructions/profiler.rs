//! Marks the boundaries between batches of requests.

use std::{
    io::{BufRead, BufReader, Write},
    process::{ChildStdin, ChildStdout},
};

use crate::{Result, idle::IdleWaiter};

/// Tells the measured process where one batch ends and the next begins.
pub(crate) struct Profiler {
    pub(crate) stdin: ChildStdin,
    pub(crate) stdout: BufReader<ChildStdout>,
    pub(crate) idle_waiter: IdleWaiter,
}

impl Profiler {
    pub(crate) fn start_new_profile(&mut self) -> Result<()> {
        self.idle_waiter.wait();
        self.stdin.write_all(b"\n")?;

        let mut acknowledgement = String::new();
        self.stdout.read_line(&mut acknowledgement)?;
        Ok(())
    }
}
