//! Operator actions while the log is stalled or cannot be written.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader},
    path::PathBuf,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::{Value, json};

use crate::support::{
    client::Req,
    http1::{Address, DEADLINE},
    keys::{expect_success, expect_summary},
    panics::assert_no_panic,
    proxy::{ADMIN_TOKEN, CliOutput, Proxy, ProxyBuilder, binary, run_cli, without_settings},
    scripts::execute_and_disconnect,
    upstream::Upstream,
};

const WARNING: &str = "The audit log may lack this action";

/// An instance whose log the test controls.
struct Instance {
    child: Child,
    config: ProxyBuilder,
    proxy: Address,
    admin: String,
    upstream: Upstream,
}

impl Instance {
    /// `next_line` reads from `log`. A file that reaches its size limit fails like a full disk,
    /// because the shell ignores the signal.
    fn start(log: impl Into<Stdio>, mut next_line: impl FnMut() -> String) -> Self {
        let upstream = Upstream::start(execute_and_disconnect());
        let config = Proxy::builder(&upstream).set("admin", "show_responses = true");
        config.write();

        let child = without_settings(&mut Command::new("sh"))
            .args(["-c", r#"trap '' XFSZ; exec "$0" run --config "$1""#])
            .args([binary(), config.file()])
            .current_dir(config.dir())
            .stdin(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        let mut instance = Self {
            child,
            config,
            proxy: Address::Unix(PathBuf::new()),
            admin: String::new(),
            upstream,
        };

        let (mut proxy, mut admin) = (None, None);
        while proxy.is_none() || admin.is_none() {
            let event: Value = serde_json::from_str(&next_line()).unwrap();
            let address = event["address"].as_str().map(str::to_owned);
            match event["message"].as_str() {
                Some("listening") => proxy = address,
                Some("admin listening") => admin = address,
                _ => {}
            }
        }
        instance.proxy = Address::Tcp(proxy.unwrap().parse().unwrap());
        instance.admin = admin.unwrap();
        instance
    }

    /// Returns the ID of a new record whose outcome is unknown.
    fn lose_response(&self, key: &str) -> String {
        let problem = Req::pay(key).send(&self.proxy).json();
        problem["record_id"].as_str().unwrap().to_owned()
    }

    fn run(&self, command: &str) -> CliOutput {
        let mut args: Vec<_> = command.split(' ').collect();
        args.extend(["--admin", &self.admin, "--token", ADMIN_TOKEN]);
        run_cli(&args)
    }

    /// Returns a command that resolves `count` new records from a file.
    fn verdict_file(&self, count: usize) -> String {
        for number in 0..count {
            self.lose_response(&format!("row-{number}"));
        }

        let export = expect_success(self.run("keys list --state unknown --format json"));
        let verdicts = export.replace(r#""verdict": """#, r#""verdict": "executed""#);
        let file = self.config.dir().join("verdicts.json");
        fs::write(&file, verdicts).unwrap();
        format!("keys resolve --from {} --reason r", file.display())
    }

    fn limit_file_size(&self, bytes: Option<u64>) {
        let limit = Rlimit {
            current: bytes,
            maximum: None,
        };
        prlimit(Some(Pid::from_child(&self.child)), Resource::Fsize, limit).unwrap();
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[track_caller]
fn wait_until(mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < DEADLINE);
        thread::sleep(Duration::from_millis(5));
    }
}

fn start_with_file() -> (Instance, tempfile::NamedTempFile) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut reader = BufReader::new(File::open(&file).unwrap());

    let instance = Instance::start(file.reopen().unwrap(), || {
        let mut line = String::new();
        wait_until(|| reader.read_line(&mut line).is_ok() && line.ends_with('\n'));
        line
    });
    (instance, file)
}

#[test]
fn every_action_succeeds_with_a_warning_while_the_disk_is_full() {
    let (instance, _log) = start_with_file();
    let [resolved, released] = ["a", "b"].map(|key| instance.lose_response(key));
    instance.limit_file_size(Some(0));

    let resolve = format!("keys resolve {resolved} --executed --status 201 --reason r");
    for (command, code) in [
        (&*resolve, 0),
        (&resolve, 1),
        (&format!("keys show {resolved} --response"), 0),
        (&format!("keys release {released} --reason r"), 0),
        ("keys purge --status 404 --all-ages --reason r", 0),
        ("keys reindex", 0),
        ("reload", 0),
    ] {
        let output = instance.run(command);
        assert_eq!(output.code, code, "{command}: {output:?}");
        assert!(output.stderr.contains(WARNING), "{command}: {output:?}");
    }
    Req::pay("a").send(&instance.proxy).assert_replayed(201);
    assert_eq!(instance.upstream.executions_total(), 2);

    let drained = instance.run("drain");
    assert!(drained.stderr.contains(WARNING), "{drained:?}");
    expect_success(drained);
}

#[test]
fn lines_that_a_full_disk_loses_are_counted() {
    const ROWS: usize = 40;
    let (instance, log) = start_with_file();
    let command = instance.verdict_file(ROWS);

    // This action returns when all earlier lines are written. The limit is within the next line.
    expect_success(instance.run("keys reindex"));
    instance.limit_file_size(Some(log.as_file().metadata().unwrap().len() + 50));

    let output = instance.run(&command);
    expect_summary(&output, 0, "40 resolved");
    assert_eq!(output.stderr.matches(WARNING).count(), 1, "{output:?}");

    instance.limit_file_size(None);
    let again = instance.run(&command);
    expect_summary(&again, 0, "0 resolved, 40 already applied");
    assert_eq!(again.stderr, "");

    let text = fs::read_to_string(&log).unwrap();
    assert_no_panic(&text);
    let events = text.lines().map(|line| line.parse::<Value>().unwrap());
    let lost: u64 = events.filter_map(|event| event["lost"].as_u64()).sum();
    let written = text.matches("record changed by operator").count();
    assert!(lost > 0);
    assert_eq!(json!(lost), json!(ROWS - written));
    assert_eq!(text.matches("verdict already applied").count(), ROWS);
}

#[test]
fn only_the_first_verdict_waits_for_a_stalled_log() {
    const ROWS: u32 = 60;
    let (reader, log) = io::pipe().unwrap();
    let mut reader = BufReader::new(reader);
    let instance = Instance::start(log, || {
        let mut line = String::new();
        reader.read_line(&mut line).unwrap();
        line
    });
    let command = instance.verdict_file(ROWS as usize);

    // The access log of these requests is more than the pipe holds.
    for _ in 0..500 {
        assert_eq!(Req::pay("not-ascii-é").send(&instance.proxy).status, 400);
    }

    let started = Instant::now();
    let output = instance.run(&command);

    expect_summary(&output, 0, "60 resolved");
    assert_eq!(output.stderr.matches(WARNING).count(), 1, "{output:?}");
    let second = Duration::from_secs(1);
    assert!((second..second * ROWS).contains(&started.elapsed()));

    thread::spawn(move || io::copy(&mut reader, &mut io::sink()));
    wait_until(|| instance.run("keys reindex").stderr.is_empty());
    assert_eq!(instance.upstream.executions_total(), 60);
}
