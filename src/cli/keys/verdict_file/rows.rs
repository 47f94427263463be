//! Holds the valid rows of a verdict file, until the whole file has been validated.
//!
//! Standard input cannot be read twice, a file may change meanwhile, and a container's root is
//! read-only. The rows therefore stay in memory. They are compressed, because their responses and
//! reasons are much alike.

use std::io::{BufReader, BufWriter, Write};

use flate2::{Compression, bufread::DeflateDecoder, write::DeflateEncoder};

use super::Row;

const IN_MEMORY: &str = "invariant: rows can be written to memory, and read back";

pub(in crate::cli::keys) struct Rows {
    /// One JSON value for each row, compressed together.
    compressed: Vec<u8>,
    count: usize,
}

impl Rows {
    pub(in crate::cli::keys) fn count(&self) -> usize {
        self.count
    }

    pub(in crate::cli::keys) fn iter(&self) -> impl Iterator<Item = Row> {
        let json = BufReader::new(DeflateDecoder::new(self.compressed.as_slice()));
        let rows = serde_json::Deserializer::from_reader(json).into_iter::<Row>();
        rows.map(|row| row.expect(IN_MEMORY))
    }
}

pub(super) struct RowsBuilder {
    json: BufWriter<DeflateEncoder<Vec<u8>>>,
    count: usize,
}

impl RowsBuilder {
    pub(super) fn new() -> Self {
        Self {
            json: BufWriter::new(DeflateEncoder::new(Vec::new(), Compression::fast())),
            count: 0,
        }
    }

    pub(super) fn push(&mut self, row: &Row) {
        serde_json::to_writer(&mut self.json, row).expect(IN_MEMORY);
        self.count += 1;
    }

    pub(super) fn finish(mut self) -> Rows {
        self.json.flush().expect(IN_MEMORY);
        let (encoder, _empty_buffer) = self.json.into_parts();

        Rows {
            compressed: encoder.finish().expect(IN_MEMORY),
            count: self.count,
        }
    }
}

/// Serializes a value with `Display` and `FromStr`, for `#[serde(with)]`.
pub(super) mod as_text {
    use std::{fmt::Display, str::FromStr};

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(in super::super) fn serialize<S: Serializer>(
        value: &impl Display,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(in super::super) fn deserialize<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(D::Error::custom)
    }
}
