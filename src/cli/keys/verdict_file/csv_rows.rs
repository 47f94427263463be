//! Splits a verdict file in CSV into rows, as any spreadsheet may have saved it.

use std::{
    collections::VecDeque,
    io::{self, BufRead, Read},
};

use oncegate_core::idempotency::{RecordId, protocol::claim::Attempt};

use super::{
    Fields, LineError, RawRow, ReadError,
    columns::{Column, Field},
    lines::LineCounter,
};

/// Which delimiter a spreadsheet saves depends on its locale.
const DELIMITERS: [u8; 4] = *b",;\t|";

/// Reads a header, and passes each row below it to `visit`. Skips blank rows, and the lines above
/// the header, such as a title or Excel's `sep=;`.
pub(super) fn read_csv(
    mut input: impl BufRead,
    visit: &mut dyn FnMut(RawRow),
) -> Result<(), ReadError> {
    let start = find_header(&mut input)?;
    let table = start.text.as_slice().chain(input);
    let mut reader = RowReader::new(table, start.delimiter, start.lines);

    let Some(header) = reader.next_row()? else {
        let message = "the file is empty; create it with `oncegate keys list --format csv`";
        return Err(LineError::new(1, message).into());
    };
    let columns =
        read_header(&header.cells).map_err(|message| LineError::new(header.line, message))?;

    while let Some(CsvRow { line, cells }) = reader.next_row()? {
        let fields = read_cells(&columns, &cells);
        visit(RawRow { line, fields });
    }
    Ok(())
}

struct CsvRow {
    line: usize,
    cells: csv::ByteRecord,
}

struct RowReader<R> {
    parser: csv::Reader<ParserInput<R>>,
    lines: LineCounter,
}

impl<R: Read> RowReader<R> {
    fn new(input: R, delimiter: u8, lines: LineCounter) -> Self {
        let input = ParserInput {
            input,
            delimiter,
            is_quoted: false,
            is_after_delimiter: false,
            unparsed: VecDeque::new(),
        };

        // The header is read like any other row. `flexible` lets rows differ in length, so that
        // `read_cells` can report each such row.
        let parser = csv::ReaderBuilder::new()
            .delimiter(delimiter)
            .has_headers(false)
            .flexible(true)
            .from_reader(input);
        Self { parser, lines }
    }

    /// Returns the next row that has a cell which is not blank, or `None` at the end of the file.
    fn next_row(&mut self) -> Result<Option<CsvRow>, ReadError> {
        while let Some(row) = self.parse_row()? {
            if !row.cells.iter().all(is_blank) {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    fn parse_row(&mut self) -> Result<Option<CsvRow>, ReadError> {
        let start = self.parser.position().byte();
        let mut cells = csv::ByteRecord::new();
        let result = self.parser.read_byte_record(&mut cells);
        if !result.map_err(io::Error::from)? {
            return Ok(None);
        }

        let length = self.parser.position().byte() - start;
        let unparsed = &mut self.parser.get_mut().unparsed;
        let mut consumed = Vec::new();
        unparsed.take(length).read_to_end(&mut consumed)?;

        // The parser has also consumed any empty lines before the row.
        let text = consumed.trim_ascii_start();
        self.lines.count(&consumed[..consumed.len() - text.len()]);
        let line = self.lines.line();
        self.lines.count(text);

        check_quotes(text, &cells, self.parser.get_ref().delimiter).map_err(|problem| {
            let hint = "write a quote as \"\" inside a quoted cell";
            LineError::new(line, format!("{problem}; {hint}"))
        })?;
        Ok(Some(CsvRow { line, cells }))
    }
}

/// Checks the `text` of a row. The parser accepts any stray quote, and would drop it from a `body`,
/// or read the following rows as part of one cell.
fn check_quotes(text: &[u8], cells: &csv::ByteRecord, delimiter: u8) -> Result<(), &'static str> {
    if memchr::memchr_iter(b'"', text).count() % 2 == 1 {
        return Err("a double quote is not closed");
    }

    let is_rows = |cell| contains_row(cell, cells.len(), delimiter);
    if cells.iter().any(is_rows) {
        return Err("a double quote is not closed before the next record");
    }

    // An empty part is the middle of an escaped quote.
    let unquoted_parts = text.split(|&byte| byte == b'"').step_by(2);
    let mut is_quoted_cell = text.starts_with(b"\"");
    for part in unquoted_parts.filter(|part| !part.is_empty()) {
        let rest_of_cell = part.split(|&byte| byte == delimiter).next();
        if is_quoted_cell && !rest_of_cell.is_none_or(is_blank) {
            return Err("a cell continues after its closing double quote");
        }
        is_quoted_cell = part.ends_with(&[delimiter]);
    }
    Ok(())
}

/// Returns whether `cell` is the text between stray quotes on two rows of `width` cells. It then
/// has a line end and a whole row of cells, of which one is an attempt. `is_record` would also
/// match a body with a SHA-256 hash, or a reason that mentions another record.
fn contains_row(cell: &[u8], width: usize, delimiter: u8) -> bool {
    let is_attempt = |part| str::from_utf8(part).is_ok_and(|text| text.parse::<Attempt>().is_ok());
    let parts = cell.split(|byte| [delimiter, b'\r', b'\n'].contains(byte));

    memchr::memchr2(b'\r', b'\n', cell).is_some()
        && memchr::memchr_iter(delimiter, cell).count() + 1 >= width
        && parts.map(<[u8]>::trim_ascii).any(is_attempt)
}

/// Removes the spaces that follow a delimiter outside of quotes. The csv crate would take them for
/// a `body`, and would not recognize a quote after them.
struct ParserInput<R> {
    input: R,
    delimiter: u8,
    is_quoted: bool,
    is_after_delimiter: bool,
    /// A copy of the bytes that the parser has read, but not yet returned as a row.
    unparsed: VecDeque<u8>,
}

impl<R: Read> Read for ParserInput<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // A result of 0 means the end of the file, so a read of only spaces is repeated.
        loop {
            let length = self.input.read(buffer)?;

            let mut kept = 0;
            for index in 0..length {
                let byte = buffer[index];
                if byte == b' ' && self.is_after_delimiter {
                    continue;
                }
                self.is_quoted ^= byte == b'"';
                self.is_after_delimiter = byte == self.delimiter && !self.is_quoted;
                buffer[kept] = byte;
                kept += 1;
            }

            if kept > 0 || length == 0 {
                self.unparsed.extend(&buffer[..kept]);
                return Ok(kept);
            }
        }
    }
}

/// The start of the table.
struct TableStart {
    /// The position of the header.
    lines: LineCounter,
    delimiter: u8,
    /// The header, and what has been read after it.
    text: Vec<u8>,
}

/// Reads up to the first record, and finds the line and the delimiter that give the most required
/// columns. Of equal lines the last is the header, because a title may mention the columns too.
///
/// # Errors
/// Fails if a record comes before any header, as after sorting, because its verdict would be lost.
fn find_header(input: &mut impl BufRead) -> Result<TableStart, ReadError> {
    let mut lines = LineCounter::default();
    let mut start = TableStart {
        lines,
        delimiter: b',',
        text: Vec::new(),
    };
    let mut most_columns = 0;

    loop {
        let line = read_line(input)?;
        if line.is_empty() {
            return Ok(start);
        }

        if is_record(&line) {
            if most_columns < Field::REQUIRED.len() && is_json_record(&line) {
                let message = "this record is JSON, which must start the file; remove the comment \
                               or title above it";
                return Err(LineError::new(lines.line(), message).into());
            }
            if most_columns == 0 {
                let message = "no header with `id`, `attempt` and `verdict` is above this record; \
                               start from `oncegate keys list --format csv`";
                return Err(LineError::new(lines.line(), message).into());
            }
            start.text.extend(line);
            return Ok(start);
        }

        for delimiter in DELIMITERS {
            let columns = count_required_columns(&line, delimiter);
            if columns > 0 && columns >= most_columns {
                most_columns = columns;
                start = TableStart {
                    lines,
                    delimiter,
                    text: Vec::new(),
                };
            }
        }
        lines.count(&line);
        start.text.extend(line);
    }
}

/// Reads up to and including the next CR or LF. The result is empty at the end of the file.
fn read_line(input: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    for byte in input.bytes() {
        line.push(byte?);
        if matches!(line.last(), Some(b'\r' | b'\n')) {
            break;
        }
    }
    Ok(line)
}

/// Returns whether `line` has a record ID or an attempt, of which one may have been damaged.
fn is_record(line: &[u8]) -> bool {
    String::from_utf8_lossy(line)
        .to_ascii_lowercase()
        .split(|character: char| !character.is_ascii_alphanumeric() && character != '_')
        .any(|word| word.parse::<RecordId>().is_ok() || word.parse::<Attempt>().is_ok())
}

fn is_json_record(line: &[u8]) -> bool {
    let text = String::from_utf8_lossy(line).to_ascii_lowercase();
    let text = text.replace(char::is_whitespace, "");
    text.contains(r#""id":"#) || text.contains(r#""attempt":"#)
}

fn count_required_columns(line: &[u8], delimiter: u8) -> usize {
    let text = String::from_utf8_lossy(line);
    let cells = text.split(char::from(delimiter));
    let fields: Vec<_> = cells.filter_map(Field::named).collect();

    let required = Field::REQUIRED.iter();
    required.filter(|field| fields.contains(field)).count()
}

fn read_header(header: &csv::ByteRecord) -> Result<Vec<Column>, String> {
    let mut columns = Vec::new();
    let mut fields = Vec::new();
    for cell in header {
        let column = Column::named(&String::from_utf8_lossy(cell));
        if let Column::Read(field) = column {
            if fields.contains(&field) {
                return Err(format!(
                    "the header has two `{field}` columns; rename or remove one"
                ));
            }
            fields.push(field);
        }
        columns.push(column);
    }

    for field in Field::REQUIRED {
        if !fields.contains(&field) {
            return Err(format!(
                "the header has no `{field}` column; start from `oncegate keys list --format csv`"
            ));
        }
    }
    Ok(columns)
}

/// Only the cells that are read must be UTF-8.
fn read_cells(columns: &[Column], record: &csv::ByteRecord) -> Result<Fields, String> {
    if record.len() != columns.len() {
        return Err(format!(
            "expected {} cells as in the header, found {}",
            columns.len(),
            record.len()
        ));
    }

    let mut fields = Fields::default();
    for (column, cell) in columns.iter().zip(record) {
        match column {
            Column::Read(field) => {
                let text = str::from_utf8(cell)
                    .map_err(|_| format!("`{field}` is not UTF-8; save the file as UTF-8"))?;
                fields.set(*field, text.to_owned());
            }
            Column::ContentTypeHeader => fields.has_content_type_header |= !is_blank(cell),
            Column::Unknown(name) if !is_blank(cell) => fields.unknown.push(name.clone()),
            Column::Unknown(_) | Column::Exported => {}
        }
    }
    Ok(fields)
}

fn is_blank(cell: &[u8]) -> bool {
    cell.trim_ascii().is_empty()
}
