//! Runs the oncegate binary as a child process.
//!
//! The proxy binds free ports, which the harness reads from its log. Tests can wait for log lines,
//! and a failing test prints the whole log.

use std::{
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, getegid, geteuid, kill_process};
use tempfile::TempDir;

use super::{
    client::{Client, Req, Response},
    encryption::write_key_files,
    http1::{Address, DEADLINE},
    panics::assert_no_panic,
    sync::Watched,
    upstream::{REUSE_TARGET, Upstream},
};

/// Returns the path of the binary under test: `$ONCEGATE_TEST_BINARY`, which must have the same
/// features as the tests, or else the one that Cargo has built.
pub fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("ONCEGATE_TEST_BINARY") {
        return std::fs::canonicalize(path).expect("ONCEGATE_TEST_BINARY should name a file");
    }

    let built = std::env::var_os("CARGO_BIN_EXE_oncegate");
    built.expect("Cargo should name the binary").into()
}

/// Keeps the variables that oncegate reads from being inherited.
pub fn without_settings(command: &mut Command) -> &mut Command {
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ONCEGATE_"))
    {
        command.env_remove(name);
    }
    command
        .env_remove("KUBERNETES_SERVICE_HOST")
        .env_remove("PGSSLMODE")
        .env_remove("PGSSLROOTCERT")
}

/// The admin token of every test proxy.
pub const ADMIN_TOKEN: &str = "admin-token-of-the-tests";

/// Builds the config file and command line of a [`Proxy`].
#[derive(Clone, Debug)]
pub struct ProxyBuilder {
    sections: Vec<(String, Vec<String>)>,
    routes: Vec<String>,
    dir: Arc<TempDir>,
    wait_ready: bool,
    /// Extra environment variables.
    pub environment: Vec<(String, String)>,
    /// The message of a panic that the test injects. Any other panic in the proxy fails the test.
    pub expected_panic: Option<&'static str>,
    /// The executable to run. Defaults to [`binary`].
    pub binary: PathBuf,
    /// Drops access log lines to bound memory use in long runs.
    pub discard_access_log: bool,
    flags: Vec<String>,
}

impl ProxyBuilder {
    /// Creates a configuration for `upstream_url` that uses the memory store and free ports.
    pub fn new(upstream_url: &str) -> Self {
        let dir = Arc::new(
            tempfile::Builder::new()
                .prefix("oncegate-it-")
                .tempdir()
                .unwrap(),
        );
        let builder = Self {
            sections: Vec::new(),
            routes: Vec::new(),
            dir,
            wait_ready: true,
            environment: Vec::new(),
            expected_panic: None,
            binary: binary(),
            discard_access_log: false,
            flags: Vec::new(),
        };
        builder
            .set("server", "listen = \"127.0.0.1:0\"")
            .set("admin", "listen = \"127.0.0.1:0\"")
            .set("admin", &format!("token = {ADMIN_TOKEN:?}"))
            .set("upstream", &format!("url = {upstream_url:?}"))
            .set("store", "url = \"memory:\"")
    }

    /// Sets a `key = value` line in `section`, replacing any earlier value of that key.
    pub fn set(mut self, section: &str, line: &str) -> Self {
        let key = |line: &str| line.split('=').next().unwrap_or_default().trim().to_owned();
        let index = match self.sections.iter().position(|(name, _)| name == section) {
            Some(index) => index,
            None => {
                self.sections.push((section.to_owned(), Vec::new()));
                self.sections.len() - 1
            }
        };
        let lines = &mut self.sections[index].1;
        lines.retain(|old| key(old) != key(line));
        lines.push(line.to_owned());
        self
    }

    /// Sets `store.url`, and `wait_replicas = 0` if the URL requires that key and it is not set
    /// yet.
    pub fn store(mut self, url: &str) -> Self {
        if (url.contains("+sentinel:") || url.contains("+cluster:"))
            && !self.toml().contains("wait_replicas")
        {
            self = self.set("store", "wait_replicas = 0");
        }
        self.set("store", &format!("url = {url:?}"))
    }

    /// Sets a `key = value` line in `[defaults]`.
    pub fn defaults(self, line: &str) -> Self {
        self.set("defaults", line)
    }

    /// Keeps responses from being streamed, which happens to any response that takes more than 100
    /// ms, for example on a busy machine. A rule that reads the body has this effect.
    pub fn buffer_responses(self) -> Self {
        self.defaults("outcome.release_if = ['json:/error=throttled']")
    }

    /// Turns on the pool of HTTP/1.1 connections. See [`Proxy::wait_for_reuse`].
    pub fn reuse_connections(self) -> Self {
        self.set("upstream", "idle_reuse = '1s'")
    }

    /// Adds a `[[route]]`.
    pub fn route(mut self, lines: &str) -> Self {
        self.routes.push(lines.to_owned());
        self
    }

    /// Sets an environment variable.
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Adds a flag to `oncegate run`.
    pub fn flag(mut self, flag: &str) -> Self {
        self.flags.push(flag.to_owned());
        self
    }

    /// Makes `start` return without waiting for `/readyz` to succeed.
    pub fn skip_ready_wait(mut self) -> Self {
        self.wait_ready = false;
        self
    }

    /// Returns the config directory, against which relative paths are resolved.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn file(&self) -> PathBuf {
        self.dir.path().join("oncegate.toml")
    }

    pub fn toml(&self) -> String {
        let mut toml = String::new();
        for (name, lines) in &self.sections {
            toml += &format!("[{name}]\n{}\n\n", lines.join("\n"));
        }
        for route in &self.routes {
            toml += &format!("[[route]]\n{route}\n\n");
        }
        if let Some(timeout) = self.default_store_timeout(&toml) {
            toml = toml.replace(
                "[store]\n",
                &format!("[store]\ntimeout = \"{}ms\"\n", timeout.as_millis()),
            );
        }
        toml
    }

    /// Returns the `store.timeout` for a test that sets none, unless oncegate's default suits it.
    fn default_store_timeout(&self, toml: &str) -> Option<Duration> {
        const DEFAULT: Duration = Duration::from_secs(1);

        let (_, store) = self.sections.iter().find(|(name, _)| name == "store")?;
        let has = |prefix: &str| store.iter().any(|line| line.starts_with(prefix));
        if has("timeout ") {
            return None;
        }

        // One fsync can take seconds on a busy machine.
        let preferred = DEFAULT * if has("url = \"file:") { 5 } else { 1 };
        let leases = toml
            .lines()
            .filter_map(|line| line.strip_prefix("lease = "));
        let leases =
            leases.filter_map(|lease| humantime::parse_duration(lease.trim_matches('"')).ok());
        // A lease must be at least four times the timeout.
        let timeout = leases.map(|lease| lease / 4).fold(preferred, Duration::min);
        (timeout != DEFAULT).then_some(timeout)
    }

    pub fn write(&self) {
        std::fs::write(self.file(), self.toml()).unwrap();
    }

    /// Starts the proxy and waits until it is listening and, by default, ready.
    pub fn start(&self) -> Proxy {
        self.write();
        let mut proxy = Proxy::spawn(self.clone());
        proxy.find_listeners();
        if self.wait_ready {
            proxy.wait_ready();
        }
        proxy
    }

    /// Starts a proxy that is expected to exit, and returns its exit code and log.
    pub fn start_expecting_exit(&self) -> (i32, String) {
        self.write();
        let mut proxy = Proxy::spawn(self.clone());
        let code = proxy.wait_exit(DEADLINE);
        (code, proxy.log_text())
    }
}

/// A running oncegate process, killed on drop.
pub struct Proxy {
    pub config: ProxyBuilder,
    child: Child,
    log: Arc<Watched<Log>>,
    address: Address,
    admin: Address,
}

#[derive(Debug, Default)]
struct Log {
    lines: Vec<String>,
    ended: bool,
}

impl Proxy {
    /// Returns a builder for a proxy in front of `upstream`, using the memory store.
    pub fn builder(upstream: &Upstream) -> ProxyBuilder {
        ProxyBuilder::new(&upstream.url())
    }

    /// Runs a whole file from the documentation on free ports, and waits until it is ready.
    pub fn with_printed_file(upstream_url: &str, file: &str) -> Self {
        let config = ProxyBuilder::new(upstream_url)
            .env("ONCEGATE_UPSTREAM", upstream_url)
            .env("ONCEGATE_ADMIN_TOKEN", ADMIN_TOKEN);
        std::fs::write(config.file(), file).unwrap();
        write_key_files(config.dir());

        let args = ["run", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
        let proxy = Self::spawn_with(&config, &args);
        proxy.wait_ready();
        proxy
    }

    /// Starts the process without waiting for it to listen. The config file must already exist.
    pub fn spawn(config: ProxyBuilder) -> Self {
        let mut command = Command::new(&config.binary);
        command
            .arg("run")
            .args(&config.flags)
            .arg("--config")
            .arg(config.file())
            .current_dir(config.dir());
        Self::spawn_command(config, command)
    }

    /// Starts the process with `args` in the directory of `config`, and waits until it is
    /// listening.
    pub fn spawn_with(config: &ProxyBuilder, args: &[&str]) -> Self {
        let mut command = Command::new(&config.binary);
        command.args(args).current_dir(config.dir());
        let mut proxy = Self::spawn_command(config.clone(), command);
        proxy.find_listeners();
        proxy
    }

    fn spawn_command(config: ProxyBuilder, mut command: Command) -> Self {
        let mut child = without_settings(&mut command)
            .env_remove("RUST_LOG")
            .envs(config.environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {}: {error}", config.binary.display()));
        let log = Arc::new(Watched::<Log>::default());
        let stderr = child.stderr.take().unwrap();
        let log_writer = Arc::clone(&log);
        let discard_access_log = config.discard_access_log;
        thread::spawn(move || {
            for line in BufReader::new(stderr).split(b'\n') {
                let Ok(line) = line else { break };
                let line = String::from_utf8_lossy(&line).into_owned();
                if discard_access_log && line.contains("\"oncegate::access\"") {
                    continue;
                }
                log_writer.update(|log| log.lines.push(line));
            }
            log_writer.update(|log| log.ended = true);
        });
        let stdout = child.stdout.take().unwrap();
        let log_writer = Arc::clone(&log);
        thread::spawn(move || {
            // stdout should be empty. Capture it anyway so that tests for leaked secrets cover it.
            for line in BufReader::new(stdout).split(b'\n') {
                let Ok(line) = line else { break };
                let line = format!("stdout: {}", String::from_utf8_lossy(&line));
                log_writer.update(|log| log.lines.push(line));
            }
        });
        let placeholder = Address::Unix(PathBuf::from("/nonexistent"));
        Self {
            config,
            child,
            log,
            address: placeholder.clone(),
            admin: placeholder,
        }
    }

    /// Waits until the listeners are bound and reads their addresses from the log.
    pub fn find_listeners(&mut self) {
        self.address = address_of(&self.wait_event("listening"));
        if self.config.toml().contains("listen = \"off\"") {
            return;
        }
        self.admin = address_of(&self.wait_event("admin listening"));
    }

    /// Returns the address of the client-facing listener.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Makes the test's clients connect from [`OTHER_PEER`](crate::http1::OTHER_PEER).
    pub fn with_other_peer(mut self) -> Self {
        self.address = Address::TcpFromOtherPeer(self.address.tcp());
        self
    }

    pub fn admin(&self) -> &Address {
        &self.admin
    }

    /// Returns the admin listener as `HOST:PORT`, the format of `--admin`.
    pub fn admin_address(&self) -> String {
        self.admin.tcp().to_string()
    }

    /// Sends a request on a new connection and reads the response.
    pub fn send(&self, request: &Req) -> Response {
        request.send(&self.address)
    }

    pub fn connect(&self) -> Client {
        Client::connect(&self.address)
    }

    /// Sends `bytes` on a new connection and returns the connection.
    pub fn send_raw(&self, bytes: impl AsRef<[u8]>) -> Client {
        let mut client = self.connect();
        client.send(bytes.as_ref());
        client
    }

    /// Sends an unauthenticated GET to the admin listener.
    pub fn admin_get(&self, path: &str) -> Response {
        Req::get(path).send(&self.admin)
    }

    /// Runs `oncegate report` on this instance.
    pub fn report(&self, args: &[&str]) -> CliOutput {
        run_cli(
            &[
                &[
                    "report",
                    "--admin",
                    &self.admin_address(),
                    "--token",
                    ADMIN_TOKEN,
                ],
                args,
            ]
            .concat(),
        )
    }

    /// Asserts that `oncegate report --check` passes, and that no route has a suspected duplicate.
    #[track_caller]
    pub fn expect_no_problem(&self) {
        let output = self.report(&["--check"]);
        assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
        assert_eq!(
            crate::metrics::Scrape::fetch(self).sum("oncegate_suspected_duplicates_total"),
            0.0
        );
    }

    /// Waits until `/readyz` returns 200.
    pub fn wait_ready(&self) {
        self.wait_until("the proxy is ready", || {
            self.admin_get("/readyz").status == 200
        });
    }

    /// Waits until `/readyz` fails.
    pub fn wait_not_ready(&self) {
        self.wait_until("the proxy is not ready", || {
            self.admin_get("/readyz").status != 200
        });
    }

    /// Waits until exactly `n` duplicate requests are waiting for their original request.
    pub fn wait_for_waiters(&self, n: u32) {
        self.wait_until(&format!("{n} duplicates are waiting"), || {
            let metrics = self.admin_get("/metrics").text();
            let series = metrics
                .lines()
                .filter(|line| line.starts_with("oncegate_waiters{"));
            series
                .map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap())
                .sum::<f64>()
                == f64::from(n)
        });
    }

    /// Polls `condition` until it holds. Panics after [`DEADLINE`].
    pub fn wait_until(&self, description: &str, mut condition: impl FnMut() -> bool) {
        let deadline = Instant::now() + DEADLINE;
        while !condition() {
            assert!(
                Instant::now() < deadline,
                "timed out waiting until {description}"
            );
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Waits until the proxy reuses its connections to one or two [`Upstream`]s, which takes
    /// `idle_reuse`. Leaves a connection in the pool, and changes no count but that of the
    /// connections.
    pub fn wait_for_reuse(&self) {
        self.wait_until("connections are reused", || {
            (0..2).all(|_| self.send(&Req::get(REUSE_TARGET)).text() == "reused")
        });
    }

    /// Sends the `request` for a new key until `upstream` gets one on a reused connection. Returns
    /// that key and its response.
    pub fn send_until_reused(
        &self,
        upstream: &Upstream,
        request: impl Fn(&str) -> Req,
    ) -> (String, Response) {
        let mut last = None;
        self.wait_until("a request arrives on a reused connection", || {
            let before = upstream.requests().len();
            let key = format!("reuse-{before}");
            let response = self.send(&request(&key));
            last = Some((key, response));
            upstream.requests()[before..]
                .iter()
                .any(|received| received.is_reused)
        });
        last.unwrap()
    }

    /// Retries `request` for as long as it fails with `problem_type`.
    pub fn send_until_not(&self, request: &Req, problem_type: &str) -> Response {
        let mut response = self.send(request);
        self.wait_until(&format!("the response is no longer {problem_type}"), || {
            if response.problem_type() == problem_type {
                response = self.send(request);
            }
            response.problem_type() != problem_type
        });
        response
    }

    /// Retries `request` for as long as it fails with `in-progress` or `store-unavailable`.
    pub fn send_until_settled(&self, request: &Req) -> Response {
        let mut response = self.send(request);
        self.wait_until(
            "the store is available and the first attempt has finished",
            || {
                let settled = !["in-progress", "store-unavailable"]
                    .contains(&response.problem_type().as_str());
                if !settled {
                    response = self.send(request);
                }
                settled
            },
        );
        response
    }

    pub fn log_lines(&self) -> Vec<String> {
        self.log.lock().lines.clone()
    }

    pub fn log_text(&self) -> String {
        self.log_lines().join("\n")
    }

    /// Waits for a JSON log line with exactly this message.
    pub fn wait_event(&self, message: &str) -> serde_json::Value {
        self.wait_log(&format!("message {message:?}"), |event| {
            log_field(event, "message").and_then(serde_json::Value::as_str) == Some(message)
        })
    }

    /// Waits for a JSON log line that satisfies `predicate`.
    pub fn wait_log(
        &self,
        description: &str,
        predicate: impl Fn(&serde_json::Value) -> bool,
    ) -> serde_json::Value {
        let found = self.log.wait_for(DEADLINE, |log| {
            let line = log.lines.iter().find_map(|line| {
                let event = serde_json::from_str(line).ok()?;
                predicate(&event).then_some(event)
            });
            line.map(Some).or(log.ended.then_some(None))
        });
        found.flatten().unwrap_or_else(|| {
            panic!(
                "the proxy did not log {description}; log:\n{}",
                self.log_text()
            )
        })
    }

    /// Returns the number of log lines containing `text`.
    pub fn log_count(&self, text: &str) -> usize {
        self.log_lines()
            .iter()
            .filter(|line| line.contains(text))
            .count()
    }

    /// Waits until a log line contains `text`.
    pub fn wait_log_text(&self, text: &str) {
        self.log
            .wait_for(DEADLINE, |log| {
                log.lines
                    .iter()
                    .any(|line| line.contains(text))
                    .then_some(())
            })
            .unwrap_or_else(|| panic!("the proxy did not log {text:?}; log:\n{}", self.log_text()));
    }

    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
    }

    pub fn sigterm(&self) {
        self.signal(Signal::TERM);
    }

    pub fn sighup(&self) {
        self.signal(Signal::HUP);
    }

    /// Writes `config` to this instance's file and sends SIGHUP. If the reload is refused, returns
    /// the lines that were logged meanwhile.
    pub fn reload(&self, config: &ProxyBuilder) -> Result<(), String> {
        let results = || {
            self.log_lines()
                .into_iter()
                .filter(|line| line.contains("reloaded"))
                .collect::<Vec<_>>()
        };
        let before = results().len();
        let earlier_lines = self.log_lines().len();
        std::fs::write(self.config.file(), config.toml()).unwrap();
        self.sighup();
        self.wait_until("the reload has finished", || results().len() > before);
        let line = results().swap_remove(before);
        if line.contains("not reloaded") {
            Err(self.log_lines()[earlier_lines..].join("\n"))
        } else {
            Ok(())
        }
    }

    /// Overwrites the config file with `toml`, and runs `oncegate reload` with `flags`.
    pub fn reload_command(&self, toml: &str, flags: &[&str]) -> CliOutput {
        std::fs::write(self.config.file(), toml).unwrap();
        let admin = self.admin_address();
        run_cli(
            &[
                &["reload", "--admin", &admin, "--token", ADMIN_TOKEN],
                flags,
            ]
            .concat(),
        )
    }

    /// Sends SIGSTOP and waits until the process has stopped.
    pub fn sigstop(&self) {
        self.signal(Signal::STOP);
        self.wait_until("the process is stopped", || {
            self.status_field("State").starts_with('T')
        });
    }

    pub fn sigcont(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill_9(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Starts a new process with the same configuration. The previous one must have exited.
    pub fn restart(&mut self) {
        assert!(self.exited().is_some(), "the proxy is still running");
        let mut next = Self::spawn(self.config.clone());
        next.find_listeners();
        next.wait_ready();
        *self = next;
    }

    fn exited(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    pub fn is_running(&mut self) -> bool {
        self.exited().is_none()
    }

    /// Waits for the process to exit and returns its exit code, or `128 + signal` if it was killed.
    pub fn wait_exit(&mut self, timeout: Duration) -> i32 {
        let deadline = Instant::now() + timeout;
        let status = loop {
            if let Some(status) = self.exited() {
                break status;
            }
            assert!(
                Instant::now() < deadline,
                "the proxy did not exit within {timeout:?}; log:\n{}",
                self.log_text()
            );
            thread::sleep(Duration::from_millis(5));
        };
        // Drain stderr so that the log is complete.
        self.log.wait_for(DEADLINE, |log| log.ended.then_some(()));
        use std::os::unix::process::ExitStatusExt;
        status
            .code()
            .or_else(|| status.signal().map(|signal| 128 + signal))
            .unwrap()
    }

    /// Returns the peak resident set size in bytes.
    pub fn peak_memory(&self) -> u64 {
        let peak = self.status_field("VmHWM");
        peak.trim_end_matches("kB").trim().parse::<u64>().unwrap() * 1024
    }

    /// Sets the soft file descriptor limit of the running process, so it can be raised again.
    pub fn limit_descriptors(&self, max: u64) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap());
        let limit = rustix::process::Rlimit {
            current: Some(max),
            ..rustix::process::getrlimit(rustix::process::Resource::Nofile)
        };
        rustix::process::prlimit(pid, rustix::process::Resource::Nofile, limit).unwrap();
    }

    /// Lets the running process map only `more_bytes` beyond what its allocator has reserved. A
    /// further allocation aborts it.
    pub fn limit_memory(&self, more_bytes: u64) {
        let reserved = self.status_field("VmData");
        let reserved_kib: u64 = reserved.trim_end_matches("kB").trim().parse().unwrap();
        let bytes = reserved_kib * 1024 + more_bytes;

        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap());
        let limit = rustix::process::Rlimit {
            current: Some(bytes),
            maximum: Some(bytes),
        };
        rustix::process::prlimit(pid, rustix::process::Resource::Data, limit).unwrap();
    }

    /// Returns the number of open file descriptors.
    pub fn descriptors(&self) -> usize {
        std::fs::read_dir(format!("/proc/{}/fd", self.child.id()))
            .unwrap()
            .count()
    }

    /// Returns the user and system CPU time consumed so far.
    pub fn cpu_time(&self) -> Duration {
        Self::read_cpu_time(&format!("/proc/{}/stat", self.child.id()))
    }

    /// Returns the CPU time of the main thread, which is the worker if there is only one.
    pub fn main_thread_cpu_time(&self) -> Duration {
        Self::read_cpu_time(&format!("/proc/{0}/task/{0}/stat", self.child.id()))
    }

    fn read_cpu_time(stat_file: &str) -> Duration {
        let stat = std::fs::read_to_string(stat_file).unwrap();
        // The process name may contain spaces. `utime` and `stime` are the 12th and 13th columns
        // after its closing parenthesis.
        let columns: Vec<&str> = stat
            .rsplit(')')
            .next()
            .unwrap()
            .split_whitespace()
            .collect();
        let ticks: u64 = columns[11].parse::<u64>().unwrap() + columns[12].parse::<u64>().unwrap();
        // `USER_HZ` is 100, so one tick is 10 ms.
        Duration::from_millis(ticks * 10)
    }

    pub fn status_field(&self, name: &str) -> String {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let prefix = format!("{name}:");
        status
            .lines()
            .find_map(|line| line.strip_prefix(&prefix))
            .unwrap()
            .trim()
            .to_owned()
    }

    /// Returns the port of the client-facing listener.
    pub fn port(&self) -> u16 {
        self.address.tcp().port()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();

        if thread::panicking() {
            eprintln!(
                "---- proxy log ----\n{}\n---- end of proxy log ----",
                self.log_text()
            );
            return;
        }

        // Every test also checks that the proxy did not panic, as it does if an assertion fails.
        self.log.wait_for(DEADLINE, |log| log.ended.then_some(()));
        let expected = self.config.expected_panic;
        let has_panicked = self.log_lines().iter().any(|line| {
            line.contains("a task panicked") && expected.is_none_or(|text| !line.contains(text))
        });
        assert!(!has_panicked, "the proxy panicked:\n{}", self.log_text());
    }
}

/// Returns a field of a JSON log line, either top-level or nested under `fields`.
pub fn log_field<'a>(event: &'a serde_json::Value, name: &str) -> Option<&'a serde_json::Value> {
    event.get(name).or_else(|| event.get("fields")?.get(name))
}

fn address_of(event: &serde_json::Value) -> Address {
    let text = log_field(event, "address")
        .and_then(|value| value.as_str())
        .unwrap_or_else(|| panic!("no address in {event}"));
    match text.strip_prefix("unix:") {
        Some(path) => Address::Unix(PathBuf::from(path)),
        None => Address::Tcp(
            text.parse()
                .unwrap_or_else(|error| panic!("invalid address {text:?}: {error}")),
        ),
    }
}

/// Returns a command that runs `program` as root, through sudo if necessary.
pub fn as_root(program: &str) -> Command {
    if geteuid().is_root() {
        return Command::new(program);
    }
    let mut sudo = Command::new("sudo");
    sudo.args(["--non-interactive", program]);
    sudo
}

/// Returns the arguments with which a command from [`as_root`] runs the rest of its command line as
/// the test's own user.
pub fn as_current_user() -> [String; 4] {
    [
        "setpriv".to_owned(),
        "--clear-groups".to_owned(),
        format!("--reuid={}", geteuid().as_raw()),
        format!("--regid={}", getegid().as_raw()),
    ]
}

/// The exit code and output of a command.
#[derive(Clone, Debug)]
pub struct CliOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

/// Runs `oncegate` to completion in an empty directory.
pub fn run_cli(args: &[&str]) -> CliOutput {
    let dir = tempfile::tempdir().unwrap();
    run_cli_in(dir.path(), args)
}

/// Runs `oncegate` to completion in `dir`.
pub fn run_cli_in(dir: &Path, args: &[&str]) -> CliOutput {
    run_cli_with_env(dir, args, &[])
}

/// Runs `oncegate` to completion in `dir`, with these environment variables.
pub fn run_cli_with_env(dir: &Path, args: &[&str], variables: &[(&str, &str)]) -> CliOutput {
    run_command(
        without_settings(&mut Command::new(binary()))
            .args(args)
            .current_dir(dir)
            .envs(variables.iter().copied()),
    )
}

/// Runs a command that starts `oncegate` to completion, and fails if that panics.
pub fn run_command(command: &mut Command) -> CliOutput {
    let output = command.output().unwrap();

    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_no_panic(&stderr);

    CliOutput {
        code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr,
    }
}

/// Waits until the listener closes, which shows that draining has started.
pub fn wait_listener_closed(proxy: &Proxy) {
    proxy.wait_until("the listener is closed", || {
        proxy.address().connect().is_err()
    });
}

/// Stops the instance cleanly, which leaves the embedded store in one file.
pub fn stop(mut proxy: Proxy) {
    proxy.sigterm();
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
}
