//! Formats records as JSON or CSV for `oncegate keys list`.
//!
//! Both formats have an empty `verdict`, which an operator can fill in for `keys resolve --from`.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::admin::api_types::{RecordInfo, RecordState};

/// The CSV columns before the references. Each is a member of [`RecordInfo`], or is left empty for
/// the operator.
const FIRST_COLUMNS: [&str; 3] = ["id", "attempt", "verdict"];

/// The CSV columns after the references, filled in the same way.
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
pub(super) fn to_json(records: &[RecordInfo]) -> Value {
    let mut objects = Vec::new();
    for record in records {
        let mut object = json!(record);
        if record.state == RecordState::Unknown {
            object["verdict"] = json!("");
        }
        objects.push(object);
    }

    json!({ "records": objects })
}

/// Returns a header and one row per record, with a column for each reference source, and for any
/// stamps.
pub(super) fn to_csv(records: &[RecordInfo]) -> Result<String, csv::Error> {
    let reference_sources: BTreeSet<&str> = records
        .iter()
        .flat_map(|record| record.references.keys())
        .map(String::as_str)
        .collect();

    let mut last_columns = Vec::new();
    if records.iter().any(|record| record.stamp.is_some()) {
        last_columns.push("stamp");
    }
    last_columns.extend(LAST_COLUMNS);

    let mut header = FIRST_COLUMNS.to_vec();
    header.extend(&reference_sources);
    header.extend(&last_columns);

    let mut writer = csv::Writer::from_writer(Vec::new());
    writer.write_record(header.into_iter().map(escape_formula))?;

    for record in records {
        // Cells are looked up by column name in the JSON form of the record. A missing member, such
        // as `verdict`, gives an empty cell.
        let object = json!(record);
        let member = |name: &str| object[name].as_str().unwrap_or_default();
        let reference = |source: &str| object["references"][source].as_str().unwrap_or_default();

        let mut cells = FIRST_COLUMNS.map(member).to_vec();
        cells.extend(reference_sources.iter().copied().map(reference));
        cells.extend(last_columns.iter().copied().map(member));
        writer.write_record(cells.into_iter().map(escape_formula))?;
    }

    writer.flush()?;
    Ok(String::from_utf8_lossy(writer.get_ref()).into_owned())
}

/// Puts an apostrophe before text that a spreadsheet would run as a formula.
///
/// In many locales a spreadsheet starts a new cell at a semicolon, so each part after one is
/// escaped too. Tabs and line breaks need no such care, because the admin API has replaced them.
fn escape_formula(text: &str) -> String {
    let mut escaped = String::new();
    for cell in text.split_inclusive(';') {
        if is_formula(cell) {
            escaped.push('\'');
        }
        escaped.push_str(cell);
    }
    escaped
}

/// Returns whether `cell` starts like a formula, ignoring leading whitespace and quotes. Some
/// spreadsheets also accept the full-width forms of the four characters.
fn is_formula(cell: &str) -> bool {
    let content = cell.trim_start_matches(|first: char| first.is_whitespace() || first == '"');
    content.starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠'])
}
