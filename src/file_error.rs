//! Describes why a file of the configuration, such as a key or a certificate, cannot be read.

use std::io;

/// Returns the error's text, with this process's user ID and a remedy if permission was denied.
///
/// In a container or a service, that user is rarely the one who created the file. The text has no
/// path, because a value that was mistaken for one may be a secret.
pub(crate) fn describe(error: &io::Error) -> String {
    if error.kind() != io::ErrorKind::PermissionDenied {
        return error.to_string();
    }

    let user = rustix::process::geteuid().as_raw();
    format!(
        "{error}; this process runs as user {user}; if that is intended, give it access to the \
         file and its directory, for example with `sudo chown {user} PATH`"
    )
}
