//! A verdict file that a person or a spreadsheet has decorated gives the result of a clean one.

use std::{collections::BTreeSet, fs};

use serde_json::json;

use crate::support::{
    client::Req,
    keys::{apply_verdicts, expect_failure, expect_success, expect_summary, keys, records},
    proxy::{CliOutput, Proxy},
    repo::repo_root,
    scripts::execute_and_disconnect,
    upstream::{Script, Upstream},
};

/// Applies a file that has `preamble` above its header, and `separator` between its cells.
fn expect_clean_result(preamble: &str, separator: &str) {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = Proxy::builder(&upstream)
        .defaults("reference = ['key']")
        .start();
    proxy.send(&Req::pay("booked"));
    upstream.set_script(Script::on_request(|exchange| exchange.close()));
    proxy.send(&Req::pay("lost"));
    upstream.set_script(Script::pay());

    let row = |key: &str, cells: [&str; 3]| {
        let record = records(&proxy, &["--search", key]).remove(0);
        let identity = ["id", "attempt"].map(|name| record[name].as_str().unwrap());
        [&identity[..], &cells[..]].concat().join(separator)
    };
    let lines = [
        ["id", "attempt", "verdict", "status", "body"].join(separator),
        row("booked", ["executed", "201", r#""a, ""b""; c""#]),
        row("lost", ["not-executed", "", ""]),
    ];
    let file = proxy.config.dir().join("verdicts.csv");
    fs::write(&file, format!("{preamble}{}\r\n", lines.join("\r\n"))).unwrap();

    let path = file.to_str().unwrap();
    let output = keys(&proxy, &["resolve", "--from", path, "--reason", "checked"]);

    expect_summary(&output, 0, "2 resolved");
    let replay = proxy.send(&Req::pay("booked"));
    assert_eq!(replay.assert_replayed(201).text(), r#"a, "b"; c"#);
    proxy.send(&Req::pay("lost")).assert_executed(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn space_after_each_delimiter_is_ignored() {
    expect_clean_result("", ", ");
    expect_clean_result("", "; ");
}

#[test]
fn title_above_the_header_is_ignored() {
    expect_clean_result("Unknown outcomes,,,,\r\n\r\n", ",");
    expect_clean_result("Orders of 27\" screens, by id, for Ann\r\n", ";");
    expect_clean_result("[Finance] verdicts\r\n", ",");
}

#[test]
fn separator_line_of_excel_is_ignored() {
    expect_clean_result("\u{FEFF}sep=;\r\n", ";");
    expect_clean_result("sep=|\r\n", "|");
}

#[test]
fn title_that_mentions_the_columns_is_not_the_header() {
    expect_clean_result("Fill in these columns, id, attempt, verdict\r\n", ",");
    expect_clean_result("\"id, attempt, verdict\"\r\n\r\n", ";");
    expect_clean_result("id,attempt,verdict\r\nChecked by Ann\r\n", ",");
}

/// Starts a proxy on which the payment `booked` has an unknown outcome.
fn proxy_with_unknown_outcome(upstream: &Upstream) -> Proxy {
    let proxy = Proxy::builder(upstream)
        .defaults("reference = ['key', 'query:status']")
        .start();
    proxy.send(&booked());
    proxy
}

fn booked() -> Req {
    Req::post("/pay?status=new").auth("alice").key("booked")
}

fn apply_file(proxy: &Proxy, text: &str) -> CliOutput {
    let file = proxy.config.dir().join("verdicts");
    fs::write(&file, text).unwrap();

    let path = file.to_str().unwrap();
    keys(proxy, &["resolve", "--from", path, "--reason", "checked"])
}

/// Resolves the only record as executed, with these further `columns` and their `cells`.
fn apply_executed(proxy: &Proxy, columns: &str, cells: &str) -> CliOutput {
    let record = records(proxy, &[]).remove(0);
    let [id, attempt] = ["id", "attempt"].map(|name| record[name].as_str().unwrap());
    let text = format!(" I.D.,ATTEMPT,Verdict,{columns}\n{id},{attempt},executed,{cells}\n");
    apply_file(proxy, &text)
}

fn expect_replay_with_type(proxy: &Proxy, upstream: &Upstream) {
    let replay = proxy.send(&booked());
    assert_eq!(replay.assert_replayed(201).text(), "paid");
    assert_eq!(replay.header("content-type"), Some("text/x-receipt"));
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn case_spaces_and_hyphens_do_not_matter_in_a_name() {
    for name in [
        "Content-Type",
        "Content Type",
        "contentType",
        "CONTENT\u{A0}TYPE",
    ] {
        let upstream = Upstream::start(execute_and_disconnect());
        let proxy = proxy_with_unknown_outcome(&upstream);

        let columns = format!("Status,Body,{name}");
        let output = apply_executed(&proxy, &columns, "201,paid,text/x-receipt");

        expect_summary(&output, 0, "1 resolved");
        assert_eq!(output.stderr, "");
        expect_replay_with_type(&proxy, &upstream);
    }
}

#[test]
fn members_are_named_like_columns() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = proxy_with_unknown_outcome(&upstream);
    let mut record = records(&proxy, &[]).remove(0);
    record["verdict"] = json!("executed");
    record["Status"] = json!(201);
    record["Content-Type"] = json!("text/x-receipt");

    let mut misnamed = record.clone();
    misnamed["response"] = json!({ "body": "paid" });
    let preview = apply_verdicts(&proxy, &[misnamed], &["--dry-run"]);
    assert!(
        preview.stderr.contains("\"response\" is unknown"),
        "{preview:?}"
    );

    record["BODY"] = json!("paid");
    expect_summary(&apply_verdicts(&proxy, &[record], &[]), 0, "1 resolved");
    expect_replay_with_type(&proxy, &upstream);
}

#[test]
fn values_of_an_unknown_column_are_never_dropped_in_silence() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = proxy_with_unknown_outcome(&upstream);

    let output = apply_executed(
        &proxy,
        "status,body,content_type,Payment status,Checked by,Unused",
        "201,paid,text/x-receipt,settled,Ann,",
    );
    expect_summary(&output, 0, "1 resolved");
    assert_eq!(
        output.stderr,
        "warning: the column \"Checked by\" is unknown, so its values are ignored\n\
         warning: the column \"Payment status\" is unknown, so its values are ignored\n"
    );
    expect_replay_with_type(&proxy, &upstream);
}

#[test]
fn unknown_column_is_accepted_whatever_its_name_resembles() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = proxy_with_unknown_outcome(&upstream);

    let output = apply_executed(&proxy, "status,body,Payment status,Response", ",,200,sent");

    expect_summary(&output, 0, "1 resolved");
    assert_eq!(
        output.stderr,
        "warning: the column \"Payment status\" is unknown, so its values are ignored\n\
         warning: the column \"Response\" is unknown, so its values are ignored\n"
    );
    proxy
        .send(&booked())
        .assert_problem(409, "response-not-stored", "executed");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn columns_of_an_export_get_no_warning() {
    for (format, blank, filled) in [
        ("csv", ",,booked,", ",executed,booked,"),
        ("json", r#""verdict": """#, r#""verdict": "executed""#),
    ] {
        let upstream = Upstream::start(execute_and_disconnect());
        let proxy = proxy_with_unknown_outcome(&upstream);
        let export = expect_success(keys(&proxy, &["list", "--format", format]));
        assert!(export.contains("query:status"), "{export}");

        let output = apply_file(&proxy, &export.replace(blank, filled));

        expect_summary(&output, 0, "1 resolved");
        assert_eq!(output.stderr, "");
    }
}

#[test]
fn workbook_is_refused_as_such() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = proxy_with_unknown_outcome(&upstream);

    // LibreOffice saved these files.
    for extension in ["xlsx", "ods", "xls"] {
        let file = repo_root().join(format!("tests/fixtures/workbooks/verdicts.{extension}"));

        let output = keys(&proxy, &["resolve", "--from", file.to_str().unwrap()]);

        expect_failure(&output, 2, "such as .xlsx or .ods; save it as CSV");
    }
}

#[test]
fn comment_in_a_json_export_is_named_and_changes_nothing() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = proxy_with_unknown_outcome(&upstream);
    let export = expect_success(keys(&proxy, &["list", "--format", "json"]));
    let export = export.replace(r#""verdict": """#, r#""verdict": "executed""#);

    for comment in ["// Checked", "# Checked", "/* Checked\n on Friday */"] {
        let above = format!("{comment}\n{export}");
        expect_failure(&apply_file(&proxy, &above), 2, "remove the comment");

        let inside = export.replacen('[', &format!("[\n{comment}"), 1);
        expect_failure(&apply_file(&proxy, &inside), 2, "JSON has no comments");
    }

    expect_summary(&apply_file(&proxy, &export), 0, "1 resolved");
}

#[test]
fn stray_quotes_on_two_rows_change_nothing() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = proxy_with_unknown_outcome(&upstream);
    proxy.send(&Req::pay("other"));
    let before = records(&proxy, &[]);
    let row = |index: usize, cells: &str| {
        let [id, attempt] = ["id", "attempt"].map(|name| before[index][name].as_str().unwrap());
        format!("{id},{attempt},{cells}\n")
    };

    for (columns, first, second) in [
        ("reason", "executed,\"", "not-executed,\""),
        ("reason", "executed,\"see log", "executed,5\" pipe"),
        ("status,body", "executed,201,\"a", "executed,201,b\""),
    ] {
        let text = format!(
            "id,attempt,verdict,{columns}\n{}{}",
            row(0, first),
            row(1, second)
        );
        expect_failure(
            &apply_file(&proxy, &text),
            2,
            "line 2: a double quote is not closed",
        );
    }

    assert_eq!(records(&proxy, &["--state", "unknown"]).len(), 2);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn json_that_csv_would_damage_is_refused() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = proxy_with_unknown_outcome(&upstream);
    let apply = |cells| apply_executed(&proxy, "status,content_type,body,reason", cells);

    for (cells, error) in [
        (
            r#"201,application/json,"{"a":1}",why"#,
            "line 2: a cell continues",
        ),
        (
            r#"201,application/json,{"a":1,"b":2}"#,
            "line 2: a cell continues",
        ),
        (r#"201,,"{"a":1}",why"#, "line 2: a cell continues"),
        (
            "201,Application/X+JSON; v=1,[1,2]",
            "line 2: `content_type` is JSON",
        ),
    ] {
        expect_failure(&apply(cells), 2, error);
    }

    expect_summary(
        &apply(r#"201,application/json,{"a":1},why"#),
        0,
        "1 resolved",
    );
    let replay = proxy.send(&booked());
    assert_eq!(replay.assert_replayed(201).text(), r#"{"a":1}"#);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn header_column_is_not_taken_for_the_type_of_a_response() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = Proxy::builder(&upstream)
        .defaults("reference = ['header:Content-Type']")
        .start();
    proxy.send(&booked());

    let output = apply_executed(&proxy, "status,body,header:Content-Type", "201,paid,a/b");
    expect_failure(&output, 2, "line 2: `header:Content-Type`");

    let export = expect_success(keys(&proxy, &["list", "--format", "csv"]));
    let export = export.replace(",,application/json,", ",executed,application/json,");
    let file = proxy.config.dir().join("export.csv");
    let path = file.to_str().unwrap();
    for (response, is_warned) in [(",,", false), ("201,paid,a/b", false), ("201,paid,", true)] {
        fs::write(
            &file,
            export.replace(",,,,,executed,", &format!(",{response},checked,executed,")),
        )
        .unwrap();

        let output = keys(&proxy, &["resolve", "--from", path, "--dry-run"]);

        assert_eq!(
            output.stderr.contains("as on line 2"),
            is_warned,
            "{response}"
        );
        expect_success(output);
    }
    assert_eq!(upstream.executions_total(), 1);
}

/// Text with which a client tries to reach the columns `status` and `body`.
const SPLITTING_TEXTS: [&str; 6] = [
    "r;;200;hello",
    "r,,200,hello",
    "r  200 hello",
    "r||200|hello",
    "r\";;200;hello",
    "r;unknown;;;;;;;;;;200;hello",
];

/// Leaves an unknown outcome for each text, which is its reference and its request ID.
fn export_splitting_texts(upstream: &Upstream) -> (Proxy, String) {
    let proxy = Proxy::builder(upstream)
        .defaults("reference = ['json:/order']")
        .start();
    for (index, text) in SPLITTING_TEXTS.into_iter().enumerate() {
        proxy.send(&splitting_request(index, text));
    }

    let export = expect_success(keys(&proxy, &["list", "--format", "csv"]));
    (proxy, export)
}

fn splitting_request(index: usize, text: &str) -> Req {
    Req::pay(&format!("key-{index}"))
        .header("X-Request-Id", text)
        .body(json!({ "order": text }).to_string())
}

/// Splits like a spreadsheet, at every delimiter that is not quoted.
fn open_in_spreadsheet(text: &str) -> Vec<Vec<String>> {
    let mut is_quoted = false;
    let mut cells = |line: &str| {
        let parts = line.split(|character| {
            is_quoted ^= character == '"';
            !is_quoted && ",;\t| ".contains(character)
        });
        let unquote = |cell: &str| {
            let content = cell.strip_circumfix('"', '"').unwrap_or(cell);
            content.replace("\"\"", "\"")
        };
        parts.map(unquote).collect()
    };
    text.lines().map(&mut cells).collect()
}

/// Quotes only what RFC 4180 requires, as LibreOffice does.
fn save_in_spreadsheet(rows: &[Vec<String>]) -> String {
    let width = rows.iter().map(Vec::len).max().unwrap();
    let mut writer = csv::Writer::from_writer(Vec::new());
    for row in rows {
        let mut padded = row.clone();
        padded.resize(width, String::new());
        writer.write_record(padded).unwrap();
    }
    String::from_utf8(writer.into_inner().unwrap()).unwrap()
}

#[test]
fn no_cell_of_an_export_splits_at_another_delimiter() {
    let upstream = Upstream::start(execute_and_disconnect());
    let (_proxy, export) = export_splitting_texts(&upstream);

    let rows = open_in_spreadsheet(&export);

    assert!(
        rows.iter().all(|row| row.len() == rows[0].len()),
        "{export}"
    );
    let column = |name: &str| {
        let index = rows[0].iter().position(|cell| cell == name).unwrap();
        BTreeSet::from_iter(rows[1..].iter().map(|row| row[index].as_str()))
    };
    assert_eq!(column("json:/order"), BTreeSet::from(SPLITTING_TEXTS));
    assert!(column("request_id").contains("r;;200;hello"));
}

#[test]
fn text_of_a_client_is_not_stored_after_a_spreadsheet_drops_its_quotes() {
    let upstream = Upstream::start(execute_and_disconnect());
    let (proxy, export) = export_splitting_texts(&upstream);

    let saved = save_in_spreadsheet(&open_in_spreadsheet(&export));
    let mut rows = open_in_spreadsheet(&saved);
    let verdict = rows[0].iter().position(|cell| cell == "verdict").unwrap();
    for row in &mut rows[1..] {
        row[verdict] = "executed".to_owned();
    }
    let output = apply_file(&proxy, &save_in_spreadsheet(&rows));

    expect_summary(&output, 0, "6 resolved");
    for (index, text) in SPLITTING_TEXTS.into_iter().enumerate() {
        proxy.send(&splitting_request(index, text)).assert_problem(
            409,
            "response-not-stored",
            "executed",
        );
    }
    assert_eq!(upstream.executions_total(), 6);
}
