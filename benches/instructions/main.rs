//! Counts user-space instructions per request and compares them with `baseline.txt`. Run it with
//! `benches/count`.
//!
//! The proxy runs on one thread under Callgrind and receives each request only when it is idle, so
//! scheduling does not affect the count. Requests are counted in small batches, and the result is
//! that of a typical batch. This leaves out startup, and periodic work such as the monitoring of
//! Redis.

mod baseline;
mod callgrind;
mod client;
mod format;
mod idle;
mod payment;
mod profiler;
mod proxy;
mod ratios;
mod redis;
mod upstream;
mod workload;

use std::{
    env,
    error::Error,
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
};

use crate::{
    baseline::{Comparison, InstructionCounts},
    ratios::Ratio,
    workload::Workload,
};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const BASELINE_PATH: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/benches/instructions/baseline.txt"
);

fn main() -> ExitCode {
    match run(env::args()
        .skip(1)
        .filter(|argument| argument != "--bench")
        .collect())
    {
        Ok(code) => code,
        Err(error) => {
            eprintln!("benches/count: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: Vec<String>) -> Result<ExitCode> {
    let mut write = false;
    let mut profiles: Option<PathBuf> = None;
    let mut filters = Vec::new();
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            // Internal subcommand for the measured child process.
            "proxy" => {
                let file = arguments.next().ok_or("usage: proxy FILE")?;
                return proxy::run(Path::new(&file)).map(|()| ExitCode::SUCCESS);
            }
            "--write" => write = true,
            "--profiles" => {
                profiles = Some(
                    arguments
                        .next()
                        .ok_or("--profiles requires a directory")?
                        .into(),
                )
            }
            option if option.starts_with('-') => {
                return Err(format!("unknown option {option}; see --help").into());
            }
            filter => filters.push(filter.to_owned()),
        }
    }
    profiles.as_deref().map(fs::create_dir_all).transpose()?;
    let directory = tempfile::tempdir()?;
    payment::write_keys(directory.path())?;
    let redis = redis::Redis::start(directory.path())?;
    let baseline = fs::read_to_string(BASELINE_PATH)
        .map_err(Into::into)
        .and_then(|text| InstructionCounts::parse(&text));
    let runner = callgrind::Runner {
        directory: directory.path(),
        redis: redis.socket(),
        profiles: profiles.as_deref(),
    };
    let is_selected = |name: &str| filters.iter().all(|filter| name.contains(filter.as_str()));

    let mut measured = InstructionCounts::default();
    for workload in Workload::all() {
        let name = workload.name();
        if !is_selected(&name) {
            continue;
        }

        let per_request = runner.count(workload)?;
        eprintln!("{name:28} {per_request:>9}");
        measured.insert(&name, per_request);
    }
    if write {
        let mut table = if filters.is_empty() {
            InstructionCounts::default()
        } else {
            baseline?
        };
        table.extend(&measured);
        fs::write(BASELINE_PATH, table.to_text())?;
        return Ok(ExitCode::SUCCESS);
    }
    let (text, comparison) = baseline::compare(&baseline?, &measured, filters.is_empty());
    println!("{text}");

    // Ratios need no baseline, so they are enforced on every architecture.
    let mut are_ratios_acceptable = true;
    for ratio in Ratio::all() {
        if is_selected(&ratio.name()) {
            are_ratios_acceptable &= ratio.check(&runner)?;
        }
    }
    if !are_ratios_acceptable {
        return Ok(ExitCode::FAILURE);
    }

    if !cfg!(target_arch = "x86_64") {
        println!("The baseline is for x86-64, so it is not enforced on this architecture.");
        return Ok(ExitCode::SUCCESS);
    }
    Ok(match comparison {
        Comparison::Failed => ExitCode::FAILURE,
        Comparison::Passed => ExitCode::SUCCESS,
    })
}
