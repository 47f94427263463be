//! Prints a listing as CSV.
//!
//! The header depends on every record, so a long listing is read twice: for its columns, and then
//! for its rows. A temporary file is no alternative, because a container's root is read-only.

use std::collections::BTreeSet;

use serde_json::json;

use super::{CliError, Interruption, Layout, Listing, Printer, RecordInfo, Totals};

/// A listing of up to this many records is kept in memory, and read only once.
const MAX_KEPT_RECORDS: usize = 1000;

/// Ends the unfinished row of a listing that has failed. The quote is never closed, so that a
/// parser rejects the file.
pub(super) const INCOMPLETE: &str = ",\"error: the listing is incomplete\n";

impl Listing<'_> {
    /// Prints a header and one row per record.
    pub(super) fn print_csv(&self, printer: &mut Printer) -> Result<Totals, Interruption> {
        let mut columns = Columns::new(self.layout);
        let mut kept = Vec::new();
        let mut totals = self.read(printer, |_, records| {
            for record in records {
                columns.add(&record);
                if kept.len() < MAX_KEPT_RECORDS {
                    kept.push(record);
                }
            }
            Ok(())
        })?;

        let mut table = Table::new(columns);
        if kept.len() == totals.records {
            table.print(printer, &kept)?;
        } else {
            drop(kept);
            totals = self.read(printer, |printer, records| table.print(printer, &records))?;
        }

        printer.print(&table.withheld)?;
        Ok(totals)
    }
}

/// The columns of `layout`, and those that a file has only if a record needs them.
struct Columns {
    layout: &'static Layout,
    reference_sources: BTreeSet<String>,
    has_stamp: bool,
}

impl Columns {
    fn new(layout: &'static Layout) -> Self {
        Self {
            layout,
            reference_sources: BTreeSet::new(),
            has_stamp: false,
        }
    }

    fn add(&mut self, record: &RecordInfo) {
        self.reference_sources
            .extend(record.references.keys().cloned());
        self.has_stamp |= record.stamp.is_some();
    }

    fn fit(&self, record: &RecordInfo) -> bool {
        let mut sources = record.references.keys();
        sources.all(|source| self.reference_sources.contains(source))
            && (self.has_stamp || record.stamp.is_none())
    }

    fn after_references(&self) -> impl Iterator<Item = &'static str> + use<> {
        let stamp = self.has_stamp.then_some("stamp");
        stamp
            .into_iter()
            .chain(self.layout.last_columns.iter().copied())
    }

    fn header(&self) -> Vec<&str> {
        let mut cells = self.layout.first_columns.to_vec();
        cells.extend(self.reference_sources.iter().map(String::as_str));
        for name in self.after_references() {
            cells.push(name);
        }
        cells
    }
}

/// A file that is being printed.
struct Table {
    columns: Columns,
    /// The text that has yet to be printed: the header at first, and then the last row without its
    /// first cell. CSV has no end marker, so a file would otherwise look complete after each page,
    /// even if the command is killed.
    withheld: String,
}

impl Table {
    fn new(columns: Columns) -> Self {
        let withheld = format_row(&columns.header());
        Self { columns, withheld }
    }

    fn print(&mut self, printer: &mut Printer, records: &[RecordInfo]) -> Result<(), Interruption> {
        let mut text = String::new();
        for record in records {
            let row = self.row(record)?;
            let (id, rest) = row.split_at(row.find(',').unwrap_or_default());

            text += &self.withheld;
            text += id;
            rest.clone_into(&mut self.withheld);
        }
        printer.print(&text)
    }

    fn row(&self, record: &RecordInfo) -> Result<String, CliError> {
        // A row without its reference or stamp could lead to a wrong verdict.
        if !self.columns.fit(record) {
            return Err(CliError::failed(
                "a new record has a reference or a stamp that the header has no column for; run \
                 the command again, or use --format json",
            ));
        }

        // Cells are looked up by column name in the JSON form of the record. A missing member, such
        // as `verdict`, gives an empty cell.
        let mut object = json!(record);
        object["upstream_status"] = json!(record.upstream_status.map(|status| status.to_string()));
        let member = |name: &str| object[name].as_str().unwrap_or_default();

        let first_columns = self.columns.layout.first_columns.iter();
        let mut cells = Vec::from_iter(first_columns.copied().map(member));
        for source in &self.columns.reference_sources {
            cells.push(object["references"][source].as_str().unwrap_or_default());
        }
        cells.extend(self.columns.after_references().map(member));
        Ok(format_row(&cells))
    }
}

fn format_row(cells: &[&str]) -> String {
    let cells: Vec<_> = cells.iter().map(|text| format_cell(text)).collect();
    cells.join(",") + "\n"
}

/// Quotes a cell that has any character at which a spreadsheet may split, beside the comma. The csv
/// crate would quote either all cells or only for its own delimiter.
fn format_cell(text: &str) -> String {
    let cell = escape_formula(text);
    if cell.contains([',', ';', '|', '"']) || cell.contains(char::is_whitespace) {
        return format!("\"{}\"", cell.replace('"', "\"\""));
    }
    cell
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
