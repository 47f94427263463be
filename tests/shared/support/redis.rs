//! Runs `redis-server` as a child process on a free port, in a temporary directory. See
//! `redis_topology` for replicated, Sentinel and cluster setups. `ONCEGATE_TEST_REDIS_SERVER`
//! selects another binary, such as Valkey.

use std::{
    fs::File,
    io::{self, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::{
    http1::{Address, DEADLINE},
    port::ReservedPort,
};

/// The hash tag of each partition. They are repeated here because key names must never change.
const PARTITION_TAGS: &str = "mm ry lb bu aa qt ap ax tb kv dn df wo wg gc xw cs sf lc sw pc pk \
                              on pz ja zt ul jx fm yy va iu si sa ce cm pd op pu oa jf ur zj zb \
                              ik ic yg fs bk bc rg ms af an qj qb dx dp kh da xi xa he hm";

/// Returns the Redis key `name` in each partition, in slot order.
pub fn partition_keys(namespace: &str, name: &str) -> Vec<String> {
    PARTITION_TAGS
        .split(' ')
        .map(|tag| format!("{namespace}:{{{tag}}}:{name}"))
        .collect()
}

/// Returns the Redis key `name` in the partition of the record with this hex ID.
pub fn key_beside(namespace: &str, id: &str, name: &str) -> String {
    partition_keys(namespace, name).swap_remove(usize::from_str_radix(&id[..2], 16).unwrap() / 4)
}

/// A running `redis-server`, killed on drop.
pub struct RedisServer {
    child: Child,
    program: PathBuf,
    port: ReservedPort,
    dir: TempDir,
    args: Vec<String>,
    role: Role,
    password: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Server,
    /// For a Sentinel, `args` holds the lines of its config file.
    Sentinel,
}

impl RedisServer {
    /// Starts a server whose data survives `kill` and `restart`.
    pub fn start() -> Self {
        // Surviving SIGKILL needs no fsync, and an fsync on a busy disk can stall Redis beyond
        // `store.timeout`.
        Self::start_with(&["--appendonly", "yes", "--appendfsync", "no"])
    }

    pub fn start_with(args: &[&str]) -> Self {
        Self::start_program(&default_program(), args)
    }

    /// Like `start_with`, for a test that needs a certain version of Redis.
    pub fn start_program(program: &Path, args: &[&str]) -> Self {
        Self::start_as(program, Role::Server, args)
    }

    /// Starts a Sentinel with `lines` in its config file.
    pub fn start_sentinel(lines: &[&str]) -> Self {
        Self::start_as(&default_program(), Role::Sentinel, lines)
    }

    fn start_as(program: &Path, role: Role, args: &[&str]) -> Self {
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        let dir = data_dir("oncegate-redis-");
        let port = ReservedPort::new();
        if role == Role::Sentinel {
            let lines = format!(
                "port {}\nbind 127.0.0.1\n{}\n",
                port.address.port(),
                args.join("\n")
            );
            std::fs::write(dir.path().join(SENTINEL_FILE), lines).unwrap();
        }
        let child = spawn(program, role, port.address.port(), &dir, &args);
        let mut server = Self {
            child,
            program: program.to_owned(),
            port,
            dir,
            args,
            role,
            password: None,
        };
        server.wait_until_up();
        server
    }

    pub fn address(&self) -> Address {
        Address::Tcp(SocketAddr::from((Ipv4Addr::LOCALHOST, self.port())))
    }

    /// Returns the value for `store.url`.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/0", self.port())
    }

    pub fn port(&self) -> u16 {
        self.port.address.port()
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Restarts the server on the same port, keeping its data.
    pub fn restart(&mut self) {
        self.kill();
        self.child = spawn(&self.program, self.role, self.port(), &self.dir, &self.args);
        self.wait_until_up();
    }

    /// Like `restart`, with other settings.
    pub fn restart_with(&mut self, args: &[&str]) {
        self.args = args.iter().map(|arg| (*arg).to_owned()).collect();
        self.restart();
    }

    /// Restarts the server on the same port with an empty database.
    pub fn restart_empty(&mut self) {
        self.kill();
        std::fs::remove_dir_all(self.dir.path().join("appendonlydir")).unwrap();
        self.restart();
    }

    /// Sends SIGSTOP.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Returns how often Redis has run `command`, such as `get` or `cluster|nodes`, since
    /// `CONFIG RESETSTAT`.
    pub fn calls(&self, command: &str) -> usize {
        let stats = self.command(&["INFO", "commandstats"]);
        let line = stats
            .lines()
            .find_map(|line| line.strip_prefix(&format!("cmdstat_{command}:calls=")));
        line.map_or(0, |rest| rest.split(',').next().unwrap().parse().unwrap())
    }

    /// Runs a command and returns the raw RESP reply.
    pub fn command(&self, args: &[&str]) -> String {
        self.command_with_timeout(args, DEADLINE).unwrap()
    }

    /// Like `command`, but returns `None` if the server is down or unresponsive.
    pub fn try_command(&self, args: &[&str]) -> Option<String> {
        self.command_with_timeout(args, Duration::from_millis(500))
            .ok()
    }

    fn command_with_timeout(&self, args: &[&str], timeout: Duration) -> io::Result<String> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port()))?;
        stream.set_read_timeout(Some(timeout))?;
        let mut request = String::new();
        if let Some(password) = &self.password {
            request += &encode_command(&["AUTH", password]);
        }
        request += &encode_command(args);
        if self.role == Role::Server {
            // QUIT closes the connection, so the reply can be read to EOF without parsing it.
            request += "*1\r\n$4\r\nQUIT\r\n";
            stream.write_all(request.as_bytes())?;
            let mut reply = Vec::new();
            stream.read_to_end(&mut reply)?;
            return Ok(self.extract_reply(&reply, "+OK\r\n"));
        }
        // Sentinel does not support QUIT, so a PONG marks the end of the reply.
        request += "*1\r\n$4\r\nPING\r\n";
        stream.write_all(request.as_bytes())?;
        let mut reply = Vec::new();
        let mut part = [0; 4096];
        while !reply.ends_with(b"+PONG\r\n") && !reply.starts_with(b"-NOAUTH") {
            match stream.read(&mut part)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                n => reply.extend_from_slice(&part[..n]),
            }
        }
        Ok(self.extract_reply(&reply, "+PONG\r\n"))
    }

    /// Strips the replies to the leading AUTH and the trailing QUIT or PING.
    fn extract_reply(&self, reply: &[u8], last: &str) -> String {
        let reply = String::from_utf8_lossy(reply);
        let reply = reply.strip_suffix(last).unwrap_or(&reply);
        let login = if self.password.is_some() {
            "+OK\r\n"
        } else {
            ""
        };
        reply.strip_prefix(login).unwrap_or(reply).to_owned()
    }

    /// Sets the password with which later commands authenticate.
    pub fn set_password(&mut self, password: Option<&str>) {
        self.password = password.map(str::to_owned);
    }

    /// Returns the Redis keys of all idempotency records, excluding oncegate's metadata keys.
    pub fn record_keys(&self) -> Vec<String> {
        let reply = self.command(&["KEYS", "*"]);
        let is_record_key = |name: &&str| {
            name.rsplit(':').next().is_some_and(|hex| {
                hex.len() == 64 && hex.bytes().all(|byte| byte.is_ascii_hexdigit())
            })
        };
        reply
            .split("\r\n")
            .filter(is_record_key)
            .map(str::to_owned)
            .collect()
    }

    fn signal(&self, signal: Signal) {
        kill_process(
            Pid::from_raw(i32::try_from(self.pid()).unwrap()).unwrap(),
            signal,
        )
        .unwrap();
    }

    /// Waits until the server replies. Panics with its log if it exits or the deadline passes.
    fn wait_until_up(&mut self) {
        let deadline = Instant::now() + DEADLINE;
        while Instant::now() < deadline && self.child.try_wait().unwrap().is_none() {
            // NOAUTH also shows that the server is up.
            if let Some(reply) = self.try_command(&["PING"])
                && ["PONG", "NOAUTH"]
                    .iter()
                    .any(|marker| reply.contains(marker))
            {
                return;
            }
            thread::sleep(Duration::from_millis(5));
        }
        let exit = self.child.try_wait().unwrap();
        let failure = exit.map_or(format!("was not ready within {DEADLINE:?}"), |status| {
            format!("ended with {status}")
        });
        let log = std::fs::read(self.dir.path().join(LOG_FILE)).unwrap();
        panic!(
            "redis-server {:?} {failure}:\n{}",
            self.args,
            String::from_utf8_lossy(&log)
        );
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A running twemproxy, killed on drop.
pub struct Twemproxy {
    child: Child,
    port: ReservedPort,
    _stats_port: ReservedPort,
}

impl Twemproxy {
    pub fn start(server: &RedisServer) -> Self {
        let (port, stats_port) = (ReservedPort::new(), ReservedPort::new());
        let config = format!(
            "pool:\n  listen: {}\n  redis: true\n  servers:\n    - 127.0.0.1:{}:1\n",
            port.address,
            server.port()
        );
        std::fs::write(server.dir.path().join("twemproxy.yml"), config).unwrap();

        let child = Command::new("nutcracker")
            .args(["--conf-file=twemproxy.yml", "--output=twemproxy.log"])
            .arg("--stats-addr=127.0.0.1")
            .arg(format!("--stats-port={}", stats_port.address.port()))
            .current_dir(server.dir.path())
            .spawn()
            .expect("cannot run nutcracker; install it or use tests/run --install");
        let proxy = Self {
            child,
            port,
            _stats_port: stats_port,
        };

        let deadline = Instant::now() + DEADLINE;
        while proxy.address().connect().is_err() {
            assert!(Instant::now() < deadline, "twemproxy failed to start");
            thread::sleep(Duration::from_millis(5));
        }
        proxy
    }

    pub fn address(&self) -> Address {
        Address::Tcp(self.port.address)
    }
}

impl Drop for Twemproxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Encodes a command as a RESP array.
fn encode_command(args: &[&str]) -> String {
    let args = args
        .iter()
        .map(|arg| format!("${}\r\n{arg}\r\n", arg.len()));
    format!("*{}\r\n{}", args.len(), args.collect::<String>())
}

const SENTINEL_FILE: &str = "sentinel.conf";
const LOG_FILE: &str = "log";

pub(crate) fn default_program() -> PathBuf {
    std::env::var_os("ONCEGATE_TEST_REDIS_SERVER")
        .filter(|program| !program.is_empty())
        .unwrap_or_else(|| "redis-server".into())
        .into()
}

fn spawn(program: &Path, role: Role, port: u16, dir: &TempDir, args: &[String]) -> Child {
    let mut command = Command::new(program);
    match role {
        Role::Server => command
            .args([
                "--port",
                &port.to_string(),
                "--bind",
                "127.0.0.1",
                "--save",
                "",
                "--dir",
            ])
            .arg(dir.path())
            .args(args),
        Role::Sentinel => command
            .arg(dir.path().join(SENTINEL_FILE))
            .arg("--sentinel"),
    };
    let log = File::create(dir.path().join(LOG_FILE)).unwrap();
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .unwrap_or_else(|error| {
            panic!("cannot run {program:?}: {error}; install it or use tests/run --install")
        })
}

/// Creates a server's directory, in memory if there is space. Redis stops replying while it writes
/// its append-only file or its Sentinel or cluster state, so a busy disk causes timeouts and
/// unplanned failovers.
pub(crate) fn data_dir(prefix: &str) -> TempDir {
    let has_space = rustix::fs::statvfs("/dev/shm")
        .is_ok_and(|stats| stats.f_bavail * stats.f_frsize >= 2 << 30);
    if has_space && let Ok(dir) = TempDir::with_prefix_in(prefix, "/dev/shm") {
        return dir;
    }
    TempDir::with_prefix(prefix).unwrap()
}
