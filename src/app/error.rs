//! The errors that end the process, and those that only prevent a reload.

use std::io;

use crate::{
    config::Diagnostics,
    store::{
        OpenError,
        checks::id_settings::{Mismatch, Refusal},
    },
    telemetry::log::with_sources,
};

/// A fatal error during startup or while running.
#[derive(Debug, thiserror::Error)]
pub enum AppError {
    /// The store is reachable but failed its startup checks.
    #[error("{0}")]
    StoreUnusable(String),
    /// The store's file is in use or cannot be opened.
    #[error("{0}")]
    StoreFile(String),
    /// The configured ID settings differ from the store's, or `oncegate migrate` has moved it.
    #[error("{0}. To proceed, {remedy}", remedy = .0.remedy())]
    ConfigChanged(Mismatch),
    /// A listener cannot be bound.
    #[error("cannot listen on {address} ({key}): {source}. {}", bind_hint(source))]
    Bind {
        /// The configuration key: `server.listen` or `admin.listen`.
        key: &'static str,
        /// The configured address.
        address: String,
        /// The underlying OS error.
        source: io::Error,
    },
    /// Threads or signal handlers could not be set up, or the proxy task failed.
    #[error("{0}")]
    Internal(String),
}

impl AppError {
    /// Returns the message for the log, after logging any list of changes that belongs to it.
    pub(crate) fn log_details(&self) -> String {
        if let Self::ConfigChanged(mismatch) = self {
            return Self::ConfigChanged(mismatch.log_changes(log_refused_change)).to_string();
        }
        with_sources(self)
    }
}

fn log_refused_change(change: &str) {
    tracing::error!("{change}");
}

impl From<OpenError> for AppError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::InUse(_) | OpenError::File { .. } => Self::StoreFile(error.to_string()),
            OpenError::Unusable(_) => Self::StoreUnusable(error.to_string()),
        }
    }
}

const AFTER_REFUSAL: &str = "keeping the previous configuration. oncegate may be unable to start \
                             with this file, so correct or restore it, and reload";

/// Why a reload was not applied.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReloadError {
    #[error("the file is not valid; {AFTER_REFUSAL}")]
    Invalid(Diagnostics),
    /// The file cannot be read in time, or the running instance cannot apply it.
    #[error("{0}; {AFTER_REFUSAL}")]
    Rejected(String),
    #[error("{reason}; {AFTER_REFUSAL}", reason = .0.reload_error())]
    ConfigChanged(Mismatch),
}

impl From<Refusal> for ReloadError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Mismatch(mismatch) => Self::ConfigChanged(mismatch),
            Refusal::Other(reason) => Self::Rejected(reason),
        }
    }
}

impl ReloadError {
    /// Returns the message for the log, after logging any list of changes that belongs to it.
    pub(super) fn log_details(&self) -> String {
        match self {
            Self::ConfigChanged(mismatch) => {
                Self::ConfigChanged(mismatch.log_changes(log_refused_change)).to_string()
            }
            Self::Invalid(_) | Self::Rejected(_) => self.to_string(),
        }
    }

    /// Returns the message for whoever requested the reload. Unlike `Display`, it includes the
    /// errors in the file.
    pub(super) fn with_diagnostics(&self) -> String {
        match self {
            Self::Invalid(diagnostics) => {
                let use_color = false;
                let rendered = diagnostics.render(use_color);
                format!("{self}\n\n{}", rendered.trim_end())
            }
            Self::Rejected(_) | Self::ConfigChanged(_) => self.to_string(),
        }
    }
}

fn bind_hint(error: &io::Error) -> &'static str {
    let kind = error.kind();
    if kind == io::ErrorKind::AddrInUse {
        "Stop the process that is using this address, or choose another address in the \
         configuration file or with --listen or --admin"
    } else if kind == io::ErrorKind::PermissionDenied {
        "Use a port above 1023 or grant CAP_NET_BIND_SERVICE. A Unix socket needs a writable \
         directory"
    } else if kind == io::ErrorKind::AddrNotAvailable {
        "Use an address of this machine, or 0.0.0.0 or [::] for all interfaces"
    } else {
        "Use HOST:PORT, or unix:PATH in an existing directory"
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn store_open_errors_map_to_app_errors() {
        let file = std::path::PathBuf::from("oncegate.db");

        let unusable = AppError::from(OpenError::Unusable("evicts".to_owned()));
        assert_matches!(unusable, AppError::StoreUnusable(_));

        let in_use = AppError::from(OpenError::InUse(file.clone()));
        assert_matches!(in_use, AppError::StoreFile(_));

        let broken = OpenError::File {
            path: file,
            source: "broken".into(),
        };
        let AppError::StoreFile(text) = AppError::from(broken) else {
            panic!("expected a store file error")
        };
        assert_eq!(
            text,
            "the store oncegate.db (store.url) cannot be opened: broken"
        );
    }
}
