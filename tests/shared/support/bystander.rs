//! A well-behaved client that must be unaffected by an attack, a fault or a deployment.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
        mpsc::{self, RecvTimeoutError},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use super::{
    client::{Req, Response},
    http1::{Address, DEADLINE},
    sync::Watched,
    upstream::Upstream,
};

const INTERVAL: Duration = Duration::from_millis(50);

/// Sends 20 payments per second with [`Req::pay`], and repeats each one after the next to check its
/// replay. The test must configure a route for `POST /pay`, and the upstream must answer it
/// with 201.
pub struct Bystander {
    targets: Arc<Watched<Vec<Address>>>,
    paid: Arc<Watched<Vec<String>>>,
    stop: mpsc::Sender<()>,
    thread: JoinHandle<Vec<String>>,
}

impl Bystander {
    /// Starts sending to `targets` in turn, and waits for the first payment.
    pub fn start(targets: &[&Address]) -> Self {
        let targets = Arc::new(Watched::new(
            targets.iter().copied().cloned().collect::<Vec<_>>(),
        ));
        let paid = Arc::new(Watched::new(Vec::new()));
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn({
            let (targets, paid) = (Arc::clone(&targets), Arc::clone(&paid));
            move || run(&targets, &paid, &stopped)
        });
        let bystander = Self {
            targets,
            paid,
            stop,
            thread,
        };
        bystander.wait_payments(1);
        bystander
    }

    /// Replaces the targets, as a load balancer would. On return, no request to a former target is
    /// in flight.
    pub fn set_targets(&self, targets: &[&Address]) {
        *self.targets.lock() = targets.iter().copied().cloned().collect();
        self.wait_payments(1);
    }

    /// Waits until `n` more payments have been answered.
    pub fn wait_payments(&self, n: usize) {
        for _ in 0..n {
            let before = self.paid.lock().len();
            self.paid
                .wait_for(DEADLINE, |paid| (paid.len() > before).then_some(()))
                .expect("the bystander is stuck");
        }
    }

    /// Stops after two more payments, and asserts that no request failed and each payment was
    /// executed exactly once.
    #[track_caller]
    pub fn finish(self, upstream: &Upstream) {
        self.wait_payments(2);
        drop(self.stop);
        let errors = self
            .thread
            .join()
            .expect("a request of the bystander got no response");
        assert!(
            errors.is_empty(),
            "the bystander saw {} errors, starting with {}",
            errors.len(),
            errors[0]
        );
        for key in self.paid.lock().iter() {
            assert_eq!(upstream.executions(key), 1, "executions of {key}");
        }
    }
}

/// Returns a description of each unexpected response.
fn run(
    targets: &Watched<Vec<Address>>,
    paid: &Watched<Vec<String>>,
    stopped: &mpsc::Receiver<()>,
) -> Vec<String> {
    static NEXT_KEY: AtomicUsize = AtomicUsize::new(0);
    let mut errors = Vec::new();
    let mut check = |key: &str, response: Response, expected: &str| {
        if (response.status, response.idempotency_status()) != (201, expected) {
            errors.push(format!(
                "{key}: {:?} instead of {expected}: {}",
                response.summary(),
                response.text()
            ));
        }
    };
    for turn in 0_usize.. {
        let started = Instant::now();
        let targets = targets.lock().clone();
        let target = &targets[turn % targets.len()];
        let key = format!("bystander-{}", NEXT_KEY.fetch_add(1, Relaxed));
        check(&key, Req::pay(&key).send(target), "executed");
        let previous = paid.lock().last().cloned();
        if let Some(previous) = previous {
            check(&previous, Req::pay(&previous).send(target), "replayed");
        }
        paid.update(|paid| paid.push(key));
        if stopped.recv_timeout(INTERVAL.saturating_sub(started.elapsed()))
            != Err(RecvTimeoutError::Timeout)
        {
            break;
        }
    }
    errors
}
