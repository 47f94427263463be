//! A TCP relay that injects network faults between oncegate and Redis: disconnects, stalls and lost
//! replies.

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use super::{
    http1::{Address, DEADLINE, Socket, find},
    sync::Watched,
};

#[derive(Default)]
struct State {
    targets: Vec<Address>,
    /// The target of the latest connection, and how many in a row it got.
    latest_target: usize,
    streak: usize,
    stall_requests: bool,
    stall_replies: bool,
    refuse: bool,
    reply_delay: Duration,
    /// The bandwidth of each connection towards the target, in bytes per second.
    request_rate: Option<u32>,
    /// When a request contains these bytes, its reply is dropped and the connection is closed.
    /// Applies once.
    lose_reply_to: Option<Vec<u8>>,
    lost_replies: usize,
    connections: usize,
    /// When a request contains these bytes, it is delayed along with the rest of its connection.
    /// Applies once.
    hold_at: Option<Vec<u8>>,
    holding: bool,
    /// A pattern in requests, and the bytes that the target receives instead.
    rewrite: Option<(Vec<u8>, Vec<u8>)>,
    /// The starts of the lines of `INFO` that are renamed in replies.
    hidden_fields: Vec<String>,
    /// Incremented by `cut`. Connections from an earlier generation are closed.
    generation: usize,
    handles: Vec<Socket>,
}

impl State {
    /// Chooses at random, but never the same of several targets four times in a row, so that no
    /// test fails by chance.
    fn choose_target(&mut self) -> Address {
        let mut index = getrandom::u32().unwrap() as usize % self.targets.len();
        if index == self.latest_target && self.streak >= 3 {
            index = (index + 1) % self.targets.len();
        }

        if index != self.latest_target {
            self.latest_target = index;
            self.streak = 0;
        }
        self.streak += 1;
        self.targets[index].clone()
    }

    fn close_connections(&mut self) {
        self.generation += 1;
        for handle in self.handles.drain(..) {
            handle.shutdown(Shutdown::Both);
        }
    }
}

struct Shared {
    state: Watched<State>,
    requests: AtomicUsize,
    stopped: AtomicUsize,
}

/// A running relay. Dropping it closes all connections.
pub struct FaultRelay {
    shared: Arc<Shared>,
    address: SocketAddr,
}

/// Matches a write that ends a claim by its state and token argument. `EVAL` would also match
/// periodic checks.
pub const SWAP_SCRIPT: &[u8] = b"\r\n$17\r\nI";

impl FaultRelay {
    /// Starts a relay to `target` on a free port.
    pub fn start(target: Address) -> Self {
        Self::start_on((Ipv4Addr::LOCALHOST, 0).into(), target)
    }

    pub fn start_on(address: SocketAddr, target: Address) -> Self {
        let listener = TcpListener::bind(address).unwrap();
        let address = listener.local_addr().unwrap();
        let shared = Arc::new(Shared {
            state: Watched::new(State {
                targets: vec![target],
                ..State::default()
            }),
            requests: AtomicUsize::new(0),
            stopped: AtomicUsize::new(0),
        });
        let accepting = Arc::clone(&shared);
        thread::spawn(move || {
            while let Ok((client, _)) = listener.accept() {
                if accepting.stopped.load(Ordering::SeqCst) > 0 {
                    return;
                }
                if accepting.state.lock().refuse {
                    continue;
                }
                accepting.state.lock().connections += 1;
                client.set_nodelay(true).unwrap();
                let target = accepting.state.lock().choose_target();
                let Ok(server) = target.connect() else {
                    continue;
                };
                server.set_read_timeout(None);
                relay_connection(&accepting, client, server);
            }
        });
        Self { shared, address }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Delays all requests until `restore` is called.
    pub fn stall_requests(&self) {
        self.shared
            .state
            .update(|state| state.stall_requests = true);
    }

    /// Limits each connection to `bytes_per_second` towards the target.
    pub fn throttle_requests(&self, bytes_per_second: u32) {
        self.shared
            .state
            .update(|state| state.request_rate = Some(bytes_per_second));
    }

    /// Adds latency to the replies on new connections, without limiting their rate.
    pub fn delay_replies(&self, delay: Duration) {
        self.shared.state.update(|state| state.reply_delay = delay);
    }

    /// Delays all replies until `restore` is called.
    pub fn stall_replies(&self) {
        self.shared.state.update(|state| state.stall_replies = true);
    }

    /// Delays the next request containing `pattern`, and later requests on its connection, until
    /// `restore` is called. Other connections are unaffected.
    pub fn hold_at(&self, pattern: &[u8]) {
        self.shared.state.update(|state| {
            state.hold_at = Some(pattern.to_vec());
            state.holding = false;
        });
    }

    /// Waits for the request selected by `hold_at` to arrive.
    pub fn wait_held(&self) {
        let script_latch = self
            .shared
            .state
            .wait_for(DEADLINE, |state| state.holding.then_some(()));
        script_latch.expect("timed out waiting for a request matching the `hold_at` pattern");
    }

    /// Replaces `pattern` in all further requests. A request must arrive in one read and contain it
    /// at most once.
    pub fn rewrite_requests(&self, pattern: &[u8], replacement: &[u8]) {
        self.shared
            .state
            .update(|state| state.rewrite = Some((pattern.to_vec(), replacement.to_vec())));
    }

    /// Renames a field of `INFO` in all further replies, even after `restore`.
    pub fn hide_info_field(&self, name: &str) {
        let line_start = format!("\n{name}:");
        self.shared.state.lock().hidden_fields.push(line_start);
    }

    /// Closes all connections and rejects new ones.
    pub fn cut(&self) {
        self.shared.state.update(|state| state.refuse = true);
        self.close_connections();
    }

    /// Closes all current connections.
    pub fn close_connections(&self) {
        self.shared.state.update(State::close_connections);
    }

    /// Sends each new connection to one of `targets`, at random.
    pub fn balance(&self, targets: &[Address]) {
        self.shared.state.lock().targets = targets.to_vec();
    }

    /// Like `balance`, but also closes all current connections.
    pub fn switch_to(&self, targets: &[Address]) {
        self.shared.state.update(|state| {
            state.targets = targets.to_vec();
            state.close_connections();
        });
    }

    /// Clears all faults and delivers any delayed data.
    pub fn restore(&self) {
        self.shared.state.update(|state| {
            state.refuse = false;
            state.stall_requests = false;
            state.stall_replies = false;
            state.lose_reply_to = None;
            state.request_rate = None;
            state.rewrite = None;
            state.hold_at = None;
            state.holding = false;
        });
    }

    /// Delivers the next request containing `pattern`, then closes its connection without
    /// delivering the reply.
    pub fn lose_reply_to(&self, pattern: &[u8]) {
        self.shared
            .state
            .update(|state| state.lose_reply_to = Some(pattern.to_vec()));
    }

    /// Calls `lose_reply_to` and waits for the reply to be dropped. Returns false on timeout.
    pub fn lose_next_reply_to(&self, pattern: &[u8], timeout: Duration) -> bool {
        let before = self.lost_replies();
        self.lose_reply_to(pattern);
        let lost = self
            .shared
            .state
            .wait_for(timeout, |state| (state.lost_replies > before).then_some(()));
        lost.is_some()
    }

    /// Returns the number of replies dropped by `lose_reply_to`.
    pub fn lost_replies(&self) -> usize {
        self.shared.state.lock().lost_replies
    }

    /// Waits until `n` replies have been dropped in total.
    pub fn wait_lost_replies(&self, n: usize) {
        self.shared
            .state
            .wait_for(DEADLINE, |state| (state.lost_replies >= n).then_some(()))
            .unwrap_or_else(|| {
                panic!(
                    "timed out with only {} of {n} replies dropped",
                    self.lost_replies()
                )
            });
    }

    /// Returns the number of connections that were not refused.
    pub fn connections(&self) -> usize {
        self.shared.state.lock().connections
    }

    /// Returns the number of socket reads from clients. One read may contain several pipelined
    /// commands.
    pub fn requests(&self) -> usize {
        self.shared.requests.load(Ordering::SeqCst)
    }
}

impl Drop for FaultRelay {
    fn drop(&mut self) {
        self.shared.stopped.store(1, Ordering::SeqCst);
        let _ = TcpStream::connect(self.address);
        self.cut();
    }
}

/// Spawns one thread per direction to copy data and apply the active faults.
fn relay_connection(shared: &Arc<Shared>, client: TcpStream, server: Socket) {
    let generation = shared.state.update(|state| {
        state.handles.push(Socket::Tcp(client.try_clone().unwrap()));
        state.handles.push(server.try_clone());
        state.generation
    });
    let drop_reply = Arc::new(Watched::new(false));
    let (mut from_client, mut to_server) = (client.try_clone().unwrap(), server.try_clone());
    let (requests, drop_reply_setter) = (Arc::clone(shared), Arc::clone(&drop_reply));
    thread::spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(n @ 1..) = from_client.read(&mut buffer) {
            requests.requests.fetch_add(1, Ordering::SeqCst);
            let script_latch = requests.state.update(|state| {
                let script_latch = state
                    .hold_at
                    .as_ref()
                    .is_some_and(|pattern| find(&buffer[..n], pattern).is_some());
                if script_latch {
                    state.hold_at = None;
                    state.holding = true;
                }
                script_latch
            });
            let alive = requests.state.wait_for(DEADLINE * 10, |state| {
                if state.generation != generation {
                    return Some(false);
                }
                if state.stall_requests || script_latch && state.holding {
                    return None;
                }
                if state
                    .lose_reply_to
                    .as_ref()
                    .is_some_and(|pattern| find(&buffer[..n], pattern).is_some())
                {
                    state.lose_reply_to = None;
                    drop_reply_setter.update(|flag| *flag = true);
                }
                Some(true)
            });
            let request_rate = requests.state.lock().request_rate;
            if let Some(rate) = request_rate {
                thread::sleep(Duration::from_secs(n as u64) / rate);
            }
            let mut request = buffer[..n].to_vec();
            if let Some((pattern, replacement)) = &requests.state.lock().rewrite
                && let Some(at) = find(&request, pattern)
            {
                request.splice(at..at + pattern.len(), replacement.iter().copied());
            }
            if alive != Some(true) || to_server.write_all(&request).is_err() {
                break;
            }
        }
        to_server.shutdown(Shutdown::Both);
    });
    let mut from_server = delayed(server, shared.state.lock().reply_delay);
    let mut to_client = client;
    let replies = Arc::clone(shared);
    thread::spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(n @ 1..) = from_server.read(&mut buffer) {
            if *drop_reply.lock() {
                replies.state.update(|state| state.lost_replies += 1);
                break;
            }
            let alive = replies.state.wait_for(DEADLINE * 10, |state| {
                if state.generation != generation {
                    return Some(false);
                }
                (!state.stall_replies).then_some(true)
            });
            for line_start in &replies.state.lock().hidden_fields {
                while let Some(at) = find(&buffer[..n], line_start.as_bytes()) {
                    buffer[at + 1] = b'_';
                }
            }
            if alive != Some(true) || to_client.write_all(&buffer[..n]).is_err() {
                break;
            }
        }
        let _ = to_client.shutdown(Shutdown::Both);
    });
}

/// Returns a reader that yields each byte of `source` once `delay` has passed since its arrival.
fn delayed(mut source: Socket, delay: Duration) -> Box<dyn Read + Send> {
    if delay.is_zero() {
        return Box::new(source);
    }

    let (sender, chunks) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(n @ 1..) = source.read(&mut buffer) {
            let _ = sender.send((Instant::now() + delay, buffer[..n].to_vec()));
        }
    });

    let (reader, mut writer) = io::pipe().unwrap();
    thread::spawn(move || {
        for (due, chunk) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let _ = writer.write_all(&chunk);
        }
    });
    Box::new(reader)
}
