//! Lists, resolves and releases records through the admin API.

use serde_json::{Value, json};

use crate::{
    client::{Req, Response},
    proxy::{ADMIN_TOKEN, Proxy},
};

pub fn get(proxy: &Proxy, path: &str) -> Response {
    Req::get(path).auth(ADMIN_TOKEN).send(proxy.admin())
}

pub fn post(proxy: &Proxy, id: &str, action: &str, payload: &Value) -> Response {
    let request = Req::new("POST", &format!("/records/{id}/{action}"));
    request
        .auth(ADMIN_TOKEN)
        .body(payload.to_string())
        .send(proxy.admin())
}

pub fn resolve(proxy: &Proxy, id: &str, payload: Value) -> Response {
    post(proxy, id, "resolve", &payload)
}

pub fn release(proxy: &Proxy, id: &str, force: bool) -> Response {
    post(
        proxy,
        id,
        "release",
        &json!({ "reason": "a test", "force": force }),
    )
}

#[track_caller]
pub fn expect_transition(response: Response, before: &str, after: &str) {
    let body = response.text();
    assert_eq!(response.status, 200, "{body}");
    let body = response.json();
    assert_eq!(
        (&body["before"], &body["after"]),
        (&json!(before), &json!(after)),
        "{body}"
    );
}

/// Asserts a problem response whose `detail` contains `part`.
#[track_caller]
pub fn expect_problem(response: Response, status: u16, part: &str) {
    assert_eq!(response.status, status, "{}", response.text());
    assert_eq!(
        response.header("content-type"),
        Some("application/problem+json")
    );
    let detail = response.json()["detail"].as_str().unwrap().to_owned();
    assert!(detail.contains(part), "{part:?} in {detail:?}");
}

/// Returns the records from all pages of `query`. Retries on 503, because a busy machine can exceed
/// `store.timeout`.
pub fn list_all(proxy: &Proxy, query: &str) -> Vec<Value> {
    let (mut records, mut cursor) = (Vec::new(), String::new());
    loop {
        let page = format!("/records?{query}&cursor={cursor}");
        let mut response = get(proxy, &page);
        proxy.wait_until("the store replies in time", || {
            if response.status == 503 {
                response = get(proxy, &page);
            }
            response.status != 503
        });
        assert_eq!(response.status, 200, "{}", response.text());
        let page = response.json();
        records.extend(page["records"].as_array().unwrap().iter().cloned());
        match page["cursor"].as_str() {
            Some(next) => next.clone_into(&mut cursor),
            None => return records,
        }
    }
}

/// Asserts that `query` matches exactly one record and returns it.
#[track_caller]
pub fn single_record(proxy: &Proxy, query: &str) -> Value {
    let records = list_all(proxy, query);
    assert_eq!(records.len(), 1, "{records:?}");
    records.into_iter().next().unwrap()
}

pub fn id_of(record: &Value) -> String {
    record["id"].as_str().unwrap().to_owned()
}
