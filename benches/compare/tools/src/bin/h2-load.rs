//! An HTTP/2 load generator for `benches/run`, with concurrent streams on one plaintext connection.
//! It sends the same requests and prints the same JSON as `load.lua` does with wrk.
//!
//! Usage: `h2-load HOST PATH KEYS PREFIX STREAMS SECONDS`, where `KEYS` is `none`, `new` or the
//! number of keys to cycle through.

use std::{
    env,
    error::Error,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::{
    HeaderName, HeaderValue, Request, StatusCode, Uri,
    header::{AUTHORIZATION, CONTENT_TYPE},
};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{net::TcpStream, task::JoinSet, time::timeout};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const BODY: &str = concat!(
    r#"{"amount":1999,"currency":"EUR","reference":"order-000000000001","#,
    r#""note":"one hundred bytes of json"}"#
);
const KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// How long to wait for outstanding responses after the run ends.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

fn main() -> ExitCode {
    match run(env::args().skip(1).collect()) {
        Ok(line) => {
            println!("RESULT {line}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("h2-load: {error}");
            ExitCode::FAILURE
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn run(arguments: Vec<String>) -> Result<serde_json::Value> {
    let [host, path, keys, prefix, streams, seconds] = arguments.as_slice() else {
        return Err("usage: h2-load HOST PATH KEYS PREFIX STREAMS SECONDS".into());
    };
    let stream = TcpStream::connect(host).await?;
    stream.set_nodelay(true)?;
    let (sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    // Connection errors are reported through `send_request`.
    tokio::spawn(connection);
    let started = Instant::now();
    let workload = Arc::new(Workload {
        uri: format!("http://{host}{path}").parse()?,
        keys: KeyMode::parse(keys)?,
        prefix: prefix.clone(),
        sent: AtomicU64::new(0),
        end: started + Duration::from_secs(seconds.parse()?),
    });
    let mut streams: JoinSet<_> = (0..streams.parse::<u32>()?)
        .map(|_| Arc::clone(&workload).run_stream(sender.clone()))
        .collect();
    let mut total = Stats::default();
    let time_limit = workload.end - started + DRAIN_TIMEOUT;
    while let Some(result) = timeout(time_limit, streams.join_next()).await? {
        total.extend(result??);
    }
    if let Some(error) = total.transport_errors.first() {
        eprintln!("h2-load: first transport error: {error:?}");
    }
    Ok(total.summary(started.elapsed()))
}

/// How idempotency keys are assigned to requests.
enum KeyMode {
    None,
    New,
    Cycle(u64),
}

impl KeyMode {
    fn parse(text: &str) -> Result<Self> {
        Ok(match text {
            "none" => Self::None,
            "new" => Self::New,
            count => Self::Cycle(count.parse()?),
        })
    }
}

/// State shared by all streams.
struct Workload {
    uri: Uri,
    keys: KeyMode,
    prefix: String,
    sent: AtomicU64,
    end: Instant,
}

impl Workload {
    /// Sends requests until `end`. The last one is awaited, so that the count matches the
    /// upstream's.
    async fn run_stream(self: Arc<Self>, mut sender: SendRequest<Full<Bytes>>) -> Result<Stats> {
        let mut stats = Stats::default();
        let mut started = Instant::now();
        while started < self.end {
            match send(&mut sender, self.request()?).await {
                Ok(status) => stats.error_responses += u64::from(status.as_u16() >= 400),
                Err(error) => {
                    // Later requests on this connection would probably fail too.
                    stats.transport_errors.push(error);
                    break;
                }
            }
            let now = Instant::now();
            stats
                .latencies_us
                .push(now.duration_since(started).as_micros().try_into()?);
            started = now;
        }
        Ok(stats)
    }

    fn request(&self) -> Result<Request<Full<Bytes>>> {
        let mut request = Request::post(self.uri.clone())
            .header(
                AUTHORIZATION,
                HeaderValue::from_static("Bearer 0123456789abcdef"),
            )
            .header(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let sent = self.sent.fetch_add(1, Ordering::Relaxed) + 1;
        let number = match self.keys {
            KeyMode::None => None,
            KeyMode::New => Some(sent),
            KeyMode::Cycle(count) => Some(sent % count),
        };
        if let Some(number) = number {
            request = request.header(KEY, format!("{}{number}", self.prefix));
        }
        Ok(request.body(Full::from(BODY))?)
    }
}

async fn send(
    sender: &mut SendRequest<Full<Bytes>>,
    request: Request<Full<Bytes>>,
) -> hyper::Result<StatusCode> {
    let mut response = sender.send_request(request).await?;
    while let Some(frame) = response.frame().await {
        frame?;
    }
    Ok(response.status())
}

#[derive(Default)]
struct Stats {
    latencies_us: Vec<u32>,
    error_responses: u64,
    transport_errors: Vec<hyper::Error>,
}

impl Stats {
    fn extend(&mut self, other: Self) {
        self.latencies_us.extend(other.latencies_us);
        self.error_responses += other.error_responses;
        self.transport_errors.extend(other.transport_errors);
    }

    fn summary(mut self, elapsed: Duration) -> serde_json::Value {
        self.latencies_us.sort_unstable();
        let percentile = |percent: usize| {
            self.latencies_us
                .get(self.latencies_us.len() * percent / 100)
        };
        serde_json::json!({
            "requests": self.latencies_us.len(),
            "us": elapsed.as_micros() as u64,
            "p50": percentile(50),
            "p99": percentile(99),
            "error_responses": self.error_responses,
            "transport_errors": self.transport_errors.len(),
        })
    }
}
