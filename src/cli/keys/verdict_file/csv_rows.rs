//! Splits a verdict file in CSV into rows, as any spreadsheet may have saved it.

use serde_json::{Map, Value, json};

use super::{Fields, LineError, LineIndex, RawRow};

const REQUIRED_COLUMNS: [&str; 3] = ["id", "attempt", "verdict"];
const OPTIONAL_COLUMNS: [&str; 5] = ["state", "status", "body", "content_type", "reason"];

/// Reads a header and the rows below it, and skips blank rows.
pub(super) fn read_csv(bytes: &[u8]) -> Result<Vec<RawRow>, LineError> {
    let mut reader = RowReader::new(bytes);

    let Some(header) = reader.next_row()? else {
        let message = "the file is empty; create it with `oncegate keys list --format csv`";
        return Err(LineError::new(1, message));
    };
    let columns =
        read_header(&header.cells).map_err(|message| LineError::new(header.line, message))?;

    let mut rows = Vec::new();
    while let Some(CsvRow { line, cells }) = reader.next_row()? {
        let fields = read_cells(&columns, &cells);
        rows.push(RawRow { line, fields });
    }
    Ok(rows)
}

struct CsvRow {
    line: usize,
    cells: csv::ByteRecord,
}

struct RowReader<'a> {
    bytes: &'a [u8],
    parser: csv::Reader<&'a [u8]>,
    lines: LineIndex,
}

impl<'a> RowReader<'a> {
    fn new(bytes: &'a [u8]) -> Self {
        // The header is read like any other row. `flexible` lets rows differ in length, so that
        // `read_cells` can report each such row.
        let parser = csv::ReaderBuilder::new()
            .delimiter(detect_delimiter(bytes))
            .has_headers(false)
            .flexible(true)
            .from_reader(bytes);

        Self {
            bytes,
            parser,
            lines: LineIndex::new(bytes),
        }
    }

    /// Returns the next row that has a cell which is not blank, or `None` at the end of the file.
    fn next_row(&mut self) -> Result<Option<CsvRow>, LineError> {
        while let Some(row) = self.parse_row()? {
            let is_blank = row.cells.iter().all(|cell| cell.trim_ascii().is_empty());
            if !is_blank {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    fn parse_row(&mut self) -> Result<Option<CsvRow>, LineError> {
        let start = self.offset();
        let mut cells = csv::ByteRecord::new();
        let has_row = self
            .parser
            .read_byte_record(&mut cells)
            .map_err(|error| LineError::new(self.lines.line_at(start), error.to_string()))?;
        if !has_row {
            return Ok(None);
        }
        let end = self.offset();

        // The parser has also consumed any empty lines before the row.
        let consumed = self.bytes.get(start..end).unwrap_or_default();
        let text = consumed.trim_ascii_start();
        let line = self.lines.line_at(end - text.len());

        // The parser accepts an unclosed quote, and would read the following rows as part of one
        // cell. In valid CSV all quotes come in pairs, so an odd number reveals this.
        if count_byte(b'"', text) % 2 == 1 {
            let message = "a double quote is not closed; write it as \"\" inside a quoted cell";
            return Err(LineError::new(line, message));
        }
        Ok(Some(CsvRow { line, cells }))
    }

    fn offset(&self) -> usize {
        usize::try_from(self.parser.position().byte()).unwrap_or(self.bytes.len())
    }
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

/// Returns the cells of the columns that are used. Only those must be UTF-8.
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

    // Going through JSON reuses the `Deserialize` implementation that reads a JSON verdict file.
    serde_json::from_value(Value::Object(object)).map_err(|error| error.to_string())
}
