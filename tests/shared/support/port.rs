//! TCP port reservation, so that parallel tests cannot take the port of a stopped server.

use std::{
    net::{Ipv4Addr, SocketAddr},
    os::fd::OwnedFd,
};

use rustix::net::{
    AddressFamily, SocketFlags, SocketType, bind, getsockname, socket_with, sockopt,
};

/// A loopback port that is bound but not listening.
///
/// Linux refuses connections to such a port and does not assign it to other sockets. A server that
/// sets `SO_REUSEADDR` can still listen on it.
pub struct ReservedPort {
    _socket: OwnedFd,
    pub address: SocketAddr,
}

impl ReservedPort {
    pub fn new() -> Self {
        let socket = socket_with(
            AddressFamily::INET,
            SocketType::STREAM,
            SocketFlags::CLOEXEC,
            None,
        )
        .unwrap();
        bind(&socket, &SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).unwrap();
        sockopt::set_socket_reuseaddr(&socket, true).unwrap();
        let address = getsockname(&socket).unwrap().try_into().unwrap();
        Self {
            _socket: socket,
            address,
        }
    }
}
