//! Runs a script that uses `scenarios.py`, directly or through oncegate, and causes the outages
//! that it asks for.

use std::{
    fs,
    io::{BufRead, BufReader, Lines, Write},
    process::{ChildStdin, ChildStdout, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use crate::support::{
    comparison::Difference,
    encryption::write_key_files,
    http1::{Address, DEADLINE},
    proxy::{Proxy, ProxyBuilder},
    redis::RedisServer,
    repo::repo_root,
};

/// Kills the API, calls its argument, and starts the API again.
pub(crate) type Restart<'a> = &'a dyn Fn(&mut dyn FnMut());

/// Returns what `script` saw from the API alone.
pub(crate) fn run_directly(script: Command, api: &Address, restart: Restart) -> Value {
    run(script, api, api, restart, |while_down| while_down())
}

/// Returns what `script` saw through oncegate, which has the configuration `file` and uses Redis.
pub(crate) fn run_proxied(script: Command, api: &Address, restart: Restart, file: &str) -> Value {
    let mut redis = RedisServer::start();
    let upstream = format!("http://{}", api.tcp());
    let config = ProxyBuilder::new(&upstream)
        .env("ONCEGATE_UPSTREAM", &upstream)
        .env("ONCEGATE_STORE", &redis.url());
    fs::write(config.file(), file).unwrap();
    write_key_files(config.dir());

    let args = ["run", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
    let proxy = Proxy::spawn_with(&config, &args);
    proxy.wait_ready();

    run(script, proxy.address(), api, restart, |while_down| {
        redis.kill();
        proxy.wait_not_ready();
        while_down();
        redis.restart();
        proxy.wait_ready();
    })
}

/// Returns the differences during outages, which come last in each script. `results` are those of
/// the two writes, and `read` is what a read returns between them.
pub(crate) fn outage_differences(results: [Value; 2], read: &Value) -> [Difference; 2] {
    let [after_api, after_store] = results;
    [
        Difference {
            scenario: "API outage",
            proxied: json!({ "read": "status 502", "write": "status 502", "retry": after_api }),
            reason: "a proxy accepts the connection that the API would refuse",
        },
        Difference {
            scenario: "store outage",
            proxied: json!({ "read": read, "write": "status 503", "retry": after_store }),
            reason: "without its store, oncegate cannot tell a retry from a first attempt",
        },
    ]
}

fn run(
    mut script: Command,
    target: &Address,
    api: &Address,
    restart_api: Restart,
    mut restart_store: impl FnMut(&mut dyn FnMut()),
) -> Value {
    let mut child = script
        .arg(format!("http://{}", target.tcp()))
        .env("PYTHONPATH", repo_root().join("tests/tiers/apps"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut pipes = Pipes {
        input: child.stdin.take().unwrap(),
        output: BufReader::new(child.stdout.take().unwrap()).lines(),
    };

    let seen = loop {
        match pipes.read_line().as_str() {
            "stop API" => restart_api(&mut || {
                wait_until_closed(api);
                pipes.continue_until("start API");
            }),
            "stop store" => restart_store(&mut || pipes.continue_until("start store")),
            result => break serde_json::from_str(result).unwrap(),
        }
        pipes.confirm();
    };

    assert!(child.wait().unwrap().success());
    seen
}

/// The workers of a killed server can keep its socket open for a moment.
fn wait_until_closed(api: &Address) {
    let started = Instant::now();
    while api.connect().is_ok() {
        assert!(started.elapsed() < DEADLINE, "the API still listens");
        thread::sleep(Duration::from_millis(20));
    }
}

struct Pipes {
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Pipes {
    fn read_line(&mut self) -> String {
        self.output.next().expect("the script failed").unwrap()
    }

    fn confirm(&mut self) {
        self.input.write_all(b"done\n").unwrap();
    }

    fn continue_until(&mut self, command: &str) {
        self.confirm();
        assert_eq!(self.read_line(), command);
    }
}
