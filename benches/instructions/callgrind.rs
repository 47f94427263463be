//! Runs the proxy under Callgrind, and counts its instructions for each batch of requests.

use std::{
    env, fs,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use crate::{
    Result,
    client::Client,
    idle::IdleWaiter,
    payment,
    profiler::Profiler,
    upstream::Upstream,
    workload::{BATCHES, Store, Workload},
};

/// The paths shared by all runs.
pub(crate) struct Runner<'a> {
    pub(crate) directory: &'a Path,
    pub(crate) redis: &'a Path,
    /// The directory in which to keep profiles for `callgrind_annotate`.
    pub(crate) profiles: Option<&'a Path>,
}

/// Generous, because Valgrind slows the proxy about fifty times.
const TIMEOUT: Duration = Duration::from_secs(120);

/// What Callgrind counted during one batch.
struct BatchProfile {
    path: PathBuf,
    instructions: u64,
}

impl Runner<'_> {
    /// Returns the instructions per request in a typical batch of `workload`.
    pub(crate) fn count(&self, workload: Workload) -> Result<u64> {
        let upstream = Upstream::start(workload.response())?;
        let config_file = self.directory.join("oncegate.toml");
        let configuration = workload.configure(self.configuration(workload, &upstream));
        fs::write(&config_file, configuration)?;

        let output = tempfile::tempdir_in(self.directory)?;
        let profile_prefix = output.path().join("callgrind");
        let log_file = output.path().join("log");
        let mut proxy = start_proxy(&config_file, &profile_prefix, &log_file)?;

        // This closes the proxy's stdin when it returns, which stops the proxy.
        let workload_result = run_workload(&mut proxy, workload, &upstream);
        let exit_result = wait_for_exit(&mut proxy);
        if let Err(error) = workload_result.and(exit_result) {
            eprint!("{}", fs::read_to_string(&log_file)?);
            return Err(error);
        }

        let batch = typical_batch(&profile_prefix)?;
        if let Some(directory) = self.profiles {
            let name = workload.name().replace(", ", "-").replace(' ', "-");
            fs::copy(&batch.path, directory.join(format!("{name}.callgrind")))?;
        }
        Ok(batch.instructions / u64::from(workload.batch_requests()))
    }

    fn configuration(&self, workload: Workload, upstream: &Upstream) -> String {
        let url = match workload.store {
            Store::Memory => "memory:".to_owned(),
            Store::Redis => format!("redis+unix:{}", self.redis.display()),
        };
        if workload.is_payment() {
            return payment::configuration(upstream.address, &url);
        }

        format!(
            "[server]\nlisten = \"127.0.0.1:0\"\ntrusted_proxies = [\"127.0.0.1/32\"]\n\
             [admin]\nlisten = \"127.0.0.1:0\"\n\
             [upstream]\nurl = \"http://{}\"\n\
             [store]\nurl = \"{url}\"\ntimeout = \"30s\"\n\
             [defaults]\nlease = \"10m\"\n\
             [log]\nlevel = \"error\"\nformat = \"json\"\n",
            upstream.address
        )
    }
}

fn start_proxy(config_file: &Path, profile_prefix: &Path, log_file: &Path) -> Result<Child> {
    let proxy = Command::new("valgrind")
        .args(["--tool=callgrind", "--quiet"])
        .arg("--dump-before=*start_new_profile*")
        .arg(format!("--callgrind-out-file={}", profile_prefix.display()))
        .arg(env::current_exe()?)
        .arg("proxy")
        .arg(config_file)
        // Environment variables could change the count.
        .env_clear()
        .env("PATH", env::var_os("PATH").unwrap_or_default())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(fs::File::create(log_file)?)
        .spawn()
        .map_err(|error| format!("cannot start valgrind: {error}"))?;
    Ok(proxy)
}

fn run_workload(proxy: &mut Child, workload: Workload, upstream: &Upstream) -> Result<()> {
    let stdin = proxy.stdin.take().ok_or("the proxy has no stdin")?;
    let stdout = proxy.stdout.take().ok_or("the proxy has no stdout")?;
    let mut stdout = BufReader::new(stdout);

    let mut addresses = String::new();
    stdout.read_line(&mut addresses)?;
    let (address, admin_address) = addresses
        .trim_end()
        .split_once(' ')
        .ok_or("the proxy failed to start")?;
    wait_until_ready(admin_address)?;

    let idle_waiter = IdleWaiter(proxy.id());
    upstream.set_idle_waiter(idle_waiter);
    let mut profiler = Profiler {
        stdin,
        stdout,
        idle_waiter,
    };
    workload.run(address, idle_waiter, upstream, &mut profiler)
}

/// The first instance on an empty Redis takes ten seconds to become ready.
fn wait_until_ready(admin_address: &str) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while !Client::connect(admin_address, None)?.is_ok("/readyz")? {
        if Instant::now() > deadline {
            return Err("timed out waiting for the proxy to become ready".into());
        }
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Returns the batch at the lower quartile. Periodic work only adds instructions, and on a busy
/// machine it reaches half of the batches.
fn typical_batch(profile_prefix: &Path) -> Result<BatchProfile> {
    // Callgrind numbers its profiles from 1, and the first one covers the startup.
    const FIRST_BATCH: u32 = 2;

    let mut batches = Vec::new();
    for number in FIRST_BATCH..FIRST_BATCH + BATCHES {
        let path = profile_prefix.with_extension(number.to_string());
        let instructions = total_instructions(&fs::read_to_string(&path)?)?;
        batches.push(BatchProfile { path, instructions });
    }

    batches.sort_by_key(|batch| batch.instructions);
    Ok(batches.swap_remove(batches.len() / 4))
}

fn wait_for_exit(proxy: &mut Child) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        match proxy.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(format!("the proxy exited with {status}").into()),
            None => thread::sleep(Duration::from_millis(20)),
        }
    }
    proxy.kill()?;
    proxy.wait()?;
    Err("timed out waiting for the proxy to exit".into())
}

/// Returns the total for all threads from a Callgrind profile.
fn total_instructions(profile: &str) -> Result<u64> {
    let line = profile
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix("totals: "))
        .ok_or("the profile has no totals line")?;
    Ok(line.trim().parse()?)
}
