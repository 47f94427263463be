//! Detects the losses that a primary's `INFO` reveals: evicted keys, and a jump of its clock.

use std::time::Duration;

use super::{Eviction, cause::LossCause};

/// If the Redis clock gains more than this between two polls, records are assumed to have expired
/// early.
const MAX_CLOCK_JUMP: Duration = Duration::from_secs(60);

/// The fields of `INFO` that can reveal a loss. A proxy or managed service may omit any of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerInfo {
    /// The Redis clock, as the time since the Unix epoch.
    pub clock: Option<Duration>,
    /// The number of evicted keys.
    pub evictions: Option<EvictionCount>,
}

/// How many keys one server process has evicted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvictionCount {
    /// The ID of the process, or an empty string if `INFO` omits it.
    pub run_id: String,
    /// The number of keys since the process started.
    pub keys: u64,
}

/// The latest value of each field that one primary's `INFO` has shown.
#[derive(Debug, Default)]
pub struct ServerHistory {
    clocks: Option<Clocks>,
    evictions: Option<EvictionCount>,
}

/// The Redis clock and oncegate's own at one poll. Only differences between polls are compared.
#[derive(Clone, Copy, Debug)]
struct Clocks {
    server: Duration,
    local: Duration,
}

impl ServerHistory {
    /// Records `info`, and returns the loss that it reveals. `since_boot` is when `info` was
    /// requested, as the time since oncegate's host booted.
    #[must_use]
    pub fn observe(
        &mut self,
        info: ServerInfo,
        since_boot: Duration,
        eviction: Eviction,
    ) -> Option<LossCause> {
        let mut has_jumped = false;
        if let Some(server) = info.clock {
            let clocks = Clocks {
                server,
                local: since_boot,
            };
            has_jumped = self.has_clock_jumped(clocks);
            self.clocks = Some(clocks);
        }

        let mut has_evicted = false;
        if let Some(evictions) = info.evictions {
            has_evicted = self.has_evicted(&evictions);
            self.evictions = Some(evictions);
        }

        if has_evicted && eviction == Eviction::Forbidden {
            Some(LossCause::Evicted)
        } else if has_jumped {
            Some(LossCause::ClockJump)
        } else {
            None
        }
    }

    fn has_clock_jumped(&self, current: Clocks) -> bool {
        let Some(previous) = self.clocks else {
            return false;
        };

        let server_elapsed = current.server.saturating_sub(previous.server);
        let local_elapsed = current.local.saturating_sub(previous.local);
        server_elapsed > local_elapsed + MAX_CLOCK_JUMP
    }

    fn has_evicted(&self, current: &EvictionCount) -> bool {
        let Some(previous) = &self.evictions else {
            return false;
        };

        if current.run_id == previous.run_id {
            current.keys > previous.keys
        } else {
            // A restart resets the count.
            current.keys > 0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        LossCause::{ClockJump, Evicted},
        *,
    };

    const SECOND: Duration = Duration::from_secs(1);

    fn evictions(run_id: &str, keys: u64) -> ServerInfo {
        let run_id = run_id.to_owned();
        ServerInfo {
            clock: None,
            evictions: Some(EvictionCount { run_id, keys }),
        }
    }

    fn clock(secs: u64) -> ServerInfo {
        ServerInfo {
            clock: Some(Duration::from_secs(secs)),
            evictions: None,
        }
    }

    /// Returns the history after a first poll, one second after boot. That poll never finds a loss.
    fn history_after(first: ServerInfo, eviction: Eviction) -> ServerHistory {
        let mut history = ServerHistory::default();
        assert_eq!(history.observe(first, SECOND, eviction), None);
        history
    }

    #[test]
    fn only_new_evictions_are_data_loss() {
        // At the first poll, process `a` had evicted 5 keys. Each row is the second poll, and `b`
        // is a restarted process.
        for (run_id, keys, expected) in [
            ("a", 4, None),
            ("a", 5, None),
            ("a", 6, Some(Evicted)),
            ("b", 0, None),
            ("b", 1, Some(Evicted)),
        ] {
            let loss = |eviction| {
                let mut history = history_after(evictions("a", 5), eviction);
                history.observe(evictions(run_id, keys), 2 * SECOND, eviction)
            };

            assert_eq!(loss(Eviction::Forbidden), expected, "{run_id}, {keys}");
            assert_eq!(loss(Eviction::Allowed), None, "{run_id}, {keys}");
        }
    }

    #[test]
    fn paused_vm_counts_as_a_clock_jump_whose_message_names_it() {
        let mut history = history_after(clock(100), Eviction::Forbidden);

        let loss = history.observe(clock(221), 2 * SECOND, Eviction::Forbidden);

        assert_eq!(loss, Some(ClockJump));
        assert!(ClockJump.to_string().contains("harmless if a paused VM"));
    }

    #[test]
    fn only_a_forward_clock_jump_is_data_loss() {
        // At the first poll, the Redis clock showed 100 s. It may gain 60 s on the local clock.
        for (server_secs, local_elapsed_secs, expected) in [
            (161, 1, None),
            (162, 1, Some(ClockJump)),
            (700, 600, None),
            (1, 1, None),
        ] {
            let mut history = history_after(clock(100), Eviction::Forbidden);
            let since_boot = SECOND + SECOND * local_elapsed_secs;

            let loss = history.observe(clock(server_secs), since_boot, Eviction::Forbidden);

            assert_eq!(loss, expected, "{server_secs}");
        }
    }

    #[test]
    fn eviction_is_named_before_a_clock_jump_and_each_is_found_once() {
        let info = |clock_secs, keys| ServerInfo {
            clock: clock(clock_secs).clock,
            ..evictions("a", keys)
        };

        for (eviction, expected) in [
            (Eviction::Forbidden, Evicted),
            (Eviction::Allowed, ClockJump),
        ] {
            let mut history = history_after(info(100, 0), eviction);

            assert_eq!(
                history.observe(info(900, 1), SECOND, eviction),
                Some(expected)
            );
            assert_eq!(history.observe(info(900, 1), SECOND, eviction), None);
        }
    }

    #[test]
    fn omitted_field_is_compared_when_it_returns() {
        let eviction = Eviction::Forbidden;

        for (first, last, expected) in [
            (evictions("a", 0), evictions("a", 1), Evicted),
            (clock(100), clock(900), ClockJump),
        ] {
            let mut history = history_after(first, eviction);

            assert_eq!(
                history.observe(ServerInfo::default(), SECOND, eviction),
                None
            );
            assert_eq!(history.observe(last, SECOND, eviction), Some(expected));
        }
    }
}
