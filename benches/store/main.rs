//! Measures throughput, latency, size and recovery time of the stores as the record count grows by powers of ten.
//!
//! The benchmark calls the `Store` API directly, without HTTP. Run it with `benches/scaling`.

mod embedded;
mod histogram;
mod machine;
mod redis_store;
mod report;
#[path = "../instructions/redis.rs"]
mod server;
mod unresolved;
mod workload;

use std::{env, error::Error, fs, path::PathBuf, process::ExitCode, time::Instant};

use mimalloc::MiMalloc;

/// The same allocator as the oncegate binary.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const REPORT_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/SCALING.md");

const MIN_RECORDS: u64 = 10_000;

#[tokio::main]
async fn main() -> ExitCode {
    match run(env::args().skip(1).filter(|argument| argument != "--bench").collect()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("benches/scaling: {error}");
            let mut cause = error.source();
            while let Some(error) = cause {
                eprintln!("  caused by: {error}");
                cause = error.source();
            }
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: Vec<String>) -> Result<()> {
    let mut write = false;
    let mut max_records: u64 = 10_000_000;
    let mut only: Option<String> = None;
    // Avoid the system temporary directory, which may be a tmpfs.
    let mut directory = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            // Internal subcommand for the child process.
            "fill" => {
                let (Some(file), Some(from), Some(size)) = (arguments.next(), arguments.next(), arguments.next())
                else {
                    return Err("usage: fill FILE FROM SIZE".into());
                };
                return embedded::fill(file.as_ref(), from.parse()?, size.parse()?).await;
            }
            "embedded" | "redis" | "unresolved" => only = Some(argument),
            "--write" => write = true,
            "--max-records" => max_records = arguments.next().ok_or("--max-records requires a value")?.parse()?,
            "--dir" => directory = arguments.next().ok_or("--dir requires a value")?.into(),
            _ => return Err(format!("unknown argument {argument}; see --help").into()),
        }
    }
    let sizes: Vec<u64> =
        (0..).map(|power| MIN_RECORDS * 10_u64.pow(power)).take_while(|size| *size <= max_records).collect();
    let is_selected = |store| only.as_deref().is_none_or(|only| only == store);
    let started = Instant::now();
    fs::create_dir_all(&directory)?;
    let directory = tempfile::tempdir_in(directory)?;
    if only.as_deref() == Some("unresolved") {
        return unresolved::run(directory.path(), max_records.clamp(1, 1_000_000)).await;
    }
    // After a failure, still print the results collected so far.
    let (mut tables, mut failure) = (Vec::new(), None);
    if is_selected("embedded") {
        let (file, mut rows, mut from) = (directory.path().join("store"), Vec::new(), 0);
        for &size in &sizes {
            match embedded::grow(&file, from, size).await {
                Ok(row) => rows.push(row),
                Err(error) => {
                    failure = Some(error);
                    break;
                }
            }
            eprintln!("embedded store: {size} records after {} s", started.elapsed().as_secs());
            from = size;
        }
        fs::remove_file(file)?;
        tables.push(report::embedded_tables(&rows));
    }
    if is_selected("redis") {
        let mut rows = Vec::new();
        // Use the system temporary directory here, because Unix socket paths must be short.
        let directory = tempfile::tempdir()?;
        let on_row = |row: redis_store::Row| {
            eprintln!("Redis: {} records after {} s", row.size, started.elapsed().as_secs());
            rows.push(row);
        };
        failure = redis_store::grow(directory.path(), &sizes, on_row).await.err().or(failure);
        tables.push(report::redis_table(&rows));
    }
    let text = format!(
        "{}\n{}\n{}",
        report::INTRODUCTION,
        machine::describe(directory.path(), started.elapsed())?,
        tables.join("\n")
    );
    println!("{text}");
    if let Some(failure) = failure {
        return Err(failure);
    }
    if write {
        fs::write(REPORT_PATH, text)?;
    }
    Ok(())
}
