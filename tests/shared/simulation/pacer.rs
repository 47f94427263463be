//! Spreads faults evenly over the workload, regardless of machine speed. Each fault waits for its
//! share of operations, and new operations wait for overdue faults.

use std::time::Duration;

use crate::support::sync::Watched;

/// How long the fault injector waits for the workload to advance before giving up.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// A client's next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Start the operation with this number.
    Operation(u64),
    /// Retry an earlier operation. Holds the number started so far.
    Retry(u64),
    /// All operations have been started, and all faults are over.
    Done,
}

/// The progress shared by the clients and the fault injector.
pub(crate) struct Pacer {
    operations: u64,
    faults: u64,
    progress: Watched<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    started: u64,
    faults_done: u64,
    injector_stopped: bool,
}

impl Pacer {
    pub(crate) fn new(operations: usize, faults: usize) -> Self {
        Self {
            operations: operations as u64,
            faults: faults as u64,
            progress: Watched::default(),
        }
    }

    /// Returns the number of operations between two faults.
    fn stride(&self) -> u64 {
        (self.operations / (self.faults + 1)).max(1)
    }

    pub(crate) fn next(&self) -> Step {
        // Clients that are ahead of the fault schedule retry earlier operations to maintain load.
        let wait = Duration::from_millis(20);
        let step = self.progress.wait_for(wait, |progress| {
            if progress.started >= self.operations {
                // The last fault also needs load, both while it lasts and to show the recovery.
                return progress.injector_stopped.then_some(Step::Done);
            }
            let no_more_faults = progress.faults_done >= self.faults || progress.injector_stopped;
            let can_start =
                no_more_faults || progress.started < (progress.faults_done + 2) * self.stride();
            can_start.then(|| {
                progress.started += 1;
                Step::Operation(progress.started - 1)
            })
        });
        match step {
            Some(Step::Operation(number)) => {
                // The fault injector waits for `started`, which the check above has raised.
                self.progress.wake_waiters();
                Step::Operation(number)
            }
            Some(step) => step,
            None => Step::Retry(self.progress.lock().started),
        }
    }

    /// Waits until the next fault is due. Returns false if the workload has stalled.
    pub(crate) fn wait_due(&self) -> bool {
        let due = self.progress.wait_for(STALL_TIMEOUT, |progress| {
            (progress.started >= ((progress.faults_done + 1) * self.stride()).min(self.operations))
                .then_some(())
        });
        due.is_some()
    }

    pub(crate) fn finish_fault(&self) {
        self.progress.update(|progress| progress.faults_done += 1);
    }

    /// Lets the workload finish without waiting for further faults.
    pub(crate) fn stop_faults(&self) {
        self.progress
            .update(|progress| progress.injector_stopped = true);
    }
}
