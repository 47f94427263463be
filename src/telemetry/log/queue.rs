//! The queue of formatted log lines, and the thread that writes them.
//!
//! `tracing-appender` provides the queue and the thread, which passes each line to [`Output`]. At
//! exit, [`FlushGuard`] queues an empty line as a *flush request*. Once that reaches `Output`, all
//! earlier lines have too, so it flushes and acknowledges the request.

use std::{
    io::{self, BufWriter, Write},
    sync::{Arc, OnceLock, mpsc},
    time::Duration,
};

use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder};

/// The maximum number of queued lines: a few megabytes, or several seconds of heavy traffic.
const QUEUE_CAPACITY: usize = 8192;

/// Linux's `PIPE_BUF`. A larger write to a pipe can be interleaved with the output of another
/// process.
const BATCH_BYTES: usize = 4096;

/// Returns a queue whose lines a new thread writes to `out`.
pub(super) fn start_writer(out: impl Write + Send + 'static) -> (NonBlocking, FlushGuard) {
    let (acknowledge, flushed) = mpsc::channel();
    let dropped = Arc::new(OnceLock::new());
    let output = Output {
        out: BufWriter::with_capacity(BATCH_BYTES, out),
        acknowledge,
        dropped: Arc::clone(&dropped),
        reported: 0,
        lines_written: 0,
    };

    let (queue, worker_guard) = NonBlockingBuilder::default()
        .buffered_lines_limit(QUEUE_CAPACITY)
        .thread_name("log")
        .finish(output);
    dropped.get_or_init(|| queue.error_counter());

    // The library's own guard must never be dropped. If the queue is full, its destructor prints to
    // stdout. With `2>&1`, stdout is the same stalled pipe, so that would block the exit
    // indefinitely. `FlushGuard` does the final flush instead.
    std::mem::forget(worker_guard);

    let flush_guard = FlushGuard {
        queue: queue.clone(),
        flushed,
    };
    (queue, flush_guard)
}

/// When dropped, waits up to 250 ms for queued lines to be written. Keep it until the process
/// exits.
#[derive(Debug)]
#[must_use]
pub struct FlushGuard {
    queue: NonBlocking,
    flushed: mpsc::Receiver<()>,
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        const ATTEMPTS: u32 = 5;
        const WAIT_PER_ATTEMPT: Duration = Duration::from_millis(50);

        // An empty line requests a flush. It is repeated because a full queue drops it.
        for _ in 0..ATTEMPTS {
            let _ = self.queue.write(&[]);

            let acknowledgement = self.flushed.recv_timeout(WAIT_PER_ATTEMPT);
            if acknowledgement.is_ok() {
                return;
            }
        }
    }
}

/// The writer thread's destination, which also reports dropped lines. The thread calls `write_all`
/// for each line and `flush` whenever the queue is empty, and ignores errors.
struct Output<W: Write> {
    out: BufWriter<W>,
    /// Tells [`FlushGuard`] that the flush it requested with an empty line is done.
    acknowledge: mpsc::Sender<()>,
    /// The queue's count of dropped lines. It is set later, because the queue is built from this
    /// `Output`.
    dropped: Arc<OnceLock<ErrorCounter>>,
    /// The number of dropped lines at the last warning.
    reported: usize,
    lines_written: usize,
}

impl<W: Write> Output<W> {
    fn report_dropped_lines(&mut self) {
        let total = self.dropped.get().map_or(0, ErrorCounter::dropped_lines);
        let lost = total - self.reported;
        self.reported = total;

        if lost > 0 {
            // This warning uses the same queue. If it is dropped too, the next one still has the
            // correct total.
            tracing::warn!(
                lost,
                total,
                "log lines were dropped: standard error is read too slowly"
            );
        }
    }
}

impl<W: Write> Write for Output<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.write_all(line)?;
        Ok(line.len())
    }

    fn write_all(&mut self, line: &[u8]) -> io::Result<()> {
        if line.is_empty() {
            let flushed = self.out.flush();
            let _ = self.acknowledge.send(());
            return flushed;
        }

        // Also report periodically, because under sustained overload the queue is never empty and
        // `flush` never runs.
        self.lines_written = self.lines_written.wrapping_add(1);
        if self.lines_written.is_multiple_of(QUEUE_CAPACITY) {
            self.report_dropped_lines();
        }

        self.out.write_all(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.report_dropped_lines();
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    /// Nothing reads the pipe until the end, so the pipe and then the queue fill up. Logging must
    /// drop lines instead of waiting, and the lines that were queued must arrive in order.
    #[test]
    fn stalled_writer_blocks_neither_logging_nor_exit() {
        const LINES: usize = 20_000;
        let (reader, pipe) = io::pipe().unwrap();
        let (mut queue, flush_guard) = start_writer(pipe);

        for number in 0..LINES {
            queue
                .write_all(format!("{number:0200}\n").as_bytes())
                .unwrap();
        }
        let queued = LINES - queue.error_counter().dropped_lines();
        assert!((QUEUE_CAPACITY..LINES).contains(&queued), "{queued}");

        drop(flush_guard);

        let written: Vec<usize> = BufReader::new(reader)
            .lines()
            .take(queued)
            .map(|line| line.unwrap().parse().unwrap())
            .collect();
        assert_eq!(written[0], 0);
        assert_eq!(written.len(), queued);
        assert!(written.is_sorted());
    }
}
