//! Reads or creates `admin.token_file`.
//!
//! Whoever chooses the token can resolve and release records. oncegate looks for the default file
//! without being told to, possibly in a shared directory, so it first checks who could have written
//! that file. Any other path is the operator's choice, such as a secret that a platform mounts.

use std::{
    fs::{self, File, Metadata},
    io::{self, Read, Write},
    os::unix::fs::MetadataExt,
    path::PathBuf,
};

use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};
use tempfile::NamedTempFile;

use super::auth::generate_token;
use crate::text_file::Text;

const ROOT: u32 = 0;

/// The write bits for a file's group and for all other users.
const OTHERS_WRITE: u32 = 0o022;
/// The read bits for the same users.
const OTHERS_READ: u32 = 0o044;

/// The setting `admin.token_file`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenFile {
    /// The path, resolved against the directory of the configuration file.
    pub path: PathBuf,
    /// Whether the setting has its default value.
    pub is_default: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenFileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the file is empty or blank; delete it to get a new token")]
    Blank,
    #[error(
        "expected one line of printable ASCII without spaces; delete the file to get a new token"
    )]
    Malformed,
    #[error("the file is not trusted, because {0}; delete it to get a new token")]
    Untrusted(Distrust),
}

/// How another user could have chosen the content of the default file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Distrust {
    #[error("it is a symbolic link, or not a regular file")]
    NotRegular,
    #[error("it belongs to another user (ID {0})")]
    OtherOwner(u32),
    #[error("other users can write to it")]
    Writable,
    #[error("other users can read it, and can write to its directory")]
    SharedDirectory,
}

impl TokenFile {
    /// Returns the token, without surrounding whitespace.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is not trusted or does not contain a token.
    pub(crate) fn read(&self) -> Result<String, TokenFileError> {
        let mut file = if self.is_default {
            self.open_if_trusted()?
        } else {
            File::open(&self.path)?
        };

        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;

        let text = Text::decode(&bytes).exact()?;
        let token = text.trim();
        if token.is_empty() {
            return Err(TokenFileError::Blank);
        }
        if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(TokenFileError::Malformed);
        }
        Ok(token.to_owned())
    }

    /// Like [`Self::read`], but only for a regular file. A pipe can be read only once, and must
    /// still have its token at startup.
    pub(crate) fn peek(&self) -> Option<Result<String, TokenFileError>> {
        self.path.is_file().then(|| self.read())
    }

    /// Returns whether this is a trusted file with nothing but whitespace in it.
    pub(crate) fn is_blank(&self) -> bool {
        matches!(self.peek(), Some(Err(TokenFileError::Blank)))
    }

    /// Like [`Self::read`], but first creates a missing file, readable only by its owner.
    pub(super) fn read_or_create(&self) -> Result<String, TokenFileError> {
        if !self.path.try_exists()? {
            self.create()?;
        }
        self.read()
    }

    /// Returns whether this process may create files in the file's directory.
    pub(crate) fn can_create(&self) -> bool {
        rustix::fs::access(self.directory(), rustix::fs::Access::WRITE_OK).is_ok()
    }

    fn directory(&self) -> PathBuf {
        self.path.with_file_name(".")
    }

    fn create(&self) -> io::Result<()> {
        let mut file = NamedTempFile::new_in(self.directory())?;
        writeln!(file, "{}", generate_token()?)?;
        file.as_file().sync_all()?;

        // Instances that start together must get the same token. The file therefore appears only
        // when it is complete, and never replaces another. If another instance was faster, its file
        // is used.
        match file.persist_noclobber(&self.path) {
            Err(failure) if failure.error.kind() != io::ErrorKind::AlreadyExists => {
                Err(failure.error)
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Checks the open file rather than its path, at which another file could appear meanwhile.
    fn open_if_trusted(&self) -> Result<File, TokenFileError> {
        // Without `NONBLOCK`, opening a named pipe would wait for a writer.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let file = match rustix::fs::open(&self.path, flags, Mode::empty()) {
            Ok(descriptor) => File::from(descriptor),
            // With `NOFOLLOW`, this error means that the path is a symbolic link.
            Err(Errno::LOOP) => return Err(TokenFileError::Untrusted(Distrust::NotRegular)),
            Err(errno) => return Err(io::Error::from(errno).into()),
        };

        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(TokenFileError::Untrusted(Distrust::NotRegular));
        }

        let directory = fs::metadata(self.directory())?;
        let user = rustix::process::geteuid().as_raw();
        check_access(Access::of(&metadata), Access::of(&directory), user)
            .map_err(TokenFileError::Untrusted)?;
        Ok(file)
    }
}

#[derive(Clone, Copy)]
struct Access {
    owner: u32,
    mode: u32,
}

impl Access {
    fn of(metadata: &Metadata) -> Self {
        Self {
            owner: metadata.uid(),
            mode: metadata.mode(),
        }
    }
}

/// Checks that only `user`, root or the owner of `directory` can have chosen what `file` contains.
fn check_access(file: Access, directory: Access, user: u32) -> Result<(), Distrust> {
    // The owner of the directory is trusted too. For example, a service that runs as its own user
    // creates the file in its own directory, and root must be able to read it for `oncegate token`.
    if ![user, ROOT, directory.owner].contains(&file.owner) {
        return Err(Distrust::OtherOwner(file.owner));
    }
    if file.mode & OTHERS_WRITE != 0 {
        return Err(Distrust::Writable);
    }

    // A user who can write to the directory can rename or link a trusted user's file to this path.
    // If they can also read that file, they know the token.
    if directory.mode & OTHERS_WRITE != 0 && file.mode & OTHERS_READ != 0 {
        return Err(Distrust::SharedDirectory);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const USER: u32 = 1000;
    const OTHER: u32 = 1001;

    fn access(owner: u32, mode: u32) -> Access {
        Access { owner, mode }
    }

    #[test]
    fn file_of_another_user_is_trusted_only_in_their_own_directory() {
        let shared = access(ROOT, 0o1777);
        for owner in [USER, ROOT] {
            assert_eq!(check_access(access(owner, 0o600), shared, USER), Ok(()));
        }

        let file = access(OTHER, 0o600);
        for user in [USER, ROOT] {
            let result = check_access(file, shared, user);
            assert_eq!(result, Err(Distrust::OtherOwner(OTHER)));
        }
        assert_eq!(check_access(file, access(OTHER, 0o700), ROOT), Ok(()));
    }

    #[test]
    fn named_pipe_is_refused_without_waiting_for_a_writer() {
        let directory = tempfile::tempdir().unwrap();
        let file = TokenFile {
            path: directory.path().join("oncegate.token"),
            is_default: true,
        };
        rustix::fs::mkfifoat(rustix::fs::CWD, &file.path, Mode::RUSR).unwrap();

        let error = file.read_or_create().unwrap_err();
        assert_matches!(error, TokenFileError::Untrusted(Distrust::NotRegular));
    }
}
