//! Takes each function through the table of answers in `docs/guides/write-a-client.md`. A scripted
//! server gives the answers, because some of them come from a load balancer.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use super::{ATTEMPTS, KEY, UNKNOWN, in_each_language, program::Language};
use crate::support::upstream::{Exchange, Script, Upstream};

/// The status and the `Idempotency-Status` of a response. An empty text omits the header.
type Answer = (u16, &'static str);

const REPLAY: Answer = (201, "replayed");

fn respond(exchange: &mut Exchange, (status, state): Answer, retry_after: &str) {
    let mut headers = vec![
        ("Idempotency-Status", state),
        ("Retry-After", retry_after),
        ("Location", "/login"),
    ];
    headers.retain(|(_, value)| !value.is_empty());
    exchange.respond(status, &headers, b"body");
}

/// Starts a server that passes the number of earlier requests to `script`. Also returns the time of
/// each request.
fn serve(
    script: impl Fn(&mut Exchange, usize) + Send + Sync + 'static,
) -> (Upstream, Arc<Mutex<Vec<Instant>>>) {
    let times = Arc::new(Mutex::new(Vec::new()));
    let server = Upstream::start(Script::on_request({
        let times = Arc::clone(&times);
        move |exchange| {
            let mut times = times.lock().unwrap();
            times.push(Instant::now());
            script(exchange, times.len() - 1);
        }
    }));
    (server, times)
}

/// Expects that the function sends one identical request for each answer, and returns its result.
fn result_of(language: Language, answers: &[Answer]) -> String {
    let script = answers.to_vec();
    let (server, _) = serve(move |exchange, earlier| {
        respond(exchange, *script.get(earlier).unwrap_or(&REPLAY), "");
    });

    let result = language.post_once(&server.url(), KEY, ATTEMPTS);

    let requests = server.requests();
    assert_eq!(requests.len(), answers.len(), "{answers:?}: {result}");
    for request in requests {
        assert_eq!(request.header("Idempotency-Key"), Some(KEY));
        assert_eq!(request.body.bytes, br#"{"amount": 4200}"#);
    }
    result
}

fn expect_last_answer(language: Language, answers: &[Answer]) {
    let (status, state) = answers.last().unwrap();
    let expected = format!("{status} [{state}] body");
    assert_eq!(result_of(language, answers), expected, "{answers:?}");
}

#[test]
fn final_answer_is_returned_at_once() {
    in_each_language(|language| {
        for answer in [
            (201, ""),
            (302, ""),
            (400, ""),
            (303, "executed"),
            (409, "executed"),
            (500, "replayed"),
            (503, "unrecorded"),
            (503, "unprotected"),
            (401, "not-executed"),
            (307, "released"),
            (422, "mismatch"),
            (409, "mismatch"),
            (410, "cancelled"),
        ] {
            expect_last_answer(language, &[answer]);
        }
    });
}

#[test]
fn temporary_refusal_is_retried() {
    in_each_language(|language| {
        for answer in [
            (408, "not-executed"),
            (429, ""),
            (502, "not-executed"),
            (503, "released"),
        ] {
            // Nothing can have been paid, so the API's refusal is the result.
            expect_last_answer(language, &[answer, (404, "released")]);
        }
    });
}

#[test]
fn no_refusal_is_returned_once_an_attempt_may_have_paid() {
    in_each_language(|language| {
        for doubt in [(409, "in-progress"), (504, "unknown"), (500, "")] {
            assert_eq!(result_of(language, &[doubt, (404, "released")]), UNKNOWN);
        }
        for refusal in [(401, "not-executed"), (403, ""), (302, "")] {
            expect_last_answer(language, &[(502, ""), refusal, REPLAY]);
        }
    });
}

#[test]
fn response_that_breaks_off_is_retried() {
    in_each_language(|language| {
        for rest in [
            "Content-Length: 9\r\n\r\nbo",
            "Transfer-Encoding: chunked\r\n\r\n2\r\nbo\r\n",
        ] {
            let (server, _) = serve(move |exchange, earlier| {
                if earlier > 0 {
                    return respond(exchange, REPLAY, "");
                }
                let head = "HTTP/1.1 201 Created\r\nIdempotency-Status: executed\r\n";
                exchange.send(format!("{head}{rest}").as_bytes());
                exchange.close();
            });

            let result = language.post_once(&server.url(), KEY, ATTEMPTS);

            assert_eq!(result, "201 [replayed] body", "{rest}");
        }
    });
}

#[test]
fn delay_doubles_and_is_at_least_retry_after() {
    in_each_language(|language| {
        let (server, times) = serve(|exchange, earlier| match earlier {
            0 => respond(exchange, (409, "in-progress"), "3"),
            1 => respond(exchange, (503, "not-executed"), "1"),
            2 => respond(exchange, (503, ""), "Sun, 06 Nov 1994 08:49:37 GMT"),
            _ => respond(exchange, REPLAY, ""),
        });

        let result = language.post_once(&server.url(), KEY, ATTEMPTS);

        assert_eq!(result, "201 [replayed] body");
        let times = times.lock().unwrap();
        for (pair, seconds) in times.windows(2).zip([3, 2, 4]) {
            // A runtime's timer can be a few milliseconds early.
            let least = Duration::from_secs(seconds) - Duration::from_millis(50);
            assert!(pair[1] - pair[0] >= least, "{times:?}");
        }
    });
}

#[test]
fn nothing_is_sent_without_a_key() {
    in_each_language(|language| {
        let server = Upstream::payments();

        let result = language.post_once(&server.url(), "", ATTEMPTS);

        assert_eq!(result, "invalid argument");
        assert_eq!(server.connections(), 0);
    });
}
