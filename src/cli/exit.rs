//! The exit codes of the process.

use std::process::ExitCode;

use crate::app::AppError;

/// A process exit code. Values above 2 follow `sysexits.h`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The command succeeded.
    Ok = 0,
    /// The command or check failed.
    Failed = 1,
    /// The arguments are invalid.
    Usage = 2,
    /// The store, upstream or admin API is unreachable or refused the request.
    Unavailable = 69,
    /// A listener cannot be bound.
    CannotBind = 71,
    /// The store's file is in use, or cannot be opened.
    StoreFile = 73,
    /// The configuration is not valid, changes record IDs, or names a store that was moved.
    Config = 78,
}

impl Exit {
    /// Returns `self` if it is a failure, otherwise `later`.
    #[must_use]
    pub(super) fn or(self, later: Self) -> Self {
        if self == Self::Ok { later } else { self }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

impl From<&AppError> for Exit {
    fn from(error: &AppError) -> Self {
        match error {
            AppError::StoreUnusable(_) => Self::Unavailable,
            AppError::StoreFile(_) => Self::StoreFile,
            AppError::Bind { .. } => Self::CannotBind,
            AppError::ConfigChanged(_) => Self::Config,
            AppError::Internal(_) => Self::Failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn app_errors_map_to_exit_codes() {
        let bind = AppError::Bind {
            key: "server.listen",
            address: "x".to_owned(),
            source: io::Error::other("no"),
        };
        let cases = [
            (AppError::StoreUnusable("evicts".to_owned()), 69),
            (bind, 71),
            (AppError::StoreFile("in use".to_owned()), 73),
            (AppError::Internal("bug".to_owned()), 1),
        ];

        for (failure, code) in cases {
            assert_eq!(Exit::from(&failure) as u8, code, "{failure}");
        }
    }
}
