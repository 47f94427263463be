//! Worker threads that serve connections, each with its own single-threaded tokio runtime.
//!
//! A connection and all its tasks stay on one worker. This avoids cross-thread wake-ups, and
//! measured 20–33% less CPU than tokio's work-stealing runtime.

use std::{
    cell::Cell,
    env, io,
    num::NonZero,
    sync::Arc,
    thread::{self, JoinHandle},
};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::CancellationToken;

thread_local! {
    static CURRENT_INDEX: Cell<usize> = const { Cell::new(0) };
}

/// Returns the current worker's index, starting at 1, or 0 on any other thread.
pub(crate) fn current_index() -> usize {
    CURRENT_INDEX.get()
}

/// Returns `TOKIO_WORKER_THREADS` if it is set, and otherwise the number of available CPUs.
pub(crate) fn default_count() -> usize {
    let configured = env::var("TOKIO_WORKER_THREADS")
        .ok()
        .and_then(|text| text.parse::<NonZero<usize>>().ok());
    configured
        .or_else(|| thread::available_parallelism().ok())
        .map_or(1, NonZero::get)
}

/// The worker pool. With more than one worker, the main runtime serves no clients, so client load
/// does not delay the store's background tasks or the admin API.
#[derive(Debug)]
pub struct Workers {
    all: Vec<Arc<Worker>>,
    stop: CancellationToken,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// One worker. Each of its connections holds a reference, so the reference count measures its load.
#[derive(Debug)]
pub(crate) struct Worker {
    /// The worker's runtime, or `None` for the main runtime.
    pub(crate) runtime: Option<Handle>,
}

impl Workers {
    /// Starts `count` worker threads. If `count` is 0 or 1, starts none and uses the main runtime.
    ///
    /// # Errors
    /// Fails if a thread or runtime cannot be created. Workers that were already started are
    /// stopped.
    pub fn start(count: usize) -> io::Result<Self> {
        let stop = CancellationToken::new();
        if count <= 1 {
            return Ok(Self {
                all: vec![Arc::new(Worker { runtime: None })],
                stop,
                threads: Mutex::default(),
            });
        }
        let start_worker = |index| {
            let (runtime, thread) = spawn_worker(index, stop.clone())?;
            Ok((
                Arc::new(Worker {
                    runtime: Some(runtime),
                }),
                thread,
            ))
        };
        let started: io::Result<(Vec<_>, Vec<_>)> = (1..=count).map(start_worker).collect();
        let (all, threads) = started.inspect_err(|_| stop.cancel())?;
        Ok(Self {
            all,
            stop,
            threads: Mutex::new(threads),
        })
    }

    /// Returns the workers' runtimes in order, starting with worker 1. Empty if only the main
    /// runtime is used.
    pub(crate) fn runtimes(&self) -> Arc<[Handle]> {
        self.all
            .iter()
            .filter_map(|worker| worker.runtime.clone())
            .collect()
    }

    /// Returns the worker that has the fewest open connections. The new connection must keep it
    /// until it closes.
    pub(crate) fn assign(&self) -> Arc<Worker> {
        Arc::clone(
            self.all
                .iter()
                .min_by_key(|worker| Arc::strong_count(worker))
                .unwrap_or(&self.all[0]),
        )
    }

    /// Cancels all worker tasks and blocks until the threads have exited.
    pub fn stop(&self) {
        self.stop.cancel();
        for thread in self.threads.lock().drain(..) {
            // An error means that the thread panicked, so it has exited anyway.
            let _ = thread.join();
        }
    }
}

/// Builds a single-threaded runtime.
///
/// It checks for tasks woken by other threads every 3 ticks instead of tokio's default of 31, which
/// reduces the latency of store replies.
///
/// # Errors
/// Fails if the I/O driver cannot be created, for example for lack of file descriptors.
pub(crate) fn build_runtime() -> io::Result<Runtime> {
    Builder::new_current_thread()
        .enable_all()
        .global_queue_interval(3)
        .thread_name("oncegate")
        .build()
}

/// Spawns a worker thread that runs until `stop` is cancelled.
fn spawn_worker(index: usize, stop: CancellationToken) -> io::Result<(Handle, JoinHandle<()>)> {
    let runtime = build_runtime()?;
    let handle = runtime.handle().clone();
    let thread = thread::Builder::new()
        .name(format!("oncegate-{index}"))
        .spawn(move || {
            CURRENT_INDEX.set(index);
            runtime.block_on(stop.cancelled());
            // Do not wait for blocking tasks, whose results are no longer needed.
            runtime.shutdown_background();
        })?;
    Ok((handle, thread))
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn connection_goes_to_least_loaded_worker() {
        let workers = Workers::start(3).expect("workers start");
        let loads = |workers: &Workers| -> Vec<usize> {
            workers
                .all
                .iter()
                .map(|worker| Arc::strong_count(worker) - 1)
                .collect()
        };
        let assignments: Vec<_> = (0..6).map(|_| workers.assign()).collect();
        assert_eq!(loads(&workers), [2, 2, 2]);
        assert!(
            assignments
                .iter()
                .all(|assignment| assignment.runtime.is_some()),
            "the main runtime must not serve connections"
        );
        let mut assignments = assignments;
        // Close both connections of the second worker.
        drop((assignments.remove(4), assignments.remove(1)));
        assert_eq!(loads(&workers), [2, 0, 2]);
        let (_one, _other) = (workers.assign(), workers.assign());
        assert_eq!(loads(&workers), [2, 2, 2]);
        workers.stop();
    }

    #[test]
    fn task_runs_on_worker_thread_and_is_dropped_on_stop() {
        let workers = Workers::start(2).expect("workers start");
        let (_one, second) = (workers.assign(), workers.assign());
        let (sender, receiver) = oneshot::channel();
        let (guard, dropped) = oneshot::channel::<()>();
        second
            .runtime
            .as_ref()
            .expect("the worker has its own runtime")
            .spawn(async move {
                let _ = sender.send(current_index());
                std::future::pending::<()>().await;
                drop(guard);
            });
        assert_eq!((receiver.blocking_recv(), current_index()), (Ok(2), 0));
        workers.stop();
        assert!(
            dropped.blocking_recv().is_err(),
            "stopping must drop the task"
        );
    }

    #[test]
    fn one_worker_needs_no_thread() {
        let workers = Workers::start(1).expect("workers start");
        assert!(workers.assign().runtime.is_none());
        workers.stop();
    }
}
