//! Splits a verdict file in JSON into rows, without holding more than one in memory.

use std::{
    cell::Cell,
    fmt,
    io::{self, BufRead, Read},
};

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use super::{
    Fields, LineError, RawRow, ReadError,
    columns::{Column, Field},
    lines::LineCounter,
};

const DOCUMENT: &str = "an array, or an object with one array named `records`";

/// Reads `{"records": [...]}` or a bare array, and passes each record to `visit`.
pub(super) fn read_json(
    input: impl BufRead,
    visit: &mut dyn FnMut(RawRow),
) -> Result<(), ReadError> {
    let lines = &Cell::default();
    let mut reader = CountingReader {
        input,
        lines,
        last_byte: None,
    };
    let mut parser = serde_json::Deserializer::from_reader(&mut reader);

    let result = (&mut parser).deserialize_any(Records { lines, visit });
    let result = result.and_then(|()| parser.end());

    result.map_err(|error| {
        if error.is_io() {
            return ReadError::Io(error.into());
        }
        if error.is_syntax() && matches!(reader.last_byte, Some(b'/' | b'#')) {
            return LineError::new(error.line(), "JSON has no comments; remove this one").into();
        }
        LineError::new(error.line(), describe(&error)).into()
    })
}

/// Describes `error` without serde_json's position.
fn describe(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let message = match text.rsplit_once(" at line ") {
        Some(("invalid unicode code point", _position)) => "save the file as UTF-8",
        Some((message, _position)) => message,
        None => &text,
    };
    format!("invalid JSON: {message}")
}

/// Tells the visitors which line the parser has reached. serde_json reads one byte at a time.
struct CountingReader<'a, R> {
    input: R,
    lines: &'a Cell<LineCounter>,
    /// After a syntax error, this is the byte that caused it.
    last_byte: Option<u8>,
}

impl<R: Read> Read for CountingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(buffer)?;
        self.last_byte = buffer[..length].last().copied();

        let mut lines = self.lines.get();
        lines.count(&buffer[..length]);
        self.lines.set(lines);
        Ok(length)
    }
}

/// Reads the array of records, or the object around it.
struct Records<'a> {
    lines: &'a Cell<LineCounter>,
    visit: &'a mut dyn FnMut(RawRow),
}

impl<'de> DeserializeSeed<'de> for Records<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for Records<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(DOCUMENT)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut records: A) -> Result<(), A::Error> {
        while let Some(row) = records.next_element_seed(Record { lines: self.lines })? {
            (self.visit)(row);
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let wrong_document = || A::Error::custom(format!("expected {DOCUMENT}"));

        let mut unread = Some(self);
        while let Some(name) = members.next_key::<String>()? {
            if name == "records" {
                members.next_value_seed(unread.take().ok_or_else(wrong_document)?)?;
            } else {
                members.next_value::<IgnoredAny>()?;
            }
        }

        match unread {
            None => Ok(()),
            Some(_) => Err(wrong_document()),
        }
    }
}

/// Reads one record.
struct Record<'a> {
    lines: &'a Cell<LineCounter>,
}

impl<'de> DeserializeSeed<'de> for Record<'_> {
    type Value = RawRow;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<RawRow, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Record<'_> {
    type Value = RawRow;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("each record to be a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<RawRow, A::Error> {
        let first_line = self.lines.get().line();
        let mut fields = Fields::default();
        let mut first_error = None;

        while let Some(name) = members.next_key::<String>()? {
            let line = self.lines.get().line();
            match Column::named(&name) {
                Column::Read(field) => {
                    if let Err(message) = set_member(&mut fields, field, members.next_value()?) {
                        first_error.get_or_insert(LineError { line, message });
                    }
                }
                Column::Exported => {
                    members.next_value::<IgnoredAny>()?;
                }
                Column::ContentTypeHeader => {
                    fields.has_content_type_header |= !is_blank(&members.next_value()?);
                }
                Column::Unknown(name) => {
                    if !is_blank(&members.next_value()?) {
                        fields.unknown.push(name);
                    }
                }
            }
        }

        Ok(match first_error {
            None => RawRow {
                line: first_line,
                fields: Ok(fields),
            },
            Some(LineError { line, message }) => RawRow {
                line,
                fields: Err(message),
            },
        })
    }
}

fn is_blank(value: &Value) -> bool {
    value.is_null() || value == ""
}

fn set_member(fields: &mut Fields, field: Field, value: Value) -> Result<(), String> {
    let text = match value {
        Value::Null => String::new(),
        Value::String(text) => text,
        Value::Number(number) if field == Field::Status => number.to_string(),
        Value::Number(_) | Value::Bool(_) | Value::Array(_) | Value::Object(_) => {
            return Err(format!("invalid `{field}`: expected a string"));
        }
    };

    if fields.text(field).is_some() {
        return Err(format!("duplicate member `{field}`; remove one"));
    }
    fields.set(field, text);
    Ok(())
}
