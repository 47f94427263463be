//! Clocks, files and sockets on Linux.

use std::{
    fs::{self, File, Metadata},
    io,
    os::{
        fd::AsFd,
        linux::net::SocketAddrExt,
        unix::{fs::MetadataExt, net::SocketAddr},
    },
    sync::LazyLock,
    time::Duration,
};

use rustix::time::ClockId;
use socket2::SockRef;

use super::FileSystem;

/// A monotonic clock that advances while the machine is suspended.
pub(crate) const BOOT_CLOCK: ClockId = ClockId::Boottime;

/// SQLite's interface to a file on which this process holds an `flock`. The default one adds a
/// POSIX lock, which on Linux is independent of the `flock`.
pub(crate) const SQLITE_VFS: &str = "unix";

/// Whether a new connection can take the port of one in `TIME_WAIT` with `bind`.
pub(crate) const CAN_REUSE_LOCAL_PORTS: bool = true;

/// Returns the first 64 bits of the kernel's random boot ID.
pub(crate) fn boot_id() -> Option<u64> {
    static BOOT_ID: LazyLock<Option<u64>> = LazyLock::new(|| {
        let uuid = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let hex_digits = uuid.replace('-', "");
        u64::from_str_radix(hex_digits.get(..16)?, 16).ok()
    });
    *BOOT_ID
}

/// Returns the kind of file system that holds `file`.
pub(crate) fn file_system(file: &File) -> io::Result<FileSystem> {
    // These are the magic numbers of the file systems in statfs(2).
    const NFS: u64 = 0x6969;
    const SMB: u64 = 0x517B;
    const SMB2: u64 = 0xFE53_4D42;
    const CIFS: u64 = 0xFF53_4D42;
    const FUSE: u64 = 0x6573_5546;
    const V9FS: u64 = 0x0102_1997;
    const TMPFS: u64 = 0x0102_1994;
    const RAMFS: u64 = 0x8584_58F6;
    const OVERLAYFS: u64 = 0x794C_7630;

    // The width and the sign of `f_type` depend on the platform, but the numbers have 32 bits.
    let stats = rustix::fs::fstatfs(file)?;
    let magic_number = stats.f_type as u64 & 0xFFFF_FFFF;

    Ok(match magic_number {
        NFS | SMB | SMB2 | CIFS => FileSystem::Network,
        // This includes virtiofs, which reports itself as FUSE.
        FUSE | V9FS => FileSystem::Shared,
        TMPFS | RAMFS => FileSystem::Memory,
        OVERLAYFS => FileSystem::Container,
        _ => FileSystem::Local,
    })
}

/// Returns whether `/proc/locks` lists a lock on the file, or `None` if that list is unavailable.
pub(crate) fn is_locked(metadata: &Metadata) -> Option<bool> {
    // The list identifies a file by its device and inode numbers.
    let major = rustix::fs::major(metadata.dev());
    let minor = rustix::fs::minor(metadata.dev());
    let file_id = format!("{major:02x}:{minor:02x}:{}", metadata.ino());

    let locks = fs::read_to_string("/proc/locks").ok()?;
    Some(locks.split_whitespace().any(|column| column == file_id))
}

/// Sets `TCP_NOTSENT_LOWAT` so that write progress reflects how fast the peer reads.
///
/// By default the kernel buffers megabytes and reports the socket writable only after much of that
/// has drained, so a slow but steady reader can appear stalled for minutes. Accepted connections
/// inherit the option from their listener. Errors are ignored.
pub(crate) fn limit_unsent_bytes(tcp: &impl AsFd) {
    const MAX_UNSENT_BYTES: u32 = 128 * 1024;
    let _ = SockRef::from(tcp).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
}

/// Makes the kernel close the connection if sent data stays unacknowledged for `timeout`.
pub(crate) fn set_tcp_user_timeout(tcp: &impl AsFd, timeout: Duration) -> io::Result<()> {
    SockRef::from(tcp).set_tcp_user_timeout(Some(timeout))
}

/// Returns the address of a socket in the abstract namespace of unix(7).
pub(crate) fn abstract_socket_address(name: &[u8]) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}
