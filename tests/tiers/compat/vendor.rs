//! Runs the guide for another company's API, changing only the addresses. Real SDKs call an HTTPS
//! server that checks `Host`.

mod aws;
mod without_key;

use std::fs;

use aws_lc_rs::hmac;
use sha2::{Digest, Sha256};

use crate::{
    support::{
        client::Req,
        encryption::write_key_files,
        page::Page,
        proxy::{ADMIN_TOKEN, Proxy},
        repo::read_repo_file,
        tls::TestCa,
        upstream::{Exchange, Request, Script, Upstream},
    },
    tools,
};

const AWS_EXAMPLE: &str = "docs/examples/aws/oncegate.toml";
const AWS_URL: &str = "https://sms-voice.us-east-1.amazonaws.com";

struct Vendor {
    api: Upstream,
    ca: TestCa,
}

impl Vendor {
    fn start() -> Self {
        let ca = TestCa::new();
        ca.issue("vendor", "127.0.0.1");
        let api = Upstream::start_tls(ca.server_config("vendor", &[], false), Script::pay());

        let vendor = Self { api, ca };
        vendor.serve_messages();
        vendor
    }

    fn serve_messages(&self) {
        let host = self.api.address().to_string();
        let script = Script::on_request(move |exchange| serve(exchange, &host));
        self.api.set_script(script);
    }

    /// Starts oncegate with `file`. The variable `HTTPS_PROXY` must have no effect.
    fn oncegate(&self, file: &str) -> Proxy {
        let config = Proxy::builder(&self.api)
            .env("SSL_CERT_FILE", self.ca.path("ca.crt").to_str().unwrap())
            .env("ONCEGATE_ADMIN_TOKEN", ADMIN_TOKEN)
            .env("HTTPS_PROXY", "http://127.0.0.1:9");

        let file = file
            .replace(AWS_URL, &self.api.https_url())
            .replace("http://127.0.0.1:9000", &self.api.https_url())
            .replace("127.0.0.1:8082", "127.0.0.1:0");
        fs::write(config.dir().join("oncegate.toml"), file).unwrap();
        write_key_files(config.dir());

        Proxy::spawn_with(&config, &["run", "--admin", "127.0.0.1:0"])
    }
}

/// Sends a message for each valid request, whatever its key. The key `lost` gets no response.
fn serve(exchange: &mut Exchange, host: &str) {
    let json = [("Content-Type", "application/json")];
    let error = br#"{"error": {"message": "refused"}}"#;
    let request = &exchange.request;

    if request.header("Host") != Some(host) {
        return exchange.respond(404, &json, error);
    }
    if !is_authorized(request) {
        return exchange.respond(403, &json, error);
    }

    let number = exchange.execute();
    if request.operation() == "lost" {
        return exchange.close();
    }
    let body = format!(r#"{{"id": "sms_{number}", "MessageId": "sms_{number}"}}"#);
    exchange.respond(200, &json, body.as_bytes());
}

/// Accepts any Bearer token, or an AWS Signature Version 4 with the key `secret`.
fn is_authorized(request: &Request) -> bool {
    let authorization = request.header("Authorization").unwrap();
    if authorization.starts_with("Bearer ") {
        return true;
    }

    let parameter = |name| {
        let (_, rest) = authorization.split_once(name).unwrap();
        rest.split(',').next().unwrap()
    };
    let scope = parameter("Credential=worker/");
    let names = parameter("SignedHeaders=");

    let mut canonical = format!("{}\n{}\n\n", request.method, request.target);
    for name in names.split(';') {
        canonical += &format!("{name}:{}\n", request.header(name).unwrap());
    }
    let body_hash = hex::encode(Sha256::digest(&request.body.bytes));
    canonical += &format!("\n{names}\n{body_hash}");

    let date = request.header("X-Amz-Date").unwrap();
    let request_hash = hex::encode(Sha256::digest(canonical));
    let text = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{request_hash}");

    // Each part of the scope derives the next key, and the last key signs the text.
    let mut signature = b"AWS4secret".to_vec();
    for part in scope.split('/').chain([text.as_str()]) {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &signature);
        signature = hmac::sign(&key, part.as_bytes()).as_ref().to_vec();
    }
    hex::encode(signature) == parameter("Signature=")
}

fn printed_file() -> String {
    Page::guide("vendor-apis").configurations().remove(0)
}

fn example_hook(proxy: &Proxy) -> String {
    let address = proxy.address().tcp().to_string();
    read_repo_file("docs/examples/aws/hooks.py").replace("127.0.0.1:8082", &address)
}

fn url(proxy: &Proxy) -> String {
    format!("http://{}", proxy.address().tcp())
}

/// Runs one attempt of a job, and returns the message's ID, or the error's code or status.
fn job(arguments: [&str; 4]) -> String {
    let output = tools::stdout(tools::python().arg("vendor/worker.py").args(arguments));
    output.trim().to_owned()
}

#[test]
fn retried_job_sends_one_message_and_another_account_does_not_get_its_receipt() {
    let vendor = Vendor::start();
    let proxy = vendor.oncegate(&printed_file());
    let url = url(&proxy);

    assert_eq!(job(["stripe", &url, "old", "k"]), "sms_1");
    assert_eq!(job(["stripe", &url, "old", "k"]), "sms_1");
    assert_eq!(job(["stripe", &url, "other-account", "k"]), "409");
    assert_eq!(job(["stripe", &url, "old", "lost"]), "502");
    assert_eq!(job(["stripe", &url, "old", "lost"]), "409");

    // There is no further request, such as a health check.
    let requests = vendor.api.requests();
    assert_eq!((requests.len(), vendor.api.executions_total()), (2, 2));

    assert_eq!(requests[0].header("Authorization"), Some("Bearer old"));
    for name in requests[0].header_names() {
        assert!(!name.to_lowercase().contains("forwarded"), "{name}");
    }
}

#[test]
fn key_protects_every_method_that_writes() {
    let vendor = Vendor::start();
    let proxy = vendor.oncegate(&printed_file());

    for method in ["POST", "PUT", "PATCH", "DELETE"] {
        let request = Req::new(method, "/v1/bots").auth("token").key(method);
        for _ in 0..2 {
            assert_eq!(proxy.send(&request).status, 200, "{method}");
        }
    }
    assert_eq!(vendor.api.executions_total(), 4);
}

#[test]
fn vendor_answers_404_without_the_host_setting() {
    let vendor = Vendor::start();
    let proxy = vendor.oncegate(&printed_file().replace("host = \"upstream\"", ""));

    assert_eq!(job(["stripe", &url(&proxy), "token", "k"]), "404");
    assert_eq!(vendor.api.executions_total(), 0);
}

#[test]
fn signature_is_valid_only_with_the_example_hook() {
    let vendor = Vendor::start();
    let proxy = vendor.oncegate(&read_repo_file(AWS_EXAMPLE));
    let hook = example_hook(&proxy);

    // The guide's file forwards a call without a key.
    let plain = vendor.oncegate(&printed_file());
    assert_eq!(job(["botocore", &url(&plain), "", "without-hook"]), "403");

    let vendor_url = vendor.api.https_url();
    for _ in 0..2 {
        assert_eq!(job(["botocore", &vendor_url, &hook, "k"]), "sms_1");
    }
    assert_eq!(vendor.api.executions_total(), 1);
}

#[test]
fn other_aws_account_does_not_get_the_receipt() {
    let vendor = Vendor::start();
    let proxy = vendor.oncegate(&read_repo_file(AWS_EXAMPLE));
    let (vendor_url, hook) = (vendor.api.https_url(), example_hook(&proxy));

    let attempts = ["shop", "lab", "shop"].map(|account| {
        let mut worker = tools::python();
        worker.args([
            "vendor/worker.py",
            "botocore",
            &vendor_url,
            &hook,
            "k",
            account,
        ]);
        tools::stdout(&mut worker)
    });

    assert_eq!(attempts, ["sms_1\n", "409\n", "sms_1\n"]);
    assert_eq!(vendor.api.executions_total(), 1);
}

#[test]
fn jobs_that_share_a_client_each_send_their_own_key() {
    let vendor = Vendor::start();
    let proxy = vendor.oncegate(&read_repo_file(AWS_EXAMPLE));
    let (vendor_url, hook) = (vendor.api.https_url(), example_hook(&proxy));

    let together = job(["botocore", &vendor_url, &hook, "a,b"]);
    let retries = ["a", "b"].map(|key| job(["botocore", &vendor_url, &hook, key]));

    assert_eq!(together, retries.join(" "));
    assert_eq!(vendor.api.executions_total(), 2);
}

#[test]
fn throttled_call_is_sent_again_with_the_aws_route() {
    let vendor = Vendor::start();
    let proxy = vendor.oncegate(&read_repo_file(AWS_EXAMPLE));
    let (vendor_url, hook) = (vendor.api.https_url(), example_hook(&proxy));
    let attempt = || job(["botocore", &vendor_url, &hook, "k"]);

    vendor.api.set_script(Script::on_request(|exchange| {
        let json = [("Content-Type", "application/x-amz-json-1.0")];
        exchange.respond(400, &json, br#"{"__type": "ThrottlingException"}"#);
    }));
    assert_eq!(attempt(), "ThrottlingException");

    // Services such as SNS answer in XML, of which this client reports only the status.
    vendor.api.set_script(Script::on_request(|exchange| {
        let error = br#"<ErrorResponse xmlns="http://sns.amazonaws.com/doc/2010-03-31/">
            <Error><Type>Sender</Type><Code>Throttling</Code></Error></ErrorResponse>"#;
        exchange.respond(400, &[("Content-Type", "text/xml")], error);
    }));
    assert_eq!(attempt(), "400");

    vendor.serve_messages();
    assert_eq!([attempt(), attempt()], ["sms_1"; 2]);
    assert_eq!(vendor.api.executions_total(), 1);
}

/// SQS's model gives this error the status 403, which releases the key by default. botocore
/// recognizes it by its name with any status, and so does the example.
#[test]
fn call_that_sqs_has_throttled_is_sent_again() {
    let json = r#"{"__type": "com.amazonaws.sqs#RequestThrottled", "message": "denied"}"#;
    let xml = r#"<ErrorResponse xmlns="http://queue.amazonaws.com/doc/2012-11-05/">
        <Error><Type>Sender</Type><Code>RequestThrottled</Code></Error></ErrorResponse>"#;

    let vendor = Vendor::start();
    let proxy = vendor.oncegate(&read_repo_file(AWS_EXAMPLE));
    let (vendor_url, hook) = (vendor.api.https_url(), example_hook(&proxy));
    let attempt = || job(["botocore", &vendor_url, &hook, "k"]);

    for status in [400, 403] {
        // This client reads only JSON, and reports the status of any other error.
        for (body, code) in [(json, "RequestThrottled"), (xml, &status.to_string())] {
            vendor.api.set_script(Script::on_request(move |exchange| {
                exchange.respond(status, &[], body.as_bytes());
            }));
            assert_eq!(attempt(), code);
        }
    }

    vendor.serve_messages();
    assert_eq!([attempt(), attempt()], ["sms_1"; 2]);
    assert_eq!(vendor.api.requests().len(), 5);
    assert_eq!(vendor.api.executions_total(), 1);
}

#[test]
fn aws_denial_is_sent_again_and_a_replayed_error_keeps_its_code() {
    let vendor = Vendor::start();
    let proxy = vendor.oncegate(&read_repo_file(AWS_EXAMPLE));
    let (vendor_url, hook) = (vendor.api.https_url(), example_hook(&proxy));
    let attempt = || job(["botocore", &vendor_url, &hook, "k"]);

    vendor.api.set_script(Script::on_request(|exchange| {
        exchange.respond(400, &[], br#"{"__type": "AccessDeniedException"}"#);
    }));
    assert_eq!(attempt(), "AccessDeniedException");

    // botocore prefers this header, in which SQS sends an error's older name.
    vendor.api.set_script(Script::on_request(|exchange| {
        exchange.execute();
        let older_name = [("x-amzn-query-error", "NonExistentQueue;Sender")];
        exchange.respond(400, &older_name, br#"{"__type": "QueueDoesNotExist"}"#);
    }));
    assert_eq!([attempt(), attempt()], ["NonExistentQueue"; 2]);
    assert_eq!(vendor.api.executions_total(), 1);
}
