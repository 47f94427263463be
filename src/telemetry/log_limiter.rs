//! Limits how often a repeated message is logged.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Allows `LINES` log lines in each window of `SECONDS`. For example, `LogLimiter<60>` allows one
/// line per minute, and `LogLimiter<60, (), 10>` allows ten.
///
/// A line about another `Subject`, such as a different error, starts a new window at once.
#[derive(Debug)]
pub(crate) struct LogLimiter<const SECONDS: u64, Subject = (), const LINES: u32 = 1>(
    Mutex<Option<Window<Subject>>>,
);

#[derive(Debug)]
struct Window<Subject> {
    subject: Subject,
    start: Instant,
    lines: u32,
}

impl<const SECONDS: u64, Subject, const LINES: u32> Default
    for LogLimiter<SECONDS, Subject, LINES>
{
    fn default() -> Self {
        Self::new()
    }
}

impl<const SECONDS: u64, Subject, const LINES: u32> LogLimiter<SECONDS, Subject, LINES> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(None))
    }

    /// Returns whether a line about `subject` may be logged now, and if so counts it.
    pub(crate) fn allow_for(&self, subject: Subject) -> bool
    where
        Subject: PartialEq,
    {
        let mut current = self.0.lock();

        let length = Duration::from_secs(SECONDS);
        if let Some(window) = &*current
            && (window.subject != subject || window.start.elapsed() >= length)
        {
            *current = None;
        }

        let window = current.get_or_insert_with(|| Window {
            subject,
            start: Instant::now(),
            lines: 0,
        });
        window.lines = window.lines.saturating_add(1);
        window.lines <= LINES
    }

    /// Allows the next line at once. Returns the subject of the latest line, if any, so that a
    /// recovery can be logged.
    pub(crate) fn reset(&self) -> Option<Subject> {
        self.0.lock().take().map(|window| window.subject)
    }
}

impl<const SECONDS: u64, const LINES: u32> LogLimiter<SECONDS, (), LINES> {
    /// Returns whether a line may be logged now, and if so counts it.
    pub(crate) fn allow(&self) -> bool {
        self.allow_for(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn limit_starts_over_with_the_next_interval_another_subject_or_a_reset() {
        let limiter = LogLimiter::<60, char, 2>::new();
        let allowed = |subject| (0..5).filter(|_| limiter.allow_for(subject)).count();
        assert_eq!(allowed('a'), 2);

        tokio::time::advance(Duration::from_secs(59)).await;
        assert_eq!(allowed('a'), 0);

        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(allowed('a'), 2);
        assert_eq!(allowed('b'), 2);

        assert_eq!(limiter.reset(), Some('b'));
        assert_eq!(limiter.reset(), None);
        assert_eq!(allowed('b'), 2);
    }
}
