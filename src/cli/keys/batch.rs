//! `oncegate keys resolve --from`: parses a CSV or JSON file of verdicts, then applies them one
//! record at a time.
//!
//! A *verdict* is an operator's decision that one *attempt* (one claim of a key) was executed or
//! not. The command is safe to repeat, because the admin API rejects a verdict for any other
//! attempt.
//!
//! The file is an export that an operator has edited, often in a spreadsheet. Unknown columns are
//! ignored, so it does not matter if the spreadsheet has reformatted dates and references.

use std::{collections::HashMap, path::Path};

use oncegate_core::idempotency::{RecordId, protocol::claim::Attempt};
use serde::Deserialize;
use serde_json::{Map, Value, json, value::RawValue};

use super::shared_reference;
use crate::{
    admin::api_types::{RecordDetails, RecordState, ResolveRequest, StateChange},
    cli::{
        Exit,
        admin_client::{AdminArgs, AdminClient},
        error::CliError,
        input, output,
    },
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum RowResult {
    Resolved,
    AlreadyApplied,
    Skipped,
    Failed,
}

impl RowResult {
    const ALL: [Self; 4] = [
        Self::Resolved,
        Self::AlreadyApplied,
        Self::Skipped,
        Self::Failed,
    ];

    fn label(self, dry_run: bool) -> &'static str {
        match self {
            Self::Resolved if dry_run => "to resolve",
            Self::Resolved => "resolved",
            Self::AlreadyApplied => "already applied",
            Self::Skipped => "skipped",
            Self::Failed => "failed",
        }
    }
}

/// Validates the whole file, then prints the result of each row as it is applied. Unless `force` is
/// set, a row that attaches a response fails if a record of another caller has the same reference.
pub(super) fn execute(
    file: &Path,
    reason: Option<&str>,
    dry_run: bool,
    force: bool,
    connection: &AdminArgs,
) -> Result<Exit, CliError> {
    let rows = read_rows(file, reason)?;
    let client = connection.client()?;
    let has_response = |row: &&Row| {
        row.verdict
            .as_ref()
            .is_some_and(|verdict| verdict.request.status.is_some())
    };
    let ids_to_check = rows
        .iter()
        .filter(|row| !force && has_response(row))
        .map(|row| row.id);
    let shared = shared_reference::find(&client, ids_to_check)?;
    let (mut results, mut exit) = (Vec::new(), Exit::Ok);
    for Row { line, id, verdict } in &rows {
        let (result, note) = match verdict {
            None => (RowResult::Skipped, "no verdict"),
            Some(verdict) => apply(&client, *id, verdict, dry_run, shared.contains(id)).map_err(
                |mut error| {
                    error.text += &format!(
                        "stopped at line {line}; it is safe to run the same command again\n"
                    );
                    error
                },
            )?,
        };
        results.push(result);
        let (done, total, label) = (results.len(), rows.len(), result.label(dry_run));
        exit = exit.or(output::print(&format!(
            "[{done}/{total}] line {line}  {id}  {label}: {note}\n"
        )));
    }
    let count = |kind: RowResult| results.iter().filter(|result| **result == kind).count();
    let summary = RowResult::ALL
        .map(|kind| format!("{} {}", count(kind), kind.label(dry_run)))
        .join(", ");
    let suffix = if dry_run {
        " (dry run: nothing was changed)"
    } else {
        ""
    };
    exit = exit.or(output::print(&format!("{summary}{suffix}\n")));
    Ok(if results.contains(&RowResult::Failed) {
        Exit::Failed
    } else {
        exit
    })
}

fn read_rows(file: &Path, reason: Option<&str>) -> Result<Vec<Row>, CliError> {
    let name = file.display();
    let bytes = input::read(file)
        .map_err(|error| CliError::failed(format!("cannot read {name}: {error}")))?;
    parse_verdicts(&bytes, reason).map_err(|errors| {
        let lines: Vec<_> = errors
            .iter()
            .map(|(line, message)| format!("  line {line}: {message}"))
            .collect();
        CliError::usage(format!(
            "{name} is not valid, so nothing was changed\n{}",
            lines.join("\n")
        ))
    })
}

/// Returns the result of one verdict and its explanation. Fails if the admin API or the store is
/// unavailable.
fn apply(
    client: &AdminClient,
    id: RecordId,
    verdict: &Verdict,
    dry_run: bool,
    has_shared_reference: bool,
) -> Result<(RowResult, &'static str), CliError> {
    let check = || {
        client
            .find_record::<RecordDetails>(id)
            .map(|current| compare(verdict, current.as_ref()))
    };
    let (result, note) = check()?;
    if has_shared_reference && result == RowResult::Resolved {
        return Ok((RowResult::Failed, shared_reference::REFUSAL));
    }
    if dry_run || result != RowResult::Resolved {
        return Ok((result, note));
    }
    match client.post::<StateChange>(
        &format!("/records/{id}/resolve"),
        Some(&json!(verdict.request)),
    ) {
        Ok(_) => Ok((result, note)),
        // Another operator or a late response may have changed the record since it was read. If so,
        // report that.
        Err(error) => match check() {
            Ok((result, note)) if result != RowResult::Resolved => Ok((result, note)),
            Ok(_) | Err(_) => Err(error),
        },
    }
}

/// Compares a verdict with the record. [`RowResult::Resolved`] means that the verdict can be
/// applied.
fn compare(
    Verdict { attempt, request }: &Verdict,
    current: Option<&RecordDetails>,
) -> (RowResult, &'static str) {
    use RecordState::{Claimed, Completed, Unknown, Unreadable};
    use RowResult::{AlreadyApplied, Failed, Resolved};

    let current = match current {
        Some(current) => current,
        None if request.executed => {
            return (
                Failed,
                "the record was released or has expired, so a retry will execute",
            );
        }
        None => return (AlreadyApplied, "there is no record, so the key is free"),
    };
    let is_resolved = current.resolved_by_operator || current.resolved_by_probe;
    // An `attempt` includes the start time. Resolving a record changes the rest, so then only that
    // is compared.
    let found = current
        .info
        .attempt
        .as_deref()
        .and_then(|text| text.parse::<Attempt>().ok());
    let is_same_attempt = found
        .is_some_and(|found| found == *attempt || (is_resolved && found.is_same_request(*attempt)));
    // The admin API never returns a stored body, so only its length can be compared.
    let supplied = (
        request.status,
        Some(request.body.as_ref().map_or(0, String::len)),
    );
    let has_other_response = request.status.is_some()
        && current.resolved_by_operator
        && current
            .response
            .as_ref()
            .is_some_and(|stored| (stored.status, stored.bytes) != supplied);
    match (current.info.state, is_same_attempt, request.executed) {
        (Unreadable, ..) => (Failed, "the record is unreadable; see `oncegate keys show`"),
        (Unknown, true, true) => (Resolved, "executed"),
        (Unknown, true, false) => (Resolved, "not executed"),
        (Unknown, false, _) => (
            Failed,
            "a later attempt also has an unknown outcome; export and check it again",
        ),
        (Claimed, true, _) => (Failed, "the request is still in progress"),
        (Completed, _, true) if current.cancelled => (
            Failed,
            "the client was told that the operation is cancelled",
        ),
        (Completed, _, false) if current.cancelled => {
            (AlreadyApplied, "the client has cancelled the operation")
        }
        (Completed, true, true) if has_other_response => {
            (Failed, "the record was resolved with a different response")
        }
        (Completed, true, true) => (AlreadyApplied, "the record is completed"),
        (Completed, true, false) => (
            Failed,
            "the record now shows that the operation was executed",
        ),
        (Claimed | Completed, false, false) => (AlreadyApplied, "the client has retried"),
        (Claimed | Completed, false, true) => (
            Failed,
            "the operation was attempted again and may have run twice",
        ),
    }
}

const REQUIRED_COLUMNS: [&str; 3] = ["id", "attempt", "verdict"];
const OPTIONAL_COLUMNS: [&str; 4] = ["status", "body", "content_type", "reason"];

/// The admin API's limit for a request body.
const MAX_REQUEST_BYTES: usize = 1 << 20;

/// A valid row. `verdict` is `None` if the operator left it blank.
#[derive(Debug)]
struct Row {
    line: usize,
    id: RecordId,
    verdict: Option<Verdict>,
}

/// An operator's decision about one attempt.
#[derive(Debug)]
struct Verdict {
    attempt: Attempt,
    request: ResolveRequest,
}

/// A line number, starting at 1, and what is wrong there.
type LineError = (usize, String);

/// The first line of each row, and its fields or the reason they cannot be read.
type Entries = Vec<(usize, Result<Fields, String>)>;

/// A row before validation.
#[derive(Deserialize)]
struct Fields {
    id: Option<String>,
    attempt: Option<String>,
    verdict: Option<String>,
    status: Option<Value>,
    body: Option<String>,
    content_type: Option<String>,
    reason: Option<String>,
}

/// Returns all rows, or an error for each invalid one. `default_reason` applies to rows without a
/// `reason`.
fn parse_verdicts(bytes: &[u8], default_reason: Option<&str>) -> Result<Vec<Row>, Vec<LineError>> {
    // Spreadsheets add a UTF-8 byte order mark.
    let bytes = bytes.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(bytes);
    let entries = match bytes.trim_ascii_start().first() {
        Some(b'{' | b'[') => read_json(bytes),
        Some(0xFE | 0xFF) => Err((1, "the file is UTF-16; save it as UTF-8".to_owned())),
        Some(_) | None => read_csv(bytes),
    };
    let (mut rows, mut errors, mut verdict_lines) = (Vec::new(), Vec::new(), HashMap::new());
    for (line, fields) in entries.map_err(|error| vec![error])? {
        match fields.and_then(|fields| fields.into_row(line, default_reason)) {
            Ok(row) => {
                if row.verdict.is_some()
                    && let Some(other) = verdict_lines.insert(row.id, line)
                {
                    errors.push((
                        line,
                        format!(
                            "this record also has a verdict on line {other}; remove one of them"
                        ),
                    ));
                }
                rows.push(row);
            }
            Err(message) => errors.push((line, message)),
        }
    }
    if errors.is_empty() {
        Ok(rows)
    } else {
        Err(errors)
    }
}

impl Fields {
    fn into_row(self, line: usize, default_reason: Option<&str>) -> Result<Row, String> {
        let filled = |text: Option<String>| {
            text.map(|text| text.trim().to_owned())
                .filter(|text| !text.is_empty())
        };
        let id = filled(self.id)
            .unwrap_or_default()
            .parse::<RecordId>()
            .map_err(|error| format!("invalid `id`: {error}"))?;
        let Some(verdict) = filled(self.verdict) else {
            return Ok(Row {
                line,
                id,
                verdict: None,
            });
        };
        let executed = match verdict.to_ascii_lowercase().as_str() {
            "executed" => true,
            "not-executed" | "not_executed" | "not executed" => false,
            _ => return Err("`verdict` must be `executed`, `not-executed` or blank".to_owned()),
        };
        let attempt = filled(self.attempt)
            .unwrap_or_default()
            .parse::<Attempt>()
            .map_err(|error| error.to_string())?;
        let reason = filled(self.reason).or_else(|| default_reason.map(str::to_owned));
        let request = ResolveRequest {
            executed,
            attempt: Some(attempt.to_string()),
            status: self
                .status
                .as_ref()
                .map(parse_status)
                .transpose()?
                .flatten(),
            body: self.body.filter(|body| !body.is_empty()),
            content_type: filled(self.content_type),
            reason: Some(
                reason.ok_or("the audit log needs a reason; fill in `reason` or pass --reason")?,
            ),
        };
        request.validate()?;
        if json!(request).to_string().len() > MAX_REQUEST_BYTES {
            return Err(
                "`body` is too large; the admin API accepts at most 1 MiB per record".to_owned(),
            );
        }
        Ok(Row {
            line,
            id,
            verdict: Some(Verdict { attempt, request }),
        })
    }
}

/// Accepts a number or text, and a zero fraction such as `201.0`, which spreadsheets add.
fn parse_status(value: &Value) -> Result<Option<u16>, String> {
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), |text| text.trim().to_owned());
    if text.is_empty() {
        return Ok(None);
    }
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text.as_str(), ""));
    let status = whole
        .parse::<u16>()
        .ok()
        .filter(|_| fraction.bytes().all(|digit| digit == b'0'));
    status
        .map(Some)
        .ok_or_else(|| "`status` must be blank or a status code to replay, such as 201".to_owned())
}

/// Reads `{"records": [...]}` or a bare array.
fn read_json(bytes: &[u8]) -> Result<Entries, LineError> {
    #[derive(Deserialize)]
    struct Document<'a> {
        #[serde(borrow)]
        records: Vec<&'a RawValue>,
    }
    let records = if bytes.trim_ascii_start().starts_with(b"[") {
        serde_json::from_slice::<Vec<&RawValue>>(bytes)
    } else {
        serde_json::from_slice::<Document<'_>>(bytes).map(|document| document.records)
    };
    let records = records.map_err(|error| (error.line(), json_message(&error)))?;
    let line_at = line_numbers(bytes);
    let read = |record: &RawValue| {
        let text = record.get();
        // `text` is a slice of `bytes`.
        let line = line_at(text.as_ptr().addr() - bytes.as_ptr().addr());
        match serde_json::from_str::<Fields>(text) {
            _ if !text.starts_with('{') => {
                (line, Err("each record must be a JSON object".to_owned()))
            }
            Ok(fields) => (line, Ok(fields)),
            Err(error) => (
                line + error.line().saturating_sub(1),
                Err(json_message(&error)),
            ),
        }
    };
    Ok(records.into_iter().map(read).collect())
}

/// Omits serde_json's position, which can be relative to one record.
fn json_message(error: &serde_json::Error) -> String {
    let text = error.to_string();
    format!(
        "invalid JSON: {}",
        text.rsplit_once(" at line ")
            .map_or(text.as_str(), |(message, _)| message)
    )
}

fn read_csv(bytes: &[u8]) -> Result<Entries, LineError> {
    // Depending on the locale, a spreadsheet saves with another delimiter.
    let header = bytes
        .trim_ascii_start()
        .split(|byte| b"\r\n".contains(byte))
        .next()
        .unwrap_or_default();
    let delimiter = [b'\t', b';', b',']
        .into_iter()
        .max_by_key(|byte| memchr::memchr_iter(*byte, header).count());
    let mut reader = csv::ReaderBuilder::new()
        .delimiter(delimiter.unwrap_or(b','))
        .has_headers(false)
        .flexible(true)
        .from_reader(bytes);
    let (line_at, mut record, mut start) = (line_numbers(bytes), csv::ByteRecord::new(), 0);
    let (mut columns, mut entries) = (Vec::new(), Vec::new());
    while reader
        .read_byte_record(&mut record)
        .map_err(|error| (line_at(start), error.to_string()))?
    {
        let end = usize::try_from(reader.position().byte()).unwrap_or(bytes.len());
        let text = bytes.get(start..end).unwrap_or_default().trim_ascii_start();
        let line = line_at(end - text.len());
        start = end;
        // The csv crate accepts an unclosed quote, and would read the following rows as part of one
        // cell.
        if memchr::memchr_iter(b'"', text).count() % 2 == 1 {
            return Err((
                line,
                "a double quote is not closed; write it as \"\" inside a quoted cell".to_owned(),
            ));
        }
        if record.iter().all(|cell| cell.trim_ascii().is_empty()) {
            continue;
        }
        if columns.is_empty() {
            columns = read_header(&record).map_err(|message| (line, message))?;
        } else {
            entries.push((line, read_cells(&columns, &record)));
        }
    }
    if columns.is_empty() {
        return Err((
            1,
            "the file is empty; create it with `oncegate keys list --format csv`".to_owned(),
        ));
    }
    Ok(entries)
}

/// Returns the name of each column, or `None` for a column that is ignored.
fn read_header(header: &csv::ByteRecord) -> Result<Vec<Option<&'static str>>, String> {
    let mut columns = Vec::new();
    for cell in header {
        let mut known = REQUIRED_COLUMNS.into_iter().chain(OPTIONAL_COLUMNS);
        let column = known.find(|name| cell.trim_ascii().eq_ignore_ascii_case(name.as_bytes()));
        if let Some(name) = column
            && columns.contains(&column)
        {
            return Err(format!(
                "the header has two `{name}` columns; rename or remove one"
            ));
        }
        columns.push(column);
    }
    match REQUIRED_COLUMNS
        .into_iter()
        .find(|name| !columns.contains(&Some(*name)))
    {
        Some(name) => Err(format!(
            "the header has no `{name}` column; start from `oncegate keys list --format csv`"
        )),
        None => Ok(columns),
    }
}

fn read_cells(columns: &[Option<&str>], record: &csv::ByteRecord) -> Result<Fields, String> {
    if record.len() != columns.len() {
        return Err(format!(
            "expected {} cells as in the header, found {}",
            columns.len(),
            record.len()
        ));
    }
    let mut object = Map::new();
    for (column, cell) in columns.iter().zip(record) {
        let Some(name) = *column else { continue };
        let text = str::from_utf8(cell)
            .map_err(|_| format!("`{name}` is not UTF-8; save the file as UTF-8"))?;
        object.insert(name.to_owned(), json!(text));
    }
    serde_json::from_value(Value::Object(object)).map_err(|error| error.to_string())
}

/// Returns a function from a byte offset to its line number. The csv crate's are too low after CRLF
/// and blank lines.
fn line_numbers(bytes: &[u8]) -> impl Fn(usize) -> usize {
    let is_line_end = |at: &usize| !bytes[*at..].starts_with(b"\r\n");
    let ends: Vec<usize> = memchr::memchr2_iter(b'\r', b'\n', bytes)
        .filter(is_line_end)
        .collect();
    move |offset| ends.partition_point(|&end| end < offset) + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Expands `ID1`, `ID2` and `ATT` to valid values.
    fn expand(text: &str) -> Vec<u8> {
        text.replace("ID1", &"1".repeat(64))
            .replace("ID2", &"2".repeat(64))
            .replace("ATT", "at_1_0000000000000002")
            .into()
    }

    #[test]
    fn spreadsheet_and_json_variants_have_the_same_rows() {
        for text in [
            "id,attempt,verdict,status\nID1,ATT,executed,201\nID2,ATT,not-executed,\nID2,,,",
            "\u{FEFF}Verdict,note,STATUS,attempt,id\r\nExecuted ,1E+5,201.0,ATT,ID1\r\n\
             Not executed,,,ATT,ID2\r\n,,,,ID2\r\n,,,,\r\n",
            "id;attempt;verdict;status\rID1;ATT;executed;201,00\r\"ID2\";ATT;not_executed;\rID2;ATT; \
             ;\r",
            "id\tattempt\tverdict\tstatus\nID1\tATT\texecuted\t201\nID2\tATT\tnot-executed\t\n\
             ID2\t\t\t\n",
            r#"[
            {"id": "ID1", "attempt": "ATT", "verdict": "executed", "status": 201, "references": {}},
            {"id": "ID2", "attempt": "ATT", "verdict": "not-executed", "status": null},
            {"id": "ID2", "verdict": ""}]"#,
        ] {
            let rows = parse_verdicts(&expand(text), Some("r"))
                .unwrap_or_else(|errors| panic!("{text}: {errors:?}"));
            let decision = |verdict: Verdict| (verdict.request.executed, verdict.request.status);
            let rows: Vec<_> = rows
                .into_iter()
                .map(|row| (row.line, row.id.0[0], row.verdict.map(decision)))
                .collect();
            assert_eq!(
                rows,
                [
                    (2, 0x11, Some((true, Some(201)))),
                    (3, 0x22, Some((false, None))),
                    (4, 0x22, None)
                ],
                "{text}"
            );
        }
    }

    #[test]
    fn error_names_line_and_cause() {
        let csv = |row: &str| {
            format!(
                "id,attempt,verdict,status,body\r\nID1,ATT,executed,201,\"a\nb\"\r\n\r\n{row}\r\n"
            )
        };
        for (text, line, part) in [
            (String::new(), 1, "empty"),
            ("id,verdict\n".to_owned(), 1, "`attempt`"),
            (
                "\nid,attempt,verdict,Verdict\n".to_owned(),
                2,
                "two `verdict`",
            ),
            (csv("ID2,ATT,maybe,,"), 5, "`verdict`"),
            (csv("2.2E+63,ATT,executed,,"), 5, "`id`"),
            (csv("ID2,,executed,,"), 5, "`attempt`"),
            (csv("ID2,at_1_2,executed,,"), 5, "`attempt`"),
            (csv("ID2,ATT,executed"), 5, "5 cells"),
            (csv("ID2,ATT,executed,201.5,"), 5, "`status`"),
            (csv("ID2,ATT,executed,99,"), 5, "`status`"),
            (csv("ID2,ATT,not-executed,201,"), 5, "no response"),
            (csv("ID2,ATT,executed,201,\"open\r\nID1,,,,"), 5, "quote"),
            (csv("ID1,ATT,not-executed,,"), 5, "line 2"),
            (
                csv(&format!("ID2,ATT,executed,201,{}", "x".repeat(1 << 20))),
                5,
                "too large",
            ),
            ("{\"records\": [\n{},\n".to_owned(), 3, "JSON"),
            ("{}".to_owned(), 1, "`records`"),
            ("[\n7]".to_owned(), 2, "object"),
            (
                "[\n{\"id\": \"ID1\",\n\"verdict\": true}]".to_owned(),
                3,
                "expected a string",
            ),
            (
                "[\n{\"verdict\": \"\", \"verdict\": \"executed\"}]".to_owned(),
                2,
                "duplicate",
            ),
        ] {
            let errors = parse_verdicts(&expand(&text), Some("r")).unwrap_err();
            assert!(
                matches!(&errors[..], [(at, message)] if *at == line && message.contains(part)),
                "{part}: {errors:?}"
            );
        }
    }

    #[test]
    fn reason_of_a_row_overrides_the_default() {
        let text = expand("id,attempt,verdict,reason\nID1,ATT,executed,own\nID2,ATT,executed,\n");
        let rows = parse_verdicts(&text, Some("default")).unwrap();
        let reasons: Vec<_> = rows
            .into_iter()
            .map(|row| row.verdict.unwrap().request.reason.unwrap())
            .collect();
        assert_eq!(reasons, ["own", "default"]);
        assert_eq!(parse_verdicts(&text, None).unwrap_err()[0].0, 3);
    }

    #[test]
    fn only_used_columns_must_be_utf8() {
        let with_column = |name: &str| {
            [
                expand(&format!("id,attempt,verdict,{name}\nID1,ATT,executed,")),
                vec![0xE9],
            ]
            .concat()
        };
        assert_eq!(
            parse_verdicts(&with_column("note"), Some("r"))
                .unwrap()
                .len(),
            1
        );
        assert!(
            parse_verdicts(&with_column("reason"), Some("r")).unwrap_err()[0]
                .1
                .contains("UTF-8")
        );
    }
}
