//! The queue of formatted log lines, and the thread that writes them.
//!
//! Both ends count their lines, so a [`Receipt`] can tell when its line has been written.

use std::{
    io::{self, BufWriter, Write},
    mem,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread::{self, Thread},
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};
use tokio::{sync::watch, time::timeout};
use tracing_subscriber::fmt::MakeWriter;

/// The maximum number of queued lines: a few megabytes, or several seconds of heavy traffic.
const QUEUE_CAPACITY: usize = 8192;

/// How much of its memory a buffer of lines keeps after a burst.
const KEPT_BYTES: usize = 256 << 10;

/// Linux's `PIPE_BUF`. A larger write to a pipe can be interleaved with the output of another
/// process.
const BATCH_BYTES: usize = 4096;

/// How long the writer lets lines collect after each pass over the queue. Otherwise each line would
/// cost one system call to wake it, and another to be written.
const PAUSE: Duration = Duration::from_millis(5);

/// How long a [`Receipt`] waits for its line.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// Returns a queue whose lines a new thread writes to `out`.
pub(super) fn start_writer(out: impl Write + Send + 'static) -> (Queue, FlushGuard) {
    let (publish, progress) = watch::channel(Progress::default());
    let channel = Arc::<Channel>::default();

    let output = Output {
        out: BufWriter::with_capacity(BATCH_BYTES, out),
        channel: Arc::clone(&channel),
        reported: 0,
        is_failing: false,
        failed_lines: 0,
        lines_received: 0,
        progress: publish,
    };
    let writer = thread::Builder::new()
        .name("log".to_owned())
        .spawn(move || output.run())
        .expect("a new process can start a thread");

    let queue = Queue {
        channel,
        writer: writer.thread().clone(),
        progress,
    };
    (queue.clone(), FlushGuard(queue))
}

/// The logger's end of the queue.
#[derive(Clone, Debug)]
pub(super) struct Queue {
    channel: Arc<Channel>,
    writer: Thread,
    progress: watch::Receiver<Progress>,
}

#[derive(Debug, Default)]
struct Channel {
    lines: Mutex<Lines>,
    not_empty: Condvar,
    /// The position of the last line that took longer than [`MAX_WAIT`]. The log counts as stalled
    /// until that line is written.
    overdue: AtomicUsize,
}

/// The queued lines share one buffer. An allocation for each, which another thread frees, would
/// be a large part of what a line costs.
#[derive(Debug, Default)]
struct Lines {
    text: Vec<u8>,
    /// The number of lines in `text`.
    waiting: usize,
    /// The number of lines that were ever queued.
    queued: usize,
    dropped: usize,
}

impl Queue {
    /// Returns a receipt for the line that `log` adds to this queue, and ends the writer's pause.
    pub(super) fn track(&self, log: impl FnOnce()) -> Receipt {
        let dropped = self.channel.lines.lock().dropped;
        let failures = self.progress.borrow().failures;
        log();
        self.writer.unpark();

        let lines = self.channel.lines.lock();
        Receipt {
            queue: self.clone(),
            position: lines.queued,
            may_be_dropped: lines.dropped != dropped,
            failures,
        }
    }
}

impl<'a> MakeWriter<'a> for Queue {
    type Writer = &'a Self;

    fn make_writer(&'a self) -> &'a Self {
        self
    }
}

/// The logger writes each line with one call, and a line feed only at its end.
impl Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut lines = self.channel.lines.lock();
        if lines.waiting < QUEUE_CAPACITY {
            lines.text.extend_from_slice(line);
            lines.waiting += 1;
            lines.queued += 1;
            self.channel.not_empty.notify_one();
        } else {
            lines.dropped += 1;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// What the writer thread has done so far.
#[derive(Clone, Copy, Debug, Default)]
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
        let (overdue, progress) = (&self.queue.channel.overdue, &mut self.queue.progress);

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
pub struct FlushGuard(Queue);

impl Drop for FlushGuard {
    fn drop(&mut self) {
        let deadline = Instant::now() + Duration::from_millis(250);
        let last = self.0.track(|| ()).position;

        while self.0.progress.borrow().written < last && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
    }
}

/// The writer thread's end of the queue, which also reports lost lines.
struct Output<W: Write> {
    /// After a failure, it keeps what it has not written. Only the lines that do not fit are lost.
    out: BufWriter<W>,
    channel: Arc<Channel>,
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
    fn run(mut self) {
        let mut text = Vec::new();
        loop {
            self.receive(&mut text);

            let mut start = 0;
            for line_feed in memchr::memchr_iter(b'\n', &text) {
                let result = self.add_line(&text[start..=line_feed]);
                start = line_feed + 1;
                self.lines_received += 1;
                self.failed_lines += usize::from(result.is_err());
            }

            // While writes fail, a warning would be lost too, and cause the next one.
            if !self.is_failing || self.write_batch().is_ok() {
                // The warning comes first, because the queue can fill up while a write blocks.
                self.report_lost_lines();
                let _ = self.write_batch();
            }

            thread::park_timeout(PAUSE);
        }
    }

    /// Waits for a line, and then replaces `text` with all queued lines.
    fn receive(&self, text: &mut Vec<u8>) {
        text.clear();
        text.shrink_to(KEPT_BYTES);

        let (mut lines, not_empty) = (self.channel.lines.lock(), &self.channel.not_empty);
        not_empty.wait_while(&mut lines, |lines| lines.waiting == 0);
        mem::swap(text, &mut lines.text);
        lines.waiting = 0;
    }

    fn add_line(&mut self, line: &[u8]) -> io::Result<()> {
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
        let total = self.channel.lines.lock().dropped + self.failed_lines;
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

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    impl Queue {
        fn dropped_lines(&self) -> usize {
            self.channel.lines.lock().dropped
        }
    }

    /// Nothing reads the pipe until the end, so the pipe and then the queue fill up. Logging must
    /// drop lines instead of waiting, and the lines that were queued must arrive in order.
    #[test]
    fn stalled_writer_blocks_neither_logging_nor_exit() {
        const LINES: usize = 30_000;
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
        let line = "x".repeat(200) + "\n";
        let log = || queue.make_writer().write_all(line.as_bytes()).unwrap();
        assert!(queue.track(log).wait_until_written().await);

        while queue.dropped_lines() < QUEUE_CAPACITY {
            log();
        }
        assert!(!queue.track(log).wait_until_written().await);

        thread::spawn(move || io::copy(&mut reader, &mut io::sink()));
        let queued = queue.channel.lines.lock().queued;
        let mut progress = queue.progress.clone();
        progress
            .wait_for(|now| now.written == queued)
            .await
            .unwrap();

        assert!(queue.track(log).wait_until_written().await);
    }
}
