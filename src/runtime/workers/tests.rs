//! Tests for connection assignment and worker shutdown.

use tokio::sync::oneshot;

use super::*;

#[test]
fn connection_goes_to_least_loaded_worker() {
    let workers = Workers::start(3).expect("workers start");
    let loads = |workers: &Workers| -> Vec<usize> {
        workers.all.iter().map(|worker| worker.connections.load(Relaxed)).collect()
    };
    let assignments: Vec<Assignment> = (0..6).map(|_| workers.assign()).collect();
    assert_eq!(loads(&workers), [2, 2, 2]);
    assert!(
        assignments.iter().all(|assignment| assignment.runtime.is_some()),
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
    second.runtime.as_ref().expect("the worker has its own runtime").spawn(async move {
        let _ = sender.send(current_index());
        std::future::pending::<()>().await;
        drop(guard);
    });
    assert_eq!((receiver.blocking_recv(), current_index()), (Ok(2), 0));
    workers.stop();
    assert!(dropped.blocking_recv().is_err(), "stopping must drop the task");
}

#[test]
fn one_worker_needs_no_thread() {
    let workers = Workers::start(1).expect("workers start");
    assert!(workers.assign().runtime.is_none());
    workers.stop();
}
