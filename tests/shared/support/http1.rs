//! Sockets and a minimal HTTP/1.1 parser, shared by the test client and the scripted upstream.
//!
//! The parser is independent of the one under test. It preserves header order, case and duplicates,
//! and tolerates malformed input.

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream},
    os::{
        fd::{AsFd, BorrowedFd},
        unix::net::UnixStream,
    },
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

/// The default timeout for any wait in a test.
pub const DEADLINE: Duration = Duration::from_secs(20);

/// The address of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    Tcp(SocketAddr),
    /// Its clients connect from [`OTHER_PEER`].
    TcpFromOtherPeer(SocketAddr),
    Unix(PathBuf),
}

/// A peer that oncegate treats like one on a private network, and not as local like `127.0.0.1`.
pub const OTHER_PEER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 6);

impl Address {
    pub fn connect(&self) -> io::Result<Socket> {
        let socket = match self {
            Self::Tcp(address) => {
                let stream = TcpStream::connect_timeout(address, DEADLINE)?;
                stream.set_nodelay(true)?;
                Socket::Tcp(stream)
            }
            Self::TcpFromOtherPeer(address) => {
                let socket = socket_with(
                    AddressFamily::INET,
                    SocketType::STREAM,
                    SocketFlags::CLOEXEC,
                    None,
                )?;
                rustix::net::bind(&socket, &SocketAddr::from((OTHER_PEER, 0)))?;
                rustix::net::connect(&socket, address)?;
                let stream = TcpStream::from(socket);
                stream.set_nodelay(true)?;
                Socket::Tcp(stream)
            }
            Self::Unix(path) => Socket::Unix(UnixStream::connect(path)?),
        };
        socket.set_read_timeout(Some(DEADLINE));
        Ok(socket)
    }

    /// Returns the TCP address. Panics for a Unix socket.
    pub fn tcp(&self) -> SocketAddr {
        match self {
            Self::Tcp(address) | Self::TcpFromOtherPeer(address) => *address,
            Self::Unix(path) => panic!("{} is a unix socket", path.display()),
        }
    }
}

/// A connected blocking socket.
#[derive(Debug)]
pub enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
    Tls(Box<dyn TlsStream>),
}

/// A client-side or server-side TLS stream.
pub trait TlsStream: Read + Write + Send + std::fmt::Debug {
    /// Returns the underlying TCP stream.
    fn tcp(&self) -> &TcpStream;
    /// Sends `close_notify` and shuts down the write half.
    fn close_notify(&mut self);
}

impl Socket {
    /// Duplicates the handle. For TLS, the duplicate is the underlying TCP stream.
    pub fn try_clone(&self) -> Self {
        match self {
            Self::Tcp(stream) => Self::Tcp(stream.try_clone().unwrap()),
            Self::Unix(stream) => Self::Unix(stream.try_clone().unwrap()),
            Self::Tls(stream) => Self::Tcp(stream.tcp().try_clone().unwrap()),
        }
    }

    pub fn set_read_timeout(&self, timeout: Option<Duration>) {
        match self {
            Self::Tcp(stream) => stream.set_read_timeout(timeout).unwrap(),
            Self::Unix(stream) => stream.set_read_timeout(timeout).unwrap(),
            Self::Tls(stream) => stream.tcp().set_read_timeout(timeout).unwrap(),
        }
    }

    pub fn set_write_timeout(&self, timeout: Option<Duration>) {
        match self {
            Self::Tcp(stream) => stream.set_write_timeout(timeout).unwrap(),
            Self::Unix(stream) => stream.set_write_timeout(timeout).unwrap(),
            Self::Tls(stream) => stream.tcp().set_write_timeout(timeout).unwrap(),
        }
    }

    /// Shuts down the write half, after sending `close_notify` if this is a TLS socket.
    pub fn close_notify(&mut self) {
        if let Self::Tls(stream) = self {
            stream.close_notify();
        }
        self.shutdown(Shutdown::Write);
    }

    /// Shuts down one or both halves, ignoring errors.
    pub fn shutdown(&self, how: Shutdown) {
        let _ = match self {
            Self::Tcp(stream) => stream.shutdown(how),
            Self::Unix(stream) => stream.shutdown(how),
            Self::Tls(stream) => stream.tcp().shutdown(how),
        };
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Tcp(stream) => stream.as_fd(),
            Self::Unix(stream) => stream.as_fd(),
            Self::Tls(stream) => stream.tcp().as_fd(),
        }
    }
}

impl Read for Socket {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.read(buf),
            Self::Unix(stream) => stream.read(buf),
            Self::Tls(stream) => stream.read(buf),
        }
    }
}

impl Write for Socket {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.write(buf),
            Self::Unix(stream) => stream.write(buf),
            Self::Tls(stream) => {
                // rustls buffers writes, and callers do not flush.
                let written = stream.write(buf)?;
                stream.flush()?;
                Ok(written)
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Headers or trailers in their original order and case.
pub type Headers = Vec<(String, String)>;

/// Returns all values of `name`, in order.
pub fn values<'a>(headers: &'a Headers, name: &str) -> Vec<&'a str> {
    headers
        .iter()
        .filter(|(n, _)| n.eq_ignore_ascii_case(name))
        .map(|(_, v)| v.as_str())
        .collect()
}

/// The start line and headers of a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Head {
    pub start_line: String,
    pub headers: Headers,
    /// The unparsed bytes, including the terminating empty line.
    pub raw: Vec<u8>,
}

impl Head {
    fn parse(raw: Vec<u8>) -> Self {
        let text = latin1(&raw);
        let mut lines = text.split("\r\n");
        let start_line = lines.next().unwrap_or_default().to_owned();
        let headers = lines
            .filter(|line| !line.is_empty())
            .map(|line| {
                let (name, value) = line.split_once(':').unwrap_or((line, ""));
                (name.to_owned(), value.trim_matches([' ', '\t']).to_owned())
            })
            .collect();
        Self {
            start_line,
            headers,
            raw,
        }
    }

    pub fn values(&self, name: &str) -> Vec<&str> {
        values(&self.headers, name)
    }

    pub fn value(&self, name: &str) -> Option<&str> {
        self.values(name).first().copied()
    }

    pub fn is_chunked(&self) -> bool {
        self.values("transfer-encoding")
            .iter()
            .any(|v| v.to_ascii_lowercase().ends_with("chunked"))
    }
}

/// Decodes bytes losslessly, one `char` per byte.
pub fn latin1(bytes: &[u8]) -> String {
    bytes.iter().map(|&byte| char::from(byte)).collect()
}

/// How the end of a body is determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    Length(u64),
    Chunked,
    UntilClose,
}

/// A received body, possibly truncated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadBody {
    pub bytes: Vec<u8>,
    pub trailers: Headers,
    /// False if the body was truncated.
    pub complete: bool,
}

/// Reads HTTP messages from a socket and records the raw bytes.
#[derive(Debug)]
pub struct MessageReader {
    socket: Socket,
    buffer: Vec<u8>,
    /// All bytes read while `skip_recording` was false.
    received: Arc<Mutex<Vec<u8>>>,
    pub skip_recording: bool,
    eof: bool,
}

impl MessageReader {
    pub fn new(socket: Socket) -> Self {
        Self {
            socket,
            buffer: Vec::new(),
            received: Arc::default(),
            skip_recording: false,
            eof: false,
        }
    }

    pub fn socket(&self) -> &Socket {
        &self.socket
    }

    pub fn socket_mut(&mut self) -> &mut Socket {
        &mut self.socket
    }

    /// Returns a shared handle to the recorded bytes.
    pub fn received(&self) -> Arc<Mutex<Vec<u8>>> {
        Arc::clone(&self.received)
    }

    /// Reads once into the buffer. Returns false on EOF, error or timeout.
    pub fn fill(&mut self) -> bool {
        let mut chunk = [0; 64 * 1024];
        loop {
            match self.socket.read(&mut chunk) {
                Ok(0) => {
                    self.eof = true;
                    return false;
                }
                Ok(n) => {
                    self.buffer.extend_from_slice(&chunk[..n]);
                    if !self.skip_recording {
                        self.received.lock().unwrap().extend_from_slice(&chunk[..n]);
                    }
                    return true;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
                    ) =>
                {
                    return false;
                }
                Err(_) => {
                    self.eof = true;
                    return false;
                }
            }
        }
    }

    /// Returns whether the peer has disconnected and the buffer is empty.
    pub fn is_eof(&self) -> bool {
        self.eof && self.buffer.is_empty()
    }

    /// Reads the next head, skipping leading empty lines. Returns `None` if no complete head
    /// arrives.
    pub fn head(&mut self) -> Option<Head> {
        loop {
            while self.buffer.starts_with(b"\r\n") {
                self.buffer.drain(..2);
            }
            if let Some(end) = find(&self.buffer, b"\r\n\r\n") {
                return Some(Head::parse(self.buffer.drain(..end + 4).collect()));
            }
            if !self.fill() {
                return None;
            }
        }
    }

    /// Reads a body, which is marked incomplete if the connection closes early.
    pub fn body(&mut self, framing: Framing) -> ReadBody {
        let mut body = ReadBody::default();
        match framing {
            Framing::Length(length) => {
                let length = usize::try_from(length).unwrap();
                while self.buffer.len() < length && self.fill() {}
                let available = length.min(self.buffer.len());
                body.bytes = self.take(available);
                body.complete = available == length;
            }
            Framing::UntilClose => {
                while self.fill() {}
                body.bytes = std::mem::take(&mut self.buffer);
                body.complete = self.eof;
            }
            Framing::Chunked => self.chunks(&mut body),
        }
        body
    }

    fn chunks(&mut self, body: &mut ReadBody) {
        loop {
            let Some(line) = self.line() else { return };
            let size = line.split(';').next().unwrap_or_default().trim().to_owned();
            let Ok(size) = usize::from_str_radix(&size, 16) else {
                return;
            };
            if size == 0 {
                while let Some(line) = self.line() {
                    if line.is_empty() {
                        body.complete = true;
                        return;
                    }
                    let (name, value) = line.split_once(':').unwrap_or((&line, ""));
                    body.trailers
                        .push((name.to_owned(), value.trim().to_owned()));
                }
                return;
            }
            while self.buffer.len() < size + 2 && self.fill() {}
            let available = size.min(self.buffer.len());
            body.bytes.extend(self.buffer.drain(..available));
            if available < size || self.buffer.len() < 2 {
                return;
            }
            self.buffer.drain(..2);
        }
    }

    /// Reads a line and strips its CRLF.
    pub fn line(&mut self) -> Option<String> {
        loop {
            if let Some(end) = find(&self.buffer, b"\r\n") {
                let line: Vec<u8> = self.buffer.drain(..end + 2).collect();
                return Some(latin1(&line[..end]));
            }
            if !self.fill() {
                return None;
            }
        }
    }

    /// Reads `n` bytes, or fewer on EOF or timeout.
    pub fn read_exactly(&mut self, n: usize) -> Vec<u8> {
        while self.buffer.len() < n && self.fill() {}
        self.take(n.min(self.buffer.len()))
    }

    /// Removes the first `n` buffered bytes. Uses `split_off` because `drain` is slow in debug
    /// builds.
    fn take(&mut self, n: usize) -> Vec<u8> {
        let rest = self.buffer.split_off(n);
        std::mem::replace(&mut self.buffer, rest)
    }

    /// Reads up to and including `pattern`.
    pub fn read_until(&mut self, pattern: &[u8]) -> Vec<u8> {
        loop {
            if let Some(at) = find(&self.buffer, pattern) {
                return self.buffer.drain(..at + pattern.len()).collect();
            }
            if !self.fill() {
                let so_far = latin1(&self.buffer);
                panic!(
                    "connection closed or timed out before {:?}; received: {so_far:?}",
                    latin1(pattern)
                );
            }
        }
    }

    /// Removes and returns all buffered bytes.
    pub fn take_buffered(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.buffer)
    }
}

/// Returns the offset of the first occurrence of `needle`.
pub fn find(haystack: &[u8], needle: &[u8]) -> Option<usize> {
    memchr::memmem::find(haystack, needle)
}
