//! Behaviour when the log is not read and its queue overflows.

use std::{
    io::{BufRead, BufReader, PipeReader},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{
    client::Req,
    http1::{Address, DEADLINE},
    panics::assert_no_panic,
    proxy::{Proxy, binary},
    upstream::Upstream,
};

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// More lines than the log queue (8,192) and a pipe (64 KiB, about 300 lines) can hold.
const LOG_LINES: u64 = 10_000;

/// Starts a proxy whose stdout and stderr share an unread pipe, and makes it log [`LOG_LINES`]
/// requests.
fn overflow_log() -> (KillOnDrop, PipeReader) {
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream)
        .set("server", "listen = \"unix:proxy.sock\"")
        .set("admin", "listen = \"off\"");
    config.write();
    let socket = config.dir().join("proxy.sock");
    let text = config
        .toml()
        .replace("unix:proxy.sock", &format!("unix:{}", socket.display()));
    std::fs::write(config.file(), text).unwrap();
    let (log, pipe) = std::io::pipe().unwrap();
    let proxy = KillOnDrop(
        Command::new(binary())
            .arg("run")
            .arg("--config")
            .arg(config.file())
            .current_dir(config.dir())
            .stdin(Stdio::null())
            .stdout(pipe.try_clone().unwrap())
            .stderr(pipe)
            .spawn()
            .unwrap(),
    );
    let started = Instant::now();
    while std::os::unix::net::UnixStream::connect(&socket).is_err() {
        assert!(
            started.elapsed() < Duration::from_secs(20),
            "the proxy did not start listening"
        );
        thread::sleep(Duration::from_millis(5));
    }
    let address = Address::Unix(socket);
    for _ in 1000..LOG_LINES {
        assert_eq!(Req::pay("not-ascii-é").send(&address).status, 400);
    }
    for number in 0..1000 {
        Req::pay(&format!("k{number}"))
            .send(&address)
            .assert_executed(201);
    }
    (proxy, log)
}

#[test]
fn dropped_log_lines_are_counted() {
    let (_proxy, log) = overflow_log();
    let (sender, lines) = std::sync::mpsc::channel();
    thread::spawn(move || {
        BufReader::new(log)
            .lines()
            .try_for_each(|line| sender.send(line))
    });
    let (mut written, mut lost) = (0, 0);
    while written + lost < LOG_LINES {
        let line = lines
            .recv_timeout(DEADLINE)
            .unwrap_or_else(|_| panic!("only {written} written and {lost} lost"))
            .unwrap();
        assert_no_panic(&line);

        let event: serde_json::Value = serde_json::from_str(&line).unwrap();
        written += u64::from(event["message"] == "request");
        lost += event["lost"].as_u64().unwrap_or(0);
    }
    assert!(lost > 0);
    assert_eq!(written + lost, LOG_LINES);
}

#[test]
fn full_log_pipe_blocks_neither_requests_nor_shutdown() {
    let (mut proxy, log) = overflow_log();

    kill_process(Pid::from_child(&proxy.0), Signal::TERM).unwrap();
    let started = Instant::now();
    let status = loop {
        if let Some(status) = proxy.0.try_wait().unwrap() {
            break status;
        }
        assert!(
            started.elapsed() < Duration::from_secs(20),
            "the proxy did not exit"
        );
        thread::sleep(Duration::from_millis(5));
    };
    assert_eq!(status.code(), Some(0));
    assert_no_panic(&std::io::read_to_string(log).unwrap());
}
