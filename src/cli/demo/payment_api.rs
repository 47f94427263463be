//! The demo's upstream: a payment API that ignores `Idempotency-Key` and charges on every request.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use axum::response::{IntoResponse, Response};
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::{
    net::{TcpListener, TcpSocket},
    sync::{Mutex, watch},
    task::JoinSet,
};

const MAX_BODY_BYTES: usize = 4096;
const BACKLOG: u32 = 128;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Behavior {
    /// Charges and responds immediately.
    Respond,
    /// Charges, then withholds the response until the behavior is changed.
    Stall,
    /// Charges, then closes the connection without responding.
    Crash,
    /// Closes the connection without charging.
    CrashBeforeCharge,
}

/// The running API. It stops with the runtime.
pub(super) struct PaymentApi {
    pub(super) address: SocketAddr,
    /// The request body of each charge.
    ledger: watch::Sender<Vec<Value>>,
    behavior: watch::Sender<Behavior>,
    /// The task that owns the listener. The set is empty during a restart.
    listening: Mutex<JoinSet<()>>,
}

impl PaymentApi {
    pub(super) async fn start() -> io::Result<Arc<Self>> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let api = Arc::new(Self {
            address: listener.local_addr()?,
            ledger: watch::Sender::default(),
            behavior: watch::Sender::new(Behavior::Respond),
            listening: Mutex::default(),
        });

        api.serve(listener).await;
        Ok(api)
    }

    async fn serve(self: &Arc<Self>, listener: TcpListener) {
        let accepting = listen(listener, Arc::clone(self));
        self.listening.lock().await.spawn(accepting);
    }

    /// Closes the listener. The returned socket reserves its port for [`Self::resume`].
    pub(super) async fn stop(&self) -> io::Result<TcpSocket> {
        self.listening.lock().await.shutdown().await;

        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(self.address)?;
        Ok(socket)
    }

    pub(super) async fn resume(self: &Arc<Self>, socket: TcpSocket) -> io::Result<()> {
        self.serve(socket.listen(BACKLOG)?).await;
        Ok(())
    }

    /// Returns how many times the API has charged the payment with this request body.
    pub(super) fn charges_of(&self, payment: &Value) -> usize {
        let ledger = self.ledger.borrow();
        ledger.iter().filter(|charge| *charge == payment).count()
    }

    pub(super) async fn wait_for_charge(&self, payment: &Value) {
        let mut receiver = self.ledger.subscribe();
        // The wait cannot fail, because the API owns the sender.
        let _ = receiver.wait_for(|ledger| ledger.contains(payment)).await;
    }

    /// Sets the behavior. Any value other than `Stall` also resumes stalled requests.
    pub(super) fn set_behavior(&self, behavior: Behavior) {
        self.behavior.send_replace(behavior);
    }

    async fn wait_while_stalled(&self) {
        let mut receiver = self.behavior.subscribe();
        // The wait cannot fail, because the API owns the sender.
        let _ = receiver
            .wait_for(|behavior| *behavior != Behavior::Stall)
            .await;
    }

    /// Adds `payment` to the ledger and returns its number, starting at 1.
    fn charge(&self, payment: Value) -> usize {
        let mut number = 0;
        self.ledger.send_modify(|ledger| {
            ledger.push(payment);
            number = ledger.len();
        });
        number
    }
}

async fn listen(listener: TcpListener, api: Arc<PaymentApi>) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };

        let api = Arc::clone(&api);
        let service = service_fn(move |request| handle(request, Arc::clone(&api)));
        // An idle connection would let requests reach the API after it has stopped.
        let connection = http1::Builder::new()
            .keep_alive(false)
            .serve_connection(TokioIo::new(stream), service);
        // The result is ignored, because the scenarios simulate crashes and client disconnects.
        tokio::spawn(connection);
    }
}

/// Handles one request. An error makes hyper close the connection without a response.
async fn handle(
    request: Request<Incoming>,
    api: Arc<PaymentApi>,
) -> Result<Response, &'static str> {
    match (request.method(), request.uri().path()) {
        (&Method::POST, "/payments") => pay(request, &api).await,
        (&Method::GET, "/payments") => {
            let listing = json!({ "payments": *api.ledger.borrow() });
            Ok(json_response(StatusCode::OK, &listing))
        }
        (&Method::GET, "/health") => Ok(StatusCode::OK.into_response()),
        _ => {
            let error = json!({ "error": "POST or GET /payments" });
            Ok(json_response(StatusCode::NOT_FOUND, &error))
        }
    }
}

async fn pay(request: Request<Incoming>, api: &PaymentApi) -> Result<Response, &'static str> {
    const CRASH: &str = "simulated crash";

    let payment = read_json(request.into_body()).await.unwrap_or_default();
    let Some(amount) = payment["amount"].as_u64() else {
        let error = json!({ "error": "send {\"amount\": 4200}" });
        return Ok(json_response(StatusCode::BAD_REQUEST, &error));
    };

    let behavior = *api.behavior.borrow();
    let number = match behavior {
        Behavior::Respond => api.charge(payment),
        Behavior::Stall => {
            let number = api.charge(payment);
            api.wait_while_stalled().await;
            number
        }
        Behavior::Crash => {
            api.charge(payment);
            return Err(CRASH);
        }
        Behavior::CrashBeforeCharge => return Err(CRASH),
    };

    let receipt = json!({ "payment": number, "amount": amount, "status": "paid" });
    Ok(json_response(StatusCode::CREATED, &receipt))
}

async fn read_json(body: Incoming) -> Option<Value> {
    let collected = Limited::new(body, MAX_BODY_BYTES).collect().await.ok()?;
    serde_json::from_slice(&collected.to_bytes()).ok()
}

fn json_response(status: StatusCode, body: &Value) -> Response {
    let headers = [(header::CONTENT_TYPE, "application/json")];
    (status, headers, format!("{body}\n")).into_response()
}
