//! The standard Prometheus `process_*` metrics, read from Linux's `/proc`.

use std::time::{SystemTime, UNIX_EPOCH};

use rustix::process::{Resource, getrlimit};

use super::series::Sample;

pub(super) fn samples() -> Vec<Sample> {
    let mut samples = stat_samples().unwrap_or_default();

    if let Ok(descriptors) = std::fs::read_dir("/proc/self/fd") {
        // Exclude the descriptor that `read_dir` itself opened.
        let open = descriptors.count().saturating_sub(1) as u64;
        samples.push(gauge(
            "process_open_fds",
            "Number of open file descriptors",
            open,
        ));
    }

    if let Some(limit) = getrlimit(Resource::Nofile).current {
        samples.push(gauge(
            "process_max_fds",
            "Maximum number of open file descriptors",
            limit,
        ));
    }

    samples
}

fn gauge(name: &'static str, help: &'static str, value: u64) -> Sample {
    Sample::gauge(name, help, value as f64)
}

/// The numbers of the fields in `/proc/self/stat`, from proc_pid_stat(5).
mod field {
    pub(super) const STATE: usize = 3;
    pub(super) const USER_TICKS: usize = 14;
    pub(super) const SYSTEM_TICKS: usize = 15;
    pub(super) const START_TICKS_AFTER_BOOT: usize = 22;
    pub(super) const VIRTUAL_BYTES: usize = 23;
    pub(super) const RESIDENT_PAGES: usize = 24;
}

fn stat_samples() -> Option<Vec<Sample>> {
    let text = std::fs::read_to_string("/proc/self/stat").ok()?;

    // The program name precedes the state. It is in parentheses, and can itself contain spaces and
    // parentheses.
    let (_, after_name) = text.rsplit_once(')')?;
    let values: Vec<&str> = after_name.split_whitespace().collect();
    let read = |number: usize| values.get(number - field::STATE)?.parse::<u64>().ok();

    let cpu_ticks = read(field::USER_TICKS)? + read(field::SYSTEM_TICKS)?;
    let start_ticks = read(field::START_TICKS_AFTER_BOOT)?;
    let resident_bytes = read(field::RESIDENT_PAGES)? * rustix::param::page_size() as u64;
    let virtual_bytes = read(field::VIRTUAL_BYTES)?;

    let mut samples = vec![
        Sample::counter(
            "process_cpu_seconds",
            "Total user and system CPU time spent in seconds",
            ticks_to_seconds(cpu_ticks),
        ),
        gauge(
            "process_resident_memory_bytes",
            "Resident memory size in bytes",
            resident_bytes,
        ),
        gauge(
            "process_virtual_memory_bytes",
            "Virtual memory size in bytes",
            virtual_bytes,
        ),
    ];

    if let Some(boot_time) = boot_time() {
        samples.push(Sample::gauge(
            "process_start_time_seconds",
            "Start time of the process since unix epoch in seconds",
            boot_time + ticks_to_seconds(start_ticks),
        ));
    }

    Some(samples)
}

fn ticks_to_seconds(ticks: u64) -> f64 {
    ticks as f64 / rustix::param::clock_ticks_per_second() as f64
}

/// Returns the system boot time in Unix seconds, or `None` if it is unreadable or in the future.
fn boot_time() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    let value = stat.lines().find_map(|line| line.strip_prefix("btime "))?;
    let boot_time: f64 = value.trim().parse().ok()?;

    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
    (boot_time <= now.as_secs_f64()).then_some(boot_time)
}
