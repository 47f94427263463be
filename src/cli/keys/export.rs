//! Formats records as the CSV and JSON files that `keys resolve --from` reads.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::admin::api::{RecordInfo, RecordState};

/// The columns before the references. Each is a member of [`RecordInfo`], or is left empty for the operator.
const FIRST_COLUMNS: [&str; 3] = ["id", "attempt", "verdict"];

/// The columns after the references.
const LAST_COLUMNS: [&str; 13] = [
    "state",
    "route",
    "method",
    "path",
    "since",
    "expires_at",
    "unknown_reason",
    "request_id",
    "trace_id",
    "status",
    "body",
    "content_type",
    "reason",
];

/// Returns `{"records": [...]}`, with an empty `verdict` in each unknown record.
pub(super) fn to_json(records: &[RecordInfo]) -> String {
    let with_verdict = |record: &RecordInfo| {
        let mut object = json!(record);
        if record.state == RecordState::Unknown {
            object["verdict"] = json!("");
        }
        object
    };
    format!("{:#}\n", json!({ "records": records.iter().map(with_verdict).collect::<Value>() }))
}

/// Returns a header and one row per record, with a column for each reference source.
pub(super) fn to_csv(records: &[RecordInfo]) -> Result<String, csv::Error> {
    let sources: BTreeSet<&str> =
        records.iter().flat_map(|record| record.references.keys()).map(String::as_str).collect();
    let mut writer = csv::Writer::from_writer(Vec::new());
    writer.write_record(FIRST_COLUMNS.into_iter().chain(sources.iter().copied()).chain(LAST_COLUMNS).map(inert))?;
    for record in records {
        let object = json!(record);
        let member = |name: &str| inert(object[name].as_str().unwrap_or_default());
        let references = sources.iter().map(|source| inert(record.references.get(*source).map_or("", String::as_str)));
        writer.write_record(FIRST_COLUMNS.map(member).into_iter().chain(references).chain(LAST_COLUMNS.map(member)))?;
    }
    writer.flush()?;
    Ok(String::from_utf8_lossy(writer.get_ref()).into_owned())
}

/// Puts an apostrophe before text that a spreadsheet would run as a formula. In many locales a semicolon also starts a
/// new cell. The admin API has already replaced tabs and line breaks.
fn inert(text: &str) -> String {
    let escape = |cell: &str| {
        let content = cell.trim_start_matches(|c: char| c.is_whitespace() || c == '"');
        let is_formula = content.starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠']);
        format!("{}{cell}", if is_formula { "'" } else { "" })
    };
    text.split_inclusive(';').map(escape).collect()
}
