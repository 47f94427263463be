//! Waits for the proxy to become idle before sending it data. Otherwise its number of polls would
//! depend on the timing of the client and the upstream.

use std::{fs, thread, time::Duration};

/// Monitors the process with this PID through `/proc`.
#[derive(Clone, Copy)]
pub(crate) struct IdleWaiter(pub(crate) u32);

impl IdleWaiter {
    /// Blocks until no thread is running in two consecutive samples.
    pub(crate) fn wait(self) {
        let mut idle_samples = 0;
        while idle_samples < 2 {
            thread::sleep(Duration::from_micros(200));
            idle_samples = if self.is_idle() { idle_samples + 1 } else { 0 };
        }
    }

    /// An exited process counts as idle. The next request then reports the error.
    fn is_idle(self) -> bool {
        let Ok(threads) = fs::read_dir(format!("/proc/{}/task", self.0)) else {
            return true;
        };
        threads.flatten().all(|thread| {
            let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            // The state follows the thread name, which is in parentheses and may itself contain
            // them.
            stat.rsplit_once(')')
                .is_none_or(|(_, rest)| !rest.trim_start().starts_with('R'))
        })
    }
}
