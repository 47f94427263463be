//! `keys list` and `keys purge --dry-run` print each page as it arrives, and output that ends early
//! never looks complete. A scripted admin API delays, changes or fails the last page.

use std::{
    collections::BTreeSet,
    fs, io,
    process::{Command, Stdio},
    sync::atomic::{AtomicUsize, Ordering},
};

use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::support::{
    client::{Req, parallel},
    keys::{expect_failure, expect_success, keys, records},
    proxy::{ADMIN_TOKEN, CliOutput, Proxy, binary, run_command, without_settings},
    sync::Latch,
    upstream::{Exchange, Script, Upstream},
};

/// The first page is longer than a CSV listing that is read only once.
const FIRST_PAGE: usize = 1001;

const TEXT: &str = "list";
const JSON: &str = "list --format json";
const CSV: &str = "list --format csv";
const DRY_RUN: &str = "purge --all-ages --status 201 --dry-run";

fn id(number: usize) -> String {
    format!("{number:064x}")
}

fn record(number: usize) -> Value {
    json!({"id": id(number), "state": "unknown", "references": {"json:/order": "A-1"}})
}

/// Answers with a page that suits both `GET /records` and `POST /records/purge`.
fn send_page(exchange: &mut Exchange, records: &[Value], cursor: Option<&str>) {
    let page = json!({
        "records": records,
        "scanned": records.len(),
        "purged": {"pay": records.len()},
        "unreadable_references": 0,
        "partial_matches": 0,
        "cursor": cursor,
    });
    exchange.respond(200, &[], page.to_string().as_bytes());
}

/// Starts an admin API with two pages. `last_page` answers the last request of `keys ARGUMENTS`.
fn admin_api(
    arguments: &str,
    last_page: impl Fn(&mut Exchange) + Send + Sync + 'static,
) -> Upstream {
    let readings = if arguments == CSV { 2 } else { 1 };
    let page_requests = AtomicUsize::new(0);

    Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.target == "/overview" {
            return exchange.respond(200, &[], br#"{"now": "2026-12-01T03:00:00Z"}"#);
        }

        let number = page_requests.fetch_add(1, Ordering::Relaxed) + 1;
        if number == 2 * readings {
            last_page(exchange);
        } else if number % 2 == 1 {
            let records: Vec<_> = (0..FIRST_PAGE).map(record).collect();
            send_page(exchange, &records, Some("next"));
        } else {
            send_page(exchange, &[], None);
        }
    }))
}

fn command(api: &Upstream, arguments: &str) -> Command {
    let mut command = Command::new(binary());
    without_settings(&mut command)
        .arg("keys")
        .args(arguments.split(' '))
        .args(["--admin", &api.address().to_string()])
        .args(["--token", ADMIN_TOKEN]);
    command
}

fn run(api: &Upstream, arguments: &str) -> CliOutput {
    run_command(&mut command(api, arguments))
}

fn parse_csv(text: &str) -> Result<Vec<csv::StringRecord>, csv::Error> {
    csv::Reader::from_reader(text.as_bytes())
        .records()
        .collect()
}

/// Checks that neither another parser nor `keys resolve` accepts the `output` of an export.
fn assert_rejected(api: &Upstream, arguments: &str, output: &str) {
    match arguments {
        JSON => assert!(serde_json::from_str::<Value>(output).is_err()),
        CSV => assert!(parse_csv(output).is_err()),
        _ => return,
    }

    let file = NamedTempFile::new().unwrap();
    fs::write(&file, output).unwrap();
    let resolve = run(api, &format!("resolve --from {}", file.path().display()));
    expect_failure(&resolve, 2, "nothing was changed");
}

#[test]
fn records_are_printed_before_the_last_page_and_never_twice() {
    for arguments in [TEXT, JSON, CSV, DRY_RUN] {
        let latch = Latch::new();
        let last_page_latch = latch.clone();
        let api = admin_api(arguments, move |exchange| {
            last_page_latch.wait();
            send_page(exchange, &[record(0), record(FIRST_PAGE)], None);
        });
        let file = NamedTempFile::new().unwrap();
        let mut child = command(&api, arguments)
            .stdout(file.reopen().unwrap())
            .spawn()
            .unwrap();

        latch.wait_for_waiters(1);
        let if_killed_now = fs::read_to_string(&file).unwrap();
        latch.open();
        assert!(child.wait().unwrap().success(), "{arguments}");

        assert!(if_killed_now.contains(&id(FIRST_PAGE - 1)), "{arguments}");
        assert_rejected(&api, arguments, &if_killed_now);

        let output = fs::read_to_string(&file).unwrap();
        assert!(output.contains(&id(FIRST_PAGE)), "{arguments}");
        if arguments != DRY_RUN {
            assert_eq!(output.matches("A-1").count(), FIRST_PAGE + 1, "{arguments}");
        }
    }
}

#[test]
fn failed_listing_says_so_in_its_output() {
    for arguments in [TEXT, JSON, CSV, DRY_RUN] {
        let api = admin_api(arguments, |exchange| {
            exchange.respond(503, &[], br#"{"detail": "the store is down"}"#);
        });

        let output = run(&api, arguments);

        expect_failure(&output, 69, "the store is down");
        let last_line = output.stdout.lines().last().unwrap_or_default();
        assert!(
            last_line.ends_with("error: the listing is incomplete"),
            "{arguments}: {last_line}"
        );
        assert!(!output.stdout.contains("oncegate keys purge"));
        assert_rejected(&api, arguments, &output.stdout);
    }
}

#[test]
fn csv_fails_rather_than_omit_a_value_that_has_no_column() {
    for (member, value) in [
        ("references", json!({"json:/invoice": "B-1"})),
        ("stamp", json!("a-stamp")),
    ] {
        let api = admin_api(CSV, move |exchange| {
            let mut new_record = record(FIRST_PAGE);
            new_record[member] = value.clone();
            send_page(exchange, &[new_record], None);
        });

        let output = run(&api, CSV);

        expect_failure(&output, 1, "run the command again");
        assert_rejected(&api, CSV, &output.stdout);
    }
}

#[test]
fn listing_stops_when_its_reader_has_gone() {
    for arguments in [TEXT, JSON, CSV, DRY_RUN] {
        // The command would fail if it asked for the last page.
        let api = admin_api(arguments, |exchange| exchange.respond(503, &[], b""));
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);

        let status = command(&api, arguments)
            .stdout(writer)
            .stderr(Stdio::null())
            .status();

        assert!(status.unwrap().success(), "{arguments}");
    }
}

#[test]
fn long_export_of_a_real_store_has_every_record_and_column() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("reference = ['key']")
        .route("name = 'rare'\npath = '/rare'\nreference = ['query:order']")
        .start();
    parallel(4, |client| {
        let mut connection = proxy.connect();
        for number in (client..FIRST_PAGE).step_by(4) {
            connection.send(&Req::pay(&format!("k{number}")).bytes());
            connection.response().assert_executed(201);
        }
    });
    let rare = Req::post("/rare?order=R-1").auth("a").key("rare");
    proxy.send(&rare).assert_executed(201);

    let table = expect_success(keys(&proxy, &["list", "--format", "csv"]));
    let header = "id,attempt,state,status,body,content_type,reason,verdict,key,query:order,route,";
    assert!(table.starts_with(header));
    let rows = parse_csv(&table).unwrap();
    assert_eq!(rows.len(), FIRST_PAGE + 1);
    assert_eq!(rows.iter().filter(|row| &row[9] == "R-1").count(), 1);

    let text = expect_success(keys(&proxy, &["list", "--format", "json"]));
    let document: Value = serde_json::from_str(&text).unwrap();
    assert!(text == format!("{document:#}\n"), "the layout differs");

    let objects = document["records"].as_array().unwrap().iter();
    let json_ids: BTreeSet<_> = objects
        .map(|object| object["id"].as_str().unwrap())
        .collect();
    let csv_ids: BTreeSet<_> = rows.iter().map(|row| &row[0]).collect();
    assert_eq!(json_ids, csv_ids);

    assert_eq!(records(&proxy, &["--limit", "150"]).len(), 150);
    assert!(records(&proxy, &["--limit", "0"]).is_empty());
}
