//! A command keeps its connection to the admin API, and never sends a change twice.

use std::{
    io::{BufRead, BufReader, Read},
    process::{Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::{
    admin::resolve,
    client::Req,
    fault_relay::FaultRelay,
    keys::{expect_failure, expect_summary, records},
    proxy::{ADMIN_TOKEN, CliOutput, Proxy, binary, run_command, without_settings},
    report,
    scripts::execute_and_disconnect,
    upstream::{Script, Upstream},
};

const ROWS: usize = 20;
const CHANGED: &str = "record changed by operator";
const FAILED: &str = "operator action failed";

/// Unknown records, a file that attaches a response to each, and a relay to the admin API.
struct Fixture {
    upstream: Upstream,
    proxy: Proxy,
    relay: FaultRelay,
    ids: Vec<String>,
    keys: Vec<String>,
}

impl Fixture {
    fn start() -> Self {
        let upstream = Upstream::start(execute_and_disconnect());
        let proxy = Proxy::builder(&upstream)
            .defaults(r#"reference = ["key"]"#)
            .start();
        for index in 0..ROWS {
            assert_eq!(proxy.send(&Req::pay(&format!("k{index}"))).status, 502);
        }

        let mut rows = records(&proxy, &[]);
        rows.reverse();
        for row in &mut rows {
            (row["verdict"], row["status"]) = (json!("executed"), json!(201));
        }
        let file = proxy.config.dir().join("verdicts.json");
        std::fs::write(file, json!(rows).to_string()).unwrap();

        let id = |row: &Value| row["id"].as_str().unwrap().to_owned();
        let key = |row: &Value| row["references"]["key"].as_str().unwrap().to_owned();
        Self {
            upstream,
            relay: FaultRelay::start(proxy.admin().clone()),
            proxy,
            ids: rows.iter().map(id).collect(),
            keys: rows.iter().map(key).collect(),
        }
    }

    fn command(&self) -> Command {
        let mut command = keys_command("resolve --from verdicts.json --reason r");
        command
            .arg(format!("--admin={}", self.relay.address()))
            .current_dir(self.proxy.config.dir());
        command
    }

    fn resolve(&self) -> CliOutput {
        run_command(&mut self.command())
    }

    fn verdict_request(&self, row: usize) -> Vec<u8> {
        format!("POST /records/{}/resolve", self.ids[row]).into()
    }

    /// Asserts that each row was sent once, in the order of the file.
    #[track_caller]
    fn expect_each_row_audited_once(&self) {
        self.proxy.wait_until("every change is audited", || {
            self.proxy.log_count(CHANGED) == ROWS
        });

        let lines = self.proxy.log_lines();
        let changes = lines.iter().filter(|line| line.contains(CHANGED));
        for (line, id) in changes.zip(&self.ids) {
            assert!(line.contains(id), "{id} in {line}");
        }
        assert_eq!(self.proxy.log_count(FAILED), 0);
    }
}

fn keys_command(arguments: &str) -> Command {
    let mut command = Command::new(binary());
    without_settings(&mut command)
        .arg("keys")
        .args(arguments.split(' '))
        .env("ONCEGATE_ADMIN_TOKEN", ADMIN_TOKEN)
        .stdout(Stdio::piped());
    command
}

#[test]
fn file_takes_one_connection_for_both_passes() {
    let fixture = Fixture::start();

    let dry_run = run_command(fixture.command().arg("--dry-run"));
    expect_summary(&dry_run, 0, "20 to resolve");
    assert_eq!(fixture.relay.connections(), 1);

    let output = fixture.resolve();
    expect_summary(&output, 0, "20 resolved");
    assert_eq!(fixture.relay.connections(), 2);
    assert_eq!(output.stderr, "");
    fixture.expect_each_row_audited_once();
}

#[test]
fn file_is_applied_by_an_instance_that_closes_each_connection() {
    let fixture = Fixture::start();
    fixture
        .relay
        .rewrite_requests(b"\r\nkeep-alive:", b"\r\nignored:");

    expect_summary(&fixture.resolve(), 0, "20 resolved");

    // Each row takes two requests, and the report and the listing one each.
    assert_eq!(fixture.relay.connections(), 2 * ROWS + 2);
    fixture.expect_each_row_audited_once();
}

#[test]
fn verdict_is_not_applied_to_a_record_that_has_changed_between_the_passes() {
    let fixture = Fixture::start();
    let (proxy, ids) = (&fixture.proxy, &fixture.ids);
    fixture.relay.hold_at(b"GET /records?");

    let output = std::thread::scope(|scope| {
        let running = scope.spawn(|| fixture.resolve());
        fixture.relay.wait_held();

        let paid_otherwise = json!({ "executed": true, "status": 200, "reason": "r" });
        let not_paid = json!({ "executed": false, "reason": "r" });
        assert_eq!(resolve(proxy, &ids[0], paid_otherwise).status, 200);
        assert_eq!(resolve(proxy, &ids[1], not_paid.clone()).status, 200);
        assert_eq!(resolve(proxy, &ids[2], not_paid).status, 200);
        assert_eq!(proxy.send(&Req::pay(&fixture.keys[2])).status, 502);

        fixture.relay.restore();
        running.join().unwrap()
    });

    let summary = "17 resolved, 0 already applied, 0 skipped, 3 failed";
    expect_summary(&output, 1, summary);
    let reasons = ["a different response", "was released", "a later attempt"];
    for (line, reason) in output.stdout.lines().zip(reasons) {
        assert!(line.contains(reason), "{line}");
    }

    let retry = |row: usize| proxy.send(&Req::pay(&fixture.keys[row]));
    retry(0).assert_replayed(200);
    retry(2).assert_problem(409, "outcome-unknown", "unknown");
    retry(3).assert_replayed(201);
    assert_eq!(fixture.upstream.executions_total(), ROWS + 1);
}

#[test]
fn read_is_repeated_if_its_connection_closes() {
    let fixture = Fixture::start();
    let read = format!("GET /records/{}", fixture.ids[5]);
    fixture.relay.lose_reply_to(read.as_bytes());

    expect_summary(&fixture.resolve(), 0, "20 resolved");

    assert_eq!(fixture.relay.lost_replies(), 1);
    assert_eq!(fixture.relay.connections(), 2);
    fixture.expect_each_row_audited_once();
}

#[test]
fn verdict_is_not_repeated_if_its_reply_is_lost() {
    let fixture = Fixture::start();
    fixture.relay.lose_reply_to(&fixture.verdict_request(5));

    expect_summary(&fixture.resolve(), 0, "19 resolved, 1 already applied");

    assert_eq!(fixture.relay.connections(), 2);
    fixture.expect_each_row_audited_once();
}

#[test]
fn verdict_that_does_not_arrive_stops_the_command() {
    let fixture = Fixture::start();
    fixture.relay.hold_at(&fixture.verdict_request(5));

    let output = std::thread::scope(|scope| {
        let running = scope.spawn(|| fixture.resolve());
        fixture.relay.wait_held();
        fixture.relay.close_connections();
        running.join().unwrap()
    });

    expect_failure(&output, 69, "safe to run the same command again");
    assert_eq!(output.stdout.lines().count(), 5);
    expect_summary(&fixture.resolve(), 0, "15 resolved, 5 already applied");
    fixture.expect_each_row_audited_once();
}

#[test]
fn interrupted_command_has_printed_each_finished_row() {
    let fixture = Fixture::start();
    fixture.relay.hold_at(&fixture.verdict_request(5));
    let child = fixture.command().spawn().unwrap();
    fixture.relay.wait_held();

    // A shell makes its background jobs ignore SIGINT, and the command would inherit that.
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();

    let output = child.wait_with_output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(!output.status.success());
    assert_eq!(printed.matches("resolved: executed\n").count(), 5);
    assert_eq!(fixture.proxy.log_count(FAILED), 0);
}

#[test]
fn post_takes_a_new_connection_if_the_last_was_closed_while_the_command_printed() {
    let instance = Upstream::start(Script::on_request(|exchange| {
        let request = String::from_utf8_lossy(&exchange.request.body.bytes);
        let is_first_page = !request.contains("next");

        // The rows of a page exceed the buffer of a pipe.
        let record = json!({ "id": "1".repeat(64), "state": "completed" });
        let response = json!({
            "now": "2026-01-01T00:00:00Z",
            "records": vec![record; 20_000],
            "scanned": 1,
            "purged": {},
            "cursor": is_first_page.then_some("next"),
        });
        exchange.respond(200, &[], response.to_string().as_bytes());
    }));
    let mut child = keys_command("purge --status 500 --all-ages --dry-run")
        .arg(format!("--admin={}", instance.address()))
        .spawn()
        .unwrap();
    let mut stdout = BufReader::new(child.stdout.take().unwrap());
    let mut printed = String::new();
    stdout.read_line(&mut printed).unwrap();

    instance.stop();
    instance.restart();

    stdout.read_to_string(&mut printed).unwrap();
    assert!(child.wait().unwrap().success());
    assert!(printed.contains("would purge 0 of 2 records"));
    assert_eq!(instance.requests().len(), 3);
}

/// A debug build starts too slowly with 10,000 routes, so a server pads a real report to that size.
#[test]
fn report_of_thousands_of_routes_is_read() {
    let upstream = Upstream::payments();
    let mut report = report::fetch(&Proxy::builder(&upstream).start());
    report["padding"] = "x".repeat(10 << 20).into();
    let instance = Upstream::start(Script::on_request(move |exchange| {
        exchange.respond(200, &[], report.to_string().as_bytes());
    }));

    let mut command = Command::new(binary());
    without_settings(&mut command).args(["report", "--token=any"]);
    let admin = format!("--admin={}", instance.address());
    let output = command.arg(admin).output().unwrap();

    assert!(output.status.success(), "{output:?}");
    assert_eq!(instance.requests().len(), 1);
}
