//! Checks that a probe's verdict is conclusive only if its response proves it, according to another
//! JSON parser.
//!
//! The input is an HTTP/1.1 response. Each route in [`CONFIG`] interprets it.
#![no_main]

use std::{path::Path, sync::LazyLock};

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use libfuzzer_sys::fuzz_target;
use oncegate::internal::config::{self, Settings};
use oncegate_core::idempotency::{
    ProbePlan, WallMillis,
    probe::verdict::{ProbeResponse, Verdict},
};
use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

const CONFIG: &str = r#"
upstream.url = "http://127.0.0.1:1"
route = [
    { name = "object", path = "/1" },
    { name = "timed-object", path = "/2", probe = { timestamp = "/at" } },
    { name = "list", path = "/3", probe = { results = "json:/items" } },
    { name = "counted", path = "/4", probe = { results = "json:/items", total = "json:/total" } },
    { name = "timed", path = "/5", probe = { results = "json:/items", total = "header:total", timestamp = "/at" } },
]

[defaults]
stamp = "json:/ref"
unknown = "probe"
probe = { path = "/p?ref={stamp}", executed = [200], match = { "/ref" = "{stamp}", "/amount" = "10" } }
"#;

/// Shorter than a real stamp, so that the fuzzer can produce it.
const STAMP: &str = "a5a5";

/// The Unix times of the attempt and of the probe's response.
const ATTEMPT: f64 = 1000.0;
const NOW: f64 = 1100.0;

static SETTINGS: LazyLock<Settings> = LazyLock::new(|| {
    config::parse(CONFIG, "fuzz.toml", Path::new("/nonexistent"), &|_| None)
        .expect("valid configuration")
        .settings
});

fuzz_target!(|data: &[u8]| {
    let Some((status, headers, body)) = parse(data) else {
        return;
    };
    for route in &SETTINGS.routes.routes {
        let plan = route.policy.probe().expect("a probe");
        let verdict_for = |body| {
            let response = ProbeResponse {
                status,
                headers: &headers,
                body,
                received_at: millis(NOW),
            };
            plan.verdict(millis(ATTEMPT), &|_| Some(STAMP.to_owned()), &response)
        };
        let _ = plan
            .search
            .as_ref()
            .expect("a search")
            .describe_closest(body, &|_| Some(STAMP.to_owned()));
        let Ok(verdict) = verdict_for(Some(body)) else {
            continue;
        };
        assert_eq!(status, StatusCode::OK);
        let (_, truncated) = body
            .trim_ascii_end()
            .split_last()
            .expect("a verdict needs a body");
        assert!(
            verdict_for(Some(truncated)).is_err() && verdict_for(None).is_err(),
            "an incomplete body is trusted"
        );
        // `Value` refuses some valid JSON, such as very large numbers.
        if let Ok(document) = serde_json::from_slice(body) {
            check(plan, verdict, &headers, &document);
        }
    }
});

fn check(plan: &ProbePlan, verdict: Verdict<'_>, headers: &HeaderMap, document: &Value) {
    let search = plan.search.as_ref().expect("a search");
    let elements = match search.results {
        Some(_) => document["items"].as_array().expect("an array of results"),
        None => std::slice::from_ref(document),
    };
    let is_timed = search.timestamp.is_some();
    assert!(
        !is_timed || headers.contains_key("date"),
        "times are compared without the upstream's clock"
    );
    let is_match =
        |element: &Value| element["ref"] == STAMP && number(&element["amount"]) == Some(10.0);
    let is_old =
        |element: &Value| is_timed && time(&element["at"]).is_some_and(|at| at <= ATTEMPT - 5.0);
    match verdict {
        Verdict::Executed(element) => {
            let element: Value =
                serde_json::from_str(element.expect("an element").text()).expect("valid JSON");
            assert!(
                elements.contains(&element) && is_match(&element),
                "another operation is replayed"
            );
            assert!(
                !is_timed
                    || time(&element["at"]).is_some_and(|at| (ATTEMPT..=NOW + 5.0).contains(&at))
            );
        }
        Verdict::NotExecuted => {
            assert!(
                elements
                    .iter()
                    .all(|element| element["ref"] != STAMP || is_old(element)),
                "the operation is listed"
            );
            let total = match (&search.results, &search.total) {
                (None, _) => return assert!(is_old(document), "the object may be the operation's"),
                (Some(_), None) => Some(0.0),
                (Some(_), Some(total)) if total.reads_body() => number(&document["total"]),
                (Some(_), Some(_)) => headers["total"]
                    .to_str()
                    .ok()
                    .and_then(|total| total.parse().ok()),
            };
            assert_eq!(
                total,
                Some(elements.len() as f64),
                "the list may have another page"
            );
        }
    }
}

fn number(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| value.as_str()?.parse().ok())
}

fn time(value: &Value) -> Option<f64> {
    number(value).or_else(|| {
        Some(
            OffsetDateTime::parse(value.as_str()?, &Rfc3339)
                .ok()?
                .unix_timestamp() as f64,
        )
    })
}

fn millis(seconds: f64) -> WallMillis {
    WallMillis(seconds as u64 * 1000)
}

fn parse(data: &[u8]) -> Option<(StatusCode, HeaderMap, &[u8])> {
    let mut buffer = [httparse::EMPTY_HEADER; 16];
    let mut response = httparse::Response::new(&mut buffer);
    let httparse::Status::Complete(head) = response.parse(data).ok()? else {
        return None;
    };
    let headers = response.headers.iter().map(|header| {
        Some((
            HeaderName::try_from(header.name).ok()?,
            HeaderValue::from_bytes(header.value).ok()?,
        ))
    });
    Some((
        StatusCode::from_u16(response.code?).ok()?,
        headers.collect::<Option<_>>()?,
        &data[head..],
    ))
}
