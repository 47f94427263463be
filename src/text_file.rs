//! Turns the bytes of a file that a person has saved into text.

use std::{fs, io, path::Path};

/// The decoded content of a file.
#[derive(Default)]
pub(crate) struct Text {
    /// U+FFFD stands for each malformed sequence.
    pub(crate) content: String,
    pub(crate) is_malformed: bool,
}

impl Text {
    /// Decodes UTF-8, or the encoding that a byte order mark names. The mark is removed.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let (content, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
        Self {
            content: content.into_owned(),
            is_malformed,
        }
    }

    /// Returns the content, for a file in which every character matters.
    ///
    /// # Errors
    /// Fails if the file is malformed.
    pub(crate) fn exact(self) -> io::Result<String> {
        if self.is_malformed {
            let message = "it is not UTF-8";
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(self.content)
    }
}

/// Returns the content of a PEM or JWKS file in UTF-8. Their keys are ASCII, so a comment or a name
/// in another encoding does no harm.
pub(crate) fn read_keys(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    Ok(Text::decode(&fs::read(path)?).content.into_bytes())
}
