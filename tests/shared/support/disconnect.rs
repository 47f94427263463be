//! Ends a connection at once, which dropping a socket does not guarantee.
//!
//! `cargo test` runs all tests in one process. A child that another test is starting holds a copy
//! of every descriptor until its `exec`, and the kernel tells the peer only when the last copy is
//! closed. These functions act on the connection itself, so the copies do not matter.

use std::os::fd::AsFd;

use rustix::{
    io::ioctl_fionread,
    net::{AddressFamily, Shutdown, connect_unspec, shutdown, sockopt::socket_domain},
};

/// Sends what closing the last descriptor would: a FIN, or a RST if any input is unread.
pub fn close(socket: impl AsFd) {
    if ioctl_fionread(&socket).unwrap() > 0 {
        reset(socket);
    } else {
        // This fails if the connection has already ended.
        let _ = shutdown(socket, Shutdown::Both);
    }
}

/// Sends a TCP RST. A Unix socket has no reset, so it is shut down instead.
pub fn reset(socket: impl AsFd) {
    if socket_domain(&socket).unwrap() == AddressFamily::UNIX {
        shutdown(socket, Shutdown::Both).unwrap();
    } else {
        // Linux aborts a connection when its socket connects to `AF_UNSPEC`. See connect(2).
        connect_unspec(socket).unwrap();
    }
}

/// Makes `listener` refuse new connections.
pub fn stop_listening(listener: impl AsFd) {
    shutdown(listener, Shutdown::Read).unwrap();
}
