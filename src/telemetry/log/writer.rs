//! Starts tracing-appender's writer thread, reports the lines it drops, and flushes it at exit.

use std::{
    io::{self, BufWriter, Write},
    sync::{Arc, OnceLock, mpsc},
    time::Duration,
};

use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder};

/// The maximum number of queued lines: a few megabytes, or several seconds of heavy traffic.
pub(super) const CAPACITY: usize = 8192;

/// Linux's `PIPE_BUF`. A larger write to a pipe can be interleaved with the output of another process.
const BATCH_BYTES: usize = 4096;

/// Returns a queue whose lines a new thread writes to `out`.
pub(super) fn start(out: impl Write + Send + 'static) -> (NonBlocking, FlushGuard) {
    let (acknowledge, flushed) = mpsc::channel();
    let dropped = Arc::new(OnceLock::new());
    let out = BufWriter::with_capacity(BATCH_BYTES, out);
    let output = Output { out, acknowledge, dropped: Arc::clone(&dropped), reported: 0, written: 0 };
    let (queue, guard) = NonBlockingBuilder::default().buffered_lines_limit(CAPACITY).thread_name("log").finish(output);
    dropped.get_or_init(|| queue.error_counter());
    // If the queue is full, dropping this guard prints to stdout. With `2>&1`, that would block the exit indefinitely.
    std::mem::forget(guard);
    (queue.clone(), FlushGuard { queue, flushed })
}

/// When dropped, waits up to 250 ms for queued lines to be written. Keep it until the process exits.
#[derive(Debug)]
#[must_use]
pub struct FlushGuard {
    queue: NonBlocking,
    flushed: mpsc::Receiver<()>,
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        // An empty line requests a flush. It is repeated because a full queue drops it.
        for _ in 0..5 {
            let _ = self.queue.write(&[]);
            if self.flushed.recv_timeout(Duration::from_millis(50)).is_ok() {
                return;
            }
        }
    }
}

/// The writer thread calls `write_all` for each line, and `flush` whenever the queue is empty. It ignores errors.
struct Output<W: Write> {
    out: BufWriter<W>,
    acknowledge: mpsc::Sender<()>,
    dropped: Arc<OnceLock<ErrorCounter>>,
    /// The number of dropped lines at the last warning.
    reported: usize,
    written: usize,
}

impl<W: Write> Output<W> {
    fn report_dropped_lines(&mut self) {
        let total = self.dropped.get().map_or(0, ErrorCounter::dropped_lines);
        let lost = total - std::mem::replace(&mut self.reported, total);
        if lost > 0 {
            // This warning uses the same queue. If it is dropped too, the next one still has the correct total.
            tracing::warn!(lost, total, "log lines were dropped: standard error is read too slowly");
        }
    }
}

impl<W: Write> Write for Output<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.write_all(line).map(|()| line.len())
    }

    fn write_all(&mut self, line: &[u8]) -> io::Result<()> {
        if line.is_empty() {
            let flushed = self.out.flush();
            let _ = self.acknowledge.send(());
            return flushed;
        }
        // Under sustained overload the queue is never empty.
        self.written = self.written.wrapping_add(1);
        if self.written.is_multiple_of(CAPACITY) {
            self.report_dropped_lines();
        }
        self.out.write_all(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.report_dropped_lines();
        self.out.flush()
    }
}
