//! `xml:` fields and `fingerprint.body = "xml"`, on a SOAP service.

use crate::support::{
    client::Req,
    keys::keys,
    proxy::Proxy,
    upstream::{Script, Upstream},
};

const KEY: &str = "0b9f3c1e-7a52-4d6b-9c3e-5f1a2b3c4d5e";
const TRANSFER: &str = r#"
name = "transfer"
path = "/soap"
when = ["xml:/Envelope/Body/Transfer"]
scope = []
key.sources = ["xml:/Envelope/Body/Transfer/RequestId"]
key.required = true
fingerprint.body = "xml"
fingerprint.ignore = ["/Envelope/Header/Security/Nonce", "/Envelope/Header/Security/@Id"]
"#;

fn envelope(nonce: &str, operation: &str) -> String {
    format!(
        "<s:Envelope xmlns:s='urn:s'><s:Header><Security \
         Id='{nonce}'><Nonce>{nonce}</Nonce></Security></s:Header>\
         <s:Body>{operation}</s:Body></s:Envelope>"
    )
}

fn transfer(nonce: &str, amount: &str) -> String {
    envelope(
        nonce,
        &format!("<Transfer><RequestId>\n {KEY}\n</RequestId><Amount>{amount}</Amount></Transfer>"),
    )
}

fn call(body: impl Into<Vec<u8>>) -> Req {
    Req::new("POST", "/soap")
        .header("Content-Type", "text/xml")
        .body(body)
}

#[test]
fn retry_may_differ_only_in_the_ignored_nodes() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(TRANSFER).start();

    proxy.send(&call(transfer("1", "5"))).assert_executed(201);
    assert_eq!(
        upstream.last_request().body.bytes,
        transfer("1", "5").as_bytes()
    );

    proxy.send(&call(transfer("22", "5"))).assert_replayed(201);
    for amount in ["6", " 5", "&#53;"] {
        proxy
            .send(&call(transfer("1", amount)))
            .assert_problem(422, "key-reused", "mismatch");
    }

    proxy
        .send(&call(
            transfer("1", "5").replace("<Nonce>", "<Nonce/><Nonce>"),
        ))
        .assert_problem(422, "key-reused", "mismatch");
    proxy
        .send(&call(envelope("1", "<Balance/>")))
        .assert_unmarked(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn key_that_cannot_be_read_is_rejected() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(TRANSFER).start();
    let valid = transfer("1", "5");

    for (body, problem) in [
        (envelope("1", "<Transfer/>"), "key-missing"),
        (
            valid.replace("<Amount>", "<RequestId>2</RequestId><Amount>"),
            "key-invalid",
        ),
        (
            valid.replace("</s:Body>", "<Transfer/></s:Body>"),
            "key-invalid",
        ),
        (
            valid.replace("<s:Body>", "<s:Body/><s:Body>"),
            "request-invalid",
        ),
        (format!("<!DOCTYPE x []>{valid}"), "request-invalid"),
        (
            format!("<?xml version='1.0' encoding='Shift_JIS'?>{valid}"),
            "request-invalid",
        ),
        (transfer("1", "&euro;"), "request-invalid"),
    ] {
        proxy
            .send(&call(body))
            .assert_summary(400, problem, "not-executed");
    }
    assert_eq!(upstream.requests().len(), 0);
}

const DOCTYPE: &str = r#"<!DOCTYPE o SYSTEM "o.dtd">"#;
const ORDERS: &str = "name = 'order'\npath = '/soap'\nscope = []\nkey.sources = ['xml:/o/@id']";

#[test]
fn doctype_without_an_internal_subset_is_skipped_and_never_fetched() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(ORDERS).start();

    let order = call(format!(r#"{DOCTYPE}<o id="1"/>"#));
    proxy.send(&order).assert_executed(201);
    proxy.send(&order).assert_replayed(201);

    // This has the same key, and names a DTD that a fetch would reach.
    let url = upstream.url();
    let public = format!("<!DOCTYPE o PUBLIC '-//A//B' '{url}/o.dtd'><o id='1'/>");
    proxy
        .send(&call(public))
        .assert_problem(422, "key-reused", "mismatch");

    for body in [
        "<!DOCTYPE o SYSTEM 'o.dtd' [<!ATTLIST o id CDATA '1'>]><o/>".to_owned(),
        "<!DOCTYPE o []><o id='2'/>".to_owned(),
        format!("{DOCTYPE}<o id='&one;'/>"),
        format!("{DOCTYPE}<o id='2'>&more;</o>"),
        format!("{DOCTYPE}<o id='2  3'/>"),
    ] {
        proxy
            .send(&call(body))
            .assert_problem(400, "key-invalid", "not-executed");
    }
    assert_eq!(upstream.requests().len(), 1);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn attribute_that_the_dtd_could_supply_does_not_select_another_route() {
    let upstream = Upstream::payments();
    let route = format!("{ORDERS}\nwhen = ['xml:/o/@type=new order']");
    let proxy = Proxy::builder(&upstream).route(&route).start();
    let order = |attributes: &str| call(format!("{DOCTYPE}<o id='1' {attributes}/>"));

    for attributes in ["", "p:type='other'", "type='new  order'"] {
        proxy
            .send(&order(attributes))
            .assert_problem(400, "request-invalid", "not-executed");
    }
    assert_eq!(upstream.executions_total(), 0);

    for status in ["executed", "replayed"] {
        proxy
            .send(&order("type='new order'"))
            .assert_marked(201, status);
    }
    assert_eq!(upstream.executions_total(), 1);

    for other in [
        order("type='other'"),
        call("<o/>"),
        call(format!("{DOCTYPE}<x/>")),
    ] {
        proxy.send(&other).assert_unmarked(201);
    }
    assert_eq!(upstream.executions_total(), 4);
}

#[test]
fn response_with_a_doctype_can_release_the_key() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        let refusal = format!("{DOCTYPE}<o><error code='2'/></o>");
        exchange.respond(200, &[], refusal.as_bytes());
    }));
    let route = format!("{ORDERS}\noutcome.release_if = ['xml:/o/error/@code=2']");
    let proxy = Proxy::builder(&upstream).route(&route).start();
    let order = call(format!("{DOCTYPE}<o id='1'/>"));

    assert_eq!(proxy.send(&order).status, 200);

    upstream.set_script(Script::pay());
    proxy.send(&order).assert_executed(201);
    proxy.send(&order).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn request_hash_needs_a_body_that_can_be_normalized() {
    let upstream = Upstream::payments();
    let route = TRANSFER
        .replace("when =", "# ")
        .replace("xml:/Envelope/Body/Transfer/RequestId", "request-hash");
    let proxy = Proxy::builder(&upstream)
        .route(&format!("{route}key.window = '1h'"))
        .start();
    let valid = transfer("1", "5");

    proxy.send(&call(valid.clone())).assert_executed(201);
    proxy.send(&call(transfer("2", "5"))).assert_replayed(201);

    for request in [
        call(&valid[1..]),
        call(format!("<!DOCTYPE x []>{valid}")),
        call(valid.replace("<Nonce>", "<Nonce/><Nonce>")),
        call(valid.clone()).header("Content-Encoding", "gzip"),
        call(valid + &" ".repeat(1 << 20)),
    ] {
        proxy
            .send(&request)
            .assert_problem(400, "key-invalid", "not-executed");
    }
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn latin_1_value_serves_as_placeholder_and_reference() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.method == "POST" {
            exchange.execute();
            exchange.close();
        } else if exchange.request.target == format!("/transfers/{KEY}/5%C2%A3") {
            exchange.respond(200, &[], b"<Done/>");
        } else {
            exchange.respond(404, &[], b"");
        }
    }));
    let lines = "unknown = 'probe'\n\
         probe.path = '/transfers/{key}/{xml:/Envelope/Body/Transfer/Amount}'\n\
         reference = ['xml:/Envelope/Body/Transfer/Amount']";
    let proxy = Proxy::builder(&upstream)
        .route(&format!("{TRANSFER}{lines}"))
        .start();

    let latin_1 = |nonce: &str| {
        let text = format!(
            "<?xml version='1.0' encoding='ISO-8859-1'?>{}",
            transfer(nonce, "5£")
        );
        call(
            text.chars()
                .map(|c| u8::try_from(c).unwrap())
                .collect::<Vec<_>>(),
        )
    };

    let lost = proxy.send(&latin_1("é"));
    let record_id = lost
        .assert_problem(502, "outcome-unknown", "unknown")
        .json()["record_id"]
        .as_str()
        .unwrap()
        .to_owned();
    let record = keys(&proxy, &["show", &record_id]);
    assert!(record.stdout.contains("5£"), "{}", record.stdout);

    assert_eq!(
        proxy.send(&latin_1("2")).assert_replayed(200).text(),
        "<Done/>"
    );
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn forward_auth_reads_the_caller_from_xml() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.method == "POST" {
            exchange.pay()
        } else {
            exchange.respond(200, &[], b"<user id='7'/>")
        }
    }));
    let lines = "scope = ['forward-auth']\nforward_auth = { request = 'GET /me', identity = \
         'xml:/user/@id' }";
    let proxy = Proxy::builder(&upstream).defaults(lines).start();

    proxy
        .send(&Req::post("/pay").auth("old").key("k"))
        .assert_executed(201);
    proxy
        .send(&Req::post("/pay").auth("new").key("k"))
        .assert_replayed(201);
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn invalid_use_of_xml_is_refused() {
    let upstream = Upstream::payments();

    let probe = "unknown = 'probe'\nprobe.path = '/p/{key}'\nprobe.match = { '/k' = '{key}' }";
    for (lines, message) in [
        ("stamp = 'xml:/a/b'", "expected `json:/POINTER`"),
        (
            &format!("{probe}\nprobe.results = 'xml:/a'"),
            "expected `json:/POINTER`",
        ),
        (
            &format!("{probe}\nprobe.results = 'json:'\nprobe.total = 'xml:/a'"),
            "a probe cannot read XML",
        ),
        ("key.sources = ['xml:/s:Envelope/Id']", "without prefixes"),
        (
            "reference = ['xml:/Envelope/Header/Password']",
            "cannot be a reference",
        ),
        (
            "fingerprint = { body = 'xml', ignore = ['/a/*'] }",
            "invalid XML path",
        ),
        (
            "fingerprint = { body = 'xml', ignore = ['/a'] }",
            "the whole document",
        ),
    ] {
        let (code, output) = Proxy::builder(&upstream)
            .defaults(lines)
            .start_expecting_exit();
        assert!(code == 78 && output.contains(message), "{lines}\n{output}");
    }
}
