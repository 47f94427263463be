//! A store's refusal of an operation, which proves that the operation was not applied.

/// Why a store refused an operation. It is displayed as its message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    pub(super) kind: RefusalKind,
    /// The cause and its remedy, for an operator.
    pub message: String,
}

/// The causes of a refusal to which a backend reacts. Only the Redis backend tells them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RefusalKind {
    /// The user's ACL rules forbid the command.
    DeniedByAcl,
    /// The server does not allow the command for another reason. For example, it requires a
    /// password, or does not support the command.
    NotAllowed,
    OutOfMemory,
    /// The server temporarily accepts only reads, because it lacks replicas or cannot write to
    /// disk.
    WritesBlocked,
    /// The server is a replica.
    Demoted,
    /// The script is not in the server's cache.
    UnknownScript,
    Other,
}

impl Refusal {
    /// Returns whether the command is forbidden or unsupported, which affects all records.
    pub(super) fn is_permission_error(&self) -> bool {
        match self.kind {
            RefusalKind::DeniedByAcl | RefusalKind::NotAllowed => true,
            RefusalKind::OutOfMemory
            | RefusalKind::WritesBlocked
            | RefusalKind::Demoted
            | RefusalKind::UnknownScript
            | RefusalKind::Other => false,
        }
    }
}

impl From<String> for Refusal {
    fn from(message: String) -> Self {
        Self {
            kind: RefusalKind::Other,
            message,
        }
    }
}

impl From<&str> for Refusal {
    fn from(message: &str) -> Self {
        message.to_owned().into()
    }
}
