//! Parses the CSV or JSON file of `oncegate keys resolve --from`.
//!
//! The file is an export that an operator has edited, often in a spreadsheet. Only a few columns
//! are read, so it does not matter if the spreadsheet has reformatted dates and references.

mod columns;
mod csv_rows;
mod json_rows;
mod lines;
mod rows;

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, RandomState},
    io::{self, BufRead, BufReader, Read},
    path::Path,
};

use http::{HeaderMap, header};
use oncegate_core::idempotency::{
    RecordId, identity::fingerprint::has_json_type, protocol::claim::Attempt,
};
use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::json;
use strum::VariantArray;

pub(super) use self::rows::Rows;
use self::{
    columns::Field,
    csv_rows::read_csv,
    json_rows::read_json,
    rows::{RowsBuilder, as_text},
};
use crate::{
    admin::api_types::{ResolveRequest, SeenState},
    cli::{error::CliError, input, output},
    plural::pluralize,
};

/// One mistake can make every row invalid, so further errors are only counted.
const MAX_LISTED_ERRORS: usize = 100;

/// The admin API's limit for a request body.
const MAX_REQUEST_BYTES: usize = 1 << 20;

/// Spreadsheets start a UTF-8 file with these bytes.
const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

/// How a spreadsheet's own formats start: as a ZIP archive (`.xlsx`, `.ods`), a compound file
/// (`.xls`, or `.xlsx` with a password) or XML (`.fods`).
const WORKBOOK_STARTS: [&[u8]; 3] = [b"PK\x03\x04", b"\xD0\xCF\x11\xE0", b"<?xml"];

/// How much of a file is read to tell its format.
const START_BYTES: u64 = 4096;

/// A valid row.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Row {
    /// The line on which the row starts, counted from 1.
    pub(super) line: usize,
    #[serde(with = "as_text")]
    pub(super) id: RecordId,
    /// `None` if the operator left the verdict blank.
    pub(super) verdict: Option<Verdict>,
}

impl Row {
    pub(super) fn attaches_response(&self) -> bool {
        self.verdict
            .as_ref()
            .is_some_and(|verdict| verdict.request.status.is_some())
    }
}

/// An operator's decision that one attempt was executed or not.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Verdict {
    #[serde(with = "as_text")]
    pub(super) attempt: Attempt,
    /// The request to the admin API that applies the decision.
    pub(super) request: ResolveRequest,
}

/// A row before validation.
struct RawRow {
    line: usize,
    /// The fields, or the reason that they cannot be read.
    fields: Result<Fields, String>,
}

/// The members of a JSON record, or the cells of a CSV row.
#[derive(Default)]
struct Fields {
    /// The text of each [`Field`] that the row has.
    texts: [Option<String>; Field::VARIANTS.len()],
    /// The names of the unknown columns in which the row has a value.
    unknown: Vec<String>,
    /// Whether the row has a value in the column `header:Content-Type`.
    has_content_type_header: bool,
}

#[derive(Debug)]
struct LineError {
    line: usize,
    message: String,
}

impl LineError {
    fn new(line: usize, message: impl Into<String>) -> Self {
        Self {
            line,
            message: message.into(),
        }
    }
}

/// Why the rest of a file cannot be read.
#[derive(derive_more::From)]
enum ReadError {
    Io(io::Error),
    Syntax(LineError),
}

/// Reads `file`, or standard input for `-`. `default_reason` applies to rows without a `reason`.
/// Prints a warning for each unknown column that has a value.
///
/// # Errors
/// Fails if the file is unreadable or any row is invalid. The message lists the invalid rows.
pub(super) fn read(file: &Path, default_reason: Option<&str>) -> Result<Rows, CliError> {
    let name = file.display();
    let parsed = input::open(file)
        .and_then(|input| ParsedFile::read(input, default_reason))
        .map_err(|error| CliError::failed(format!("cannot read {name}: {error}")))?;

    for column in &parsed.ignored_columns {
        output::print_stderr(&format!(
            "warning: the column {column:?} is unknown, so its values are ignored\n"
        ));
    }
    if let Some(line) = parsed.first_line_with_ignored_type {
        output::print_stderr(&format!(
            "warning: a `body` without `content_type`, as on line {line}, does not get the type \
             in `header:Content-Type`, which describes the request\n"
        ));
    }
    if parsed.errors.is_empty() {
        return Ok(parsed.rows.finish());
    }

    let mut text = format!("{name} is not valid, so nothing was changed");
    for LineError { line, message } in parsed.errors {
        text += &format!("\n  line {line}: {message}");
    }
    if parsed.unlisted_errors > 0 {
        text += &format!(
            "\n  and {}",
            pluralize(parsed.unlisted_errors, "more error")
        );
    }
    Err(CliError::usage(text))
}

/// The result of validating the rows that have been read.
#[derive(Default)]
struct ParsedFile {
    rows: RowsBuilder,
    errors: Vec<LineError>,
    unlisted_errors: usize,
    /// The names of the unknown columns that have a value.
    ignored_columns: BTreeSet<String>,
    /// The first row whose body has no type other than `header:Content-Type`.
    first_line_with_ignored_type: Option<usize>,
    /// The line of each record's verdict, by a hash of its ID. Whole IDs or a hash table would need
    /// much more memory. A collision only refuses the file, and the next run has another hash key.
    verdict_lines: BTreeMap<u64, usize>,
    hasher: RandomState,
}

impl ParsedFile {
    fn read(input: impl Read, default_reason: Option<&str>) -> io::Result<Self> {
        let mut parsed = Self::default();
        let result = read_raw_rows(BufReader::new(input), &mut |row| {
            let line = row.line;
            if let Err(message) = parsed.add_row(row, default_reason) {
                parsed.add_error(LineError { line, message });
            }
        });
        match result {
            Ok(()) => {}
            Err(ReadError::Io(error)) => return Err(error),
            // The other errors may only be its consequences.
            Err(ReadError::Syntax(error)) => {
                parsed.errors = vec![error];
                parsed.unlisted_errors = 0;
            }
        }
        Ok(parsed)
    }

    fn add_row(&mut self, raw: RawRow, default_reason: Option<&str>) -> Result<(), String> {
        let fields = raw.fields?;
        let row = fields.to_row(raw.line, default_reason)?;

        if row.verdict.is_some() {
            let id_hash = self.hasher.hash_one(row.id);
            let earlier_line = self.verdict_lines.insert(id_hash, row.line);
            if let Some(other) = earlier_line {
                return Err(format!(
                    "this record also has a verdict on line {other}; remove one of them"
                ));
            }
        }

        if row.attaches_response() && fields.has_ignored_type() {
            // Only an export can have this reference, and it has a column `content_type` too.
            if fields.text(Field::ContentType).is_none() {
                let message = "`header:Content-Type` describes the request; rename it to \
                               `content_type` to replay it, or remove it";
                return Err(message.to_owned());
            }
            self.first_line_with_ignored_type.get_or_insert(row.line);
        }

        self.ignored_columns.extend(fields.unknown);
        self.rows.push(&row);
        Ok(())
    }

    fn add_error(&mut self, error: LineError) {
        if self.errors.len() < MAX_LISTED_ERRORS {
            self.errors.push(error);
        } else {
            self.unlisted_errors += 1;
        }
    }
}

/// Passes each row to `visit`. An export is many times larger than its verdicts, so it is never
/// held in memory.
fn read_raw_rows(mut input: impl BufRead, visit: &mut dyn FnMut(RawRow)) -> Result<(), ReadError> {
    let mut start = Vec::new();
    (&mut input).take(START_BYTES).read_to_end(&mut start)?;
    let start = start.trim_prefix(BYTE_ORDER_MARK);
    let input = BufReader::new(start.chain(input));

    if WORKBOOK_STARTS.iter().any(|magic| start.starts_with(magic)) {
        let message = "the file looks like a workbook, such as .xlsx or .ods; save it as CSV";
        return Err(LineError::new(1, message).into());
    }

    // The title of a CSV file may start with a bracket too, as `[Finance] verdicts` does.
    let mut visible = start.iter().filter(|byte| !byte.is_ascii_whitespace());
    match (visible.next(), visible.next()) {
        (Some(b'{' | b'['), second) if !second.is_some_and(u8::is_ascii_alphabetic) => {
            read_json(input, visit)
        }
        // A UTF-16 byte order mark starts with one of these.
        (Some(0xFE | 0xFF), _) => {
            Err(LineError::new(1, "the file is UTF-16; save it as UTF-8").into())
        }
        (Some(_) | None, _) => read_csv(input, visit),
    }
}

impl Fields {
    fn set(&mut self, field: Field, text: String) {
        self.texts[field as usize] = Some(text);
    }

    fn text(&self, field: Field) -> Option<&str> {
        self.texts[field as usize].as_deref()
    }

    /// Returns `None` if the field is missing or blank.
    fn trimmed(&self, field: Field) -> Option<&str> {
        let text = self.text(field)?.trim();
        (!text.is_empty()).then_some(text)
    }

    fn has_ignored_type(&self) -> bool {
        self.has_content_type_header
            && self.trimmed(Field::Body).is_some()
            && self.trimmed(Field::ContentType).is_none()
    }

    fn to_row(&self, line: usize, default_reason: Option<&str>) -> Result<Row, String> {
        let id = self
            .trimmed(Field::Id)
            .unwrap_or_default()
            .parse::<RecordId>()
            .map_err(|error| format!("invalid `id`: {error}"))?;
        let verdict = self.to_verdict(default_reason)?;

        Ok(Row { line, id, verdict })
    }

    /// Returns `None` if `verdict` is blank, whatever the other fields contain.
    fn to_verdict(&self, default_reason: Option<&str>) -> Result<Option<Verdict>, String> {
        let Some(verdict) = self.trimmed(Field::Verdict) else {
            return Ok(None);
        };
        let executed = match verdict.to_ascii_lowercase().as_str() {
            "executed" => true,
            "not-executed" | "not_executed" | "not executed" => false,
            _ => return Err("`verdict` must be `executed`, `not-executed` or blank".to_owned()),
        };

        let attempt = self
            .trimmed(Field::Attempt)
            .unwrap_or_default()
            .parse::<Attempt>()
            .map_err(|error| error.to_string())?;
        let state = parse_state(self.trimmed(Field::State))?;
        let status = self.trimmed(Field::Status).map(parse_status).transpose()?;
        let body = self.text(Field::Body).filter(|body| !body.is_empty());
        let reason = self
            .trimmed(Field::Reason)
            .or(default_reason)
            .ok_or("the audit log needs a reason; fill in `reason` or pass --reason")?;

        let request = ResolveRequest {
            executed,
            attempt: Some(attempt.to_string()),
            state,
            replace: false,
            status,
            body: body.map(str::to_owned),
            content_type: self.trimmed(Field::ContentType).map(str::to_owned),
            reason: Some(reason.to_owned()),
        };
        request.validate()?;
        if let (Some(body), Some(content_type)) = (body, &request.content_type) {
            check_json_body(body, content_type)?;
        }
        if json!(request).to_string().len() > MAX_REQUEST_BYTES {
            return Err(
                "`body` is too large; the admin API accepts at most 1 MiB per record".to_owned(),
            );
        }

        Ok(Some(Verdict { attempt, request }))
    }
}

/// Fails if `content_type` is JSON and `body` is not, as when an unquoted comma has cut it short.
fn check_json_body(body: &str, content_type: &str) -> Result<(), String> {
    let value = content_type.parse().ok();
    let headers = HeaderMap::from_iter(value.map(|value| (header::CONTENT_TYPE, value)));

    if has_json_type(&headers)
        && let Err(error) = serde_json::from_str::<IgnoredAny>(body)
    {
        return Err(format!(
            "`content_type` is JSON, but `body` is not ({error} of the body); in CSV, quote the \
             cell and write each quote in it as \"\""
        ));
    }
    Ok(())
}

/// A file without states is about unknown outcomes.
fn parse_state(text: Option<&str>) -> Result<SeenState, &'static str> {
    match text.map(str::to_ascii_lowercase).as_deref() {
        None | Some("unknown") => Ok(SeenState::Unknown),
        Some("completed") => Ok(SeenState::Completed),
        Some(_) => Err(
            "a verdict needs the `state` `unknown` or `completed`; leave it blank, or \
                        export the record again",
        ),
    }
}

/// Accepts a zero fraction such as `201.0`, which spreadsheets add.
fn parse_status(text: &str) -> Result<u16, &'static str> {
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, ""));
    let is_integer = fraction.bytes().all(|digit| digit == b'0');
    match whole.parse() {
        Ok(status) if is_integer => Ok(status),
        Ok(_) | Err(_) => Err("`status` must be blank or a status code to replay, such as 201"),
    }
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

    fn parse_verdicts(bytes: &[u8], reason: Option<&str>) -> Result<Vec<Row>, Vec<LineError>> {
        let parsed = ParsedFile::read(bytes, reason).unwrap();
        if !parsed.errors.is_empty() {
            return Err(parsed.errors);
        }
        Ok(parsed.rows.finish().iter().collect())
    }

    /// The part of a verdict that differs between the rows of a test.
    #[derive(Debug, PartialEq)]
    struct Decision {
        executed: bool,
        status: Option<u16>,
    }

    fn decision(verdict: Verdict) -> Decision {
        Decision {
            executed: verdict.request.executed,
            status: verdict.request.status,
        }
    }

    #[test]
    fn spreadsheet_and_json_variants_have_the_same_rows() {
        let plain = "id,attempt,verdict,status\n\
                     ID1,ATT,executed,201\n\
                     ID2,ATT,not-executed,\n\
                     ID2,,,";
        let reformatted = "\u{FEFF}Verdict,note,STATUS,attempt,id\r\n\
                           Executed ,1E+5,201.0,ATT,ID1\r\n\
                           Not executed,,,ATT,ID2\r\n\
                           ,,,,ID2\r\n\
                           ,,,,\r\n";
        let semicolons = "id;attempt;verdict;status\r\
                          ID1;ATT;executed;201,00\r\
                          \"ID2\";ATT;not_executed;\r\
                          ID2;ATT; ;\r";
        let tabs = "id\tattempt\tverdict\tstatus\n\
                    ID1\tATT\texecuted\t201\n\
                    ID2\tATT\tnot-executed\t\n\
                    ID2\t\t\t\n";
        let json = r#"[
            {"id": "ID1", "attempt": "ATT", "verdict": "executed", "status": 201, "references": {}},
            {"id": "ID2", "attempt": "ATT", "verdict": "not-executed", "status": null},
            {"id": "ID2", "verdict": ""}]"#;

        let first_id: RecordId = "1".repeat(64).parse().unwrap();
        let second_id: RecordId = "2".repeat(64).parse().unwrap();
        let executed_with_201 = Decision {
            executed: true,
            status: Some(201),
        };
        let not_executed = Decision {
            executed: false,
            status: None,
        };
        // Each row has its line, its ID and its verdict.
        let expected = [
            (2, first_id, Some(executed_with_201)),
            (3, second_id, Some(not_executed)),
            (4, second_id, None),
        ];

        for text in [plain, reformatted, semicolons, tabs, json] {
            let rows = parse_verdicts(&expand(text), Some("r"))
                .unwrap_or_else(|errors| panic!("{text}: {errors:?}"));

            let actual: Vec<_> = rows
                .into_iter()
                .map(|row| (row.line, row.id, row.verdict.map(decision)))
                .collect();
            assert_eq!(actual, expected, "{text}");
        }
    }

    #[test]
    fn error_names_line_and_cause() {
        // This puts `row` on line 5, after a valid row of two lines and a blank line.
        let csv = |row: &str| {
            format!(
                "id,attempt,verdict,status,body\r\nID1,ATT,executed,201,\"a\nb\"\r\n\r\n{row}\r\n"
            )
        };

        // Each case has the file, the line of its only error, and a part of the message.
        for (text, line, part) in [
            (String::new(), 1, "empty"),
            ("id,verdict\n".to_owned(), 1, "`attempt`"),
            ("Title\nid;verdict\nID1;".to_owned(), 2, "no `attempt`"),
            (
                "Title\nID1,ATT,executed\nid,attempt,verdict\n".to_owned(),
                2,
                "no header",
            ),
            (
                "0123456789ab,ATT,executed\nid,attempt,verdict\n".to_owned(),
                1,
                "no header",
            ),
            (
                "sep=;\r\nTitle\r\nid; attempt; verdict\r\nID1; ATT; maybe".to_owned(),
                4,
                "`verdict`",
            ),
            (
                "\nid,attempt,verdict,Verdict\n".to_owned(),
                2,
                "two `verdict`",
            ),
            (
                "id,attempt,verdict,state\nID1,ATT,executed,claimed".to_owned(),
                2,
                "`state`",
            ),
            (
                "id,attempt,verdict,content_type,Content-Type\n".to_owned(),
                1,
                "two `content_type`",
            ),
            (
                r#"[{"content_type": "a/b", "contentType": null}]"#.to_owned(),
                1,
                "duplicate",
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
            (
                csv("ID2,ATT,executed,201,\"a\rID1,ATT,,,b\""),
                5,
                "next record",
            ),
            (csv(r#"ID2,ATT,executed,201,"{"a":1}""#), 5, "closing"),
            (
                "id,attempt,verdict,\"note\nID1,ATT,executed,5\"".to_owned(),
                1,
                "next record",
            ),
            (
                "note; id; attempt; verdict\n\"; ID1; ATT; executed\n\"; ID2; ATT; executed"
                    .to_owned(),
                2,
                "next record",
            ),
            (
                r#"[{"id": "ID1", "attempt": "ATT", "verdict": "executed", "status": 201,
                     "body": "a", "header:content-type": "a/b"}]"#
                    .to_owned(),
                1,
                "rename it",
            ),
            (csv("ID1,ATT,not-executed,,"), 5, "line 2"),
            (
                csv(&format!("ID2,ATT,executed,201,{}", "x".repeat(1 << 20))),
                5,
                "too large",
            ),
            ("{\"records\": [\n{},\n".to_owned(), 3, "JSON"),
            ("{}".to_owned(), 1, "`records`"),
            ("<?xml version=\"1.0\"?>".to_owned(), 1, "workbook"),
            ("/* a */ [{\"ID\" : \"ID1\"}]".to_owned(), 1, "comment"),
            (
                "# a\n[{\n\"verdict\": \"\",\n\"attempt\": \"ATT\"}]".to_owned(),
                4,
                "comment",
            ),
            ("[\n// a\n{}]".to_owned(), 2, "comment"),
            ("{\"records\": []}\n# a".to_owned(), 2, "comment"),
            (r#"ID1,ATT,"{""id"": 7}""#.to_owned(), 1, "no header"),
            (
                r#"{"records": [], "records": []}"#.to_owned(),
                1,
                "`records`",
            ),
            ("{\"\\u0072ecords\": [\n7]}".to_owned(), 2, "each record"),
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

            assert_eq!(errors.len(), 1, "{part}: {errors:?}");
            assert_eq!(errors[0].line, line, "{part}: {errors:?}");
            assert!(errors[0].message.contains(part), "{part}: {errors:?}");
        }
    }

    #[test]
    fn file_longer_than_the_buffers_keeps_its_bodies_and_lines() {
        let body = |number: usize| format!("{number}, \"é\"\r\n{}", " ".repeat(number));
        let mut csv = "id,attempt,verdict,status,body\r\n".to_owned();
        let mut records = Vec::new();
        for number in 0..500 {
            let id = format!("{number:064x}");
            let padding = " ".repeat(if number == 7 { 20_000 } else { number });
            let cell = body(number).replace('"', "\"\"");
            csv += &format!("{id},ATT,executed,201,{padding}\"{cell}\"\r\n");

            let record = json!({
                "id": id, "attempt": "ATT", "verdict": "executed", "status": 201,
                "body": body(number),
            });
            records.push(record.to_string());
        }
        let json = format!("[\r\n{}]", records.join(",\r\n\r\n"));

        let expected: Vec<_> = (0..500)
            .map(|number| (2 + 2 * number, body(number)))
            .collect();
        for text in [csv, json] {
            let rows = parse_verdicts(&expand(&text), Some("r")).unwrap();
            let actual: Vec<_> = rows
                .into_iter()
                .map(|row| (row.line, row.verdict.unwrap().request.body.unwrap()))
                .collect();
            assert_eq!(actual, expected);
        }
    }

    #[test]
    fn any_correctly_quoted_cell_is_kept() {
        for (body, content_type) in [
            (
                "{\n\"a\": [1,2,3,4,5,6,1e999],\n\"sha256\": \"ID2\"\n}",
                "application/json",
            ),
            ("a,b,c,d,e,sha256\r\n1,2,3,4,5,ID2\r\n", "text/csv"),
            ("see also\nID2, ATT", ""),
            ("\"a\",\"\",b\"", "text/plain"),
            ("{}\n{}", "application/x-ndjson"),
            ("", "application/json"),
        ] {
            let cell = body.replace('"', "\"\"");
            for delimiter in [",", ";", "\t"] {
                let header = "id,attempt,verdict,status,body,content_type".replace(',', delimiter);
                let row = ["ID1", "ATT", "executed", "201", &cell, content_type];
                let row = row.map(|cell| format!("\"{cell}\"")).join(delimiter);

                let mut rows =
                    parse_verdicts(&expand(&format!("{header}\n{row}\n")), Some("r")).unwrap();

                let actual = rows.remove(0).verdict.unwrap().request.body;
                assert_eq!(actual.unwrap_or_default().as_bytes(), expand(body));
            }
        }
    }

    #[test]
    fn errors_beyond_the_limit_are_counted() {
        let text = format!("id,attempt,verdict\n{}", "ID1,ATT,maybe\n".repeat(130));

        let parsed = ParsedFile::read(expand(&text).as_slice(), None).unwrap();

        assert_eq!((parsed.errors.len(), parsed.unlisted_errors), (100, 30));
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

        let errors_without_default = parse_verdicts(&text, None).unwrap_err();
        assert_eq!(errors_without_default[0].line, 3);
    }

    #[test]
    fn only_used_columns_must_be_utf8() {
        const LATIN1_E_ACUTE: u8 = 0xE9;
        let with_latin1_in = |column: &str| {
            let mut bytes = expand(&format!("id,attempt,verdict,{column}\nID1,ATT,executed,"));
            bytes.push(LATIN1_E_ACUTE);
            bytes
        };

        let rows = parse_verdicts(&with_latin1_in("note"), Some("r")).unwrap();
        assert_eq!(rows.len(), 1);

        let errors = parse_verdicts(&with_latin1_in("reason"), Some("r")).unwrap_err();
        assert!(errors[0].message.contains("UTF-8"));
    }
}
