//! The demo's scenarios and their checks.
//!
//! The API is the demo's fake payment API. With `Behavior::Stall` it withholds its response until
//! the scenario sets `Behavior::Respond`, so timeouts and overlaps are deterministic.

use std::{
    fmt::{self, Display},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    StreamExt, TryStreamExt,
    future::{join, try_join_all},
    stream::FuturesUnordered,
};
use http::{Request, Response, header};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    BoxError, Printer, Verdict,
    payment_api::{Behavior, PaymentApi},
};
use crate::http_client::{HttpClient, Limits, RequestError};

/// The amount of most payments, in cents.
const AMOUNT: u64 = 4200;
const CONCURRENT_REQUESTS: usize = 50;
/// How long the client waits in the lost-response scenarios.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(300);
const RESTART_TIME: Duration = Duration::from_millis(500);
const NO_RESPONSE: &str = "no response (timed out)";

pub(super) async fn run_all(
    printer: &mut Printer,
    api: &Arc<PaymentApi>,
    proxy: &str,
) -> Result<(), BoxError> {
    let mut demo = Demo { printer, api };

    demo.printer.heading("WITHOUT ONCEGATE");
    demo.lost_response_without_proxy().await?;

    demo.printer.heading("WITH ONCEGATE");
    demo.lost_response(proxy).await?;
    demo.reused_key(proxy).await?;
    demo.concurrent_retries(proxy).await?;
    demo.api_restart(proxy).await?;
    demo.api_crash(proxy).await
}

struct Demo<'a> {
    printer: &'a mut Printer,
    api: &'a Arc<PaymentApi>,
}

/// A row of the results table.
struct Step<'a> {
    action: &'a str,
    payments: &'a [&'a PaymentRequest],
    response: String,
    is_expected_response: bool,
    /// How many times each payment must have been charged so far.
    expected_charges: usize,
    note: &'a str,
}

impl Demo<'_> {
    async fn lost_response_without_proxy(&mut self) -> Result<(), BoxError> {
        let payment = PaymentRequest::new(&self.api.address.to_string(), "order-1001", AMOUNT);
        self.lose_response(&payment).await?;

        self.api.set_behavior(Behavior::Respond);
        let retry = payment.send().await?;
        self.check(&Step {
            action: "Retry with the same key",
            payments: &[&payment],
            response: retry.to_string(),
            is_expected_response: retry.summary == "201",
            expected_charges: 2,
            note: "charged twice",
        });
        Ok(())
    }

    async fn lost_response(&mut self, proxy: &str) -> Result<(), BoxError> {
        let payment = PaymentRequest::new(proxy, "order-1002", AMOUNT);
        self.lose_response(&payment).await?;

        let mut retry = payment.send().await?;
        self.check(&Step {
            action: "Retry while the API is still working",
            payments: &[&payment],
            response: retry.to_string(),
            is_expected_response: retry.is_in_progress() && retry.retry_after.is_some(),
            expected_charges: 1,
            note: "not forwarded",
        });

        self.api.set_behavior(Behavior::Respond);
        while retry.is_in_progress()
            && let Some(seconds) = retry.retry_after
        {
            sleep(Duration::from_secs(seconds)).await;
            retry = payment.send().await?;
        }
        self.check(&Step {
            action: "Retry after waiting",
            payments: &[&payment],
            response: retry.to_string(),
            is_expected_response: retry.is_replay(),
            expected_charges: 1,
            note: "charged once",
        });
        Ok(())
    }

    async fn reused_key(&mut self, proxy: &str) -> Result<(), BoxError> {
        let other_amount = 9900;
        // `lost_response` has already used this key.
        let payment = PaymentRequest::new(proxy, "order-1002", other_amount);

        let response = payment.send().await?;
        self.check(&Step {
            action: "Reuse the key for another payment",
            payments: &[&payment],
            response: response.to_string(),
            is_expected_response: response.summary == "422 key-reused",
            expected_charges: 0,
            note: "rejected",
        });
        Ok(())
    }

    /// Sends identical requests concurrently. The API stalls the first until all the others have
    /// received 409.
    async fn concurrent_retries(&mut self, proxy: &str) -> Result<(), BoxError> {
        const RETRIES: usize = CONCURRENT_REQUESTS - 1;

        let payment = PaymentRequest::new(proxy, "order-1003", AMOUNT);
        let send_at_once = |count| {
            (0..count)
                .map(|_| payment.send())
                .collect::<FuturesUnordered<_>>()
        };

        self.api.set_behavior(Behavior::Stall);
        let mut requests = send_at_once(CONCURRENT_REQUESTS);
        let rejected: Vec<_> = requests.by_ref().take(RETRIES).try_collect().await?;
        let conflicts = rejected
            .iter()
            .filter(|response| response.is_in_progress())
            .count();

        self.api.set_behavior(Behavior::Respond);
        let last_response = requests.try_next().await?;
        let executed = last_response.unwrap_or_else(PaymentResponse::missing);
        self.check(&Step {
            action: "Send a new payment 50 times at once",
            payments: &[&payment],
            response: format!("1 x {}, {conflicts} x 409 in-progress", executed.summary),
            is_expected_response: executed.summary == "201 executed" && conflicts == RETRIES,
            expected_charges: 1,
            note: "charged once",
        });

        let retries: Vec<_> = send_at_once(RETRIES).try_collect().await?;
        let replays = retries
            .iter()
            .filter(|retry| retry.is_replay() && retry.body == executed.body)
            .count();
        self.check(&Step {
            action: "Retry the 49 conflicts",
            payments: &[&payment],
            response: format!("{replays} x 201 replayed, identical bodies"),
            is_expected_response: replays == RETRIES,
            expected_charges: 1,
            note: "charged once",
        });
        Ok(())
    }

    /// Sends each of several payments once while the API is stopped. They wait in oncegate until
    /// the API is back.
    async fn api_restart(&mut self, proxy: &str) -> Result<(), BoxError> {
        let payments = ["order-2001", "order-2002", "order-2003"]
            .map(|key| PaymentRequest::new(proxy, key, AMOUNT));

        let socket = self.api.stop().await?;
        let restart = async {
            sleep(RESTART_TIME).await;
            self.api.resume(socket).await
        };
        let sending = try_join_all(payments.iter().map(PaymentRequest::send));
        let (restarted, responses) = join(restart, sending).await;
        restarted?;

        let executed = responses?
            .iter()
            .filter(|response| response.summary == "201 executed")
            .count();
        self.check(&Step {
            action: "Pay 3 orders while the API restarts",
            payments: &payments.each_ref(),
            response: format!("{executed} x 201 executed, once it is back"),
            is_expected_response: executed == payments.len(),
            expected_charges: 1,
            note: "none failed",
        });
        Ok(())
    }

    /// The API crashes after charging but before responding. The outcome is unknown, so oncegate
    /// blocks the retry.
    async fn api_crash(&mut self, proxy: &str) -> Result<(), BoxError> {
        let payment = PaymentRequest::new(proxy, "order-1004", AMOUNT);

        self.api.set_behavior(Behavior::Crash);
        let first = payment.send().await?;
        self.api.set_behavior(Behavior::Respond);
        self.check(&Step {
            action: "Pay, API crashes before responding",
            payments: &[&payment],
            response: first.to_string(),
            is_expected_response: first.summary == "502 outcome-unknown",
            expected_charges: 1,
            note: "a person must check",
        });

        let retry = payment.send().await?;
        self.check(&Step {
            action: "Retry after the API recovers",
            payments: &[&payment],
            response: retry.to_string(),
            is_expected_response: retry.summary == "409 outcome-unknown",
            expected_charges: 1,
            note: "not charged again",
        });
        Ok(())
    }

    /// Sends `payment`, and closes the connection while the API withholds its response.
    async fn lose_response(&mut self, payment: &PaymentRequest) -> Result<(), BoxError> {
        self.api.set_behavior(Behavior::Stall);

        // The client gives up only once the API has also made the charge. Otherwise a slow machine
        // could cancel the request before it reaches the API.
        let body = payment.body();
        let charged = self.api.wait_for_charge(&body);
        let timeout = join(sleep(CLIENT_TIMEOUT), charged);
        let response = tokio::select! {
            response = payment.send() => response?,
            _ = timeout => PaymentResponse::missing(),
        };

        self.check(&Step {
            action: "Pay 42.00, response is lost",
            payments: &[payment],
            response: response.to_string(),
            is_expected_response: response.summary == NO_RESPONSE,
            expected_charges: 1,
            note: "",
        });
        Ok(())
    }

    /// Prints `step`. It passes if both the response and the number of charges are as expected.
    fn check(&mut self, step: &Step<'_>) {
        let mut counts = step
            .payments
            .iter()
            .map(|payment| self.api.charges_of(&payment.body()));
        let unexpected = counts.find(|count| *count != step.expected_charges);
        let charges = unexpected.unwrap_or(step.expected_charges);

        let verdict = if !step.is_expected_response || unexpected.is_some() {
            Verdict::Unexpected
        } else if charges > 1 {
            Verdict::Duplicate
        } else {
            Verdict::Safe
        };

        let row = format!("{:<38} {:<44} {charges:>6}", step.action, step.response);
        self.printer.step(&row, verdict, step.note);
    }
}

/// Creates more unknown outcomes, for the user to resolve in the web console. The API charges only
/// some of these payments.
pub(super) async fn leave_unknown_payments(api: &PaymentApi, proxy: &str) -> Result<(), BoxError> {
    for (key, behavior) in [
        ("order-1005", Behavior::Crash),
        ("order-1006", Behavior::CrashBeforeCharge),
        ("order-1007", Behavior::Crash),
        ("order-1008", Behavior::CrashBeforeCharge),
        ("order-1009", Behavior::CrashBeforeCharge),
    ] {
        let payment = PaymentRequest::new(proxy, key, AMOUNT);
        api.set_behavior(behavior);
        payment.send().await?;
    }

    api.set_behavior(Behavior::Respond);
    Ok(())
}

const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(10),
    max_body_bytes: 64 * 1024,
};

struct PaymentRequest {
    address: String,
    /// The `Idempotency-Key` header, which is also the order ID.
    key: &'static str,
    amount: u64,
}

struct PaymentResponse {
    /// The status and the problem type or `Idempotency-Status`, such as `422 key-reused` or
    /// `201 replayed`.
    summary: String,
    replayed: bool,
    /// The `Retry-After` header, in seconds.
    retry_after: Option<u64>,
    body: Bytes,
}

impl PaymentRequest {
    fn new(address: &str, key: &'static str, amount: u64) -> Self {
        Self {
            address: address.to_owned(),
            key,
            amount,
        }
    }

    fn body(&self) -> Value {
        json!({ "order_id": self.key, "amount": self.amount })
    }

    /// Sends the request on a new connection. A timeout or a closed connection is not an error.
    async fn send(&self) -> Result<PaymentResponse, BoxError> {
        let request = Request::post(format!("http://{}/payments", self.address))
            .header(header::AUTHORIZATION, "Bearer the-shop")
            .header(header::CONTENT_TYPE, "application/json")
            .header("Idempotency-Key", self.key)
            .body(Bytes::from(self.body().to_string()))?;

        let no_tls = None;
        match HttpClient::new(no_tls, LIMITS).send(request).await {
            Ok(response) => Ok(PaymentResponse::new(&response)),
            Err(RequestError::Timeout(_) | RequestError::Response(_)) => {
                Ok(PaymentResponse::missing())
            }
            Err(error) => Err(error.into()),
        }
    }
}

impl PaymentResponse {
    fn new(response: &Response<Bytes>) -> Self {
        let header_text = |name: &str| {
            response
                .headers()
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default()
        };

        let problem: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        let label = match problem["type"].as_str() {
            // The last segment of the URI names the problem.
            Some(uri) => uri.rsplit([':', '/']).next().unwrap_or(uri),
            None => header_text("idempotency-status"),
        };
        let summary = format!("{} {label}", response.status().as_u16());

        Self {
            summary: summary.trim_end().to_owned(),
            replayed: header_text("idempotent-replayed") == "true",
            retry_after: header_text("retry-after").parse().ok(),
            body: response.body().clone(),
        }
    }

    fn missing() -> Self {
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
        if let Some(seconds) = self.retry_after {
            write!(f, ", retry after {seconds} s")?;
        }
        Ok(())
    }
}
