//! The standard Prometheus `process_*` metrics, read from Linux's `/proc`.

use std::time::{SystemTime, UNIX_EPOCH};

use rustix::process::{Resource, getrlimit};

use super::series::Sample;

/// Returns the process metrics, omitting any that cannot be read.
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

/// Returns the metrics that come from `/proc/self/stat`, whose fields are numbered as in proc(5).
fn stat_samples() -> Option<Vec<Sample>> {
    let text = std::fs::read_to_string("/proc/self/stat").ok()?;
    // Field 2, the program name, can contain spaces and parentheses. Field 3 starts after the last
    // `)`.
    let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let seconds = |ticks: u64| ticks as f64 / rustix::param::clock_ticks_per_second() as f64;
    let (cpu, started_after_boot) = (seconds(field(14)? + field(15)?), seconds(field(22)?));
    let resident_bytes = field(24)? * rustix::param::page_size() as u64;
    let mut samples = vec![
        Sample::counter(
            "process_cpu_seconds",
            "Total user and system CPU time spent in seconds",
            cpu,
        ),
        gauge(
            "process_resident_memory_bytes",
            "Resident memory size in bytes",
            resident_bytes,
        ),
        gauge(
            "process_virtual_memory_bytes",
            "Virtual memory size in bytes",
            field(23)?,
        ),
    ];
    let help = "Start time of the process since unix epoch in seconds";
    samples.extend(boot_time().map(|boot| {
        Sample::gauge(
            "process_start_time_seconds",
            help,
            boot + started_after_boot,
        )
    }));
    Some(samples)
}

/// Returns the system boot time in Unix seconds.
fn boot_time() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    let boot: f64 = stat
        .lines()
        .find_map(|line| line.strip_prefix("btime "))?
        .trim()
        .parse()
        .ok()?;
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .ok()?
        .as_secs_f64();
    (boot <= now).then_some(boot)
}
