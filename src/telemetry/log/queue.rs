//! The queue of formatted log lines, and the thread that writes them.
//!
//! `tracing-appender` provides the queue and the thread, which passes each line to [`Output`]. At
//! exit, [`FlushGuard`] queues an empty line as a *flush request*. Once that reaches `Output`, all
//! earlier lines have too, so it flushes and acknowledges the request.
//!
//! Both ends count their lines, so a [`Receipt`] can tell when its line has been written.

use std::{
    io::{self, BufWriter, Write},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering::SeqCst},
        mpsc,
    },
    time::Duration,
};

use tokio::{sync::watch, time::timeout};
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder};
use tracing_subscriber::fmt::MakeWriter;

/// The maximum number of queued lines: a few megabytes, or several seconds of heavy traffic.
const QUEUE_CAPACITY: usize = 8192;

/// Linux's `PIPE_BUF`. A larger write to a pipe can be interleaved with the output of another
/// process.
const BATCH_BYTES: usize = 4096;

/// How long a [`Receipt`] waits for its line.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// Returns a queue whose lines a new thread writes to `out`.
pub(super) fn start_writer(out: impl Write + Send + 'static) -> (Queue, FlushGuard) {
    let (publish, progress) = watch::channel(Progress::default());
    let (acknowledge, flushed) = mpsc::channel();
    let dropped = Arc::new(OnceLock::new());
    let output = Output {
        out: BufWriter::with_capacity(BATCH_BYTES, out),
        acknowledge,
        dropped: Arc::clone(&dropped),
        reported: 0,
        is_failing: false,
        failed_lines: 0,
        lines_received: 0,
        progress: publish,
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
    let queue = Queue {
        lines: queue,
        offered: Arc::default(),
        overdue: Arc::default(),
        progress,
    };
    (queue, flush_guard)
}

/// The logger's end of the queue.
#[derive(Clone)]
pub(super) struct Queue {
    lines: NonBlocking,
    /// The number of lines that were queued or dropped.
    offered: Arc<AtomicUsize>,
    /// The position of the last line that took longer than [`MAX_WAIT`]. The log counts as stalled
    /// until that line is written.
    overdue: Arc<AtomicUsize>,
    progress: watch::Receiver<Progress>,
}

impl Queue {
    /// Returns a receipt for the line that `log` adds to this queue.
    pub(super) fn track(&self, log: impl FnOnce()) -> Receipt {
        let dropped = self.dropped_lines();
        let failures = self.progress.borrow().failures;
        log();

        Receipt {
            queue: self.clone(),
            position: self.offered.load(SeqCst).saturating_sub(dropped),
            may_be_dropped: self.dropped_lines() != dropped,
            failures,
        }
    }

    fn dropped_lines(&self) -> usize {
        self.lines.error_counter().dropped_lines()
    }
}

impl MakeWriter<'_> for Queue {
    type Writer = NonBlocking;

    /// The logger makes a writer for each line.
    fn make_writer(&self) -> NonBlocking {
        self.offered.fetch_add(1, SeqCst);
        self.lines.clone()
    }
}

/// What the writer thread has done so far.
#[derive(Clone, Copy, Default)]
struct Progress {
    /// The position of the last line that was written, counted from 1.
    written: usize,
    /// The number of writes that failed.
    failures: usize,
}

/// Follows one line through the queue.
pub(super) struct Receipt {
    queue: Queue,
    /// The line's position, or a later one if other threads were logging too.
    position: usize,
    may_be_dropped: bool,
    /// [`Progress::failures`] before the line was logged.
    failures: usize,
}

impl Receipt {
    /// Returns whether the line is known to be written. Waits up to [`MAX_WAIT`], unless the log is
    /// stalled already.
    pub(super) async fn wait_until_written(mut self) -> bool {
        let Queue {
            overdue, progress, ..
        } = &mut self.queue;

        let is_stalled = progress.borrow().written < overdue.load(SeqCst);
        if is_stalled || self.may_be_dropped {
            return false;
        }

        let settled =
            progress.wait_for(|now| now.written >= self.position || now.failures != self.failures);
        match timeout(MAX_WAIT, settled).await {
            Ok(result) => result.is_ok_and(|now| now.failures == self.failures),
            Err(_) => {
                overdue.fetch_max(self.position, SeqCst);
                false
            }
        }
    }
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

/// The writer thread's destination, which also reports lost lines. The thread calls `write_all` for
/// each line and `flush` whenever the queue is empty, and ignores errors.
struct Output<W: Write> {
    /// After a failure, it keeps what it has not written. Only the lines that do not fit are lost.
    out: BufWriter<W>,
    /// Tells [`FlushGuard`] that the flush it requested with an empty line is done.
    acknowledge: mpsc::Sender<()>,
    /// The queue's count of dropped lines. It is set later, because the queue is built from this
    /// `Output`.
    dropped: Arc<OnceLock<ErrorCounter>>,
    /// Whether the last write to `out` has failed.
    is_failing: bool,
    /// The number of lines that were lost because `out` has failed.
    failed_lines: usize,
    /// The number of lost lines at the last warning.
    reported: usize,
    lines_received: usize,
    progress: watch::Sender<Progress>,
}

impl<W: Write> Output<W> {
    fn add_line(&mut self, line: &[u8]) -> io::Result<()> {
        // Under sustained overload the queue is never empty, so the thread never calls `flush`.
        if self.out.buffer().len() + line.len() > BATCH_BYTES {
            self.write_batch()?;
        }

        self.out
            .write_all(line)
            .inspect_err(|_| self.publish_failure())
    }

    fn write_batch(&mut self) -> io::Result<()> {
        self.out.flush().inspect_err(|_| self.publish_failure())?;

        self.is_failing = false;
        self.progress
            .send_modify(|progress| progress.written = self.lines_received);
        Ok(())
    }

    fn publish_failure(&mut self) {
        self.is_failing = true;
        self.progress.send_modify(|progress| progress.failures += 1);
    }

    fn report_lost_lines(&mut self) {
        let dropped = self.dropped.get().map_or(0, ErrorCounter::dropped_lines);
        let total = dropped + self.failed_lines;
        let lost = total - self.reported;
        self.reported = total;

        if lost > 0 {
            // This warning uses the same queue. If it is dropped too, the next one still has the
            // correct total.
            tracing::warn!(
                lost,
                total,
                "log lines were dropped: standard error is read too slowly, or was not writable"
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
            let flushed = self.write_batch();
            let _ = self.acknowledge.send(());
            return flushed;
        }

        let result = self.add_line(line);
        self.lines_received += 1;
        result.inspect_err(|_| self.failed_lines += 1)?;

        // This reports the losses of a sustained overload.
        if self.lines_received.is_multiple_of(QUEUE_CAPACITY) {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        // While writes fail, a warning would be lost too, and cause the next one.
        if self.is_failing {
            self.write_batch()?;
        }

        // The warning comes first, because the queue can fill up while a write blocks.
        self.report_lost_lines();
        self.write_batch()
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
        let (queue, flush_guard) = start_writer(pipe);

        for number in 0..LINES {
            queue
                .make_writer()
                .write_all(format!("{number:0200}\n").as_bytes())
                .unwrap();
        }
        let queued = LINES - queue.dropped_lines();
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

    #[tokio::test]
    async fn receipt_is_negative_for_a_dropped_line_and_positive_after_recovery() {
        let (mut reader, pipe) = io::pipe().unwrap();
        let (queue, _flush_guard) = start_writer(pipe);
        let log = || queue.make_writer().write_all(&[b'x'; 200]).unwrap();
        assert!(queue.track(log).wait_until_written().await);

        while queue.dropped_lines() < QUEUE_CAPACITY {
            log();
        }
        assert!(!queue.track(log).wait_until_written().await);

        std::thread::spawn(move || io::copy(&mut reader, &mut io::sink()));
        let queued = queue.offered.load(SeqCst) - queue.dropped_lines();
        let mut progress = queue.progress.clone();
        progress
            .wait_for(|now| now.written == queued)
            .await
            .unwrap();

        assert!(queue.track(log).wait_until_written().await);
    }
}
