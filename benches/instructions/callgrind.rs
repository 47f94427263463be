//! Runs the proxy under Callgrind and returns its total instruction count, from startup to exit.

use std::{
    env, fs,
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use crate::{
    Result,
    client::Client,
    idle::IdleWaiter,
    upstream::Upstream,
    workload::{Store, Workload},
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

impl Runner<'_> {
    pub(crate) fn count(&self, workload: Workload, requests: u32) -> Result<u64> {
        let upstream = Upstream::start()?;
        let file = self.directory.join("oncegate.toml");
        let configuration = self.configuration(workload.store, &upstream) + &workload.routes();
        fs::write(&file, configuration)?;
        let profile = match self.profiles {
            Some(directory) => directory.join(format!(
                "{}.{requests}.callgrind",
                workload.name().replace([' ', ','], "-")
            )),
            None => self.directory.join("callgrind"),
        };
        let mut proxy = Command::new("valgrind")
            .args(["--tool=callgrind", "--quiet"])
            .arg(format!("--callgrind-out-file={}", profile.display()))
            .arg(env::current_exe()?)
            .arg("proxy")
            .arg(&file)
            // Environment variables could change the count.
            .env_clear()
            .env("PATH", env::var_os("PATH").unwrap_or_default())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| format!("cannot start valgrind: {error}"))?;
        let workload_result = run_workload(&mut proxy, workload, &upstream, requests);
        // Closing stdin stops the proxy.
        drop(proxy.stdin.take());
        let exit_result = wait_for_exit(&mut proxy);
        workload_result?;
        exit_result?;
        total_instructions(&fs::read_to_string(&profile)?)
    }

    fn configuration(&self, store: Store, upstream: &Upstream) -> String {
        let url = match store {
            Store::Memory => "memory:".to_owned(),
            Store::Redis => format!("redis+unix:{}", self.redis.display()),
        };
        format!(
            "[server]\nlisten = \"127.0.0.1:0\"\n\
             [admin]\nlisten = \"127.0.0.1:0\"\n\
             [upstream]\nurl = \"http://{}\"\n\
             [store]\nurl = \"{url}\"\ntimeout = \"30s\"\n\
             [defaults]\nlease = \"10m\"\n\
             [log]\nlevel = \"error\"\nformat = \"json\"\n",
            upstream.address
        )
    }
}

fn run_workload(
    proxy: &mut Child,
    workload: Workload,
    upstream: &Upstream,
    requests: u32,
) -> Result<()> {
    let mut line = String::new();
    BufReader::new(
        proxy
            .stdout
            .take()
            .ok_or("the proxy process has no stdout")?,
    )
    .read_line(&mut line)?;
    let (address, admin) = line
        .trim_end()
        .split_once(' ')
        .ok_or("the proxy failed to start")?;
    let deadline = Instant::now() + TIMEOUT;
    // The first instance on an empty Redis takes ten seconds to become ready.
    while !Client::connect(admin, None)?.is_ok("/readyz")? {
        if Instant::now() > deadline {
            return Err("timed out waiting for the proxy to become ready".into());
        }
        thread::sleep(Duration::from_millis(100));
    }
    let idle_waiter = IdleWaiter(proxy.id());
    upstream.set_idle_waiter(idle_waiter);
    workload.run(address, idle_waiter, upstream, requests)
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
