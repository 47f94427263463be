//! Splits a verdict file in CSV into rows, as any spreadsheet may have saved it.

use serde_json::{Map, Value, json};

use super::{Fields, LineError, RawRow, line_index::LineIndex};

const REQUIRED_COLUMNS: [&str; 3] = ["id", "attempt", "verdict"];
const OPTIONAL_COLUMNS: [&str; 4] = ["status", "body", "content_type", "reason"];

/// Reads a header and the rows below it, and skips blank rows.
pub(super) fn read_csv(bytes: &[u8]) -> Result<Vec<RawRow>, LineError> {
    // The loop below reads the header itself. `flexible` lets rows differ in length, so that
    // `read_cells` can report each such row.
    let mut reader = csv::ReaderBuilder::new()
        .delimiter(detect_delimiter(bytes))
        .has_headers(false)
        .flexible(true)
        .from_reader(bytes);
    let lines = LineIndex::new(bytes);

    let mut columns = Vec::new();
    let mut rows = Vec::new();
    let mut record = csv::ByteRecord::new();
    let mut start = 0;
    loop {
        let has_record = reader
            .read_byte_record(&mut record)
            .map_err(|error| LineError::new(lines.line_at(start), error.to_string()))?;
        if !has_record {
            break;
        }

        // The reader has consumed `bytes[start..end]` for this row. It skips blank lines, so those
        // are trimmed to find the line on which the row itself starts.
        let end = usize::try_from(reader.position().byte()).unwrap_or(bytes.len());
        let text = bytes.get(start..end).unwrap_or_default().trim_ascii_start();
        let line = lines.line_at(end - text.len());
        start = end;

        // The csv crate accepts an unclosed quote, and would read the following rows as part of one
        // cell. In valid CSV all quotes come in pairs, so an odd number reveals this.
        if count_byte(b'"', text) % 2 == 1 {
            let message = "a double quote is not closed; write it as \"\" inside a quoted cell";
            return Err(LineError::new(line, message));
        }
        if record.iter().all(|cell| cell.trim_ascii().is_empty()) {
            continue;
        }

        if columns.is_empty() {
            columns = read_header(&record).map_err(|message| LineError { line, message })?;
        } else {
            let fields = read_cells(&columns, &record);
            rows.push(RawRow { line, fields });
        }
    }

    if columns.is_empty() {
        let message = "the file is empty; create it with `oncegate keys list --format csv`";
        return Err(LineError::new(1, message));
    }
    Ok(rows)
}

/// Returns the most frequent delimiter in the header. Which one a spreadsheet saves depends on its
/// locale.
fn detect_delimiter(bytes: &[u8]) -> u8 {
    let mut lines = bytes
        .trim_ascii_start()
        .split(|byte| b"\r\n".contains(byte));
    let header = lines.next().unwrap_or_default();

    [b'\t', b';', b',']
        .into_iter()
        .max_by_key(|delimiter| count_byte(*delimiter, header))
        .unwrap_or(b',')
}

fn count_byte(byte: u8, text: &[u8]) -> usize {
    memchr::memchr_iter(byte, text).count()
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

    for name in REQUIRED_COLUMNS {
        if !columns.contains(&Some(name)) {
            return Err(format!(
                "the header has no `{name}` column; start from `oncegate keys list --format csv`"
            ));
        }
    }
    Ok(columns)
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
