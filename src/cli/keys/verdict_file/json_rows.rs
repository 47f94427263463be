//! Splits a verdict file in JSON into rows, one for each record.

use serde::Deserialize;
use serde_json::value::RawValue;

use super::{LineError, RawRow, line_index::LineIndex};

/// Reads `{"records": [...]}` or a bare array.
pub(super) fn read_json(bytes: &[u8]) -> Result<Vec<RawRow>, LineError> {
    #[derive(Deserialize)]
    struct Document<'a> {
        #[serde(borrow)]
        records: Vec<&'a RawValue>,
    }

    let parsed = if bytes.trim_ascii_start().starts_with(b"[") {
        serde_json::from_slice::<Vec<&RawValue>>(bytes)
    } else {
        serde_json::from_slice::<Document<'_>>(bytes).map(|document| document.records)
    };
    let records = parsed.map_err(|error| LineError::new(error.line(), json_message(&error)))?;

    let lines = LineIndex::new(bytes);
    let mut rows = Vec::new();
    for record in records {
        // The text is a slice of `bytes`, so the difference of their addresses is its offset.
        let text = record.get();
        let offset = text.as_ptr().addr() - bytes.as_ptr().addr();
        rows.push(read_json_record(text, lines.line_at(offset)));
    }
    Ok(rows)
}

/// Reads the record whose `text` starts on `first_line` of the file.
fn read_json_record(text: &str, first_line: usize) -> RawRow {
    if !text.starts_with('{') {
        return RawRow {
            line: first_line,
            fields: Err("each record must be a JSON object".to_owned()),
        };
    }

    match serde_json::from_str(text) {
        Ok(fields) => RawRow {
            line: first_line,
            fields: Ok(fields),
        },
        Err(error) => RawRow {
            line: first_line + error.line().saturating_sub(1),
            fields: Err(json_message(&error)),
        },
    }
}

/// Describes `error` without serde_json's position, which can be relative to one record.
fn json_message(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let message = match text.rsplit_once(" at line ") {
        Some((message, _position)) => message,
        None => &text,
    };
    format!("invalid JSON: {message}")
}
