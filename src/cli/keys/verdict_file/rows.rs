//! Holds the valid rows of a verdict file, until the whole file has been validated.
//!
//! Standard input cannot be read twice, a file may change meanwhile, and a container's root is
//! read-only. The rows therefore stay in memory. They are compressed, because their responses and
//! reasons are much alike.

use std::io::{BufReader, Write};

use flate2::{Compression, bufread::DeflateDecoder, write::DeflateEncoder};

use super::Row;

/// Rows are compressed in blocks, because one buffer would need twice its size while it grows.
const BLOCK_BYTES: usize = 64 << 10;

const IN_MEMORY: &str = "invariant: rows can be written to memory, and read back";

#[derive(Default)]
pub(in crate::cli::keys) struct Rows {
    /// Each block is a compressed sequence of rows in JSON.
    blocks: Vec<Box<[u8]>>,
    count: usize,
}

impl Rows {
    pub(in crate::cli::keys) fn count(&self) -> usize {
        self.count
    }

    pub(in crate::cli::keys) fn iter(&self) -> impl Iterator<Item = Row> {
        let rows = self.blocks.iter().flat_map(|block| {
            let json = BufReader::new(DeflateDecoder::new(&**block));
            serde_json::Deserializer::from_reader(json).into_iter::<Row>()
        });
        rows.map(|row| row.expect(IN_MEMORY))
    }
}

#[derive(Default)]
pub(super) struct RowsBuilder {
    rows: Rows,
    /// The rows that are not in a block yet.
    json: Vec<u8>,
}

impl RowsBuilder {
    pub(super) fn push(&mut self, row: &Row) {
        serde_json::to_writer(&mut self.json, row).expect(IN_MEMORY);
        self.rows.count += 1;

        if self.json.len() >= BLOCK_BYTES {
            self.end_block();
        }
    }

    pub(super) fn finish(mut self) -> Rows {
        self.end_block();
        self.rows
    }

    fn end_block(&mut self) {
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&self.json).expect(IN_MEMORY);
        let block = encoder.finish().expect(IN_MEMORY);

        // The copy has no spare capacity.
        self.rows.blocks.push(block.as_slice().into());
        self.json.clear();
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
