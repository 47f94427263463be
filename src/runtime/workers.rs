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

/// After how many task polls a runtime checks for tasks that other threads have woken. A store's
/// reply can come from another thread, so tokio's default of 31 increases its latency.
const GLOBAL_QUEUE_INTERVAL: u32 = 3;

/// The index of every thread that is not a worker.
const NOT_A_WORKER: usize = 0;

thread_local! {
    static CURRENT_INDEX: Cell<usize> = const { Cell::new(NOT_A_WORKER) };
}

/// Returns the current worker's index, starting at 1, or 0 on any other thread.
pub(crate) fn current_index() -> usize {
    CURRENT_INDEX.get()
}

/// Returns `TOKIO_WORKER_THREADS` if it is set, and otherwise the number of available CPUs.
pub(crate) fn default_count() -> usize {
    if let Ok(text) = env::var("TOKIO_WORKER_THREADS")
        && let Ok(count) = text.parse::<NonZero<usize>>()
    {
        return count.get();
    }
    thread::available_parallelism().map_or(1, NonZero::get)
}

/// The worker pool. With more than one worker, the main runtime serves no clients, so client load
/// does not delay the store's background tasks or the admin API.
#[derive(Debug)]
pub struct Workers {
    /// The workers, of which there is at least one.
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

        let mut all = Vec::new();
        let mut threads = Vec::new();
        for index in 1..=count {
            let (runtime, thread) =
                spawn_worker(index, stop.clone()).inspect_err(|_| stop.cancel())?;
            all.push(Arc::new(Worker {
                runtime: Some(runtime),
            }));
            threads.push(thread);
        }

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
    #[must_use]
    pub(crate) fn assign(&self) -> Arc<Worker> {
        let least_loaded = self
            .all
            .iter()
            .min_by_key(|worker| Arc::strong_count(worker));
        // `all` is never empty, so the fallback is never used.
        Arc::clone(least_loaded.unwrap_or(&self.all[0]))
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
/// # Errors
/// Fails if the I/O driver cannot be created, for example for lack of file descriptors.
pub(crate) fn build_runtime() -> io::Result<Runtime> {
    Builder::new_current_thread()
        .enable_all()
        .global_queue_interval(GLOBAL_QUEUE_INTERVAL)
        .thread_name("oncegate")
        .build()
}

/// Spawns a worker thread that runs until `stop` is cancelled. Returns its runtime and its thread.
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

    /// Returns the number of connections on each worker.
    fn loads(workers: &Workers) -> Vec<usize> {
        // The pool itself holds one reference.
        let connections = |worker| Arc::strong_count(worker) - 1;
        workers.all.iter().map(connections).collect()
    }

    #[test]
    fn connection_goes_to_least_loaded_worker() {
        let workers = Workers::start(3).expect("workers start");

        let mut connections: Vec<_> = (0..6).map(|_| workers.assign()).collect();
        assert_eq!(loads(&workers), [2, 2, 2]);
        assert!(
            connections.iter().all(|worker| worker.runtime.is_some()),
            "the main runtime must not serve connections"
        );

        // The connections were assigned in turn, so these two belong to the second worker.
        connections.remove(4);
        connections.remove(1);
        assert_eq!(loads(&workers), [2, 0, 2]);

        connections.push(workers.assign());
        connections.push(workers.assign());
        assert_eq!(loads(&workers), [2, 2, 2]);
        workers.stop();
    }

    #[test]
    fn task_runs_on_worker_thread_and_is_dropped_on_stop() {
        let workers = Workers::start(2).expect("workers start");
        let _first = workers.assign();
        let second = workers.assign();
        let runtime = second
            .runtime
            .as_ref()
            .expect("the worker has its own runtime");

        let (index_sender, index) = oneshot::channel();
        let (guard, dropped) = oneshot::channel::<()>();
        runtime.spawn(async move {
            let _ = index_sender.send(current_index());
            std::future::pending::<()>().await;
            drop(guard);
        });
        assert_eq!(index.blocking_recv(), Ok(2));
        assert_eq!(current_index(), NOT_A_WORKER);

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
