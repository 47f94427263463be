//! Process exit codes. Values above 2 follow `sysexits.h`.

use std::process::ExitCode;

use crate::app::AppError;

/// An exit code.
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
    /// The configuration is not valid, or changes record IDs.
    Config = 78,
}

impl Exit {
    /// Returns `self` if it is a failure, otherwise `later`.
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
mod tests;
