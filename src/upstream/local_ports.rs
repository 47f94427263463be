//! Chooses the local ports of TCP connections to remote addresses, so that they do not run out.
//!
//! The side that closes a connection first keeps it in `TIME_WAIT` for a minute, and the kernel
//! does not choose its port for that address meanwhile. Linux has about 28,000 ports, so they run
//! out at about 470 new connections per second.
//!
//! A socket can ask for such a port with `bind`. If both sockets have `SO_REUSEADDR`, and the peer
//! uses TCP timestamps (RFC 7323), Linux replaces the old connection, as it would with the sysctl
//! `tcp_tw_reuse`. It refuses while that connection is open or has unacknowledged data. This module
//! therefore remembers the ports of recent connections, and asks for them in turn once there are
//! many.
//!
//! A port is not asked for again once a connect from it has failed. A NAT, such as a Kubernetes
//! Service, remembers the backend of an unanswered connect, and would send each later one from that
//! port to the same dead backend.
//!
//! There are two other ways to avoid `TIME_WAIT`: closing with a TCP reset, and sending
//! `Connection: close` so that the upstream closes first. Both can lose the body of a request that
//! the upstream answers before reading it. A reset discards data in transit, and with `Connection:
//! close` the upload ends with the response. That header also makes Jetty 9 stop using chunks, so a
//! truncated response would look complete, and be replayed. Only gunicorn's ASGI worker gets it,
//! for another reason: see `http1::linger`.

use std::{
    collections::VecDeque,
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::net::{TcpSocket, TcpStream};

use super::attempt::Attempt;
use crate::sys;

/// How long Linux keeps a connection in `TIME_WAIT`.
const TIME_WAIT: Duration = Duration::from_secs(60);

/// Once this many ports were used within [`TIME_WAIT`], they are used again in turn. The number is
/// a small part of all ports, because the kernel does not give a port that was bound explicitly to
/// any other connection.
const MAX_RECENT_PORTS: usize = 4096;

/// All upstreams share the machine's ports, also across a reload.
static RECENT_PORTS: Mutex<RecentPorts> = Mutex::new(RecentPorts::new());

/// Opens a TCP connection to `address`. The caller applies `connect_timeout`.
///
/// # Errors
/// Fails if no socket can be created, or the address refuses the connection or is unreachable.
pub(super) async fn connect(
    address: SocketAddr,
    connect_timeout: Duration,
) -> io::Result<TcpStream> {
    // On loopback, Linux reuses the ports by default.
    if address.ip().is_loopback() || !sys::CAN_REUSE_LOCAL_PORTS {
        return TcpStream::connect(address).await;
    }

    let recent_port = RECENT_PORTS.lock().next(Instant::now());
    if let Some(port) = recent_port {
        // A lack of descriptors says nothing about the port, so the socket is created first.
        let connecting = connect_from(new_socket(address)?, port, address);
        match forget_on_failure(&RECENT_PORTS, port, connect_timeout, connecting).await {
            Err(error) if is_port_refused(&error) => {}
            result => return result,
        }
    }

    // The kernel chooses the port. The socket still needs `SO_REUSEADDR`, so that a later
    // connection can ask for that port.
    let stream = new_socket(address)?.connect(address).await?;
    let port = stream.local_addr()?.port();
    RECENT_PORTS.lock().record(port, Instant::now());
    Ok(stream)
}

/// Runs `connecting`, and makes `ports` forget its `port` if the attempt fails.
async fn forget_on_failure<T>(
    ports: &Mutex<RecentPorts>,
    port: u16,
    connect_timeout: Duration,
    connecting: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let attempt = Attempt::begin(connect_timeout, || ports.lock().forget(port));
    let result = connecting.await;
    attempt.end(result.as_ref().is_err_and(|error| !is_port_refused(error)));
    result
}

async fn connect_from(socket: TcpSocket, port: u16, address: SocketAddr) -> io::Result<TcpStream> {
    let local_address = match address {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)),
        SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)),
    };

    socket.bind(local_address)?;
    socket.connect(address).await
}

fn new_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    Ok(socket)
}

/// Returns whether the kernel has refused the port, because it is in use or a security policy
/// forbids `bind`, as systemd's `SocketBindDeny` does. It has then sent nothing.
fn is_port_refused(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::AddrInUse
            | io::ErrorKind::AddrNotAvailable
            | io::ErrorKind::PermissionDenied
    )
}

/// The ports of up to [`MAX_RECENT_PORTS`] recent connections, least recently used first.
struct RecentPorts(VecDeque<RecentPort>);

struct RecentPort {
    /// `None` after a failed connect. The empty entry still counts, because every concurrent
    /// connect takes a new port while the list is short. Clients could then use up all ports.
    port: Option<u16>,
    used_at: Instant,
}

impl RecentPorts {
    const fn new() -> Self {
        Self(VecDeque::new())
    }

    /// Returns the port whose turn it is, or `None` to let the kernel choose. That happens while
    /// few ports are in use, and on the turn of an empty entry.
    fn next(&mut self, now: Instant) -> Option<u16> {
        while let Some(oldest) = self.0.front()
            && now.saturating_duration_since(oldest.used_at) >= TIME_WAIT
        {
            self.0.pop_front();
        }
        if self.0.len() < MAX_RECENT_PORTS {
            return None;
        }

        // The port moves to the end of the list, even if it then turns out to be in use. If each
        // such port were replaced with a new one, ever more ports would be bound explicitly, and
        // the kernel would have ever fewer to choose from.
        let port = self.0.pop_front()?.port;
        self.0.push_back(RecentPort { port, used_at: now });
        port
    }

    /// Adds a port that the kernel has chosen, if the list is short or has an empty entry.
    fn record(&mut self, port: u16, now: Instant) {
        let port = Some(port);
        if self.0.len() < MAX_RECENT_PORTS {
            self.0.push_back(RecentPort { port, used_at: now });
        } else if let Some(empty) = self.0.iter_mut().rfind(|entry| entry.port.is_none()) {
            empty.port = port;
        }
    }

    fn forget(&mut self, port: u16) {
        for entry in &mut self.0 {
            if entry.port == Some(port) {
                entry.port = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        net::TcpListener,
        time::{sleep, timeout},
    };

    use super::*;
    use crate::upstream::attempt::MIN_ATTEMPT_TIME;

    const LAST_PORT: u16 = MAX_RECENT_PORTS as u16;

    /// Returns the ports from 1 to [`LAST_PORT`], all of which were used at `now`.
    fn full_list(now: Instant) -> RecentPorts {
        let mut ports = RecentPorts::new();
        for port in 1..=LAST_PORT {
            assert_eq!(ports.next(now), None);
            ports.record(port, now);
        }
        ports
    }

    #[test]
    fn full_list_is_used_in_turn_and_takes_no_further_port() {
        let now = Instant::now();
        let mut ports = full_list(now);
        ports.record(LAST_PORT + 1, now);

        for port in (1..=LAST_PORT).chain(1..=LAST_PORT) {
            assert_eq!(ports.next(now), Some(port));
        }
    }

    #[test]
    fn kernel_chooses_again_once_the_rate_falls() {
        let start = Instant::now();
        let mut ports = full_list(start);

        let just_before = start + TIME_WAIT - Duration::from_millis(1);
        assert_eq!(ports.next(just_before), Some(1));
        assert_eq!(ports.next(start + TIME_WAIT), None);
        assert_eq!(ports.0.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_and_abandoned_connects_do_not_shorten_the_list() {
        use io::ErrorKind::{AddrInUse, HostUnreachable};
        const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

        for (result, patience, next_turn) in [
            (Ok(()), CONNECT_TIMEOUT, Some(1)),
            (Err(AddrInUse), CONNECT_TIMEOUT, Some(1)),
            (Err(HostUnreachable), CONNECT_TIMEOUT, None),
            (Ok(()), MIN_ATTEMPT_TIME / 2, Some(1)),
            (Ok(()), MIN_ATTEMPT_TIME, None),
        ] {
            let now = Instant::now();
            let ports = Mutex::new(full_list(now));
            let port = ports.lock().next(now).unwrap();

            let connecting = async {
                sleep(CONNECT_TIMEOUT / 2).await;
                result.map_err(io::Error::from)
            };
            let attempt = forget_on_failure(&ports, port, CONNECT_TIMEOUT, connecting);
            let _ = timeout(patience, attempt).await;

            let mut ports = ports.into_inner();
            for other in 2..=LAST_PORT {
                assert_eq!(ports.next(now), Some(other));
            }
            assert_eq!(ports.next(now), next_turn, "{result:?} {patience:?}");
            assert_eq!(ports.next(now), Some(2));
        }
    }

    #[test]
    fn forgotten_port_is_replaced_with_exactly_one_other() {
        let now = Instant::now();
        let mut ports = full_list(now);
        ports.forget(1);

        assert_eq!(ports.next(now), None);
        ports.record(LAST_PORT + 1, now);
        ports.record(LAST_PORT + 2, now);

        for port in (2..=LAST_PORT + 1).chain([2]) {
            assert_eq!(ports.next(now), Some(port));
        }
    }

    #[tokio::test]
    async fn port_of_an_open_connection_or_of_a_listener_is_refused() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let open = new_socket(address).unwrap().connect(address).await.unwrap();

        for port in [open.local_addr().unwrap().port(), address.port()] {
            let socket = new_socket(address).unwrap();
            let error = connect_from(socket, port, address).await.unwrap_err();
            assert!(is_port_refused(&error), "{error}");
        }
    }

    #[test]
    fn forbidden_port_is_refused_but_a_refused_connection_is_final() {
        assert!(is_port_refused(&io::ErrorKind::PermissionDenied.into()));
        assert!(!is_port_refused(&io::ErrorKind::ConnectionRefused.into()));
    }
}
