//! The demo's upstream: a payment API that ignores `Idempotency-Key` and charges on every request.

use std::{io, net::SocketAddr, sync::Arc};

use axum::response::{IntoResponse, Response};
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::watch};

/// How the API handles a payment.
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
}

impl PaymentApi {
    /// Starts the API on a free loopback port.
    pub(super) async fn start() -> io::Result<Arc<Self>> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (ledger, behavior) = (
            watch::Sender::default(),
            watch::Sender::new(Behavior::Respond),
        );
        let api = Arc::new(Self {
            address: listener.local_addr()?,
            ledger,
            behavior,
        });
        tokio::spawn(listen(listener, Arc::clone(&api)));
        Ok(api)
    }

    pub(super) fn charge_count(&self) -> usize {
        self.ledger.borrow().len()
    }

    /// Waits until the ledger has at least `payments` entries.
    pub(super) async fn wait_for_charges(&self, payments: usize) {
        // Cannot fail, because the API owns the sender.
        let _ = self
            .ledger
            .subscribe()
            .wait_for(|ledger| ledger.len() >= payments)
            .await;
    }

    /// Sets the behavior. Any value other than `Stall` also resumes stalled requests.
    pub(super) fn set_behavior(&self, behavior: Behavior) {
        self.behavior.send_replace(behavior);
    }
}

async fn listen(listener: TcpListener, api: Arc<PaymentApi>) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            continue;
        };
        let api = Arc::clone(&api);
        let service = service_fn(move |request| handle(request, Arc::clone(&api)));
        // Errors are expected: the scenarios simulate crashes and client disconnects.
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

/// An error makes hyper close the connection without a response.
async fn handle(
    request: Request<Incoming>,
    api: Arc<PaymentApi>,
) -> Result<Response, &'static str> {
    match (request.method(), request.uri().path()) {
        (&Method::POST, "/payments") => pay(request, &api).await,
        (&Method::GET, "/payments") => Ok(json_response(
            StatusCode::OK,
            &json!({ "payments": *api.ledger.borrow() }),
        )),
        _ => Ok(json_response(
            StatusCode::NOT_FOUND,
            &json!({ "error": "POST or GET /payments" }),
        )),
    }
}

async fn pay(request: Request<Incoming>, api: &PaymentApi) -> Result<Response, &'static str> {
    let body = Limited::new(request.into_body(), 4096)
        .collect()
        .await
        .map(|body| body.to_bytes())
        .unwrap_or_default();
    let payment: Value = serde_json::from_slice(&body).unwrap_or_default();
    let Some(amount) = payment["amount"].as_u64() else {
        return Ok(json_response(
            StatusCode::BAD_REQUEST,
            &json!({ "error": "send {\"amount\": 4200}" }),
        ));
    };
    let behavior = *api.behavior.borrow();
    let mut number = 0;
    if behavior != Behavior::CrashBeforeCharge {
        api.ledger.send_modify(|ledger| {
            ledger.push(payment);
            number = ledger.len();
        });
    }
    match behavior {
        Behavior::Respond => {}
        // Cannot fail, because the API owns the sender.
        Behavior::Stall => drop(
            api.behavior
                .subscribe()
                .wait_for(|behavior| *behavior != Behavior::Stall)
                .await,
        ),
        Behavior::Crash | Behavior::CrashBeforeCharge => return Err("simulated crash"),
    }
    Ok(json_response(
        StatusCode::CREATED,
        &json!({ "payment": number, "amount": amount, "status": "paid" }),
    ))
}

fn json_response(status: StatusCode, body: &Value) -> Response {
    (
        status,
        [(header::CONTENT_TYPE, "application/json")],
        format!("{body}\n"),
    )
        .into_response()
}
