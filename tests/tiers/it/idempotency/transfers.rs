//! A small API for the tests of probes. It stores each posted object, and lists those that it has.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde_json::{Value, json};

use crate::support::{
    client::Req,
    upstream::{Exchange, Script, Upstream},
};

pub(super) const BY_STAMP: &str = "stamp = 'json:/reference'
unknown = 'probe'
probe.path = '/transfers?reference={stamp}'
probe.results = 'json:'
probe.match = { '/reference' = '{stamp}' }";

pub(super) const BY_TIME: &str = "unknown = 'probe'
probe.path = '/transfers?since={since}'
probe.results = 'json:'
probe.match = { '/amount' = '{json:/amount}' }
probe.timestamp = '/created_at'
probe.total = 'header:X-Total-Count'";

pub(super) fn transfer(key: &str) -> Req {
    Req::post("/transfers")
        .auth("a")
        .key(key)
        .body(r#"{"amount": 10.5}"#)
}

pub(super) fn unix_time() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_secs()
}

#[derive(Default)]
pub(super) struct State {
    pub(super) rows: Vec<Value>,
    /// Seconds by which the clock is ahead.
    pub(super) skew: u64,
    /// The status of a successful POST, if it is not 201.
    pub(super) status: Option<u16>,
    loses_requests: bool,
    loses_responses: bool,
    hides_rows: bool,
}

pub(super) struct Transfers {
    pub(super) upstream: Upstream,
    pub(super) state: Arc<Mutex<State>>,
}

impl Transfers {
    pub(super) fn start() -> Self {
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        let script = Script::on_request(move |exchange| {
            let state = &mut shared.lock().unwrap();
            if exchange.request.method == "GET" {
                list(state, exchange)
            } else {
                create(state, exchange)
            }
        });
        Self {
            upstream: Upstream::start(script),
            state,
        }
    }

    pub(super) fn lose_requests(&self) {
        self.set_losses(true, false);
    }

    pub(super) fn lose_responses(&self) {
        self.set_losses(false, true);
    }

    pub(super) fn recover(&self) {
        self.set_losses(false, false);
    }

    fn set_losses(&self, requests: bool, responses: bool) {
        let state = &mut self.state.lock().unwrap();
        (state.loses_requests, state.loses_responses) = (requests, responses);
    }

    /// Makes the listing empty, like a search index that lags.
    pub(super) fn hide_rows(&self, is_hidden: bool) {
        self.state.lock().unwrap().hides_rows = is_hidden;
    }
}

/// Filters by `reference`, and ignores other parameters.
fn list(state: &State, exchange: &mut Exchange) {
    let reference = exchange
        .request
        .target
        .split_once("reference=")
        .map(|(_, value)| value);
    let is_listed =
        |row: &&Value| !state.hides_rows && reference.is_none_or(|value| row["reference"] == value);
    let rows: Vec<_> = state.rows.iter().filter(is_listed).collect();
    let date = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(state.skew));
    let headers = [("Date", &*date), ("X-Total-Count", &rows.len().to_string())];
    exchange.respond(200, &headers, json!(rows).to_string().as_bytes());
}

fn create(state: &mut State, exchange: &mut Exchange) {
    if state.loses_requests {
        return exchange.close();
    }
    let mut row: Value = serde_json::from_slice(&exchange.request.body.bytes).unwrap();
    if row["reference"].is_string()
        && state
            .rows
            .iter()
            .any(|other| other["reference"] == row["reference"])
    {
        return exchange.respond(400, &[], b"reference must be unique");
    }
    exchange.execute();
    row["id"] = json!(state.rows.len() + 1);
    row["created_at"] = json!(unix_time() + state.skew);
    state.rows.push(row.clone());
    if state.loses_responses {
        return exchange.close();
    }
    exchange.respond(state.status.unwrap_or(201), &[], row.to_string().as_bytes());
}
