//! Clocks, files and sockets on macOS. `linux.rs` says what each item is for.

use std::{
    fs::{File, Metadata},
    io,
    os::{fd::AsFd, unix::net::SocketAddr},
    time::Duration,
};

use rustix::time::ClockId;

use super::FileSystem;

/// Unlike on Linux, this clock advances during sleep. `Instant` uses another one, which does not.
pub(crate) const BOOT_CLOCK: ClockId = ClockId::Monotonic;

/// SQLite takes no lock, because a POSIX lock conflicts with an `flock`, even in one process. For
/// the same reason, the `flock` alone keeps other SQLite programs out.
pub(crate) const SQLITE_VFS: &str = "unix-none";

pub(crate) const CAN_REUSE_LOCAL_PORTS: bool = false;

/// Reading the ID would need unsafe code, so every start is treated like the first after a reboot.
pub(crate) fn boot_id() -> Option<u64> {
    None
}

pub(crate) fn file_system(file: &File) -> io::Result<FileSystem> {
    // This flag is from <sys/mount.h>.
    const MNT_LOCAL: u32 = 0x1000;

    if rustix::fs::fstatfs(file)?.f_flags & MNT_LOCAL == 0 {
        return Ok(FileSystem::Network);
    }
    Ok(FileSystem::Local)
}

/// macOS has no list of locks.
pub(crate) fn is_locked(_metadata: &Metadata) -> Option<bool> {
    None
}

/// Does nothing, because neither rustix nor socket2 has the option for macOS.
pub(crate) fn limit_unsent_bytes(_tcp: &impl AsFd) {}

/// Does nothing, because macOS lacks `TCP_USER_TIMEOUT`.
pub(crate) fn set_tcp_user_timeout(_tcp: &impl AsFd, _timeout: Duration) -> io::Result<()> {
    Ok(())
}

pub(crate) fn abstract_socket_address(_name: &[u8]) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}
