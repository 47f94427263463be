//! The test client ends its connection in the intended way, even while its descriptor has a copy.

use std::{
    io::{ErrorKind, Read, Write},
    net::{TcpListener, TcpStream},
};

use crate::support::{
    client::Client,
    http1::{DEADLINE, Socket},
};

/// Returns what a server reads after `end` has ended a client that has not read `unread`.
fn read_after(end: fn(Client), unread: &[u8]) -> Result<usize, ErrorKind> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    server.set_read_timeout(Some(DEADLINE)).unwrap();

    if !unread.is_empty() {
        server.write_all(unread).unwrap();
        stream.peek(&mut [0]).unwrap();
    }

    let _copy = stream.try_clone().unwrap();
    end(Client::from_socket(Socket::Tcp(stream)));
    server.read(&mut [0]).map_err(|error| error.kind())
}

#[test]
fn copy_of_a_descriptor_does_not_keep_a_connection_open() {
    let reset = Err(ErrorKind::ConnectionReset);

    assert_eq!(read_after(drop, b""), Ok(0));
    assert_eq!(read_after(drop, b"unread"), reset);
    assert_eq!(read_after(Client::reset, b""), reset);
}
