//! The demo's scenarios and their checks.
//!
//! The API withholds its response until the scenario releases it, so timeouts and overlaps are
//! deterministic.

use std::{
    fmt::{self, Display},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::join, stream::FuturesUnordered};
use http::{Request, Response, header};
use tokio::time::sleep;

use super::{
    BoxError, Printer,
    payment_api::{Behavior, PaymentApi},
};
use crate::http_client::{HttpClient, Limits, RequestError};

const CONCURRENT_REQUESTS: usize = 50;
/// How long the client waits in the lost-response scenarios.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(300);
const NO_RESPONSE: &str = "no response (timed out)";

/// Runs the scenarios and prints a row for each step.
pub(super) async fn run_all(
    printer: &mut Printer,
    api: &PaymentApi,
    proxy: &str,
) -> Result<(), BoxError> {
    let mut demo = Demo {
        printer,
        api,
        charges_before: 0,
    };
    demo.printer.heading("WITHOUT ONCEGATE");
    demo.lost_response_without_proxy().await?;
    demo.printer.heading("WITH ONCEGATE");
    demo.lost_response(proxy).await?;
    demo.reused_key(proxy).await?;
    demo.concurrent_duplicates(proxy).await?;
    demo.api_crash(proxy).await
}

struct Demo<'a> {
    printer: &'a mut Printer,
    api: &'a PaymentApi,
    /// The number of charges before the current scenario.
    charges_before: usize,
}

impl Demo<'_> {
    /// The API ignores the key, so a retry after a lost response charges twice.
    async fn lost_response_without_proxy(&mut self) -> Result<(), BoxError> {
        let payment = self.begin(&self.api.address.to_string(), "order-1001", 4200);
        self.lose_response(&payment).await?;
        self.api.set_behavior(Behavior::Respond);
        let retry = payment.send().await?;
        self.step(
            "Retry with the same key",
            &retry,
            retry.summary == "201",
            2,
            "charged twice",
        );
        Ok(())
    }

    /// Through oncegate, the retry receives the stored response.
    async fn lost_response(&mut self, proxy: &str) -> Result<(), BoxError> {
        let payment = self.begin(proxy, "order-1002", 4200);
        self.lose_response(&payment).await?;
        let mut retry = payment.send().await?;
        let is_expected = retry.is_in_progress() && retry.retry_after.is_some();
        self.step(
            "Retry while the API is still working",
            &retry,
            is_expected,
            1,
            "not forwarded",
        );
        self.api.set_behavior(Behavior::Respond);
        while let Some(seconds) = retry.retry_after.filter(|_| retry.is_in_progress()) {
            sleep(Duration::from_secs(seconds)).await;
            retry = payment.send().await?;
        }
        self.step(
            "Retry after waiting",
            &retry,
            retry.is_replay(),
            1,
            "charged once",
        );
        Ok(())
    }

    /// Reusing a key with a different amount is rejected with 422.
    async fn reused_key(&mut self, proxy: &str) -> Result<(), BoxError> {
        let response = self.begin(proxy, "order-1002", 9900).send().await?;
        self.step(
            "Reuse the key to pay 99.00",
            &response,
            response.summary == "422 key-reused",
            0,
            "rejected",
        );
        Ok(())
    }

    /// Sends identical requests concurrently. The API stalls the first until all the others have
    /// received 409.
    async fn concurrent_duplicates(&mut self, proxy: &str) -> Result<(), BoxError> {
        const DUPLICATES: usize = CONCURRENT_REQUESTS - 1;
        let payment = self.begin(proxy, "order-1003", 4200);
        let send_at_once = |count| {
            (0..count)
                .map(|_| payment.send())
                .collect::<FuturesUnordered<_>>()
        };
        self.api.set_behavior(Behavior::Stall);
        let mut requests = send_at_once(CONCURRENT_REQUESTS);
        let rejected: Vec<_> = requests.by_ref().take(DUPLICATES).try_collect().await?;
        self.api.set_behavior(Behavior::Respond);
        let winner = requests
            .try_next()
            .await?
            .unwrap_or_else(PaymentResponse::none);
        let conflicts = rejected
            .iter()
            .filter(|response| response.is_in_progress())
            .count();
        let responses = format!("1 x {}, {conflicts} x 409 in-progress", winner.summary);
        let is_expected = winner.summary == "201 executed" && conflicts == DUPLICATES;
        self.step(
            "Send a new payment 50 times at once",
            responses,
            is_expected,
            1,
            "charged once",
        );

        let retries: Vec<_> = send_at_once(DUPLICATES).try_collect().await?;
        let replays = retries
            .iter()
            .filter(|retry| retry.is_replay() && retry.body == winner.body)
            .count();
        let responses = format!("{replays} x 201 replayed, identical bodies");
        self.step(
            "Retry the 49 duplicates",
            responses,
            replays == DUPLICATES,
            1,
            "charged once",
        );
        Ok(())
    }

    /// The API crashes after charging but before responding. The outcome is unknown, so oncegate
    /// blocks the retry.
    async fn api_crash(&mut self, proxy: &str) -> Result<(), BoxError> {
        let payment = self.begin(proxy, "order-1004", 4200);
        self.api.set_behavior(Behavior::Crash);
        let first = payment.send().await?;
        self.api.set_behavior(Behavior::Respond);
        let is_expected = first.summary == "502 outcome-unknown";
        self.step(
            "Pay, API crashes before responding",
            first,
            is_expected,
            1,
            "held for review",
        );
        let retry = payment.send().await?;
        let is_expected = retry.summary == "409 outcome-unknown";
        self.step(
            "Retry after the API recovers",
            retry,
            is_expected,
            1,
            "not charged again",
        );
        Ok(())
    }

    /// Starts a scenario, whose charges are counted from zero, and returns its request.
    fn begin(&mut self, address: &str, key: &'static str, amount: u64) -> PaymentRequest {
        self.charges_before = self.api.charge_count();
        PaymentRequest {
            address: address.to_owned(),
            key,
            amount,
        }
    }

    /// Sends `payment`, and closes the connection while the API withholds its response.
    async fn lose_response(&mut self, payment: &PaymentRequest) -> Result<(), BoxError> {
        self.api.set_behavior(Behavior::Stall);
        // Also wait for the charge. Otherwise a slow machine could cancel the request before it
        // reaches the API.
        let timeout = join(
            sleep(CLIENT_TIMEOUT),
            self.api.wait_for_charges(self.charges_before + 1),
        );
        let response = tokio::select! {
            response = payment.send() => response?,
            _ = timeout => PaymentResponse::none(),
        };
        self.step(
            "Pay 42.00, response is lost",
            &response,
            response.summary == NO_RESPONSE,
            1,
            "",
        );
        Ok(())
    }

    /// Prints a step. It passes if the response `is_expected` and the scenario has caused
    /// `expected_charges` so far.
    fn step(
        &mut self,
        action: &str,
        response: impl Display,
        is_expected: bool,
        expected_charges: usize,
        note: &str,
    ) {
        let charges = self.api.charge_count() - self.charges_before;
        let row = format!("{action:<38} {:<44} {charges:>6}", response.to_string());
        self.printer
            .step(&row, is_expected && charges == expected_charges, note);
    }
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
        PaymentRequest {
            address: proxy.to_owned(),
            key,
            amount: 4200,
        }
        .send()
        .await?;
    }
    api.set_behavior(Behavior::Respond);
    Ok(())
}

const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(10),
    max_body_bytes: 64 * 1024,
};

/// A `POST /payments` request that can be sent repeatedly.
struct PaymentRequest {
    /// The address of the API or of the proxy.
    address: String,
    /// The `Idempotency-Key` header, which is also the order ID.
    key: &'static str,
    /// In cents.
    amount: u64,
}

struct PaymentResponse {
    /// The status and the problem type or `Idempotency-Status`, such as `422 key-reused` or
    /// `201 replayed`.
    summary: String,
    /// Whether `Idempotent-Replayed` is `true`.
    replayed: bool,
    /// The `Retry-After` header, in seconds.
    retry_after: Option<u64>,
    body: Bytes,
}

impl PaymentRequest {
    /// Sends the request on a new connection. A timeout or a closed connection is not an error.
    async fn send(&self) -> Result<PaymentResponse, BoxError> {
        let request = Request::post(format!("http://{}/payments", self.address))
            .header(header::AUTHORIZATION, "Bearer the-shop")
            .header(header::CONTENT_TYPE, "application/json")
            .header("Idempotency-Key", self.key);
        let body = serde_json::json!({ "order_id": self.key, "amount": self.amount });
        let request = request.body(Bytes::from(body.to_string()))?;
        match HttpClient::new(None, LIMITS).send(request).await {
            Ok(response) => Ok(PaymentResponse::new(&response)),
            Err(RequestError::Timeout(_) | RequestError::Response(_)) => {
                Ok(PaymentResponse::none())
            }
            Err(error) => Err(error.into()),
        }
    }
}

impl PaymentResponse {
    fn new(response: &Response<Bytes>) -> Self {
        let text = |name: &str| {
            response
                .headers()
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default()
        };
        let problem: serde_json::Value =
            serde_json::from_slice(response.body()).unwrap_or_default();
        let problem_type = problem["type"]
            .as_str()
            .and_then(|uri| uri.rsplit([':', '/']).next());
        let label = problem_type.unwrap_or(text("idempotency-status"));
        Self {
            summary: format!("{} {label}", response.status().as_u16())
                .trim_end()
                .to_owned(),
            replayed: text("idempotent-replayed") == "true",
            retry_after: text("retry-after").parse().ok(),
            body: response.body().clone(),
        }
    }

    fn none() -> Self {
        Self {
            summary: NO_RESPONSE.to_owned(),
            replayed: false,
            retry_after: None,
            body: Bytes::new(),
        }
    }

    fn is_in_progress(&self) -> bool {
        self.summary == "409 in-progress"
    }

    fn is_replay(&self) -> bool {
        self.summary == "201 replayed" && self.replayed
    }
}

impl Display for PaymentResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary)?;
        self.retry_after
            .map_or(Ok(()), |seconds| write!(f, ", retry after {seconds} s"))
    }
}
