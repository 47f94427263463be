//! The standard Prometheus `process_*` metrics, read from Linux's `/proc`.

use std::time::{SystemTime, UNIX_EPOCH};

use rustix::process::{Resource, getrlimit};

use super::series::Sample;

/// Returns the process metrics, omitting any that cannot be read.
pub(super) fn samples() -> Vec<Sample> {
    let mut samples = Vec::new();
    let gauge = |name, help, value: u64| Sample::gauge(name, help, value as f64);
    if let Some(stat) = std::fs::read_to_string("/proc/self/stat").ok().as_deref().and_then(Stat::parse) {
        samples.push(Sample::counter(
            "process_cpu_seconds",
            "Total user and system CPU time spent in seconds",
            stat.cpu_ticks as f64 / ticks_per_second(),
        ));
        samples.push(gauge("process_resident_memory_bytes", "Resident memory size in bytes", stat.resident_bytes));
        samples.push(gauge("process_virtual_memory_bytes", "Virtual memory size in bytes", stat.virtual_bytes));
        if let Some(boot) = boot_time() {
            samples.push(Sample::gauge(
                "process_start_time_seconds",
                "Start time of the process since unix epoch in seconds",
                boot + stat.started as f64 / ticks_per_second(),
            ));
        }
    }
    if let Ok(descriptors) = std::fs::read_dir("/proc/self/fd") {
        // Exclude the descriptor that `read_dir` itself opened.
        let open = descriptors.count().saturating_sub(1) as u64;
        samples.push(gauge("process_open_fds", "Number of open file descriptors", open));
    }
    if let Some(limit) = getrlimit(Resource::Nofile).current {
        samples.push(gauge("process_max_fds", "Maximum number of open file descriptors", limit));
    }
    samples
}

fn ticks_per_second() -> f64 {
    rustix::param::clock_ticks_per_second() as f64
}

/// Returns the system boot time in Unix seconds.
fn boot_time() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    let boot: f64 = stat.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_secs_f64();
    (boot <= now).then_some(boot)
}

/// Selected fields of `/proc/self/stat` (see proc(5)).
#[derive(Debug, PartialEq, Eq)]
struct Stat {
    /// User and system time, in ticks.
    cpu_ticks: u64,
    /// The process start time, in ticks since boot.
    started: u64,
    virtual_bytes: u64,
    resident_bytes: u64,
}

impl Stat {
    fn parse(text: &str) -> Option<Self> {
        // Field 2, the program name, can contain spaces and parentheses. Field 3 starts after the last `)`.
        let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        Some(Self {
            cpu_ticks: field(14)? + field(15)?,
            started: field(22)?,
            virtual_bytes: field(23)?,
            resident_bytes: field(24)? * rustix::param::page_size() as u64,
        })
    }
}
