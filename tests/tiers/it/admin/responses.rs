//! `GET /records/{id}/response` and `oncegate keys show --response`.

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use crate::support::{
    admin::{expect_problem, expect_transition, get, id_of, resolve, single_record},
    cancel::{cancel, expect_cancelled, payment, with_verified_callers},
    client::{Req, Response},
    keys::{expect_failure, expect_success, keys},
    proxy::Proxy,
    repo::repo_root,
    scripts::execute_and_disconnect,
    upstream::{Script, Upstream},
};

const MIB: usize = 1 << 20;

struct Setup {
    upstream: Upstream,
    proxy: Proxy,
}

impl Setup {
    fn start() -> Self {
        let upstream = Upstream::payments();
        let proxy = with_verified_callers(Proxy::builder(&upstream))
            .set("admin", "show_responses = true")
            .defaults("reference = ['key']")
            .defaults("max_response_body = '2MiB'")
            .start();
        Self { upstream, proxy }
    }

    /// Lets the upstream give this response to a request with `key`, and returns the record ID.
    fn store(
        &self,
        key: &str,
        status: u16,
        headers: &[(&'static str, &'static str)],
        body: &[u8],
    ) -> String {
        let (headers, body) = (headers.to_vec(), body.to_vec());
        self.upstream
            .set_script(Script::on_request(move |exchange| {
                exchange.respond(status, &headers, &body);
            }));

        self.proxy
            .send(&payment(key).header("Accept-Encoding", "*"));
        self.id(key)
    }

    fn id(&self, key: &str) -> String {
        id_of(&single_record(&self.proxy, &format!("search={key}")))
    }

    fn read(&self, id: &str) -> Response {
        get(&self.proxy, &format!("/records/{id}/response"))
    }

    fn read_encoded(&self, key: &str, coding: &'static str, body: &[u8]) -> Value {
        let id = self.store(key, 201, &[("Content-Encoding", coding)], body);
        self.read(&id).json()
    }

    fn show(&self, id: &str, format: &str) -> String {
        expect_success(keys(
            &self.proxy,
            &["show", id, "--response", "--format", format],
        ))
    }
}

fn fixture(name: &str) -> Vec<u8> {
    std::fs::read(repo_root().join("tests/fixtures/content_coding").join(name)).unwrap()
}

#[test]
fn reload_turns_it_on_and_off_and_each_read_is_audited() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let off = proxy.config.clone();
    let paid = proxy.send(&Req::pay("k")).text();
    let id = id_of(&single_record(&proxy, ""));
    let path = format!("/records/{id}/response");
    let is_on = || get(&proxy, "/overview").json()["show_responses"].take();

    assert_eq!(is_on(), false);
    let refused = keys(&proxy, &["show", &id, "--response"]);
    expect_failure(&refused, 69, "admin.show_responses");
    assert_eq!(proxy.wait_event("operator action failed")["action"], "read");

    proxy
        .reload(&off.clone().set("admin", "show_responses = true"))
        .unwrap();
    assert_eq!(is_on(), true);
    assert_eq!(get(&proxy, &path).json()["body"], paid);
    assert_eq!(proxy.admin_get(&path).status, 401);
    let audit = proxy.wait_event("response read by operator");
    let fields = ["audit", "action", "record_id", "route"].map(|name| &audit[name]);
    assert_eq!(json!(fields), json!([true, "read", id, "_defaults"]));

    let exports = ["text", "json", "csv"]
        .map(|format| expect_success(keys(&proxy, &["list", "--format", format])));
    let record = get(&proxy, &format!("/records/{id}")).text();
    assert!(paid.contains("paid"));
    for text in exports.into_iter().chain([record, proxy.log_text()]) {
        assert!(!text.contains("paid"), "{text}");
    }

    proxy.reload(&off).unwrap();
    expect_problem(get(&proxy, &path), 403, "admin.show_responses");
}

#[test]
fn only_status_content_type_and_body_are_shown() {
    let setup = Setup::start();
    let headers = [("Content-Type", "text/html"), ("X-Secret", "s")];

    let unknown = setup.store("unknown", 502, &headers, b"Bad Gateway");
    assert_eq!(
        setup.read(&unknown).json(),
        json!({ "status": 502, "content_type": "text/html", "body": "Bad Gateway" })
    );

    let binary = setup.store("binary", 201, &[], b"\xff\x1b");
    assert_eq!(
        setup.read(&binary).json(),
        json!({ "status": 201, "content_type": null, "body_base64": "/xs=" })
    );
    assert!(setup.show(&binary, "text").ends_with("Base64\n\n/xs=\n"));

    let too_large = setup.store("too-large", 201, &[], &vec![b'x'; 3 * MIB]);
    setup.proxy.send_until_settled(&payment("too-large"));
    assert_eq!(
        setup.read(&too_large).json(),
        json!({ "status": 201, "content_type": null, "body": null })
    );
    assert!(setup.show(&too_large, "text").ends_with("not stored\n"));
}

#[test]
fn record_without_a_response_is_not_found() {
    let setup = Setup::start();
    expect_problem(setup.read(&"0".repeat(64)), 404, "No record");

    expect_cancelled(&setup.proxy.send(&cancel(payment("cancelled"))));
    expect_problem(setup.read(&setup.id("cancelled")), 404, "no response");

    setup.upstream.set_script(execute_and_disconnect());
    setup.proxy.send(&payment("lost"));
    let id = setup.id("lost");
    expect_problem(setup.read(&id), 404, "no response");

    let executed = json!({ "executed": true, "reason": "r" });
    expect_transition(resolve(&setup.proxy, &id, executed), "unknown", "completed");
    expect_problem(setup.read(&id), 404, "no response");
}

#[test]
fn content_coding_is_removed_if_possible() {
    let setup = Setup::start();
    let plain = "{\"amount\":4200}\n".repeat(10_000);

    for (coding, file) in [
        ("gzip", "payments.gz"),
        ("deflate", "payments.zlib"),
        ("br", "payments.br"),
        ("zstd", "payments.zst"),
    ] {
        let shown = setup.read_encoded(file, coding, &fixture(file));
        assert_eq!(
            shown,
            json!({ "status": 201, "content_type": null, "body": plain })
        );
    }

    let stored = &fixture("payments.gz")[..40];
    for (key, coding, problem) in [
        ("cut-off", "gzip", "corrupt"),
        ("unsupported", "compress", "not supported"),
        ("twice", "gzip, br", "not supported"),
    ] {
        let shown = setup.read_encoded(key, coding, stored);
        assert_eq!(shown["body_base64"], BASE64_STANDARD.encode(stored));
        assert!(
            shown["problem"].as_str().unwrap().contains(problem),
            "{key}"
        );
    }
}

#[test]
fn body_is_cut_off_at_1_mib() {
    let setup = Setup::start();
    let length_and_flag = |shown: Value| {
        let length = shown["body"].as_str().unwrap().len();
        (length, shown["truncated"] == true)
    };

    let exact = setup.read_encoded("exact", "identity", &vec![b'x'; MIB]);
    assert_eq!(length_and_flag(exact), (MIB, false));

    // The limit is not a multiple of three, so it falls within a character.
    let euros = setup.read_encoded("euros", "identity", "€".repeat(MIB / 2).as_bytes());
    assert_eq!(length_and_flag(euros), (MIB - 1, true));

    // Each zero takes six bytes in JSON, so no answer is larger than this one.
    let zeros = fixture("1-gib-of-zeros.zst");
    let bomb = setup.store("bomb", 201, &[("Content-Encoding", "zstd")], &zeros);
    let shown = setup.show(&bomb, "json").parse().unwrap();
    assert_eq!(length_and_flag(shown), (MIB, true));
    assert!(setup.proxy.peak_memory() < 512 << 20);
}

#[test]
fn body_and_content_type_cannot_act_on_a_terminal() {
    let setup = Setup::start();
    let body = "<script>\tok\r\n\x1b]0;title\x07\r\x08\x7f\u{9b}2J\u{202e}\u{2066}é";
    let headers = [("Content-Type", "text/plain\u{9b}\u{202e}")];
    let id = setup.store("hostile", 500, &headers, body.as_bytes());

    assert_eq!(
        setup.show(&id, "text"),
        "status        500\n\
         content type  text/plain\\u009b\\u202e\n\
         \n\
         <script>\tok\n\
         \\u001b]0;title\\u0007\\u000d\\u0008\\u007f\\u009b2J\\u202e\\u2066é\n"
    );

    for json in [setup.read(&id).text(), setup.show(&id, "json")] {
        let is_plain = |character| matches!(character, '\n' | ' '..='~' | 'é');
        assert!(json.chars().all(is_plain), "{json:?}");
        assert_eq!(json.parse::<Value>().unwrap()["body"], body);
    }
}
