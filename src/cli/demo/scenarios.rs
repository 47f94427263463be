//! The demo's scenarios and their checks.
//!
//! The API withholds its response until the scenario releases it, so timeouts and overlaps are deterministic. A
//! response of `None` means that the client received none.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use tokio::task::JoinSet;

use super::{
    BoxError, Printer, Step,
    payment_api::{Behavior, PaymentApi},
};
use crate::http_client::{HttpClient, Limits, RequestError};

const CONCURRENT_REQUESTS: usize = 50;
/// How long the client waits in the lost-response scenarios.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(300);

pub(super) async fn run_all(printer: &mut Printer, api: &PaymentApi, proxy: &str) -> Result<(), BoxError> {
    printer.heading("WITHOUT ONCEGATE");
    lost_response_without_proxy(printer, api).await?;
    printer.heading("WITH ONCEGATE");
    lost_response(printer, api, proxy).await?;
    reused_key(printer, api, proxy).await?;
    concurrent_duplicates(printer, api, proxy).await?;
    api_crash(printer, api, proxy).await
}

/// The API ignores the key, so a retry after a lost response charges twice.
async fn lost_response_without_proxy(printer: &mut Printer, api: &PaymentApi) -> Result<(), BoxError> {
    let payment = PaymentRequest { address: api.address().to_string(), key: "order-1001", amount: 4200 };
    let before = api.charge_count();
    api.set_behavior(Behavior::Stall);
    let first = payment.send_until(time_out_after_charge(api, before + 1)).await?;
    api.set_behavior(Behavior::Respond);
    printer.step(&Step {
        action: "Pay 42.00, response is lost",
        response: describe(first.as_ref()),
        charges: api.charge_count() - before,
        note: "",
        passed: first.is_none() && api.charge_count() - before == 1,
    });
    let retry = payment.send().await?;
    printer.step(&Step {
        action: "Retry with the same key",
        response: describe(retry.as_ref()),
        charges: api.charge_count() - before,
        note: "charged twice",
        passed: has_summary(retry.as_ref(), "201") && api.charge_count() - before == 2,
    });
    Ok(())
}

/// Through oncegate, the retry receives the stored response.
async fn lost_response(printer: &mut Printer, api: &PaymentApi, proxy: &str) -> Result<(), BoxError> {
    let payment = PaymentRequest { address: proxy.to_owned(), key: "order-1002", amount: 4200 };
    let before = api.charge_count();
    api.set_behavior(Behavior::Stall);
    let first = payment.send_until(time_out_after_charge(api, before + 1)).await?;
    printer.step(&Step {
        action: "Pay 42.00, response is lost",
        response: describe(first.as_ref()),
        charges: api.charge_count() - before,
        note: "",
        passed: first.is_none() && api.charge_count() - before == 1,
    });
    let early = payment.send().await?;
    printer.step(&Step {
        action: "Retry while the API is still working",
        response: describe(early.as_ref()),
        charges: api.charge_count() - before,
        note: "not forwarded",
        passed: has_summary(early.as_ref(), "409 in-progress")
            && early.as_ref().is_some_and(|response| response.retry_after.is_some())
            && api.charge_count() - before == 1,
    });
    api.set_behavior(Behavior::Respond);
    let retry = retry_while_in_progress(&payment, early).await?;
    printer.step(&Step {
        action: "Retry after waiting",
        response: describe(retry.as_ref()),
        charges: api.charge_count() - before,
        note: "charged once",
        passed: is_replay(retry.as_ref()) && api.charge_count() - before == 1,
    });
    Ok(())
}

/// Reusing a key with a different amount is rejected with 422.
async fn reused_key(printer: &mut Printer, api: &PaymentApi, proxy: &str) -> Result<(), BoxError> {
    let payment = PaymentRequest { address: proxy.to_owned(), key: "order-1002", amount: 9900 };
    let before = api.charge_count();
    let response = payment.send().await?;
    printer.step(&Step {
        action: "Reuse the key to pay 99.00",
        response: describe(response.as_ref()),
        charges: api.charge_count() - before,
        note: "rejected",
        passed: has_summary(response.as_ref(), "422 key-reused") && api.charge_count() == before,
    });
    Ok(())
}

/// Sends identical requests concurrently. The API stalls the first until all the others have received 409.
async fn concurrent_duplicates(printer: &mut Printer, api: &PaymentApi, proxy: &str) -> Result<(), BoxError> {
    let payment = PaymentRequest { address: proxy.to_owned(), key: "order-1003", amount: 4200 };
    let before = api.charge_count();
    api.set_behavior(Behavior::Stall);
    let mut requests: JoinSet<Result<Option<PaymentResponse>, BoxError>> = JoinSet::new();
    for _ in 0..CONCURRENT_REQUESTS {
        let payment = payment.clone();
        requests.spawn(async move { payment.send().await });
    }
    let mut rejected = Vec::new();
    while rejected.len() < CONCURRENT_REQUESTS - 1 {
        let Some(response) = requests.join_next().await else { break };
        rejected.push(response??);
    }
    api.set_behavior(Behavior::Respond);
    let winner = if let Some(response) = requests.join_next().await { response?? } else { None };
    let conflicts = rejected.iter().filter(|response| has_summary(response.as_ref(), "409 in-progress")).count();
    printer.step(&Step {
        action: "Send a new payment 50 times at once",
        response: format!("1 x {}, {conflicts} x 409 in-progress", summary(winner.as_ref())),
        charges: api.charge_count() - before,
        note: "charged once",
        passed: has_summary(winner.as_ref(), "201 executed")
            && conflicts == CONCURRENT_REQUESTS - 1
            && api.charge_count() - before == 1,
    });
    let mut retries: JoinSet<Result<Option<PaymentResponse>, BoxError>> = JoinSet::new();
    for _ in 1..CONCURRENT_REQUESTS {
        let payment = payment.clone();
        retries.spawn(async move { payment.send().await });
    }
    let mut replays = 0;
    while let Some(response) = retries.join_next().await {
        let response = response??;
        let same = response.as_ref().map(|response| &response.body) == winner.as_ref().map(|response| &response.body);
        replays += usize::from(is_replay(response.as_ref()) && same);
    }
    printer.step(&Step {
        action: "Retry the 49 duplicates",
        response: format!("{replays} x 201 replayed, identical bodies"),
        charges: api.charge_count() - before,
        note: "charged once",
        passed: replays == CONCURRENT_REQUESTS - 1 && api.charge_count() - before == 1,
    });
    Ok(())
}

/// The API crashes after charging but before responding. The outcome is unknown, so oncegate blocks the retry.
async fn api_crash(printer: &mut Printer, api: &PaymentApi, proxy: &str) -> Result<(), BoxError> {
    let payment = PaymentRequest { address: proxy.to_owned(), key: "order-1004", amount: 4200 };
    let before = api.charge_count();
    api.set_behavior(Behavior::Crash);
    let first = payment.send().await?;
    api.set_behavior(Behavior::Respond);
    printer.step(&Step {
        action: "Pay, API crashes before responding",
        response: describe(first.as_ref()),
        charges: api.charge_count() - before,
        note: "held for review",
        passed: has_summary(first.as_ref(), "502 outcome-unknown") && api.charge_count() - before == 1,
    });
    let retry = payment.send().await?;
    printer.step(&Step {
        action: "Retry after the API recovers",
        response: describe(retry.as_ref()),
        charges: api.charge_count() - before,
        note: "not charged again",
        passed: has_summary(retry.as_ref(), "409 outcome-unknown") && api.charge_count() - before == 1,
    });
    Ok(())
}

/// Creates more unknown outcomes for the console. The API charges only some of these payments.
pub(super) async fn leave_unknown_payments(api: &PaymentApi, proxy: &str) -> Result<(), BoxError> {
    for (key, behavior) in [
        ("order-1005", Behavior::Crash),
        ("order-1006", Behavior::CrashBeforeCharge),
        ("order-1007", Behavior::Crash),
        ("order-1008", Behavior::CrashBeforeCharge),
        ("order-1009", Behavior::CrashBeforeCharge),
    ] {
        api.set_behavior(behavior);
        PaymentRequest { address: proxy.to_owned(), key, amount: 4200 }.send().await?;
    }
    api.set_behavior(Behavior::Respond);
    Ok(())
}

/// Completes when the client timeout has elapsed and the API has recorded `charges` payments. Without the second
/// condition, a slow machine could cancel the request before it reaches the API.
async fn time_out_after_charge(api: &PaymentApi, charges: usize) {
    tokio::join!(tokio::time::sleep(CLIENT_TIMEOUT), api.wait_for_charges(charges));
}

/// Retries until the response is no longer 409 `in-progress`, honoring `Retry-After`.
async fn retry_while_in_progress(
    payment: &PaymentRequest,
    mut last: Option<PaymentResponse>,
) -> Result<Option<PaymentResponse>, BoxError> {
    while let Some(wait) = last
        .as_ref()
        .filter(|response| response.problem_type == "in-progress")
        .and_then(|response| response.retry_after)
    {
        tokio::time::sleep(Duration::from_secs(wait)).await;
        last = payment.send().await?;
    }
    Ok(last)
}

fn has_summary(response: Option<&PaymentResponse>, expected: &str) -> bool {
    response.is_some_and(|response| response.summary() == expected)
}

fn is_replay(response: Option<&PaymentResponse>) -> bool {
    has_summary(response, "201 replayed") && response.is_some_and(|response| response.replayed)
}

fn describe(response: Option<&PaymentResponse>) -> String {
    match response.and_then(|response| response.retry_after) {
        Some(seconds) => format!("{}, retry after {seconds} s", summary(response)),
        None => summary(response),
    }
}

fn summary(response: Option<&PaymentResponse>) -> String {
    response.map_or_else(|| "no response (timed out)".to_owned(), PaymentResponse::summary)
}

const LIMITS: Limits = Limits { timeout: Duration::from_secs(10), max_body_bytes: 64 * 1024 };

/// A `POST /payments` request that can be sent repeatedly.
#[derive(Clone, Debug)]
struct PaymentRequest {
    /// The address of the API or of the proxy.
    address: String,
    /// The `Idempotency-Key` header, which is also the order ID.
    key: &'static str,
    /// In cents.
    amount: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct PaymentResponse {
    status: StatusCode,
    /// The `Idempotency-Status` header, empty if absent.
    idempotency_status: String,
    /// The problem type of an oncegate error, such as `key-reused`. Empty for other responses.
    problem_type: String,
    /// Whether `Idempotent-Replayed` is `true`.
    replayed: bool,
    /// The `Retry-After` header, in seconds.
    retry_after: Option<u64>,
    body: Bytes,
}

impl PaymentRequest {
    /// Sends the request on a new connection. Returns `None` on timeout or if the connection closes without a response.
    async fn send(&self) -> Result<Option<PaymentResponse>, BoxError> {
        let request = Request::post(format!("http://{}/payments", self.address))
            .header(header::AUTHORIZATION, "Bearer the-shop")
            .header(header::CONTENT_TYPE, "application/json")
            .header("Idempotency-Key", self.key);
        let body = serde_json::json!({ "order_id": self.key, "amount": self.amount });
        let request = request.body(Bytes::from(body.to_string()))?;
        match HttpClient::new(None, LIMITS).send(request).await {
            Ok(response) => Ok(Some(PaymentResponse::new(&response))),
            Err(RequestError::Timeout(_) | RequestError::Response(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends the request. If `cancel` completes first, closes the connection and returns `None`.
    async fn send_until(&self, cancel: impl Future<Output = ()>) -> Result<Option<PaymentResponse>, BoxError> {
        tokio::select! {
            response = self.send() => response,
            () = cancel => Ok(None),
        }
    }
}

impl PaymentResponse {
    fn new(response: &Response<Bytes>) -> Self {
        let text = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        Self {
            status: response.status(),
            idempotency_status: text("idempotency-status").to_owned(),
            problem_type: problem_type(response.body()),
            replayed: text("idempotent-replayed") == "true",
            retry_after: text("retry-after").parse().ok(),
            body: response.body().clone(),
        }
    }

    /// Returns a short description, such as `201 replayed` or `422 key-reused`.
    fn summary(&self) -> String {
        let label = if self.problem_type.is_empty() { &self.idempotency_status } else { &self.problem_type };
        format!("{} {label}", self.status.as_u16()).trim_end().to_owned()
    }
}

/// Returns the last segment of the `type` URI in a problem details body.
fn problem_type(body: &Bytes) -> String {
    let problem: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    let kind = problem["type"].as_str().unwrap_or_default();
    kind.rsplit([':', '/']).next().unwrap_or_default().to_owned()
}
