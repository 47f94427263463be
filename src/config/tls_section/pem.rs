//! Loads the certificates or the private key that a TLS setting holds, and words the errors about
//! them.

use std::path::{Path, PathBuf};

use super::{Pem, PemSource};
use crate::{config::report::Report, tls::server};

/// A failure whose error is already in the [`Report`].
pub(super) struct Reported;

/// A setting that holds PEM data, with what is needed to load it and to name it in errors.
pub(super) struct PemSetting<'a> {
    /// The dotted name of the setting's table, such as `server.tls`.
    section: &'a str,
    /// The name of the setting within its table, such as `cert`.
    name: &'a str,
    pub(super) pem: &'a Pem,
    is_private_key: bool,
    /// The directory that a relative path is resolved against.
    base_dir: &'a Path,
}

impl<'a> PemSetting<'a> {
    /// Describes the setting `name` of `section`, which holds certificates.
    pub(super) fn certificates(
        section: &'a str,
        name: &'a str,
        pem: &'a Pem,
        base_dir: &'a Path,
    ) -> Self {
        Self {
            section,
            name,
            pem,
            is_private_key: false,
            base_dir,
        }
    }

    /// Describes the setting `key` of `section`, which holds a private key.
    pub(super) fn private_key(section: &'a str, pem: &'a Pem, base_dir: &'a Path) -> Self {
        Self {
            section,
            name: "key",
            pem,
            is_private_key: true,
            base_dir,
        }
    }

    /// Returns the PEM bytes, or `None` if the setting is empty.
    pub(super) fn load(&self, report: &mut Report) -> Result<Option<Vec<u8>>, Reported> {
        match &self.pem.value {
            // The setting is empty only because it failed to parse.
            None if report.is_invalid(self.pem) => Err(Reported),
            None => Ok(None),
            Some(PemSource::File(path)) => self.read_file(path, report).map(Some),
            Some(PemSource::Inline(text)) => {
                if self.is_private_key {
                    self.refuse_literal_key(report)?;
                }
                Ok(Some(text.clone().into_bytes()))
            }
        }
    }

    /// Like [`Self::load`], but adds the file's path, so that the server can reload the file.
    pub(super) fn load_for_server(
        &self,
        report: &mut Report,
    ) -> Result<Option<server::Pem>, Reported> {
        let bytes = self.load(report)?;
        let file = self.file();
        Ok(bytes.map(|bytes| server::Pem { bytes, file }))
    }

    fn read_file(&self, path: &Path, report: &mut Report) -> Result<Vec<u8>, Reported> {
        let path = self.base_dir.join(path);
        match std::fs::read(&path) {
            Ok(bytes) => Ok(bytes),
            Err(error) => {
                let Self { section, name, .. } = self;
                let path = path.display();
                let message = format!("`{section}.{name}`: cannot read the file {path}: {error}");
                report.error(self.pem.span.clone(), message);
                Err(Reported)
            }
        }
    }

    /// Fails if the PEM text of a private key is written in the configuration file itself. Text
    /// that comes from a `${…}` reference is allowed.
    fn refuse_literal_key(&self, report: &mut Report) -> Result<(), Reported> {
        let Some(span) = &self.pem.span else {
            return Ok(());
        };
        // `report.expanded` has the span of every string that contained a `${…}` reference.
        let is_from_reference = report.expanded.contains_key(span);
        if is_from_reference {
            return Ok(());
        }

        // Diagnostics quote the source, so the span must not cover the key material.
        let opening_quote = span.start..span.start + 1;
        let message = "a private key must not be written in the configuration file";
        let hint = "use the path of the key file, or `${file:PATH}`";
        report.error(Some(opening_quote), message).hint(hint);
        Err(Reported)
    }

    /// Returns the path of the file that the setting names, if it names one.
    fn file(&self) -> Option<PathBuf> {
        match &self.pem.value {
            Some(PemSource::File(path)) => Some(self.base_dir.join(path)),
            Some(PemSource::Inline(_)) | None => None,
        }
    }

    /// Returns the error message for PEM data that is invalid for `reason`.
    pub(super) fn unusable_message(&self, reason: &str) -> String {
        let Self { section, name, .. } = self;
        match self.file() {
            Some(path) => {
                let path = path.display();
                format!("`{section}.{name}` ({path}) cannot be used: {reason}")
            }
            None => format!("`{section}.{name}` cannot be used: {reason}"),
        }
    }
}
