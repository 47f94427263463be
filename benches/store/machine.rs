//! Reads the properties of the machine that the benchmark runs on.

use std::{
    fs::{self, File},
    io::Write as _,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use oncegate::internal::telemetry::timestamp;

use crate::Result;

/// Describes the date, hardware and software of the run. Sync latency is measured in `directory`.
pub(crate) fn describe(directory: &Path, elapsed: Duration) -> Result<String> {
    let cpus = fs::read_to_string("/proc/cpuinfo")?;
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let load = fs::read_to_string("/proc/loadavg")?;
    Ok(format!(
        "Measured on {}: {} cores ({}), {:.0} GiB, Linux {}; fdatasync {} µs. Redis {}, rustc {}. Five-minute load \
         average: {:.1}. Duration: {:.0} min.\n",
        &timestamp::rfc3339(timestamp::now())[..10],
        thread::available_parallelism()?,
        model.map_or(std::env::consts::ARCH, |(_, model)| model),
        read_proc_kib("/proc/meminfo", "MemTotal:")? as f64 / f64::from(1 << 20),
        fs::read_to_string("/proc/sys/kernel/osrelease")?.trim(),
        median_sync_time(directory)?.as_micros(),
        version("redis-server"),
        version("rustc"),
        load.split(' ').nth(1).unwrap_or_default().parse::<f64>()?,
        elapsed.as_secs_f64() / 60.0,
    ))
}

/// Returns the value of `name` in `/proc/meminfo` or `/proc/self/status`.
pub(crate) fn read_proc_kib(file: &str, name: &str) -> Result<u64> {
    let text = fs::read_to_string(file)?;
    let line = text.lines().find_map(|line| line.strip_prefix(name)).ok_or_else(|| format!("no {name} in {file}"))?;
    Ok(line.trim().trim_end_matches(" kB").parse()?)
}

/// Returns the median `fdatasync` time after a 4 KiB write.
fn median_sync_time(directory: &Path) -> Result<Duration> {
    let mut file = File::create(directory.join("sync"))?;
    let mut samples = Vec::new();
    for _ in 0..200 {
        file.write_all(&[b'x'; 4096])?;
        let started = Instant::now();
        file.sync_data()?;
        samples.push(started.elapsed());
    }
    samples.sort();
    Ok(samples[samples.len() / 2])
}

/// Returns the first version number in the output of `program --version`.
fn version(program: &str) -> String {
    let stdout = Command::new(program).arg("--version").output().map(|output| output.stdout).unwrap_or_default();
    let stdout = String::from_utf8_lossy(&stdout);
    let words = stdout.split([' ', '=']).map(str::trim);
    words
        .filter(|word| word.contains('.'))
        .find(|word| word.starts_with(|first: char| first.is_ascii_digit()))
        .unwrap_or("?")
        .to_owned()
}
