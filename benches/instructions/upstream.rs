//! A stub API that returns a fixed response. Requests to `/held` block until they are released.
//! Health checks are not counted.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Condvar, Mutex, PoisonError},
    thread,
};

use crate::{Result, client::header_value, idle::IdleWaiter};

#[derive(Clone)]
pub(crate) struct Upstream {
    pub(crate) address: SocketAddr,
    response: String,
    state: Arc<(Mutex<State>, Condvar)>,
}

#[derive(Default)]
struct State {
    idle_waiter: Option<IdleWaiter>,
    connection_count: u32,
    request_count: u32,
    released: u32,
}

impl Upstream {
    pub(crate) fn start(response: String) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let upstream = Self {
            address: listener.local_addr()?,
            response,
            state: Arc::default(),
        };
        let server = upstream.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = server.clone();
                // The thread exits when the proxy closes the connection.
                thread::spawn(move || server.serve(stream));
            }
        });
        Ok(upstream)
    }

    /// Delays each later response until the proxy is idle.
    pub(crate) fn set_idle_waiter(&self, idle_waiter: IdleWaiter) {
        self.update(|state| state.idle_waiter = Some(idle_waiter));
    }

    pub(crate) fn connection_count(&self) -> u32 {
        self.state
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .connection_count
    }

    pub(crate) fn request_count(&self) -> u32 {
        self.state
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .request_count
    }

    /// Blocks until `request_count` requests have arrived.
    pub(crate) fn wait_for(&self, request_count: u32) {
        self.wait(|state| state.request_count >= request_count);
    }

    /// Releases the request blocked on `/held`.
    pub(crate) fn release(&self) {
        self.update(|state| state.released += 1);
    }

    fn wait(&self, until: impl Fn(&State) -> bool) {
        let (state, changed) = &*self.state;
        let state = state.lock().unwrap_or_else(PoisonError::into_inner);
        drop(changed.wait_while(state, |state| !until(state)));
    }

    fn update(&self, update: impl FnOnce(&mut State)) {
        update(&mut self.state.0.lock().unwrap_or_else(PoisonError::into_inner));
        self.state.1.notify_all();
    }

    fn serve(&self, stream: TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        let mut stream = BufReader::new(stream);
        let mut is_new_connection = true;
        loop {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                if stream.read_line(&mut head)? == 0 {
                    return Ok(());
                }
            }
            if head.starts_with("GET /health ") {
                stream
                    .get_mut()
                    .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")?;
                continue;
            }

            let length = header_value(&head, "content-length").map_or(Ok(0), str::parse)?;
            stream.read_exact(&mut vec![0; length])?;
            let (mut idle_waiter, mut released) = (None, 0);
            self.update(|state| {
                (idle_waiter, released) = (state.idle_waiter, state.released);
                state.request_count += 1;
                state.connection_count += u32::from(is_new_connection);
            });
            is_new_connection = false;
            if head.starts_with("POST /held ") {
                self.wait(|state| state.released > released);
            }
            if let Some(idle_waiter) = idle_waiter {
                idle_waiter.wait();
            }
            stream.get_mut().write_all(self.response.as_bytes())?;
        }
    }
}
