//! A blocking HTTP/1.1 client that sends exact bytes and preserves every byte it receives.

use std::{
    io::Write,
    net::Shutdown,
    thread,
    time::{Duration, Instant},
};

use super::{
    disconnect,
    http1::{Address, DEADLINE, Framing, Head, Headers, MessageReader, ReadBody, Socket, values},
};

/// The default `Host` of test requests.
pub const HOST: &str = "api.test";

/// A request builder. Headers are sent in insertion order, without validation.
#[derive(Clone, Debug)]
pub struct Req {
    method: String,
    target: String,
    headers: Headers,
    /// The content, without framing.
    pub body: Vec<u8>,
    chunked: bool,
}

impl Req {
    pub fn new(method: &str, target: &str) -> Self {
        Self {
            method: method.to_owned(),
            target: target.to_owned(),
            headers: vec![("Host".to_owned(), HOST.to_owned())],
            body: Vec::new(),
            chunked: false,
        }
    }

    pub fn get(target: &str) -> Self {
        Self::new("GET", target)
    }

    /// Builds a POST with a small JSON body.
    pub fn post(target: &str) -> Self {
        Self::new("POST", target)
            .header("Content-Type", "application/json")
            .body(r#"{"amount":1}"#)
    }

    /// Builds the standard protected request: `POST /pay` from caller `a` with this idempotency
    /// key.
    pub fn pay(key: &str) -> Self {
        Self::post("/pay").auth("a").key(key)
    }

    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    pub fn without(mut self, name: &str) -> Self {
        self.headers.retain(|(n, _)| !n.eq_ignore_ascii_case(name));
        self
    }

    pub fn host(self, host: &str) -> Self {
        self.without("host").header("Host", host)
    }

    /// Adds `Idempotency-Key`, quoted as a structured-field string.
    pub fn key(self, key: &str) -> Self {
        self.header("Idempotency-Key", &format!("\"{key}\""))
    }

    pub fn auth(self, token: &str) -> Self {
        self.without("authorization")
            .header("Authorization", &format!("Bearer {token}"))
    }

    pub fn body(mut self, body: impl Into<Vec<u8>>) -> Self {
        self.body = body.into();
        self
    }

    /// Sends the body as a single chunk, without `Content-Length`.
    pub fn chunked(mut self) -> Self {
        self.chunked = true;
        self
    }

    /// Serializes the request line and headers, adding `Content-Length` or `Transfer-Encoding` as
    /// needed.
    pub fn head_bytes(&self) -> Vec<u8> {
        let mut head = format!("{} {} HTTP/1.1\r\n", self.method, self.target).into_bytes();
        for (name, value) in &self.headers {
            head.extend_from_slice(format!("{name}: ").as_bytes());
            // Latin-1 lets a test put any byte in a header value.
            head.extend(value.chars().map(|c| u8::try_from(u32::from(c)).unwrap()));
            head.extend_from_slice(b"\r\n");
        }
        let has_framing = self.headers.iter().any(|(n, _)| {
            n.eq_ignore_ascii_case("content-length") || n.eq_ignore_ascii_case("transfer-encoding")
        });
        if self.chunked {
            head.extend_from_slice(b"Transfer-Encoding: chunked\r\n");
        } else if !has_framing
            && (!self.body.is_empty() || self.method == "POST" || self.method == "PATCH")
        {
            head.extend_from_slice(format!("Content-Length: {}\r\n", self.body.len()).as_bytes());
        }
        head.extend_from_slice(b"\r\n");
        head
    }

    /// Serializes the head and the body.
    pub fn bytes(&self) -> Vec<u8> {
        let mut bytes = self.head_bytes();
        if self.chunked {
            if !self.body.is_empty() {
                bytes.extend_from_slice(format!("{:x}\r\n", self.body.len()).as_bytes());
                bytes.extend_from_slice(&self.body);
                bytes.extend_from_slice(b"\r\n");
            }
            bytes.extend_from_slice(b"0\r\n\r\n");
        } else {
            bytes.extend_from_slice(&self.body);
        }
        bytes
    }

    /// Sends the request on a new connection and reads the response.
    pub fn send(&self, address: &Address) -> Response {
        let mut client = Client::connect(address);
        client.send(&self.bytes());
        client.response_to(&self.method)
    }

    /// Sends the request on a new connection and returns the connection without reading the
    /// response.
    pub fn begin(&self, address: &Address) -> Client {
        let mut client = Client::connect(address);
        client.send(&self.bytes());
        client
    }
}

/// A final response, exactly as received.
#[derive(Clone, Debug)]
pub struct Response {
    pub status: u16,
    pub head: Head,
    pub body: Vec<u8>,
    pub trailers: Headers,
    /// False if the body was truncated.
    pub complete: bool,
    /// The 1xx responses that preceded this one.
    pub interim: Vec<Head>,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.value(name)
    }

    pub fn headers(&self, name: &str) -> Vec<&str> {
        self.head.values(name)
    }

    pub fn has_header(&self, name: &str) -> bool {
        !self.headers(name).is_empty()
    }

    pub fn headers_except_date(&self) -> Headers {
        self.head
            .headers
            .iter()
            .filter(|(name, _)| !name.eq_ignore_ascii_case("date"))
            .cloned()
            .collect()
    }

    /// Returns the `Idempotency-Status` header, or an empty string if it is absent.
    pub fn idempotency_status(&self) -> &str {
        self.header("idempotency-status").unwrap_or_default()
    }

    pub fn is_replay(&self) -> bool {
        self.header("idempotent-replayed") == Some("true")
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error} in {self:?}"))
    }

    /// Returns the problem type without its URN prefix, or an empty string if the body is not a
    /// problem document.
    pub fn problem_type(&self) -> String {
        let is_json = matches!(
            self.header("content-type"),
            Some("application/json" | "application/problem+json")
        );
        let document = serde_json::from_slice::<serde_json::Value>(&self.body).unwrap_or_default();

        // The API's own JSON has the same media type.
        match document["type"].as_str() {
            Some(kind) if is_json && document["error"]["code"].is_string() => {
                kind.trim_prefix("urn:oncegate:problem:").to_owned()
            }
            Some(_) | None => String::new(),
        }
    }

    /// Returns the status code, problem type and `Idempotency-Status`.
    pub fn summary(&self) -> (u16, String, String) {
        (
            self.status,
            self.problem_type(),
            self.idempotency_status().to_owned(),
        )
    }

    /// Asserts that this is the API's response to a first execution.
    #[track_caller]
    pub fn assert_executed(&self, status: u16) -> &Self {
        self.assert_marked(status, "executed")
    }

    /// Asserts that this is the API's stored response.
    #[track_caller]
    pub fn assert_replayed(&self, status: u16) -> &Self {
        self.assert_marked(status, "replayed")
    }

    /// Asserts that this is a response of the API that has released the key.
    #[track_caller]
    pub fn assert_released(&self, status: u16) -> &Self {
        self.assert_marked(status, "released")
    }

    /// Asserts that this is no problem document, and has this `Idempotency-Status`.
    #[track_caller]
    pub fn assert_marked(&self, status: u16, idempotency_status: &str) -> &Self {
        self.assert_summary(status, "", idempotency_status)
    }

    /// Asserts that this is no problem document, and has no `Idempotency-Status`.
    #[track_caller]
    pub fn assert_unmarked(&self, status: u16) -> &Self {
        self.assert_summary(status, "", "")
    }

    /// Asserts that this is a problem document of this type, with this `Idempotency-Status`.
    #[track_caller]
    pub fn assert_problem(
        &self,
        status: u16,
        problem_type: &str,
        idempotency_status: &str,
    ) -> &Self {
        assert!(!problem_type.is_empty(), "a problem has a type");
        self.assert_summary(status, problem_type, idempotency_status)
    }

    /// Asserts that this is a problem document of this type, without `Idempotency-Status`.
    #[track_caller]
    pub fn assert_unmarked_problem(&self, status: u16, problem_type: &str) -> &Self {
        self.assert_problem(status, problem_type, "")
    }

    /// Asserts the three values of [`Self::summary`], for a test that takes them from a table.
    #[track_caller]
    pub fn assert_summary(
        &self,
        status: u16,
        problem_type: &str,
        idempotency_status: &str,
    ) -> &Self {
        let expected = (
            status,
            problem_type.to_owned(),
            idempotency_status.to_owned(),
        );
        assert_eq!(
            self.summary(),
            expected,
            "(status, problem, Idempotency-Status) of {self:#?}"
        );
        self
    }
}

/// A connection to the proxy.
#[derive(Debug)]
pub struct Client {
    reader: MessageReader,
}

impl Client {
    pub fn connect(address: &Address) -> Self {
        let socket = address
            .connect()
            .unwrap_or_else(|error| panic!("cannot connect to {address:?}: {error}"));
        Self {
            reader: MessageReader::new(socket),
        }
    }

    pub fn from_socket(socket: Socket) -> Self {
        Self {
            reader: MessageReader::new(socket),
        }
    }

    /// Writes `bytes` and returns whether that succeeded. The proxy may legitimately respond and
    /// close before the write completes.
    pub fn send(&mut self, bytes: &[u8]) -> bool {
        self.reader.socket_mut().write_all(bytes).is_ok()
    }

    /// Reads the next response. Use `response_to` for HEAD requests.
    pub fn response(&mut self) -> Response {
        self.response_to("GET")
    }

    /// Reads the response to a request that used `method`.
    pub fn response_to(&mut self, method: &str) -> Response {
        self.try_response_to(method).unwrap_or_else(|| {
            let received = self.reader.received();
            let received = super::http1::latin1(&received.lock().unwrap());
            panic!("no response; bytes received on this connection: {received:?}")
        })
    }

    /// Reads the next response, or returns `None` if the connection closes or times out first.
    pub fn try_response_to(&mut self, method: &str) -> Option<Response> {
        let (head, interim) = self.final_head()?;
        let status = status_of(&head);
        let bodyless = method == "HEAD" || matches!(status, 101 | 204 | 304);
        let framing = if bodyless {
            Framing::Length(0)
        } else if head.is_chunked() {
            Framing::Chunked
        } else {
            match head.value("content-length") {
                Some(length) => Framing::Length(length.parse().unwrap()),
                None => Framing::UntilClose,
            }
        };
        let ReadBody {
            bytes,
            trailers,
            complete,
        } = self.reader.body(framing);
        Some(Response {
            status,
            head,
            body: bytes,
            trailers,
            complete,
            interim,
        })
    }

    /// Reads the head of the final response and any 1xx responses before it.
    pub fn final_head(&mut self) -> Option<(Head, Vec<Head>)> {
        let mut interim = Vec::new();
        loop {
            let head = self.reader.head()?;
            match status_of(&head) {
                101 => return Some((head, interim)),
                100..=199 => interim.push(head),
                _ => return Some((head, interim)),
            }
        }
    }

    /// Reads the next response head, which may be a 1xx.
    pub fn next_head(&mut self) -> Option<Head> {
        self.reader.head()
    }

    /// Reads up to and including `pattern`.
    pub fn read_until(&mut self, pattern: &[u8]) -> Vec<u8> {
        self.reader.read_until(pattern)
    }

    pub fn read_exactly(&mut self, n: usize) -> Vec<u8> {
        self.reader.read_exactly(n)
    }

    /// Reads until the connection closes or times out. Returns the bytes and whether it closed.
    pub fn read_to_end(&mut self) -> (Vec<u8>, bool) {
        while self.reader.fill() {}
        let rest = self.reader.take_buffered();
        (rest, self.reader.is_eof())
    }

    /// Asserts that the proxy closes the connection without sending more data.
    #[track_caller]
    pub fn expect_closed(&mut self) {
        let (rest, closed) = self.read_to_end();
        assert!(closed, "the proxy did not close the connection");
        assert!(
            rest.is_empty(),
            "unexpected bytes after the response: {:?}",
            super::http1::latin1(&rest)
        );
    }

    /// Returns whether the connection stays open and receives no data for `duration`.
    pub fn is_silent_for(&mut self, duration: Duration) -> bool {
        let deadline = Instant::now() + duration;
        let mut remaining = duration;
        let mut is_silent = true;
        // Socket timeouts are measured in kernel ticks and can expire slightly early.
        while is_silent && !remaining.is_zero() {
            self.reader.socket().set_read_timeout(Some(remaining));
            is_silent = !self.reader.fill() && !self.reader.is_eof();
            remaining = deadline.saturating_duration_since(Instant::now());
        }
        self.reader.socket().set_read_timeout(Some(DEADLINE));
        is_silent
    }

    /// Sends another request on this connection and panics unless it gets a response.
    #[track_caller]
    pub fn expect_usable(&mut self, request: &Req) -> Response {
        self.send(&request.bytes());
        self.response_to(&request.method)
    }

    /// Sends TLS `close_notify` and shuts down the write half.
    pub fn close_notify(&mut self) {
        self.reader.socket_mut().close_notify();
    }

    /// Shuts down the write half.
    pub fn half_close(&self) {
        self.reader.socket().shutdown(Shutdown::Write);
    }

    /// Closes the connection with a TCP RST.
    pub fn reset(self) {
        disconnect::reset(self.reader.socket());
    }

    /// Stops recording and returns the buffered bytes and the socket. Use this for very large
    /// bodies.
    pub fn raw_socket(&mut self) -> (Vec<u8>, &mut Socket) {
        self.reader.skip_recording = true;
        (self.reader.take_buffered(), self.reader.socket_mut())
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        disconnect::close(self.reader.socket());
    }
}

fn status_of(head: &Head) -> u16 {
    head.start_line
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok())
        .unwrap_or_else(|| panic!("not a status line: {:?}", head.start_line))
}

/// Runs `job` on `n` threads that start together, and returns the results in index order.
pub fn parallel<T: Send>(n: usize, job: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let start = std::sync::Barrier::new(n);
    thread::scope(|scope| {
        let threads: Vec<_> = (0..n)
            .map(|index| {
                let (job, start) = (&job, &start);
                scope.spawn(move || {
                    start.wait();
                    job(index)
                })
            })
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    })
}

/// Runs `job` on a new thread.
pub fn in_background<T: Send + 'static>(
    job: impl FnOnce() -> T + Send + 'static,
) -> thread::JoinHandle<T> {
    thread::spawn(job)
}

/// Returns all values of the trailer `name`.
pub fn trailer<'a>(response: &'a Response, name: &str) -> Vec<&'a str> {
    values(&response.trailers, name)
}
