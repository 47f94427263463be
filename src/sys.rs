//! What differs between operating systems. Each submodule has the same items.
//!
//! Production runs on Linux. macOS is for evaluation, development and the drill.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "linux")]
pub(crate) use linux::*;

#[cfg(target_os = "macos")]
mod macos;
#[cfg(target_os = "macos")]
pub(crate) use macos::*;

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!("oncegate builds only on Linux and macOS; on Windows, use WSL 2 or Docker");

/// The kind of a file system, by how far its locks and syncs can be trusted.
#[cfg_attr(
    target_os = "macos",
    expect(dead_code, reason = "macOS says only whether it is local")
)]
pub(crate) enum FileSystem {
    Local,
    Network,
    /// It may be shared with another machine, such as the host of a virtual one.
    Shared,
    Memory,
    /// It is deleted with its container.
    Container,
}
