//! A bounded queue that passes log lines to the writer thread without blocking the caller.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
    time::Duration,
};

/// The maximum number of queued lines: a few megabytes, or several seconds of heavy traffic.
const CAPACITY: usize = 8192;

const FLUSH_TIMEOUT: Duration = Duration::from_millis(250);

/// A handle for sending lines to the writer thread. All clones use the same queue.
#[derive(Clone)]
pub(super) struct Queue {
    sender: SyncSender<Item>,
    dropped: Arc<AtomicU64>,
}

enum Item {
    Line(String),
    /// Acknowledged once all earlier lines have been written.
    Flush(SyncSender<()>),
}

impl Queue {
    /// Starts the writer thread, which passes each line to `write` and exits when the last clone is dropped.
    pub(super) fn start(write: impl FnMut(&[u8]) + Send + 'static) -> Self {
        let (sender, receiver) = sync_channel(CAPACITY);
        let dropped = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&dropped);
        // If spawning fails, the receiver is dropped and all lines count as dropped.
        let _ = thread::Builder::new().name("log".to_owned()).spawn(move || run(&receiver, &counter, write));
        Self { sender, dropped }
    }

    /// Queues a line, or counts it as dropped.
    pub(super) fn write(&self, line: String) {
        if self.sender.try_send(Item::Line(line)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits up to [`FLUSH_TIMEOUT`] for queued lines to be written.
    pub(super) fn flush(&self) {
        let (done, written) = sync_channel(1);
        let start = std::time::Instant::now();
        // Poll with `try_send`, because `send` would block indefinitely if the writer is stalled.
        let mut item = Item::Flush(done);
        while let Err(std::sync::mpsc::TrySendError::Full(unsent)) = self.sender.try_send(item) {
            if start.elapsed() > FLUSH_TIMEOUT {
                return;
            }
            item = unsent;
            thread::sleep(Duration::from_millis(5));
        }
        let _ = written.recv_timeout(FLUSH_TIMEOUT.saturating_sub(start.elapsed()));
    }
}

fn run(receiver: &Receiver<Item>, dropped: &AtomicU64, mut write: impl FnMut(&[u8])) {
    while let Ok(item) = receiver.recv() {
        match item {
            Item::Line(line) => write(line.as_bytes()),
            Item::Flush(done) => {
                let _ = done.try_send(());
            }
        }
        let lost = dropped.swap(0, Ordering::Relaxed);
        if lost > 0 {
            // This warning uses the same queue. If it is dropped too, it is counted and triggers another warning.
            tracing::warn!(lost, "log lines were dropped: standard error is read too slowly");
        }
    }
}

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue").field("dropped", &self.dropped).finish_non_exhaustive()
    }
}
